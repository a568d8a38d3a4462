//! Runs a broker with its own ports and directory, until dropped: `tidegate broker run`, or a standalone Pulsar if
//! `TIDEGATE_TEST_BROKER=pulsar` is set or the test asks for one.

mod embedded;
mod real;

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tempfile::TempDir;

use self::embedded::Embedded;
use self::real::Pulsar;
use super::ports::free_ports;
use super::proxy::Proxy;
use super::web;

pub struct Broker {
    /// Comes first, so that the process ends before its directory is deleted. `None` if another process runs it.
    server: Option<Box<dyn Server>>,
    name: String,
    ports: Ports,
    has_tls: bool,
    dir: TempDir,
    admin_token: Option<String>,
    proxy: Option<Proxy>,
}

#[derive(Default)]
pub struct Options {
    /// Broker and cluster name; derived from the port by default.
    pub name: Option<&'static str>,
    /// `KEY=VALUE` for Pulsar's broker.conf. broker/embedded.rs translates them for the embedded broker.
    pub conf: Vec<String>,
    /// PEM files of the certificate, key and CA. Enables TLS for clients and the admin API.
    pub tls: Option<[PathBuf; 3]>,
    /// All clients come through a proxy: [`Broker::proxy`].
    pub proxied: bool,
    /// Token for the admin API, if `conf` enables authentication.
    pub admin_token: Option<String>,
    /// Pulsar's Java heap size, such as "2g". The default of 512 MB suffices for a few hundred topics.
    pub heap: Option<&'static str>,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Embedded,
    Pulsar,
}

#[derive(Clone, Copy)]
struct Ports {
    service: u16,
    admin: u16,
    tls_service: u16,
    tls_admin: u16,
    /// The proxy's port, which the broker gives to clients as its own.
    advertised: Option<u16>,
}

/// A broker's process, which is killed when dropped.
trait Server: Send + Sync {
    fn pid(&self) -> u32;
    fn kill9(&self);
    fn stop(&self);
    fn restart(&self);
}

const ADMIN_TOKEN_FILE: &str = "admin.token";

static SHARED: Mutex<Weak<Broker>> = Mutex::new(Weak::new());

fn selected() -> Kind {
    match std::env::var("TIDEGATE_TEST_BROKER").unwrap_or_default().as_str() {
        "" | "embedded" => Kind::Embedded,
        "pulsar" => Kind::Pulsar,
        other => panic!("TIDEGATE_TEST_BROKER={other:?} is unknown; use embedded or pulsar"),
    }
}

/// Returns the version of Pulsar that the tests start, or `None` for the default of pulsar.sh.
pub fn version() -> Option<String> {
    std::env::var("TIDEGATE_TEST_PULSAR_VERSION").ok().filter(|version| !version.is_empty())
}

/// Returns whether the tests start a Pulsar that is older than `major.minor`.
pub fn is_older_than(major: u32, minor: u32) -> bool {
    version().is_some_and(|version| version.split('.').map(|n| n.parse::<u32>().unwrap()).lt([major, minor]))
}

impl Broker {
    /// Starts the broker that `TIDEGATE_TEST_BROKER` selects.
    pub fn start() -> Self {
        Self::start_with(Options::default())
    }

    pub fn start_with(options: Options) -> Self {
        Self::launch(selected(), options)
    }

    /// Returns a broker of the selected kind that other tests may use too. Use your own topics or tenants.
    pub fn shared() -> Arc<Self> {
        if selected() == Kind::Pulsar
            && let Some(pulsar) = Self::attach()
        {
            return Arc::new(pulsar);
        }
        let mut shared = SHARED.lock();
        shared.upgrade().unwrap_or_else(|| {
            let broker = Arc::new(Self::start_with(Options { name: Some("shared"), ..Options::default() }));
            *shared = Arc::downgrade(&broker);
            broker
        })
    }

    /// Like [`Self::shared`], but always a real Pulsar. Starts one only if scripts/test.sh has not.
    pub fn shared_pulsar() -> Self {
        Self::attach().unwrap_or_else(|| Self::pulsar_with(Options { name: Some("shared"), ..Options::default() }))
    }

    /// Starts a real Pulsar, which takes 3 to 15 s. Only for tests of what the embedded broker is not meant to do;
    /// their `#[ignore]` says "needs Pulsar".
    pub fn pulsar() -> Self {
        Self::pulsar_with(Options::default())
    }

    pub fn pulsar_with(options: Options) -> Self {
        Self::launch(Kind::Pulsar, options)
    }

    /// Starts the embedded broker, for tests of that broker itself.
    pub fn embedded() -> Self {
        Self::embedded_with(Options::default())
    }

    pub fn embedded_with(options: Options) -> Self {
        Self::launch(Kind::Embedded, options)
    }

    /// Uses the running Pulsar whose port is in `TIDEGATE_TEST_SHARED_PULSAR`. Its admin API is on the next port.
    fn attach() -> Option<Self> {
        let service: u16 = std::env::var("TIDEGATE_TEST_SHARED_PULSAR").ok()?.parse().unwrap();
        let ports = Ports { service, admin: service + 1, tls_service: 0, tls_admin: 0, advertised: None };
        let dir = tempfile::tempdir().unwrap();
        Some(Self {
            server: None,
            name: "shared".to_owned(),
            ports,
            has_tls: false,
            dir,
            admin_token: None,
            proxy: None,
        })
    }

    fn server(&self) -> &dyn Server {
        self.server.as_deref().expect("a test must not stop the shared Pulsar")
    }

    fn launch(kind: Kind, options: Options) -> Self {
        let [service, admin, tls_service, tls_admin, proxy_port] = free_ports();
        // The embedded broker serves its admin API on the service port.
        let (admin, tls_admin) = if kind == Kind::Embedded { (service, tls_service) } else { (admin, tls_admin) };
        // The proxy must listen first, because Pulsar's own health check goes through it.
        let proxy = options.proxied.then(|| Proxy::start(proxy_port, service));
        let ports = Ports { service, admin, tls_service, tls_admin, advertised: proxy.as_ref().map(Proxy::port) };
        let dir = tempfile::Builder::new().prefix("broker-").tempdir_in(super::scratch_dir()).unwrap();
        let name = options.name.map_or_else(|| format!("test-{service}"), str::to_owned);
        if let Some(token) = &options.admin_token {
            std::fs::write(dir.path().join(ADMIN_TOKEN_FILE), token).unwrap();
        }
        let server: Box<dyn Server> = match kind {
            Kind::Embedded => Box::new(Embedded::start(&name, dir.path(), ports, &options)),
            Kind::Pulsar => Box::new(Pulsar::start(&name, dir.path(), ports, &options)),
        };
        let server = Some(server);
        Self { server, name, ports, has_tls: options.tls.is_some(), dir, admin_token: options.admin_token, proxy }
    }

    /// `pulsar://…`, through the proxy if there is one.
    pub fn service_url(&self) -> String {
        format!("pulsar://127.0.0.1:{}", self.ports.advertised.unwrap_or(self.ports.service))
    }

    /// The proxy that all its clients come through.
    pub fn proxy(&self) -> &Proxy {
        self.proxy.as_ref().expect("started without a proxy")
    }

    /// `pulsar+ssl://localhost:…`
    pub fn tls_url(&self) -> String {
        assert!(self.has_tls, "started without TLS");
        format!("pulsar+ssl://localhost:{}", self.ports.tls_service)
    }

    /// `https://127.0.0.1:…`
    pub fn admin_tls_url(&self) -> String {
        assert!(self.has_tls, "started without TLS");
        format!("https://127.0.0.1:{}", self.ports.tls_admin)
    }

    /// `http://…`
    pub fn admin_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.ports.admin)
    }

    /// Returns the file with the admin token, if authentication is enabled.
    pub fn admin_token_file(&self) -> Option<PathBuf> {
        self.admin_token.is_some().then(|| self.dir.path().join(ADMIN_TOKEN_FILE))
    }

    /// Returns the directory that a backup of the broker copies.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub fn cluster(&self) -> &str {
        &self.name
    }

    /// Returns the broker's process ID, which changes on restart.
    pub fn pid(&self) -> u32 {
        self.server().pid()
    }

    /// Kill -9; the data stays.
    pub fn kill9(&self) {
        self.server().kill9();
    }

    /// Restarts the broker after [`Broker::kill9`] or [`Broker::stop`], and waits until it is ready.
    pub fn restart(&self) {
        self.server().restart();
    }

    pub fn stop(&self) {
        self.server().stop();
    }

    /// Creates `tenant/namespace` (and the tenant) with deduplication on and retention.
    pub fn create_namespace(&self, namespace: &str) {
        let tenant = namespace.split('/').next().unwrap();
        let cluster = &self.name;
        self.admin("PUT", &format!("tenants/{tenant}"), &format!("{{\"allowedClusters\":[\"{cluster}\"]}}"));
        self.admin("PUT", &format!("namespaces/{namespace}"), "");
        self.set_dedup(namespace, true);
        let forever = r#"{"retentionTimeInMinutes":-1,"retentionSizeInMB":-1}"#;
        self.admin("POST", &format!("namespaces/{namespace}/retention"), forever);
    }

    /// Creates the partitioned topic `tenant/namespace/name`.
    pub fn create_partitioned_topic(&self, topic: &str, partitions: u32) {
        self.admin("PUT", &format!("persistent/{topic}/partitions"), &partitions.to_string());
    }

    /// Switches deduplication for a namespace.
    pub fn set_dedup(&self, namespace: &str, on: bool) {
        self.admin("POST", &format!("namespaces/{namespace}/deduplication"), if on { "true" } else { "false" });
    }

    /// Unloads a topic; the broker loads it again on the next access.
    pub fn unload(&self, topic: &str) {
        self.admin("PUT", &format!("persistent/{topic}/unload"), "");
    }

    /// Deletes all messages of a topic, regardless of retention.
    pub fn delete_messages(&self, topic: &str) {
        self.unload(topic);
        self.truncate(topic);
    }

    /// Truncates a topic, regardless of retention. Pulsar keeps the open ledger, which [`Self::unload`] closes.
    pub fn truncate(&self, topic: &str) {
        let url = format!("{}/admin/v2/persistent/{topic}/truncate", self.admin_url());
        // Pulsar moves every cursor first, which fails for that of a reader that is disconnecting just then.
        let retry = |_| ureq::delete(&url).call().inspect_err(|_| std::thread::sleep(Duration::from_millis(500))).ok();
        if (0..40).find_map(retry).is_none() {
            ureq::delete(&url).call().unwrap_or_else(|e| panic!("DELETE {url}: {e}"));
        }
    }

    /// Entries of a partitioned topic that `subscription` has not acknowledged.
    pub fn backlog(&self, topic: &str, subscription: &str) -> u64 {
        let path = format!("persistent/{topic}/partitioned-stats?getPreciseBacklog=true");
        let stats: serde_json::Value = serde_json::from_str(&self.admin("GET", &path, "")).unwrap();
        stats["subscriptions"][subscription]["msgBacklog"].as_u64().unwrap()
    }

    /// Calls the admin REST API below /admin/v2. Treats 409 (already exists) as success.
    pub fn admin(&self, method: &str, path: &str, body: &str) -> String {
        let url = format!("{}/admin/v2/{path}", self.admin_url());
        let mut request = match method {
            "GET" => return self.get(&url),
            "DELETE" => ureq::delete(&url).force_send_body(),
            "PUT" => ureq::put(&url),
            "POST" => web::post(&url),
            other => panic!("method {other}"),
        };
        if let Some(token) = &self.admin_token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let request = request.header("content-type", "application/json").config().http_status_as_error(false).build();
        let mut answer = request.send(body).unwrap_or_else(|e| panic!("{method} {path}: {e}"));
        let text = answer.body_mut().read_to_string().unwrap();
        let status = answer.status().as_u16();
        assert!(status < 300 || status == 409, "{method} {path}: {status} {text}");
        text
    }

    fn get(&self, url: &str) -> String {
        let mut request = web::get(url);
        if let Some(token) = &self.admin_token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        request.call().unwrap_or_else(|e| panic!("GET {url}: {e}")).body_mut().read_to_string().unwrap()
    }
}
