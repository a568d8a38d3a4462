//! Reads the metadata of an outbox that is older than 0.3.0, so that its events can still be delivered. `[pure]`
//!
//! Such a file has a line of JSON, and a line with its CRC-32. Nothing writes this format any more.

use serde::de::DeserializeOwned;

/// The start of the first line of an identity file in the formats 2 and 3.
const IDENTITY_PREFIX: &[u8] = b"tidegate outbox, format ";

/// Returns `None` if the file is damaged or has another format.
pub fn decode<T: DeserializeOwned>(file: &[u8]) -> Option<T> {
    let (value, rest) = decode_start(file)?;
    rest.is_empty().then_some(value)
}

/// Like [`decode`], for the start of `file`. Also returns the bytes after the checksum.
pub fn decode_start<T: DeserializeOwned>(file: &[u8]) -> Option<(T, &[u8])> {
    let (json, rest) = split_line(file)?;
    let (crc, rest) = split_line(rest)?;
    if crc != format!("{:08x}", crc32fast::hash(json)).as_bytes() {
        return None;
    }
    Some((serde_json::from_slice(json).ok()?, rest))
}

/// Like [`decode`], for an identity file.
pub fn decode_identity<T: DeserializeOwned>(file: &[u8]) -> Option<T> {
    match file.strip_prefix(IDENTITY_PREFIX) {
        Some(rest) => decode(split_line(rest)?.1),
        None => decode(file),
    }
}

fn split_line(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = bytes.iter().position(|byte| *byte == b'\n')?;
    Some((&bytes[..end], &bytes[end + 1..]))
}

#[cfg(test)]
pub fn encode(value: &impl serde::Serialize) -> Vec<u8> {
    let json = serde_json::to_string(value).unwrap();
    format!("{json}\n{:08x}\n", crc32fast::hash(json.as_bytes())).into_bytes()
}
