//! The device list of a gateway or group, which the cloud stores and this machine signs.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::print_note;
use crate::shared::cloud_client::{CloudAddressArgs, CloudArgs, CloudClient, encode};
use crate::shared::error::CliError;
use crate::shared::server_files::ARTIFACT_KEY;
use crate::shared::text::text;
use tidegate_config::gateway_name;
use tidegate_fleet::artifact::device_list::{ListOwner, ListVersion};
use tidegate_fleet::artifact::{DeviceList, Envelope, PayloadKind, PublicKey, TrustStore};
use tidegate_fleet::assignment_number::NEW_EPOCH;

/// Time for which `--wait` waits for the gateways that are online.
const WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(clap::Args, Clone, Debug)]
pub struct CentralArgs {
    /// Use this gateway's list in the cloud
    #[arg(long, value_parser = gateway_name, conflicts_with_all = ["group", "file"])]
    gateway: Option<String>,
    /// Use this group's list in the cloud, which its future gateways get too
    #[arg(long, value_parser = gateway_name, conflicts_with = "file")]
    group: Option<String>,
    /// File with the artifact key that signs the list [default: the one from `tidegate init`, if it is on this machine]
    #[arg(long, value_name = "FILE")]
    sign: Option<PathBuf>,
    /// Public key of a colleague who has signed the list last; can be repeated
    #[arg(long, value_name = "PUBLIC KEY", value_parser = PublicKey::parse)]
    trust: Vec<PublicKey>,
    /// Wait until the gateways that are online have the list
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    at: CloudAddressArgs,
}

#[derive(Clone)]
pub struct CentralList {
    owner: ListOwner,
    args: CentralArgs,
    at: CloudArgs,
    cloud: CloudClient,
}

impl CentralArgs {
    /// Returns the list that the options name, if they name one.
    pub fn list(&self, config: Option<&Path>) -> Result<Option<CentralList>, CliError> {
        let owner = self.gateway.clone().map(ListOwner::Gateway).or(self.group.clone().map(ListOwner::Group));
        let (Some(owner), at) = (owner, self.at.with(config)) else { return Ok(None) };
        Ok(Some(CentralList { owner, args: self.clone(), cloud: at.client()?, at }))
    }
}

impl fmt::Display for CentralList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the list of {}", self.owner)
    }
}

impl CentralList {
    /// Returns this list, and before it those of a gateway's groups.
    pub fn with_groups(self) -> Result<Vec<Self>, CliError> {
        let gateways = if matches!(self.owner, ListOwner::Gateway(_)) { self.gateways()? } else { Vec::new() };
        let groups = gateways
            .iter()
            .flat_map(|gateway| gateway["groups"].as_array().into_iter().flatten())
            .filter_map(Value::as_str);
        let owners = groups.map(|group| ListOwner::Group(group.to_owned())).chain([self.owner.clone()]);
        Ok(owners.map(|owner| Self { owner, ..self.clone() }).collect())
    }

    /// Returns all lists that this list's gateways have.
    pub fn related(&self) -> Result<Vec<Self>, CliError> {
        let gateways = self.gateways()?;
        let of_gateway = |gateway: &Value| {
            gateway["health"]["device_lists"]
                .as_object()
                .into_iter()
                .flatten()
                .map(|(owner, _)| owner.clone())
                .collect::<Vec<_>>()
        };
        let owners: BTreeSet<String> = gateways.iter().flat_map(of_gateway).collect();
        Ok(owners.into_iter().flat_map(ListOwner::try_from).map(|owner| Self { owner, ..self.clone() }).collect())
    }

    /// Returns the devices without verifying who has signed them.
    pub fn read(&self) -> Result<String, CliError> {
        Ok(self.fetch()?.as_ref().and_then(unverified).map(|list| list.devices).unwrap_or_default())
    }

    /// Signs and stores what `change` makes of the list. The cloud cannot slip a device into what gets signed.
    pub fn edit(&self, change: impl FnOnce(&str) -> Result<String, CliError>) -> Result<(), CliError> {
        let key = self.at.signing_key(self.args.sign.as_deref(), ARTIFACT_KEY)?;
        let trust = TrustStore::of_artifact_keys(self.args.trust.iter().chain([key.public()]).cloned().collect());
        let verify = |envelope| {
            let list = trust.verify(envelope, PayloadKind::DeviceList).and_then(|verified| DeviceList::of(&verified));
            list.ok().filter(|list| list.owner == self.owner).ok_or_else(|| {
                CliError::usage(format!(
                    "{self} is not signed by your key; after a rotation, pass the new key with --sign, and if a \
                     colleague has changed the list, pass their public key with --trust"
                ))
            })
        };
        let old = self.fetch()?.map(verify).transpose()?.unwrap_or_else(|| DeviceList::empty(self.owner.clone()));
        let epoch = self.cloud.get("/v1/status")?["control"]["bundle_epoch"].as_u64().unwrap_or(0);
        let is_replaced = |gateway: &Value| {
            self.is_unknown_on(gateway) && self.version_on(gateway).is_some_and(|has| has.epoch < epoch)
        };
        let replaced = names(&self.gateways()?, is_replaced);
        let list = DeviceList { devices: change(&old.devices)?, ..old.next(epoch) };
        self.cloud.post("/v1/device-lists", &list.to_envelope().signed_by(&key).encode())?;
        if !replaced.is_empty() {
            print_note(&format!(
                "this replaces a list on {replaced} that the cloud does not know; check `tidegate devices list`, and \
                 repeat the changes that were lost"
            ));
        }
        Ok(())
    }

    /// Says which gateways do not have the newest list yet, after waiting for them if that is wanted.
    pub fn report_delivery(&self) -> Result<(), CliError> {
        let Some(list) = self.fetch()?.as_ref().and_then(unverified) else { return Ok(()) };
        let version = list.list_version();
        // A later change that the cloud knows includes this one.
        let has_it = |has: ListVersion| has.number() >= version.number();
        let is_late = |gateway: &Value| {
            gateway["present"] == true && !self.is_unknown_on(gateway) && !self.version_on(gateway).is_some_and(has_it)
        };
        let started = Instant::now();
        let (gateways, late) = loop {
            let gateways = self.gateways()?;
            let late = names(&gateways, is_late);
            if late.is_empty() || !self.args.wait || started.elapsed() > WAIT_MAX {
                break (gateways, late);
            }
            std::thread::sleep(POLL_INTERVAL);
        };
        let notes = [
            (names(&gateways, |gateway| gateway["present"] != true), "offline, and get the list when they return"),
            (
                names(&gateways, |gateway| gateway["health"]["is_open"] == true),
                "open to clients without a credential; push identity.mode = \"required\"",
            ),
        ];
        for (names, what) in notes.iter().filter(|(names, _)| !names.is_empty()) {
            print_note(&format!("these gateways are {what}: {names}"));
        }
        let ahead = names(&gateways, |gateway| self.is_unknown_on(gateway));
        if !ahead.is_empty() {
            let problem = format!(
                "the change does not reach {ahead}, whose list the cloud does not know; after a restore or a stolen \
                 key, {NEW_EPOCH}, and then repeat this change and those that were lost"
            );
            if self.args.wait {
                return Err(CliError::temporary(problem));
            }
            print_note(&problem);
        }
        if self.args.wait && !late.is_empty() {
            return Err(CliError::temporary(format!(
                "{late} did not confirm the list; `tidegate gateways logs NAME` says why"
            )));
        }
        Ok(())
    }

    fn fetch(&self) -> Result<Option<Envelope>, CliError> {
        let found = self.cloud.find(&format!("/v1/device-lists/{}", encode(&self.owner.to_string())))?;
        found.map(|json| Envelope::decode(json.to_string().as_bytes()).map_err(CliError::usage)).transpose()
    }

    fn gateways(&self) -> Result<Vec<Value>, CliError> {
        match &self.owner {
            ListOwner::Gateway(gateway) => self.cloud.gateways(std::slice::from_ref(gateway), &[], false),
            ListOwner::Group(group) => self.cloud.gateways(&[], std::slice::from_ref(group), false),
        }
    }

    fn version_on(&self, gateway: &Value) -> Option<ListVersion> {
        serde_json::from_value(gateway["health"]["device_lists"][self.owner.to_string()].clone()).ok()
    }

    fn is_unknown_on(&self, gateway: &Value) -> bool {
        gateway["unknown_device_lists"].as_array().is_some_and(|owners| owners.contains(&self.owner.to_string().into()))
    }
}

fn unverified(envelope: &Envelope) -> Option<DeviceList> {
    serde_json::from_slice(envelope.unverified_payload()).ok()
}

fn names(gateways: &[Value], which: impl Fn(&Value) -> bool) -> String {
    gateways
        .iter()
        .filter(|gateway| which(gateway))
        .map(|gateway| text(gateway, "gateway"))
        .collect::<Vec<_>>()
        .join(", ")
}
