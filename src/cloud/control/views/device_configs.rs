//! Builds the API's responses about the devices' configurations. `[pure]`

use crate::state::rollout::GatewayName;
use crate::state::{ControlState, time};
use tidegate_api::Page;
use tidegate_api::device_configs::{DeviceConfigView, GatewayConfigsView};
use tidegate_common::event::Timestamp;
use tidegate_fleet::parts::Part;

/// Number of devices after which a page ends with its gateway. Its JSON then has a few megabytes.
const PAGE_DEVICES_MAX: usize = 5000;

/// Returns a page with up to `limit` of `gateways`.
pub fn page<'s>(
    state: &ControlState,
    gateways: impl Iterator<Item = &'s String>,
    limit: usize,
    now_ms: u64,
    present_ms: u64,
) -> Page<GatewayConfigsView> {
    let mut items: Vec<GatewayConfigsView> = Vec::new();
    let mut devices = 0;
    for gateway in gateways {
        if items.len() >= limit || devices >= PAGE_DEVICES_MAX {
            return Page { next: items.last().map(|last| last.gateway.clone()), items };
        }
        let view = gateway_view(state, gateway, now_ms, present_ms);
        devices += view.devices.len();
        items.push(view);
    }
    Page { items, next: None }
}

fn gateway_view(state: &ControlState, gateway: &str, now_ms: u64, present_ms: u64) -> GatewayConfigsView {
    let reported = state.fleet.get(&GatewayName::from(gateway));
    let status = reported.and_then(|reported| reported.health.as_ref()?.device_configs.as_ref());
    let digest = reported.and_then(|reported| reported.parts.get(&Part::DeviceConfigs)?.digest);
    let states = state.device_configs.states(gateway, digest, status);
    let mut devices = Vec::new();
    for ((device, setting), state) in state.device_configs.of(gateway).devices.iter().zip(states) {
        devices.push(DeviceConfigView {
            device: device.to_string(),
            sha256: setting.sha256,
            bytes: setting.content.data.len(),
            changed_at: Timestamp::from_unix_ms(setting.at_ms).to_string(),
            changed_by: setting.by.clone(),
            state,
        });
    }
    GatewayConfigsView {
        gateway: gateway.to_owned(),
        present: reported.is_some_and(|reported| reported.is_online(now_ms, present_ms)),
        heartbeat_at: reported.map(|reported| reported.present_ms).filter(|at_ms| *at_ms > 0).map(time),
        devices,
    }
}
