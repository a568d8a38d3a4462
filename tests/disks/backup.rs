//! The backup's disk fails.
