//! The request and the responses with which a gateway joins or renews its credentials. `[pure]`

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Fingerprint, SharedSecret};
use crate::artifact::{Envelope, PublicKey, SecretKey, json};

/// The path of both requests.
pub const PATH: &str = "/v1/join";

/// Maximum size of a request or response in bytes. The largest is a [`Greeting`] with a full chain of trust bundles.
pub const MESSAGE_BYTES_MAX: usize = 128 << 10;

/// The DSSE payload type of a [`JoinRequest`].
const MEDIA_TYPE: &str = "application/vnd.tidegate.join.v1+json";

const HARDWARE_BYTES_MAX: usize = 64;

/// The response to `GET /v1/join?bundle=VERSION`. Anyone may request it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Greeting {
    /// A value for the next request. The cloud accepts it for a few minutes, so a recorded request is useless later.
    pub challenge: String,
    /// The chain of trust bundles, one DSSE envelope per line, unless the client has the version of its newest one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bundle: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<ServerTime>,
}

/// The server's clock when it answered. Only the TLS connection shows that it is authentic and fresh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ServerTime {
    pub unix_ms: i64,
    /// Whether a time service keeps the clock right.
    pub is_synchronized: bool,
}

/// The body of `POST /v1/join`, in a DSSE envelope that `key` has signed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub challenge: String,
    /// The gateway's key, which also signs its reports.
    pub key: PublicKey,
    /// The ID that the gateway has or asks for.
    pub gateway: String,
    /// ID of the machine, which differs between clones of a disk: at most 64 letters, digits, `-` and `_`. Empty if the
    /// machine has none.
    pub hardware: String,
    /// The secret of a join token, until the gateway has its first credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<SharedSecret>,
    /// The last [`Credentials::receipt`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub receipt: Option<String>,
    /// The CAs that the gateway trusts. Whoever has the key of one can pass this request on, and read the response.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cas: Vec<Fingerprint>,
    /// The [`Credentials::tag_generation`] that the gateway's lanes use, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub tag_generation: String,
}

/// The response to a [`JoinRequest`]. Any other body, as with status 429 or 503, means "try again later".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(tag = "result", rename_all = "kebab-case")]
pub enum JoinReply {
    Granted(Credentials),
    /// The key is registered, and waits for an operator's approval.
    Pending {
        /// Seconds until the gateway should ask again.
        retry_in_s: u64,
    },
    /// An operator gave this machine another ID. It must create a new key, and join with it and `secret`.
    Moved {
        gateway: String,
        #[cfg_attr(feature = "testing", schemars(with = "String"))]
        secret: SharedSecret,
        /// Whether the old key is retired. The new key then follows from it and `secret`, so that a restored backup
        /// finds the same one. Otherwise other machines keep the old key, and the new one must be random.
        retires_key: bool,
    },
    /// Nothing was changed.
    Refused {
        reason: JoinRefusal,
        /// What is wrong and what to do, for the gateway's log.
        detail: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum JoinRefusal {
    /// The token is unknown, revoked, expired, used up or meant for another ID.
    Token,
    NameTaken,
    /// The key was revoked, replaced or removed.
    Revoked,
    /// The key is not registered, and the request has neither a token nor a valid receipt. An operator can approve
    /// the key.
    UnknownKey,
    /// A reason of a later release.
    #[serde(other)]
    Other,
}

/// Everything that a gateway needs besides its key and the trust bundle.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "GatewayCredentials"))]
pub struct Credentials {
    /// The ID under which the key is registered.
    pub gateway: String,
    /// The token for the broker, unless the broker uses none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The secret that tags this gateway's batches.
    #[cfg_attr(feature = "testing", schemars(with = "String"))]
    pub tag_secret: SharedSecret,
    /// Changes whenever the cloud replaces all tag secrets. The gateway must not use `token` with an earlier secret.
    pub tag_generation: String,
    /// The registration, sealed by the cloud. A cloud that was restored from an older backup accepts it in place of a
    /// join token.
    pub receipt: String,
    /// Seconds until the gateway should renew.
    pub renew_in_s: u64,
    /// Whether the key was registered on other hardware, so that this machine is a clone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_clone: bool,
    /// The shard that has the gateway's inbox, commands and reports.
    pub shard: u16,
    /// The time over which the fleet spreads its reconnects, in milliseconds, or 0 if it is too small for that.
    pub retry_min_ms: u64,
    /// Whether `uplink.profile` is "metered", unless the gateway's configuration sets that key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_metered: bool,
}

/// The reason why a request is invalid. It never quotes the request.
#[derive(Debug, thiserror::Error)]
pub enum JoinRequestError {
    #[error(transparent)]
    Envelope(#[from] crate::artifact::envelope::EnvelopeError),
    #[error(transparent)]
    Json(#[from] json::JsonError),
    #[error("the request is not signed by the key that it names")]
    NotSigned,
    #[error("the hardware ID must have at most {HARDWARE_BYTES_MAX} letters, digits, - and _")]
    HardwareId,
    #[error("the gateway's name must have 1 to 64 letters, digits, - and _, and no -partition-")]
    GatewayName,
}

impl JoinRequest {
    /// Returns the body of the request. `key` must be the secret half of [`Self::key`].
    pub fn signed_by(&self, key: &SecretKey) -> String {
        // Serializing strings cannot fail.
        Envelope::with_payload_type(MEDIA_TYPE, serde_json::to_vec(self).unwrap_or_default()).signed_by(key).encode()
    }

    /// Parses a request, and checks that its own key has signed it.
    pub fn verify(body: &[u8]) -> Result<Self, JoinRequestError> {
        let envelope = Envelope::decode(body)?;
        let request: Self = json::read(envelope.unverified_payload(), MESSAGE_BYTES_MAX)?;
        let is_signed =
            matches!(envelope.signatures(), [only] if request.key.verifies(&envelope.signed_bytes(), &only.bytes));
        if envelope.payload_type() != MEDIA_TYPE || !is_signed {
            return Err(JoinRequestError::NotSigned);
        }
        let is_plain = |c: u8| c.is_ascii_alphanumeric() || c == b'-' || c == b'_';
        if request.hardware.len() > HARDWARE_BYTES_MAX || !request.hardware.bytes().all(is_plain) {
            return Err(JoinRequestError::HardwareId);
        }
        match tidegate_config::gateway_name(&request.gateway) {
            Ok(gateway) if gateway == request.gateway => Ok(request),
            _ => Err(JoinRequestError::GatewayName),
        }
    }
}

/// Omits the secrets.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credentials({})", self.gateway)
    }
}
