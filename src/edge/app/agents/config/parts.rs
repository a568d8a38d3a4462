//! Hands each part of the state from the cloud to the component that keeps it, and reads the parts and stamps back.

use super::gateway::Reconfigurable;
use tidegate_analytics::alerts::Alerts;
use tidegate_commands::{FleetConfigs, StampedConfigs};
use tidegate_common::sys::blocking::{BlockingError, run_blocking};
use tidegate_fleet::artifact::device_list::ListOwner;
use tidegate_fleet::artifact::json::JsonError;
use tidegate_fleet::artifact::{DeviceList, Envelope, EnvelopeError, Rejection, TrustStore};
use tidegate_fleet::device_configs::{ConfigError, ConfigSet};
use tidegate_fleet::parts::{self, Body, Part, Set, Stamp, Stamps};
use tidegate_identity::Authenticator;
use tidegate_identity::device_lists::DeviceListError;
use tidegate_readings::rules::{RULES_MAX, Rule, RuleError, RuleSet};

#[derive(Debug, thiserror::Error)]
pub(super) enum PartError {
    #[error("this release does not know the part; upgrade the gateway")]
    Unknown,
    #[error("its stamp does not describe its body")]
    Stamp,
    #[error(transparent)]
    Json(#[from] JsonError),
    #[error("it has {0} rules, and the limit is {RULES_MAX}")]
    RuleCount(usize),
    #[error("a rule's {} {}", .0.key(), .0)]
    Rule(#[from] RuleError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("a gateway always keeps its own device list, and takes that of no other gateway")]
    ListOwner,
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
    #[error(transparent)]
    Signature(#[from] Rejection),
    #[error(transparent)]
    List(#[from] BlockingError<DeviceListError>),
}

/// The components that keep the parts, and the facts against which a device list is checked.
pub(super) struct PartWriter<'a> {
    pub alerts: Option<&'a Alerts>,
    pub configs: &'a FleetConfigs,
    pub authenticator: Option<Authenticator>,
    pub trust: &'a TrustStore,
    pub gateway: &'a str,
}

impl PartWriter<'_> {
    pub async fn apply(self, set: &Set) -> Result<(), PartError> {
        if !set.has_valid_stamp() {
            return Err(PartError::Stamp);
        }
        let stamp = set.stamp.clone();
        let body = set.body.as_ref();
        match &set.part {
            Part::Rules => {
                let rules = body.map(Body::parse::<RuleSet>).transpose()?.unwrap_or_default();
                if rules.rules.len() > RULES_MAX {
                    return Err(PartError::RuleCount(rules.rules.len()));
                }
                rules.rules.iter().try_for_each(Rule::check)?;
                self.alerts.ok_or(PartError::Unknown)?.set_fleet_rules(stamp, rules);
            }
            Part::DeviceConfigs => {
                let configs = body.map(Body::parse::<ConfigSet>).transpose()?.unwrap_or_default();
                configs.check()?;
                self.configs.replace(stamp, configs);
            }
            Part::DeviceList(owner) => self.set_device_list(owner.clone(), stamp, body).await?,
            Part::Unknown(_) => return Err(PartError::Unknown),
        }
        Ok(())
    }

    async fn set_device_list(self, owner: ListOwner, stamp: Stamp, body: Option<&Body>) -> Result<(), PartError> {
        // The cloud decides the groups, but not whether a gateway's list applies.
        if let ListOwner::Gateway(gateway) = &owner {
            let is_own = *gateway == self.gateway;
            if is_own != body.is_some() {
                return Err(PartError::ListOwner);
            }
        }
        let list = match body {
            Some(body) => Some(DeviceList::verify(Envelope::decode(body.json().as_bytes())?, self.trust)?),
            None => None,
        };
        let authenticator = self.authenticator.ok_or(PartError::Unknown)?;
        run_blocking(move || authenticator.set_device_list(owner, stamp, list)).await?;
        Ok(())
    }
}

/// Returns the answer to `Get`, or `None` if the gateway does not have the part.
pub(super) fn content_of(part: &Part, edge: &impl Reconfigurable, configs: &FleetConfigs) -> Option<Vec<u8>> {
    match part {
        Part::Rules => serde_json::to_vec(&edge.alerts()?.fleet_rules()).ok(),
        Part::DeviceConfigs => serde_json::to_vec(&configs.current()?.set).ok(),
        Part::DeviceList(owner) => serde_json::to_vec(&edge.authenticator()?.device_lists().get(owner)?).ok(),
        Part::Unknown(_) => None,
    }
}

/// Takes `configs` from the caller, because a heartbeat's status of the devices must belong to the same set.
pub(super) fn stamps(edge: &impl Reconfigurable, configs: Option<&StampedConfigs>) -> Stamps {
    let mut stamps = edge.authenticator().map(|it| it.device_lists().stamps()).unwrap_or_default();
    stamps.extend(edge.alerts().and_then(Alerts::fleet_stamp).map(|stamp| (Part::Rules, stamp)));
    stamps.extend(configs.map(|stored| (Part::DeviceConfigs, stored.stamp.clone())));
    parts::bounded(stamps)
}
