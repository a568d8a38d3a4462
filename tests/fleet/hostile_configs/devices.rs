//! Helpers for one gateway under attack: its devices, and a watcher for its pushed configuration files.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::support::gateway::Gateway;
use crate::support::mqtt_devices::{self, MqttDevices};
use crate::support::web;
use crate::support::witness::WitnessedMessage;
use parking_lot::Mutex;

/// Every file whose change is a step of a trial.
const FILES: [&str; 4] = ["accepted", "slot-a", "slot-b", "trial"];

/// Events per second for each of HTTP and MQTT; low because many gateways share this machine.
const RATE: u64 = 8;

/// Counts the steps of a trial by watching its files being replaced.
pub struct Steps {
    dir: PathBuf,
    seen: BTreeMap<&'static str, (u64, i64, i64)>,
    pub count: u32,
}

impl Steps {
    pub fn of(gateway: &Gateway) -> Self {
        let mut steps = Self { dir: gateway.downlink_dir(), seen: BTreeMap::new(), count: 0 };
        steps.look();
        steps.count = 0;
        steps
    }

    /// Adds the changes since the last call and returns the total.
    pub fn look(&mut self) -> u32 {
        for name in FILES {
            let Ok(file) = std::fs::metadata(self.dir.join(name)) else { continue };
            let state = (file.ino(), file.mtime(), file.mtime_nsec());
            if self.seen.insert(name, state) != Some(state) {
                self.count += 1;
            }
        }
        self.count
    }
}

/// Devices of one gateway, by HTTP and by MQTT.
pub struct Devices {
    poster: Poster,
    mqtt: MqttDevices,
}

/// Events that the gateway acknowledged to its devices.
pub struct AcknowledgedEvents {
    posted: BTreeMap<String, u32>,
    mqtt: mqtt_devices::Ledger,
}

/// Delivery counts of the acknowledged events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub acknowledged: u64,
    pub lost: u64,
    pub duplicates: u64,
    pub altered: u64,
    /// Number of missing or repeated sequence numbers.
    pub gaps: u64,
}

impl Devices {
    pub fn start(gateway: &Gateway, seed: u64) -> Self {
        let plan = mqtt_devices::Plan {
            address: gateway.mqtt,
            devices: 1,
            window: 4,
            forgetful: usize::MAX,
            rate: RATE,
            seed,
            refusable: true,
        };
        Self { poster: Poster::start(&gateway.name, &gateway.process.url()), mqtt: MqttDevices::start(plan, |_| false) }
    }

    pub async fn stop(self) -> AcknowledgedEvents {
        let mqtt = self.mqtt.stop().await;
        let posted = tokio::task::spawn_blocking(|| self.poster.stop()).await.unwrap();
        AcknowledgedEvents { posted, mqtt }
    }
}

impl AcknowledgedEvents {
    /// How many events must arrive at least.
    pub fn len(&self) -> u64 {
        self.posted.len() as u64 + self.mqtt_acknowledged().count() as u64
    }

    fn mqtt_acknowledged(&self) -> impl Iterator<Item = (u8, u32)> {
        self.mqtt.iter().flat_map(|(&device, known)| {
            (1..)
                .zip(&known.acknowledged)
                .filter(|(_, is)| **is)
                .map(move |(n, _)| (mqtt_devices::qos(device, n), crc32fast::hash(&mqtt_devices::payload(device, n))))
        })
    }

    /// Compares the acknowledged events with those of `gateway` in Pulsar. Duplicates of unanswered QoS 1 messages are
    /// allowed, because the device resent them. `swallows` means that MQTT messages were configured to stay local.
    pub fn judge(&self, gateway: &str, seen: &[WitnessedMessage], swallows: bool) -> Counts {
        let of_gateway = format!("{gateway}.");
        let mine: Vec<&WitnessedMessage> = seen.iter().filter(|seen| seen.stream.starts_with(&of_gateway)).collect();
        let mut counts = Counts { acknowledged: self.len(), ..Counts::default() };
        let (mut by_id, mut by_crc, mut by_place) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        for seen in &mine {
            by_id.entry(seen.id.as_str()).or_insert_with(Vec::new).push(seen.crc);
            *by_crc.entry(seen.crc).or_insert(0_u64) += 1;
            // The numbers of a lane continue from one run to the next.
            *by_place.entry((seen.stream.rsplit('.').next().unwrap(), seen.seq)).or_insert(0_u64) += 1;
        }
        for (id, crc) in &self.posted {
            match by_id.get(id.as_str()).map(Vec::as_slice) {
                None => counts.lost += 1,
                Some([one]) => counts.altered += u64::from(one != crc),
                Some(more) => {
                    println!("{gateway}: {id} arrived {} times", more.len());
                    counts.duplicates += more.len() as u64 - 1;
                }
            }
        }
        for (qos, crc) in self.mqtt_acknowledged().filter(|_| !swallows) {
            let times = by_crc.get(&crc).copied().unwrap_or(0);
            counts.lost += u64::from(times == 0);
            if qos == 2 && times > 1 {
                let positions: Vec<&&WitnessedMessage> = mine.iter().filter(|seen| seen.crc == crc).collect();
                println!("{gateway}: a message of QoS 2 arrived {times} times: {positions:?}");
                counts.duplicates += times - 1;
            }
        }
        for (place, times) in by_place.iter().filter(|(_, times)| **times > 1) {
            println!("{gateway}: {place:?} arrived {times} times");
        }
        counts.duplicates += by_place.values().map(|times| times - 1).sum::<u64>();
        let mut streams: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
        for (stream, seq) in by_place.into_keys() {
            let (highest, different) = streams.entry(stream).or_default();
            (*highest, *different) = ((*highest).max(seq), *different + 1);
        }
        counts.gaps = streams.values().map(|(highest, different)| highest - different).sum();
        counts
    }
}

/// Posts events one by one, retrying each until it is accepted.
struct Poster {
    stop: Arc<AtomicBool>,
    accepted: Arc<Mutex<BTreeMap<String, u32>>>,
    thread: JoinHandle<()>,
}

impl Poster {
    fn start(gateway: &str, url: &str) -> Self {
        let (stop, accepted) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(BTreeMap::new())));
        let (stopped, known) = (stop.clone(), accepted.clone());
        let (url, gateway) = (format!("{url}/v1/events"), gateway.to_owned());
        let thread = std::thread::Builder::new().name("poster".to_owned()).spawn(move || {
            let agent: ureq::Agent = web::config().timeout_global(Some(Duration::from_secs(10))).build().into();
            for n in 1_u64.. {
                let (id, data) = (format!("{gateway}-{n}"), format!("{{\"n\":{n},\"gateway\":\"{gateway}\"}}"));
                let post = || {
                    agent
                        .post(&url)
                        .header("content-type", "application/json")
                        .header("ce-specversion", "1.0")
                        .header("ce-id", &id)
                        .header("ce-source", format!("/devices/{gateway}"))
                        .header("ce-type", "reading")
                        .send(data.as_str())
                };
                while !stopped.load(Ordering::Relaxed) {
                    if post().is_ok() {
                        known.lock().insert(id, crc32fast::hash(data.as_bytes()));
                        break;
                    }
                    std::thread::sleep(Duration::from_millis(50));
                }
                if stopped.load(Ordering::Relaxed) {
                    return;
                }
                std::thread::sleep(Duration::from_millis(1000 / RATE));
            }
        });
        Self { stop, accepted, thread: thread.unwrap() }
    }

    fn stop(self) -> BTreeMap<String, u32> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the device panicked");
        std::mem::take(&mut *self.accepted.lock())
    }
}
