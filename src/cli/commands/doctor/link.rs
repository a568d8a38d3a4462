//! Checks the connection to Pulsar step by step: DNS, TCP or the proxy, TLS, authentication, and the lanes' topics.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use super::finding::{Finding, Level};
use super::gateway::RunState;
use super::inspection;
use tidegate_pulsar::wire::{Address, Connector, LinkError};
use tidegate_uplink::{Destination, Route, Routes};

const NAME: &str = "broker";

/// Timeout of each step in connecting to Pulsar, such as DNS lookup or TCP connect. Separate timeouts show which step
/// fails.
const STEP_MAX: Duration = Duration::from_secs(4);

const WHY: &str = "events wait on disk until the connection works; nothing is lost while there is space";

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
    /// Name of the configuration section that these settings come from, so that error messages name the right keys.
    pub section: &'static str,
}

impl PulsarEndpoint {
    /// Connects to every URL, and checks the lanes' topics through the first one that works.
    pub async fn check(mut self, lanes: Vec<LaneTarget>) -> Vec<Finding> {
        self.connector.connect_timeout = STEP_MAX;
        let mut findings = join_all(self.urls.iter().map(|url| self.check_url(url))).await;
        let works = findings.iter().position(|finding| finding.level == Level::Ok);
        if let Some(url) = works.map(|index| &self.urls[index]) {
            // The uplink tries the URLs in turn, so one is enough. Failures of the others are only warnings.
            findings = findings.into_iter().map(Finding::downgrade).collect();
            let lanes = join_all(lanes.iter().map(|lane| self.lane(url, lane))).await;
            findings.extend(lanes.into_iter().flatten());
        }
        findings
    }

    async fn check_url(&self, url: &str) -> Finding {
        let started = Instant::now();
        let address = match Address::parse(url) {
            Ok(address) => address,
            Err(error) => return self.error_finding(NAME, &error, WHY),
        };
        let error = match self.connect(&address).await {
            Ok(way) => {
                return Finding::ok(
                    NAME,
                    format!("connected to {url} ({way}) in {} ms", started.elapsed().as_millis()),
                );
            }
            Err(error) => error,
        };
        let inspected = match error {
            LinkError::Proxy { .. } => return self.error_finding("proxy", &error, WHY),
            LinkError::Tls { .. } | LinkError::Protocol { .. } | LinkError::Lost { .. } | LinkError::Timeout { .. }
                if address.tls =>
            {
                inspection::check(&self.connector, &address).await
            }
            _ => None,
        };
        let mut finding = inspected.unwrap_or_else(|| self.error_finding(NAME, &error, WHY));
        if self.section == "uplink" && matches!(error, LinkError::Dns { .. } | LinkError::Connect { .. }) {
            finding.remedy += ". If this network requires a proxy, set uplink.proxy";
        }
        finding
    }

    /// Connects with TLS and the token. Returns the broker's IP address, or the proxy on the way.
    async fn connect(&self, address: &Address) -> Result<String, LinkError> {
        let way = match self.connector.proxy.proxy_for(&address.host) {
            Some(proxy) => format!("through the proxy {proxy} of {}", proxy.source),
            None => reach_directly(address).await?,
        };
        let step = if address.tls { "the handshakes with TLS and the broker" } else { "the handshake with the broker" };
        match self.connector.connect(address, None).await {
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
        let mut finding = Finding::from_diagnosis(check, error.diagnosis(), why, "check the broker's log");
        let section = self.section;
        if section != "uplink" {
            let remedy = finding.remedy.replace("uplink.pulsar", &format!("{section}.service"));
            finding.remedy = remedy.replace("uplink.", &format!("{section}."));
        }
        finding
    }
}

/// Resolves the host and opens a TCP connection. Returns the IP address.
async fn reach_directly(address: &Address) -> Result<String, LinkError> {
    let dns_error = |reason: String| LinkError::Dns { host: address.host.clone(), reason };
    let looked_up = timeout(STEP_MAX, lookup_host((address.host.as_str(), address.port))).await;
    let found: Vec<_> = match looked_up {
        Err(_) => return Err(dns_error("the DNS server does not respond".to_owned())),
        Ok(found) => found.map_err(|e| dns_error(e.to_string()))?.collect(),
    };
    let connect = timeout(STEP_MAX, TcpStream::connect(found.as_slice())).await;
    connect
        .map_err(|_| std::io::Error::from(std::io::ErrorKind::TimedOut))
        .flatten()
        .map_err(|e| LinkError::Connect { broker: address.authority(), reason: e.to_string() })?;
    Ok(found.first().map_or_else(String::new, |first| first.ip().to_string()))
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

    fn way(urls: &[&str], section: &'static str) -> PulsarEndpoint {
        let connector = Connector { connect_timeout: STEP_MAX, ..Default::default() };
        let urls = urls.iter().map(|url| (*url).to_owned()).collect();
        PulsarEndpoint { urls, connector, cluster: "standalone".into(), section }
    }

    #[tokio::test]
    async fn doctor_reports_each_unreachable_pulsar_address_with_matching_remedy() {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let url = format!("pulsar://{free}");
        let lane = LaneTarget { gateway: "a".into(), topic: "persistent://t/telemetry/a".into(), stopped: None };
        let found = way(&[&url, "pulsar://no.such.name.invalid"], "pulsar").check(vec![lane]).await;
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
