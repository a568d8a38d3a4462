//! Decompresses `gzip` and `zstd` request bodies, with a limit on the output size.

use std::io::{self, Read};

use bytes::Bytes;
use hyper::header::{CONTENT_ENCODING, HeaderMap};

use super::body::{growth_step, memory_full};
use crate::memory_budget::MemoryReservation;
use tidegate_decode::rejection::{Rejection, RejectionKind};

/// The supported encodings, as a value for the `Accept-Encoding` response header (RFC 7694).
pub const ACCEPTED: &str = "gzip, zstd";

/// Log2 of the largest zstd window: 8 MiB, the limit that RFC 9659 sets for HTTP.
///
/// The format allows terabytes and the library 128 MiB, all of which a frame of a few bytes could allocate.
const ZSTD_WINDOW_LOG_MAX: u32 = 23;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Gzip,
    Zstd,
}

impl Encoding {
    /// Parses `Content-Encoding`. Returns `None` for an uncompressed body.
    pub fn from_headers(headers: &HeaderMap) -> Result<Option<Self>, Rejection> {
        let mut values = headers.get_all(CONTENT_ENCODING).iter();
        let Some(value) = values.next() else { return Ok(None) };
        if values.next().is_some() {
            return Err(unsupported("several encodings"));
        }
        let name = value.to_str().unwrap_or_default().trim();
        match name.to_ascii_lowercase().as_str() {
            "identity" => Ok(None),
            "gzip" | "x-gzip" => Ok(Some(Self::Gzip)),
            "zstd" => Ok(Some(Self::Zstd)),
            _ => Err(unsupported(name)),
        }
    }
}

fn unsupported(name: &str) -> Rejection {
    Rejection::new(
        RejectionKind::UnsupportedEncoding,
        format!("Content-Encoding {name:?} is not supported; use one of {ACCEPTED}, or no compression"),
    )
}

/// Decompresses `body`, and fails if the output exceeds `max_bytes`. This is CPU-bound, so large bodies need a
/// decode permit.
pub fn inflate(
    encoding: Encoding,
    body: &Bytes,
    max_bytes: u64,
    lease: &mut MemoryReservation,
) -> Result<Bytes, Rejection> {
    let malformed = |e: io::Error| {
        Rejection::new(
            RejectionKind::MalformedBody,
            format!("the body is not the {encoding:?} data that Content-Encoding declares: {e}"),
        )
    };
    match encoding {
        // A gzip body may consist of several concatenated members (RFC 1952 §2.2).
        Encoding::Gzip => read_all(flate2::bufread::MultiGzDecoder::new(&body[..]), max_bytes, lease, malformed),
        Encoding::Zstd => {
            let mut frames = zstd::stream::read::Decoder::with_buffer(&body[..]).map_err(malformed)?;
            frames.window_log_max(ZSTD_WINDOW_LOG_MAX).map_err(malformed)?;
            read_all(frames, max_bytes, lease, malformed)
        }
    }
}

fn read_all(
    mut from: impl Read,
    max_bytes: u64,
    lease: &mut MemoryReservation,
    malformed: impl Fn(io::Error) -> Rejection,
) -> Result<Bytes, Rejection> {
    let max = usize::try_from(max_bytes).unwrap_or(usize::MAX);
    let mut out: Vec<u8> = Vec::new();
    let mut filled = 0;
    loop {
        if filled == out.len() {
            // The buffer grows to one byte past the limit, to detect oversized output.
            let add = growth_step(filled, max_bytes);
            lease.grow(add).map_err(memory_full)?;
            out.reserve_exact(add);
            out.resize(filled + add, 0);
        }
        match from.read(&mut out[filled..]) {
            Ok(0) => break,
            Ok(n) => filled += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(malformed(e)),
        }
        if filled > max {
            return Err(Rejection::new(
                RejectionKind::InflatedTooLarge,
                format!(
                    "the body has more than {max} bytes once decompressed; send several requests, or raise \
                     http.max_body"
                ),
            ));
        }
    }
    out.truncate(filled);
    Ok(out.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory_budget::MemoryBudget;
    use hyper::header::HeaderValue;
    use prometheus_client::metrics::gauge::Gauge;
    use std::io::Write;

    fn gzip(data: &[u8]) -> Bytes {
        let mut out = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
        out.write_all(data).unwrap();
        out.finish().unwrap().into()
    }

    fn zstd(data: &[u8]) -> Bytes {
        zstd::encode_all(data, 3).unwrap().into()
    }

    fn run(encoding: Encoding, body: &Bytes, max: u64) -> Result<Bytes, RejectionKind> {
        let budget = MemoryBudget::new(1 << 20, Gauge::default());
        inflate(encoding, body, max, &mut budget.reserve()).map_err(|e| e.kind)
    }

    #[test]
    fn compressed_body_inflates_up_to_exactly_the_limit() {
        for data in [&b"a"[..], &[7; 50_000]] {
            let max = data.len() as u64;
            for (encoding, body) in [(Encoding::Gzip, gzip(data)), (Encoding::Zstd, zstd(data))] {
                assert_eq!(run(encoding, &body, max).unwrap(), data);
                assert_eq!(run(encoding, &body, max - 1), Err(RejectionKind::InflatedTooLarge));
                assert_eq!(run(encoding, &body.slice(..body.len() - 1), max), Err(RejectionKind::MalformedBody));
            }
        }
    }

    #[test]
    fn decompression_bomb_is_stopped_by_size_and_memory_limits() {
        for (encoding, bomb) in [(Encoding::Gzip, gzip(&vec![0; 64 << 20])), (Encoding::Zstd, zstd(&vec![0; 64 << 20]))]
        {
            assert!(bomb.len() < 100_000);
            assert_eq!(run(encoding, &bomb, 100_000), Err(RejectionKind::InflatedTooLarge));
            assert_eq!(run(encoding, &bomb, 1 << 30), Err(RejectionKind::BodyTooLarge));
        }
    }

    #[test]
    fn zstd_body_with_huge_window_is_rejected() {
        let mut out = zstd::stream::write::Encoder::new(Vec::new(), 3).unwrap();
        out.window_log(27).unwrap();
        out.write_all(b"small").unwrap();
        assert_eq!(run(Encoding::Zstd, &out.finish().unwrap().into(), 100), Err(RejectionKind::MalformedBody));
    }

    #[test]
    fn concatenated_gzip_members_form_one_body() {
        let two = Bytes::from([gzip(b"one,"), gzip(b"two")].concat());
        assert_eq!(run(Encoding::Gzip, &two, 100).unwrap(), "one,two");
    }

    #[test]
    fn unsupported_content_encoding_is_named_in_the_error() {
        let of = |v: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(CONTENT_ENCODING, HeaderValue::from_static(v));
            Encoding::from_headers(&headers)
        };
        assert_eq!(of("GZIP").unwrap(), Some(Encoding::Gzip));
        assert_eq!(of("identity").unwrap(), None);
        assert!(of("br").unwrap_err().detail.contains("\"br\""));
        assert_eq!(of("gzip, gzip").unwrap_err().kind, RejectionKind::UnsupportedEncoding);
    }
}
