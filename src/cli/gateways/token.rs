//! `tidegate gateways token`: creates, lists and revokes the tokens with which gateways join.

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::shared::args::ProfileArgs;
use crate::shared::cloud_client::{CloudArgs, print_cloud_warnings};
use crate::shared::error::CliError;
use crate::shared::gateway_state::{groups, labels};
use crate::shared::table::table;
use crate::shared::text::{pluralize, text};

const PATH: &str = "/v1/join-tokens";

const AFTER: &str = "\
  tidegate gateways token create --group plant-7
  tidegate gateways token create --uses 200 --expires 365d --require-approval > join-token
  tidegate gateways token list
  tidegate gateways token revoke 3f9c0a7be214 --gateways

Whoever has a token can add gateways to its groups and read their documents. The cloud stores only a hash, so it shows a
token only once. \"tidegate gateways list\" shows the token with which each gateway came.

Exit codes: 0 success; 64 the cloud rejected the request; 75 the cloud is unreachable.";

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
    /// Number of gateways that may join with the token [default: unlimited]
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
            let answer = at.client()?.get(PATH)?;
            let tokens = answer["items"].as_array().map(Vec::as_slice).unwrap_or_default();
            if *json {
                return Ok(tokens.iter().map(|token| format!("{token}\n")).collect());
            }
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
            let answer = at.client()?.delete(&format!("{PATH}/{id}?gateways={gateways}"))?;
            print_cloud_warnings(&answer);
            let count = answer["gateways"].as_array().map_or(0, Vec::len);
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

fn create(
    CreateArgs { profile, uses: uses_max, expires, require_approval, at }: &CreateArgs,
) -> Result<String, CliError> {
    let request = json!({
        "groups": profile.group,
        "labels": profile.labels(),
        "uses": uses_max,
        "expires_in": expires,
        "require_approval": require_approval,
    });
    // A retry can leave a second token, whose secret nobody has.
    let token = at.client()?.post(PATH, &request.to_string())?;
    let who = uses(&token["uses_max"]).unwrap_or_else(|| "any number of gateways".to_owned());
    eprintln!("created join token {} for {who}, valid until {}", text(&token, "id"), text(&token, "expires_at"));
    eprintln!("keep it secret, and run this on each gateway: sudo tidegate join TOKEN");
    Ok(text(&token, "token") + "\n")
}

fn uses(count: &Value) -> Option<String> {
    Some(pluralize(usize::try_from(count.as_u64()?).ok()?, "gateway"))
}

fn row(token: &Value) -> Vec<String> {
    let of = token["uses_max"].as_u64().map(|max| format!(" of {max}")).unwrap_or_default();
    let note = match token["gateway"].as_str() {
        Some(gateway) => format!("only for {gateway}"),
        None if token["require_approval"] == true => "requires approval".to_owned(),
        None => String::new(),
    };
    let (uses, expires) =
        (format!("{}{of}", token["uses"]), token["expires_at"].as_str().unwrap_or("never").to_owned());
    vec![text(token, "id"), text(token, "state"), uses, expires, groups(token), labels(token), text(token, "by"), note]
}
