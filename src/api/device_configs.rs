//! The configurations that operators set for devices, and who has fetched them: `/v1/device-configs`. `[pure]`

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use tidegate_fleet::artifact::Sha256Digest;
use tidegate_fleet::device_configs::Content;

/// The names of devices, by their gateway.
pub type Devices = BTreeMap<String, BTreeSet<String>>;

/// Request of `POST /v1/device-configs`. Repeating it has no further effect.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SetConfigRequest {
    /// The names of the devices, by their gateway.
    pub devices: Devices,
    pub content: Content,
}

/// Request of `POST /v1/device-configs/unset`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct UnsetConfigRequest {
    /// The names of the devices, by their gateway.
    pub devices: Devices,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ChangedConfigs {
    /// Number of devices that had another configuration before.
    pub changed: usize,
    /// The gateways that do not get the change, because they have configurations that this cloud does not know.
    pub ahead: Vec<String>,
}

/// One gateway in the response of `GET /v1/device-configs`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "GatewayDeviceConfigs"))]
pub struct GatewayConfigsView {
    pub gateway: String,
    /// Whether the gateway is online.
    pub present: bool,
    /// Time of the heartbeat from which the states are, or null if none is known.
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub heartbeat_at: Option<String>,
    pub devices: Vec<DeviceConfigView>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "DeviceConfig"))]
pub struct DeviceConfigView {
    pub device: String,
    /// The hash of the configuration's bytes.
    pub sha256: Sha256Digest,
    pub bytes: usize,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub changed_at: String,
    pub changed_by: String,
    pub state: ConfigState,
}

/// How far a device's configuration has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "DeviceConfigState"))]
#[serde(rename_all = "kebab-case")]
pub enum ConfigState {
    /// The device has got it over HTTP or MQTT.
    Fetched,
    /// It is on the gateway's disk.
    WaitsForDevice,
    /// The gateway has not confirmed it.
    WaitsForGateway,
    /// The gateway polls this device over Modbus, or has no room within `commands.max_bytes`.
    Refused,
}
