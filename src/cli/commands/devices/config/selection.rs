//! Finds the devices that names, patterns, gateways and groups select.

use std::collections::BTreeSet;

use crate::client::cloud::{CloudClient, print_cloud_warnings};
use crate::terminal::error::CliError;
use tidegate_api::call::Call;
use tidegate_api::device_configs::{Devices, GatewayConfigsView};
use tidegate_api::history::DevicePage;
use tidegate_api::members::Standing;
use tidegate_api::routes::Operation;
use tidegate_common::event::pattern::matches;
use tidegate_fleet::names::check_device;

#[derive(clap::Args, Clone, Debug)]
#[group(id = "gateways")]
pub struct GatewayArgs {
    /// Only the devices of this gateway; can be repeated [default: all gateways]
    #[arg(long, value_name = "GATEWAY")]
    gateway: Vec<String>,
    /// Only the devices of this group's gateways; can be repeated
    #[arg(long, value_name = "GROUP")]
    group: Vec<String>,
}

impl GatewayArgs {
    fn is_given(&self) -> bool {
        !self.gateway.is_empty() || !self.group.is_empty()
    }

    /// Returns the devices that match `patterns`. A pattern without any is an error.
    pub fn find_devices(&self, cloud: &CloudClient, patterns: &[String]) -> Result<Devices, CliError> {
        let views = if self.is_given() { cloud.gateways(&self.gateway, &self.group)? } else { cloud.all_gateways()? };
        let named =
            views.iter().filter(|view| self.gateway.contains(&view.name) || self.gateway.contains(&view.gateway));
        let named: Vec<String> = named.map(|view| view.gateway.clone()).collect();
        // History also has the devices of gateways that were removed.
        let joined = views.into_iter().filter(|view| view.standing == Standing::Joined);
        let gateways: BTreeSet<String> = joined.map(|view| view.gateway).chain(named.clone()).collect();
        let mut devices = Devices::new();
        for pattern in patterns {
            let mut found = Vec::new();
            if !pattern.contains('*') {
                check_device(pattern).map_err(CliError::usage)?;
                found.extend(named.iter().map(|gateway| (gateway.clone(), pattern.clone())));
            }
            if found.is_empty() || !self.group.is_empty() {
                found.extend(search_history(cloud, pattern, &gateways)?);
            }
            if found.is_empty() {
                return Err(CliError::usage(format!(
                    "no device {pattern:?} has sent an event through these gateways; check the name, or give its whole \
                     name and --gateway"
                )));
            }
            for (gateway, device) in found {
                devices.entry(gateway).or_default().insert(device);
            }
        }
        Ok(devices)
    }

    /// Returns the configurations of the devices that match `patterns`, by gateway.
    pub fn find_configs(&self, cloud: &CloudClient, patterns: &[String]) -> Result<Vec<GatewayConfigsView>, CliError> {
        let members = cloud.gateways(&self.gateway, &self.group)?;
        let gateways: BTreeSet<String> = members.into_iter().map(|view| view.gateway).collect();
        let only = gateways.first().filter(|_| gateways.len() == 1);
        fetch_configs(cloud, only, |gateway, device| {
            (!self.is_given() || gateways.contains(gateway)) && patterns.iter().any(|pattern| matches(pattern, device))
        })
    }
}

/// Returns the configurations for whose gateway and device `is_wanted` holds. `only` spares fetching other gateways.
pub fn fetch_configs(
    cloud: &CloudClient,
    only: Option<&String>,
    is_wanted: impl Fn(&str, &str) -> bool,
) -> Result<Vec<GatewayConfigsView>, CliError> {
    let call = Call::from(Operation::ListDeviceConfigs).with_given(&[("gateway", &only.cloned())]);
    let mut views: Vec<GatewayConfigsView> = cloud.get_all(call)?;
    for GatewayConfigsView { gateway, devices, .. } in &mut views {
        devices.retain(|config| is_wanted(gateway, &config.device));
    }
    views.retain(|view| !view.devices.is_empty());
    Ok(views)
}

/// Returns the gateway and the name of each device of `gateways` that matches `pattern`.
fn search_history(
    cloud: &CloudClient,
    pattern: &str,
    gateways: &BTreeSet<String>,
) -> Result<BTreeSet<(String, String)>, CliError> {
    let text = pattern.split('*').max_by_key(|part| part.len()).unwrap_or_default();
    let only = gateways.first().filter(|_| gateways.len() == 1);
    let call = Operation::ListDevices.with("name", text).with_given(&[("gateway", &only.cloned())]);
    let mut found = BTreeSet::new();
    let mut offset = 0;
    loop {
        let page: DevicePage = cloud.get(call.with("offset", &offset.to_string()))?;
        for view in page.items {
            if !gateways.contains(&view.gateway) || !matches(pattern, &view.device) {
                continue;
            }
            match check_device(&view.device) {
                Ok(()) => {
                    found.insert((view.gateway, view.device));
                }
                Err(error) => print_cloud_warnings(&[format!("skipped: {error}")]),
            }
        }
        offset += page.page.max(1);
        if offset >= page.total {
            return Ok(found);
        }
    }
}
