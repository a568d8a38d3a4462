//! `tidegate gateways restart`: restarts gateways through the cloud.

use crate::client::remote::RemoteArgs;
use crate::terminal::args::ConfigArgs;
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use tidegate_fleet::artifact::Action;

pub const AFTER: &str = "\
The gateway finishes its requests, and starts its program again. The machine is not rebooted, and no event is lost. A
gateway whose local configuration has become invalid refuses, because it would not come back.

  tidegate gateways restart press-7
  tidegate gateways restart --group plant-7

Exit codes: 0 the gateways are restarting; 1 one refused; 64 unknown gateway, or no permission; 75 no answer in time (a
gateway that returns within a day still restarts).";

#[derive(clap::Args, Clone, Debug)]
#[command(group(clap::ArgGroup::new("gateways").required(true).multiple(true).args(["gateway", "group"])))]
#[command(mut_arg("gateway", |arg| arg.long(None)))]
pub struct RestartArgs {
    #[command(flatten)]
    remote: RemoteArgs,
    #[command(flatten)]
    config: ConfigArgs,
}

pub fn run(args: &RestartArgs) -> Result<(), CliError> {
    let cloud = args.remote.client(args.config.config.as_deref())?;
    args.remote.ask_all(&cloud, &Action::Restart, |gateway, _| {
        print(&format!("{gateway} is restarting\n"));
        Ok(())
    })
}
