//! Consumes each lane's topic, removes duplicates, and writes the events to the sinks.
//!
//! ```text
//!            ┌─► partition_consumer ─► lane_writer (one thread per lane) ─┬─► sinks::files ─► compaction
//! Pulsar,    │      ▲                        │ deduplicates               └─► observer: live stream
//! per sink ──┤      └── acknowledges ◄───────┘ after committing events and checkpoint
//!            └─► the same pipeline ─────────────────────────────────────────► sinks::postgres
//! ```
//! An event is acknowledged to Pulsar only after it is committed together with the checkpoint. After `kill -9` at any
//! point, redelivered events are recognized and not stored twice. Each sink has its own subscription, so Pulsar keeps
//! its position and backlog, and no sink waits for another.
//!
//! With a database, Pulsar divides a lane's partitions among the control process and the workers, and the database
//! rejects the commit of a former owner (`sinks::shared`). Only the control process has the other sinks.
//! Every process serves the whole live stream (`standby`).
//!
//! Architecture invariants:
//! - Anyone who may write to a topic can send any bytes. So no entry may end a connection or be unpacked without a
//!   limit, and an unreadable entry is acknowledged without being stored.
//! - An entry that fails the check of its sender (`senders`) reaches neither the audit, a sink nor an observer.
//! - The entries that a commit acknowledges are fixed when it starts, because the next commit is filled meanwhile.
//! - A checkpoint's position counts only while the topic has an entry with that ID and fingerprint.

pub mod checkpoint;
mod commit_limit;
pub mod compaction;
mod contiguity;
pub mod dead_letters;
pub mod erasure;
pub mod forecast;
pub mod gap_reader;
pub mod lane;
pub mod lane_monitor;
pub mod lane_writer;
pub mod metrics;
pub mod ndjson;
pub mod observer;
pub mod partition_consumer;
pub mod proof;
pub mod retention;
pub mod senders;
pub mod sinks;
pub mod standby;
pub mod stored;

pub use self::stored::StoredEvent;
