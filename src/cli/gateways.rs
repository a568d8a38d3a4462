//! `tidegate gateways`: lists the gateways with the state that they last reported, and decides which machine has which
//! name.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::shared::args::ProfileArgs;
use crate::shared::cloud_client::{CloudArgs, encode, print_cloud_warnings};
use crate::shared::error::CliError;
use crate::shared::gateway_state::{groups, labels, state};
use crate::shared::table::table;
use crate::shared::text::{ago, document_label, text};
use tidegate_common::event::Timestamp;
use tidegate_config::gateway_name;

pub const AFTER: &str = "\
  tidegate gateways --group plant-7
  tidegate gateways --health
  tidegate gateways press-7               with its health, and the details of its problems
  tidegate gateways set press-7 --group plant-7 --label line=2
  tidegate gateways revoke press-7
  tidegate gateways replace press-7

STATE is \"ok\" when the gateway runs its assigned documents and models, and reports no problem. \"local\" means the local
configuration without a pushed document.

Exit codes: 0 success; 64 unknown gateway, or the cloud rejected the request; 75 the cloud is unreachable.";

/// Number of unknown keys below the list of gateways. Strangers must not fill the screen.
const UNKNOWN_KEYS_SHOWN_MAX: usize = 20;

#[derive(Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
pub struct GatewaysArgs {
    #[command(subcommand)]
    command: Option<GatewaysCommand>,
    /// Show only this gateway
    #[arg(conflicts_with = "group")]
    gateway: Option<String>,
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

#[derive(Subcommand, Clone, Debug)]
enum GatewaysCommand {
    /// Let a waiting gateway in, or decide about a clone
    Approve {
        #[command(flatten)]
        target: Target,
        /// Hardware ID of one of its machines; without --as, it becomes the only one, as after a board swap
        #[arg(long, value_name = "ID")]
        machine: Option<String>,
        /// Give that machine this name and a key of its own
        #[arg(long = "as", value_name = "NAME", value_parser = gateway_name)]
        new_name: Option<String>,
        /// Give the name to this unknown or revoked key, which must have asked, and revoke the name's former key
        #[arg(long, value_name = "ID", conflicts_with_all = ["machine", "new_name"])]
        key: Option<String>,
    },
    /// Lock a gateway out at once, and keep its name blocked
    Revoke(Target),
    /// Lock a gateway out, and print a join token that gives its name, groups, document and models to another
    Replace {
        #[command(flatten)]
        target: Target,
        /// A gateway that has joined already and takes the name, instead of a token
        #[arg(long, value_name = "NAME", value_parser = gateway_name)]
        with: Option<String>,
    },
    /// Lock a gateway out, delete its topics, and free its name
    Remove(Target),
    /// Replace a gateway's groups, or change its labels
    #[command(group(clap::ArgGroup::new("change").required(true).multiple(true).args(["group", "label", "no_groups"])))]
    Set {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        profile: ProfileArgs,
        /// Take the gateway out of all groups
        #[arg(long, conflicts_with = "group")]
        no_groups: bool,
    },
}

#[derive(Args, Clone, Debug)]
struct Target {
    /// Name of the gateway
    #[arg(value_parser = gateway_name)]
    gateway: String,
    #[command(flatten)]
    at: CloudArgs,
}

impl Target {
    /// Sends a request about this gateway, and prints the cloud's warnings.
    fn post(&self, action: &str, request: &Value) -> Result<Value, CliError> {
        self.at
            .client()?
            .post(&format!("/v1/gateways/{}/{action}", self.gateway), &request.to_string())
            .inspect(print_cloud_warnings)
    }
}

pub fn run(args: &GatewaysArgs) -> Result<String, CliError> {
    args.command.as_ref().map_or_else(|| list(args), change)
}

fn change(command: &GatewaysCommand) -> Result<String, CliError> {
    let done = match command {
        GatewaysCommand::Approve { target, key: Some(key), .. } => {
            target.post("approve", &json!({ "key": key }))?;
            format!("key {key} now has the name {}; it delivers within six hours if it is online", target.gateway)
        }
        GatewaysCommand::Approve { target, machine, new_name, key: None } => {
            target.post("approve", &json!({ "machine": machine, "as": new_name }))?;
            match (machine, new_name) {
                (_, Some(name)) => {
                    format!("the machine becomes {name} at its next contact, within an hour if it is online")
                }
                (Some(machine), None) => format!("{machine} is now the only machine of {}", target.gateway),
                (None, None) => format!("approved {}; it delivers within an hour if it is online", target.gateway),
            }
        }
        GatewaysCommand::Revoke(target) => {
            target.post("revoke", &json!({}))?;
            format!("revoked {0}; \"tidegate gateways replace {0}\" gives its name to another machine", target.gateway)
        }
        GatewaysCommand::Replace { target, with } => {
            let (answer, gateway) = (target.post("replace", &json!({ "with": with }))?, &target.gateway);
            match (with, answer["token"].as_str()) {
                (Some(other), _) => format!("revoked the key of {gateway}; {other} takes the name at its next contact"),
                (None, Some(token)) => {
                    eprintln!("revoked the key of {gateway}; run this once on its replacement: sudo tidegate join TOKEN");
                    token.to_owned()
                }
                (None, None) => format!("revoked the key of {gateway}; set up [join] to let a replacement join"),
            }
        }
        GatewaysCommand::Remove(Target { gateway, at }) => {
            print_cloud_warnings(&at.client()?.delete(&format!("/v1/gateways/{gateway}"))?);
            format!("removed {gateway}")
        }
        GatewaysCommand::Set { target, profile, no_groups } => {
            let groups = (*no_groups || !profile.group.is_empty()).then_some(&profile.group);
            target.post("set", &json!({ "groups": groups, "labels": profile.labels() }))?;
            format!("changed {}", target.gateway)
        }
    };
    Ok(done + "\n")
}

fn list(args: &GatewaysArgs) -> Result<String, CliError> {
    let cloud = args.at.client()?;
    let gateways = match &args.gateway {
        Some(gateway) => vec![cloud.get(&format!("/v1/gateways/{}", encode(gateway)))?],
        None => {
            let group = args.group.as_ref().map(|group| format!("&group={}", encode(group))).unwrap_or_default();
            cloud.get_all("/v1/gateways", &group)?
        }
    };
    if args.json {
        return Ok(gateways.iter().map(|gateway| format!("{gateway}\n")).collect());
    }
    let is_whole_fleet = args.gateway.is_none() && args.group.is_none();
    let unknown = if is_whole_fleet { unknown_keys(&cloud.get("/v1/unknown-keys")?) } else { String::new() };
    if gateways.is_empty() {
        return Ok(format!("no gateway has reported yet; add one with \"tidegate join-token create\"\n{unknown}"));
    }
    let head = ["GATEWAY", "GROUPS", "LABELS", "JOIN TOKEN", "SOFTWARE", "LAST SEEN", "RUNNING", "ASSIGNED", "STATE"];
    let overview = table(&head, &gateways.iter().flat_map(rows).collect::<Vec<_>>());
    Ok(match (args.health, &gateways[..]) {
        (true, _) => health(&gateways),
        (false, [gateway]) if args.gateway.is_some() && !gateway["health"].is_null() => {
            format!("{overview}\n{}", health(&gateways))
        }
        (false, _) => overview + &unknown,
    })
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
    let mut rows =
        vec![vec![name.clone(), groups(gateway), labels(gateway), token, software, last_seen, runs, is_to_run, state(gateway)]];
    let machines = gateway["machines"].as_array().filter(|machines| machines.len() > 1);
    for (index, machine) in machines.into_iter().flatten().enumerate() {
        let (hardware, since) = (text(machine, "hardware"), ago(&machine["first_seen_at"]));
        let hardware = if hardware.is_empty() { "''".to_owned() } else { hardware };
        let state = match machine["new_name"].as_str() {
            Some(new_name) => format!("{hardware} becomes {new_name} at its next contact"),
            None if index == 0 => format!("{hardware} is the original, first seen {since}"),
            None => format!("clone, first seen {since}: tidegate gateways approve {name} --machine {hardware} --as NEW"),
        };
        let empty = std::iter::repeat_n(String::new(), 7);
        rows.push(std::iter::once(format!("  machine {}", index + 1)).chain(empty).chain([state]).collect());
    }
    rows
}
