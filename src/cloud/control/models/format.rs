//! Checks that a model file has the format that its manifest declares.
//!
//! An ONNX model is one protobuf message, `ModelProto` from onnx.proto3, with `ir_version` in field 1 and the graph in
//! field 7. Only the top-level fields are parsed. That catches truncated or unrelated files before a gateway fetches
//! them. Whether the graph can run is left to the gateway.

use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};

use tidegate_fleet::manifest::Format;

/// Protobuf field number of `ModelProto.ir_version`.
const IR_VERSION: u64 = 1;

/// Protobuf field number of `ModelProto.graph`.
const GRAPH: u64 = 7;

/// Protobuf's wire types, which are the lowest three bits of a field's tag.
const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
const LENGTH_DELIMITED: u64 = 2;
const FIXED_32: u64 = 5;

/// Maximum number of top-level protobuf fields. A model has about a dozen, plus one per function and metadata entry.
const FIELDS_MAX: usize = 100_000;

#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// The file has another format or is truncated.
    #[error(
        "the file is not an ONNX model: {0}; publish a valid ONNX file, or declare its format as \"opaque\" to skip \
         this check"
    )]
    NotOnnx(#[from] OnnxDefect),
    #[error(transparent)]
    Io(#[from] io::Error),
}

#[derive(Debug, thiserror::Error)]
pub enum OnnxDefect {
    #[error("it is not a protobuf message")]
    NotProtobuf,
    #[error("it is truncated")]
    Truncated,
    #[error("it has too many fields")]
    TooManyFields,
    #[error("it has no ir_version")]
    NoVersion,
    #[error("it has no graph")]
    NoGraph,
}

/// Checks that `file`, which has `size` bytes, is in `format`. Reads from the start of the file.
pub fn check(format: Format, file: impl Read + Seek, size: u64) -> Result<(), FormatError> {
    match format {
        Format::Opaque => Ok(()),
        Format::Onnx => onnx(file, size),
    }
}

fn onnx(file: impl Read + Seek, size: u64) -> Result<(), FormatError> {
    let mut reader = BufReader::new(file);
    let mut at = 0;
    let mut has_version = false;
    let mut has_graph = false;
    reader.seek(SeekFrom::Start(0))?;
    for _ in 0..FIELDS_MAX {
        if at == size {
            if !has_version {
                return Err(OnnxDefect::NoVersion.into());
            }
            if !has_graph {
                return Err(OnnxDefect::NoGraph.into());
            }
            return Ok(());
        }
        let tag = varint(&mut reader, &mut at)?;
        // The pair is the wire type and the field number. The result is the number of bytes left in the field.
        let skipped = match (tag & 7, tag >> 3) {
            (_, 0) => return Err(OnnxDefect::NotProtobuf.into()),
            (VARINT, field) => {
                let value = varint(&mut reader, &mut at)?;
                has_version |= field == IR_VERSION && value > 0;
                0
            }
            (FIXED_64, _) => 8,
            (LENGTH_DELIMITED, field) => {
                let length = varint(&mut reader, &mut at)?;
                has_graph |= field == GRAPH && length > 0;
                length
            }
            (FIXED_32, _) => 4,
            _ => return Err(OnnxDefect::NotProtobuf.into()),
        };
        at = at.checked_add(skipped).filter(|end| *end <= size).ok_or(OnnxDefect::Truncated)?;
        reader.seek_relative(i64::try_from(skipped).map_err(|_| OnnxDefect::Truncated)?)?;
    }
    Err(OnnxDefect::TooManyFields.into())
}

/// Reads a protobuf varint and advances `at` by its length.
fn varint(reader: &mut impl BufRead, at: &mut u64) -> Result<u64, FormatError> {
    let mut value = 0_u64;
    for shift in (0..64).step_by(7) {
        let mut byte = [0];
        match reader.read_exact(&mut byte) {
            Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(OnnxDefect::Truncated.into());
            }
            read => read?,
        }
        *at += 1;
        value |= u64::from(byte[0] & 0x7f) << shift;
        if byte[0] < 0x80 {
            return Ok(value);
        }
    }
    Err(OnnxDefect::NotProtobuf.into())
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use proptest::prelude::*;

    use super::*;

    fn check_onnx(bytes: &[u8]) -> Result<(), FormatError> {
        check(Format::Onnx, Cursor::new(bytes), bytes.len() as u64)
    }

    /// ir_version 8, producer "t", a graph of `graph` bytes.
    fn model(graph: usize) -> Vec<u8> {
        let mut bytes = vec![0x08, 8, 0x12, 1, b't', 0x3a, (graph & 0x7f) as u8 | 0x80, (graph >> 7) as u8];
        bytes.resize(bytes.len() + graph, 7);
        bytes
    }

    #[test]
    fn model_format_check_rejects_truncated_and_foreign_files() {
        assert!(check_onnx(&model(300)).is_ok());
        for part in 0..model(300).len() {
            assert!(check_onnx(&model(300)[..part]).is_err(), "{part}");
        }
        for other in [&b"PK\x03\x04 a zip"[..], b"\x89PNG\r\n", b"# pickle", b"{\"a\":1}", &[0x08, 8], &[0xff; 40]] {
            assert!(check_onnx(other).is_err(), "{other:?}");
        }
        assert!(check(Format::Opaque, Cursor::new(b"anything"), 8).is_ok());
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn model_format_check_never_panics_on_arbitrary_bytes(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let _ = check_onnx(&bytes);
        }
    }
}
