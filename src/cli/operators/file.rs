//! `tidegate operators add` and `remove`: change the entries of the cloud's operators file.

use std::io;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};

use crate::shared::args::ConfigArgs;
use crate::shared::error::CliError;
use crate::shared::files::replace;
use crate::shared::terminal::print;
use crate::shared::{bundle, embedded, operators};
use tidegate_cloud::api::operators::is_name;
use tidegate_common::sys::{files, random};
use tidegate_config::CloudConfig;
use tidegate_fleet::join::SharedSecret;
use tidegate_storage::service_user;

const AFTER: &str = "\
Run it on the server. The change takes effect at once.

  tidegate operators add anna > anna.token
  tidegate operators add prometheus --role viewer
  tidegate operators remove anna

The token is shown only once. Use it with \"tidegate operators login\", in the console, or as a bearer token. A viewer
may read, an operator may also push and send commands, and an admin may also decide which keys and gateways are
trusted.";

#[derive(Subcommand, Clone, Debug)]
#[command(after_long_help = AFTER)]
pub enum EditCommand {
    /// Add an operator, and print the token
    #[command(after_long_help = AFTER)]
    Add {
        #[command(flatten)]
        who: OperatorArgs,
        /// What the operator may do
        #[arg(long, default_value = "operator", value_parser = ["viewer", "operator", "admin"])]
        role: String,
    },
    /// Remove an operator, whose token then stops working
    Remove(OperatorArgs),
}

#[derive(Args, Clone, Debug)]
pub struct OperatorArgs {
    /// Name of the operator, as it appears in the operator log
    #[arg(value_parser = name)]
    name: String,
    /// Operators file; created if missing [default: control.operators_file of the configuration]
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    config: ConfigArgs,
}

#[derive(Debug, thiserror::Error)]
#[error("use 1 to 64 letters, digits and -_.@+")]
struct NameError;

fn name(text: &str) -> Result<String, NameError> {
    if is_name(text) { Ok(text.to_owned()) } else { Err(NameError) }
}

pub fn run(command: &EditCommand) -> Result<(), CliError> {
    let (EditCommand::Add { who, .. } | EditCommand::Remove(who)) = command;
    let config = who.file.is_none().then(|| embedded::load_cloud_config(who.config.config.as_deref())).transpose()?;
    let file = who.file.as_ref().or_else(|| config.as_ref()?.control.operators_file.as_ref()).ok_or_else(|| {
        CliError::usage("control.operators_file is not set; run this command on the server with sudo or --config")
    })?;
    let name = &who.name;
    match command {
        EditCommand::Add { role, .. } => {
            let token = new_token(config.as_ref())?;
            edit(file, |text| operators::add(text, name, role, &token))?;
            eprintln!(
                "added {name} with the role {role}; this token for `tidegate operators login` is shown only once:"
            );
            print(&format!("{token}\n"));
        }
        EditCommand::Remove(_) => {
            edit(file, |text| operators::remove(text, name))?;
            print(&format!("removed {name}\n"));
        }
    }
    Ok(())
}

/// Returns a login token, or a plain secret for a server without a trust bundle.
fn new_token(config: Option<&CloudConfig>) -> Result<String, CliError> {
    let secret = SharedSecret::new(random::bytes());
    let Some(config) = config.filter(|config| config.join.bundle_file.is_some()) else { return Ok(secret.reveal()) };
    let port = config.http.listen.port();
    let token = bundle::load(config)?.and_then(|signed| operators::login_token(&signed, port, secret.clone()));
    Ok(token.unwrap_or_else(|| secret.reveal()))
}

fn edit(file: &Path, change: impl FnOnce(&str) -> Result<String, operators::EditError>) -> Result<(), CliError> {
    let _lock = files::lock_dir(&file.with_file_name(".")).map_err(|e| CliError::cannot_write(file, &e))?;
    let text = match service_user::open(file).and_then(io::read_to_string) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => String::new(),
        text => text.map_err(|e| CliError::cannot_read(file, &e))?,
    };
    let new = change(&text).map_err(|reason| CliError::usage(format!("{}: {reason}", file.display())))?;
    replace(file, new.as_bytes(), 0o640)
}
