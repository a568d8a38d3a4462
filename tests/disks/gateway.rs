//! The gateway's disk fails.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::runtime::Builder;

use crate::support::failing_disk::{DiskFault, FailingDisk};
use crate::support::gateway::Gateway;
use crate::support::mqtt::{Options, Reply};
use crate::support::process::pause_since;
use crate::support::receiver::Receiver;
use crate::support::server::Server;
use crate::support::site::PATIENCE;
use crate::support::web;

const DISK_BYTES: u64 = 256 << 20;
/// Time after which a device gives up on a gateway that does not answer.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(10);
const HEARD_WITHIN: Duration = Duration::from_secs(120);
/// The `for` of the default rule `gateway-offline`, which alone can tell of a gateway that does not start.
const OFFLINE_FOR: Duration = Duration::from_secs(300);
const PUBACK: u8 = 0x40;
const RULE: &str =
    "[[alert]]\nname = \"warm\"\nseries = \"temp\"\nabove = -15\nseverity = \"critical\"\ntopic = \"siren\"\n";

/// A gateway with a freezer and a chest, which were both cold when its disk still worked.
struct Store<'s> {
    /// Comes first, because a gateway cannot end while its disk hangs.
    disk: FailingDisk,
    gateway: Gateway,
    server: &'s Server,
    phone: &'s Receiver,
}

impl<'s> Store<'s> {
    fn open(server: &'s Server, phone: &'s Receiver, name: &str) -> Self {
        let builder = Gateway::builder().name(name).join(&server.join_token(&[])).mqtt("").sections(RULE);
        let disk = FailingDisk::mount_at(&builder.dir().join("data"), DISK_BYTES);
        let store = Self { disk, gateway: builder.start(), server, phone };
        for device in ["freezer", "chest"] {
            store.post_until_stored(device, "first", -20);
            store.wait(device, || store.state_of(device) == "ok");
        }
        assert_eq!(store.notification(), None);
        store
    }

    fn post_until_stored(&self, device: &str, id: &str, temp: i32) {
        self.wait("a stored reading", || post(&self.gateway.url(), device, id, temp));
    }

    fn wait(&self, what: &str, is_done: impl Fn() -> bool) {
        let begun = Instant::now();
        while !is_done() {
            assert!(begun.elapsed() < PATIENCE, "{}: {what}\n{}", self.gateway.name, self.gateway.log_tail());
            std::thread::sleep(pause_since(begun) * 5);
        }
    }

    /// Returns the state that the server shows for `device`.
    fn state_of(&self, device: &str) -> Value {
        let page = self.server.get("/v1/devices").unwrap_or_default();
        let is_wanted = |item: &&Value| item["gateway"] == *self.gateway.name && item["device"] == device;
        page["items"].as_array().into_iter().flatten().find(is_wanted).map_or(Value::Null, |item| item["state"].clone())
    }

    fn reported_problems(&self) -> Value {
        self.server.get(&format!("/v1/gateways/{}", self.gateway.name)).unwrap_or_default()["problems"].clone()
    }

    /// Returns the first critical alert about this gateway that the phone has got.
    fn notification(&self) -> Option<Value> {
        let is_wanted = |alert: &Value| alert["status"] == "firing" && alert["labels"]["gateway"] == *self.gateway.name;
        self.phone.alerts().into_iter().find(is_wanted)
    }

    /// Asserts that the phone hears in time of the freezer, or of the blindness.
    fn assert_heard(&self, failed_at: Instant, meanwhile: impl Fn()) {
        let name = &self.gateway.name;
        loop {
            let waited = failed_at.elapsed();
            assert!(waited < HEARD_WITHIN + OFFLINE_FOR, "{name}: nobody has heard\n{}", self.gateway.log_tail());
            if let Some(alert) = self.notification() {
                println!("{name}: after {waited:.0?}: {}", alert["labels"]);
                assert!(waited < HEARD_WITHIN || alert["labels"]["alertname"] == "gateway-offline", "{name}: late");
                return;
            }
            meanwhile();
            std::thread::sleep(Duration::from_millis(500));
        }
    }

    /// Asserts that a new thaw reaches the server, once the disk works again.
    fn assert_recovery(&self) {
        self.post_until_stored("chest", "thaw", 5);
        self.wait("the chest's alert", || self.state_of("chest") == "critical");
        self.wait("the end of the problem", || !has_critical(&self.gateway.status()["problems"]));
    }
}

/// Adds a receiver of critical alerts.
fn add_phone(server: &Server) -> Receiver {
    let phone = Receiver::answering(|_| "200 OK");
    let words =
        ["alerts", "receivers", "set", "phone", "--url", &phone.url, "--format", "webhook", "--severity", "critical"];
    let (code, out, error) = server.cli(&words);
    assert_eq!(code, 0, "{out}{error}");
    phone
}

/// Returns whether the gateway has acknowledged the reading.
fn post(url: &str, device: &str, id: &str, temp: i32) -> bool {
    let event = json!({
        "specversion": "1.0", "id": id, "source": "/store", "type": "reading", "subject": device, "data": {"temp": temp},
    });
    let agent = ureq::Agent::from(web::config().timeout_global(Some(DEVICE_TIMEOUT)).build());
    agent.post(format!("{url}/v1/events")).content_type("application/cloudevents+json").send(event.to_string()).is_ok()
}

fn has_critical(problems: &Value) -> bool {
    problems.as_array().into_iter().flatten().any(|problem| problem["severity"] == "critical")
}

/// Runs `story` while another device sends all the time, if `is_busy`.
fn with_load(url: &str, is_busy: bool, story: impl FnOnce()) {
    struct EndGuard<'a>(&'a AtomicBool);
    impl Drop for EndGuard<'_> {
        fn drop(&mut self) {
            self.0.store(false, Ordering::Relaxed);
        }
    }
    let is_sending = AtomicBool::new(is_busy);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in (0_u64..).take_while(|_| is_sending.load(Ordering::Relaxed)) {
                post(url, "shelf", &number.to_string(), -30);
                std::thread::sleep(Duration::from_millis(100));
            }
        });
        let _end = EndGuard(&is_sending);
        story();
    });
}

fn thaw_while_running(mut store: Store<'_>, fault: DiskFault) {
    let url = store.gateway.url();
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let mut siren = runtime.block_on(store.gateway.client(Options::new("siren").stays()));
    runtime.block_on(siren.subscribe("siren", 1));
    let mut next_switch = || {
        let reply = runtime.block_on(siren.within(PATIENCE));
        let Some(Reply::Publish { payload, id, .. }) = reply else { panic!("no switch: {reply:?}") };
        runtime.block_on(siren.answer(PUBACK, id));
        payload
    };
    assert_eq!(next_switch(), b"OFF");

    store.disk.fail(fault);
    let failed_at = Instant::now();
    // Without inodes, the open segment still takes events. Only the episode cannot be stored.
    let stores_events = fault == DiskFault::NoInodes;
    assert_eq!(post(&url, "freezer", "warm", 5), stores_events);
    assert_eq!(next_switch(), b"ON");
    store.wait("the freezer's alert", || store.state_of("freezer") == "critical");
    store.assert_heard(failed_at, || {});
    if !stores_events {
        store.wait("a critical problem", || has_critical(&store.reported_problems()));
        assert!(!store.reported_problems().to_string().contains("drop-oldest"));
        if fault == DiskFault::Hanging {
            assert_matches!(web::get(format!("{url}/readyz")).call(), Err(ureq::Error::StatusCode(503)));
        }
        store.wait("the chest's old value", || store.state_of("chest") == "stale");
    }
    assert_eq!(post(&url, "freezer", "cold", -20), stores_events);
    assert_eq!(next_switch(), b"OFF");
    assert_eq!(post(&url, "freezer", "warm", 5), stores_events);

    if fault == DiskFault::ReadOnly {
        store.gateway.kill9();
        store.disk.recover();
        store.gateway.start_again();
        store.assert_recovery();
        return;
    }
    store.disk.recover();
    store.post_until_stored("freezer", "warm", 5);
    store.post_until_stored("freezer", "cold", -20);
    store.assert_recovery();
    let alerts = store.gateway.status()["alerts"].take();
    assert_eq!((&alerts["firing"], alerts["ended"].as_array().unwrap().len()), (&json!(1), 1), "{alerts:#}");
    store.wait("the end of the freezer's alert", || store.state_of("freezer") != "critical");
}

/// The gateway may be unable to start. The server must then show that it knows nothing.
fn thaw_after_restart(mut store: Store<'_>, fault: DiskFault) {
    store.gateway.stop();
    store.disk.fail(fault);
    let failed_at = Instant::now();
    store.gateway.restart();
    store.wait("the freezer's alert or its gateway's absence", || {
        post(&store.gateway.url(), "freezer", "warm", 5);
        ["critical", "stale"].iter().any(|state| store.state_of("freezer") == *state)
    });
    store.assert_heard(failed_at, || {
        post(&store.gateway.url(), "freezer", "warm", 5);
    });
    if fault == DiskFault::Hanging {
        store.disk.recover();
    } else {
        store.gateway.kill9();
        store.disk.recover();
        store.gateway.start_again();
    }
    store.assert_recovery();
}

#[test]
#[ignore = "needs root and mounts"]
fn quiet_gateway_whose_disk_hangs_sounds_and_reports_a_thaw() {
    let server = Server::init();
    thaw_while_running(Store::open(&server, &add_phone(&server), "store"), DiskFault::Hanging);
}

#[test]
#[ignore = "needs root and mounts"]
fn thaw_is_heard_of_with_every_disk_fault_of_a_gateway() {
    let server = &Server::init();
    let phone = &add_phone(server);
    let mut cells = vec![(DiskFault::NotMounted, false, true), (DiskFault::NotMounted, true, true)];
    for fault in [DiskFault::ReadOnly, DiskFault::Hanging, DiskFault::NoBlocks, DiskFault::NoInodes] {
        cells.extend([(fault, false, false), (fault, false, true), (fault, true, false), (fault, true, true)]);
    }
    std::thread::scope(|scope| {
        for (fault, is_busy, restarts) in cells {
            let load = if is_busy { "busy" } else { "quiet" };
            let name = format!("{fault:?}-{load}-{}", if restarts { "restart" } else { "running" }).to_lowercase();
            let thread = std::thread::Builder::new().name(name.clone());
            let cell = move || {
                let store = Store::open(server, phone, &name);
                let thaw = if restarts { thaw_after_restart } else { thaw_while_running };
                with_load(&store.gateway.url(), is_busy, || thaw(store, fault));
            };
            thread.spawn_scoped(scope, cell).unwrap();
        }
    });
}
