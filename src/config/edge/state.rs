//! The `[state]` section: limits of the key-value store for programs on the gateway.

use crate::syntax::table::{key, section};
use crate::syntax::units::{GIB, KIB, MIB};
use crate::syntax::value_types::{List, Size, Text};

section! {
    /// `[state]`: the key-value store that local programs use through Dapr's state API. Each program has its own keys.
    /// See docs/reference/dapr.md.
    "state" => State {
        /// Names of the state stores that programs may use. An empty list allows any name.
        stores: Vec<String> = Vec::new(), key(List(Text(256), 64)).example("[\"statestore\"]");
        /// Maximum size of all keys and values together, counting 256 bytes of overhead per key. The data is held in
        /// memory and takes up to six times as much disk space in gateway.data_dir/state. Programs that share a
        /// credential may use three quarters of it, and one value a sixteenth (at most 16 MiB).
        max_bytes: u64 = 16 * MIB, key(Size(64 * KIB, GIB));
    }
}

impl State {
    /// Returns the maximum size of one value, so that a few values cannot fill the store.
    pub fn max_value(&self) -> u64 {
        /// A value must fit into one record of the journal.
        const VALUE_BYTES_MAX: u64 = 16 * MIB;
        (self.max_bytes / 16).min(VALUE_BYTES_MAX)
    }
}
