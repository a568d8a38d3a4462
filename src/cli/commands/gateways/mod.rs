//! `tidegate gateways`: shows the fleet, asks its gateways, and decides which machine has which ID.

mod fetch;
mod list;
mod logs;
mod members;
mod restart;
mod token;

use clap::Subcommand;

use crate::terminal::error::CliError;
use crate::terminal::output::print;

const AFTER: &str = "\
  tidegate gateways token create --group plant-7
  tidegate gateways list
  tidegate gateways show press-7
  tidegate gateways set press-7 --group plant-7 --label line=2
  tidegate gateways set raspberrypi-3fa94c1e --name 'Pump station North'
  tidegate gateways replace press-7

Exit codes: 0 success; 64 unknown gateway, or the server rejected the request; 75 the server is unreachable.";

#[derive(Subcommand, Clone, Debug)]
#[command(after_long_help = AFTER)]
pub enum GatewaysCommand {
    /// List the gateways, with the state that they last reported
    #[command(after_long_help = list::AFTER)]
    List(list::ListArgs),
    /// Show one gateway, with its health and the details of its problems
    #[command(after_long_help = list::AFTER)]
    Show(list::ShowArgs),
    /// Read a gateway's log
    #[command(after_long_help = logs::AFTER)]
    Logs(logs::LogsArgs),
    /// Fetch the raw events that a gateway keeps behind its summaries
    #[command(after_long_help = fetch::AFTER)]
    Fetch(fetch::FetchArgs),
    /// Restart the program on gateways
    #[command(after_long_help = restart::AFTER)]
    Restart(restart::RestartArgs),
    #[command(flatten)]
    Change(members::MemberCommand),
    /// Create, list or revoke the tokens with which gateways join
    #[command(subcommand)]
    Token(token::JoinTokenCommand),
}

pub fn run(command: &GatewaysCommand) -> Result<(), CliError> {
    let text = match command {
        GatewaysCommand::List(args) => list::list(args)?,
        GatewaysCommand::Show(args) => list::show(args)?,
        GatewaysCommand::Logs(args) => return logs::run(args),
        GatewaysCommand::Fetch(args) => return fetch::run(args),
        GatewaysCommand::Restart(args) => return restart::run(args),
        GatewaysCommand::Change(command) => members::change(command)?,
        GatewaysCommand::Token(command) => token::run(command)?,
    };
    print(&text);
    Ok(())
}
