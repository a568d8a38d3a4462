//! Keeps the names that operators give to gateways. `[pure]`
//!
//! Architecture invariant: a name belongs to one gateway, and equals no other gateway's ID. That includes the IDs of
//! removed gateways, because their events stay. Nothing else stores a name, so renaming changes no behavior.

use super::{Members, Refused};
use crate::state::rollout::GatewayName;
use tidegate_api::gateways::Names;

impl Members {
    /// Returns the ID of the gateway that an operator has given `name`.
    pub fn named(&self, name: &str) -> Option<&GatewayName> {
        self.ids_by_name.get(name)
    }

    /// Returns the name that people see, which is the ID until the gateway is renamed.
    pub fn name_of<'m>(&'m self, id: &'m GatewayName) -> &'m str {
        self.get(id).and_then(|gateway| gateway.name.as_deref()).unwrap_or(id.as_str())
    }

    pub fn names(&self) -> Names {
        Names { by_id: self.ids_by_name.iter().map(|(name, id)| (id.to_string(), name.clone())).collect() }
    }

    pub(super) fn check_name(&self, id: &GatewayName, name: &str) -> Result<(), Refused> {
        if let Some(other) = self.named(name).filter(|other| *other != id) {
            return Err(Refused::other(format!("the name {name} is taken by the gateway {other}; choose another one")));
        }
        if name != id.as_str() && self.get(&name.into()).is_some() {
            return Err(Refused::other(format!("{name} is the ID of another gateway; choose another name")));
        }
        Ok(())
    }

    pub(super) fn set_name(&mut self, id: &GatewayName, name: String) {
        self.clear_name(id);
        if name != id.as_str() {
            self.edit(id).name = Some(name.clone());
            self.ids_by_name.insert(name, id.clone());
        }
    }

    pub(super) fn clear_name(&mut self, id: &GatewayName) {
        if let Some(name) = self.gateways.get_mut(id).and_then(|gateway| gateway.name.take()) {
            self.ids_by_name.remove(&name);
        }
    }
}
