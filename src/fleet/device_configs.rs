//! The configurations that the center has set for the devices of one gateway, and the gateway's report on them.
//! `[pure]`
//!
//! The cloud sends a gateway its whole *set* as one part. Both then know the devices, so the heartbeat
//! needs only one bit for each, in the order of their names.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::artifact::json;
use crate::artifact::request::ANSWER_BYTES_MAX;
use crate::names::{NameError, check_content_type, check_device};

/// Maximum number of devices in one gateway's set. Their bits take up to 512 bytes of a heartbeat.
pub const DEVICES_MAX: usize = 4096;
/// Maximum size of one configuration. Every gateway takes this much, whatever its `commands.max_bytes`.
pub const CONTENT_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a set's groups as JSON. The set fits one request, and one answer.
pub const SET_BYTES_MAX: usize = ANSWER_BYTES_MAX - (12 << 10);

/// The configuration of a device. Tidegate does not look into it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "DeviceConfigContent"))]
#[serde(deny_unknown_fields)]
pub struct Content {
    pub content_type: String,
    #[serde(rename = "data_base64", with = "json::base64")]
    #[cfg_attr(feature = "testing", schemars(with = "String"))]
    pub data: Vec<u8>,
}

/// The devices that have the same configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigGroup {
    pub content: Content,
    pub devices: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigSet {
    pub groups: Vec<ConfigGroup>,
}

/// A heartbeat's report on the devices of the set that the gateway's stamp names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "DeviceConfigsStatus"))]
#[serde(default)]
pub struct SetStatus {
    /// The devices that have not fetched their configuration.
    #[serde(skip_serializing_if = "DeviceBits::is_empty")]
    #[cfg_attr(feature = "testing", schemars(with = "String"))]
    pub unfetched: DeviceBits,
    /// The devices for which the gateway cannot hold a configuration.
    #[serde(skip_serializing_if = "DeviceBits::is_empty")]
    #[cfg_attr(feature = "testing", schemars(with = "String"))]
    pub refused: DeviceBits,
}

/// Some devices of a set, by their index in [`ConfigSet::by_device`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceBits(#[serde(with = "json::base64")] Vec<u8>);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("the configuration has {0} bytes; send 1 to {CONTENT_BYTES_MAX}")]
    Size(usize),
    #[error("{0} devices of one gateway would have a configuration, and the limit is {DEVICES_MAX}; unset unused ones")]
    TooManyDevices(usize),
}

impl Content {
    pub fn check(&self) -> Result<(), ConfigError> {
        if !(1..=CONTENT_BYTES_MAX).contains(&self.data.len()) {
            return Err(ConfigError::Size(self.data.len()));
        }
        Ok(check_content_type(&self.content_type)?)
    }
}

impl ConfigSet {
    pub fn by_device(&self) -> BTreeMap<&str, &Content> {
        let mut devices = BTreeMap::new();
        for group in &self.groups {
            devices.extend(group.devices.iter().map(|device| (device.as_str(), &group.content)));
        }
        devices
    }

    pub fn check(&self) -> Result<(), ConfigError> {
        let count = self.groups.iter().map(|group| group.devices.len()).sum();
        if count > DEVICES_MAX {
            return Err(ConfigError::TooManyDevices(count));
        }
        for group in &self.groups {
            group.content.check()?;
            group.devices.iter().try_for_each(|device| check_device(device))?;
        }
        Ok(())
    }
}

impl SetStatus {
    /// Drops the bits that no set can have.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        for DeviceBits(bytes) in [&mut self.unfetched, &mut self.refused] {
            bytes.truncate(DEVICES_MAX / 8);
            bytes.shrink_to_fit();
        }
        self
    }

    /// Estimates the size in memory or as JSON, in bytes.
    pub fn bytes(&self) -> usize {
        128 + 2 * (self.unfetched.0.len() + self.refused.0.len())
    }
}

impl DeviceBits {
    pub fn insert(&mut self, index: usize) {
        self.0.resize(self.0.len().max(index / 8 + 1), 0);
        self.0[index / 8] |= 1 << (index % 8);
    }

    pub fn contains(&self, index: usize) -> bool {
        self.0.get(index / 8).is_some_and(|byte| byte & (1 << (index % 8)) != 0)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
