//! Runs a control link in-process and collects its events.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tidegate_common::net::RetrySchedule;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_downlink::link::{CommandAck, ControlLinkMetrics, Link, LinkEvent, ReportError, Settings};
use tidegate_fleet::artifact::Sha256Digest;
use tidegate_fleet::report::{GatewayReport, ReportBody, RunningConfig};
use tidegate_pulsar::wire::{Address, Connector, Multiplexer};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Timeout for any step, generous enough for a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(90);

/// A link that stops when dropped.
pub struct InProcessLink {
    pub link: Link,
    pub heard: mpsc::Receiver<LinkEvent>,
    pub metrics: Metrics,
    pub tasks: Tasks,
    pub name: String,
    /// Messages that arrived before the link reported its connection.
    early: VecDeque<LinkEvent>,
}

/// Settings for `gateway` at the broker of `url`.
pub fn settings(url: &str, tenant: &str, gateway: &str) -> Settings {
    Settings {
        broker_cas: Vec::new(),
        shard: Default::default(),
        addresses: vec![Address::parse(url).unwrap()],
        connector: Connector::default(),
        tenant: tenant.to_owned(),
        gateway: gateway.to_owned(),
        retry: RetrySchedule::between(Duration::ZERO, Duration::from_millis(800)),
    }
}

/// Returns a report that is identified by `seq`.
pub fn report(gateway: &str, seq: u64) -> GatewayReport {
    GatewayReport {
        gateway: gateway.to_owned(),
        incarnation: "00ff".to_owned(),
        process: String::new(),
        at_ms: None,
        software: "test".to_owned(),
        committed: RunningConfig { epoch: 0, number: seq, sha256: Some(Sha256Digest::of(b"document")) },
        trial: None,
        accepted: None,
        progress: Vec::new(),
        what: ReportBody::Leaving,
    }
}

impl InProcessLink {
    /// Starts a link without connecting it.
    pub fn start(name: &str) -> Self {
        let (metrics, tasks) = (Metrics::default(), Tasks::new());
        let (link, heard) =
            Link::start(&tasks, Multiplexer::new(&tasks), Clock::system(), ControlLinkMetrics::new(&metrics));
        Self { link, heard, metrics, tasks, name: name.to_owned(), early: VecDeque::new() }
    }

    /// Starts a link and waits until it is connected as `generation`.
    pub async fn connected(name: &str, url: &str, tenant: &str, generation: u64) -> Self {
        let mut gateway = Self::start(name);
        gateway.link.set(Some(settings(url, tenant, name)), generation);
        gateway.until_connected(generation).await;
        gateway
    }

    /// Returns the next event, skipping notices of an empty inbox.
    pub async fn next(&mut self) -> LinkEvent {
        if let Some(early) = self.early.pop_front() {
            return early;
        }
        loop {
            let next = timeout(PATIENCE, self.heard.recv()).await;
            match next.unwrap_or_else(|_| panic!("{} hears nothing: {:?}", self.name, self.link.status())).unwrap() {
                LinkEvent::Empty { .. } => {}
                heard => return heard,
            }
        }
    }

    /// Waits until the link is connected as `generation`, keeping only that generation's messages.
    pub async fn until_connected(&mut self, generation: u64) {
        let begun = Instant::now();
        let mut early = VecDeque::new();
        loop {
            assert!(begun.elapsed() < PATIENCE, "{} does not connect: {:?}", self.name, self.link.status());
            match self.next().await {
                LinkEvent::Connected { generation: g } if g == generation => break,
                heard @ (LinkEvent::Inbox { generation: g, .. } | LinkEvent::Unreadable { generation: g, .. })
                    if g == generation =>
                {
                    early.push_back(heard);
                }
                heard @ LinkEvent::Command { .. } => early.push_back(heard),
                _ => {}
            }
        }
        self.early = early;
    }

    /// Returns the next inbox message, skipping other events.
    pub async fn inbox(&mut self) -> String {
        loop {
            if let LinkEvent::Inbox { bytes, .. } = self.next().await {
                return String::from_utf8(bytes.to_vec()).unwrap();
            }
        }
    }

    /// Reads inbox messages up to `wanted` and returns the earlier ones.
    pub async fn inbox_until(&mut self, wanted: &str) -> Vec<String> {
        let mut before = Vec::new();
        loop {
            match self.inbox().await {
                text if text == wanted => return before,
                text => before.push(text),
            }
        }
    }

    /// Returns the next command, skipping other events.
    pub async fn command(&mut self) -> (String, CommandAck) {
        loop {
            if let LinkEvent::Command { bytes, ack } = self.next().await {
                return (String::from_utf8(bytes.to_vec()).unwrap(), ack);
            }
        }
    }

    /// Asserts that nothing arrives for a moment, except a notice of an empty inbox.
    pub async fn quiet(&mut self) {
        assert!(self.early.is_empty(), "{:?}", self.early);
        let others = async {
            loop {
                match self.heard.recv().await {
                    Some(LinkEvent::Empty { .. }) => {}
                    other => break other,
                }
            }
        };
        let heard = timeout(Duration::from_millis(700), others).await;
        assert!(heard.is_err(), "{heard:?}");
    }

    /// Retries a report until it is stored and returns the number of failed attempts.
    pub async fn report(&self, seq: u64) -> u32 {
        let report = report(&self.name, seq);
        let sent = async {
            for failed in 0.. {
                match self.link.report(&report).await {
                    Ok(()) => return failed,
                    Err(ReportError::TooLarge(_) | ReportError::Stopped) => unreachable!(),
                    Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
                }
            }
            unreachable!()
        };
        timeout(PATIENCE, sent).await.expect("the report is not stored")
    }
}

impl Drop for InProcessLink {
    fn drop(&mut self) {
        self.tasks.stopping().cancel();
    }
}
