//! `tidegate devices config`: sets the configurations that devices fetch from their gateways, and says who has them.

mod selection;
mod states;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use serde::de::IgnoredAny;

use self::selection::GatewayArgs;
use crate::client::cloud::{CloudArgs, CloudClient};
use crate::terminal::error::CliError;
use crate::terminal::files;
use crate::terminal::output::print;
use crate::terminal::text::{json_line, pluralize};
use tidegate_api::device_configs::{ChangedConfigs, GatewayConfigsView, SetConfigRequest, UnsetConfigRequest};
use tidegate_api::routes::Operation;
use tidegate_config::units::parse_duration;
use tidegate_fleet::assignment_number::NEW_EPOCH;
use tidegate_fleet::device_configs::{CONTENT_BYTES_MAX, Content};

pub const AFTER: &str = "\
The server keeps each configuration until it is unset, and sends it to the gateway again after a new disk. Gateways and
devices may be offline. A device gets it from GET /v1/devices/NAME/config, or on the MQTT topic devices/NAME/config.

  tidegate devices config set freezer-2 --gateway store-7 --data '{\"setpoint\":-20}' --wait
  tidegate devices config set 'freezer-*' --group north --file freezer.json
  tidegate devices config list 'freezer-*'
  tidegate devices config list freezer-2 --gateway store-7 --data
  tidegate devices config unset freezer-2 --gateway store-7

\"set\" looks devices up among those that have sent events so far. Only a name with --gateway needs no event.

Exit codes: 0 success; 1 with --wait: a gateway has refused it; 64 invalid request; 75 the server is unreachable, or
--wait has timed out.";

const JSON: &str = "application/json";

#[derive(Subcommand, Clone, Debug)]
pub enum ConfigCommand {
    /// Give devices a configuration
    #[command(after_long_help = AFTER)]
    Set(SetArgs),
    /// Remove the configuration of devices
    #[command(after_long_help = AFTER)]
    Unset(UnsetArgs),
    /// List the configurations, and whether their devices have fetched them
    #[command(after_long_help = AFTER)]
    List(ListArgs),
}

#[derive(Args, Clone, Debug)]
#[command(group(clap::ArgGroup::new("content").required(true).args(["data", "file"])))]
pub struct SetArgs {
    /// Names of the devices; * matches any text
    #[arg(required = true, value_name = "DEVICE")]
    devices: Vec<String>,
    #[command(flatten)]
    on: GatewayArgs,
    /// The configuration, as JSON
    #[arg(long, value_name = "JSON")]
    data: Option<String>,
    /// File to send unchanged as the configuration
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Media type of the file [default: application/json for *.json, otherwise application/octet-stream]
    #[arg(long, value_name = "TYPE", conflicts_with = "data")]
    content_type: Option<String>,
    /// Wait until all these devices have fetched it
    #[arg(long)]
    wait: bool,
    /// Stop waiting after this time; the configuration stays
    #[arg(long, value_name = "TIME", requires = "wait", default_value = "5min", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Args, Clone, Debug)]
pub struct UnsetArgs {
    /// Names of the devices; * matches any text
    #[arg(required = true, value_name = "DEVICE")]
    devices: Vec<String>,
    #[command(flatten)]
    on: GatewayArgs,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// Names of the devices; * matches any text
    #[arg(default_value = "*", value_name = "DEVICE")]
    devices: Vec<String>,
    #[command(flatten)]
    on: GatewayArgs,
    /// Print one JSON object per gateway
    #[arg(long)]
    json: bool,
    /// Print the configuration itself, of one device
    #[arg(long, conflicts_with = "json")]
    data: bool,
    #[command(flatten)]
    at: CloudArgs,
}

pub fn run(command: &ConfigCommand) -> Result<(), CliError> {
    match command {
        ConfigCommand::Set(args) => set(args),
        ConfigCommand::Unset(args) => unset(args),
        ConfigCommand::List(args) => list(args),
    }
}

fn set(args: &SetArgs) -> Result<(), CliError> {
    let content = content_of(args)?;
    content.check().map_err(CliError::usage)?;
    let cloud = args.at.client()?;
    let request = SetConfigRequest { devices: args.on.find_devices(&cloud, &args.devices)?, content };
    let ChangedConfigs { changed, ahead } = cloud.post(Operation::SetDeviceConfigs, &request)?;
    warn_if_ahead(&ahead);
    let count: usize = request.devices.values().map(|names| names.len()).sum();
    let unchanged = if changed < count { format!("; {} had it already", count - changed) } else { String::new() };
    let gateways = pluralize(request.devices.len(), "gateway");
    print(&format!("set the configuration of {} on {gateways}{unchanged}\n", pluralize(count, "device")));
    if args.wait {
        return states::wait(&cloud, &request.devices, args.timeout);
    }
    eprintln!("tidegate: `tidegate devices config list` shows who has fetched it");
    Ok(())
}

fn warn_if_ahead(gateways: &[String]) {
    if let Some(first) = gateways.first() {
        eprintln!(
            "tidegate: the change does not reach {}, whose configurations the server does not know; see `tidegate \
             config show --gateway {first} --part device-configs`, and repeat the lost changes, or {NEW_EPOCH}",
            gateways.join(", ")
        );
    }
}

fn content_of(args: &SetArgs) -> Result<Content, CliError> {
    let Some(file) = &args.file else {
        let text = args.data.clone().unwrap_or_default();
        serde_json::from_str::<IgnoredAny>(&text)
            .map_err(|e| CliError::usage(format!("--data is not valid JSON: {e}; send other content with --file")))?;
        return Ok(Content { content_type: JSON.to_owned(), data: text.into_bytes() });
    };
    let data = files::read(file, CONTENT_BYTES_MAX)?.to_vec();
    let is_json = file.extension().is_some_and(|extension| extension == "json");
    let by_name = if is_json { JSON } else { "application/octet-stream" };
    if is_json && args.content_type.is_none() {
        serde_json::from_slice::<IgnoredAny>(&data).map_err(|e| {
            CliError::usage(format!("{} is not valid JSON: {e}; fix it, or pass --content-type", file.display()))
        })?;
    }
    Ok(Content { content_type: args.content_type.clone().unwrap_or_else(|| by_name.to_owned()), data })
}

fn unset(args: &UnsetArgs) -> Result<(), CliError> {
    let cloud = args.at.client()?;
    let found = args.on.find_configs(&cloud, &args.devices)?;
    if found.is_empty() {
        return Err(no_config());
    }
    let names = found.into_iter().map(|view| (view.gateway, view.devices.into_iter().map(|it| it.device).collect()));
    let request = UnsetConfigRequest { devices: names.collect() };
    let ChangedConfigs { changed, ahead } = cloud.post(Operation::UnsetDeviceConfigs, &request)?;
    warn_if_ahead(&ahead);
    print(&format!(
        "unset the configuration of {}; a device keeps what it has fetched\n",
        pluralize(changed, "device")
    ));
    Ok(())
}

fn list(args: &ListArgs) -> Result<(), CliError> {
    let cloud = args.at.client()?;
    let mut found = args.on.find_configs(&cloud, &args.devices)?;
    if args.data {
        print(&fetch_text(&cloud, &found)?);
    } else if args.json {
        print(&found.iter().map(json_line).collect::<String>());
    } else if found.is_empty() {
        print("no such device has a configuration from the server; set one with `tidegate devices config set`\n");
    } else {
        let names = cloud.names()?;
        for view in &mut found {
            view.gateway = names.name_of(&view.gateway);
        }
        print(&format!("{}{}\n", states::rows(&found), states::summary(&found)));
    }
    Ok(())
}

/// Returns the configuration of the only device in `found`.
fn fetch_text(cloud: &CloudClient, found: &[GatewayConfigsView]) -> Result<String, CliError> {
    let GatewayConfigsView { gateway, devices, .. } = match found {
        [] => return Err(no_config()),
        [only] => only,
        _ => return Err(CliError::usage("several gateways have such a device; choose one with --gateway")),
    };
    let [config] = devices.as_slice() else {
        return Err(CliError::usage("several devices match, and --data takes one; give its whole name"));
    };
    let content: Content = cloud.get(Operation::GetDeviceConfig.at(&[gateway, &config.device]))?;
    let text = String::from_utf8(content.data).map_err(|_| {
        CliError::usage("the configuration is not text; compare its hash in `tidegate devices config list --json`")
    })?;
    Ok(format!("{}\n", text.strip_suffix('\n').unwrap_or(&text)))
}

fn no_config() -> CliError {
    CliError::usage("no such device has a configuration from the server; see `tidegate devices config list`")
}
