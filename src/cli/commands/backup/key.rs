//! `tidegate backup key`: creates the password of a new backup, and its passphrase.

use std::path::PathBuf;

use clap::Args;

use crate::credentials::passphrase::Passphrase;
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use tidegate_backup::repository::Password;
use tidegate_common::sys::clock::Clock;
use tidegate_config::PASSPHRASE_VARIABLE;

#[derive(Args, Clone, Debug)]
pub struct KeyArgs {
    /// New file for the password; it gets the owner of its directory
    file: PathBuf,
}

pub fn run(args: &KeyArgs) -> Result<(), CliError> {
    let file = std::path::absolute(&args.file).map_err(CliError::usage)?;
    if file.exists() {
        return Err(CliError::usage(format!("{} exists, and is not overwritten; name a new file", file.display())));
    }
    let passphrase = Passphrase::generate();
    let number = u64::try_from(Clock::system().unix_ms() / 1000).unwrap_or_default();
    Password::generate(passphrase.reveal(), number).save(&file).map_err(CliError::usage)?;
    print(&format!(
        "Put this line below [backup] in cloud.toml, and restart the server. It then starts a new repository:\n  \
         password_file = {}\n\n\
         Save this passphrase now, and not on the server. A restore needs it:\n  {PASSPHRASE_VARIABLE}={}\n",
        toml::Value::from(file.display().to_string()),
        passphrase.reveal(),
    ));
    Ok(())
}
