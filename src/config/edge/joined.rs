//! The settings that a gateway got by joining a fleet. They fill the keys that the local configuration leaves unset.
//!
//! `tidegate_membership` saves them in the membership file in the data directory, as its field `settings`.
//!
//! The service's user can write to that directory, and commands that run as root read it. The service must not be able
//! to lead root to other files. So no symbolic link is followed, and no setting is a path.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Downlink, Uplink};
use crate::syntax::names::gateway_name;
use crate::syntax::reader::{Fallbacks, KeyPath};
use tidegate_common::sys::state_file::{FormatError, ReadError, StateFormat};

/// The two copies of the membership file.
pub const FILES: [&str; 2] = ["membership", "membership.copy"];

/// The files in the data directory that stand in for `uplink.token_file` and `uplink.ca_file`.
pub const TOKEN_FILE: &str = "broker.token";
pub const CA_FILE: &str = "broker-ca.pem";
/// The empty file that `tidegate join --no-upgrades` leaves in the data directory.
pub const NO_UPGRADES_FILE: &str = "no-upgrades";

/// The format of [`FILES`]. The size is enough for the largest trust bundle in both its signed and its parsed form.
pub const FORMAT: StateFormat = StateFormat::new("membership", 1, 512 << 10);

/// The settings of a gateway that has joined, or is about to.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Joined {
    /// The gateway's name, which also overrides a local `gateway.id`.
    pub gateway: String,
    /// The gateway key in PEM format.
    pub key: String,
    /// Whether the gateway may deliver events, instead of only buffering them. It is true once the gateway has joined.
    /// For a gateway that used to run on its own, it is also true while no request to join is open.
    pub is_admitted: bool,
    /// The secrets with which the gateway tags its batches, in hexadecimal. There is one for its current name, and one
    /// for each former name under which events may still be buffered.
    pub tag_secrets: BTreeMap<String, String>,
    /// Former IDs that a restored cloud does not know. Their events are delivered again, under the current ID.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub forgotten_ids: BTreeSet<String>,
    /// Changes whenever the cloud replaces all tag secrets.
    pub tag_generation: String,
    /// This field and the next three are the values for the keys of `[uplink]` with the same names. Empty means unset.
    pub pulsar: Vec<String>,
    pub tenant: String,
    pub cluster: String,
    pub standby: Vec<String>,
    /// The group of gateways whose Pulsar namespace has this gateway's inbox and commands.
    pub shard: u16,
    /// The time in milliseconds over which the gateway spreads its reconnects, or 0.
    pub retry_min_ms: u64,
    /// Whether `uplink.profile` is "metered".
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_metered: bool,
    /// Whether the gateway logs in to the broker with the token in [`TOKEN_FILE`].
    pub has_token: bool,
    /// The public keys of the trust bundle, by role.
    pub root_keys: Vec<String>,
    pub artifact_keys: Vec<String>,
    pub controller_keys: Vec<String>,
    pub release_keys: Vec<String>,
    /// The IDs of the keys that the trust bundle revokes.
    pub revoked: Vec<String>,
    /// The digests of the manifests of models and releases that stay valid although their key was rotated.
    pub kept_manifests: Vec<String>,
    /// The generation of version numbers that the trust bundle has started.
    pub epoch: u64,
    /// The version of the trust bundle, once there is one.
    pub bundle_version: Option<String>,
    /// The fingerprints of the CAs in [`CA_FILE`]. When they change, the connections that they vouched for must end.
    pub broker_cas: Vec<String>,
}

/// The names that the local configuration suggests for a gateway that joins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalNames {
    /// `gateway.id`, if it is set.
    pub configured: Option<String>,
    /// The host name as a gateway name.
    pub host: Option<String>,
    /// Whether many machines have that host name.
    pub is_host_common: bool,
}

impl Joined {
    /// Reads the settings in `data_dir`. Returns `None` if there are none, or if they cannot be read.
    pub fn read(data_dir: &Path) -> Option<Self> {
        #[derive(Deserialize)]
        struct File {
            settings: Joined,
        }
        let File { settings } = read_file(data_dir).ok()??;
        if gateway_name(&settings.gateway).is_err() {
            return None;
        }
        Some(settings)
    }

    /// Returns whether a gateway that runs with these settings can switch to `other` without a restart.
    ///
    /// The name and the key must be the same, and the tag secrets of former names must stay valid. Otherwise buffered
    /// events may need another name, and the outbox renames events only at its start.
    pub fn has_identity_of(&self, other: &Self) -> bool {
        let has_former_names = self.tag_secrets.len() > 1;
        let loses_former_names = has_former_names && self.tag_generation != other.tag_generation;
        self.gateway == other.gateway
            && self.key == other.key
            && !loses_former_names
            && other.forgotten_ids.is_subset(&self.forgotten_ids)
    }

    /// Returns whether the cloud has granted credentials. Only then does the gateway report and take instructions.
    pub fn is_managed(&self) -> bool {
        !self.tag_secrets.is_empty()
    }

    /// Makes `downlink` trust the signing keys of the trust bundle.
    pub(crate) fn add_keys_to(&self, downlink: &mut Downlink) {
        downlink.root_keys.clone_from(&self.root_keys);
        downlink.artifact_keys.clone_from(&self.artifact_keys);
        downlink.controller_keys.clone_from(&self.controller_keys);
        downlink.release_keys.clone_from(&self.release_keys);
        downlink.revoked.clone_from(&self.revoked);
        downlink.kept_manifests.clone_from(&self.kept_manifests);
        downlink.epoch = self.epoch;
        downlink.bundle_version.clone_from(&self.bundle_version);
    }

    /// Returns the values of the keys that joining fills.
    pub(crate) fn fallbacks(&self, data_dir: &Path) -> Fallbacks {
        let uplink = KeyPath::of::<Uplink>;
        let file = |name| data_dir.join(name).display().to_string();
        let mut values = BTreeMap::from([
            (uplink("pulsar"), self.pulsar.join(",")),
            (uplink("tenant"), self.tenant.clone()),
            (uplink("cluster"), self.cluster.clone()),
            (uplink("standby"), self.standby.join(",")),
        ]);
        values.retain(|_, text| !text.is_empty());
        if self.is_metered {
            values.insert(uplink("profile"), "metered".to_owned());
        }
        if !self.broker_cas.is_empty() {
            values.insert(uplink("ca_file"), file(CA_FILE));
        }
        if !data_dir.join(NO_UPGRADES_FILE).exists() {
            values.insert(KeyPath::of::<Downlink>("upgrades"), true.to_string());
        }
        let mut replaced = Vec::new();
        if self.has_token {
            values.insert(uplink("token_file"), file(TOKEN_FILE));
            // Ignore any local token: the broker accepts a joined gateway only with the role in the token from joining.
            replaced = vec![uplink("token"), uplink("token_file")];
        }
        Fallbacks { values, replaced }
    }
}

/// Omits the secrets.
impl fmt::Debug for Joined {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Joined").field("gateway", &self.gateway).finish_non_exhaustive()
    }
}

/// Reads the first intact copy of the membership file. Returns `None` if neither exists.
///
/// If both copies fail, [`FormatError::Damaged`] gives way to any other error. A copy that merely cannot be read now
/// may still be intact.
pub fn read_file<T: DeserializeOwned>(data_dir: &Path) -> Result<Option<T>, ReadError> {
    let mut failure = None;
    for name in FILES {
        match FORMAT.read(&data_dir.join(name)) {
            Ok(Some(content)) => return Ok(Some(content)),
            Ok(None) => {}
            Err(ReadError::Format(FormatError::Damaged)) if failure.is_some() => {}
            Err(error) => failure = Some(error),
        }
    }
    failure.map_or(Ok(None), Err)
}
