//! Defines the records of the keys topic. `[pure]`
//!
//! A `cut` is the end of all lanes when the record was written. A key or a secret that ends at a cut stays valid for
//! the events before it. The parent module defines *receipt*, *claim* and *mover*.
//!
//! These types are the stored format. A reader ignores unknown fields, and reports and skips an unknown change. A
//! record that must not be ignored therefore needs a higher version, which makes the reader's table incomplete.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::state::rollout::{GROUPS_MAX, GatewayName};
use tidegate_config::ValueError;
use tidegate_config::labels::{self, LABELS_MAX, LabelError};
use tidegate_fleet::artifact::{PublicKey, Sha256Digest};
use tidegate_fleet::join::{Fingerprint, SharedSecret};
use tidegate_pulsar::names::Shard;
use tidegate_topics::Cut;

const FORMAT_VERSION: u32 = 1;

/// Number of hexadecimal digits of a token's digest that form its ID.
const TOKEN_ID_DIGITS: usize = 12;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    version: u32,
    /// Unix milliseconds on the writer's clock.
    pub at_ms: u64,
    /// Name of the operator, or empty.
    pub by: String,
    pub change: Change,
}

#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// The record may revoke a key, so a process that skips it must not hand out credentials.
    #[error("the keys topic has a record of format {0}, but this process reads format {FORMAT_VERSION}; upgrade it")]
    Newer(u32),
    /// The parser's text is left out, because it may quote a secret.
    #[error("the message is not a record of the keys topic")]
    Unreadable,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Change {
    TokenCreated(TokenSpec),
    TokenRevoked(Sha256Digest),
    /// Revokes a token, and at `cut` every gateway that came with it.
    GatewaysRevoked {
        token: Sha256Digest,
        cut: Cut,
    },
    Joined(Join),
    /// A registered key was used on a machine that is not listed yet.
    MachineSeen {
        key: PublicKey,
        hardware: String,
    },
    /// Lets a pending key in, and makes `machine` the only machine of its gateway.
    Approved {
        key: PublicKey,
        machine: Option<String>,
        cut: Option<Cut>,
    },
    /// Revokes the ID's key at `cut`, and registers `key`, which has claimed the ID.
    ClaimApproved {
        gateway: GatewayName,
        key: PublicKey,
        cut: Cut,
    },
    /// Revokes the ID's key at `cut`, and registers a key that the cloud did not know or had revoked.
    KeyApproved {
        join: Box<Join>,
        cut: Cut,
    },
    /// Starts the move of a clone: reserves the token's ID for the machine in its `mover`.
    Moved(TokenSpec),
    /// Replaces the name and the groups if they are given, and sets labels. An empty value deletes a label.
    Described {
        gateway: GatewayName,
        name: Option<String>,
        groups: Option<Vec<String>>,
        labels: BTreeMap<String, String>,
    },
    Excluded(Box<Exclusion>),
    CleanedUp(Cleanup),
    /// Replaces all tag secrets, unless the generation is known. `cut` ends those that no honest gateway can still use.
    /// Another join secret also ends all join tokens, because the thief of a server sees those that gateways use.
    GenerationBegun {
        generation: Generation,
        cut: Cut,
    },
    /// The gateway with `key` uses its tag secret of the generation with this ID, so its earlier ones end at `cut`.
    TagSecretTaken {
        key: PublicKey,
        generation: String,
        cut: Cut,
    },
    /// The server was restored from a backup of this time, in Unix milliseconds. What each gateway has sent since then
    /// is unknown until it reports.
    Restored {
        backup_ms: u64,
    },
    /// These gateways have reported since a restore, or an operator no longer waits for that.
    Accounted {
        gateways: Vec<GatewayName>,
        /// An operator no longer waits for the messages that these gateways hold. Each has the ID of its newest one.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        held: BTreeMap<GatewayName, String>,
    },
    /// Takes the place of a record that the topic has lost.
    RevokedAgain(Box<Revocation>),
}

/// All that one record has forbidden. It names keys, so it can be applied later without hitting a successor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// The digest of the record's bytes.
    pub record: Sha256Digest,
    /// Unix milliseconds.
    pub at_ms: u64,
    pub by: String,
    pub keys: Vec<PublicKey>,
    /// The ID that nobody may use.
    pub gateway: Option<GatewayName>,
    pub tokens: Vec<Sha256Digest>,
    /// The token that was revoked with its gateways.
    pub leaked_token: Option<Sha256Digest>,
    pub cut: Cut,
}

/// The tag secrets that the cloud gives out under one join secret and one key for broker tokens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    pub join_secret: Fingerprint,
    /// Unset if the cloud does not sign broker tokens itself.
    pub token_key: Option<Fingerprint>,
    /// The source of the new tag secrets. It follows from the join secret, so a restored cloud finds the same ones.
    pub seed: SharedSecret,
}

/// The groups, the labels and the kind of link that operators give to a gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Profile {
    pub groups: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// Whether joining sets `uplink.profile = "metered"`. An ID keeps this until it is removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_metered: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum ProfileError {
    #[error("a gateway can have at most {GROUPS_MAX} groups and {LABELS_MAX} labels; use fewer")]
    TooLarge,
    #[error("invalid group: {0}")]
    Group(#[from] ValueError),
    #[error(transparent)]
    Label(#[from] LabelError),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSpec {
    /// The digest of the secret, which is never stored.
    pub digest: Sha256Digest,
    pub profile: Profile,
    /// The name for the one gateway that joins with the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    pub uses_max: Option<u32>,
    /// Unix milliseconds.
    pub expires_ms: Option<u64>,
    pub needs_approval: bool,
    /// The only ID that the token is valid for. That ID keeps its own profile.
    pub gateway: Option<GatewayName>,
    /// Set if the token moves a machine that has joined already.
    pub mover: Option<Mover>,
}

/// A machine that an operator has moved. It gets a token's secret from the cloud, and joins under the token's ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mover {
    /// The old ID.
    pub gateway: GatewayName,
    pub key: PublicKey,
    /// One of several machines, or `None` for the whole gateway, whose ID is then retired.
    pub hardware: Option<String>,
    /// The cloud derives the secret from this and `join.secret_file`.
    pub nonce: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    pub gateway: GatewayName,
    pub key: PublicKey,
    pub hardware: String,
    pub tag_secret: SharedSecret,
    pub permit: Permit,
    /// The end of the events that were sent under the ID before it joined. Unset if `join.required` is set.
    pub cut: Option<Cut>,
    /// Whether the rollout log has a document or a model for the ID.
    #[serde(default)]
    pub is_assigned: bool,
    /// The shard for the ID. It is ignored if the ID has joined before.
    #[serde(default)]
    pub shard: Shard,
}

/// The proof with which a key may join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Permit {
    Token(Sha256Digest),
    /// The key had joined before the cloud was restored from a backup. An operator's approval of an unknown key also
    /// takes this form.
    Receipt {
        profile: Profile,
        joined_ms: u64,
        /// The token with which it came.
        #[serde(default)]
        token: Option<Sha256Digest>,
        #[serde(default)]
        has_moved: bool,
    },
}

/// Takes an ID away from the key that has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exclusion {
    pub gateway: GatewayName,
    pub kind: ExclusionKind,
    /// The end of the events that the excluded key may have sent.
    pub cut: Cut,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ExclusionKind {
    /// Nobody may use the ID.
    Revoke,
    /// The ID waits for a successor, which needs the token to join. A cloud without `[join]` creates none.
    Replace(Option<Box<TokenSpec>>),
    Remove,
}

/// Work outside the keys topic that follows from a record. It is repeated until a record says that it is done.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cleanup {
    /// Withdraws the role's permissions in the broker.
    Withdraw {
        gateway: GatewayName,
        role: String,
    },
    LeaveRollouts(GatewayName),
    DeleteTopics(GatewayName),
}

impl Record {
    pub fn new(at_ms: u64, by: &str, change: Change) -> Self {
        Self { version: FORMAT_VERSION, at_ms, by: by.to_owned(), change }
    }

    pub fn encode(&self) -> Vec<u8> {
        // Serializing strings, numbers and lists cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }
        match serde_json::from_slice(bytes) {
            Ok(Versioned { version }) if version > FORMAT_VERSION => Err(RecordError::Newer(version)),
            _ => serde_json::from_slice(bytes).map_err(|_| RecordError::Unreadable),
        }
    }
}

impl Profile {
    /// Returns whether there are neither groups nor labels.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.labels.is_empty()
    }

    /// Returns this profile after a [`Change::Described`].
    #[must_use]
    pub fn changed(&self, groups: Option<&[String]>, labels: &BTreeMap<String, String>) -> Self {
        let mut changed = Self {
            groups: groups.unwrap_or(&self.groups).to_vec(),
            labels: labels::changed(&self.labels, labels),
            is_metered: self.is_metered,
        };
        changed.groups.sort();
        changed.groups.dedup();
        changed
    }

    pub fn check(&self) -> Result<(), ProfileError> {
        if self.groups.len() > GROUPS_MAX || self.labels.len() > LABELS_MAX {
            return Err(ProfileError::TooLarge);
        }
        for group in &self.groups {
            tidegate_config::gateway_name(group)?;
        }
        Ok(labels::check(&self.labels)?)
    }

    /// Returns the estimated memory use in bytes.
    pub fn bytes(&self) -> usize {
        let texts = self.groups.iter().chain(self.labels.keys()).chain(self.labels.values());
        texts.map(|text| text.len() + size_of::<String>()).sum()
    }
}

impl Mover {
    pub(super) fn is_whole_gateway(&self) -> bool {
        self.hardware.is_none()
    }
}

impl TokenSpec {
    /// Returns whether the token leads to or from the ID.
    pub(super) fn involves(&self, id: &GatewayName) -> bool {
        self.gateway.as_ref() == Some(id) || self.mover.as_ref().is_some_and(|mover| mover.gateway == *id)
    }

    /// Returns the name by which operators refer to the token.
    pub fn id(&self) -> String {
        token_id(&self.digest)
    }
}

pub fn token_id(digest: &Sha256Digest) -> String {
    digest.to_string().chars().take(TOKEN_ID_DIGITS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn keys_topic_matches_its_sample() {
        let sample = Sample::named("keys-topic.json");
        for (record, json) in sample.check_json::<Record>(Unknown::FieldsIgnored).into_iter().zip(sample.values()) {
            let decoded = Record::decode(json.to_string().as_bytes()).unwrap();
            assert_eq!(decoded, Record::new(record.at_ms, &record.by, record.change));
        }
    }
}
