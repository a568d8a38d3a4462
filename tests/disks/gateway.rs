//! The gateway's disk fails.
