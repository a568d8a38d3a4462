//! Selects the Pulsar cluster that receives events: the first one in the configured order that accepts them. [pure]

use std::time::{Duration, Instant};

/// Delays before the uplink switches to another cluster.
#[derive(Clone, Copy, Debug)]
pub struct Patience {
    /// Time without any confirmed event after which the next cluster is tried.
    pub fail_over: Duration,
    /// Time for which a more preferred cluster must stay reachable before delivery returns to it.
    pub fail_back: Duration,
}

/// Failover state machine. Clusters are numbered from 0 in order of preference.
#[derive(Clone, Debug)]
pub struct Choice {
    clusters: usize,
    patience: Patience,
    at: usize,
    /// Time since which the current cluster has confirmed nothing.
    silent: Option<Instant>,
    /// For each more preferred cluster, the time since which all probes have succeeded.
    answers: Vec<Option<Instant>>,
}

impl Choice {
    /// Creates a selector over `clusters` clusters, starting with index `at`.
    pub fn new(at: usize, clusters: usize, patience: Patience) -> Self {
        Self { clusters, patience, at, silent: None, answers: vec![None; clusters] }
    }

    /// Returns the index of the cluster to use.
    pub fn at(&self) -> usize {
        self.at
    }

    /// Records a health check of the current cluster. `arrives` is `true` if events were confirmed since the last
    /// check, or none are waiting.
    pub fn seen(&mut self, arrives: bool, now: Instant) {
        let since = *self.silent.get_or_insert(now);
        if arrives {
            self.silent = None;
        } else if now.saturating_duration_since(since) >= self.patience.fail_over {
            self.go((self.at + 1) % self.clusters);
        }
    }

    /// Records the result of probing a more preferred cluster, and fails back if it has been reachable long enough.
    pub fn asked(&mut self, cluster: usize, answers: bool, now: Instant) {
        let since = *self.answers[cluster].get_or_insert(now);
        if !answers {
            self.answers[cluster] = None;
        } else if cluster < self.at && now.saturating_duration_since(since) >= self.patience.fail_back {
            self.go(cluster);
        }
    }

    fn go(&mut self, to: usize) {
        (self.at, self.silent) = (to, None);
        self.answers.fill(None);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PATIENCE: Patience = Patience { fail_over: Duration::from_secs(10), fail_back: Duration::from_secs(30) };

    proptest! {
        /// Clusters fail and recover, and their availability is checked every second.
        #[test]
        fn the_first_that_stays_is_used_and_none_is_left_that_works(
            spans in prop::collection::vec((prop::collection::vec(any::<bool>(), 3), 1u64..60), 1..20)
        ) {
            let (start, mut second) = (Instant::now(), 0);
            let mut choice = Choice::new(0, 3, PATIENCE);
            // Seconds for which each cluster has been up or down.
            let (mut up, mut down) = ([0u64; 3], [0u64; 3]);
            for (there, seconds) in spans.into_iter().chain([(vec![false, true, true], 100)]) {
                for _ in 0..seconds {
                    second += 1;
                    let (now, before) = (start + Duration::from_secs(second), choice.at());
                    for cluster in 0..3 {
                        up[cluster] = if there[cluster] { up[cluster] + 1 } else { 0 };
                        down[cluster] = if there[cluster] { 0 } else { down[cluster] + 1 };
                    }
                    choice.seen(there[before], now);
                    // Probing stops once a cluster is selected.
                    for (cluster, is_there) in there.iter().enumerate() {
                        if cluster < choice.at() {
                            choice.asked(cluster, *is_there, now);
                        }
                    }
                    match choice.at() {
                        at if at == before => {}
                        at if at < before && there[before] => prop_assert!(up[at] > 30, "{at} came back for {} s", up[at]),
                        _ => prop_assert!(down[before] > 10 || up[choice.at()] > 30, "{before} was away for {} s", down[before]),
                    }
                }
            }
            prop_assert_eq!(choice.at(), 1, "the first that is there");
        }
    }
}
