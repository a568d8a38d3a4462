//! `tidegate operators`: the people who manage gateways, their logins and their log.

mod file;
mod link;
mod log;
mod login;
mod roster;

use clap::Subcommand;

use crate::client::cloud::CloudArgs;
use crate::terminal::error::CliError;
use crate::terminal::output::print;

#[derive(Subcommand)]
pub enum OperatorsCommand {
    #[command(flatten)]
    Roster(roster::RosterCommand),
    /// Save an operator's address and token on this machine
    #[command(after_long_help = login::AFTER)]
    Login(login::LoginArgs),
    /// Print a link that signs you in to the console
    #[command(after_long_help = link::AFTER)]
    Link(CloudArgs),
    /// Show who changed what on the server
    #[command(after_long_help = log::AFTER)]
    Log(log::OperatorLogArgs),
}

pub fn run(command: &OperatorsCommand) -> Result<(), CliError> {
    match command {
        OperatorsCommand::Roster(command) => roster::run(command).map(|text| print(&text)),
        OperatorsCommand::Login(args) => login::run(args),
        OperatorsCommand::Link(at) => link::run(at).map(|text| print(&text)),
        OperatorsCommand::Log(args) => log::run(args).map(|text| print(&text)),
    }
}
