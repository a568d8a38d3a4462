//! Implements DSSE, the Dead Simple Signing Envelope v1.0.0. `[pure]`
//!
//! See protocol.md and envelope.md at github.com/secure-systems-lab/dsse.

use std::fmt;

use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig, STANDARD};
use base64::{Engine as _, alphabet};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::json::{self, JsonError};
use super::keys::{KeyId, PublicKey, SIGNATURE_BYTES, SecretKey};
use super::rejection::Rejection;
use tidegate_config::overlay::DOCUMENT_BYTES_MAX;

/// Maximum size of an envelope in bytes: the largest document in base64, plus signatures and framing.
pub const ENVELOPE_BYTES_MAX: usize = DOCUMENT_BYTES_MAX.div_ceil(3) * 4 + 16 * 1024;

/// Maximum number of signatures per envelope. This bounds the verification work, since each signature may be tried
/// against every trusted key.
pub const SIGNATURES_MAX: usize = 8;

/// Maximum length of a key ID in bytes. Other signing tools may use longer IDs than tidegate.
const KEY_ID_TEXT_MAX: usize = 128;

/// Maximum length of a payload type, in bytes.
const PAYLOAD_TYPE_MAX: usize = 128;

/// Builds a base64 engine that accepts padded and unpadded input, since signing tools differ.
///
/// Verifiers must also accept both alphabets (DSSE protocol.md, "To verify").
const fn base64(alphabet: &alphabet::Alphabet) -> GeneralPurpose {
    GeneralPurpose::new(alphabet, GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent))
}
const BASE64: GeneralPurpose = base64(&alphabet::STANDARD);
const BASE64_URL: GeneralPurpose = base64(&alphabet::URL_SAFE);

/// The kind of a signed payload, which determines the keys that may sign it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr, strum::EnumString, strum::VariantArray)]
pub enum PayloadKind {
    #[strum(serialize = "application/vnd.tidegate.config.v1+toml")]
    Config,
    #[strum(serialize = "application/vnd.tidegate.assignment.v1+json")]
    Assignment,
    #[strum(serialize = "application/vnd.tidegate.command.v1+json")]
    Command,
    #[strum(serialize = "application/vnd.tidegate.trust-bundle.v1+json")]
    TrustBundle,
    #[strum(serialize = "application/vnd.tidegate.device-list.v1+json")]
    DeviceList,
    #[strum(serialize = "application/vnd.tidegate.request.v1+json")]
    Request,
}

impl PayloadKind {
    /// Returns the DSSE payload type.
    pub fn media_type(self) -> &'static str {
        self.into()
    }

    pub fn of_media_type(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

impl fmt::Display for PayloadKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Config => "configuration document",
            Self::Assignment => "assignment",
            Self::Command => "command",
            Self::TrustBundle => "trust bundle",
            Self::DeviceList => "device list",
            Self::Request => "request",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EnvelopeError {
    #[error("the signature envelope is invalid: {0}")]
    Json(#[from] JsonError),
    #[error("the signature envelope's {0} is not valid base64")]
    Base64(&'static str),
    #[error("the signature envelope has {found} {what}, but the limit is {max}")]
    TooMany { what: &'static str, found: usize, max: usize },
    #[error("the envelope has a signature of {0} bytes, but an Ed25519 signature is {SIGNATURE_BYTES} bytes long")]
    SignatureLength(usize),
}

#[derive(Clone, PartialEq, Eq)]
pub struct Signature {
    /// The ID of the signing key. It is not covered by the signature, so it is only a hint for choosing which keys to
    /// try.
    pub key_id: Option<String>,
    pub bytes: [u8; SIGNATURE_BYTES],
}

/// A payload with signatures, not yet verified.
#[derive(Clone, PartialEq, Eq)]
pub struct Envelope {
    payload_type: String,
    payload: Vec<u8>,
    signatures: Vec<Signature>,
}

/// The JSON form of a DSSE envelope (DSSE envelope.md). Unknown fields are rejected, because they could change its
/// meaning.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Envelope"))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct WireEnvelope {
    payload_type: String,
    payload: String,
    signatures: Vec<WireSignature>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Signature"))]
#[serde(deny_unknown_fields)]
struct WireSignature {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    keyid: Option<String>,
    sig: String,
}

impl Envelope {
    /// Creates an unsigned envelope.
    pub fn new(kind: PayloadKind, payload: Vec<u8>) -> Self {
        Self::with_payload_type(kind.media_type(), payload)
    }

    /// Creates an unsigned envelope for a payload that has no [`PayloadKind`], such as a model manifest.
    pub(crate) fn with_payload_type(payload_type: &str, payload: Vec<u8>) -> Self {
        Self { payload_type: payload_type.to_owned(), payload, signatures: Vec::new() }
    }

    /// Adds a signature by `key`, replacing any earlier one by the same key.
    #[must_use]
    pub fn signed_by(mut self, key: &SecretKey) -> Self {
        let key_id = Some(key.public().id().to_string());
        let bytes = key.sign(&self.signed_bytes());
        self.signatures.retain(|signature| signature.key_id != key_id);
        self.signatures.push(Signature { key_id, bytes });
        self
    }

    /// Drops all signatures but one of `key`, to make room for a new one.
    #[must_use]
    pub fn with_only_signature_of(mut self, key: &PublicKey) -> Self {
        let signed = self.signed_bytes();
        self.signatures.retain(|signature| key.verifies(&signed, &signature.bytes));
        self.signatures.truncate(1);
        self
    }

    /// Parses an envelope from JSON without verifying its signatures.
    pub fn decode(bytes: &[u8]) -> Result<Self, EnvelopeError> {
        let wire: WireEnvelope = json::read(bytes, ENVELOPE_BYTES_MAX)?;

        check_limit("bytes of payload type", wire.payload_type.len(), PAYLOAD_TYPE_MAX)?;
        check_limit("signatures", wire.signatures.len(), SIGNATURES_MAX)?;
        let payload = decode_base64(&wire.payload).ok_or(EnvelopeError::Base64("payload"))?;
        check_limit("bytes of payload", payload.len(), DOCUMENT_BYTES_MAX)?;
        let signatures = wire.signatures.into_iter().map(|signature| {
            let key_id = signature.keyid.filter(|id| !id.is_empty());
            check_limit("bytes of key id", key_id.as_ref().map_or(0, String::len), KEY_ID_TEXT_MAX)?;
            let bytes = decode_base64(&signature.sig).ok_or(EnvelopeError::Base64("signature"))?;
            let length = bytes.len();
            let bytes = bytes.try_into().map_err(|_| EnvelopeError::SignatureLength(length))?;
            Ok(Signature { key_id, bytes })
        });
        let signatures = signatures.collect::<Result<_, EnvelopeError>>()?;
        Ok(Self { payload_type: wire.payload_type, payload, signatures })
    }

    /// Serializes the envelope as a single line of JSON.
    pub fn encode(&self) -> String {
        let signatures = self.signatures.iter();
        let wire = WireEnvelope {
            payload_type: self.payload_type.clone(),
            payload: STANDARD.encode(&self.payload),
            signatures: signatures
                .map(|s| WireSignature { keyid: s.key_id.clone(), sig: STANDARD.encode(s.bytes) })
                .collect(),
        };
        // Serializing strings and lists of strings cannot fail.
        serde_json::to_string(&wire).unwrap_or_default()
    }

    pub fn payload_type(&self) -> &str {
        &self.payload_type
    }

    /// Returns the declared kind of the payload, or `None` for an unknown payload type.
    pub fn kind(&self) -> Option<PayloadKind> {
        PayloadKind::of_media_type(&self.payload_type)
    }

    /// Returns the payload without verifying it. Use the result only for display.
    pub fn unverified_payload(&self) -> &[u8] {
        &self.payload
    }

    pub fn signatures(&self) -> &[Signature] {
        &self.signatures
    }

    /// Returns the bytes that signatures cover: the DSSE pre-authentication encoding.
    pub fn signed_bytes(&self) -> Vec<u8> {
        pae(&self.payload_type, &self.payload)
    }

    /// Marks the payload as verified. Only [`super::TrustStore::verify`] calls this, after checking `signer`'s
    /// signature.
    pub(super) fn into_verified(self, kind: PayloadKind, signer: KeyId) -> VerifiedPayload {
        VerifiedPayload { kind, payload: self.payload, signer }
    }
}

/// Omits the payload, which may contain credentials.
impl fmt::Debug for Envelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids: Vec<_> = self.signatures.iter().map(|s| s.key_id.as_deref().unwrap_or("-")).collect();
        write!(f, "Envelope({}, {} bytes, signed by {ids:?})", self.payload_type, self.payload.len())
    }
}

/// A payload signed by a trusted key. Only [`super::TrustStore::verify`] constructs it.
#[derive(Clone, PartialEq, Eq)]
pub struct VerifiedPayload {
    kind: PayloadKind,
    payload: Vec<u8>,
    signer: KeyId,
}

impl VerifiedPayload {
    pub fn kind(&self) -> PayloadKind {
        self.kind
    }

    pub fn payload(&self) -> &[u8] {
        &self.payload
    }

    pub fn signer(&self) -> KeyId {
        self.signer
    }

    /// Parses the JSON payload and checks it with `validate`. The payload must be of kind `what` and at most
    /// `bytes_max` bytes long.
    pub(super) fn parse<T: DeserializeOwned, E: fmt::Display>(
        &self,
        what: PayloadKind,
        bytes_max: usize,
        validate: impl FnOnce(&T) -> Result<(), E>,
    ) -> Result<T, Rejection> {
        let malformed = |why: String| Rejection::Malformed { what, why };
        if self.kind != what {
            return Err(malformed(format!("it is a {}", self.kind)));
        }
        let read: T = json::read(&self.payload, bytes_max).map_err(|e| malformed(e.to_string()))?;
        validate(&read).map_err(|e| malformed(e.to_string()))?;
        Ok(read)
    }
}

/// Omits the payload, which may contain credentials.
impl fmt::Debug for VerifiedPayload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Verified({}, {} bytes, by {})", self.kind, self.payload.len(), self.signer)
    }
}

/// Returns the DSSE pre-authentication encoding: PAE(type, body) = "DSSEv1" SP LEN(type) SP type SP LEN(body) SP body
/// (protocol.md, "Signature Definition").
pub fn pae(payload_type: &str, payload: &[u8]) -> Vec<u8> {
    let mut bytes = format!("DSSEv1 {} {payload_type} {} ", payload_type.len(), payload.len()).into_bytes();
    bytes.extend_from_slice(payload);
    bytes
}

fn check_limit(what: &'static str, found: usize, max: usize) -> Result<(), EnvelopeError> {
    if found > max {
        return Err(EnvelopeError::TooMany { what, found, max });
    }
    Ok(())
}

fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let engine = if text.contains(['-', '_']) { BASE64_URL } else { BASE64 };
    engine.decode(text).ok()
}
