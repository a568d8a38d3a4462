//! Defines the snapshots of the control plane's state, as they are stored. `[pure]`
//!
//! Architecture invariant: all names that are stored here are frozen. The state's own types are not
//! serialized, and can change freely. A type from another module appears here only if it is itself a frozen format.

pub mod log_snapshot;
pub mod report_snapshot;

/// Converts the values of a map, or of a list of pairs.
pub(super) fn convert_values<K, A: Into<B>, B, Pairs: FromIterator<(K, B)>>(
    pairs: impl IntoIterator<Item = (K, A)>,
) -> Pairs {
    pairs.into_iter().map(|(key, value)| (key, value.into())).collect()
}
