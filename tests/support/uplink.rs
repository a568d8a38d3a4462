//! Runs an uplink and an outbox in-process, with events appended by the test.

use std::time::Duration;

use futures_util::FutureExt;
use tidegate_common::event::{Event, Timestamp};
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::observe::status::{LinkStatus, Links};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::edge::EdgeConfig;
use tidegate_storage::outbox::Outbox;
use tidegate_uplink::{AddressAllowlist, Uplink};

pub struct InProcessUplink {
    pub tasks: Tasks,
    pub outbox: Outbox,
    pub links: Links,
    pub metrics: Metrics,
    pub uplink: Uplink,
    pub appended: u64,
    pub dir: tempfile::TempDir,
}

impl InProcessUplink {
    /// Starts an uplink for the configuration's lanes.
    pub fn start(mut config: EdgeConfig) -> Self {
        let dir = tempfile::tempdir().unwrap();
        config.gateway.data_dir = dir.path().to_owned();
        let (clock, metrics, links, tasks) = (Clock::system(), Metrics::default(), Links::default(), Tasks::new());
        let outbox = Outbox::open(&config, &clock, &metrics).unwrap();
        let uplink = Uplink::new(links.clone(), clock, &Metrics::default());
        let mut edge = Self { tasks, outbox, links, metrics, uplink, appended: 0, dir };
        edge.connect(&config);
        edge
    }

    /// Starts the uplink on the same outbox (again, after [`InProcessUplink::disconnect`]).
    pub fn connect(&mut self, config: &EdgeConfig) {
        self.tasks = Tasks::new();
        // A metric name can be registered only once per registry.
        self.metrics = Metrics::default();
        self.uplink = Uplink::new(self.links.clone(), Clock::system(), &self.metrics);
        self.change(config);
    }

    /// Applies a configuration change that needs no new connections.
    pub fn change(&mut self, config: &EdgeConfig) {
        let mut config = config.clone();
        config.gateway.data_dir = self.dir.path().to_owned();
        let set = self.uplink.configure(&self.tasks, &config, AddressAllowlist::All, &self.outbox);
        set.now_or_never().expect("there is nothing to wait for").unwrap();
    }

    /// Stops the uplink gracefully.
    pub async fn disconnect(&self) {
        assert!(self.tasks.stop(Duration::from_secs(5)).await, "the uplink did not end in time");
        assert!(self.tasks.failure().is_none());
    }

    /// Appends `n` events of `keys` devices to the lane "telemetry".
    pub async fn append(&mut self, n: u64, keys: u64, size: usize) {
        let writer = self.outbox.writer("telemetry").unwrap();
        let end = self.appended + n;
        while self.appended < end {
            let batch = (end - self.appended).min(500);
            let events = (1..=batch).map(|i| event(self.appended + i, keys, size)).collect();
            self.appended = writer.append(events).await.unwrap().last;
        }
    }

    pub fn confirmed(&self) -> u64 {
        self.outbox.status()[0].confirmed
    }

    pub fn link(&self) -> LinkStatus {
        self.links.snapshot().remove("telemetry").unwrap_or_default()
    }

    /// Value of a counter of the lane.
    pub fn counter(&self, name: &str) -> u64 {
        let text = self.metrics.text().unwrap();
        let start = format!("tidegate_{name}_total{{lane=\"telemetry\"}} ");
        text.lines().find_map(|l| l.strip_prefix(&start)).map_or(0, |v| v.parse().unwrap())
    }
}

/// Event number `n`, which becomes sequence `n`.
pub fn event(n: u64, keys: u64, size: usize) -> Event {
    let mut data = format!("{{\"n\":{n},\"x\":\"").into_bytes();
    data.resize(size.max(data.len() + 2) - 2, b'x');
    data.extend_from_slice(b"\"}");
    Event {
        id: format!("e-{n}"),
        id_is_ours: false,
        source: "urn:test".to_owned(),
        ty: "reading".to_owned(),
        subject: Some(format!("dev-{}", n % keys)),
        time: Timestamp::from_unix_ms(1_700_000_000_000 + n as i64),
        time_is_ours: true, // a sender's time from 2023 would add `tgreceived` to every event
        datacontenttype: Some("application/json".to_owned()),
        dataschema: None,
        extensions: vec![("site".to_owned(), "plant-7".to_owned())],
        data: data.into(),
    }
}

/// A configuration with the lane "telemetry" towards `url`, in a tenant of its own.
pub fn config(url: &str, tenant: &str) -> EdgeConfig {
    let mut config = EdgeConfig::default();
    config.gateway.id = "test-gateway".to_owned();
    config.uplink.pulsar = vec![url.to_owned()];
    config.uplink.tenant = tenant.to_owned();
    config
}
