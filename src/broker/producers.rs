//! Decides which producers may write to a topic, by Pulsar's access modes. `[pure]`

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use pulsar::message::proto::{ProducerAccessMode, ServerError};

use crate::refusal::Refusal;

/// An open producer. `L` identifies its connection.
#[derive(Clone, Debug)]
pub struct Producer<L> {
    /// A number that no other producer or consumer of this process has.
    pub key: u64,
    pub name: Arc<str>,
    pub link: L,
}

#[derive(Debug)]
pub enum Admission<L> {
    /// The producer is open. The `fenced` ones have lost their access and must be told.
    Open { fenced: Vec<Producer<L>> },
    /// The producer waits for exclusive access, and must ask again when another one leaves.
    Waiting,
}

#[derive(Debug)]
pub struct Producers<L> {
    open: BTreeMap<u64, Producer<L>>,
    waiting: VecDeque<u64>,
    is_exclusive: bool,
    /// Pulsar's `topic_epoch`, which rises with each new exclusive producer. A producer that returns with an older one
    /// has been replaced.
    pub fencing_token: Option<u64>,
}

impl<L> Producers<L> {
    pub fn new(fencing_token: Option<u64>) -> Self {
        Self { open: BTreeMap::new(), waiting: VecDeque::new(), is_exclusive: false, fencing_token }
    }

    /// Opens a producer. `fencing_token` is the one that it had before it reconnected.
    pub fn admit(
        &mut self,
        producer: Producer<L>,
        mode: ProducerAccessMode,
        fencing_token: Option<u64>,
    ) -> Result<Admission<L>, Refusal> {
        use ProducerAccessMode as Mode;
        let is_reserved = self.is_exclusive || self.waiting.front().is_some_and(|first| *first != producer.key);
        let is_free = self.open.is_empty() && !is_reserved;
        let refuse = |code, message: &str| Err(Refusal::new(code, message));
        match mode {
            Mode::Shared if is_reserved => {
                return refuse(ServerError::ProducerBusy, "Topic has an existing exclusive producer");
            }
            Mode::Shared if self.named(&producer.name).is_some() => {
                let message = format!("Producer with name '{}' is already connected to topic", producer.name);
                return refuse(ServerError::ProducerBusy, &message);
            }
            Mode::Shared => {
                self.open.insert(producer.key, producer);
                return Ok(Admission::Open { fenced: Vec::new() });
            }
            _ if fencing_token.is_some() && fencing_token < self.fencing_token => {
                return refuse(ServerError::ProducerFenced, "Topic epoch has already moved to another producer");
            }
            Mode::Exclusive if !is_free => return refuse(ServerError::ProducerFenced, "Topic has existing producers"),
            Mode::WaitForExclusive if !is_free => {
                if !self.waiting.contains(&producer.key) {
                    self.waiting.push_back(producer.key);
                }
                return Ok(Admission::Waiting);
            }
            _ => {}
        }
        let fenced = self.remove_if(|_| true);
        self.waiting.retain(|key| *key != producer.key);
        self.fencing_token = fencing_token.or(Some(self.fencing_token.map_or(0, |last| last.saturating_add(1))));
        self.is_exclusive = true;
        self.open.insert(producer.key, producer);
        Ok(Admission::Open { fenced })
    }

    pub fn get(&self, key: u64) -> Option<&Producer<L>> {
        self.open.get(&key)
    }

    pub fn named(&self, name: &str) -> Option<&Producer<L>> {
        self.iter().find(|producer| &*producer.name == name)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Producer<L>> {
        self.open.values()
    }

    /// Removes an open or waiting producer.
    pub fn remove(&mut self, key: u64) -> Option<Producer<L>> {
        self.waiting.retain(|waiting| *waiting != key);
        let removed = self.open.remove(&key);
        self.is_exclusive &= !self.open.is_empty();
        removed
    }

    pub fn remove_if(&mut self, should_remove: impl Fn(&Producer<L>) -> bool) -> Vec<Producer<L>> {
        let keys: Vec<u64> =
            self.iter().filter(|producer| should_remove(producer)).map(|producer| producer.key).collect();
        keys.into_iter().filter_map(|key| self.remove(key)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ProducerAccessMode::{Exclusive, ExclusiveWithFencing, Shared, WaitForExclusive};

    /// Returns the keys of the fenced producers, or `None` if the new one waits.
    fn admit(
        all: &mut Producers<()>,
        key: u64,
        mode: ProducerAccessMode,
        fencing_token: Option<u64>,
    ) -> Result<Option<Vec<u64>>, ServerError> {
        let producer = Producer { key, name: (key % 10).to_string().into(), link: () };
        match all.admit(producer, mode, fencing_token).map_err(|refusal| refusal.code)? {
            Admission::Open { fenced } => Ok(Some(fenced.iter().map(|producer| producer.key).collect())),
            Admission::Waiting => Ok(None),
        }
    }

    #[test]
    fn shared_producers_need_unique_names_and_block_exclusive_producers() {
        let all = &mut Producers::new(None);
        assert_eq!([1, 2].map(|key| admit(all, key, Shared, None)), [Ok(Some(vec![])), Ok(Some(vec![]))]);
        assert_eq!(admit(all, 11, Shared, None), Err(ServerError::ProducerBusy));
        assert_eq!(admit(all, 3, Exclusive, None), Err(ServerError::ProducerFenced));
        assert_eq!(admit(all, 3, ExclusiveWithFencing, None), Ok(Some(vec![1, 2])));
        assert_eq!(admit(all, 1, Shared, None), Err(ServerError::ProducerBusy));
    }

    #[test]
    fn waiting_producers_take_over_in_order_and_replaced_producer_is_fenced() {
        let all = &mut Producers::new(None);
        assert_eq!((admit(all, 1, Exclusive, None), all.fencing_token), (Ok(Some(vec![])), Some(0)));
        assert_eq!([2, 3].map(|key| admit(all, key, WaitForExclusive, None)), [Ok(None), Ok(None)]);
        all.remove(1);
        assert_eq!([3, 2].map(|key| admit(all, key, WaitForExclusive, None)), [Ok(None), Ok(Some(vec![]))]);
        all.remove(3);
        all.remove(2);
        assert_eq!(admit(all, 1, Exclusive, Some(0)), Err(ServerError::ProducerFenced));
        assert_eq!((admit(all, 2, Exclusive, Some(1)), all.fencing_token), (Ok(Some(vec![])), Some(1)));
    }
}
