//! `tidegate broker access`: grants and revokes a gateway's permissions in Pulsar, and creates tokens for the embedded
//! broker.

#![allow(rustdoc::broken_intra_doc_links)] // the help texts name TOML tables in brackets

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use crate::installation::embedded;
use crate::terminal::args::ConfigArgs;
use crate::terminal::error::{CliError, provision_exit_code};
use crate::terminal::output::print;
use tidegate_config::gateway_name;
use tidegate_config::units::parse_duration;
use tidegate_provision::access::{self, Permission, RolePermissions};

const AFTER: &str = "\
  tidegate broker access grant press-7 --config cloud.toml
  tidegate broker access grant press-7 --role plant-7 --dry-run
  tidegate broker access revoke press-7

A gateway needs permission to produce to the lanes of cloud.toml and to the reports topic, and to consume its own inbox,
its own commands, and models. Pulsar enforces this when authorizationEnabled is on. The role is the subject of the token
in uplink.token_file, or the name in the client certificate.

Exit codes: 0 success; 64 the configuration, token or cluster must be fixed first; 75 the cluster is unreachable.";

const AFTER_TOKEN: &str = "\
Examples:
  tidegate broker access grant press-7 --config cloud.toml
  tidegate broker access token press-7 --config cloud.toml > press-7.token

The token is signed with broker.secret_file. Put it into the gateway's uplink.token_file. It allows only what was
granted to its role, so \"tidegate broker access revoke\" makes it useless.";

#[derive(Subcommand, Clone, Debug)]
#[command(after_long_help = AFTER)]
pub enum AccessCommand {
    /// Grant a gateway's role the permissions that it needs, and no others
    #[command(after_long_help = AFTER)]
    Grant {
        #[command(flatten)]
        who: GatewayRoleArgs,
        /// List the missing permissions without changing anything
        #[arg(long)]
        dry_run: bool,
    },
    /// Revoke a gateway's permissions immediately, for example after theft or decommissioning
    #[command(after_long_help = AFTER)]
    Revoke {
        #[command(flatten)]
        who: GatewayRoleArgs,
    },
    /// Print a token for the embedded broker
    #[command(after_long_help = AFTER_TOKEN)]
    Token(TokenArgs),
}

#[derive(Args, Clone, Debug)]
pub struct TokenArgs {
    /// Role of the token, usually the gateway's name
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    role: String,
    /// Time after which the token expires, such as 365d [default: never]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    expires: Option<Duration>,
    #[command(flatten)]
    config: ConfigArgs,
}

#[derive(Args, Clone, Debug)]
pub struct GatewayRoleArgs {
    /// Name of the gateway (gateway.id)
    #[arg(value_parser = gateway_name)]
    gateway: String,
    /// Broker role of the gateway's credential [default: the gateway's name]
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    role: Option<String>,
    /// Server configuration file; only [pulsar], [[lane]] and [[cluster]] are used
    #[arg(short, long, value_name = "FILE", env = "TIDEGATE_CONFIG")]
    config: Option<PathBuf>,
}

pub fn run(command: &AccessCommand) -> Result<(), CliError> {
    let who = match command {
        AccessCommand::Token(args) => return token(args),
        AccessCommand::Grant { who, .. } | AccessCommand::Revoke { who } => who,
    };
    let config = embedded::load_cloud_config(who.config.as_deref())?;
    let role = who.role.as_ref().unwrap_or(&who.gateway);
    let failure = |e| CliError { code: provision_exit_code(&e), message: e.to_string() };
    let gateway = (access::find_shard(&config, &who.gateway).map_err(failure)?, who.gateway.as_str());
    let (done, words) = match command {
        AccessCommand::Grant { dry_run: true, .. } => (access::grant(&config, gateway, role, true), WOULD),
        AccessCommand::Grant { .. } => (access::grant(&config, gateway, role, false), GRANTED),
        _ => (access::revoke(&config, gateway, role), REVOKED),
    };
    print(&render(&done.map_err(failure)?, role, words));
    Ok(())
}

fn token(TokenArgs { role, expires, config }: &TokenArgs) -> Result<(), CliError> {
    let config = embedded::load_cloud_config(config.config.as_deref())?;
    print(&format!("{}\n", embedded::token(&config, role, *expires)?));
    if config.broker.superusers.contains(role) {
        eprintln!("tidegate: warning: {role} is in broker.superusers, so this token allows everything");
    }
    Ok(())
}

type Phrases = [&'static str; 3];
const WOULD: Phrases = ["does not yet have permission to", "already has permission to", ""];
const GRANTED: Phrases = ["now has permission to", "already had permission to", ""];
const REVOKED: Phrases = [
    "no longer has permission to",
    "still has namespace-wide permission (revoke it with pulsar-admin) to",
    "had no permissions",
];

fn render(all: &[RolePermissions], role: &str, [changed, left, nothing]: Phrases) -> String {
    let mut out = String::new();
    for RolePermissions { cluster, changed: done, unchanged: others } in all {
        for (words, rights) in [(changed, done), (left, others)] {
            if !rights.is_empty() {
                let rights: Vec<String> =
                    rights.iter().map(|Permission { action, resource, .. }| format!("  {action} {resource}")).collect();
                let _ = writeln!(out, "{cluster}: {role} {words}\n{}", rights.join("\n"));
            }
        }
        if done.is_empty() && others.is_empty() {
            let _ = writeln!(out, "{cluster}: {role} {nothing}");
        }
    }
    out
}
