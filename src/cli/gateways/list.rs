//! `tidegate gateways list` and `show`: print the state that gateways last reported.

use clap::Args;
use serde_json::Value;

use crate::shared::cloud_client::{CloudArgs, encode};
use crate::shared::error::CliError;
use crate::shared::gateway_state::{groups, labels, state};
use crate::shared::table::table;
use crate::shared::text::{ago, document_label, text};
use tidegate_common::event::Timestamp;

pub const AFTER: &str = "\
  tidegate gateways list --group plant-7
  tidegate gateways list --health
  tidegate gateways show press-7

STATE is \"ok\" when the gateway runs its assigned documents and models, and reports no problem. \"local\" means the local
configuration without a pushed document.

Exit codes: 0 success; 64 unknown gateway, or the cloud rejected the request; 75 the cloud is unreachable.";

/// Number of unknown keys below the list of gateways. Strangers must not fill the screen.
const UNKNOWN_KEYS_SHOWN_MAX: usize = 20;

#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// Show only the gateways in this group
    #[arg(long)]
    group: Option<String>,
    /// Show disk, flash wear, link usage, certificates, clock and restarts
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
    /// Name of the gateway
    gateway: String,
    /// Print a JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

pub fn list(args: &ListArgs) -> Result<String, CliError> {
    let cloud = args.at.client()?;
    let group = args.group.as_ref().map(|group| format!("&group={}", encode(group))).unwrap_or_default();
    let gateways = cloud.get_all("/v1/gateways", &group)?;
    if args.json {
        return Ok(gateways.iter().map(|gateway| format!("{gateway}\n")).collect());
    }
    let unknown = if args.group.is_none() { unknown_keys(&cloud.get("/v1/unknown-keys")?) } else { String::new() };
    if gateways.is_empty() {
        return Ok(format!("no gateway has reported yet; add one with \"tidegate gateways token create\"\n{unknown}"));
    }
    if args.health {
        return Ok(health(&gateways));
    }
    Ok(overview(&gateways) + &unknown)
}

pub fn show(args: &ShowArgs) -> Result<String, CliError> {
    let gateway = args.at.client()?.get(&format!("/v1/gateways/{}", encode(&args.gateway)))?;
    if args.json {
        return Ok(format!("{gateway}\n"));
    }
    let gateways = std::slice::from_ref(&gateway);
    if gateway["health"].is_null() {
        return Ok(overview(gateways));
    }
    Ok(format!("{}\n{}", overview(gateways), health(gateways)))
}

fn overview(gateways: &[Value]) -> String {
    let head = ["GATEWAY", "GROUPS", "LABELS", "JOIN TOKEN", "SOFTWARE", "LAST SEEN", "RUNNING", "ASSIGNED", "STATE"];
    table(&head, &gateways.iter().flat_map(rows).collect::<Vec<_>>())
}

/// Returns a table of the keys that the cloud does not know, or nothing if there are none.
fn unknown_keys(list: &Value) -> String {
    let Some(keys) = list["items"].as_array().filter(|keys| !keys.is_empty()) else { return String::new() };
    let row = |key: &Value| {
        let mut cells = ["key", "gateway", "hardware"].map(|field| text(key, field)).to_vec();
        cells.extend([
            key["hardware_of"].as_str().unwrap_or("-").to_owned(),
            text(key, "from"),
            ago(&key["last_seen_at"]),
        ]);
        cells
    };
    let rows: Vec<_> = keys.iter().take(UNKNOWN_KEYS_SHOWN_MAX).map(row).collect();
    let head = ["UNKNOWN KEY", "CALLS ITSELF", "HARDWARE", "HARDWARE OF", "FROM", "LAST SEEN"];
    let mut out = format!("\n{}", table(&head, &rows));
    let (hidden, dropped) = (keys.len() - rows.len(), list["dropped"].as_u64().unwrap_or(0));
    if hidden > 0 {
        out += &format!("and {hidden} more in /v1/unknown-keys; the cloud has dropped {dropped} from that list\n");
    }
    out + "Anybody can send a key and claim any hardware. If one is yours: tidegate gateways approve NAME --key KEY\n"
}

/// Returns a table with the figures of the last heartbeats, and then each problem with its cause.
fn health(gateways: &[Value]) -> String {
    let row = |gateway: &Value| {
        let health = &gateway["health"];
        let size = |key: &str| {
            health[key].as_f64().map(|bytes| {
                if bytes < 1e9 { format!("{:.1} MB", bytes / 1e6) } else { format!("{:.1} GB", bytes / 1e9) }
            })
        };
        let expiry = health["certificate_expiry_s"].as_i64().map(|at| Timestamp::from_unix_ms(at.saturating_mul(1000)));
        let cells = [
            Some(text(gateway, "gateway")),
            size("free_bytes"),
            size("flash_bytes_per_day"),
            size("link_bytes"),
            expiry.map(|at| at.to_string().chars().take(10).collect()),
            gateway["clock_offset_ms"].as_f64().map(|ms| format!("{:+.1} s", ms / 1000.0)),
            health["restarts"].as_u64().map(|count| count.to_string()),
            health["link_error"].as_str().map(str::to_owned),
        ];
        cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned())).to_vec()
    };
    let head = [
        "GATEWAY",
        "FREE DISK",
        "FLASH PER DAY",
        "LINK SINCE START",
        "CERTIFICATE",
        "CLOCK",
        "RESTARTS",
        "LAST LINK ERROR",
    ];
    let mut out = table(&head, &gateways.iter().map(row).collect::<Vec<_>>());
    for gateway in gateways {
        for problem in gateway["problems"].as_array().into_iter().flatten() {
            let [severity, summary, detail] = ["severity", "summary", "detail"].map(|key| text(problem, key));
            out += &format!("\n{}: {severity}: {summary}: {detail}\n", text(gateway, "gateway"));
        }
    }
    out
}

/// Returns the gateway's row, and one row per machine if it has clones.
fn rows(gateway: &Value) -> Vec<Vec<String>> {
    let (name, software) = (text(gateway, "gateway"), gateway["software"].as_str().unwrap_or("-").to_owned());
    let document = |key: &str| if gateway[key].is_null() { "-".to_owned() } else { document_label(&gateway[key]) };
    let last_seen = ago(&gateway["last_seen_at"]);
    let (runs, is_to_run) = (document("committed"), document("assignment"));
    let token = gateway["join_token"].as_str().unwrap_or("-").to_owned();
    let mut rows = vec![vec![
        name.clone(),
        groups(gateway),
        labels(gateway),
        token,
        software,
        last_seen,
        runs,
        is_to_run,
        state(gateway),
    ]];
    let machines = gateway["machines"].as_array().filter(|machines| machines.len() > 1);
    for (index, machine) in machines.into_iter().flatten().enumerate() {
        let (hardware, since) = (text(machine, "hardware"), ago(&machine["first_seen_at"]));
        let hardware = if hardware.is_empty() { "''".to_owned() } else { hardware };
        let state = match machine["new_name"].as_str() {
            Some(new_name) => format!("{hardware} becomes {new_name} at its next contact"),
            None if index == 0 => format!("{hardware} is the original, first seen {since}"),
            None => {
                format!("clone, first seen {since}: tidegate gateways approve {name} --machine {hardware} --as NEW")
            }
        };
        let empty = std::iter::repeat_n(String::new(), 7);
        rows.push(std::iter::once(format!("  machine {}", index + 1)).chain(empty).chain([state]).collect());
    }
    rows
}
