//! The named *parts* in which state reaches a gateway: its alert rules, its devices' configurations, and each of its
//! device lists. `[pure]`
//!
//! ```text
//! gateway ── heartbeat: the stamp of each part ──────► cloud
//! gateway ◄── Set { part, replaces, stamp, body } ──── cloud, until a heartbeat has that stamp
//! ```
//! A gateway applies a [`Set`] only if it has the stamp `replaces`, so a cloud never replaces what it has not seen. It
//! saves stamp and content in one file. If that file is lost, the heartbeat lacks the stamp, and the part comes again.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::artifact::Fingerprint;
use crate::artifact::device_list::ListOwner;
use crate::artifact::json::{self, JsonError};
use crate::assignment_number::is_zero;
use tidegate_config::overlay::DOCUMENT_BYTES_MAX;

/// Maximum size of a body. The rest of a request takes less than the difference.
pub const BODY_BYTES_MAX: usize = DOCUMENT_BYTES_MAX - 1024;
/// Maximum number of stamps in a heartbeat. A gateway in 64 groups has 67 parts.
const PARTS_MAX: usize = 80;
/// Maximum number of records in a stamp.
const RECORDS_MAX: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum Part {
    /// `rules`. Its body is a `RuleSet`.
    Rules,
    /// `device-configs`. Its body is a `ConfigSet`.
    DeviceConfigs,
    /// `device-list:OWNER`. Its body is the envelope of a `DeviceList`, which has its own signature and version.
    DeviceList(ListOwner),
    /// A part of a later release.
    Unknown(String),
}

/// The name of a record in the cloud's topics. It has no order, and at most 53 bits, so that any JSON reader keeps it.
pub type RecordId = u64;

/// The identity of a part's content. The cloud makes it, and the gateway repeats it. It never gets another field,
/// because an older gateway would not repeat that.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Stamp {
    #[serde(skip_serializing_if = "is_zero")]
    pub epoch: u64,
    /// The hash of the body's bytes. An empty part has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "testing", schemars(with = "Option<String>"))]
    pub digest: Option<Fingerprint>,
    /// The cloud's records from which the body was made. A restored cloud lacks those that came after its backup.
    pub records: Vec<RecordId>,
}

pub type Stamps = BTreeMap<Part, Stamp>;

/// The message that replaces one part. The next heartbeat answers it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Set {
    pub part: Part,
    /// `None` if the gateway has reported no stamp for this part.
    pub replaces: Option<Stamp>,
    pub stamp: Stamp,
    /// `None` empties the part. The gateway keeps the stamp even then, so that a restore cannot undo the removal.
    pub body: Option<Body>,
}

/// The JSON of a part, byte for byte. It is parsed only once the part is known.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Body(Box<RawValue>);

impl Set {
    /// Returns whether the stamp describes the body. Otherwise a thief of the server could hide rules of their own
    /// behind the stamp of the right ones.
    pub fn has_valid_stamp(&self) -> bool {
        self.stamp.digest == self.body.as_ref().map(Body::digest) && self.stamp.records.len() <= RECORDS_MAX
    }

    /// Returns whether a gateway with `stamps`, whose trust bundle is of `epoch`, applies this message.
    ///
    /// The stamp's epoch must have begun, or a thief could set one that no later epoch replaces.
    pub fn applies_to(&self, stamps: &Stamps, epoch: u64) -> bool {
        stamps.get(&self.part) == self.replaces.as_ref() && self.stamp.epoch <= epoch
    }
}

impl Body {
    /// Returns `None` for the default value, which stands for an empty part.
    pub fn of<T: Serialize + Default + PartialEq>(content: &T) -> Option<Self> {
        if *content == T::default() {
            return None;
        }
        // Serializing strings and numbers cannot fail.
        serde_json::value::to_raw_value(content).ok().map(Self)
    }

    pub fn json(&self) -> &str {
        self.0.get()
    }

    pub fn digest(&self) -> Fingerprint {
        Fingerprint::of(self.json().as_bytes())
    }

    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, JsonError> {
        json::read(self.json().as_bytes(), BODY_BYTES_MAX)
    }
}

impl PartialEq for Body {
    fn eq(&self, other: &Self) -> bool {
        self.json() == other.json()
    }
}

impl Eq for Body {}

/// Applies the limits of a heartbeat, and leaves out unknown parts. The lists of former groups give way first.
pub fn bounded(stamps: Stamps) -> Stamps {
    let is_valid =
        |(part, stamp): &(Part, Stamp)| !matches!(part, Part::Unknown(_)) && stamp.records.len() <= RECORDS_MAX;
    let mut valid: Vec<_> = stamps.into_iter().filter(is_valid).collect();
    valid.sort_by_key(|(part, stamp)| matches!(part, Part::DeviceList(_)) && stamp.digest.is_none());
    valid.into_iter().take(PARTS_MAX).collect()
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rules => f.write_str("rules"),
            Self::DeviceConfigs => f.write_str("device-configs"),
            Self::DeviceList(owner) => write!(f, "device-list:{owner}"),
            Self::Unknown(name) => f.write_str(name),
        }
    }
}

impl From<String> for Part {
    fn from(name: String) -> Self {
        let owner = name.strip_prefix("device-list:").and_then(|owner| ListOwner::try_from(owner.to_owned()).ok());
        match name.as_str() {
            "rules" => Self::Rules,
            "device-configs" => Self::DeviceConfigs,
            _ => owner.map_or(Self::Unknown(name), Self::DeviceList),
        }
    }
}

impl From<Part> for String {
    fn from(part: Part) -> Self {
        part.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamp_must_describe_its_body_and_an_epoch_that_has_begun() {
        let body = Body::of(&vec![0.1, 1e300]);
        let stamp = Stamp { epoch: 2, digest: body.as_ref().map(Body::digest), records: vec![7] };
        let sent = serde_json::to_vec(&Set { part: Part::Rules, replaces: None, stamp, body }).unwrap();
        let set: Set = json::read(&sent, BODY_BYTES_MAX).unwrap();
        assert!(set.has_valid_stamp() && set.applies_to(&Stamps::new(), 2));
        assert!(!set.applies_to(&Stamps::new(), 1));
        assert!(!Set { body: Body::of(&1), ..set }.has_valid_stamp());
    }

    #[test]
    fn unknown_part_and_former_groups_displace_no_other_stamp() {
        let mut stamps: Stamps = serde_json::from_str(r#"{"later":{},"rules":{}}"#).unwrap();
        assert_eq!(bounded(stamps.clone()).into_keys().collect::<Vec<_>>(), [Part::Rules]);
        stamps.extend((0..PARTS_MAX).map(|n| (Part::from(format!("device-list:group:{n}")), Stamp::default())));
        let own = Part::from("device-list:gateway:a".to_owned());
        let with_content = Stamp { digest: Some(Fingerprint::of(b"")), ..Stamp::default() };
        stamps.insert(own.clone(), with_content);
        let kept = bounded(stamps);
        assert_eq!(kept.len(), PARTS_MAX);
        assert!(kept.contains_key(&own));
        assert!(kept.contains_key(&Part::Rules));
    }
}
