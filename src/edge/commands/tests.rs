//! Tests the async command store: acknowledged commands are durable, pending ones are visible, and dropping a future
//! loses nothing.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::command::Status;
use super::*;
use parking_lot::Mutex;
use tidegate_common::sys::BoxError;
use tidegate_storage::journal::JournalMetricsFamily;

/// Limit for polling a condition every 10 or 20 ms. Only a hang reaches it.
const POLLS_MAX: u32 = 6000;

/// Fake upstream that stores or rejects events.
#[derive(Default)]
struct Sink {
    events: Mutex<Vec<Event>>,
    refuse: AtomicBool,
    hang: AtomicBool,
    asked: AtomicUsize,
}

impl EventStore for Sink {
    fn store(&self, event: Event) -> BoxFuture<'_, Result<(), EventStoreError>> {
        Box::pin(async move {
            self.asked.fetch_add(1, Ordering::SeqCst);
            if self.refuse.load(Ordering::SeqCst) {
                return Err(EventStoreError::Full("no room".into()));
            }
            {
                let mut events = self.events.lock();
                if !events.iter().any(|e| (&e.source, &e.id) == (&event.source, &event.id)) {
                    events.push(event);
                }
            }
            if self.hang.load(Ordering::SeqCst) {
                std::future::pending::<()>().await;
            }
            Ok(())
        })
    }
}

impl Sink {
    fn ids(&self) -> Vec<String> {
        self.events.lock().iter().map(|e| e.id.clone()).collect()
    }
}

struct Site {
    dir: tempfile::TempDir,
    config: EdgeConfig,
    sink: Arc<Sink>,
    commands: Option<Commands>,
}

impl Site {
    fn new(change: impl FnOnce(&mut EdgeConfig)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = EdgeConfig::default();
        config.gateway.data_dir = dir.path().into();
        config.gateway.id = "press-7".into();
        change(&mut config);
        let mut site = Self { dir, config, sink: Arc::default(), commands: None };
        site.open();
        site
    }

    fn open(&mut self) {
        let metrics = Metrics::default();
        let meter = JournalMetricsFamily::new(&metrics).of("commands");
        let open = Commands::open(&self.config, &Clock::system(), &metrics, meter, self.sink.clone());
        self.commands = Some(open.unwrap());
    }

    fn now(&self) -> &Commands {
        self.commands.as_ref().unwrap()
    }

    /// Drops the store without closing its journal, then reopens it.
    async fn again(&mut self) {
        self.commands = None;
        for _ in 0..POLLS_MAX {
            // The journal thread releases the directory lock a moment later.
            let metrics = Metrics::default();
            let meter = JournalMetricsFamily::new(&metrics).of("commands");
            match Commands::open(&self.config, &Clock::system(), &metrics, meter, self.sink.clone()) {
                Ok(commands) => return self.commands = Some(commands),
                Err(OpenError::Journal(JournalOpenError::InUse { .. })) => {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                Err(e) => panic!("{e}"),
            }
        }
        panic!("{:?} stays in use", self.dir);
    }
}

fn request(device: &str, id: &str) -> Request {
    Request {
        device: device.into(),
        id: Some(id.into()),
        name: "open".into(),
        content_type: Some("application/json".into()),
        payload: Bytes::from_static(b"{\"valve\":3}"),
        expires_in: None,
        sender: None,
    }
}

async fn waiting(commands: &Commands, device: &str) -> Vec<String> {
    commands.waiting(device, 0, 1 << 20).await.unwrap().iter().map(|c| c.id.to_string()).collect()
}

#[tokio::test]
async fn commands_and_their_results_survive_restart() {
    let mut site = Site::new(|_| {});
    for id in ["b", "a"] {
        assert_matches!(site.now().add(request("d", id)).await.unwrap(), AddResult::New(_));
    }
    site.now().configure("d", None, Bytes::from_static(b"x"), |_| true).await.unwrap();
    let answered = site.now().answer("d", "b", &Outcome::plain(Status::Failed)).await.unwrap();
    assert_eq!(answered, AnswerResult::Accepted(Outcome::plain(Status::Failed)));
    site.again().await;
    assert_eq!(waiting(site.now(), "d").await, ["a"]);
    assert_matches!(site.now().add(request("d", "a")).await.unwrap(), AddResult::Repeated(CommandState::Waiting(_)));
    let before = site.now().answer("d", "b", &Outcome::plain(Status::Done)).await.unwrap();
    assert_matches!(before, AnswerResult::Duplicate(c) if c.outcome.status == Status::Failed);
    assert_eq!(site.now().config("d").await.unwrap().unwrap().payload, "x");
    assert_eq!(site.sink.ids(), ["b:failed"]);
    let event = site.sink.events.lock().remove(0);
    assert_eq!((event.ty.as_str(), event.subject.as_deref()), ("tidegate.command.result", Some("d")));
    assert_eq!(event.extensions[0], ("commandid".to_owned(), "b".to_owned()));
}

#[tokio::test]
async fn command_stays_open_until_its_result_is_stored() {
    let site = Site::new(|_| {});
    site.now().add(request("d", "a")).await.unwrap();
    site.sink.refuse.store(true, Ordering::SeqCst);
    let e = site.now().answer("d", "a", &Outcome::plain(Status::Done)).await.unwrap_err();
    assert_matches!(e, CommandError::NotStored(EventStoreError::Full(_)), "{e}");
    assert_eq!(waiting(site.now(), "d").await, ["a"]);
    // The device cancels its request while the result is being stored. A retry closes the command with exactly one
    // event.
    site.sink.refuse.store(false, Ordering::SeqCst);
    site.sink.hang.store(true, Ordering::SeqCst);
    let commands = site.now().clone();
    let failed = Outcome::plain(Status::Failed);
    let dropped = tokio::time::timeout(Duration::from_millis(50), commands.answer("d", "a", &failed)).await;
    assert!(dropped.is_err());
    assert_eq!(waiting(site.now(), "d").await, ["a"]);
    site.sink.hang.store(false, Ordering::SeqCst);
    let answered = site.now().answer("d", "a", &Outcome::plain(Status::Done)).await.unwrap();
    assert_eq!(answered, AnswerResult::Accepted(failed), "what may be stored already is what counts");
    assert_eq!(site.sink.ids(), ["a:failed"]);
    assert_matches!(
        site.now().answer("d", "x", &Outcome::plain(Status::Done)).await,
        Err(CommandError::Unknown { .. })
    );
}

#[tokio::test]
async fn command_subscriber_is_notified_only_of_commands_for_its_device() {
    let site = Site::new(|_| {});
    let mut watch = site.now().subscribe("d");
    let mut other = site.now().subscribe("e");
    let second = site.now().subscribe("d");
    assert_eq!(site.now().0.watchers.len(), 2);
    site.now().add(request("d", "a")).await.unwrap();
    tokio::time::timeout(Duration::from_secs(60), watch.changed()).await.unwrap();
    assert!(tokio::time::timeout(Duration::from_millis(20), watch.changed()).await.is_err(), "told once");
    assert!(tokio::time::timeout(Duration::from_millis(20), other.changed()).await.is_err(), "of its device only");
    drop(watch);
    assert_eq!(site.now().0.watchers.len(), 2);
    drop(second);
    drop(other);
    assert_eq!(site.now().0.watchers.len(), 0);
}

#[tokio::test]
async fn expired_and_canceled_commands_are_reported_despite_storage_failure_and_restart() {
    let mut site = Site::new(|_| {});
    site.sink.refuse.store(true, Ordering::SeqCst);
    let short = Request { expires_in: Some(Duration::from_millis(80)), ..request("d", "short") };
    site.now().add(short).await.unwrap();
    site.now().add(request("d", "long")).await.unwrap();
    let tasks = Tasks::new();
    site.now().start(&tasks);
    let cancelled = site.now().cancel("d", "long").await.unwrap();
    assert_matches!(cancelled, Some(CommandState::Closed(c)) if c.outcome.status == Status::Cancelled);
    for _ in 0..POLLS_MAX {
        if site.now().counts().unreported == 2 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(site.now().counts().unreported, 2);
    assert!(site.sink.asked.load(Ordering::SeqCst) > 0);
    assert!(tasks.stop(Duration::from_secs(20)).await);
    // Unreported results survive a restart.
    site.again().await;
    assert_eq!(site.now().counts().unreported, 2);
    site.sink.refuse.store(false, Ordering::SeqCst);
    let tasks = Tasks::new();
    site.now().start(&tasks);
    for _ in 0..POLLS_MAX {
        if site.now().counts().unreported == 0 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mut ids = site.sink.ids();
    ids.sort();
    assert_eq!(ids, ["long:cancelled", "short:expired"]);
    assert!(tasks.stop(Duration::from_secs(20)).await);
    assert!(tasks.failure().is_none());
}

#[tokio::test]
async fn stalled_write_of_one_command_result_does_not_block_other_results() {
    let site = Site::new(|_| {});
    site.sink.hang.store(true, Ordering::SeqCst);
    for id in ["a", "b", "c"] {
        site.now().add(request("d", id)).await.unwrap();
        site.now().cancel("d", id).await.unwrap();
    }
    let tasks = Tasks::new();
    site.now().start(&tasks);
    for _ in 0..POLLS_MAX {
        if site.sink.ids().len() == 3 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(site.sink.ids(), ["a:cancelled", "b:cancelled", "c:cancelled"]);
    assert!(tasks.stop(Duration::from_secs(20)).await);
}

#[tokio::test]
async fn command_journal_stays_bounded_under_sustained_load() {
    let mut site = Site::new(|c| c.commands.max_bytes = 64 << 10);
    let tasks = Tasks::new();
    site.now().start(&tasks);
    site.now().add(request("stays", "a")).await.unwrap();
    for n in 0..1500 {
        let mut add = request("d", &n.to_string());
        add.payload = vec![b'x'; 1000].into();
        loop {
            match site.now().add(add.clone()).await {
                Ok(_) => break,
                // The journal is briefly full; it triggers compaction and then accepts writes again.
                Err(CommandError::Unwritten(_) | CommandError::NotDurable(_)) => {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                Err(e) => panic!("{e}"),
            }
        }
        loop {
            match site.now().answer("d", &n.to_string(), &Outcome::plain(Status::Done)).await {
                Ok(_) => break,
                Err(CommandError::Unwritten(_) | CommandError::NotDurable(_)) => {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                Err(e) => panic!("{e}"),
            }
        }
    }
    // A compaction may remove a file after it was listed.
    let files = std::fs::read_dir(site.dir.path().join(DIR)).unwrap();
    let on_disk: u64 = files.map(|e| e.unwrap().metadata().map_or(0, |file| file.len())).sum();
    assert!(on_disk <= (64 << 10) * persisted::DISK_FACTOR, "{on_disk} bytes of journal");
    assert!(tasks.stop(Duration::from_secs(20)).await);
    site.again().await;
    assert_eq!(waiting(site.now(), "stays").await, ["a"]);
    assert_eq!(waiting(site.now(), "d").await, [""; 0]);
}

/// Fake publisher that records retained messages.
#[derive(Default)]
struct FakePublisher {
    retained: Mutex<std::collections::BTreeMap<String, Retained>>,
    fail: AtomicBool,
}

impl Publisher for FakePublisher {
    fn publish(&self, message: Retained) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move {
            if self.fail.swap(false, Ordering::SeqCst) {
                return Err("full".into());
            }
            assert!(!message.payload.is_empty());
            self.retained.lock().insert(message.topic.clone(), message);
            Ok(())
        })
    }

    fn retain(&self, message: Retained) -> Result<(), BoxError> {
        self.retained.lock().insert(message.topic.clone(), message);
        Ok(())
    }

    fn clear(&self, topic: String) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move {
            self.retained.lock().remove(&topic);
            Ok(())
        })
    }
}

impl FakePublisher {
    async fn becomes(&self, topics: &[&str]) {
        for _ in 0..POLLS_MAX {
            if self.retained.lock().keys().eq(topics.iter()) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("{topics:?} are not what is retained: {:?}", self.retained.lock());
    }
}

#[tokio::test]
async fn pending_command_is_retained_on_mqtt_and_cleared_when_closed() {
    let site = Site::new(|_| {});
    site.now().add(request("d", "early")).await.unwrap();
    let (shelf, tasks) = (Arc::new(FakePublisher::default()), Tasks::new());
    shelf.fail.store(true, Ordering::SeqCst);
    site.now().publish_to(&tasks, shelf.clone());
    shelf.becomes(&["devices/d/commands/early"]).await;
    let empty = Request { payload: Bytes::new(), ..request("d", "late") };
    site.now().add(empty).await.unwrap();
    site.now().configure("d", Some("text/plain".into()), Bytes::from_static(b"fast"), |_| true).await.unwrap();
    shelf.becomes(&["devices/d/commands/early", "devices/d/commands/late", "devices/d/config"]).await;
    {
        let retained = shelf.retained.lock();
        let early = &retained["devices/d/commands/early"];
        assert_eq!(early.payload, "{\"valve\":3}");
        assert_eq!(early.content_type.as_deref(), Some("application/json"));
        assert_eq!(early.user[1], ("name".to_owned(), "open".to_owned()));
        assert!(early.expires_in_ms.unwrap() > 6 * 86_400_000);
        assert_eq!(retained["devices/d/config"].payload, "fast");
    }
    site.now().answer("d", "early", &Outcome::plain(Status::Done)).await.unwrap();
    site.now().cancel("d", "late").await.unwrap();
    assert!(site.now().remove_config("d", |_| true).await.unwrap());
    shelf.becomes(&[]).await;
    assert!(tasks.stop(Duration::from_secs(20)).await);
    assert!(tasks.failure().is_none());
}

/// Publisher that completes only when three publishes run concurrently.
struct Together(tokio::sync::Barrier);

impl Publisher for Together {
    fn publish(&self, _: Retained) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async move {
            self.0.wait().await;
            Ok(())
        })
    }

    fn retain(&self, _: Retained) -> Result<(), BoxError> {
        Ok(())
    }

    fn clear(&self, _: String) -> BoxFuture<'_, Result<(), BoxError>> {
        Box::pin(async { Ok(()) })
    }
}

#[tokio::test]
async fn commands_for_many_devices_are_published_concurrently() {
    let site = Site::new(|_| {});
    for device in ["a", "b", "c"] {
        site.now().add(request(device, "1")).await.unwrap();
    }
    let tasks = Tasks::new();
    site.now().publish_to(&tasks, Arc::new(Together(tokio::sync::Barrier::new(3))));
    let are_published = || ["a", "b", "c"].iter().all(|device| site.now().0.lock().is_published(device, "1"));
    for _ in 0..POLLS_MAX {
        if are_published() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(are_published());
    assert!(tasks.stop(Duration::from_secs(20)).await);
}

#[tokio::test]
async fn command_expired_during_downtime_closes_once_clock_is_set() {
    const STOPPED_MS: i64 = 1_800_000_000_000;
    let (dir, mut config) = (tempfile::tempdir().unwrap(), EdgeConfig::default());
    config.gateway.data_dir = dir.path().into();
    let open = |clock: &Clock| {
        let metrics = Metrics::default();
        let meter = JournalMetricsFamily::new(&metrics).of("commands");
        Commands::open(&config, clock, &metrics, meter, Arc::new(Sink::default())).unwrap()
    };
    let for_hours =
        |id, hours: u64| Request { expires_in: Some(Duration::from_secs(hours * 3600)), ..request("d", id) };
    let commands = open(&Clock::set_to(STOPPED_MS).0);
    commands.add(for_hours("short", 1)).await.unwrap();
    commands.add(for_hours("long", 100)).await.unwrap();
    commands.close().await;
    drop(commands);
    let ((clock, hand), tasks) = (Clock::set_to(0), Tasks::new());
    let commands = open(&clock);
    commands.start(&tasks);
    commands.add(for_hours("new", 1)).await.unwrap();
    assert_eq!(waiting(&commands, "d").await, ["short", "long", "new"]);
    hand.store(STOPPED_MS + 48 * 3_600_000, Ordering::Relaxed);
    let expired = async {
        while commands.counts().waiting == 3 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), expired).await.unwrap();
    assert_eq!(waiting(&commands, "d").await, ["long", "new"]);
}
