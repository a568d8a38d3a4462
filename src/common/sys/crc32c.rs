//! CRC-32C with a single lookup table shared by all users. [pure]

use crc::{CRC_32_ISCSI, Crc, Table};

/// CRC-32C with a 16 KiB lookup table that processes 16 bytes per step. The pulsar crate's table processes one byte per
/// step.
pub static CRC32C: Crc<u32, Table<16>> = Crc::<u32, Table<16>>::new(&CRC_32_ISCSI);
