//! Generates, hashes and verifies secrets. Tokens are stored as SHA-256 hashes and passwords as Argon2id hashes.

use std::collections::{HashSet, VecDeque};
use std::sync::LazyLock;

use argon2::password_hash::{PasswordHasher, PasswordVerifier, phc::PasswordHash};
use argon2::{Algorithm, Argon2, Params, Version};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use subtle::ConstantTimeEq as _;

use tidegate_common::sys::digest::sha256;
use tidegate_common::sys::hex::parse_hex;
use tidegate_common::sys::text::TOKEN_PREFIX;

/// Maximum length of a secret in bytes. A JWT with many claims has a few KiB.
pub const SECRET_BYTES_MAX: usize = 16 << 10;

/// Maximum length of a password in bytes, which bounds the input of the password hash.
pub const PASSWORD_BYTES_MAX: usize = 1024;

/// Argon2id memory cost in KiB, used with 5 passes.
///
/// Of the equally strong settings in OWASP's Password Storage Cheat Sheet, this one uses the least memory. Two
/// concurrent hashes must fit in a small gateway's RAM.
const MEMORY_KIB: u32 = 7 << 10;
const PASSES: u32 = 5;

/// Maximum Argon2 cost accepted in the devices file, so that one login cannot exhaust the gateway's memory or occupy a
/// core.
const MEMORY_KIB_MAX: u32 = 64 << 10;
const PASSES_MAX: u32 = 10;
const LANES_MAX: u32 = 4;

#[derive(Debug, thiserror::Error)]
#[error("cannot get random bytes from the system (getrandom); check the kernel and the sandbox of this process")]
pub struct NoRandomness;

fn random<const N: usize>() -> Result<[u8; N], NoRandomness> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| NoRandomness)?;
    Ok(bytes)
}

/// Generates a device token with 256 random bits.
pub fn new_token() -> Result<String, NoRandomness> {
    Ok(format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(random::<32>()?)))
}

/// Generates a password with 144 random bits. It is meant to be stored in a device's configuration, not memorized.
pub fn new_password() -> Result<String, NoRandomness> {
    Ok(URL_SAFE_NO_PAD.encode(random::<18>()?))
}

/// Returns the SHA-256 hash under which a token is stored. A fast hash suffices, because 256 random bits cannot be
/// brute-forced.
pub fn token_hash(token: &[u8]) -> [u8; 32] {
    sha256(token)
}

/// Parses a hash from 64 hexadecimal digits in upper or lower case.
pub fn from_hex(text: &str) -> Option<[u8; 32]> {
    parse_hex(&text.to_ascii_lowercase())
}

/// Compares two hashes in constant time.
pub fn constant_time_eq(a: &[u8; 32], b: &[u8; 32]) -> bool {
    a.ct_eq(b).into()
}

fn hasher() -> Argon2<'static> {
    let params = Params::new(MEMORY_KIB, PASSES, 1, None).unwrap_or_default();
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
}

/// Hashes `password` with a random salt and returns the PHC string. Takes tens of milliseconds.
pub fn password_hash(password: &[u8]) -> Result<String, NoRandomness> {
    let hash = hasher().hash_password_with_salt(password, &random::<16>()?).map_err(|_| NoRandomness)?;
    Ok(hash.to_string())
}

/// The reason why a password hash is unusable, as a sentence fragment that follows its name.
#[derive(Debug, thiserror::Error)]
pub enum PasswordHashError {
    #[error("is not a hash in PHC format ($argon2id$v=19$…); \"tidegate devices add\" creates one")]
    NotPhc,
    #[error("is not an Argon2id hash ($argon2id$…) with salt and hash; no other algorithm is supported")]
    NotArgon2id,
    #[error("has invalid Argon2id parameters: {reason}")]
    Parameters { reason: argon2::password_hash::Error },
    #[error(
        "has the cost m={memory_kib},t={passes},p={lanes}; use at most \
         m={MEMORY_KIB_MAX},t={PASSES_MAX},p={LANES_MAX}, so that a login cannot exhaust the gateway's memory"
    )]
    TooCostly { memory_kib: u32, passes: u32, lanes: u32 },
}

/// Checks that `text` is an Argon2id hash in PHC format whose cost is within the limits.
pub fn check_password_hash(text: &str) -> Result<(), PasswordHashError> {
    let hash = PasswordHash::new(text).map_err(|_| PasswordHashError::NotPhc)?;
    if hash.algorithm.as_str() != "argon2id" || hash.hash.is_none() || hash.salt.is_none() {
        return Err(PasswordHashError::NotArgon2id);
    }
    let params = Params::try_from(&hash).map_err(|reason| PasswordHashError::Parameters { reason })?;
    if params.m_cost() > MEMORY_KIB_MAX || params.t_cost() > PASSES_MAX || params.p_cost() > LANES_MAX {
        return Err(PasswordHashError::TooCostly {
            memory_kib: params.m_cost(),
            passes: params.t_cost(),
            lanes: params.p_cost(),
        });
    }
    Ok(())
}

/// Hash of a random password, checked for unknown users so that their logins take the same time.
static DUMMY_HASH: LazyLock<String> = LazyLock::new(|| {
    let secret = random::<32>().unwrap_or_default();
    password_hash(&secret).unwrap_or_default()
});

/// Verifies `password` against the PHC string `stored`. Without a stored hash, takes the same time and returns `false`.
///
/// Needs tens of milliseconds and several megabytes, so run it on a blocking thread and limit concurrency.
pub fn verify_password(password: &[u8], stored: Option<&str>) -> bool {
    let hash = PasswordHash::new(stored.unwrap_or(&DUMMY_HASH));
    let right = hash.is_ok_and(|hash| hasher().verify_password(password, &hash).is_ok());
    right && stored.is_some()
}

/// Cache of verified passwords, so that thousands of reconnecting devices do not each need an Argon2 run.
///
/// Entries are HMACs of the stored hash and the password, under a key that is generated at startup and never leaves the
/// process. A changed password has a different stored hash, so entries never need invalidation.
#[derive(Debug)]
pub struct PasswordCache {
    key: hmac::Key,
    entries: Mutex<CacheEntries>,
}

#[derive(Debug, Default)]
struct CacheEntries {
    tags: HashSet<[u8; 32]>,
    order: VecDeque<[u8; 32]>,
}

/// Maximum number of cached passwords. Covers all devices of a large site in about 6 MB.
const CACHED_MAX: usize = 65_536;

impl PasswordCache {
    pub fn new() -> Result<Self, NoRandomness> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &random::<32>()?);
        Ok(Self { key, entries: Mutex::default() })
    }

    fn tag(&self, stored: &str, password: &[u8]) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.key);
        // The zero byte separates the fields unambiguously, because a PHC string cannot contain one.
        context.update(stored.as_bytes());
        context.update(&[0]);
        context.update(password);
        let mut out = [0; 32];
        out.copy_from_slice(context.sign().as_ref());
        out
    }

    /// Returns `true` if `password` was verified against `stored` before. The lookup time leaks nothing, because the
    /// HMAC key is secret.
    pub fn has(&self, stored: &str, password: &[u8]) -> bool {
        let tag = self.tag(stored, password);
        self.entries.lock().tags.contains(&tag)
    }

    /// Caches a verified password, evicting the oldest entry if the cache is full.
    pub fn add(&self, stored: &str, password: &[u8]) {
        let tag = self.tag(stored, password);
        let mut kept = self.entries.lock();
        if kept.tags.insert(tag) {
            kept.order.push_back(tag);
        }
        if kept.order.len() > CACHED_MAX
            && let Some(oldest) = kept.order.pop_front()
        {
            kept.tags.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::sys::hex::to_hex;

    #[test]
    fn device_tokens_are_long_unique_and_hashed_with_sha256() {
        let (a, b) = (new_token().unwrap(), new_token().unwrap());
        assert_ne!(a, b);
        assert!(a.starts_with(TOKEN_PREFIX) && a.len() == 4 + 43 && !a.contains('.'));
        let hash = token_hash(a.as_bytes());
        assert_eq!(from_hex(&to_hex(&hash)), Some(hash));
        assert_eq!(from_hex(&to_hex(&hash).to_uppercase()), Some(hash));
        assert!(
            constant_time_eq(&hash, &token_hash(a.as_bytes())) && !constant_time_eq(&hash, &token_hash(b.as_bytes()))
        );
        // FIPS 180-4, the hash of "abc".
        assert!(to_hex(&token_hash(b"abc")).starts_with("ba7816bf8f01cfea414140de5dae2223"));
        for wrong in ["", "00", &"g".repeat(64), &"é".repeat(32), &"+1".repeat(32)] {
            assert_eq!(from_hex(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn password_hash_verifies_only_the_right_password() {
        let stored = password_hash(b"right").unwrap();
        assert!(stored.starts_with("$argon2id$v=19$m=7168,t=5,p=1$"), "{stored}");
        check_password_hash(&stored).unwrap();
        assert!(verify_password(b"right", Some(&stored)) && !verify_password(b"wrong", Some(&stored)));
        assert!(!verify_password(b"right", None) && !verify_password(b"", None));
        assert_ne!(stored, password_hash(b"right").unwrap(), "each has its salt");
    }

    #[test]
    fn excessively_costly_password_hashes_are_rejected() {
        let with = |params: &str| format!("$argon2id$v=19${params}$c29tZXNhbHRzYWx0${}", "A".repeat(43));
        check_password_hash(&with("m=65536,t=2,p=1")).unwrap();
        for wrong in [
            with("m=1048576,t=2,p=1"),
            with("m=7168,t=1000,p=1"),
            with("m=7168,t=1,p=200"),
            with("m=7168,t=5,p=1").replace("argon2id", "argon2i"),
            "$2b$12$abcdefghijklmnopqrstuv".to_owned(),
            "secret".to_owned(),
            "$argon2id$v=19$m=7168,t=5,p=1".to_owned(),
        ] {
            let reason = check_password_hash(&wrong).unwrap_err().to_string();
            assert!(!reason.contains("secret"), "{reason}");
        }
    }

    #[test]
    fn password_cache_remembers_verified_passwords_and_evicts_oldest() {
        let known = PasswordCache::new().unwrap();
        known.add("$a", b"x");
        assert!(known.has("$a", b"x") && !known.has("$a", b"y") && !known.has("$b", b"x"));
        for n in 0..CACHED_MAX {
            known.add("$n", &n.to_be_bytes());
            known.add("$n", &n.to_be_bytes());
        }
        assert!(!known.has("$a", b"x") && known.has("$n", &0_usize.to_be_bytes()));
        assert_eq!(known.entries.lock().tags.len(), CACHED_MAX);
    }
}
