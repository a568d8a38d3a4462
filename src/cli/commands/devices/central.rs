//! The device list of a gateway or group, which the cloud stores and this machine signs.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::print_note;
use crate::client::cloud::{CloudAddressArgs, CloudArgs, CloudClient};
use crate::client::devices;
use crate::credentials::server_files::ARTIFACT_KEY;
use crate::terminal::error::{CliError, EXIT_TEMPORARY};
use crate::terminal::output::{confirm, print_error};
use tidegate_api::documents::StoredDeviceList;
use tidegate_api::gateways::{GatewayView, PartState};
use tidegate_api::members::Standing;
use tidegate_api::requests::{GatewayActionRequest, SentCommand};
use tidegate_api::routes::Operation;
use tidegate_api::rules::{CoverageView, WatchView};
use tidegate_api::status::Status;
use tidegate_common::event::pattern::matches;
use tidegate_common::sys::random;
use tidegate_config::gateway_name;
use tidegate_fleet::artifact::device_list::ListOwner;
use tidegate_fleet::artifact::{Action, DeviceList, Envelope, PayloadKind, PublicKey, SecretKey, TrustStore};
use tidegate_fleet::assignment_number::NEW_EPOCH;
use tidegate_fleet::parts::Part;

/// Time for which `--wait` waits for the gateways that are online.
const WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Of several simultaneous edits of a list, one succeeds in each round. A random pause keeps the others apart.
const EDIT_ATTEMPTS_MAX: usize = 30;
const EDIT_PAUSE_MS_MAX: u64 = 300;
/// Time for which the removal of a device waits for a gateway that is offline. The cloud allows no longer one.
const FORGET_EXPIRES_IN: &str = "365d";
/// Maximum number of watches that the question about a removal lists.
const LOSSES_SHOWN: usize = 50;

#[derive(clap::Args, Clone, Debug)]
pub struct CentralArgs {
    /// Use this gateway's list on the server
    #[arg(long, conflicts_with_all = ["group", "file"])]
    gateway: Option<String>,
    /// Use this group's list on the server, which its future gateways get too
    #[arg(long, value_parser = gateway_name, conflicts_with = "file")]
    group: Option<String>,
    /// File with the artifact key that signs the list [default: the login's, or that of `tidegate init`]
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
    /// The name and ID of the gateway that the options name, if the two differ.
    pub renamed_gateway: Option<String>,
    args: CentralArgs,
    at: CloudArgs,
    cloud: CloudClient,
}

impl CentralArgs {
    /// Returns the options that name the list of `gateway`, and wait for its delivery.
    #[cfg(feature = "cloud")]
    pub fn waiting_for(gateway: &str, sign: Option<PathBuf>, trust: Vec<PublicKey>, at: CloudAddressArgs) -> Self {
        Self { gateway: Some(gateway.to_owned()), group: None, sign, trust, wait: true, at }
    }

    /// Returns the list that the options name, if they name one.
    pub fn list(&self, config: Option<&Path>) -> Result<Option<CentralList>, CliError> {
        let at = self.at.with(config);
        let mut renamed_gateway = None;
        let owner = match (&self.gateway, &self.group) {
            (Some(name), _) => {
                let gateway = at.client()?.gateway(name)?;
                if gateway.gateway != *name || gateway.name != *name {
                    renamed_gateway = Some(gateway.name_and_id());
                }
                ListOwner::Gateway(gateway.gateway)
            }
            (None, Some(group)) => ListOwner::Group(group.clone()),
            (None, None) => return Ok(None),
        };
        Ok(Some(CentralList { owner, renamed_gateway, args: self.clone(), cloud: at.client()?, at }))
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
        let groups = gateways.into_iter().flat_map(|gateway| gateway.groups);
        let owners = groups.map(ListOwner::Group).chain([self.owner.clone()]);
        Ok(owners.map(|owner| Self { owner, ..self.clone() }).collect())
    }

    /// Returns all lists that this list's gateways have.
    pub fn related(&self) -> Result<Vec<Self>, CliError> {
        let mut owners = BTreeSet::new();
        for part in self.gateways()?.into_iter().flat_map(|gateway| gateway.parts.into_keys()) {
            if let Part::DeviceList(owner) = part {
                owners.insert(owner);
            }
        }
        Ok(owners.into_iter().map(|owner| Self { owner, ..self.clone() }).collect())
    }

    /// Returns the devices without verifying who has signed them.
    pub fn read(&self) -> Result<String, CliError> {
        Ok(self.fetch()?.as_ref().and_then(unverified).map(|list| list.devices).unwrap_or_default())
    }

    /// Signs and stores what `change` makes of the list. The cloud cannot slip a device into what gets signed.
    ///
    /// If somebody else changes the list meanwhile, `change` is called again with theirs.
    pub fn edit(&self, mut change: impl FnMut(&str) -> Result<String, CliError>) -> Result<(), CliError> {
        let key = self.at.signing_key(self.args.sign.as_deref(), ARTIFACT_KEY)?;
        let mut current = self.fetch()?;
        let mut signed = Vec::new();
        for _ in 0..EDIT_ATTEMPTS_MAX {
            let (new, replaced) = self.next_list(current.clone(), &key, &mut change)?;
            if let Err(error) = self.cloud.post_envelope::<StoredDeviceList>(Operation::StoreDeviceList, &new) {
                std::thread::sleep(Duration::from_millis(random::bits() % EDIT_PAUSE_MS_MAX));
                let before = std::mem::replace(&mut current, self.fetch()?);
                signed.extend(unverified(&new));
                // A server that hands our lists back could count an old list up to the present version.
                let is_ours = current.as_ref().and_then(unverified).is_some_and(|list| signed.contains(&list));
                // After a temporary error, the newer list may rest on this one.
                if error.code == EXIT_TEMPORARY || current == before || is_ours {
                    return Err(error);
                }
                continue;
            }
            if !replaced.is_empty() {
                print_note(&format!(
                    "this replaces a list on {replaced} that the server does not know; check `tidegate devices \
                     credentials`, and repeat the changes that were lost"
                ));
            }
            return Ok(());
        }
        Err(CliError::temporary(format!("others have changed {self} {EDIT_ATTEMPTS_MAX} times meanwhile; try again")))
    }

    /// Returns the signed list that follows `current`, and the gateways on which it replaces an unknown one.
    fn next_list(
        &self,
        current: Option<Envelope>,
        key: &SecretKey,
        change: impl FnOnce(&str) -> Result<String, CliError>,
    ) -> Result<(Envelope, String), CliError> {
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
        let old = current.map(verify).transpose()?.unwrap_or_else(|| DeviceList::empty(self.owner.clone()));
        let epoch = self.cloud.get::<Status>(Operation::GetStatus)?.control.bundle_epoch;
        let is_replaced = |gateway: &GatewayView| {
            self.is_unknown_on(gateway) && self.epoch_on(gateway).is_some_and(|has| has < epoch)
        };
        let replaced = names(&self.gateways()?, is_replaced);
        let list = DeviceList { devices: change(&old.devices)?, ..old.next(epoch) };
        Ok((list.to_envelope().signed_by(key), replaced))
    }

    /// Returns the number of this list's gateways' devices in history that match `pattern`, or `None` without history.
    pub fn count_matching(&self, pattern: &str) -> Result<Option<usize>, CliError> {
        let mut count = 0;
        for gateway in self.gateways()? {
            let Ok(names) = devices::names_at(&self.cloud, &gateway.gateway) else { return Ok(None) };
            count += names.iter().filter(|name| matches(pattern, name)).count();
        }
        Ok(Some(count))
    }

    /// Lists the watches that end with the devices that match `pattern`, and asks first unless `yes` is set.
    pub fn confirm_removal(&self, pattern: &str, yes: bool) -> Result<(), CliError> {
        let mut losses = self.watches_of(pattern)?;
        if losses.is_empty() {
            return Ok(());
        }
        if losses.len() > LOSSES_SHOWN {
            let more = losses.split_off(LOSSES_SHOWN).len();
            losses.push(format!("and {more} more"));
        }
        print_error(&format!("this change needs confirmation, because after it:\n  {}\n", losses.join("\n  ")));
        if yes || confirm("Make the change?")? {
            return Ok(());
        }
        Err(CliError::usage("nothing was removed or blocked; confirm it, or pass --yes"))
    }

    fn watches_of(&self, pattern: &str) -> Result<Vec<String>, CliError> {
        let gateways = self.gateways()?;
        let coverage: CoverageView = match gateways.as_slice() {
            [only] => self.cloud.get(Operation::GetCoverage.with("gateway", &only.gateway))?,
            _ => self.cloud.get(Operation::GetCoverage)?,
        };
        let mut lines = Vec::new();
        for WatchView { rule, is_local, gateway, device, .. } in &coverage.items {
            let Some(gateway) = gateways.iter().find(|known| known.gateway == *gateway) else { continue };
            // A local rule forgets a device only when that leaves the list.
            let is_removed = if *is_local { device == pattern } else { matches(pattern, device) };
            if is_removed && !device.is_empty() {
                lines.push(format!("the rule {rule} no longer watches {device} at {}", gateway.name));
            }
        }
        lines.dedup();
        if coverage.omitted > 0 || (pattern.contains('*') && self.count_matching(pattern)?.is_none()) {
            lines.push("devices that the server cannot list may lose their alerts".to_owned());
        }
        Ok(lines)
    }

    /// Tells this list's gateways to close the alerts of the devices that match the pattern `device`. The next event of
    /// one makes it watched again.
    pub fn forget_device(&self, device: &str) -> Result<(), CliError> {
        let action = Action::ForgetDevice { device: device.to_owned() };
        let request = GatewayActionRequest { action, expires_in: Some(FORGET_EXPIRES_IN.to_owned()) };
        for gateway in self.gateways()?.iter().filter(|gateway| gateway.standing == Standing::Joined) {
            self.cloud.post::<SentCommand>(Operation::SendRequest.at(&[&gateway.gateway]), &request)?;
        }
        Ok(())
    }

    /// Says which gateways do not have the newest list yet, after waiting for them if that is wanted.
    pub fn report_delivery(&self) -> Result<(), CliError> {
        if self.fetch()?.is_none() {
            return Ok(());
        }
        let is_late = |gateway: &GatewayView| {
            gateway.present && gateway.parts.get(&self.part()).is_none_or(|state| *state == PartState::Behind)
        };
        let started = Instant::now();
        let mut is_announced = false;
        let (gateways, late) = loop {
            let gateways = self.gateways()?;
            let late = names(&gateways, is_late);
            if late.is_empty() || !self.args.wait || started.elapsed() > WAIT_MAX {
                break (gateways, late);
            }
            if !std::mem::replace(&mut is_announced, true) {
                print_note(&format!(
                    "waiting up to {} s for these gateways to confirm the list: {late}",
                    WAIT_MAX.as_secs()
                ));
            }
            std::thread::sleep(POLL_INTERVAL);
        };
        let offline = names(&gateways, |gateway| !gateway.present);
        if !offline.is_empty() {
            print_note(&format!("these gateways are offline, and get the list when they return: {offline}"));
        }
        let open = names(&gateways, |gateway| gateway.health.as_ref().is_some_and(|health| health.is_open));
        if !open.is_empty() {
            print_note(&format!(
                "these gateways are open to clients without a credential; push identity.mode = \"required\": {open}"
            ));
        }
        let ahead = names(&gateways, |gateway| self.is_unknown_on(gateway));
        if !ahead.is_empty() {
            let problem = format!(
                "the change does not reach {ahead}, whose list the server does not know; after a restore or a stolen \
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
        self.cloud.find_envelope(Operation::GetDeviceList.at(&[&self.owner.to_string()]))
    }

    fn gateways(&self) -> Result<Vec<GatewayView>, CliError> {
        match &self.owner {
            ListOwner::Gateway(gateway) => self.cloud.gateways(std::slice::from_ref(gateway), &[]),
            ListOwner::Group(group) => self.cloud.gateways(&[], std::slice::from_ref(group)),
        }
    }

    fn part(&self) -> Part {
        Part::DeviceList(self.owner.clone())
    }

    fn epoch_on(&self, gateway: &GatewayView) -> Option<u64> {
        Some(gateway.health.as_ref()?.parts.as_ref()?.get(&self.part())?.epoch)
    }

    fn is_unknown_on(&self, gateway: &GatewayView) -> bool {
        gateway.parts.get(&self.part()) == Some(&PartState::Ahead)
    }
}

fn unverified(envelope: &Envelope) -> Option<DeviceList> {
    serde_json::from_slice(envelope.unverified_payload()).ok()
}

/// Lists the names of the gateways that satisfy `is_listed`.
fn names(gateways: &[GatewayView], is_listed: impl Fn(&GatewayView) -> bool) -> String {
    let listed = gateways.iter().filter(|gateway| is_listed(gateway));
    listed.map(|gateway| gateway.name.as_str()).collect::<Vec<_>>().join(", ")
}
