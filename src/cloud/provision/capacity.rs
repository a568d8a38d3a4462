//! Compares the size of a fleet with the limits of its cluster. `[pure]`

use super::access::is_embedded;
use super::desired::DesiredSetup;
use super::observe::Observed;
use tidegate_common::observe::diagnosis::Diagnosis;
use tidegate_config::EPISODES_LANE;
use tidegate_pulsar::names::Shard;
use tidegate_pulsar::shard::{GATEWAYS_MAX, GATEWAYS_PLANNED};

/// Share of a limit from which there is a warning, in percent.
const WARN_PERCENT: usize = 80;

/// Least interval of the cache eviction in a large fleet. Pulsar's default is 10.
const EVICTION_MS: i64 = 1000;

/// Returns a warning for each limit that the present or the planned fleet comes close to.
pub fn warnings(desired: &DesiredSetup, observed: &Observed) -> Vec<Diagnosis> {
    if observed.version.as_deref().is_some_and(is_embedded) {
        return Vec::new();
    }
    let is_near = |count: usize, max: usize| count.saturating_mul(100) >= max.saturating_mul(WARN_PERCENT);
    let present: usize = observed.gateways.iter().sum();
    let planned = usize::from(desired.last_shard.0) * GATEWAYS_PLANNED;
    let gateways = present.max(planned);
    let max = GATEWAYS_MAX.max(2 * planned);
    let mut all = Vec::new();
    if is_near(present, max) {
        all.push(Diagnosis::new(
            format!("the fleet has {present} gateways, and joining slows down beyond {max}"),
            format!("run \"tidegate broker provision --gateways {}\"", (2 * present).next_multiple_of(GATEWAYS_MAX)),
        ));
    }
    let Some(broker) = &observed.broker else { return all };
    if desired.last_shard != Shard::FIRST && broker.matches_wildcards == Some(false) {
        all.push(Diagnosis::new(
            "each gateway needs its own permission on the lanes, so joining slows down as the fleet grows",
            "set authorizationAllowWildcardsMatching=true in broker.conf, and provision again",
        ));
    }
    if desired.last_shard != Shard::FIRST && broker.eviction_ms.is_some_and(|ms| ms < EVICTION_MS) {
        all.push(Diagnosis::new(
            "the broker spends much of its time looking through the caches of idle topics",
            format!("set managedLedgerCacheEvictionIntervalMs={EVICTION_MS} in broker.conf"),
        ));
    }
    let limit = |max: Option<i64>, count| usize::try_from(max?).ok().filter(|max| is_near(count, *max));
    // Only gateways with recent episodes produce to that lane, and the audit drops a repeated event.
    let configured = desired.topics.iter().filter(|topic| topic.lane != EPISODES_LANE);
    let partitions = configured.filter_map(|topic| topic.partitions).min().unwrap_or(1);
    let producers = gateways.div_ceil(partitions as usize);
    if let Some(max) = limit(broker.producers_max, producers) {
        all.push(Diagnosis::new(
            format!("{producers} gateways share a partition, and the broker's deduplication remembers {max}"),
            format!("set brokerDeduplicationMaxNumberOfProducers={} in broker.conf", 2 * producers),
        ));
    }
    if let Some(max) = limit(broker.connections_max, gateways) {
        all.push(Diagnosis::new(
            format!("{gateways} gateways may connect to one broker, which accepts {max} connections"),
            format!("set brokerMaxConnections={} in broker.conf", 2 * gateways),
        ));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::BrokerSettings;

    fn warn(last: u16, gateways: &[usize], broker: BrokerSettings) -> String {
        let mut desired = DesiredSetup::from_config(&Default::default()).unwrap();
        desired.grow_to(Shard(last));
        let (last_shard, gateways) = (Shard(last), gateways.to_vec());
        let all = warnings(&desired, &Observed { last_shard, gateways, broker: Some(broker), ..Observed::default() });
        all.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn warning_comes_before_the_fleet_has_twice_its_planned_size() {
        assert_eq!(warn(0, &[799], Default::default()), "");
        assert!(warn(0, &[800], Default::default()).ends_with("provision --gateways 2000\""));
        assert_eq!(warn(40, &[79; 40], Default::default()), "");
        assert!(warn(40, &[80; 40], Default::default()).ends_with("provision --gateways 7000\""));
    }

    #[test]
    fn broker_settings_follow_from_the_planned_fleet() {
        let (producers_max, connections_max) = (Some(3000), Some(110_000));
        let broker = BrokerSettings { producers_max, connections_max, ..Default::default() };
        let text =
            warn(2000, &[], BrokerSettings { matches_wildcards: Some(false), eviction_ms: Some(10), ..broker.clone() });
        for setting in ["Matching=true", "OfProducers=5000", "MaxConnections=200000", "IntervalMs=1000"] {
            assert!(text.contains(setting), "{text}");
        }
        assert_eq!(warn(40, &[], BrokerSettings { matches_wildcards: Some(true), ..broker }), "");
    }
}
