//! The commands of `tidegate gateways` that decide which machine has which ID, name, groups and labels.

use clap::{Args, Subcommand};
use serde::Serialize;

use crate::client::cloud::{CloudArgs, ConfirmArgs, print_cloud_warnings};
use crate::terminal::args::ProfileArgs;
use crate::terminal::error::CliError;
use crate::terminal::text::in_clusters;
use tidegate_api::call::Call;
use tidegate_api::members::{ApproveRequest, GatewayChange, ReplaceRequest, SetRequest};
use tidegate_api::routes::{Operation, RESERVE};
use tidegate_config::gateway_name;

const AFTER_SET: &str = "\
  tidegate gateways set raspberrypi-3fa94c1e --name 'Pump station North'
  tidegate gateways set 'Pump station North' --group north --label line=2

Lists, the console, notifications and spreadsheets show the name, and commands take the name or the ID. The ID never
changes. Events and rules have the ID, and patterns such as store-* match IDs. To remove a name, set it to the
ID. --group replaces all groups.

Exit codes: 0 success; 64 unknown gateway, or the name is taken; 75 the server is unreachable.";

#[derive(Subcommand, Clone, Debug)]
pub enum MemberCommand {
    /// Let a waiting gateway in, or decide about a clone
    Approve {
        #[command(flatten)]
        target: Target,
        /// Hardware ID of one of its machines; without --as, it becomes the only one, as after a board swap
        #[arg(long, value_name = "ID")]
        machine: Option<String>,
        /// Give that machine this ID and a key of its own
        #[arg(long = "as", value_name = "ID", value_parser = gateway_name, requires = "machine")]
        new_id: Option<String>,
        /// Give the gateway this unknown or revoked key, which must have asked, and revoke its former key
        #[arg(long, value_name = "ID", conflicts_with_all = ["machine", "new_id"])]
        key: Option<String>,
    },
    /// Lock a gateway out at once, and keep its ID blocked
    Revoke(Target),
    /// Lock a gateway out, and print a join token that gives its ID, groups, document and models to another
    Replace {
        #[command(flatten)]
        target: Target,
        /// A gateway that has joined already and takes the ID, instead of a token
        #[arg(long, value_name = "GATEWAY")]
        with: Option<String>,
    },
    /// Lock a gateway out, delete its topics, and free its ID
    Remove {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Change a gateway's name, groups or labels
    #[command(after_long_help = AFTER_SET)]
    #[command(group(
        clap::ArgGroup::new("change")
            .required(true)
            .multiple(true)
            .args(["name", "group", "label", "no_groups", "reserve"])
    ))]
    Set {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        profile: ProfileArgs,
        /// Take the gateway out of all groups
        #[arg(long, conflicts_with = "group")]
        no_groups: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

#[derive(Args, Clone, Debug)]
pub struct Target {
    /// Name or ID of the gateway
    gateway: String,
    /// Accept an ID that the server does not know, for a gateway that has yet to join
    #[arg(long)]
    reserve: bool,
    #[command(flatten)]
    at: CloudArgs,
}

impl Target {
    fn call(&self, operation: Operation) -> Call {
        let call = operation.at(&[&self.gateway]);
        if self.reserve { call.with(RESERVE, "true") } else { call }
    }

    /// Sends a request about this gateway, and prints the cloud's warnings.
    fn post(&self, operation: Operation, request: &impl Serialize) -> Result<GatewayChange, CliError> {
        let change: GatewayChange = self.at.client()?.post(self.call(operation), request)?;
        print_cloud_warnings(&change.warnings);
        Ok(change)
    }
}

pub fn change(command: &MemberCommand) -> Result<String, CliError> {
    let done = match command {
        MemberCommand::Approve { target, key: Some(key), .. } => {
            let request = ApproveRequest { key: Some(key.clone()), ..ApproveRequest::default() };
            target.post(Operation::ApproveGateway, &request)?;
            format!("key {key} now belongs to {}; it delivers within six hours if it is online", target.gateway)
        }
        MemberCommand::Approve { target, machine, new_id, key: None } => {
            let request = ApproveRequest { machine: machine.clone(), new_id: new_id.clone(), key: None };
            target.post(Operation::ApproveGateway, &request)?;
            match (machine, new_id) {
                (_, Some(name)) => {
                    format!("the machine becomes {name} at its next contact, within an hour if it is online")
                }
                (Some(machine), None) => format!("{machine} is now the only machine of {}", target.gateway),
                (None, None) => format!("approved {}; it delivers within an hour if it is online", target.gateway),
            }
        }
        MemberCommand::Revoke(target @ Target { gateway, at, .. }) => {
            let change: GatewayChange = at.client()?.post_empty(target.call(Operation::RevokeGateway))?;
            print_cloud_warnings(&change.warnings);
            let clusters = in_clusters(&change.clusters);
            format!(
                "revoked {gateway}{clusters}; \"tidegate gateways replace {}\" gives its ID to another machine",
                change.gateway
            )
        }
        MemberCommand::Replace { target, with } => {
            let gateway = &target.gateway;
            let change = target.post(Operation::ReplaceGateway, &ReplaceRequest { with: with.clone() })?;
            let clusters = in_clusters(&change.clusters);
            match (with, change.token) {
                (Some(other), _) => {
                    format!("revoked the key of {gateway}{clusters}; {other} takes its place at its next contact")
                }
                (None, Some(token)) => {
                    eprintln!(
                        "revoked the key of {gateway}{clusters}; run this once on its replacement: sudo tidegate join TOKEN"
                    );
                    token
                }
                (None, None) => {
                    format!("revoked the key of {gateway}{clusters}; set up [join] to let a replacement join")
                }
            }
        }
        MemberCommand::Remove { target: target @ Target { gateway, at, .. }, confirm } => {
            let change: GatewayChange =
                at.client()?.change_asking(target.call(Operation::RemoveGateway), confirm.yes)?;
            print_cloud_warnings(&change.warnings);
            format!(
                "removed {gateway}{}; its events stay under the ID {}",
                in_clusters(&change.clusters),
                change.gateway
            )
        }
        MemberCommand::Set { target, profile, no_groups, confirm } => {
            let groups = (*no_groups || !profile.group.is_empty()).then(|| profile.group.clone());
            let request = SetRequest { name: profile.name.clone(), groups, labels: profile.labels() };
            let change: GatewayChange =
                target.at.client()?.post_asking(target.call(Operation::SetGateway), &request, confirm.yes)?;
            print_cloud_warnings(&change.warnings);
            match &profile.name {
                Some(name) => format!("{} is now called {name}; its ID stays {}", target.gateway, change.gateway),
                None => format!("changed {}", target.gateway),
            }
        }
    };
    Ok(done + "\n")
}
