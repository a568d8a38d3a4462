//! Verifies the signature of a JSON Web Token (RFC 7519). The caller checks the claims, against its own clock.
//!
//! `jsonwebtoken` parses the token, and `ring` does the cryptography. The library's own providers would each add a
//! second cryptographic library to the program.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::signature::{self, Verifier};
use jsonwebtoken::{DecodingKey, Validation};
use ring::hmac;
use ring::signature::{ECDSA_P256_SHA256_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256, UnparsedPublicKey};
use serde::de::DeserializeOwned;

pub use jsonwebtoken::Algorithm;

/// A key and the only algorithm that it accepts (RFC 8725 §3.1).
pub struct VerifyingKey {
    algorithm: Algorithm,
    bytes: Vec<u8>,
}

impl VerifyingKey {
    /// Takes the secret for HS256, an `RSAPublicKey` in DER for RS256, an uncompressed point for ES256, or 32 bytes for
    /// EdDSA. A key for any other algorithm accepts no token.
    pub fn new(algorithm: Algorithm, bytes: &[u8]) -> Self {
        Self { algorithm, bytes: bytes.to_vec() }
    }

    pub fn algorithm(&self) -> Algorithm {
        self.algorithm
    }

    /// Returns the claims of `token`, or `None` if it is malformed or this key did not sign it.
    pub fn verify<Claims: DeserializeOwned>(&self, token: &str) -> Option<Claims> {
        // This fails from the second call on, when the provider is in place.
        let _ = PROVIDER.install_default();
        let key = match self.algorithm {
            Algorithm::HS256 => DecodingKey::from_secret(&self.bytes).ok()?,
            Algorithm::RS256 => DecodingKey::from_rsa_der(&self.bytes),
            Algorithm::ES256 => DecodingKey::from_ec_der(&self.bytes),
            Algorithm::EdDSA => DecodingKey::from_ed_der(&self.bytes),
            _ => return None,
        };
        let mut signature_only = Validation::new(self.algorithm);
        signature_only.required_spec_claims.clear();
        signature_only.validate_exp = false;
        signature_only.validate_nbf = false;
        signature_only.validate_aud = false;
        Some(jsonwebtoken::decode(token, &key, &signature_only).ok()?.claims)
    }
}

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::InvalidAlgorithm.into()),
    verifier_factory: ring_verifier,
    key_utils: KeyUtils::new_unimplemented(),
};

fn ring_verifier(algorithm: &Algorithm, key: &DecodingKey) -> Result<Box<dyn JwtVerifier>, Error> {
    Ok(Box::new(RingVerifier(VerifyingKey::new(*algorithm, key.try_get_as_bytes()?))))
}

struct RingVerifier(VerifyingKey);

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.0.algorithm
    }
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let key = &self.0.bytes;
        let result = match self.0.algorithm {
            Algorithm::HS256 => hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, key), message, signature),
            Algorithm::RS256 => UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, key).verify(message, signature),
            Algorithm::ES256 => UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, key).verify(message, signature),
            Algorithm::EdDSA => UnparsedPublicKey::new(&ED25519, key).verify(message, signature),
            _ => Err(ring::error::Unspecified),
        };
        result.map_err(|_| signature::Error::new())
    }
}

/// Signs tokens, as an issuer does.
#[cfg(any(test, feature = "testing"))]
pub mod issuer {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use ring::hmac;
    use ring::rand::SystemRandom;
    use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
    use serde_json::{Value, json};

    pub fn sign_hs256(secret: &[u8], claims: &Value) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
        sign("HS256", claims, |message| hmac::sign(&key, message).as_ref().to_vec())
    }

    /// Signs with a P-256 key in PKCS#8.
    pub fn sign_es256(key: &[u8], claims: &Value) -> String {
        let random = SystemRandom::new();
        let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, key, &random).expect("a P-256 key");
        sign("ES256", claims, |message| key.sign(&random, message).expect("randomness").as_ref().to_vec())
    }

    pub(super) fn sign(algorithm: &str, claims: &Value, signature: impl FnOnce(&[u8]) -> Vec<u8>) -> String {
        let header = URL_SAFE_NO_PAD.encode(json!({ "typ": "JWT", "alg": algorithm }).to_string());
        let message = format!("{header}.{}", URL_SAFE_NO_PAD.encode(claims.to_string()));
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature(message.as_bytes())))
    }
}

#[cfg(test)]
mod tests {
    use ring::signature::{Ed25519KeyPair, KeyPair as _};
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn key_accepts_only_its_own_signature_and_algorithm() {
        let claims = json!({ "sub": "press-7", "exp": 1 });
        let ecdsa = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let ed25519 = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap();
        let keys = [
            VerifyingKey::new(Algorithm::HS256, &[1; 32]),
            VerifyingKey::new(Algorithm::ES256, ecdsa.public_key_raw()),
            VerifyingKey::new(Algorithm::EdDSA, ed25519.public_key().as_ref()),
        ];
        let tokens = [
            issuer::sign_hs256(&[1; 32], &claims),
            issuer::sign_es256(&ecdsa.serialize_der(), &claims),
            issuer::sign("EdDSA", &claims, |message| ed25519.sign(message).as_ref().to_vec()),
            issuer::sign_hs256(&[2; 32], &claims),
            issuer::sign_es256(
                &rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().serialize_der(),
                &claims,
            ),
            issuer::sign("EdDSA", &claims, |_| vec![1; 64]),
        ];
        for (key_index, key) in keys.iter().enumerate() {
            for (token_index, token) in tokens.iter().enumerate() {
                let expected = (key_index == token_index).then(|| claims.clone());
                assert_eq!(key.verify::<Value>(token), expected, "key {key_index}, token {token_index}");
            }
        }
    }
}
