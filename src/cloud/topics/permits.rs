//! Tracks a consumer's flow permits to keep its prefetch window filled. `pulsar::wire::permits` describes how the
//! broker counts them. `[pure]`

use pulsar::message::proto::BaseCommand;

use super::reader::CONSUMER;
use tidegate_pulsar::wire::permits::requests;
use tidegate_pulsar::wire::requests::flow;

/// Tracks a Pulsar consumer's flow permits, and tops them up once half have been used.
#[derive(Debug)]
pub struct Permits {
    full: i32,
    left: i32,
}

impl Permits {
    /// Creates a tracker with a target of `full` permits, none of them granted yet.
    pub fn new(full: u32) -> Self {
        Self { full: i32::try_from(full).unwrap_or(i32::MAX), left: 0 }
    }

    /// Returns the next flow command to send, if any. Call it until it returns `None`.
    pub fn more(&mut self) -> Option<BaseCommand> {
        if self.left > self.full / 2 {
            return None;
        }
        let more = requests(self.full.wrapping_sub(self.left)).next()?;
        self.left = self.left.wrapping_add_unsigned(more);
        Some(flow(CONSUMER, more))
    }

    /// Records the arrival of an entry that used `count` permits.
    pub fn used(&mut self, count: i32) {
        self.left = self.left.wrapping_sub(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pulsar_consumer_keeps_requesting_messages_despite_false_batch_sizes() {
        let mut permits = Permits::new(1000);
        let mut broker = 0_i32;
        for count in [1000, 1, i32::MAX, i32::MIN, -5, i32::MAX, i32::MAX, i32::MIN + 1, 0, 5000, -1000] {
            while let Some(more) = permits.more() {
                let more = i32::try_from(more.flow.unwrap().message_permits).unwrap();
                assert!(more > 0, "it refuses {more}");
                broker = broker.wrapping_add(more);
            }
            assert!(broker > 0, "it would send nothing any more");
            broker = broker.wrapping_sub(count);
            permits.used(count);
        }
    }
}
