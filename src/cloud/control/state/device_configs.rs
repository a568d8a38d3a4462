//! Tracks the configurations that operators have set for devices, as a fold over the descriptions topic. `[pure]`

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

use tidegate_api::device_configs::{ConfigState, Devices};
use tidegate_fleet::artifact::{Fingerprint, Sha256Digest};
use tidegate_fleet::device_configs::{
    ConfigError, ConfigGroup, ConfigSet, Content, DEVICES_MAX, SET_BYTES_MAX, SetStatus,
};
use tidegate_fleet::names::check_device;
use tidegate_fleet::parts::{Body, RecordId};

/// Maximum size of the sets of all gateways together, as [`Assigned::bytes`] counts it.
const BYTES_MAX: usize = 64 << 20;
/// Number of a gateway's earlier sets that are kept, to read its heartbeat while it lacks the newest.
const EARLIER_MAX: usize = 3;
/// The names of the fields and the punctuation of a group in JSON.
const GROUP_BYTES: usize = 80;

/// A message of the topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ConfigsRecord {
    pub id: RecordId,
    pub by: String,
    /// Unix milliseconds.
    pub at_ms: i64,
    pub change: ConfigsChange,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ConfigsChange {
    Set {
        devices: Devices,
        content: Content,
    },
    Unset {
        devices: Devices,
    },
    /// A gateway is removed.
    Forget {
        gateway: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigsError {
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    #[error(
        "the configurations of the devices of {gateway} would take {bytes} bytes, and the limit is {SET_BYTES_MAX}; \
         equal ones count once, so let devices share them, or unset unused ones"
    )]
    SetTooLarge { gateway: String, bytes: usize },
    #[error("the configurations of all devices would take {0} bytes, and the limit is {BYTES_MAX}; unset unused ones")]
    TooLarge(usize),
}

/// A configuration, and the change that has set it. All devices of that change share it.
#[derive(Debug)]
pub struct Setting {
    pub content: Content,
    pub sha256: Sha256Digest,
    pub by: String,
    pub at_ms: i64,
}

/// The configurations of one gateway's devices.
#[derive(Debug, Default)]
pub struct Assigned {
    pub devices: BTreeMap<Arc<str>, Arc<Setting>>,
    /// Computed when needed, because most sets in the topic have long been replaced.
    digest: OnceLock<Option<Fingerprint>>,
    /// An upper bound of the size of its groups as JSON.
    bytes: usize,
}

#[derive(Default)]
pub struct DeviceConfigs {
    /// The set of each gateway, and then its earlier ones.
    gateways: BTreeMap<String, VecDeque<Arc<Assigned>>>,
    pub last_record: Option<RecordId>,
    bytes: usize,
}

/// The result of a valid change.
#[derive(Default)]
pub struct Effect {
    sets: BTreeMap<String, Assigned>,
    /// Number of devices whose configuration changes.
    pub changed: usize,
    /// The size of all sets afterward.
    bytes: usize,
}

impl Setting {
    fn new(content: &Content, by: &str, at_ms: i64) -> Arc<Self> {
        Arc::new(Self { content: content.clone(), sha256: Sha256Digest::of(&content.data), by: by.to_owned(), at_ms })
    }

    /// Returns a value that is equal for equal contents.
    fn identity(&self) -> (Sha256Digest, &str) {
        (self.sha256, &self.content.content_type)
    }
}

impl Assigned {
    fn new(devices: BTreeMap<Arc<str>, Arc<Setting>>) -> Self {
        let mut contents = BTreeSet::new();
        let mut bytes = 0;
        for (device, setting) in &devices {
            let Content { content_type, data } = &setting.content;
            // JSON escapes quotes and backslashes.
            bytes += device.len() + device.matches(['"', '\\']).count() + 3;
            if contents.insert(setting.identity()) {
                bytes += GROUP_BYTES + 2 * content_type.len() + data.len().div_ceil(3) * 4;
            }
        }
        Self { devices, digest: OnceLock::new(), bytes }
    }

    pub fn digest(&self) -> Option<Fingerprint> {
        *self.digest.get_or_init(|| Body::of(&self.to_set()).as_ref().map(Body::digest))
    }

    pub fn to_set(&self) -> ConfigSet {
        let mut groups = BTreeMap::new();
        for (device, setting) in &self.devices {
            let new = || ConfigGroup { content: setting.content.clone(), devices: Vec::new() };
            groups.entry(setting.identity()).or_insert_with(new).devices.push(device.to_string());
        }
        ConfigSet { groups: groups.into_values().collect() }
    }

    fn has(&self, device: &str, setting: &Setting) -> bool {
        self.devices.get(device).is_some_and(|known| known.identity() == setting.identity())
    }

    /// Counts the devices whose configuration differs in `other`.
    fn differences(&self, other: &Self) -> usize {
        let changed = self.devices.iter().filter(|(device, setting)| !other.has(device, setting)).count();
        changed + other.devices.keys().filter(|device| !self.devices.contains_key(*device)).count()
    }
}

impl DeviceConfigs {
    pub fn of(&self, gateway: &str) -> Arc<Assigned> {
        self.gateways.get(gateway).and_then(VecDeque::front).cloned().unwrap_or_default()
    }

    /// Returns the gateways that have configurations, in name order, starting after `after`.
    pub fn gateways_after(&self, after: Option<&str>) -> impl Iterator<Item = &String> + use<'_> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.gateways.range::<str, _>((from, Bound::Unbounded)).map(|(gateway, _)| gateway)
    }

    /// Returns the state of each device of `gateway`, in name order, from the `status` of the set with `digest`.
    pub fn states(&self, gateway: &str, digest: Option<Fingerprint>, status: Option<&SetStatus>) -> Vec<ConfigState> {
        let wanted = self.of(gateway);
        let mut confirmed = BTreeMap::new();
        let mut sets = self.gateways.get(gateway).into_iter().flatten();
        if let Some(status) = status
            && let Some(reported) = sets.find(|set| set.digest() == digest)
        {
            for (index, (device, setting)) in reported.devices.iter().enumerate() {
                if wanted.has(device, setting) {
                    confirmed.insert(device, confirmed_state(status, index));
                }
            }
        }
        let state = |device| confirmed.get(device).copied().unwrap_or(ConfigState::WaitsForGateway);
        wanted.devices.keys().map(state).collect()
    }

    /// Applies a record. Returns the gateways to look at again, and the number of devices that have changed.
    pub fn apply(&mut self, record: &ConfigsRecord) -> Result<(Vec<String>, usize), ConfigsError> {
        let Effect { sets, changed, bytes } = self.effect_of(record)?;
        self.last_record = Some(record.id);
        self.bytes = bytes;
        let gateways = sets.keys().cloned().collect();
        for (gateway, assigned) in sets {
            if assigned.devices.is_empty() {
                self.gateways.remove(&gateway);
                continue;
            }
            let sets = self.gateways.entry(gateway).or_default();
            sets.push_front(Arc::new(assigned));
            sets.truncate(1 + EARLIER_MAX);
        }
        Ok((gateways, changed))
    }

    pub fn effect_of(&self, record: &ConfigsRecord) -> Result<Effect, ConfigsError> {
        let mut effect = Effect { bytes: self.bytes, ..Effect::default() };
        match &record.change {
            ConfigsChange::Set { devices, content } => {
                content.check()?;
                let setting = Setting::new(content, &record.by, record.at_ms);
                for (gateway, names) in devices {
                    let old = self.of(gateway);
                    let mut new = old.devices.clone();
                    for device in names.iter().filter(|device| !old.has(device, &setting)) {
                        check_device(device).map_err(ConfigError::from)?;
                        new.insert(device.as_str().into(), setting.clone());
                    }
                    effect.replace(gateway, &old, Assigned::new(new))?;
                }
            }
            ConfigsChange::Unset { devices } => {
                for (gateway, names) in devices {
                    let old = self.of(gateway);
                    let mut new = old.devices.clone();
                    new.retain(|device, _| !names.contains(&**device));
                    effect.replace(gateway, &old, Assigned::new(new))?;
                }
            }
            ConfigsChange::Forget { gateway } => effect.replace(gateway, &self.of(gateway), Assigned::default())?,
        }
        Ok(effect)
    }
}

impl Effect {
    fn replace(&mut self, gateway: &str, old: &Assigned, new: Assigned) -> Result<(), ConfigsError> {
        if new.devices.len() > DEVICES_MAX {
            return Err(ConfigError::TooManyDevices(new.devices.len()).into());
        }
        if new.bytes > SET_BYTES_MAX {
            return Err(ConfigsError::SetTooLarge { gateway: gateway.to_owned(), bytes: new.bytes });
        }
        self.bytes = self.bytes + new.bytes - old.bytes;
        if self.bytes > BYTES_MAX {
            return Err(ConfigsError::TooLarge(self.bytes));
        }
        let changed = new.differences(old);
        if changed > 0 {
            self.changed += changed;
            self.sets.insert(gateway.to_owned(), new);
        }
        Ok(())
    }
}

fn confirmed_state(status: &SetStatus, index: usize) -> ConfigState {
    if status.refused.contains(index) {
        ConfigState::Refused
    } else if status.unfetched.contains(index) {
        ConfigState::WaitsForDevice
    } else {
        ConfigState::Fetched
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn set(state: &mut DeviceConfigs, at_ms: i64, names: &[String], data: &[u8]) -> Result<usize, ConfigsError> {
        let content = Content { content_type: "text/\"plain\"".into(), data: data.into() };
        let change =
            ConfigsChange::Set { devices: [("g".to_owned(), names.iter().cloned().collect())].into(), content };
        state.apply(&ConfigsRecord { id: 1, by: "anna".into(), at_ms, change }).map(|(_, changed)| changed)
    }

    #[test]
    fn fullest_set_fits_its_limit_and_a_larger_one_is_refused_whole() {
        let mut state = DeviceConfigs::default();
        let names: Vec<String> = (0..=DEVICES_MAX).map(|n| format!("\"{n}\"")).collect();
        assert_eq!(set(&mut state, 1, &names, b"a"), Err(ConfigError::TooManyDevices(DEVICES_MAX + 1).into()));
        assert_eq!(set(&mut state, 2, &names[1..], b"a"), Ok(DEVICES_MAX));
        assert_eq!(set(&mut state, 3, &names[1..], b"a"), Ok(0));
        let refusal = (1..=255).find_map(|n| set(&mut state, 4, &names[n..=n], &[n as u8; 20_000]).err());
        assert_matches!(refusal, Some(ConfigsError::SetTooLarge { .. }));
        let json = serde_json::to_vec(&state.of("g").to_set().groups).unwrap();
        assert!((SET_BYTES_MAX - 30_000..=state.of("g").bytes).contains(&json.len()), "{}", json.len());
    }
}
