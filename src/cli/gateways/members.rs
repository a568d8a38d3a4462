//! The commands of `tidegate gateways` that decide which machine has which name, groups and labels.

use clap::{Args, Subcommand};
use serde::Serialize;

use crate::shared::args::ProfileArgs;
use crate::shared::cloud_client::{CloudArgs, print_cloud_warnings};
use crate::shared::error::CliError;
use crate::shared::text::in_clusters;
use tidegate_api::members::{ApproveRequest, GatewayChange, ReplaceRequest, SetRequest};
use tidegate_config::gateway_name;

#[derive(Subcommand, Clone, Debug)]
pub enum MemberCommand {
    /// Let a waiting gateway in, or decide about a clone
    Approve {
        #[command(flatten)]
        target: Target,
        /// Hardware ID of one of its machines; without --as, it becomes the only one, as after a board swap
        #[arg(long, value_name = "ID")]
        machine: Option<String>,
        /// Give that machine this name and a key of its own
        #[arg(long = "as", value_name = "NAME", value_parser = gateway_name, requires = "machine")]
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
pub struct Target {
    /// Name of the gateway
    #[arg(value_parser = gateway_name)]
    gateway: String,
    #[command(flatten)]
    at: CloudArgs,
}

impl Target {
    /// Sends a request about this gateway, and prints the cloud's warnings.
    fn post(&self, action: &str, request: &impl Serialize) -> Result<GatewayChange, CliError> {
        let change: GatewayChange =
            self.at.client()?.post(&format!("/v1/gateways/{}/{action}", self.gateway), request)?;
        print_cloud_warnings(&change.warnings);
        Ok(change)
    }
}

pub fn change(command: &MemberCommand) -> Result<String, CliError> {
    let done = match command {
        MemberCommand::Approve { target, key: Some(key), .. } => {
            target.post("approve", &ApproveRequest { key: Some(key.clone()), ..ApproveRequest::default() })?;
            format!("key {key} now has the name {}; it delivers within six hours if it is online", target.gateway)
        }
        MemberCommand::Approve { target, machine, new_name, key: None } => {
            target
                .post("approve", &ApproveRequest { machine: machine.clone(), new_name: new_name.clone(), key: None })?;
            match (machine, new_name) {
                (_, Some(name)) => {
                    format!("the machine becomes {name} at its next contact, within an hour if it is online")
                }
                (Some(machine), None) => format!("{machine} is now the only machine of {}", target.gateway),
                (None, None) => format!("approved {}; it delivers within an hour if it is online", target.gateway),
            }
        }
        MemberCommand::Revoke(Target { gateway, at }) => {
            let change: GatewayChange = at.client()?.post_empty(&format!("/v1/gateways/{gateway}/revoke"))?;
            print_cloud_warnings(&change.warnings);
            let clusters = in_clusters(&change.clusters);
            format!(
                "revoked {gateway}{clusters}; \"tidegate gateways replace {gateway}\" gives its name to another machine"
            )
        }
        MemberCommand::Replace { target, with } => {
            let gateway = &target.gateway;
            let change = target.post("replace", &ReplaceRequest { with: with.clone() })?;
            let clusters = in_clusters(&change.clusters);
            match (with, change.token) {
                (Some(other), _) => {
                    format!("revoked the key of {gateway}{clusters}; {other} takes the name at its next contact")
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
        MemberCommand::Remove(Target { gateway, at }) => {
            let change: GatewayChange = at.client()?.delete(&format!("/v1/gateways/{gateway}"))?;
            print_cloud_warnings(&change.warnings);
            format!("removed {gateway}{}", in_clusters(&change.clusters))
        }
        MemberCommand::Set { target, profile, no_groups } => {
            let groups = (*no_groups || !profile.group.is_empty()).then(|| profile.group.clone());
            target.post("set", &SetRequest { groups, labels: profile.labels() })?;
            format!("changed {}", target.gateway)
        }
    };
    Ok(done + "\n")
}
