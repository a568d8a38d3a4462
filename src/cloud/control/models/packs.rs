//! Reads the headers of published packs.

use std::ops::ControlFlow;

use crate::topics::Replica;
use tidegate_fleet::manifest::ModelName;
use tidegate_fleet::pack::{self, Body, PackHeader, PackHeaderReader};
use tidegate_pulsar::names;
use tidegate_topics::{Entry, TopicError, read_all};

/// Reads the header of a pack, which has at most `heads` messages. Returns `None` if it is missing or damaged.
pub async fn read_header(
    replica: &Replica,
    name: &ModelName,
    version: u64,
    heads: u32,
) -> Result<Option<PackHeader>, TopicError> {
    let mut reader = PackHeaderReader::default();
    let mut header = None;
    let take = |entry: Entry| {
        let Ok(message) = pack::decode(entry.payload.as_deref().unwrap_or_default()) else {
            return ControlFlow::Break(());
        };
        let Body::Head(part) = message.body else { return ControlFlow::Break(()) };
        header = reader.push(message.position, part).ok().flatten();
        if header.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    read_all(&replica.cluster, &names::pack_topic(&replica.tenant, name.as_str(), version), heads, take).await?;
    Ok(header)
}
