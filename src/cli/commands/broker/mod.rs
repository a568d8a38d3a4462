//! `tidegate broker`: runs the embedded broker, and sets up, reads or changes that one or Pulsar.

mod access;
mod migrate;
mod promote;
pub mod provision;
mod replay;
mod run;

use clap::Subcommand;

use crate::terminal::args::ConfigArgs;
use crate::terminal::error::CliError;

#[derive(Subcommand)]
pub(crate) enum BrokerCommand {
    /// Run only the embedded Pulsar-compatible broker
    #[command(after_long_help = run::AFTER)]
    Run(ConfigArgs),
    /// Create the tenant, namespaces and topics
    #[command(after_long_help = provision::AFTER)]
    Provision(provision::ProvisionArgs),
    /// Move the control plane to another Pulsar cluster
    #[command(after_long_help = promote::AFTER)]
    Promote(promote::PromoteArgs),
    /// Grant or revoke the permissions of a gateway on its own
    #[command(subcommand)]
    Access(access::AccessCommand),
    /// Print, count or copy events that the broker retains
    #[command(subcommand)]
    Replay(Box<replay::ReplayCommand>),
    /// Move from the embedded broker to Pulsar
    #[command(after_long_help = migrate::AFTER)]
    Migrate(migrate::MigrateArgs),
}

pub(crate) fn run(command: &BrokerCommand) -> Result<(), CliError> {
    match command {
        BrokerCommand::Run(args) => run::run(args),
        BrokerCommand::Provision(args) => provision::load_and_run(args),
        BrokerCommand::Promote(args) => promote::run(args),
        BrokerCommand::Access(command) => access::run(command),
        BrokerCommand::Replay(command) => replay::run(command),
        BrokerCommand::Migrate(args) => migrate::run(args),
    }
}
