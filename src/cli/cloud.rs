//! `tidegate cloud`: runs the cloud side.

use crate::shared::args::ConfigArgs;
use crate::shared::embedded;
use crate::shared::error::CliError;
use crate::shared::server::{self, load_and_start_logs};

pub const AFTER: &str = "\
First steps (config/cloud.toml explains every key):
  tidegate provision --config cloud.toml      creates the topics in Pulsar
  tidegate cloud --config cloud.toml &
  tidegate tail --config cloud.toml           follows events as they arrive
  tidegate nodes --config cloud.toml          lists the gateways

With service = \"embedded\" in [pulsar], it runs and provisions its own broker, and needs no Pulsar.

Every key of a [section] can also be set as an environment variable, such as TIDEGATE_HTTP_LISTEN.

Exit codes: 0 clean shutdown; 64 invalid command line or configuration; 70 internal error; 75 temporary failure.";

pub fn run(args: &ConfigArgs) -> Result<(), CliError> {
    let mut config = load_and_start_logs(args)?;
    embedded::authorize(&mut config)?;
    server::run(&config)
}
