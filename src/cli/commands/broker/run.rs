//! `tidegate broker run`: runs only the embedded broker.

use crate::installation::fleet_state;
use crate::server::process::load_and_start_logs;
use crate::terminal::args::ConfigArgs;
use crate::terminal::error::CliError;

pub const AFTER: &str = "\
The section [broker] of cloud.toml configures it (see docs/reference/broker.md):
  tidegate broker run        listens on 127.0.0.1:6650, stores in ./tidegate-cloud-data/broker

Its service URL is pulsar://127.0.0.1:6650, its admin URL http://127.0.0.1:6650.
Every key can also be set as an environment variable, such as TIDEGATE_BROKER_DIR.
Exit codes: 0 clean shutdown; 64 invalid command line or configuration; 70 internal error; 75 temporary failure.";

pub fn run(args: &ConfigArgs) -> Result<(), CliError> {
    let config = load_and_start_logs(args)?;
    if config.is_embedded {
        fleet_state::ensure_present(&config)?;
    }
    tidegate_broker::run(&config).map_err(CliError::from)
}
