//! The formats with which a gateway joins a fleet, renews its credentials and tags its batches. `[pure]`
//!
//! ```text
//! gateway                                                       cloud
//!   GET  /v1/join?bundle=VERSION   ─────────────────────────►
//!        ◄── Greeting: a challenge, the time, and the chain of trust bundles unless VERSION is the newest
//!   verifies the bundle with a root key, and only then the TLS certificate with the bundle's CAs
//!   POST /v1/join   JoinRequest, JoinRequestError, signed with the gateway's key ─►
//!        ◄── JoinReply: credentials, or why not
//! ```
//! Joining and renewing are the same exchange. It needs no clock on the gateway, and repeating it changes nothing. The
//! first request carries the secret of a [`JoinToken`], and the cloud registers the key. The key never expires.
//!
//! Gateways of every release must be able to renew. Readers therefore ignore unknown fields.

mod messages;
mod secret;
mod tag;
mod token;

#[cfg(test)]
mod tests;

pub use crate::artifact::Fingerprint;
pub use messages::{
    Credentials, Greeting, JoinRefusal, JoinReply, JoinRequest, JoinRequestError, MESSAGE_BYTES_MAX, PATH, ServerTime,
};
pub use secret::SharedSecret;
pub use tag::{BatchContent, TAG_PROPERTY};
pub use token::{JoinToken, TokenError, TokenKind};
