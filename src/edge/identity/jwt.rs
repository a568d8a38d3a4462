//! Verifies the signature, validity period and audience of JSON Web Tokens (RFC 7519), and extracts their claims.
//!
//! The key determines the algorithm, never the token (RFC 8725 §3.1): RSA → RS256, P-256 → ES256, Ed25519 → EdDSA. This
//! rules out unsigned tokens and tokens that use the public key as an HMAC secret.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rustls_pki_types::pem::{PemObject as _, SectionKind};
use serde::Deserialize;
use serde_json::{Map, Value};
use x509_parser::oid_registry::{OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_PKCS1_RSAENCRYPTION, OID_SIG_ED25519};
use x509_parser::prelude::FromDer as _;
use x509_parser::x509::SubjectPublicKeyInfo;

use super::devices_file::{Role, is_filter};
use tidegate_common::security::jwt::{Algorithm, VerifyingKey};
use tidegate_common::sys::files;
use tidegate_config::edge::Identity;
use tidegate_mqtt::permissions::is_valid_name;

/// Maximum number of keys in the key file. Rotation needs two, and an issuer with several data centers a few more.
const KEYS_MAX: usize = 8;

/// Maximum size of the JWT key file in bytes.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// Tolerated clock skew between issuer and gateway, in seconds (RFC 7519 §4.1.4: "no more than a few minutes").
const LEEWAY_S: f64 = 60.0;

/// Maximum number of topic filters or subjects in one list of the `tidegate` claim.
const PATTERNS_MAX: usize = 64;

/// Name of the claim that carries the bearer's permissions.
const PERMISSIONS_CLAIM: &str = "tidegate";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot use the JWT key file {}: {reason}", path.display())]
pub struct KeyError {
    path: PathBuf,
    reason: String,
}

/// The issuer's public keys, and the issuer and audience that tokens must name.
pub struct Keys {
    keys: Vec<VerifyingKey>,
    pem: Vec<u8>,
    issuer: Option<String>,
    audience: Option<String>,
    claim: String,
}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.keys.iter().map(VerifyingKey::algorithm)).finish()
    }
}

#[derive(Debug, PartialEq)]
pub struct Claims {
    /// The device name, taken from the claim that `identity.jwt_claim` selects.
    pub name: String,
    /// Expiry in milliseconds since the Unix epoch, including the leeway.
    pub expires_ms: i64,
    /// Permissions from the token's `tidegate` claim, or the defaults if it has none.
    pub permissions: GrantedPermissions,
}

/// The permissions in a JWT's `tidegate` claim. All fields are optional.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GrantedPermissions {
    /// Overrides `identity.publish` for this token.
    pub publish: Option<Vec<String>>,
    /// Overrides `identity.subscribe` for this token.
    pub subscribe: Option<Vec<String>>,
    /// Patterns of event subjects that the device may use in addition to its own name.
    #[serde(default)]
    pub speaks_for: Vec<String>,
    #[serde(default)]
    pub role: Role,
}

/// The reason why a JWT is rejected. The message is safe to show to the client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JwtError {
    /// The token is malformed, or was not signed by a configured key with that key's algorithm.
    #[error("the token is not signed by a trusted issuer")]
    Signature,
    #[error("the token has expired; get a new one")]
    Expired,
    #[error("the token is not valid yet; check the clocks of the issuer and of this gateway")]
    Early,
    /// The signature is valid, but a claim is missing or wrong.
    #[error("invalid JWT: the token {0}")]
    Claim(String),
}

/// Returns `true` if `text` looks like a JWT: three parts, the first starting with `{"` in base64url.
pub fn looks_like_jwt(text: &str) -> bool {
    text.starts_with("ey") && text.bytes().filter(|b| *b == b'.').count() == 2
}

impl Keys {
    /// Reads the public keys from the PEM file at `path`, with blocking I/O.
    pub fn load(path: &Path, config: &Identity) -> Result<Self, KeyError> {
        let failed = |reason: String| KeyError { path: path.to_owned(), reason };
        let pem = files::read_at_most(path, FILE_BYTES_MAX)
            .map_err(|e| failed(format!("cannot be read: {e}")))?
            .ok_or_else(|| failed("is larger than 64 KiB; expected a PEM file with public keys".to_owned()))?;
        let keys = keys(&pem).map_err(|e| failed(e.to_string()))?;
        let issuer = config.jwt_issuer.clone();
        let audience = config.jwt_audience.clone();
        Ok(Self { keys, pem, issuer, audience, claim: config.jwt_claim.clone() })
    }

    /// Returns `true` if both key sets were loaded from identical file contents.
    pub fn is_same(&self, other: &Self) -> bool {
        self.pem == other.pem
    }

    /// Verifies `token` at the time `now_ms`, in milliseconds since the Unix epoch.
    pub fn verify(&self, token: &str, now_ms: i64) -> Result<Claims, JwtError> {
        let algorithm = algorithm(token).ok_or(JwtError::Signature)?;
        let mut candidates = self.keys.iter().filter(|key| key.algorithm() == algorithm);
        let claims = candidates.find_map(|key| key.verify(token)).ok_or(JwtError::Signature)?;
        self.check_claims(&claims, now_ms)
    }

    fn check_claims(&self, claims: &Map<String, Value>, now_ms: i64) -> Result<Claims, JwtError> {
        // Current timestamps in milliseconds are below 2^53, so the cast is exact.
        #[allow(clippy::cast_precision_loss)]
        let now = now_ms as f64 / 1000.0;
        let lacks = |what: &str| JwtError::Claim(format!("has no {what}"));
        let expires = claims.get("exp").and_then(Value::as_f64).ok_or_else(|| lacks("exp (expiry) claim"))? + LEEWAY_S;
        if now >= expires {
            return Err(JwtError::Expired);
        }
        match claims.get("nbf").map(Value::as_f64) {
            Some(None) => return Err(JwtError::Claim("has an nbf claim that is not a timestamp".to_owned())),
            Some(Some(begins)) if now < begins - LEEWAY_S => return Err(JwtError::Early),
            _ => {}
        }
        let text = |key: &str| claims.get(key).and_then(Value::as_str);
        if self.issuer.is_some() && text("iss") != self.issuer.as_deref() {
            return Err(JwtError::Claim("is from another issuer (iss) than the one this gateway trusts".to_owned()));
        }
        if let Some(ours) = &self.audience
            && !is_audience(claims.get("aud"), ours)
        {
            return Err(JwtError::Claim("is for another audience (aud) than this gateway".to_owned()));
        }
        let name = text(&self.claim).ok_or_else(|| lacks(&format!("{} that names the device", self.claim)))?;
        if !is_valid_name(name) {
            return Err(JwtError::Claim(format!("has an invalid device name in its {} claim", self.claim)));
        }
        let permissions = claims.get(PERMISSIONS_CLAIM).map_or_else(|| Ok(GrantedPermissions::default()), granted)?;
        // The cast saturates for a token with a huge expiry.
        #[allow(clippy::cast_possible_truncation)]
        Ok(Claims { name: name.to_owned(), expires_ms: (expires * 1000.0) as i64, permissions })
    }
}

/// Returns `true` if the `aud` claim, a string or a list of strings (RFC 7519 §4.1.3), contains `audience`.
fn is_audience(claim: Option<&Value>, audience: &str) -> bool {
    match claim {
        Some(Value::String(one)) => one == audience,
        Some(Value::Array(many)) => many.iter().any(|one| one.as_str() == Some(audience)),
        _ => false,
    }
}

fn granted(claim: &Value) -> Result<GrantedPermissions, JwtError> {
    let wrong = |what: &str| JwtError::Claim(format!("has a claim {PERMISSIONS_CLAIM:?} {what}"));
    let granted = GrantedPermissions::deserialize(claim).map_err(|_| wrong("that cannot be parsed"))?;
    let lists = [granted.publish.as_deref(), granted.subscribe.as_deref(), Some(&granted.speaks_for)];
    if lists.iter().flatten().any(|list| list.len() > PATTERNS_MAX) {
        return Err(wrong("with a list that is too long"));
    }
    if lists[..2].iter().flatten().any(|list| !list.iter().all(|filter| is_filter(filter))) {
        return Err(wrong("with an invalid topic filter"));
    }
    Ok(granted)
}

/// Returns the algorithm in the token's header, or `None` if the header has critical extensions (RFC 7515 §4.1.11),
/// none of which are supported.
fn algorithm(token: &str) -> Option<Algorithm> {
    #[derive(Deserialize)]
    struct Header {
        alg: Algorithm,
        crit: Option<Value>,
    }
    let header = URL_SAFE_NO_PAD.decode(token.split('.').next()?).ok()?;
    let header: Header = tidegate_common::json::from_slice(&header).ok()?;
    header.crit.is_none().then_some(header.alg)
}

/// The reason why a file has no usable keys, as a sentence fragment that follows its name.
#[derive(Debug, thiserror::Error)]
enum PemKeysError {
    #[error("is not a PEM file: {reason}")]
    NotPem { reason: rustls_pki_types::pem::Error },
    #[error("has more than {KEYS_MAX} keys; remove the old ones")]
    TooMany,
    #[error("key {number} is damaged")]
    DamagedKey { number: usize },
    #[error("certificate {number} is damaged")]
    DamagedCertificate { number: usize },
    #[error(
        "key {number} is not a public key; only the issuer may hold the private key, extract the public key with \
         openssl pkey -pubout"
    )]
    NotPublic { number: usize },
    #[error("key {number} has an unsupported type; use RSA (RS256), P-256 (ES256) or Ed25519 (EdDSA)")]
    UnsupportedType { number: usize },
    #[error("has no key (a PEM block \"BEGIN PUBLIC KEY\")")]
    Empty,
}

/// Parses the public keys in a PEM file, from both key and certificate blocks.
fn keys(pem: &[u8]) -> Result<Vec<VerifyingKey>, PemKeysError> {
    let mut keys = Vec::new();
    for section in <(SectionKind, Vec<u8>)>::pem_slice_iter(pem) {
        let (kind, der) = section.map_err(|reason| PemKeysError::NotPem { reason })?;
        let number = keys.len() + 1;
        if number > KEYS_MAX {
            return Err(PemKeysError::TooMany);
        }
        let key = match kind {
            SectionKind::PublicKey => {
                let (_, key) = SubjectPublicKeyInfo::from_der(&der).map_err(|_| PemKeysError::DamagedKey { number })?;
                public_key(&key)
            }
            SectionKind::Certificate => {
                let (_, certificate) = x509_parser::parse_x509_certificate(&der)
                    .map_err(|_| PemKeysError::DamagedCertificate { number })?;
                public_key(certificate.public_key())
            }
            _ => return Err(PemKeysError::NotPublic { number }),
        };
        keys.push(key.ok_or(PemKeysError::UnsupportedType { number })?);
    }
    if keys.is_empty() {
        return Err(PemKeysError::Empty);
    }
    Ok(keys)
}

fn public_key(key: &SubjectPublicKeyInfo<'_>) -> Option<VerifyingKey> {
    // The bit string already has the format that ring expects: an RSAPublicKey (RFC 8017), an EC point, or 32 raw
    // bytes.
    let bytes = key.subject_public_key.data.as_ref();
    let kind = &key.algorithm.algorithm;
    if *kind == OID_PKCS1_RSAENCRYPTION {
        return Some(VerifyingKey::new(Algorithm::RS256, bytes));
    }
    if *kind == OID_SIG_ED25519 {
        return Some(VerifyingKey::new(Algorithm::EdDSA, bytes));
    }
    let curve = key.algorithm.parameters.as_ref().and_then(|p| p.as_oid().ok());
    if *kind == OID_KEY_TYPE_EC_PUBLIC_KEY && curve.is_some_and(|curve| curve == OID_EC_P256) {
        return Some(VerifyingKey::new(Algorithm::ES256, bytes));
    }
    None
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use serde_json::json;
    use tidegate_common::security::jwt::issuer::{sign_es256, sign_hs256};

    use super::*;

    const NOW_S: i64 = 1_700_000_000;

    #[test]
    fn jwt_requires_valid_signature_issuer_audience_and_time() {
        let (dir, pair) =
            (tempfile::tempdir().unwrap(), rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
        let (file, public) = (dir.path().join("jwt.pem"), pair.public_key_pem());
        std::fs::write(&file, &public).unwrap();
        let (jwt_issuer, jwt_audience) = (Some("https://id".to_owned()), Some("tidegate".to_owned()));
        let keys = Keys::load(&file, &Identity { jwt_issuer, jwt_audience, ..Identity::default() }).unwrap();
        let private = pair.serialize_der();
        let claims = json!({ "sub": "press-7", "exp": NOW_S, "iss": "https://id", "aud": "tidegate" });
        let judge = |claim: &str, value: Value| {
            let mut claims = claims.clone();
            claims[claim] = value;
            let token = sign_es256(&private, &claims);
            keys.verify(&token, NOW_S * 1000).map(|claims| claims.name)
        };
        // One minute of clock skew is tolerated.
        for (claim, value) in
            [("aud", json!(["other", "tidegate"])), ("exp", json!(NOW_S - 59)), ("nbf", json!(NOW_S + 60))]
        {
            assert_eq!(judge(claim, value), Ok("press-7".to_owned()), "{claim}");
        }
        assert_eq!(judge("exp", json!(NOW_S - 60)), Err(JwtError::Expired));
        assert_eq!(judge("nbf", json!(NOW_S + 61)), Err(JwtError::Early));
        for (claim, value) in [
            ("iss", json!("https://other")),
            ("iss", json!(null)),
            ("aud", json!(["other"])),
            ("aud", json!(null)),
            ("exp", json!(null)),
            ("sub", json!("#")),
        ] {
            assert_matches!(judge(claim, value.clone()), Err(JwtError::Claim(_)), "{claim}: {value}");
        }
        // A token that uses the public key as its HMAC secret must be rejected.
        let forged = sign_hs256(public.as_bytes(), &claims);
        assert_eq!(keys.verify(&forged, NOW_S * 1000), Err(JwtError::Signature));
    }
}
