//! The settings that a gateway got by joining a fleet. They fill the keys that the local configuration leaves unset.
//!
//! They are the member `settings` of the membership file in the data directory, which `tidegate_membership` writes. The
//! service owns that directory, and root's commands read it too. So no link is followed, and no setting is a path.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::edge::Downlink;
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
    /// Whether the gateway may deliver: it has joined, or goes on as it did on its own. If not, it only buffers.
    pub is_admitted: bool,
    /// The secrets that tag batches in hexadecimal, by the gateway's current and former names.
    pub tag_secrets: BTreeMap<String, String>,
    /// Changes whenever the cloud replaces all tag secrets.
    pub tag_generation: String,
    pub pulsar: Vec<String>,
    pub tenant: String,
    pub cluster: String,
    pub standby: Vec<String>,
    pub shard: u16,
    /// The value of `uplink.retry_min` in milliseconds, or 0.
    pub retry_min_ms: u64,
    pub has_token: bool,
    pub root_keys: Vec<String>,
    pub artifact_keys: Vec<String>,
    pub controller_keys: Vec<String>,
    pub release_keys: Vec<String>,
    /// The IDs of the keys that the trust bundle revokes.
    pub revoked: Vec<String>,
    /// The digests of the manifests that it keeps valid.
    pub kept_manifests: Vec<String>,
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
        super::gateway_name(&settings.gateway).is_ok().then_some(settings)
    }

    /// Returns whether `other` has the same name and key, and keeps the tag secrets of former names valid. A running
    /// gateway cannot change them, because the outbox renames events only at its start.
    pub fn has_identity_of(&self, other: &Self) -> bool {
        let loses_former_names = self.tag_secrets.len() > 1 && self.tag_generation != other.tag_generation;
        (&self.gateway, &self.key) == (&other.gateway, &other.key) && !loses_former_names
    }

    /// Returns whether the cloud has granted credentials. Only then does the gateway report and take instructions.
    pub fn is_managed(&self) -> bool {
        !self.tag_secrets.is_empty()
    }

    /// Makes `downlink` trust the signing keys of the trust bundle.
    pub(super) fn add_keys_to(&self, downlink: &mut Downlink) {
        downlink.root_keys.clone_from(&self.root_keys);
        downlink.artifact_keys.clone_from(&self.artifact_keys);
        downlink.controller_keys.clone_from(&self.controller_keys);
        downlink.release_keys.clone_from(&self.release_keys);
        downlink.revoked.clone_from(&self.revoked);
        downlink.kept_manifests.clone_from(&self.kept_manifests);
        downlink.epoch = self.epoch;
        downlink.bundle_version.clone_from(&self.bundle_version);
    }

    /// Returns the value for a section and key in the syntax of a variable.
    pub(super) fn value(&self, data_dir: &Path, key: (&str, &str)) -> Option<String> {
        let file = |name| data_dir.join(name).display().to_string();
        let text = match key {
            ("uplink", "pulsar") => self.pulsar.join(","),
            ("uplink", "tenant") => self.tenant.clone(),
            ("uplink", "cluster") => self.cluster.clone(),
            ("uplink", "standby") => self.standby.join(","),
            ("uplink", "retry_min") if self.retry_min_ms > 0 => format!("{}ms", self.retry_min_ms),
            ("uplink", "token_file") if self.has_token => file(TOKEN_FILE),
            ("uplink", "ca_file") if !self.broker_cas.is_empty() => file(CA_FILE),
            ("downlink", "upgrades") if !data_dir.join(NO_UPGRADES_FILE).exists() => true.to_string(),
            _ => return None,
        };
        (!text.is_empty()).then_some(text)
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
/// The error is [`FormatError::Damaged`] only if no copy has another fault, because such a copy may be intact.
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

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::document::Document;
    use crate::overlay::PushedDocument;
    use crate::{Env, LocalConfig};

    fn joined() -> Joined {
        Joined {
            gateway: "press-7".to_owned(),
            is_admitted: true,
            pulsar: vec!["pulsar+ssl://fleet:443".to_owned()],
            tenant: "plant".to_owned(),
            has_token: true,
            broker_cas: vec!["00".to_owned()],
            ..Joined::default()
        }
    }

    fn save(dir: &Path, name: &str, joined: &Joined) {
        FORMAT.write(&dir.join(name), &serde_json::json!({ "settings": joined })).unwrap();
    }

    fn load(dir: &Path, text: &str) -> LocalConfig {
        let env = Env::of([("TIDEGATE_GATEWAY_DATA_DIR", dir)]).on_host("raspberrypi");
        LocalConfig::of(Document::new("edge.toml", text.to_owned()), env).unwrap()
    }

    #[test]
    fn joined_settings_fill_unset_keys_and_override_only_name_and_token() {
        let dir = tempfile::tempdir().unwrap();
        save(dir.path(), FILES[0], &joined());
        let plain = load(dir.path(), "");
        let (gateway, uplink) = (&plain.config().gateway, &plain.config().uplink);
        assert_eq!((&*gateway.id, &*uplink.tenant, &uplink.pulsar), ("press-7", "plant", &joined().pulsar));
        assert_eq!(uplink.token_file, Some(dir.path().join(TOKEN_FILE)));
        assert_eq!(plain.warnings(), [], "a missing token or CA file is left to the renewal");
        let own = load(dir.path(), "[gateway]\nid = \"mine\"\n[uplink]\ntenant = \"own\"\ntoken = \"t\"");
        let (gateway, uplink) = (&own.config().gateway, &own.config().uplink);
        assert_eq!((&*gateway.id, &*uplink.tenant, &uplink.token), ("press-7", "own", &None));
        assert_eq!(uplink.token_file, Some(dir.path().join(TOKEN_FILE)));
        assert_eq!(own.names().configured.as_deref(), Some("mine"));
    }

    #[test]
    fn pushed_document_cannot_send_the_joined_token_elsewhere() {
        let dir = tempfile::tempdir().unwrap();
        save(dir.path(), FILES[0], &joined());
        let push = |text| load(dir.path(), "").with(PushedDocument { name: "p", text });
        assert_eq!(push("uplink.batch_events = 7").unwrap().config.uplink.pulsar, joined().pulsar);
        for text in [
            "uplink.pulsar = [\"pulsar+ssl://other\"]",
            "uplink = { pulsar = [\"pulsar+ssl://other\"], token = \"t\" }",
            "uplink = { pulsar = [\"pulsar+ssl://other\"], token_file = \"/t\" }",
        ] {
            let refused = push(text).unwrap_err().to_string();
            assert!(refused.contains("would receive the gateway's secret in uplink.token_file"), "{refused}");
        }
    }

    #[test]
    fn gateway_that_is_not_admitted_has_no_uplink() {
        let dir = tempfile::tempdir().unwrap();
        save(dir.path(), FILES[0], &Joined { is_admitted: false, ..joined() });
        assert_eq!(load(dir.path(), "uplink.pulsar = [\"pulsar://own\"]").config().uplink.pulsar, [""; 0]);
    }

    #[test]
    fn membership_file_is_read_from_its_copy_but_never_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        save(dir.path(), FILES[1], &joined());
        let text = fs::read_to_string(dir.path().join(FILES[1])).unwrap();
        fs::write(dir.path().join(FILES[0]), text.replace("press-7", "press-8")).unwrap();
        assert_eq!(load(dir.path(), "").config().gateway.id, "press-7");
        fs::rename(dir.path().join(FILES[1]), dir.path().join("other")).unwrap();
        std::os::unix::fs::symlink("other", dir.path().join(FILES[1])).unwrap();
        assert_eq!(load(dir.path(), "").config().joined, None);
    }

    #[test]
    fn invalid_joined_setting_fails_the_check_but_not_the_start() {
        let (dir, wrong) = (tempfile::tempdir().unwrap(), Joined { pulsar: vec!["http://x".to_owned()], ..joined() });
        assert_eq!(joined().check(), Ok(()));
        assert!(wrong.check().unwrap_err().starts_with("uplink.pulsar"));
        save(dir.path(), FILES[0], &wrong);
        assert_eq!(load(dir.path(), "").warnings().len(), 1);
    }
}
