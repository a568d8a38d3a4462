//! Selects the Pulsar cluster that receives events: the first one in the configured order that accepts them. `[pure]`

use std::time::{Duration, Instant};

/// Delays before the uplink switches to another cluster.
#[derive(Clone, Copy, Debug)]
pub struct FailoverDelays {
    /// Time without any confirmed event after which the next cluster is tried.
    pub fail_over: Duration,
    /// Time for which a more preferred cluster must stay reachable before delivery returns to it.
    pub fail_back: Duration,
}

/// Failover state machine. Clusters are numbered from 0 in order of preference.
#[derive(Clone, Debug)]
pub struct ClusterSelector {
    clusters: usize,
    delays: FailoverDelays,
    current: usize,
    /// Start of the current period in which Pulsar has confirmed no events, used to decide when to fail over.
    silent_since: Option<Instant>,
    /// For each higher-priority cluster, the time since which it has been continuously reachable.
    reachable_since: Vec<Option<Instant>>,
}

impl ClusterSelector {
    /// Creates a selector that starts at index `current`. `clusters` is the number of configured clusters.
    pub fn new(current: usize, clusters: usize, delays: FailoverDelays) -> Self {
        Self { clusters, delays, current, silent_since: None, reachable_since: vec![None; clusters] }
    }

    pub fn current(&self) -> usize {
        self.current
    }

    /// Records a health check of the current cluster. `is_healthy` is `true` if events were confirmed since the last
    /// check, or none are waiting.
    pub fn record_progress(&mut self, is_healthy: bool, now: Instant) {
        let since = *self.silent_since.get_or_insert(now);
        if is_healthy {
            self.silent_since = None;
        } else if now.saturating_duration_since(since) >= self.delays.fail_over {
            self.switch_to((self.current + 1) % self.clusters);
        }
    }

    /// Records the result of probing a more preferred cluster, and fails back if it has been reachable long enough.
    pub fn record_probe(&mut self, cluster: usize, is_reachable: bool, now: Instant) {
        let since = *self.reachable_since[cluster].get_or_insert(now);
        if !is_reachable {
            self.reachable_since[cluster] = None;
        } else if cluster < self.current && now.saturating_duration_since(since) >= self.delays.fail_back {
            self.switch_to(cluster);
        }
    }

    fn switch_to(&mut self, to: usize) {
        self.current = to;
        self.silent_since = None;
        self.reachable_since.fill(None);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PATIENCE: FailoverDelays =
        FailoverDelays { fail_over: Duration::from_secs(10), fail_back: Duration::from_secs(30) };

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        /// Clusters fail and recover, and their availability is checked every second.
        #[test]
        fn failover_leaves_working_cluster_only_for_stable_preferred_one(
            spans in prop::collection::vec((prop::collection::vec(any::<bool>(), 3), 1u64..60), 1..20)
        ) {
            let (start, mut second) = (Instant::now(), 0);
            let mut choice = ClusterSelector::new(0, 3, PATIENCE);
            // Seconds for which each cluster has been up or down.
            let (mut up, mut down) = ([0u64; 3], [0u64; 3]);
            for (there, seconds) in spans.into_iter().chain([(vec![false, true, true], 100)]) {
                for _ in 0..seconds {
                    second += 1;
                    let (now, before) = (start + Duration::from_secs(second), choice.current());
                    for cluster in 0..3 {
                        up[cluster] = if there[cluster] { up[cluster] + 1 } else { 0 };
                        down[cluster] = if there[cluster] { 0 } else { down[cluster] + 1 };
                    }
                    choice.record_progress(there[before], now);
                    // Probing stops once a cluster is selected.
                    for (cluster, is_there) in there.iter().enumerate() {
                        if cluster < choice.current() {
                            choice.record_probe(cluster, *is_there, now);
                        }
                    }
                    match choice.current() {
                        at if at == before => {}
                        at if at < before && there[before] => prop_assert!(up[at] > 30, "{at} came back for {} s", up[at]),
                        _ => prop_assert!(down[before] > 10 || up[choice.current()] > 30, "{before} was away for {} s", down[before]),
                    }
                }
            }
            prop_assert_eq!(choice.current(), 1, "the first that is there");
        }
    }
}
