//! Text formats of public keys (`tidegate-pub-ed25519:…`) and key IDs (16 hexadecimal digits). `[pure]`

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::value_error::ValueError;
use tidegate_common::sys::hex::parse_hex;

/// Prefix of a public key in text form, which makes it easy to recognize and to tell from a private key.
pub const PUBLIC_KEY_PREFIX: &str = "tidegate-pub-ed25519:";

/// Length of a raw Ed25519 public key (RFC 8032 §5.1.5).
pub const PUBLIC_KEY_BYTES: usize = 32;

pub const KEY_ID_BYTES: usize = 8;

/// Encodings of the small-order Ed25519 points, without the sign bit. Anyone can forge signatures for such a key.
///
/// All zeros, a likely placeholder in a template, is one of them. The entries are the y coordinates of the points of
/// order 4, 1, 8, 8 and 2, then the non-canonical forms for orders 4 and 1. Each was verified by adding the point to
/// itself up to the neutral element.
const SMALL_ORDER: [[u8; PUBLIC_KEY_BYTES]; 7] = [
    [0; PUBLIC_KEY_BYTES],
    repeated_bytes(0x01, 0x00, 0x00),
    [
        0x26, 0xe8, 0x95, 0x8f, 0xc2, 0xb2, 0x27, 0xb0, 0x45, 0xc3, 0xf4, 0x89, 0xf2, 0xef, 0x98, 0xf0, 0xd5, 0xdf,
        0xac, 0x05, 0xd3, 0xc6, 0x33, 0x39, 0xb1, 0x38, 0x02, 0x88, 0x6d, 0x53, 0xfc, 0x05,
    ],
    [
        0xc7, 0x17, 0x6a, 0x70, 0x3d, 0x4d, 0xd8, 0x4f, 0xba, 0x3c, 0x0b, 0x76, 0x0d, 0x10, 0x67, 0x0f, 0x2a, 0x20,
        0x53, 0xfa, 0x2c, 0x39, 0xcc, 0xc6, 0x4e, 0xc7, 0xfd, 0x77, 0x92, 0xac, 0x03, 0x7a,
    ],
    repeated_bytes(0xec, 0xff, 0x7f),
    repeated_bytes(0xed, 0xff, 0x7f),
    repeated_bytes(0xee, 0xff, 0x7f),
];

const fn repeated_bytes(first: u8, middle: u8, last: u8) -> [u8; PUBLIC_KEY_BYTES] {
    let mut bytes = [middle; PUBLIC_KEY_BYTES];
    bytes[0] = first;
    bytes[PUBLIC_KEY_BYTES - 1] = last;
    bytes
}

/// Parses a public key in text form and rejects small-order points.
pub fn parse_public_key(text: &str) -> Result<[u8; PUBLIC_KEY_BYTES], ValueError> {
    let text = text.trim();
    if text.contains("PRIVATE KEY") {
        let remedy = "write the public text that \"tidegate keys signing\" printed";
        return Err(ValueError::new("is a secret key", remedy));
    }
    let Some(encoded) = text.strip_prefix(PUBLIC_KEY_PREFIX) else {
        let remedy = format!("write the \"{PUBLIC_KEY_PREFIX}…\" that \"tidegate keys signing\" printed");
        return Err(ValueError::quoting(text, "is not a public key", remedy));
    };
    let decoded = STANDARD.decode(encoded).unwrap_or_default();
    let Ok(raw) = <[u8; PUBLIC_KEY_BYTES]>::try_from(decoded) else {
        let fault = "does not have 32 bytes in base64 after the colon";
        return Err(ValueError::quoting(text, fault, "copy the whole text of the key"));
    };
    let mut unsigned = raw;
    unsigned[PUBLIC_KEY_BYTES - 1] &= 0x7f;
    if SMALL_ORDER.contains(&unsigned) {
        let fault = "is a weak key for which anyone can forge signatures";
        return Err(ValueError::quoting(text, fault, "write a real public key"));
    }
    Ok(raw)
}

/// Formats a raw public key as `tidegate-pub-ed25519:` followed by base64.
pub fn format_public_key(raw: &[u8; PUBLIC_KEY_BYTES]) -> String {
    format!("{PUBLIC_KEY_PREFIX}{}", STANDARD.encode(raw))
}

/// Parses a key ID of 16 hexadecimal digits.
pub fn parse_key_id(text: &str) -> Result<[u8; KEY_ID_BYTES], ValueError> {
    let remedy = "write 16 hexadecimal digits such as \"0123456789abcdef\"";
    parse_hex(text.trim()).ok_or_else(|| ValueError::quoting(text, "is not a key ID", remedy))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use tidegate_common::sys::hex::to_hex;

    #[test]
    fn malformed_public_keys_and_key_ids_are_rejected() {
        let zeroes = format_public_key(&[0; 32]);
        let short = format!("{PUBLIC_KEY_PREFIX}AAAA");
        for (text, words) in [
            ("", "is not a public key"),
            ("ssh-ed25519 AAAA", "is not a public key"),
            (short.as_str(), "does not have 32 bytes"),
            (zeroes.as_str(), "anyone can forge signatures"),
            ("-----BEGIN PRIVATE KEY-----\nabc", "is a secret key"),
        ] {
            let error = parse_public_key(text).unwrap_err().to_string();
            assert!(error.contains(words), "{text}: {error}");
        }
        for weak in SMALL_ORDER {
            assert!(parse_public_key(&format_public_key(&weak)).is_err());
            let mut negative = weak;
            negative[31] |= 0x80;
            assert!(parse_public_key(&format_public_key(&negative)).is_err());
        }
        assert!(parse_key_id("0123456789ABCDEF").is_err() && parse_key_id("0123456789abcde").is_err());
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn public_keys_and_key_ids_round_trip_through_text(raw: [u8; 32], id: [u8; 8], text in ".{0,40}") {
            if let Ok(key) = parse_public_key(&format_public_key(&raw)) {
                prop_assert_eq!(key, raw);
            }
            prop_assert_eq!(parse_key_id(&to_hex(&id)), Ok(id));
            let _ = parse_public_key(&text);
            let _ = parse_key_id(&text);
            let _ = parse_hex::<4>(&text);
        }
    }
}
