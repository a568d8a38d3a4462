//! The IDs that a gateway gives to events. They count up, so that they compress well on the link and in the files.
//!
//! An ID is a UUID of version 8 (RFC 9562 §5.8): 74 bits that each process draws at random, and a counter of 48 bits.
//! Neither the disk nor the clock has a part in it, so clones, restored disks and wrong clocks repeat no ID.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use uuid::{Builder, Uuid};

use super::random;

const COUNTER_BITS: u32 = 48;

static BASE: LazyLock<u128> = LazyLock::new(|| {
    let random = Builder::from_custom_bytes(random::bytes()).into_uuid().as_u128();
    random >> COUNTER_BITS << COUNTER_BITS
});

static COUNTER: AtomicU64 = AtomicU64::new(1);

/// Returns an ID that sorts after all earlier ones of this process.
pub fn next() -> String {
    let id = Uuid::from_u128(*BASE + u128::from(COUNTER.fetch_add(1, Relaxed)));
    id.hyphenated().encode_lower(&mut Uuid::encode_buffer()).to_owned()
}
