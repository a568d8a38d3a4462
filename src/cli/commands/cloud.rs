//! `tidegate cloud`: runs the cloud side.

use crate::installation::embedded;
use crate::server::process::{self, load_and_start_logs};
use crate::terminal::args::ConfigArgs;
use crate::terminal::error::CliError;

pub const AFTER: &str = "\
First steps (config/cloud.toml explains every key):
  tidegate init --name cloud.example --dir server     creates keys and server/cloud.toml
  tidegate cloud --config server/cloud.toml &
  tidegate tail --config server/cloud.toml            follows events as they arrive

With service = \"embedded\" in [pulsar], it runs and provisions its own broker, and needs no Pulsar. For a
Pulsar cluster in a cloud.toml of your own, run \"tidegate broker provision\" first.

Every key of a [section] can also be set as an environment variable, such as TIDEGATE_HTTP_LISTEN.

Exit codes: 0 clean shutdown; 64 invalid command line or configuration; 70 internal error; 75 temporary failure.";

pub fn run(args: &ConfigArgs) -> Result<(), CliError> {
    if let Some(file) = &args.config {
        process::heal_config(file)?;
    }
    let mut config = load_and_start_logs(args)?;
    embedded::authorize(&mut config)?;
    process::run(&config)
}
