//! Names the Tidegate programs that a comparison measures.

use std::path::PathBuf;

/// Returns the program under test: `TIDEGATE_BIN`, or else the one that Cargo built for this benchmark.
pub fn current() -> PathBuf {
    std::env::var_os("TIDEGATE_BIN").map_or_else(|| env!("CARGO_BIN_EXE_tidegate").into(), PathBuf::from)
}

/// Returns the earlier build to compare with, if `TIDEGATE_BENCH_BEFORE` names one.
pub fn before() -> Option<PathBuf> {
    std::env::var_os("TIDEGATE_BENCH_BEFORE").map(PathBuf::from)
}
