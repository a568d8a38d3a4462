//! `tidegate devices list`: shows the devices in the cloud's history, with their states and last values.

use crate::client::cloud::{CloudArgs, print_cloud_warnings};
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use crate::terminal::table::table;
use crate::terminal::text::{ago, json_line};
use tidegate_api::alerts::{Alert, Facts};
use tidegate_api::gateways::Names;
use tidegate_api::history::{AwaitedDevice, DevicePage, DeviceView, SeriesView};
use tidegate_api::routes::Operation;
use tidegate_common::event::Timestamp;
use tidegate_readings::rules::{Observation, rounded_quantity};

/// History counts as behind with more than this many bytes of stored events to read.
const BEHIND_BYTES_MAX: u64 = 1_000_000;

#[derive(clap::Args, Clone, Debug)]
pub struct ListArgs {
    /// Only the devices with this text in their name, their labels or their site's name
    text: Option<String>,
    /// Only the devices of this gateway
    #[arg(long)]
    gateway: Option<String>,
    /// Only the devices of this group's gateways
    #[arg(long)]
    group: Option<String>,
    /// Print one JSON object per device
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

pub fn run(args: &ListArgs) -> Result<(), CliError> {
    let cloud = args.at.client()?;
    let filters = [("name", &args.text), ("gateway", &args.gateway), ("group", &args.group)];
    let mut devices: Vec<DeviceView> = Vec::new();
    let mut offset = 0;
    // The pages are in the order of names, so that a change of state meanwhile skips no device.
    let (progress, awaited) = loop {
        let page: DevicePage =
            cloud.get(Operation::ListDevices.with("offset", &offset.to_string()).with_given(&filters))?;
        let is_last = page.items.is_empty() || offset + page.page >= page.total;
        offset += page.page;
        devices.extend(page.items);
        if is_last {
            break (page.progress, page.awaited);
        }
    };
    print_cloud_warnings(progress.problem.as_slice());
    if progress.behind_bytes > BEHIND_BYTES_MAX {
        print_cloud_warnings(&["history is catching up, so these may not be the last values".to_owned()]);
    }
    devices.sort_by_key(|device| device.state as u8);
    if args.json {
        print(&devices.iter().map(json_line).collect::<String>());
    } else if devices.is_empty() && awaited.is_empty() {
        print("no such device has sent anything; `tidegate devices listen` shows what a gateway hears and refuses\n");
    } else {
        // A cloud that has started without its broker knows only the IDs.
        let names = cloud.names().unwrap_or_default();
        let mut rows: Vec<Vec<String>> = devices.iter().map(|device| row(device, &names)).collect();
        for AwaitedDevice { device, list } in &awaited {
            let place = list.strip_prefix("gateway:").map_or_else(|| list.clone(), |id| names.name_of(id));
            rows.push(vec![device.clone(), place, "added".to_owned(), "never".to_owned()]);
        }
        print(&table(&["DEVICE", "GATEWAY", "STATE", "LAST READING", "LAST VALUES"], &rows));
        if !awaited.is_empty() {
            print("`tidegate devices listen --gateway NAME` shows whether a device reaches its gateway\n");
        }
    }
    Ok(())
}

fn row(device: &DeviceView, names: &Names) -> Vec<String> {
    let mut values: Vec<String> = device.series.iter().map(|series| last_value(series, device)).collect();
    let more = device.total - device.series.len() as i64;
    if more > 0 {
        values.push(format!("{more} more"));
    }
    vec![
        with_label(&device.device, device.labels.get("name")),
        names.name_of(&device.gateway),
        state(device),
        ago(Some(&Timestamp::from_unix_ms(device.reading_ms).to_string())),
        values.join(", "),
    ]
}

/// Puts the name that commands take first, and the one that people see after it.
fn with_label(name: &str, label: Option<&String>) -> String {
    label.map_or_else(|| name.to_owned(), |label| format!("{name} ({label})"))
}

fn state(device: &DeviceView) -> String {
    let word: &str = device.state.into();
    let reason = |alert: &Alert| {
        let rule = &alert.key.rule;
        if alert.is_unjudged() { format!("{rule} cannot judge") } else { rule.clone() }
    };
    let mut reasons: Vec<String> = device.alerts.iter().map(|open| reason(&open.alert)).collect();
    reasons.dedup();
    if device.is_stale {
        reasons.push(if device.is_gateway_offline { "gateway offline" } else { "readings overdue" }.to_owned());
    }
    if reasons.is_empty() { word.to_owned() } else { format!("{word}: {}", reasons.join(", ")) }
}

/// Returns the limits of the fleet's rules, and those of the alerts that fire, whose rules may be local.
fn limits(series: &SeriesView, device: &DeviceView) -> Vec<f64> {
    let mut limits: Vec<f64> = series.limits.iter().flat_map(|limit| [limit.above, limit.below]).flatten().collect();
    for open in device.alerts.iter().filter(|open| open.alert.key.series == series.name) {
        if let Facts::Episode { episode } = &open.alert.facts
            && let Observation::Value(observed) = &episode.observation
        {
            limits.extend(observed.limits());
        }
    }
    limits
}

fn last_value(series: &SeriesView, device: &DeviceView) -> String {
    let is_boolean = matches!(series.text.as_str(), "true" | "false");
    let value = match series.number {
        _ if !series.has_value => "has no value".to_owned(),
        Some(number) if !is_boolean => rounded_quantity(number, series.unit.as_deref(), &limits(series, device)),
        _ => series.text.clone(),
    };
    let name = series.label.as_ref().unwrap_or(&series.name);
    if series.is_stale && series.has_value {
        format!("{name} was {value} ({})", ago(Some(&Timestamp::from_unix_ms(series.at_ms).to_string())))
    } else {
        format!("{name} {value}")
    }
}
