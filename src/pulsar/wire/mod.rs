//! Tidegate's Pulsar client, shared by the uplink, the control link, model downloads and the cloud.
//!
//! A [`Connection`] talks to one broker: it writes and reads frames, answers pings, and detects a dead broker. A
//! [`Cluster`] finds the broker of a topic. A [`Multiplexer`] lets several users share a connection.
//! The modules `requests`, `lookup`, `frame`, `entry`, `keep_alive`, `migration` and `permits` contain protocol logic
//! without I/O.
//!
//! We use only the message types of the `pulsar` crate (6.9.1), because its client
//! - trusts public CAs in addition to private ones, supports no client certificates and sets no sequence IDs,
//! - restarts a reader at the earliest message after a reconnect, and silently reconnects an exclusive producer,
//! - decompresses without a limit, and disconnects at an undecodable message, which is then redelivered forever.

mod address;
pub mod cluster;
pub mod connection;
pub mod entry;
pub mod error;
pub mod frame;
pub mod keep_alive;
pub mod lookup;
mod metadata;
pub mod migration;
mod multiplex;
pub mod permits;
pub mod requests;

pub use address::Address;
pub use cluster::{Cluster, Pool};
pub use connection::{Connection, Connector};
pub use entry::{EntryError, Payload};
pub use error::{LinkError, SettingNames};
pub use frame::{Entry, Frame};
pub use multiplex::Multiplexer;
