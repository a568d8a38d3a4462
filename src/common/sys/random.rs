//! Random keys and identifiers from the operating system's generator.

use ring::rand::{SecureRandom as _, SystemRandom};
use uuid::Uuid;

/// Returns cryptographically secure random bytes.
pub fn bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .expect("getrandom does not fail on Linux, it blocks until the generator is seeded");
    bytes
}

/// Returns 64 random bits as 16 hexadecimal digits.
pub fn hex16() -> String {
    format!("{:016x}", bits())
}

/// Returns a random `u64` for jitter and sampling. Not suitable for keys.
pub fn bits() -> u64 {
    // Each half of a version-4 UUID has fixed bits (RFC 9562 §5.4). They are at different positions, so XOR hides them.
    let (high, low) = Uuid::new_v4().as_u64_pair();
    high ^ low
}

/// Returns a UUIDv7 (RFC 9562 §5.7), which sorts by time and is unique without coordination.
pub fn uuid_v7() -> String {
    Uuid::now_v7().hyphenated().encode_lower(&mut Uuid::encode_buffer()).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_numbers_have_no_fixed_bit() {
        let (any, all) = (0..200).map(|_| bits()).fold((0, u64::MAX), |(any, all), bits| (any | bits, all & bits));
        assert_eq!((any, all), (u64::MAX, 0));
    }

    #[test]
    fn random_ids_are_distinct_and_have_expected_length() {
        assert_eq!(hex16().len(), 16);
        assert_ne!(hex16(), hex16());
        assert_eq!(uuid_v7().len(), 36);
    }
}
