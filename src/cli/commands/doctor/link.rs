//! Checks the connection to Pulsar step by step: DNS, TCP or the proxy, TLS, authentication, and the lanes' topics.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::time::timeout;

use super::check::timed_out;
use super::finding::{Finding, Level};
use super::gateway::RunState;
use super::inspection;
use crate::installation::standalone_files;
use crate::installation::target::Target;
use tidegate_common::net::DialError;
use tidegate_pulsar::wire::{Address, Connector, LinkError, SettingNames};
use tidegate_uplink::{Destination, Route, Routes};

const NAME: &str = "broker";

/// Timeout of each handshake on an ordinary link. It is shorter than the gateway's, because somebody is waiting.
const STEP_MAX: Duration = Duration::from_secs(4);

/// Timeout for checking the topics on an ordinary link, and how many times a slow link's slack is added to it.
const TOPICS_MAX: Duration = Duration::from_secs(12);
const SLACKS_FOR_TOPICS: u32 = 4;

const WHY: &str = "events wait on disk until the connection works; nothing is lost while there is space";

pub const START_STANDALONE: &str = "start `tidegate standalone`, which runs this broker";

#[derive(Clone, Debug)]
pub struct LaneTarget {
    pub gateway: String,
    pub topic: String,
    /// The lane's state on disk, if the gateway is stopped.
    pub stopped: Option<OfflineLane>,
}

/// On-disk state of one lane of a stopped gateway.
#[derive(Clone, Debug)]
pub struct OfflineLane {
    pub routes: Routes,
    /// The last sequence number that Pulsar confirmed.
    pub confirmed: u64,
    /// The gateway's data directory. Its lock reveals whether the gateway was started during the check.
    pub data_dir: PathBuf,
}

/// A Pulsar cluster's service URLs and connection settings.
#[derive(Clone, Debug)]
pub struct PulsarEndpoint {
    pub urls: Vec<String>,
    pub connector: Connector,
    /// The cluster's name, which is part of producer names.
    pub cluster: String,
    pub setting_names: SettingNames,
    /// See [`standalone_port`].
    pub standalone_port: Option<u16>,
}

/// Returns the port of the embedded broker, if `target` is a file of `tidegate standalone`.
pub fn standalone_port(target: &Target) -> Option<u16> {
    let cloud = standalone_files::cloud_of(target.file.as_deref()?, &target.env)?;
    cloud.is_embedded.then(|| cloud.broker.listen.port())
}

impl PulsarEndpoint {
    /// Connects to every URL, and checks the lanes' topics through the first one that works.
    pub async fn check(mut self, lanes: Vec<LaneTarget>) -> Vec<Finding> {
        let checked = join_all(self.urls.iter().map(|url| self.check_url(url))).await;
        let (mut findings, slacks): (Vec<_>, Vec<_>) = checked.into_iter().unzip();
        if let Some(index) = findings.iter().position(|finding| finding.level < Level::Error) {
            // The uplink tries the URLs in turn, so one is enough. Failures of the others are only warnings.
            findings = findings.into_iter().map(Finding::downgrade).collect();
            self.connector.connect_timeout = STEP_MAX + slacks[index];
            let limit = TOPICS_MAX + SLACKS_FOR_TOPICS * slacks[index];
            let lanes = join_all(lanes.iter().map(|lane| self.lane(&self.urls[index], lane)));
            match timeout(limit, lanes).await {
                Ok(lanes) => findings.extend(lanes.into_iter().flatten()),
                Err(_) => findings.push(timed_out(NAME, limit)),
            }
        }
        findings
    }

    /// Also returns the slack of the link to a broker that works.
    async fn check_url(&self, url: &str) -> (Finding, Duration) {
        let started = Instant::now();
        let address = match Address::parse(url) {
            Ok(address) => address,
            Err(error) => return (self.error_finding(NAME, &error, WHY), Duration::ZERO),
        };
        match self.connect(&address).await {
            Ok(Way { description, slack, lookup_error }) => {
                let what = format!("connected to {url} ({description}) in {} ms", started.elapsed().as_millis());
                let Some(error) = lookup_error else { return (Finding::ok(NAME, what), slack) };
                let what = format!("{what}, at its last good address, because DNS fails: {error}");
                let why = "events are delivered, but only for as long as the server keeps this address";
                (Finding::warning(NAME, what, why, "check the DNS servers in /etc/resolv.conf"), slack)
            }
            Err(error) => (self.explain(&address, error).await, Duration::ZERO),
        }
    }

    async fn explain(&self, address: &Address, error: LinkError) -> Finding {
        let inspected = match error {
            LinkError::Proxy { .. } => return self.error_finding("proxy", &error, WHY),
            LinkError::Connect { .. } if self.standalone_port == Some(address.port) => {
                return Finding::error(NAME, error.diagnosis().cause, WHY, START_STANDALONE);
            }
            LinkError::Tls { .. } | LinkError::Protocol { .. } | LinkError::Lost { .. } | LinkError::Timeout { .. }
                if address.tls =>
            {
                inspection::check(&self.connector, address).await
            }
            _ => None,
        };
        let mut finding = inspected.unwrap_or_else(|| self.error_finding(NAME, &error, WHY));
        if self.setting_names == SettingNames::EDGE
            && matches!(error, LinkError::Dns { .. } | LinkError::Connect { .. })
        {
            finding.remedy += ". If this network requires a proxy, set uplink.proxy";
        }
        finding
    }

    /// Connects with TLS and the token.
    async fn connect(&self, address: &Address) -> Result<Way, LinkError> {
        let way = match self.connector.proxy.proxy_for(&address.host) {
            Some(proxy) => {
                Way { description: format!("through the proxy {proxy} of {}", proxy.source), ..Way::default() }
            }
            None => reach_directly(&self.connector, address).await?,
        };
        let connector = Connector { connect_timeout: STEP_MAX + way.slack, ..self.connector.clone() };
        let step = if address.tls { "the handshakes with TLS and the broker" } else { "the handshake with the broker" };
        match connector.connect(address, None).await {
            Ok(_) => Ok(way),
            Err(LinkError::Timeout { broker, limit, .. }) => Err(LinkError::Timeout { broker, step, limit }),
            Err(error) => Err(error),
        }
    }

    async fn lane(&self, url: &str, lane: &LaneTarget) -> Vec<Finding> {
        let topic = lane.topic.trim_start_matches("persistent://");
        let missing = "tidegate broker provision --config cloud.toml";
        let why = "this lane's events wait on disk";
        let to =
            Destination { connector: &self.connector, url, topic: &lane.topic, gateway: &lane.gateway, is_bulk: false };
        match to.connect(&mut Route::default()).await {
            Err(error) => return vec![self.error_finding("topics", &error, why)],
            Ok((_, partition)) if partition == lane.topic => {
                let what = format!(
                    "{topic} has no partitions: it does not exist, or was not created by tidegate broker provision"
                );
                let why = "the broker may discard events sent to this topic, because provisioning sets up its \
                     retention and the server's subscription";
                return vec![Finding::warning("topics", what, why, missing)];
            }
            Ok(_) => {}
        }
        // Check again: if the gateway has started in the meantime, its producer name must not be used.
        let stopped = lane.stopped.as_ref().filter(|lane| RunState::of(&lane.data_dir) == RunState::Stopped);
        let Some(OfflineLane { routes, confirmed, .. }) = stopped else {
            return vec![Finding::ok("topics", format!("{topic} exists"))];
        };
        let saved = routes.current_at(&self.cluster);
        let confirmed = if saved.is_some() { *confirmed } else { 0 };
        let (name, mut route) = saved.unwrap_or_else(|| (format!("{}.probe", lane.gateway), Route::default()));
        vec![match to.last_id(&name, &mut route).await {
            Err(error) => self.error_finding("topics", &error, why),
            Ok(last) => dedup_finding(topic, last, confirmed),
        }]
    }

    fn error_finding(&self, check: &'static str, error: &LinkError, why: &str) -> Finding {
        Finding::from_diagnosis(check, error.diagnosis_with(self.setting_names), why, "check the broker's log")
    }
}

/// How a broker was reached.
#[derive(Default)]
struct Way {
    /// The broker's IP address, or the proxy.
    description: String,
    /// The additional time that this link needs for a wait.
    slack: Duration,
    /// Why the name was not resolved, if its last good address was used.
    lookup_error: Option<String>,
}

/// Resolves the host and opens a TCP connection, as the gateway does.
async fn reach_directly(connector: &Connector, address: &Address) -> Result<Way, LinkError> {
    let started = Instant::now();
    let dialed = connector.proxy.dial(&address.host, address.port, &connector.traffic, connector.connect_timeout).await;
    let mut stream = dialed.map_err(|error| match error {
        DialError::Dns(reason) => LinkError::Dns { host: address.host.clone(), reason: reason.to_string() },
        other => LinkError::Connect { broker: address.authority(), reason: other.to_string() },
    })?;
    let description = stream.peer_ip().map(|ip| ip.to_string()).unwrap_or_default();
    let mut slack = stream.progress().grace().slack;
    let lookup_error = stream.dialed.take().and_then(|address| address.lookup_error);
    if lookup_error.is_some() {
        // Each further connection waits for its lookup again.
        slack += started.elapsed();
    }
    Ok(Way { description, slack, lookup_error })
}

/// Infers whether Pulsar deduplication is enabled for `topic`.
///
/// The broker remembers a producer's last sequence ID only if deduplication is enabled. `uplink::resume` relies on this
/// too.
fn dedup_finding(topic: &str, last: Option<u64>, confirmed: u64) -> Finding {
    match last {
        Some(_) => Finding::ok("topics", format!("{topic} exists; deduplication is on")),
        None if confirmed == 0 => {
            Finding::ok("topics", format!("{topic} exists; deduplication cannot be checked before the first event"))
        }
        None => {
            let namespace = topic.rsplit_once('/').map_or(topic, |(namespace, _)| namespace);
            let what = format!("{topic}: deduplication is off, or the broker has lost this gateway's producer state");
            let why = "events may be stored twice after a connection failure";
            let remedy =
                format!("tidegate broker provision, or pulsar-admin namespaces set-deduplication {namespace} --enable");
            Finding::error("topics", what, why, remedy)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn way(urls: &[&str], setting_names: SettingNames) -> PulsarEndpoint {
        let connector = Connector { connect_timeout: STEP_MAX, ..Default::default() };
        let urls = urls.iter().map(|url| (*url).to_owned()).collect();
        PulsarEndpoint { urls, connector, cluster: "standalone".into(), setting_names, standalone_port: None }
    }

    #[tokio::test]
    async fn doctor_reports_each_unreachable_pulsar_address_with_matching_remedy() {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let url = format!("pulsar://{free}");
        let lane = LaneTarget { gateway: "a".into(), topic: "persistent://t/telemetry/a".into(), stopped: None };
        let found = way(&[&url, "pulsar://no.such.name.invalid"], SettingNames::CLOUD).check(vec![lane]).await;
        assert_eq!(found.len(), 2, "nobody is there to be asked for lanes: {found:?}");
        assert!(found[0].remedy.contains("check that the broker is running there"), "{found:?}");
        assert!(found[1].remedy.contains("check pulsar.service and this machine's DNS"), "{found:?}");
    }

    #[test]
    fn doctor_infers_broker_deduplication_from_last_sequence_id() {
        let levels =
            [(Some(7), 7), (None, 0), (None, 7)].map(|(last, confirmed)| dedup_finding("t/n/a", last, confirmed).level);
        assert_eq!(levels, [Level::Ok, Level::Ok, Level::Error]);
        assert!(dedup_finding("t/n/a", None, 7).remedy.contains("set-deduplication t/n --enable"));
    }
}
