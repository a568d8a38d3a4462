//! Copies one topic or partition, and the positions of its subscriptions.
//!
//! The source no longer changes, so the target must hold the beginning of the source's entries. One comparison
//! therefore finds foreign data, finds the place to resume, and verifies the result.

use tidegate_pulsar::wire::Payload;

use super::MigrateError;
use super::rules::{ProducerNames, Subscription};
use tidegate_topics::{Cluster, Consumer, EntryId, MirrorWriter, Start, TopicError, TopicRange, failover};

/// The progress of one topic, counted in Pulsar entries. An entry is a message or a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Copied {
    /// Entries that an earlier run has copied.
    pub earlier: u64,
    pub entries: u64,
    pub bytes: u64,
    /// Entries that were left out because they are corrupt. The cloud skips those too.
    pub unreadable: u64,
}

pub struct TopicCopy<'a> {
    pub source: &'a Cluster,
    pub target: &'a Cluster,
    pub topic: &'a str,
    /// The first position to copy, or `None` for the whole topic.
    pub from: Option<EntryId>,
    /// Whether retention may have removed entries from the source that an earlier run has copied.
    pub expires: bool,
    pub subscriptions: &'a mut [Subscription],
}

/// The source's entries, as they are written to the target.
struct Originals {
    range: TopicRange,
    from: Option<EntryId>,
    next: Option<(EntryId, Payload)>,
    names: ProducerNames,
    /// Number of entries in the target before `next`.
    copies: u64,
    unreadable: u64,
}

impl TopicCopy<'_> {
    pub async fn run(mut self, progress: &mut dyn FnMut(Copied)) -> Result<Copied, MigrateError> {
        let mut originals = self.compare().await?;
        let mut copied = Copied { earlier: originals.copies, ..Copied::default() };
        if originals.next.is_some() {
            let mut writer = MirrorWriter::open(self.target, self.topic).await?;
            while let Some(entry) = originals.advance().await? {
                let bytes = entry.data.len();
                let max = writer.message_max();
                if bytes > max {
                    return Err(MigrateError::TooLarge { topic: self.topic.to_owned(), bytes, max });
                }
                writer.write(&entry).await?;
                copied.entries += 1;
                copied.bytes += bytes as u64;
                progress(copied);
            }
            writer.close().await?;
            originals = self.compare().await?;
        }
        if originals.next.is_some() {
            return Err(MigrateError::Incomplete { topic: self.topic.to_owned() });
        }
        for subscription in &*self.subscriptions {
            self.subscribe(subscription).await?;
        }
        Ok(Copied { unreadable: originals.unreadable, ..copied })
    }

    /// Reads both topics side by side, and returns the source's entries that the target lacks.
    async fn compare(&mut self) -> Result<Originals, MigrateError> {
        let mut copies = TopicRange::open(self.target, self.topic, Start::First).await?;
        let mut originals = Originals::open(self.source, self.topic, self.from).await?;
        let mut may_have_expired = self.expires;
        while let Some((position, copy)) = copies.next().await? {
            match (&originals.next, copy) {
                (Some((original_position, original)), Ok(copy)) if is_copy(&copy, original) => {
                    for subscription in &mut *self.subscriptions {
                        subscription.observe(*original_position, position, copy.is_chunk());
                    }
                    originals.advance().await?;
                    may_have_expired = false;
                }
                // The target may begin with entries that the source has deleted since an earlier run.
                _ if may_have_expired => originals.copies += 1,
                _ => return Err(MigrateError::OtherData { topic: self.topic.to_owned() }),
            }
        }
        Ok(originals)
    }

    /// Creates the subscription in the target, and acknowledges the entries that it has already handled.
    async fn subscribe(&self, subscription: &Subscription) -> Result<(), TopicError> {
        let request = failover(&subscription.name, "tidegate-migrate");
        let (mut consumer, driver) = Consumer::open(self.target, self.topic, request, 1).await?;
        let acknowledge = async {
            if let Some(position) = subscription.acknowledge {
                consumer.acknowledge(position).await;
            }
            consumer.close().await;
        };
        let (result, ()) = tokio::join!(driver.run(), acknowledge);
        result
    }
}

impl Originals {
    async fn open(cluster: &Cluster, topic: &str, from: Option<EntryId>) -> Result<Self, TopicError> {
        let range = TopicRange::open(cluster, topic, from.into()).await?;
        let mut originals = Self { range, from, next: None, names: ProducerNames::default(), copies: 0, unreadable: 0 };
        originals.read().await?;
        Ok(originals)
    }

    /// Returns the next entry, with its producer name for the target.
    async fn advance(&mut self) -> Result<Option<Payload>, TopicError> {
        let Some((_, mut entry)) = self.next.take() else { return Ok(None) };
        self.copies += 1;
        self.names.assign(&mut entry.metadata, self.copies);
        self.read().await?;
        Ok(Some(entry))
    }

    async fn read(&mut self) -> Result<(), TopicError> {
        while self.next.is_none()
            && let Some((position, entry)) = self.range.next().await?
        {
            if self.from.is_some_and(|from| position < from) {
                continue;
            }
            match entry {
                Ok(entry) => self.next = Some((position, entry)),
                Err(_) => self.unreadable += 1,
            }
        }
        Ok(())
    }
}

fn is_copy(copy: &Payload, original: &Payload) -> bool {
    copy.data == original.data
        && copy.metadata.publish_time == original.metadata.publish_time
        && copy.metadata.properties == original.metadata.properties
}
