//! The model manifest: a signed description of a model version's size, hash and format. `[pure]`
//!
//! ```json
//! {"name":"press-anomaly","version":7,"format":"onnx","size":52428800,"blake3":"<64 hexadecimal digits>",
//!  "parent":6,"metadata":{"trained_on":"lake/2026-10","recall":"0.91"}}
//! ```
//! The JSON is wrapped in a DSSE envelope of type [`MEDIA_TYPE`] and signed with an *artifact key*, or for a
//! [`release`](crate::release) with a *release key*. It does not depend
//! on how the file is chunked or transferred, so any tool with Ed25519, BLAKE3 and JSON can create a manifest.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::chunks::MODEL_BYTES_MAX;
use super::hash::Hash;
use super::inputs::{InputsError, ModelInputs};
use super::self_test::SelfTest;
use crate::artifact::envelope::EnvelopeError;
pub use crate::artifact::model::{ModelName, NAME_BYTES_MAX};
use crate::artifact::trust::{ECHO_MAX, Failure};
use crate::artifact::{Envelope, KeyId, Role, SecretKey, Sha256Digest, TrustStore, json};
use tidegate_config::overlay::VERSION_MAX;

/// The DSSE payload type of a model manifest. The signature covers the type, so a signature on another kind of payload
/// cannot be reused for a model.
pub const MEDIA_TYPE: &str = "application/vnd.tidegate.model.v1+json";

/// Maximum size of a manifest's JSON in bytes, enough for the largest allowed metadata after escaping. A self-test
/// shares this space.
pub const MANIFEST_BYTES_MAX: usize = 64 * 1024;

/// Maximum size of a manifest's envelope in bytes: the base64 payload plus eight signatures with long key IDs.
pub const ENVELOPE_BYTES_MAX: usize = MANIFEST_BYTES_MAX.div_ceil(3) * 4 + 4 * 1024;

/// Maximum number of metadata entries in a manifest.
pub const METADATA_MAX: usize = 32;

/// Maximum length of a metadata key, in bytes.
pub const METADATA_KEY_BYTES_MAX: usize = 64;

/// Maximum length of a metadata value in bytes, enough for a sentence or a URL.
pub const METADATA_VALUE_BYTES_MAX: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "ModelFormat"))]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "kebab-case")]
pub enum Format {
    /// An ONNX model, which the gateway can run itself.
    Onnx,
    /// Any other format, to be loaded by another program on the gateway.
    Opaque,
}

/// The description of one model version. Unknown fields are rejected, because ignoring them could skip a restriction
/// added by a newer release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    pub name: ModelName,
    /// Starts at 1 and increases with each version of the model.
    pub version: u64,
    pub format: Format,
    /// File size in bytes, at least 1.
    pub size: u64,
    /// Hash of the whole model file.
    pub blake3: Hash,
    /// The model version from which this version was derived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<u64>,
    /// Free-form information for people and dashboards, such as training data or accuracy.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
    /// A gateway scores events only with a model that has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inputs: Option<ModelInputs>,
    /// Sample inputs and the outputs from training, used to verify an ONNX model when it is loaded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub self_test: Option<SelfTest>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    #[error("cannot read the model manifest: {0}; sign it again")]
    Envelope(#[from] EnvelopeError),
    #[error("the model manifest is signed with the wrong payload type {found:?}; sign it as {MEDIA_TYPE:?}")]
    WrongType { found: String },
    #[error("the model manifest is not signed; sign it with a key from {}", Role::Artifact.key())]
    Unsigned,
    /// The signing key is unknown or has a different role.
    #[error("the manifest is signed by {key}, which is not in {}; sign it with a key listed there", role.key())]
    UnknownKey { key: String, role: Role },
    #[error("the model manifest is signed by the revoked key {key}; sign it again with another key")]
    RevokedKey { key: KeyId },
    #[error(
        "the signature by {key} does not match the model manifest, which was modified; get the manifest again from \
         its source"
    )]
    BadSignature { key: KeyId },
    #[error("the model manifest is invalid because it {why}; create and sign it again")]
    Malformed { why: String },
}

/// The reason why a manifest is invalid, as a sentence fragment that follows "the model manifest".
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum ManifestFieldError {
    #[error("has the {field} {version}, expected 1 to {VERSION_MAX}")]
    Version { field: &'static str, version: u64 },
    #[error("has the size {size}, expected 1 to {MODEL_BYTES_MAX} bytes")]
    Size { size: u64 },
    #[error("has {entries} metadata entries, but the limit is {METADATA_MAX}")]
    TooMuchMetadata { entries: usize },
    #[error(
        "has metadata with a control character, a key over {METADATA_KEY_BYTES_MAX} bytes or a value over \
         {METADATA_VALUE_BYTES_MAX} bytes"
    )]
    MetadataText,
    #[error("has inputs or a self-test, which only the format onnx can have")]
    NotOnnx,
    #[error("has inputs that {0}")]
    Inputs(#[from] InputsError),
    #[error("has a self-test that {0}")]
    SelfTest(#[from] crate::self_test::SelfTestError),
}

/// The reason why a gateway does not run a model's file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    #[error("the model has not been verified against its signed manifest")]
    NotVerified,
    #[error("the model's manifest specifies a format other than onnx")]
    Format,
    #[error("the model file no longer matches its signed manifest; check the disk")]
    Changed,
}

impl ManifestError {
    /// Returns a machine-readable error code. The codes match those of [`crate::artifact::Rejection`].
    pub fn code(&self) -> &'static str {
        match self {
            Self::Envelope(_) | Self::Malformed { .. } => "malformed",
            Self::WrongType { .. } => "wrong-type",
            Self::Unsigned => "unsigned",
            Self::UnknownKey { .. } => "unknown-key",
            Self::RevokedKey { .. } => "revoked-key",
            Self::BadSignature { .. } => "bad-signature",
        }
    }
}

impl Manifest {
    /// Validates all fields of the model manifest against their limits.
    pub fn check(&self) -> Result<(), ManifestFieldError> {
        for (field, version) in [("version", Some(self.version)), ("parent", self.parent)] {
            if let Some(version) = version
                && !(1..=VERSION_MAX).contains(&version)
            {
                return Err(ManifestFieldError::Version { field, version });
            }
        }
        if !(1..=MODEL_BYTES_MAX).contains(&self.size) {
            return Err(ManifestFieldError::Size { size: self.size });
        }
        if self.metadata.len() > METADATA_MAX {
            return Err(ManifestFieldError::TooMuchMetadata { entries: self.metadata.len() });
        }
        let fits = |text: &str, max| text.len() <= max && !text.chars().any(char::is_control);
        let entry_fits = |(key, value): (&String, &String)| {
            fits(key, METADATA_KEY_BYTES_MAX) && fits(value, METADATA_VALUE_BYTES_MAX)
        };
        if !self.metadata.iter().all(entry_fits) {
            return Err(ManifestFieldError::MetadataText);
        }
        if self.format != Format::Onnx && (self.inputs.is_some() || self.self_test.is_some()) {
            return Err(ManifestFieldError::NotOnnx);
        }
        if let Some(inputs) = &self.inputs {
            inputs.check()?;
        }
        if let Some(test) = &self.self_test {
            test.check()?;
            self.inputs.iter().try_for_each(|inputs| test.check_columns(inputs))?;
        }
        Ok(())
    }

    pub fn sign(&self, key: &SecretKey) -> Result<Envelope, ManifestError> {
        self.check().map_err(|error| ManifestError::Malformed { why: error.to_string() })?;
        // Serializing strings and numbers cannot fail.
        let payload = serde_json::to_vec(self).unwrap_or_default();
        if payload.len() > MANIFEST_BYTES_MAX {
            let why = format!("is {} bytes with its self-test, but the limit is {MANIFEST_BYTES_MAX}", payload.len());
            return Err(ManifestError::Malformed { why });
        }
        Ok(Envelope::with_payload_type(MEDIA_TYPE, payload).signed_by(key))
    }

    /// Parses the manifest in an envelope without verifying signatures. Use the result only for display.
    pub fn unverified(bytes: &[u8]) -> Option<Self> {
        let envelope = Envelope::decode(bytes).ok().filter(|envelope| envelope.payload_type() == MEDIA_TYPE)?;
        Self::read(envelope.unverified_payload()).ok()
    }

    fn read(payload: &[u8]) -> Result<Self, ManifestError> {
        let malformed = |why| ManifestError::Malformed { why };
        let read: Self =
            json::read(payload, MANIFEST_BYTES_MAX).map_err(|e| malformed(format!("cannot be parsed: {e}")))?;
        read.check().map_err(|error| malformed(error.to_string()))?;
        Ok(read)
    }
}

/// A manifest signed by a trusted key. Only [`SignedManifest::verify`] constructs it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignedManifest {
    manifest: Manifest,
    envelope: Envelope,
    signer: KeyId,
}

impl SignedManifest {
    /// Parses a DSSE envelope and verifies that it was signed by a key that is trusted to sign models and has not been
    /// revoked, or that the trust bundle keeps it valid.
    ///
    /// A signature's key ID is only a hint that selects the keys to try (DSSE protocol.md, KEYID). Without an ID, all
    /// keys are tried.
    pub fn verify(bytes: &[u8], trust: &TrustStore) -> Result<Self, ManifestError> {
        if bytes.len() > ENVELOPE_BYTES_MAX {
            let why = format!("is {} bytes including signatures, but the limit is {ENVELOPE_BYTES_MAX}", bytes.len());
            return Err(ManifestError::Malformed { why });
        }
        let envelope = Envelope::decode(bytes)?;
        if envelope.payload_type() != MEDIA_TYPE {
            let found = envelope.payload_type().chars().take(ECHO_MAX).collect();
            return Err(ManifestError::WrongType { found });
        }
        // The signature covers the name, so a key cannot sign for another role than its own.
        let read = Manifest::read(envelope.unverified_payload());
        let is_release = read.as_ref().is_ok_and(|manifest| crate::release::is_reserved(manifest.name.as_str()));
        let is_kept = trust.keeps(Sha256Digest::of(envelope.unverified_payload()));
        let signer = match signer(&envelope, trust, if is_release { Role::Release } else { Role::Artifact }) {
            Err(ManifestError::RevokedKey { key }) if is_kept => key,
            Err(ManifestError::UnknownKey { .. }) if is_kept => KeyId::UNNAMED,
            result => result?,
        };
        let manifest = read?;
        Ok(Self { manifest, envelope, signer })
    }

    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the original envelope, so that the next recipient can verify it again.
    pub fn envelope(&self) -> &Envelope {
        &self.envelope
    }

    pub fn signer(&self) -> KeyId {
        self.signer
    }

    /// Returns the SHA-256 digest of the signed manifest, by which the cloud identifies the exact model that a gateway
    /// should run.
    pub fn digest(&self) -> Sha256Digest {
        Sha256Digest::of(self.envelope.unverified_payload())
    }
}

/// Returns the ID of the trusted key that signed the envelope. If no signature is valid, returns the most informative
/// error.
fn signer(envelope: &Envelope, trust: &TrustStore, role: Role) -> Result<KeyId, ManifestError> {
    let signed = envelope.signed_bytes();
    let mut failure = ManifestError::Unsigned;
    for signature in envelope.signatures() {
        let error = match trust.try_keys(&signed, signature, role) {
            Ok(key) => return Ok(key),
            Err(failures) => match failures.last().copied() {
                Some(Failure::Revoked(key)) => ManifestError::RevokedKey { key },
                Some(Failure::BadSignature(key)) => ManifestError::BadSignature { key },
                _ => {
                    let hint = signature.key_id.as_deref().unwrap_or("a key without an id");
                    ManifestError::UnknownKey { key: hint.chars().take(ECHO_MAX).collect(), role }
                }
            },
        };
        if rank(&error) > rank(&failure) {
            failure = error;
        }
    }
    Err(failure)
}

/// Ranks a signature error by how informative it is. If several signatures fail, the highest-ranked error is reported.
fn rank(failure: &ManifestError) -> u8 {
    match failure {
        ManifestError::BadSignature { .. } => 3,
        ManifestError::RevokedKey { .. } => 2,
        ManifestError::UnknownKey { .. } => 1,
        _ => 0,
    }
}
