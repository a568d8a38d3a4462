//! Says how far configurations have come, and waits until their devices have fetched them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::selection::fetch_configs;
use crate::client::cloud::CloudClient;
use crate::terminal::error::{CliError, EXIT_TEMPORARY};
use crate::terminal::output::print;
use crate::terminal::table::table;
use crate::terminal::text::{ago, pluralize, rough_duration};
use tidegate_api::device_configs::{ConfigState, DeviceConfigView, Devices, GatewayConfigsView};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of devices that `--wait` lists when it gives up.
const LISTED_MAX: usize = 10;

pub fn rows(views: &[GatewayConfigsView]) -> String {
    let all = views.iter().flat_map(|view| view.devices.iter().map(move |config| row(view, config)));
    table(&["DEVICE", "GATEWAY", "SHA-256", "BYTES", "SET", "STATE"], &all.collect::<Vec<_>>())
}

fn describe_state(view: &GatewayConfigsView, state: ConfigState) -> String {
    let last_heard = ago(view.heartbeat_at.as_deref());
    match state {
        ConfigState::Fetched => "fetched".to_owned(),
        ConfigState::WaitsForDevice if view.present => "waits for the device".to_owned(),
        ConfigState::WaitsForDevice => format!("unknown: not fetched {last_heard}, and the gateway is offline"),
        ConfigState::WaitsForGateway if view.present => "waits for the gateway".to_owned(),
        ConfigState::WaitsForGateway => "waits for the gateway, which is offline".to_owned(),
        ConfigState::Refused => "refused: it is a Modbus device, or commands.max_bytes is reached".to_owned(),
    }
}

fn row(view: &GatewayConfigsView, config: &DeviceConfigView) -> Vec<String> {
    vec![
        config.device.clone(),
        view.gateway.clone(),
        format!("{:.12}", config.sha256.to_string()),
        config.bytes.to_string(),
        format!("{} by {}", ago(Some(&config.changed_at)), config.changed_by),
        describe_state(view, config.state),
    ]
}

/// Returns a line such as "3 devices: 1 fetched, 2 waiting for the device".
pub fn summary(views: &[GatewayConfigsView]) -> String {
    let mut counts = BTreeMap::from([("fetched", 0_usize)]);
    for view in views {
        for config in &view.devices {
            let words = match config.state {
                ConfigState::Fetched => "fetched",
                ConfigState::Refused => "refused",
                _ if !view.present => "waiting for a gateway that is offline",
                ConfigState::WaitsForDevice => "waiting for the device",
                ConfigState::WaitsForGateway => "waiting for the gateway",
            };
            *counts.entry(words).or_default() += 1;
        }
    }
    let parts: Vec<String> = counts.iter().map(|(words, count)| format!("{count} {words}")).collect();
    format!("{}: {}", pluralize(counts.values().sum(), "device"), parts.join(", "))
}

/// Prints the progress until all `devices` have fetched their configuration, or cannot.
pub fn wait(cloud: &CloudClient, devices: &Devices, timeout: Duration) -> Result<(), CliError> {
    eprintln!("waiting up to {} until the devices have fetched it", rough_duration(timeout.as_secs()));
    let only = devices.keys().next().filter(|_| devices.len() == 1);
    let is_wanted = |gateway: &str, device: &str| devices.get(gateway).is_some_and(|names| names.contains(device));
    let started = Instant::now();
    let mut printed = String::new();
    loop {
        std::thread::sleep(POLL_INTERVAL);
        let is_late = started.elapsed() >= timeout;
        let views = match fetch_configs(cloud, only, is_wanted) {
            Err(error) if error.code == EXIT_TEMPORARY && !is_late => continue,
            views => views?,
        };
        let line = summary(&views);
        let states = || views.iter().flat_map(|view| &view.devices).map(|config| config.state);
        if states().all(|state| state == ConfigState::Fetched) {
            print(&format!("{line}\n"));
            return Ok(());
        }
        if states().all(|state| matches!(state, ConfigState::Fetched | ConfigState::Refused)) {
            return Err(CliError::failed(format!("{line}{}", first_unfetched(&views))));
        }
        if is_late {
            let text = format!("timed out, but the configuration stays; {line}{}", first_unfetched(&views));
            return Err(CliError::temporary(text));
        }
        if line != printed {
            eprintln!("{line}");
            printed = line;
        }
    }
}

fn first_unfetched(views: &[GatewayConfigsView]) -> String {
    let all = views.iter().flat_map(|view| view.devices.iter().map(move |config| (view, config)));
    let unfetched = all.filter(|(_, config)| config.state != ConfigState::Fetched).take(LISTED_MAX);
    let describe = |(view, config): (&GatewayConfigsView, &DeviceConfigView)| {
        format!("\n  {} of {}: {}", config.device, view.gateway, describe_state(view, config.state))
    };
    unfetched.map(describe).collect()
}
