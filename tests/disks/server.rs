//! The server's disk fails.
