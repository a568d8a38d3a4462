//! The `[state]` section: limits of the key-value store for programs on the gateway.

use crate::syntax::table::{key, section};
use crate::syntax::units::{GIB, KIB, MIB};
use crate::syntax::value_types::{Count, List, Size, Text};

section! {
    /// `[state]`: the key-value store that local programs use through Dapr's state API. Each program has its own keys.
    /// See docs/reference/dapr.md.
    "state" => State {
        /// Names of the state stores that programs may use. An empty list allows any name.
        stores: Vec<String> = Vec::new(), key(List(Text(256), 64)).example("[\"statestore\"]");
        /// Maximum number of keys in the state store, across all programs. Programs that share a credential may use up
        /// to three quarters of this limit and of `max_bytes`.
        max_keys: usize = 100_000, key(Count(1, 10_000_000));
        /// Maximum size of one stored value.
        max_value: u64 = MIB, key(Size(KIB, 16 * MIB));
        /// Maximum size of all keys and values together, counting 256 bytes of overhead per key. The data is held in
        /// memory and takes up to six times as much disk space in gateway.data_dir/state.
        max_bytes: u64 = 16 * MIB, key(Size(64 * KIB, GIB));
    }
}
