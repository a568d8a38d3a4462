//! Merges Parquet files of one folder into one.

use tokio_util::sync::CancellationToken;

use super::CompactionError;
use super::staging::{Output, Replacement};
use crate::stored::loss::Losses;
use crate::stored::merge::MergedRows;
use crate::stored::parquet_reader::ParquetFile;
use crate::stored::parquet_writer::ContentSize;
use crate::stored::row::Row;
use crate::stored::scan::Selection;
use crate::stored::{FileKind, StoredFile};

/// The zstd level of the files that stay.
const LEVEL: i32 = 6;
/// The row groups of the inputs may take this much. Only files with very large events come near it.
const MEMORY_BYTES_MAX: u64 = 256 << 20;

/// Writes the rows of `inputs` that `keeps` accepts to one file. It may leave out the last inputs, to save memory.
pub fn merge(
    inputs: &[StoredFile],
    keeps: &dyn Fn(&Row<'_>) -> bool,
    stopping: &CancellationToken,
) -> Result<Replacement, CompactionError> {
    let Some(StoredFile { dir, kind: FileKind::Parquet(day), .. }) = inputs.first() else {
        return Ok(Replacement::default());
    };
    let mut cursors = Vec::new();
    let mut memory_bytes = 0;
    let mut size = ContentSize::default();
    let mut count = inputs.len();
    let losses = Losses::default();
    for (index, input) in inputs.iter().enumerate() {
        let Some(file) = ParquetFile::open_or_skip(input, &losses)? else { continue };
        memory_bytes += file.group_bytes_max();
        if memory_bytes > MEMORY_BYTES_MAX && index >= 2 {
            count = index;
            break;
        }
        size.include(file.content_size());
        cursors.push(file.select(Selection::default(), &losses));
    }
    let inputs = &inputs[..count];
    let mut rows = MergedRows::new(cursors);
    let mut output = Output::create(dir, LEVEL, size)?;
    while let Some(row) = rows.next()? {
        if stopping.is_cancelled() {
            return Err(CompactionError::Interrupted);
        }
        if keeps(&row) {
            output.push(&row)?;
        }
    }
    Ok(Replacement {
        outputs: Vec::from_iter(output.finish(*day, inputs)?),
        inputs: inputs.to_vec(),
        losses: losses.take(),
    })
}
