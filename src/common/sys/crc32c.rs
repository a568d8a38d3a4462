//! CRC-32C with a single lookup table shared by all users. `[pure]`

use crc::{CRC_32_ISCSI, Crc, Table};

/// CRC-32C (Castagnoli) calculator that processes 16 bytes per step, using a 16 KiB lookup table.
///
/// The implementation in the `pulsar` crate processes only one byte per step.
pub static CRC32C: Crc<u32, Table<16>> = Crc::<u32, Table<16>>::new(&CRC_32_ISCSI);
