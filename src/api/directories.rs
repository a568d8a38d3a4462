//! What `config apply` has set from each directory: `/v1/directories`. The descriptions topic stores the same. `[pure]`

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The items that one directory has set, by their kind. Each is a short digest of its names.
pub type DirectoryItems = BTreeMap<ItemKind, BTreeSet<String>>;

/// Response of `GET /v1/directories`, and the request that replaces it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Directories {
    /// The number of replacements so far. A request has the one that was read, and is refused if there is a newer one.
    pub version: u64,
    /// For each directory, digests of the names that it has set, by their kind. No two have the same kind.
    #[cfg_attr(feature = "testing", schemars(with = "Vec<BTreeMap<String, Vec<String>>>"))]
    pub items: Vec<DirectoryItems>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ItemKind {
    Layers,
    /// The names, groups and labels of gateways.
    Profiles,
    Rules,
    Receivers,
    Tables,
    DeviceLabels,
}

/// Response of `POST /v1/directories`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct StoredDirectories {
    pub version: u64,
}
