//! Splits a model file into content-defined chunks, so that an edit changes only the chunks it touches. `[pure]`
//!
//! Uses FastCDC 2020 (Xia et al., "The Design of Fast Content-Defined Chunking for Data Deduplication Based Storage
//! Systems"). Readers rely on the index alone, so the chunk boundaries are not part of the format.

use std::io::{self, Read};

use fastcdc::v2020::StreamCDC;

use super::hash::{Hash, Hasher};

/// Minimum, average and maximum chunk length in bytes. All three must be even.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkSizes {
    /// Minimum length. The last chunk of a file may be shorter.
    pub min: usize,
    pub avg: usize,
    pub max: usize,
}

impl ChunkSizes {
    /// The chunk sizes used to split model files for distribution. Shorter chunks deduplicate better, and longer ones
    /// need fewer index entries (42 bytes each). At 64 KiB the index is about a thousandth of the model's size.
    pub const STANDARD: Self = Self { min: 16 << 10, avg: 64 << 10, max: 256 << 10 };
}

/// Maximum size of a model file in bytes. The file must fit on a gateway's disk, and its chunk index in a few megabytes
/// of memory.
pub const MODEL_BYTES_MAX: u64 = 1 << 30;

/// Upper bound on the number of chunks in a model file, reached when the largest allowed file is split into chunks of
/// minimum length.
pub const CHUNKS_MAX: usize = (MODEL_BYTES_MAX / ChunkSizes::STANDARD.min as u64) as usize + 1;

/// A byte range of a model file, identified by the hash of its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileChunk {
    pub hash: Hash,
    /// Offset from the start of the file, in bytes.
    pub offset: u64,
    pub length: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkedFile {
    pub chunks: Vec<FileChunk>,
    pub size: u64,
    pub hash: Hash,
}

/// Reads `file` to the end and splits it into chunks, with at most two chunks in memory. Fails on a read error or if
/// the file exceeds [`MODEL_BYTES_MAX`].
pub fn split(file: impl Read, sizes: ChunkSizes) -> io::Result<ChunkedFile> {
    let mut chunks = Vec::new();
    let mut size = 0_u64;
    let mut whole = Hasher::default();
    for found in StreamCDC::new(file.take(MODEL_BYTES_MAX + 1), sizes.min, sizes.avg, sizes.max) {
        let data = found?.data;
        let too_long = || io::Error::other("a chunk exceeds the maximum chunk size");
        let length =
            u32::try_from(data.len()).ok().filter(|length| *length as usize <= sizes.max).ok_or_else(too_long)?;
        chunks.push(FileChunk { hash: Hash::of(&data), offset: size, length });
        size += u64::from(length);
        whole.update(&data);
    }
    if size > MODEL_BYTES_MAX {
        let message = format!("the model exceeds the limit of {MODEL_BYTES_MAX} bytes; use a smaller model");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(ChunkedFile { chunks, size, hash: whole.hash() })
}
