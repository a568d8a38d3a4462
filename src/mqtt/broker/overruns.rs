//! Collects the limits that clients have run into, until the caller reports them. `[pure]`

use std::sync::Arc;

use tidegate_common::observe::limit::Limit;

/// Number of clients that get their own entry. Further clients are added to the first entry for the same limit, because
/// one message can overflow the queues of thousands of subscribers.
const NAMED_MAX: usize = 8;

/// Requests or messages of one client that were rejected or dropped for one limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overrun {
    pub limit: Limit,
    pub client_id: Arc<str>,
    pub count: u64,
}

#[derive(Debug, Default)]
pub(super) struct Overruns(Vec<Overrun>);

impl Overruns {
    pub(super) fn take(&mut self) -> Vec<Overrun> {
        std::mem::take(&mut self.0)
    }

    pub(super) fn add(&mut self, limit: Limit, client_id: &Arc<str>) {
        let is_full = self.0.len() >= NAMED_MAX;
        match self.0.iter_mut().find(|known| known.limit == limit && (is_full || known.client_id == *client_id)) {
            Some(known) => known.count += 1,
            None => self.0.push(Overrun { limit, client_id: client_id.clone(), count: 1 }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mqtt_limit_violations_of_many_clients_are_all_counted_in_bounded_memory() {
        let mut overruns = Overruns::default();
        (0..1000).for_each(|n| overruns.add(Limit::MqttQueue, &n.to_string().into()));
        assert_eq!(overruns.0.iter().map(|overrun| overrun.count).sum::<u64>(), 1000);
        overruns.add(Limit::MqttRetained, &"lamp".into());
        assert_eq!(
            overruns.0[NAMED_MAX..],
            [Overrun { limit: Limit::MqttRetained, client_id: "lamp".into(), count: 1 }]
        );
    }
}
