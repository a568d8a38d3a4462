//! Operating system utilities: clock, randomness, files, tasks and shutdown. This module depends on no other Tidegate
//! code.

pub mod backoff;
pub mod bucket;
pub mod clock;
pub mod crc32c;
pub mod fair_share;
pub mod fields;
pub mod files;
pub mod hex;
#[cfg(any(test, feature = "testing"))]
pub mod histories;
pub mod limits;
pub mod machine;
pub mod notify;
pub mod pulse;
pub mod random;
mod retry;
pub mod run;
pub mod senders;
pub mod service;
pub mod tasks;
pub mod watch;
