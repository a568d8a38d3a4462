//! `tidegate gateways list` and `show`: print the state that gateways last reported.

use clap::Args;
use serde_json::Value;

use super::fetch::{describe_reach, reported_raw};
use crate::client::cloud::{CloudArgs, CloudClient};
use crate::client::gateway_state::{labels, last_known_problems, running, state};
use crate::client::inference::describe_lack;
use crate::terminal::error::CliError;
use crate::terminal::output::print_error;
use crate::terminal::table::table;
use crate::terminal::text::{ago, document_label, json_line, lasted, or_dash, rough_duration};
use tidegate_api::call::Call;
use tidegate_api::gateways::{GatewayView, LinkUsageView, RejectionView};
use tidegate_api::members::{UnknownKeyList, UnknownKeyView};
use tidegate_api::routes::Operation;
use tidegate_api::status::Status;
use tidegate_common::event::Timestamp;
use tidegate_fleet::problem::{Problem, ProblemCode, Severity};

pub const AFTER: &str = "\
  tidegate gateways list --group plant-7
  tidegate gateways list --health
  tidegate gateways show press-7

STATE is \"ok\" when the gateway runs its assigned documents and models, and reports no problem. \"local\" means the
local configuration without a pushed document.

Exit codes: 0 success; 64 unknown gateway, or the server rejected the request; 75 the server is unreachable.";

/// Number of unknown keys below the list of gateways. Strangers must not fill the screen.
const UNKNOWN_KEYS_SHOWN_MAX: usize = 20;

#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// Show only the gateways in this group
    #[arg(long)]
    group: Option<String>,
    /// Show backlog, disk, flash wear, link bytes per month, certificates, clock and restarts
    #[arg(long)]
    health: bool,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Args, Clone, Debug)]
pub struct ShowArgs {
    /// Name or ID of the gateway
    gateway: String,
    /// Print a JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

pub fn list(args: &ListArgs) -> Result<String, CliError> {
    let cloud = args.at.client()?;
    let call = Call::from(Operation::ListGateways).with_given(&[("group", &args.group)]);
    if args.json {
        return Ok(cloud.get_all::<Value>(call)?.iter().map(json_line).collect());
    }
    let mut gateways: Vec<GatewayView> = cloud.get_all(call)?;
    gateways.sort_by(|one, other| one.name.cmp(&other.name));
    let unknown =
        if args.group.is_none() { unknown_keys(&cloud.get(Operation::ListUnknownKeys)?) } else { String::new() };
    if gateways.is_empty() {
        return Ok(format!("no gateway has reported yet; add one with \"tidegate gateways token create\"\n{unknown}"));
    }
    let is_current = !warn_of_blind_server(&cloud);
    if args.health {
        return Ok(health(&gateways));
    }
    Ok(overview(&gateways, is_current) + &unknown)
}

pub fn show(args: &ShowArgs) -> Result<String, CliError> {
    let cloud = args.at.client()?;
    let call = Operation::GetGateway.at(&[&args.gateway]);
    if args.json {
        return Ok(json_line(&cloud.get::<Value>(&call)?));
    }
    let gateway: GatewayView = cloud.get(&call)?;
    let gateways = std::slice::from_ref(&gateway);
    let overview = overview(gateways, !warn_of_blind_server(&cloud));
    if gateway.health.is_none() {
        return Ok(overview);
    }
    let mut out = format!("{overview}\n{}", health(gateways));
    if let Some(raw) = reported_raw(&gateway) {
        let reach = describe_reach(raw.since_ms);
        out += &format!("\n{} keeps {} raw events in {}; {reach}\n", gateway.name, raw.kept, size(raw.bytes));
    }
    if let Some(lack) = describe_lack(gateways) {
        out += &format!("\nnote: {lack}\n");
    }
    Ok(out)
}

/// Returns whether the server has a problem that may keep the gateways' reports from it.
fn warn_of_blind_server(cloud: &CloudClient) -> bool {
    let mut problems = cloud.get::<Status>(Operation::GetStatus).map(|status| status.problems).unwrap_or_default();
    problems.retain(|problem| {
        problem.severity == Severity::Critical
            && matches!(problem.code, ProblemCode::NotStoring | ProblemCode::AlertsBlind)
    });
    for problem in &problems {
        print_error(&format!("warning: this list may be outdated, because {}\n", problem.text()));
    }
    !problems.is_empty()
}

fn overview(gateways: &[GatewayView], is_current: bool) -> String {
    let head = ["GATEWAY", "GROUPS", "LABELS", "JOIN TOKEN", "SOFTWARE", "LAST SEEN", "RUNNING", "ASSIGNED", "STATE"];
    table(&head, &gateways.iter().flat_map(|gateway| rows(gateway, is_current)).collect::<Vec<_>>())
}

/// Returns a table of the keys that the cloud does not know, or nothing if there are none.
fn unknown_keys(UnknownKeyList { items: keys, dropped }: &UnknownKeyList) -> String {
    if keys.is_empty() {
        return String::new();
    }
    let row = |key: &UnknownKeyView| {
        let UnknownKeyView { key, gateway, hardware, hardware_of, from, last_seen_at } = key.clone();
        vec![key, gateway, hardware, or_dash(hardware_of), from, ago(Some(&last_seen_at))]
    };
    let rows: Vec<_> = keys.iter().take(UNKNOWN_KEYS_SHOWN_MAX).map(row).collect();
    let head = ["UNKNOWN KEY", "CALLS ITSELF", "HARDWARE", "HARDWARE OF", "FROM", "LAST SEEN"];
    let mut out = format!("\n{}", table(&head, &rows));
    let hidden = keys.len() - rows.len();
    if hidden > 0 {
        out += &format!("and {hidden} more in /v1/unknown-keys; the server has dropped {dropped} from that list\n");
    }
    out + "Anybody can send a key and claim any hardware. If one is yours: tidegate gateways approve NAME --key KEY\n"
}

/// Returns a table with the figures of the last heartbeats, and then each problem with its cause.
fn health(gateways: &[GatewayView]) -> String {
    let head = [
        "GATEWAY",
        "EVENTS WAITING",
        "FREE DISK",
        "FLASH PER DAY",
        "LINK PER MONTH",
        "CERTIFICATE",
        "CLOCK",
        "RESTARTS",
        "AS OF",
    ];
    let mut out = table(&head, &gateways.iter().map(health_row).collect::<Vec<_>>());
    for gateway in gateways {
        let name = &gateway.name;
        for Problem { severity, summary, detail, lasted_s, .. } in &gateway.problems {
            out += &format!("\n{name}: {}: {summary}: {detail}{}\n", severity.text(), lasted(*lasted_s));
        }
        for Problem { severity, summary, detail, .. } in last_known_problems(gateway) {
            out += &format!("\n{name}, {}: {}: {summary}: {detail}\n", last_seen(gateway), severity.text());
        }
        if let Some(RejectionView { reason, at }) = &gateway.refused {
            out += &format!("\n{name}, {}: rejected a message from the server: {reason}\n", ago(Some(at)));
        }
    }
    out
}

fn last_seen(gateway: &GatewayView) -> String {
    match &gateway.last_seen_at {
        Some(time) => ago(Some(time)),
        None if gateway.is_last_seen_unknown => "unknown".to_owned(),
        None => "never".to_owned(),
    }
}

fn health_row(gateway: &GatewayView) -> Vec<String> {
    let health = gateway.health.as_deref();
    let date = |unix_s: i64| {
        let time = Timestamp::from_unix_ms(unix_s.saturating_mul(1000));
        time.to_string().chars().take("2026-12-22".len()).collect::<String>()
    };
    vec![
        gateway.name.clone(),
        or_dash(gateway.backlog.as_ref().map(|backlog| backlog.value)),
        or_dash(health.and_then(|health| health.free_bytes).map(size)),
        or_dash(health.and_then(|health| health.flash_bytes_per_day).map(size)),
        or_dash(gateway.link_usage.map(link_per_month)),
        or_dash(health.and_then(|health| health.certificate_expiry_s).map(date)),
        or_dash(gateway.clock_offset_ms.map(clock_offset)),
        or_dash(health.map(|health| health.restarts)),
        ago(gateway.heartbeat_at.as_deref()),
    ]
}

/// Formats the bytes per month, with the measurement from which they follow.
fn link_per_month(usage: LinkUsageView) -> String {
    let month = usage.bytes_per_month.map_or_else(|| "too early".to_owned(), size);
    format!("{month} ({} in {})", size(usage.bytes), rough_duration(usage.observed_s))
}

/// Formats an offset in tenths of a second. One that rounds to zero has no minus sign.
fn clock_offset(ms: i64) -> String {
    let seconds = if ms.unsigned_abs() < 50 { 0.0 } else { ms as f64 / 1000.0 };
    format!("{seconds:+.1} s")
}

pub(super) fn size(bytes: u64) -> String {
    let bytes = bytes as f64;
    if bytes < 1e6 {
        format!("{:.1} kB", bytes / 1e3)
    } else if bytes < 1e9 {
        format!("{:.1} MB", bytes / 1e6)
    } else {
        format!("{:.1} GB", bytes / 1e9)
    }
}

/// Returns the gateway's row, and one row per machine if it has clones.
fn rows(gateway: &GatewayView, is_current: bool) -> Vec<Vec<String>> {
    let id = &gateway.gateway;
    let mut rows = vec![vec![
        gateway.name_and_id(),
        gateway.groups.join(","),
        labels(&gateway.labels),
        or_dash(gateway.join_token.as_ref()),
        or_dash(gateway.software.as_ref()),
        last_seen(gateway),
        or_dash(running(gateway).map(|running| document_label(&running.document))),
        or_dash(gateway.assignment.as_ref().map(|assigned| document_label(&assigned.document))),
        if is_current { state(gateway) } else { format!("unknown; last known: {}", state(gateway)) },
    ]];
    if gateway.machines.len() < 2 {
        return rows;
    }
    for (index, machine) in gateway.machines.iter().enumerate() {
        let hardware = if machine.hardware.is_empty() { "''" } else { &machine.hardware };
        let since = ago(Some(&machine.first_seen_at));
        let state = match &machine.new_id {
            Some(new_id) => format!("{hardware} becomes {new_id} at its next contact"),
            None if index == 0 => format!("{hardware} is the original, first seen {since}"),
            None => {
                format!("clone, first seen {since}: tidegate gateways approve {id} --machine {hardware} --as NEW")
            }
        };
        let empty = std::iter::repeat_n(String::new(), 7);
        rows.push(std::iter::once(format!("  machine {}", index + 1)).chain(empty).chain([state]).collect());
    }
    rows
}
