//! Encrypts the objects of a backup with HPKE (RFC 9180): X25519, HKDF-SHA256 and ChaCha20-Poly1305, in base mode.
//!
//! The key pair is derived from a passphrase of 128 random bits, so the owner keeps no file. An object is the
//! encapsulated key and then the ciphertext, with the object's name as associated data. The public key is not in the
//! backup, so whoever can only write there cannot make an object that opens.

use hpke::aead::ChaCha20Poly1305;
use hpke::kdf::HkdfSha256;
use hpke::kem::X25519HkdfSha256;
use hpke::{Deserializable as _, Kem, OpModeR, OpModeS, Serializable as _};

use super::BackupError;
use tidegate_common::sys::hex::{parse_hex, to_hex};

const INFO: &[u8] = b"tidegate backup 1";
const KEY_BYTES: usize = 32;

pub struct PublicKey(<X25519HkdfSha256 as Kem>::PublicKey);

pub struct PrivateKey(<X25519HkdfSha256 as Kem>::PrivateKey);

impl PublicKey {
    pub fn parse(hex: &str) -> Result<Self, BackupError> {
        let bytes = parse_hex::<KEY_BYTES>(hex).ok_or(BackupError::InvalidKey)?;
        <X25519HkdfSha256 as Kem>::PublicKey::from_bytes(&bytes).map(Self).map_err(|_| BackupError::InvalidKey)
    }

    pub fn encrypt(&self, name: &str, plain: &[u8]) -> Result<Vec<u8>, BackupError> {
        let seal = hpke::single_shot_seal::<ChaCha20Poly1305, HkdfSha256, X25519HkdfSha256>;
        let sealed = seal(&OpModeS::Base, &self.0, INFO, plain, name.as_bytes());
        let (encapsulated, ciphertext) = sealed.map_err(|_| BackupError::InvalidKey)?;
        Ok([&encapsulated.to_bytes()[..], &ciphertext].concat())
    }
}

impl PrivateKey {
    pub fn of_passphrase(passphrase: &str) -> Self {
        let seed = zeroize::Zeroizing::new(blake3::derive_key("tidegate 2026-12-30 backup key", passphrase.as_bytes()));
        Self(X25519HkdfSha256::derive_keypair(&*seed).0)
    }

    /// Returns the value for `backup.public_key`.
    pub fn public_key(&self) -> String {
        to_hex(&X25519HkdfSha256::sk_to_pk(&self.0).to_bytes())
    }

    /// Returns `None` if `object` is damaged, has another name, or is for another key.
    pub fn decrypt(&self, name: &str, object: &[u8]) -> Option<Vec<u8>> {
        let (encapsulated, ciphertext) = object.split_at_checked(KEY_BYTES)?;
        let encapsulated = <X25519HkdfSha256 as Kem>::EncappedKey::from_bytes(encapsulated).ok()?;
        let open = hpke::single_shot_open::<ChaCha20Poly1305, HkdfSha256, X25519HkdfSha256>;
        open(&OpModeR::Base, &self.0, &encapsulated, INFO, ciphertext, name.as_bytes()).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_opens_only_with_its_passphrase_and_under_its_name() {
        let key = PrivateKey::of_passphrase("right");
        let mut object = PublicKey::parse(&key.public_key()).unwrap().encrypt("a", b"secret").unwrap();
        assert_eq!(key.decrypt("a", &object).unwrap(), b"secret");
        assert_eq!(key.decrypt("b", &object), None);
        assert_eq!(PrivateKey::of_passphrase("wrong").decrypt("a", &object), None);
        object[KEY_BYTES] ^= 1;
        assert_eq!(key.decrypt("a", &object), None);
    }
}
