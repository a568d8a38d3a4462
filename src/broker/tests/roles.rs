//! Tests that a stolen gateway can only speak for itself, gets only its share, and stays out once it is revoked.

use std::sync::atomic::Ordering;

use pulsar::message::proto::{CommandConnect, base_command::Type, command_ack::AckType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::roles::{CONSUMERS_MAX, PRODUCERS_MAX, PROTECTED_MS};
use crate::topic::Trim;
use ServerError::{AuthorizationError, NotAllowedError, ProducerBlockedQuotaExceededError, TooManyRequests};
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::secret::Secret;
use tidegate_pulsar::wire::Multiplexer;

const LANE: &str = "persistent://public/default/lane-partition-0";
const HONEST: &str = "gw.honest.1";
const THIEF: &str = "gw.thief.1";

/// Size of a message. The disk has room for a hundred.
const BYTES: usize = 10_400;

impl Site {
    /// Starts a broker with two joined gateways and a lane, whose subscription "s" nobody reads yet.
    async fn with_gateways() -> Self {
        let site = Self::with_roles().await;
        site.admin("PUT", "persistent/public/default/lane/partitions", "1");
        site.admin("PUT", "persistent/public/default/lane/subscription/s", "");
        site.set_retention(-1);
        [HONEST, THIEF].into_iter().for_each(|role| site.grant(role));
        site
    }

    fn set_retention(&self, megabytes: i64) {
        let policy = format!(r#"{{"retentionTimeInMinutes":10000,"retentionSizeInMB":{megabytes}}}"#);
        self.admin("POST", "namespaces/public/default/retention", &policy);
    }

    fn grant(&self, role: &str) {
        self.admin("POST", &format!("persistent/public/default/lane/permissions/{role}"), r#"["produce","consume"]"#);
    }

    fn token(&self, role: &str, lifetime: Option<Duration>) -> String {
        crate::token(&self.config.broker, role, lifetime, &self.clock).unwrap()
    }

    async fn try_login(&self, role: &str) -> Result<Client, LinkError> {
        let credentials = Credentials::Token(Secret::new(self.token(role, None)));
        self.try_connect(Connector { credentials, connect_timeout: WITHIN, ..Default::default() }).await
    }

    /// Opens a producer on the lane, and returns it with its name and its next sequence ID.
    async fn open(&self, role: &str, name: &str) -> Result<(Client, String, u64), ServerError> {
        let mut client = self.login(role).await;
        let answer = client.ask(|id| requests::producer(LANE, 1, id, name, ProducerAccessMode::Shared)).await?;
        let success = answer.producer_success.unwrap();
        let next = (success.last_sequence_id() + 1).cast_unsigned();
        Ok((client, success.producer_name, next))
    }

    /// Sends up to `count` messages, and returns how many fit. With `is_read`, each is acknowledged at once.
    async fn deliver(&self, role: &str, count: u64, is_read: bool) -> u64 {
        let (mut client, name, next) = match self.open(role, "").await {
            Err(ProducerBlockedQuotaExceededError) => return 0,
            opened => opened.unwrap(),
        };
        for sent in 0..count {
            if let Err(code) = client.send_as(&name, next + sent, BYTES).await {
                assert_eq!(code, ProducerBlockedQuotaExceededError);
                return sent;
            }
            if is_read {
                self.acknowledge_all().await;
            }
        }
        count
    }

    /// Also does the maintenance that would follow.
    async fn acknowledge_all(&self) {
        let broker = &self.broker.broker;
        let lane = broker.topics("public/default/lane").remove(0);
        lane.skip_all("s").unwrap();
        while lane.trim(Trim::Expired).await.unwrap() {}
        eventually(async || (!broker.store.space.is_short()).then_some(())).await;
        broker.tick();
    }

    fn first_offset(&self) -> u64 {
        self.broker.broker.topics("public/default/lane")[0].lock().log.range().start
    }
}

impl Client {
    async fn is_open(&mut self) -> bool {
        self.0.request("asking", |id| requests::partitions(LANE, id)).await.is_ok()
    }

    async fn wait_until_closed(&mut self) {
        tokio::time::timeout(WITHIN, async { while self.0.next().await.is_ok() {} }).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_role_is_disconnected_alone_and_stays_out_after_restart() {
    let mut site = Site::with_gateways().await;
    site.admin("POST", &format!("namespaces/public/default/permissions/{THIEF}"), r#"["consume"]"#);
    let (mut honest, name, _) = site.open(HONEST, "").await.unwrap();
    let (mut thief, mut idle) = (site.open(THIEF, "").await.unwrap().0, site.login(THIEF).await);
    site.admin("DELETE", &format!("persistent/public/default/lane/permissions/{THIEF}"), "");
    assert!(thief.command().await.close_producer.is_some() && idle.is_open().await);
    site.admin("POST", &format!("namespaces/public/default/permissions/{THIEF}"), "[]");
    thief.wait_until_closed().await;
    idle.wait_until_closed().await;
    honest.send_as(&name, 1, 10).await.unwrap();
    for _ in 0..2 {
        assert_eq!(site.try_login(THIEF).await.err().unwrap().class(), "not-allowed");
        site.restart().await;
    }
    let auth_data = Some(site.token(THIEF, None).into_bytes());
    let connect = crate::frame::encode(Type::Connect, &CommandConnect { auth_data, ..Default::default() });
    let mut stream = tokio::net::TcpStream::connect(site.broker.address).await.unwrap();
    stream.write_all(&connect).await.unwrap();
    let mut official = Client(Connection::from_io(stream));
    let answer = official.ask(|id| requests::partitions(LANE, id)).await.unwrap();
    assert_eq!(answer.partition_metadata_response.unwrap().error(), AuthorizationError);
    official.0.queue(&requests::ping());
    official.wait_until_closed().await;
    site.grant(THIEF);
    assert_eq!(site.deliver(THIEF, 1, false).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn broker_admin_api_keeps_connections_only_for_admins() {
    let site = Site::with_gateways().await;
    for (role, answers) in [("admin", 2), (HONEST, 1), ("revoked", 1)] {
        let head = format!("GET /admin/v2/clusters HTTP/1.1\r\nauthorization: Bearer {}\r\n", site.token(role, None));
        let (mut stream, mut text) =
            (tokio::net::TcpStream::connect(site.broker.address).await.unwrap(), String::new());
        stream.write_all(format!("{head}\r\n{head}connection: close\r\n\r\n").as_bytes()).await.unwrap();
        stream.read_to_string(&mut text).await.unwrap();
        assert_eq!(text.matches("HTTP/1.1 200").count(), answers, "{role}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_outlives_its_token_only_if_the_token_is_renewed() {
    let (site, tasks) = (Site::with_gateways().await, Tasks::new());
    let connect = async |file: &str, multiplexer| {
        let path = site.config.broker.dir.join(file);
        std::fs::write(&path, site.token(HONEST, Some(Duration::from_secs(2)))).unwrap();
        let connector = Connector { credentials: Credentials::File(path), multiplexer, ..Default::default() };
        site.try_connect(connector).await.unwrap()
    };
    let mut renewed = [connect("renewed", None).await, connect("renewed", Some(Multiplexer::new(&tasks))).await];
    std::fs::write(site.config.broker.dir.join("renewed"), site.token(HONEST, None)).unwrap();
    let mut expired = connect("expired", None).await;
    site.time_ms.fetch_add(3000, Ordering::Relaxed);
    // This one is challenged last.
    expired.wait_until_closed().await;
    for client in &mut renewed {
        // The answer to the challenge precedes the second request.
        assert!(client.is_open().await && client.is_open().await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn renewed_token_shares_the_connection_but_that_of_another_role_does_not() {
    let (site, tasks) = (Site::with_gateways().await, Tasks::new());
    let (path, multiplexer) = (site.config.broker.dir.join("token"), Some(Multiplexer::new(&tasks)));
    let connector = Connector { credentials: Credentials::File(path.clone()), multiplexer, ..Default::default() };
    let mut clients = Vec::new();
    for (role, lifetime) in [(HONEST, Some(WITHIN)), (HONEST, None), (THIEF, None)] {
        std::fs::write(&path, site.token(role, lifetime)).unwrap();
        clients.push(site.try_connect(connector.clone()).await.unwrap());
    }
    let is_shared = |other: usize| Arc::ptr_eq(&clients[0].0.shared_reads, &clients[other].0.shared_reads);
    assert_eq!([is_shared(1), is_shared(2)], [true, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn producer_names_of_a_joined_gateway_are_only_for_its_roles() {
    let site = Site::with_gateways().await;
    site.grant("gw.honest.replacement");
    for (role, name, is_allowed) in [
        (HONEST, "honest.1", true),
        ("gw.honest.replacement", "honest.2", true),
        ("admin", "honest.3", true),
        ("writer", "hones.4", true),
        ("writer", "honest.5", false),
        (THIEF, "honest.6", false),
        (THIEF, "thiefs.7", false),
        (THIEF, "thief", false),
    ] {
        assert_eq!(site.open(role, name).await.err(), (!is_allowed).then_some(AuthorizationError), "{role} {name}");
    }
    let (mut thief, name, _) = site.open(THIEF, "").await.unwrap();
    assert!(name.starts_with("thief."), "{name}");
    assert_eq!(thief.send_as("honest.8", 100, 10).await, Err(NotAllowedError));
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_of_one_role_leaves_disk_space_for_others_also_after_restart() {
    let mut site = Site::with_gateways().await;
    let sent = site.deliver(THIEF, 100, false).await;
    assert!((70..=75).contains(&sent), "{sent}");
    assert_eq!(site.deliver(HONEST, 5, false).await, 5);
    site.restart().await;
    assert_eq!([site.deliver(THIEF, 1, false).await, site.deliver(HONEST, 5, false).await], [0, 5]);
    let mut cloud = site.login("admin").await;
    let subscribe = CommandSubscribe { topic: LANE.to_owned(), subscription: "s".to_owned(), ..Default::default() };
    cloud.ask(|request_id| requests::subscribe(CommandSubscribe { request_id, ..subscribe })).await.unwrap();
    cloud.0.queue(&requests::flow(0, 1000));
    for _ in 0..sent + 10 {
        let (_, id) = cloud.receive().await;
        cloud.0.send(&requests::ack(0, AckType::Cumulative, id)).await.unwrap();
    }
    site.time_ms.fetch_add(PROTECTED_MS.cast_signed() + 60_000, Ordering::Relaxed);
    eventually(async || (site.deliver(THIEF, 1, false).await == 1).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn role_pushes_out_only_its_own_messages_and_those_older_than_an_hour() {
    let mut site = Site::with_gateways().await;
    site.config.broker.disk_max = 2 << 20;
    site.restart().await;
    site.set_retention(1);
    assert_eq!(site.deliver(HONEST, 1, true).await, 1);
    let sent = site.deliver(THIEF, 250, true).await;
    assert!((130..=150).contains(&sent), "{sent}");
    assert_eq!(site.first_offset(), 0);
    site.time_ms.fetch_add(PROTECTED_MS.cast_signed(), Ordering::Relaxed);
    site.acknowledge_all().await;
    assert_eq!(site.deliver(THIEF, 250, true).await, 250, "it is alone now");
    assert!(site.first_offset() > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn role_beyond_its_share_of_clients_is_refused_alone() {
    let site = Site::with_gateways().await;
    let account = site.broker.broker.store.roles.account(THIEF);
    let read = async |role| {
        let reader = |id| requests::reader(LANE, "reader".to_owned(), 1, id, requests::Start::Latest);
        let mut client = site.login(role).await;
        client.ask(reader).await?;
        client.ask(|id| requests::close_consumer(1, id)).await.map(drop)
    };
    let producers: Vec<_> = std::iter::from_fn(|| account.produce().ok()).collect();
    let mut consumers: Vec<_> = std::iter::from_fn(|| account.consume().ok()).collect();
    assert_eq!([producers.len() as u64, consumers.len() as u64], [PRODUCERS_MAX / 4, CONSUMERS_MAX / 4]);
    assert_eq!([site.open(THIEF, "").await.err(), read(THIEF).await.err()], [Some(TooManyRequests); 2]);
    assert_eq!([read(HONEST).await.err(), site.open(HONEST, "").await.err()], [None; 2]);
    consumers.pop();
    assert_eq!([read(THIEF).await, read(THIEF).await], [Ok(()); 2], "a closed reader returns its permit");
    let _connections: Vec<_> = std::iter::from_fn(|| account.connect(1 << 16).ok()).collect();
    assert!(
        site.try_login(THIEF).await.is_err_and(|e| e.to_string().contains("its share of the broker's connections"))
    );
    site.login(HONEST).await;
}
