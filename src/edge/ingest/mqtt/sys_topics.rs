//! Builds the `$SYS` status topics: Mosquitto's standard ones, which dashboards already support, and Tidegate's
//! own. `[pure]`
//!
//! Names and formats follow mosquitto(8), "Broker Status", and `src/sys_tree.c` in Mosquitto 2.0: plain integers,
//! averages with two decimals, and uptime as `123 seconds`. Heap statistics and Mosquitto's deprecated topics
//! (`clients/active`, `clients/inactive`) are omitted, except `messages/stored`, which many tools still read.

use std::collections::HashMap;
use std::time::Duration;

use tidegate_mqtt::broker::Counts;

const VERSION: &str = concat!("tidegate version ", env!("CARGO_PKG_VERSION"));

/// A snapshot of the broker's counters, from which the `$SYS` topics are computed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SysCounters {
    pub broker: Counts,
    /// Packets of any type received since startup.
    pub messages_received: u64,
    /// Packets of any type sent since startup.
    pub messages_sent: u64,
    /// Total bytes received since startup.
    pub bytes_received: u64,
    /// Total bytes sent since startup.
    pub bytes_sent: u64,
    /// Connections accepted since startup.
    pub sockets: u64,
    /// CONNECT packets received since startup.
    pub connects: u64,
}

impl SysCounters {
    /// Returns the number of messages dropped instead of delivered to a subscriber since startup.
    fn publish_dropped(&self) -> u64 {
        let dropped = self.broker.dropped;
        dropped.slow + dropped.full + dropped.total + dropped.expired + dropped.too_large
    }
}

/// The values published for one lane under `$SYS/tidegate/lanes/`.
#[derive(Clone, Copy, Debug)]
pub struct LaneSnapshot<'a> {
    pub name: &'a str,
    /// Number of events on disk that Pulsar has not confirmed.
    pub backlog_events: u64,
    /// The lane's link state, such as `up` or `down`.
    pub link: &'a str,
}

/// A topic under `$SYS/broker/` and the function that computes its value.
type Source = (&'static str, fn(&SysCounters) -> u64);

const NUMBERS: [Source; 19] = [
    ("clients/connected", |c| c.broker.connections as u64),
    ("clients/disconnected", |c| c.broker.sessions.saturating_sub(c.broker.connections) as u64),
    ("clients/total", |c| c.broker.sessions as u64),
    ("clients/expired", |c| c.broker.sessions_expired),
    ("messages/received", |c| c.messages_received),
    ("messages/sent", |c| c.messages_sent),
    ("messages/stored", |c| (c.broker.retained + c.broker.queued) as u64),
    ("store/messages/count", |c| (c.broker.retained + c.broker.queued) as u64),
    ("store/messages/bytes", |c| (c.broker.retained_bytes + c.broker.queued_bytes) as u64),
    ("publish/messages/received", |c| c.broker.received),
    ("publish/messages/sent", |c| c.broker.sent),
    ("publish/messages/dropped", SysCounters::publish_dropped),
    ("publish/bytes/received", |c| c.broker.received_bytes),
    ("publish/bytes/sent", |c| c.broker.sent_bytes),
    ("bytes/received", |c| c.bytes_received),
    ("bytes/sent", |c| c.bytes_sent),
    ("subscriptions/count", |c| c.broker.subscriptions as u64),
    ("shared_subscriptions/count", |c| c.broker.shared_subscriptions as u64),
    // Mosquitto's topic name really contains a space.
    ("retained messages/count", |c| c.broker.retained as u64),
];

/// Counters for which per-minute load averages are published.
const LOADS: [Source; 9] = [
    ("messages/received", |c| c.messages_received),
    ("messages/sent", |c| c.messages_sent),
    ("publish/received", |c| c.broker.received),
    ("publish/sent", |c| c.broker.sent),
    ("publish/dropped", SysCounters::publish_dropped),
    ("bytes/received", |c| c.bytes_received),
    ("bytes/sent", |c| c.bytes_sent),
    ("sockets", |c| c.sockets),
    ("connections", |c| c.connects),
];

/// Exponential moving averages of a per-minute rate over 1, 5 and 15 minutes, like the Unix load average.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LoadAverage {
    /// The average rates per minute, in the order of [`LoadAverage::SPANS`].
    pub per_minute: [f64; 3],
}

impl LoadAverage {
    /// Topic suffix and length in seconds of each averaging period.
    pub const SPANS: [(&'static str, f64); 3] = [("1min", 60.0), ("5min", 300.0), ("15min", 900.0)];

    /// Updates the averages with `more` occurrences during the time `elapsed` since the last call.
    #[allow(clippy::cast_precision_loss)] // published with only two decimals
    pub fn add(&mut self, more: u64, elapsed: Duration) {
        let seconds = elapsed.as_secs_f64();
        if seconds <= 0.0 {
            return;
        }
        let rate = more as f64 * 60.0 / seconds;
        for (average, (_, span)) in self.per_minute.iter_mut().zip(Self::SPANS) {
            *average = rate + (-seconds / span).exp() * (*average - rate);
        }
    }
}

/// Tracks the last published value of each `$SYS` topic, so that only changes are published.
#[derive(Debug, Default)]
pub struct SysTopics {
    published: HashMap<String, String>,
    uptime: Duration,
    counters: SysCounters,
    clients_maximum: u64,
    loads: [LoadAverage; LOADS.len()],
}

impl SysTopics {
    /// Returns the topics and values that have changed since the last call, to be published as retained messages.
    ///
    /// Call this about every ten seconds. As in Mosquitto, `clients/maximum` is sampled only at these calls.
    pub fn update(
        &mut self,
        uptime: Duration,
        counters: SysCounters,
        lanes: &[LaneSnapshot<'_>],
    ) -> Vec<(String, String)> {
        let elapsed = uptime.saturating_sub(self.uptime);
        for (load, (_, count)) in self.loads.iter_mut().zip(LOADS) {
            load.add(count(&counters).saturating_sub(count(&self.counters)), elapsed);
        }
        self.uptime = uptime;
        self.counters = counters;
        self.clients_maximum = self.clients_maximum.max(counters.broker.connections as u64);

        let mut all = self.broker();
        for lane in lanes {
            all.push((format!("tidegate/lanes/{}/backlog/events", lane.name), lane.backlog_events.to_string()));
            all.push((format!("tidegate/lanes/{}/link", lane.name), lane.link.to_owned()));
        }
        all.into_iter()
            .map(|(topic, text)| (format!("$SYS/{topic}"), text))
            .filter(|(topic, text)| self.published.insert(topic.clone(), text.clone()).as_ref() != Some(text))
            .collect()
    }

    fn broker(&self) -> Vec<(String, String)> {
        let mut all = vec![
            ("broker/version".to_owned(), VERSION.to_owned()),
            ("broker/uptime".to_owned(), format!("{} seconds", self.uptime.as_secs())),
            ("broker/clients/maximum".to_owned(), self.clients_maximum.to_string()),
        ];
        all.extend(NUMBERS.map(|(topic, number)| (format!("broker/{topic}"), number(&self.counters).to_string())));
        for (load, (topic, _)) in self.loads.iter().zip(LOADS) {
            for (average, (span, _)) in load.per_minute.iter().zip(LoadAverage::SPANS) {
                all.push((format!("broker/load/{topic}/{span}"), format!("{average:.2}")));
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use tidegate_common::event::topic::check_name;

    const S: Duration = Duration::from_secs(1);

    /// Returns counters that all have distinct values.
    fn sample() -> SysCounters {
        let mut broker = Counts {
            connections: 3,
            sessions: 10,
            sessions_expired: 4,
            received: 60,
            sent: 120,
            received_bytes: 11,
            sent_bytes: 12,
            subscriptions: 15,
            shared_subscriptions: 16,
            retained: 17,
            queued: 2,
            retained_bytes: 9,
            queued_bytes: 5,
            ..Counts::default()
        };
        broker.dropped.slow = 6;
        SysCounters {
            broker,
            messages_received: 600,
            messages_sent: 1200,
            bytes_received: 6000,
            bytes_sent: 12_000,
            sockets: 30,
            connects: 24,
        }
    }

    #[test]
    fn sys_topics_use_mosquitto_names_and_formats() {
        let lanes = [LaneSnapshot { name: "alarms", backlog_events: 5, link: "up" }];
        let said = SysTopics::default().update(60 * S, sample(), &lanes);
        assert!(said.iter().all(|(topic, _)| check_name(topic).is_ok()));
        let count = said.len();
        let said: BTreeMap<String, String> = said.into_iter().collect();
        assert_eq!((count, said.len()), (3 + 19 + 27 + 2, 51), "none twice");
        for (topic, text) in [
            ("broker/version", VERSION),
            ("broker/uptime", "60 seconds"),
            ("broker/clients/connected", "3"),
            ("broker/clients/disconnected", "7"),
            ("broker/clients/total", "10"),
            ("broker/clients/maximum", "3"),
            ("broker/clients/expired", "4"),
            ("broker/messages/received", "600"),
            ("broker/messages/sent", "1200"),
            ("broker/messages/stored", "19"),
            ("broker/store/messages/count", "19"),
            ("broker/store/messages/bytes", "14"),
            ("broker/publish/messages/received", "60"),
            ("broker/publish/messages/sent", "120"),
            ("broker/publish/messages/dropped", "6"),
            ("broker/publish/bytes/received", "11"),
            ("broker/publish/bytes/sent", "12"),
            ("broker/bytes/received", "6000"),
            ("broker/bytes/sent", "12000"),
            ("broker/subscriptions/count", "15"),
            ("broker/shared_subscriptions/count", "16"),
            ("broker/retained messages/count", "17"),
            // After one minute at 600 per minute: 600 · (1 − 1/e), 600 · (1 − e^(−1/5)), 600 · (1 − e^(−1/15)).
            ("broker/load/messages/received/1min", "379.27"),
            ("broker/load/messages/received/5min", "108.76"),
            ("broker/load/messages/received/15min", "38.70"),
            ("broker/load/messages/sent/1min", "758.54"),
            ("broker/load/publish/received/1min", "37.93"),
            ("broker/load/publish/sent/1min", "75.85"),
            ("broker/load/publish/dropped/1min", "3.79"),
            ("broker/load/bytes/received/1min", "3792.72"),
            ("broker/load/bytes/sent/1min", "7585.45"),
            ("broker/load/sockets/1min", "18.96"),
            ("broker/load/connections/1min", "15.17"),
            ("tidegate/lanes/alarms/backlog/events", "5"),
            ("tidegate/lanes/alarms/link", "up"),
        ] {
            assert_eq!(said.get(&format!("$SYS/{topic}")).map(String::as_str), Some(text), "{topic}");
        }
    }

    #[test]
    fn sys_topics_publish_only_changed_values() {
        let mut topics = SysTopics::default();
        let lane = |link| [LaneSnapshot { name: "alarms", backlog_events: 0, link }];
        let quiet = SysCounters {
            broker: Counts { connections: 2, sessions: 2, ..Counts::default() },
            ..SysCounters::default()
        };
        assert_eq!(topics.update(Duration::ZERO, quiet, &lane("up")).len(), 51);
        assert_eq!(topics.update(Duration::ZERO, quiet, &lane("up")), []);
        assert_eq!(topics.update(S / 2, quiet, &lane("up")), []);
        let said = |topic: &str, text: &str| (format!("$SYS/{topic}"), text.to_owned());
        assert_eq!(topics.update(S, quiet, &lane("up")), [said("broker/uptime", "1 seconds")]);
        let fewer = SysCounters { broker: Counts { connections: 1, ..quiet.broker }, ..quiet };
        assert_eq!(
            topics.update(S, fewer, &lane("down")),
            [
                said("broker/clients/connected", "1"),
                said("broker/clients/disconnected", "1"),
                said("tidegate/lanes/alarms/link", "down"),
            ],
            "not the maximum"
        );
    }

    #[test]
    fn sys_load_average_decays_to_zero_and_stops_publishing() {
        let mut topics = SysTopics::default();
        let busy = SysCounters { messages_received: 1000, ..SysCounters::default() };
        topics.update(10 * S, busy, &[]);
        let mut last = BTreeMap::new();
        let mut calls = 0;
        while topics.loads[0].per_minute[2] >= 0.005 {
            calls += 1;
            last.extend(topics.update((10 + 10 * calls) * S, busy, &[]));
        }
        // From 66.3 per minute: 900 s · ln(66.3 / 0.005) = 8543 s.
        assert_eq!(calls, 855);
        for (span, _) in LoadAverage::SPANS {
            assert_eq!(last[&format!("$SYS/broker/load/messages/received/{span}")], "0.00");
        }
        assert_eq!(topics.update((20 + 10 * calls) * S, busy, &[]).len(), 1, "uptime");
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(2_000))]

        /// At a constant rate, the averages depend on the elapsed time, not on the sampling intervals.
        #[test]
        fn sys_load_average_is_independent_of_sampling_interval(
            steps in prop::collection::vec(0_u64..100, 1..50), rate in 0_u64..1000,
        ) {
            let mut cut = LoadAverage::default();
            for &step in &steps {
                cut.add(rate * step, Duration::from_secs(step));
            }
            let total: u64 = steps.iter().sum();
            let mut whole = LoadAverage::default();
            whole.add(rate * total, Duration::from_secs(total));
            for (cut, whole) in cut.per_minute.iter().zip(whole.per_minute) {
                prop_assert!((cut - whole).abs() <= 1e-6 * (1.0 + whole), "{} {}", cut, whole);
                prop_assert!(*cut <= 60.0 * 1000.0 + 1e-6);
            }
        }
    }
}
