//! Reads and writes control topics: follows a topic from its start, writes with a receipt, elects the leader, and writes to many
//! inboxes at once. Lanes, model updates and replays use the same readers for any topic. The connections are those of
//! `tidegate_pulsar::wire`.

mod bulk;
mod channel;
mod consumer;
mod inbox;
mod lead;
mod part;
mod permits;
mod reader;
mod topic;
mod writer;

pub use bulk::Bulk;
pub use consumer::{Consumer, Pump};
pub use inbox::{Inboxes, NotSent, Outgoing};
pub use lead::{Held, Lead};
pub use part::{Part, newest};
pub use reader::{Entry, Heard, Position, Start, UNNAMED, fetch, follow, read_all, unacknowledged};
pub use topic::{Came, Cluster, TopicError};
pub use writer::{NotWritten, Writer};
