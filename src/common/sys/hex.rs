//! Lowercase hexadecimal encoding and decoding. `[pure]`

pub use data_encoding::HEXLOWER;

/// Decodes exactly `N` bytes from lowercase hexadecimal digits.
pub fn parse_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    // `decode_mut` panics at any other length.
    if text.len() != 2 * N {
        return None;
    }
    let mut bytes = [0; N];
    HEXLOWER.decode_mut(text.as_bytes(), &mut bytes).ok()?;
    Some(bytes)
}

pub fn to_hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}
