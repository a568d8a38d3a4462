//! All devices of the site. Each repeats what the gateway has not acknowledged, and records what it has.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::clients::{self, Observations};
use super::oracle::Fault;
use super::{PATIENCE, WINDOW_S};
use crate::summaries::crashes::devices::Devices as Pumps;
use crate::summaries::crashes::oracle::Sent;
use crate::support::http_devices::{self, HttpDevices};
use crate::support::mqtt_devices::{self, MqttDevices};
use crate::support::mqtt_oracle::missing_downstream;
use crate::support::mqtt_subscriber::{ReceivedMessages, Subscriber};
use crate::support::random::Random;
use crate::support::web;
use tidegate_common::sys::clock::Clock;

pub const FREEZER: &str = "freezer-000";
/// The last reading of the freezer, which ends its episode.
pub const LAST_TEMP: f64 = -30.5;
const PUMP_INTERVAL: Duration = Duration::from_millis(700);

pub struct Devices {
    http: SocketAddr,
    freezer: HttpDevices,
    presses: MqttDevices,
    subscriber: Subscriber,
    pumps: JoinHandle<()>,
    pump_events: Arc<Mutex<Vec<Sent>>>,
    is_stopping: Arc<AtomicBool>,
    observations: Arc<Mutex<Observations>>,
    panel: tokio::task::JoinHandle<()>,
    valve: tokio::task::JoinHandle<()>,
}

/// The promises that the devices have got, and the faults that they have seen themselves.
pub struct Record {
    pub freezer: http_devices::Ledger,
    pub presses: mqtt_devices::Ledger,
    pub subscriber: ReceivedMessages,
    pub pump_events: Vec<Sent>,
    pub faults: Vec<Fault>,
    /// Answers commands for as long as the test runs, because the last results may still be in flight.
    _valve: AbortGuard,
}

struct AbortGuard(tokio::task::JoinHandle<()>);

impl Drop for AbortGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Returns the freezer's reading `n`. Any ten in a row include a whole episode, and no value occurs twice.
pub fn temp(n: u64) -> f64 {
    let degrees = match n % 5 {
        0 => -20,
        1 => -5,
        _ => [-20, -16, -9, -3][Random::seeded(n).below(4) as usize],
    };
    (degrees * 100_000 + n.cast_signed()) as f64 / 100_000.0
}

impl Devices {
    pub async fn start(http: SocketAddr, mqtt: SocketAddr, seed: u64) -> Self {
        // QEMU opens the forwarded port a moment after it is asked to.
        crate::support::wait_for_count("open ports", 0, || std::net::TcpStream::connect(mqtt).is_ok().into());
        let subscriber = Subscriber::start(mqtt, "all", true).await;
        let plan =
            mqtt_devices::Plan { address: mqtt, devices: 3, window: 4, forgetful: 4, rate: 6, seed, refusable: false };
        let freezer = HttpDevices::start(http_devices::Plan {
            url: format!("http://{http}"),
            devices: 1,
            events_per_device: u64::MAX,
            rate: 2,
            data: Arc::new(|_, n| json!({ "temp": temp(n) }).to_string().into_bytes()),
            prefix: "freezer-".to_owned(),
        });
        let pump_events = Arc::new(Mutex::new(Vec::new()));
        let is_stopping = Arc::new(AtomicBool::new(false));
        let pumps = std::thread::spawn({
            let (events, is_stopping) = (pump_events.clone(), is_stopping.clone());
            move || run_pumps(http, seed, &events, &is_stopping)
        });
        let observations = Arc::new(Mutex::new(Observations::default()));
        Self {
            http,
            freezer,
            presses: MqttDevices::start(plan, |_| false),
            subscriber,
            pumps,
            pump_events,
            is_stopping,
            panel: tokio::spawn(clients::run_panel(mqtt, observations.clone())),
            valve: tokio::spawn(clients::run_valve(mqtt, observations.clone())),
            observations,
        }
    }

    /// Returns how often the gateway has served each kind of device.
    pub fn progress(&self) -> [(&'static str, u64); 5] {
        let pump_events = self.pump_events.lock().iter().filter(|sent| sent.window_s.is_some()).count();
        [
            ("the freezer's events", self.freezer.acknowledged()),
            ("the presses' messages", self.presses.acknowledged()),
            ("the subscriber's messages", self.subscriber.counter()()),
            ("the pumps' events", pump_events as u64),
            ("the panel's steps", self.observations.lock().panel_steps),
        ]
    }

    pub fn has_received(&self, command: &str) -> bool {
        self.observations.lock().received_commands.contains(command)
    }

    /// Needs a running gateway.
    pub async fn stop(self) -> Record {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.panel.abort();
        self.pumps.join().unwrap();
        let freezer = self.freezer.stop();
        let last = json!([{
            "specversion": "1.0", "id": "last", "source": "/", "type": "last", "subject": FREEZER,
            "data": { "temp": LAST_TEMP },
        }]);
        post_until_acknowledged(self.http, &last);
        let presses = self.presses.stop().await;
        let subscriber = self.subscriber.stop(|received| missing_downstream(&presses, received) == 0, PATIENCE).await;
        Record {
            freezer,
            presses,
            subscriber,
            pump_events: std::mem::take(&mut *self.pump_events.lock()),
            faults: std::mem::take(&mut self.observations.lock().faults),
            _valve: AbortGuard(self.valve),
        }
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let readings = self.freezer[FREEZER].acknowledged.len();
        let messages: u32 = self.presses.values().map(|press| press.offered).sum();
        write!(f, "{readings} readings with episodes, {} for summaries, {messages} messages", self.pump_events.len())
    }
}

fn run_pumps(http: SocketAddr, seed: u64, acknowledged: &Mutex<Vec<Sent>>, is_stopping: &AtomicBool) {
    let mut pumps = Pumps::new(seed);
    while !is_stopping.load(Ordering::Relaxed) {
        let events = pumps.request(Some(WINDOW_S), Clock::system().unix_ms()).events;
        post_until_acknowledged(http, &events.iter().map(|sent| sent.event.clone()).collect::<Value>());
        acknowledged.lock().extend(events);
        sleep(PUMP_INTERVAL);
    }
}

fn post_until_acknowledged(http: SocketAddr, batch: &Value) {
    let begun = Instant::now();
    let request = || web::post(format!("http://{http}/v1/events")).content_type("application/cloudevents-batch+json");
    while let Err(error) = request().send(batch.to_string()) {
        // After `outbox.dedup_window`, the gateway would rightly store the events again.
        assert!(begun.elapsed() < Duration::from_secs(600), "{error}");
        sleep(Duration::from_millis(100));
    }
}
