//! Serves `GET /v1/devices?name=`, which merges the devices that have sent events since startup, the devices file and
//! the MQTT sessions.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use hyper::StatusCode;
use serde::Serialize;

use super::ServerState;
use super::admin::json;
use super::problem::{self, FullResponse};
use crate::device_activity::Device;
use tidegate_decode::rejection::{Rejection, RejectionKind};
use tidegate_decode::url;

/// Maximum number of devices in one response. Clients can narrow the list with the `name` filter.
const LISTED_MAX: usize = 500;

/// Maximum number of MQTT sessions to inspect for the device list. The broker stays locked during the scan.
const CLIENTS_MAX: usize = 20_000;

#[derive(Debug, Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Device"))]
struct DeviceView {
    name: String,
    /// Number of events received since startup.
    events: u64,
    /// Time since the last event, or `null` if there was none since startup.
    seconds_ago: Option<u64>,
    /// `"device"` or `"operator"`, or `null` if the device is not in the devices file.
    #[cfg_attr(test, schemars(extend("enum" = ["device", "operator", null])))]
    role: Option<&'static str>,
    disabled: bool,
    /// The device's MQTT state, or `null` if it has no session.
    mqtt: Option<Mqtt>,
}

#[derive(Debug, Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "MqttSession"))]
struct Mqtt {
    connected: bool,
    /// Number of messages queued for the device.
    queued: usize,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DeviceList {
    /// The matching devices, most recently seen first.
    devices: Vec<DeviceView>,
    /// Number of matching devices beyond the response limit.
    left_out: usize,
    /// Whether the activity table overflowed, so that the least recently seen devices may be missing.
    forgotten: bool,
}

pub fn respond(shared: &ServerState, query: &str) -> FullResponse {
    match name_filter(query) {
        Ok(part) => json(StatusCode::OK, &list(shared, &part)),
        Err(rejection) => problem::respond(&rejection),
    }
}

fn name_filter(query: &str) -> Result<String, Rejection> {
    let refuse = |detail: &'static str| Err(Rejection::new(RejectionKind::BadRequest, detail));
    match query.split_once('=') {
        None if query.is_empty() => Ok(String::new()),
        Some(("name", part)) if !part.contains('&') => Ok(url::decode_query_value("name", part)?.to_lowercase()),
        _ => refuse("the only supported query parameter is name, which matches part of a device's name"),
    }
}

fn list(shared: &ServerState, part: &str) -> DeviceList {
    let gateway = &shared.gateway;
    let activity = gateway.router.device_activity();
    let fits = |name: &str| part.is_empty() || name.to_lowercase().contains(part);
    let mut all: BTreeMap<String, DeviceView> = BTreeMap::new();
    for Device { name, events, ago } in activity.all().into_iter().filter(|device| fits(&device.name)) {
        let view = DeviceView { name: name.clone(), events, seconds_ago: Some(ago.as_secs()), ..DeviceView::default() };
        all.insert(name, view);
    }
    let named = |name: &str| DeviceView { name: name.to_owned(), ..DeviceView::default() };
    gateway.authenticator.for_each_device(|name, is_operator, disabled| {
        if fits(name) {
            let view = all.entry(name.to_owned()).or_insert_with(|| named(name));
            view.role = Some(if is_operator { "operator" } else { "device" });
            view.disabled = disabled;
        }
    });
    let clients = gateway.local.as_ref().map(|local| local.clients(CLIENTS_MAX)).unwrap_or_default();
    for client in clients.iter().filter(|client| fits(&client.name)) {
        let view = all.entry(client.name.to_string()).or_insert_with(|| named(&client.name));
        let mqtt = view.mqtt.get_or_insert_default();
        mqtt.connected |= client.connected;
        mqtt.queued += client.queued;
    }
    let mut devices: Vec<DeviceView> = all.into_values().collect();
    // The sort is stable, so devices without events stay ordered by name.
    devices.sort_by_key(|known| Reverse(known.seconds_ago.map(Reverse)));
    let left_out = devices.len().saturating_sub(LISTED_MAX);
    devices.truncate(LISTED_MAX);
    DeviceList { devices, left_out, forgotten: activity.is_truncated() }
}
