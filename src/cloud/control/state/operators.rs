//! The operators that administrators have added or removed through the API. `[pure]`
//!
//! A removal names a credential, and holds for ever. So the order of the records does not matter, and two copies of
//! the roster can be merged.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use tidegate_api::operators::{Role, is_name};
use tidegate_fleet::artifact::Sha256Digest;

/// Maximum number of added operators. Each request compares its token with all of them.
pub const OPERATORS_MAX: usize = 1000;
/// Maximum number of removals, which take 67 bytes each in a file.
pub const REMOVALS_MAX: usize = 100_000;
/// Maximum length of an author's name, in bytes.
const AUTHOR_BYTES_MAX: usize = 128;

/// The seal covers its JSON. A new field therefore belongs in [`SealedOperator`], where an earlier release ignores it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AddedOperator {
    pub name: String,
    pub role: Role,
    /// The hash of the bearer token.
    pub token: Sha256Digest,
    pub by: String,
    /// Unix milliseconds.
    pub at_ms: i64,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SealedOperator {
    pub operator: AddedOperator,
    /// Made with the join secret. Write access to the topic therefore adds nobody, and a new secret ends every token.
    pub seal: Sha256Digest,
}

/// A message of the topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OperatorRecord {
    Added(SealedOperator),
    /// Names the credential with its [`credential_id`]. It has no seal, so that it outlasts the join secret.
    Removed(Sha256Digest),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    pub added: BTreeSet<SealedOperator>,
    pub removed: BTreeSet<Sha256Digest>,
}

/// Returns the ID of the token or certificate with this `hash`, as the credential of the operator `name`.
pub fn credential_id(name: &str, hash: Sha256Digest) -> Sha256Digest {
    Sha256Digest::of(format!("{name} {hash}").as_bytes())
}

impl AddedOperator {
    pub fn credential_id(&self) -> Sha256Digest {
        credential_id(&self.name, self.token)
    }
}

impl Roster {
    /// Applies a record, unless it is invalid or exceeds a limit. Returns whether it has changed anything.
    pub fn apply(&mut self, record: &OperatorRecord) -> bool {
        match record {
            OperatorRecord::Added(sealed) => {
                let operator = &sealed.operator;
                let is_valid = is_name(&operator.name) && operator.by.len() <= AUTHOR_BYTES_MAX;
                is_valid
                    && self.added.len() < OPERATORS_MAX
                    && !self.removed.contains(&operator.credential_id())
                    && self.added.insert(sealed.clone())
            }
            OperatorRecord::Removed(id) => {
                let count = self.added.len();
                self.added.retain(|sealed| sealed.operator.credential_id() != *id);
                let is_new = self.removed.len() < REMOVALS_MAX && self.removed.insert(*id);
                is_new || self.added.len() < count
            }
        }
    }

    /// Returns the records that `other` lacks.
    pub fn missing_in(&self, other: &Self) -> Vec<OperatorRecord> {
        let removed = self.removed.difference(&other.removed).copied().map(OperatorRecord::Removed);
        removed.chain(self.added.difference(&other.added).cloned().map(OperatorRecord::Added)).collect()
    }
}
