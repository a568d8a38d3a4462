//! Signed artifacts that the cloud pushes to gateways, and their verification. [pure]
//!
//! ```text
//! operators' machine                     cloud                              gateway
//! document (TOML) ─ artifact key ─┐
//! keyring (JSON) ── root key ─────┼─► InboxMessage ─► verify_inbox_message ─► DesiredState or Rejection
//! assignment (JSON) ───────────────── controller key ─┘  trust, node, accepted, now
//! ```
//!
//! Every artifact is a DSSE envelope ([`envelope`]) whose payload type determines which keys may sign it ([`trust`]).
//! The cloud holds only controller keys, so it can choose among documents but cannot create one.
//! [`verify_inbox_message`] is the only way to turn bytes into a [`DesiredState`]. The current time is passed as an
//! argument, and is `None` while the clock is not trusted.

pub mod assignment;
pub mod command;
pub mod counter;
pub mod envelope;
pub mod json;
pub mod keyring;
pub mod keys;
pub mod message;
pub mod model;
pub mod refusal;
pub mod trust;

pub use assignment::{Assignment, Digest, DocumentRef};
pub use command::Command;
pub use counter::{Accepted, Document, Judgement, Offer, Situation, judge};
pub use envelope::{Envelope, EnvelopeError, Kind, Verified};
pub use keyring::Keyring;
pub use keys::{KeyError, KeyId, PublicKey, SecretKey};
pub use message::{MESSAGE_BYTES_MAX, Message};
pub use model::{Mode, ModelAssigned};
pub use refusal::Refusal;
pub use trust::{Role, Trust};

#[cfg(test)]
mod tests;
