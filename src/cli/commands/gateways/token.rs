//! `tidegate gateways token`: creates, lists and revokes the tokens with which gateways join.

use clap::{Args, Subcommand};
use serde_json::Value;

use crate::client::cloud::{CloudArgs, print_cloud_warnings};
use crate::client::gateway_state::labels;
use crate::terminal::args::ProfileArgs;
use crate::terminal::error::CliError;
use crate::terminal::table::table;
use crate::terminal::text::{in_clusters, json_line, pluralize};
use tidegate_api::List;
use tidegate_api::members::{JoinTokenRequest, TokenRevocation, TokenView};
use tidegate_api::routes::Operation;

const AFTER: &str = "\
  tidegate gateways token create --group plant-7 --metered
  tidegate gateways token create --uses 200 --expires 365d --require-approval > join-token
  tidegate gateways token list
  tidegate gateways token revoke 3f9c0a7be214 --gateways

Whoever has a token can add gateways to its groups and read their documents. The server stores only a hash, so it shows
a token only once. \"tidegate gateways list\" shows the token with which each gateway came.

Exit codes: 0 success; 64 the server rejected the request; 75 the server is unreachable.";

#[derive(Subcommand, Clone, Debug)]
#[command(after_long_help = AFTER)]
pub enum JoinTokenCommand {
    /// Print a new token for "tidegate join"
    #[command(after_long_help = AFTER)]
    Create(CreateArgs),
    /// List the tokens, without their secrets
    List {
        /// Print one JSON object per line
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        at: CloudArgs,
    },
    /// Let no more gateways join with a token
    Revoke {
        /// The ID that "tidegate gateways token list" shows
        id: String,
        /// Also revoke every gateway that came with the token, as after a leak
        #[arg(long)]
        gateways: bool,
        #[command(flatten)]
        at: CloudArgs,
    },
}

#[derive(Args, Clone, Debug)]
pub struct CreateArgs {
    #[command(flatten)]
    profile: ProfileArgs,
    /// Save data on SIM cards: events wait up to a minute, and are sent together (uplink.profile = "metered")
    #[arg(long)]
    metered: bool,
    /// Number of gateways that may join with the token [default: unlimited, or 1 with --name]
    #[arg(long, value_name = "N")]
    uses: Option<u32>,
    /// Time after which no gateway can join with the token
    #[arg(long, value_name = "TIME", default_value = "30d")]
    expires: String,
    /// Let each gateway wait for "tidegate gateways approve"
    #[arg(long)]
    require_approval: bool,
    #[command(flatten)]
    at: CloudArgs,
}

pub fn run(command: &JoinTokenCommand) -> Result<String, CliError> {
    match command {
        JoinTokenCommand::Create(args) => create(args),
        JoinTokenCommand::List { json, at } => {
            let cloud = at.client()?;
            if *json {
                return Ok(cloud.get::<List<Value>>(Operation::ListJoinTokens)?.items.iter().map(json_line).collect());
            }
            let tokens = cloud.get::<List<TokenView>>(Operation::ListJoinTokens)?.items;
            let head = ["ID", "STATE", "USES", "EXPIRES", "GROUPS", "LABELS", "CREATED BY", "NOTE"];
            Ok(table(&head, &tokens.iter().map(row).collect::<Vec<_>>()))
        }
        JoinTokenCommand::Revoke { id, gateways, at } => {
            // The path goes into the operator log, so it must not be the token itself.
            if id.is_empty() || !id.bytes().all(|c| c.is_ascii_hexdigit()) {
                return Err(CliError::usage(
                    "this is not the ID of a token; \"tidegate gateways token list\" shows the IDs",
                ));
            }
            let revocation: TokenRevocation =
                at.client()?.change(Operation::RevokeJoinToken.at(&[id]).with("gateways", &gateways.to_string()))?;
            print_cloud_warnings(&revocation.warnings);
            let id = format!("{id}{}", in_clusters(&revocation.clusters));
            let count = revocation.gateways.len();
            let came = format!("{} that came with it", pluralize(count, "gateway"));
            if *gateways {
                Ok(format!("revoked join token {id}, and {came}\n"))
            } else if count > 0 {
                Ok(format!("revoked join token {id}, but not the {came}; add --gateways for that\n"))
            } else {
                Ok(format!("revoked join token {id}\n"))
            }
        }
    }
}

fn create(args: &CreateArgs) -> Result<String, CliError> {
    let request = JoinTokenRequest {
        name: args.profile.name.clone(),
        groups: args.profile.group.clone(),
        labels: args.profile.labels(),
        metered: args.metered,
        uses: args.uses,
        expires_in: Some(args.expires.clone()),
        require_approval: args.require_approval,
    };
    // A retry can leave a second token, whose secret nobody has.
    let TokenView { id, token, uses_max, expires_at, .. } =
        args.at.client()?.post(Operation::CreateJoinToken, &request)?;
    let gateways = match uses_max {
        Some(count) => pluralize(count as usize, "gateway"),
        None => "any number of gateways".to_owned(),
    };
    eprintln!("created join token {id} for {gateways}, valid until {}", expires_at.unwrap_or_default());
    eprintln!("keep it secret, and run this on each gateway: sudo tidegate join TOKEN");
    eprintln!("where Tidegate is not installed yet: sudo sh install.sh --release ARCHIVE --join TOKEN");
    Ok(token.unwrap_or_default() + "\n")
}

fn row(token: &TokenView) -> Vec<String> {
    let uses = match token.uses_max {
        Some(max) => format!("{} of {max}", token.uses),
        None => token.uses.to_string(),
    };
    let mut notes = Vec::new();
    if let Some(name) = &token.name {
        notes.push(format!("for {name}"));
    }
    if let Some(gateway) = &token.gateway {
        notes.push(format!("only for {gateway}"));
    }
    if token.require_approval {
        notes.push("requires approval".to_owned());
    }
    if token.metered {
        notes.push("metered".to_owned());
    }
    vec![
        token.id.clone(),
        token.state.text().to_owned(),
        uses,
        token.expires_at.as_deref().unwrap_or("never").to_owned(),
        token.groups.join(","),
        labels(&token.labels),
        token.by.clone(),
        notes.join(", "),
    ]
}
