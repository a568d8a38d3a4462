//! Signed artifacts that the cloud pushes to gateways, and their verification. `[pure]`
//!
//! ```text
//! operators' machine                     cloud                              gateway
//! document (TOML) ─ artifact key ─┬─► InboxMessage ─► verify_inbox_message ─► DesiredState or Rejection
//! assignment (JSON) ───────────────── controller key    trust, gateway, accepted, now
//! trust bundle (JSON) ─ root key ───► BundleChain ──► TrustBundle::follow ──► TrustStore
//! ```
//!
//! Every artifact is a DSSE envelope ([`envelope`]) whose payload type determines which keys may sign it ([`trust`]).
//! The cloud holds only controller keys, so it can choose among documents but cannot create one.
//! [`verify_inbox_message`] is the only way to turn bytes into a [`DesiredState`]. The current time is passed as an
//! argument, and is `None` while the clock is not trusted.

pub mod acceptance;
pub mod assignment;
pub mod bundle;
pub mod chain;
pub mod command;
pub mod device_list;
mod digest;
pub mod envelope;
mod fingerprint;
pub mod json;
pub mod keys;
pub mod message;
pub mod model;
pub mod rejection;
pub mod request;
mod role;
pub mod trust;

pub use acceptance::{DesiredState, Document, LastAccepted, VerifyContext, verify_inbox_message};
pub use assignment::{Assignment, DocumentRef};
pub use bundle::{BrokerAccess, CaCertificate, TrustBundle};
pub use chain::{BundleChain, Signing};
pub use command::Command;
pub use device_list::DeviceList;
pub use digest::Sha256Digest;
pub use envelope::{Envelope, EnvelopeError, PayloadKind, VerifiedPayload};
pub use fingerprint::Fingerprint;
pub use keys::{KeyError, KeyId, PublicKey, SecretKey};
pub use message::{InboxMessage, MESSAGE_BYTES_MAX};
pub use model::{Mode, ModelAssignment};
pub use rejection::Rejection;
pub use request::{Action, GatewayRequest};
pub use role::Role;
pub use trust::TrustStore;

#[cfg(test)]
mod tests;
