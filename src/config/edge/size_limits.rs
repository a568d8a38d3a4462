//! Reports size limits that contradict each other.

use super::{EdgeConfig, Http, Uplink};
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::units::format_size;

/// A key whose value is a size.
#[derive(Clone, Copy)]
struct SizeKey {
    path: KeyPath,
    bytes: u64,
}

/// The rule that one size must not exceed another.
struct Bound {
    smaller: SizeKey,
    larger: SizeKey,
    /// Says what would happen otherwise.
    consequence: &'static str,
}

pub(super) fn check(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    let EdgeConfig { http, uplink, .. } = config;
    let body = SizeKey { path: KeyPath::of::<Http>("max_body"), bytes: http.max_body };
    let inflated = SizeKey { path: KeyPath::of::<Http>("max_inflated"), bytes: http.max_inflated };
    let memory = SizeKey { path: KeyPath::of::<Http>("max_memory"), bytes: http.max_memory };
    let window = SizeKey { path: KeyPath::of::<Uplink>("window"), bytes: uplink.window };
    let batch = SizeKey { path: KeyPath::of::<Uplink>("batch_bytes"), bytes: uplink.batch_bytes };
    let mut bounds = vec![
        Bound { smaller: body, larger: inflated, consequence: "such a body would be rejected even if uncompressed" },
        Bound { smaller: body, larger: memory, consequence: "such a body would never fit into memory" },
        Bound { smaller: batch, larger: window, consequence: "such a batch could never be sent" },
    ];
    // An invalid key has its default here, which says nothing about the other one.
    bounds.retain(|bound| !reader.has_error(bound.smaller.path) && !reader.has_error(bound.larger.path));
    for bound in bounds {
        bound.check(reader);
    }
}

impl Bound {
    /// Reports a violation at the key that the operator has set.
    fn check(self, reader: &mut ConfigReader<'_>) {
        let Self { smaller, larger, consequence } = self;
        if smaller.bytes <= larger.bytes {
            return;
        }
        let small = format_size(smaller.bytes);
        let large = format_size(larger.bytes);
        if reader.is_set(larger.path) {
            let fault = format!("{large} is less than {} ({small}): {consequence}", smaller.path);
            reader.error(larger.path, format!("{fault}; increase this value or change the other key"));
        } else {
            let fault = format!("{small} is more than {} ({large}): {consequence}", larger.path);
            reader.error(smaller.path, format!("{fault}; decrease this value or change the other key"));
        }
    }
}
