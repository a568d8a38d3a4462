//! `tidegate devices`: manages devices and their credentials in the devices file, or from the center.
//!
//! A running gateway reloads the file within seconds.

mod central;
mod command;
mod config;
mod edit;
mod erase;
#[cfg(feature = "cloud")]
mod import;
mod labels;
#[cfg(feature = "cloud")]
mod list;
#[cfg(feature = "cloud")]
mod listen;
mod modbus;
mod series;

use std::fmt;
use std::io::{BufRead as _, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand, ValueEnum};
use edit::{DevicesText, EditError, hashes, quoted, quoted_list};

use self::central::{CentralArgs, CentralList};
use crate::client::cloud::ConfirmArgs;
use crate::installation::service::{load_error, service_env};
use crate::installation::standalone_files::given_or_found;
use crate::terminal::error::{CliError, exit_code};
use crate::terminal::output::{print, print_warnings};
use crate::terminal::text::pluralize;
use tidegate_common::sys::files;
use tidegate_config::EdgeConfig;
use tidegate_fleet::names::check_device;
use tidegate_identity::devices_file::{Device, Role};
use tidegate_identity::secrets::{self, NoRandomness};
use tidegate_storage::service_user;

const AFTER: &str = "\
The devices file is --file, or else identity.devices_file of --config (or TIDEGATE_CONFIG,
TIDEGATE_IDENTITY_DEVICES_FILE). A running gateway reloads it within two seconds and disconnects only the devices that
changed.

With --gateway or --group, the command changes a list on the server instead. It is signed with an artifact key, holds
only hashes, and reaches the gateways within seconds, or when they return. It adds to their files; a device that any
list or file disables is disabled.

  tidegate devices add pump-3 --group plant-7 --wait
  tidegate devices disable pump-3 --gateway press-7
  tidegate devices add press-7 --file devices.toml     prints a token, only once
  curl -H \"authorization: Bearer $TOKEN\" …             HTTP
  mosquitto_pub -u press-7 -P \"$TOKEN\" …               MQTT: the token is the password

  tidegate devices rotate press-7                adds a second token; both are valid
  tidegate devices rotate press-7 --revoke-old   revokes all tokens but the newest
  tidegate devices disable press-7               denies access, even with a certificate or JWT
  tidegate devices remove press-7                also deletes its role and topics
  tidegate devices remove 'ble/*' --gateway g    takes devices off the list; keeps credentials

Prefer tokens for machines: they cannot be guessed and are cheap to verify. Verifying a password for the first time
costs the gateway about 30 ms and 7 MiB.

Exit codes: 0 success; 64 invalid command line or file; 70 internal error; 75 temporary failure.";

#[derive(Subcommand)]
#[command(after_long_help = AFTER)]
pub enum DevicesCommand {
    /// List the devices with their states and last values, trouble first
    #[cfg(feature = "cloud")]
    List(list::ListArgs),
    /// Show what a gateway hears and refuses, and propose the settings that its devices need
    #[cfg(feature = "cloud")]
    #[command(after_long_help = listen::AFTER)]
    Listen(listen::ListenArgs),
    #[command(flatten)]
    Credentials(CredentialCommand),
    /// Change a device's labels, such as its name and place
    #[cfg(feature = "cloud")]
    #[command(after_long_help = labels::AFTER)]
    Set(labels::SetArgs),
    /// Give series a label, unit or scale, mark them as counters, or hide them
    #[cfg(feature = "cloud")]
    #[command(subcommand, after_long_help = series::AFTER)]
    Series(series::SeriesCommand),
    /// Load old readings from a file
    #[cfg(feature = "cloud")]
    #[command(after_long_help = import::AFTER)]
    Import(import::ImportArgs),
    /// Erase the stored data of a device, or of all devices of a gateway
    #[cfg(feature = "cloud")]
    #[command(after_long_help = erase::AFTER)]
    Erase(erase::EraseArgs),
    /// Send, list or cancel commands for devices
    #[command(subcommand)]
    Command(command::Action),
    /// Set the configuration that devices fetch, and see who has it
    #[command(subcommand, after_long_help = config::AFTER)]
    Config(config::ConfigCommand),
    /// Read the registers of a Modbus device
    #[command(subcommand)]
    Modbus(modbus::ModbusCommand),
}

#[derive(Subcommand, Clone, Debug)]
pub enum CredentialCommand {
    /// Add a device and print its token or password, which is shown only once
    Add(AddArgs),
    /// List the devices that may connect, without their secrets
    Credentials(DevicesFileArgs),
    /// Deny a device access and close its connections
    Disable(NameArgs),
    /// Allow a disabled device to connect again
    Enable(NameArgs),
    /// Remove a device, or all that match a pattern with *, and end their alerts; credentials of that name stay blocked
    Remove(RemoveArgs),
    /// Give a device a new token or password, which is shown only once
    Rotate(RotateArgs),
}

#[derive(Args, Clone, Debug)]
pub struct DevicesFileArgs {
    /// Devices file to use [default: identity.devices_file of the configuration]
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Gateway configuration file that sets identity.devices_file
    #[arg(short, long, value_name = "FILE", env = "TIDEGATE_CONFIG")]
    config: Option<PathBuf>,
    #[command(flatten)]
    central: CentralArgs,
}

#[derive(Args, Clone, Debug)]
pub struct NameArgs {
    /// Name of the device, as shown by `tidegate devices credentials`
    name: String,
    #[command(flatten)]
    which: DevicesFileArgs,
}

#[derive(Args, Clone, Debug)]
pub struct RemoveArgs {
    #[command(flatten)]
    device: NameArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

#[derive(Args, Clone, Debug)]
pub struct AddArgs {
    /// Name of the device, used as {device} in topics and as the subject of its events
    name: String,
    #[command(flatten)]
    credential: CredentialArgs,
    /// Role that determines the device's permissions
    #[arg(long, value_enum, default_value_t = RoleArg::Device)]
    role: RoleArg,
    /// MQTT topic filter that it may use beside devices/NAME/#, such as 'tele/plug/#'; can be repeated
    #[arg(long, value_name = "FILTER")]
    topic: Vec<String>,
    #[command(flatten)]
    which: DevicesFileArgs,
}

/// Mutually exclusive options for how a new device authenticates.
#[derive(Args, Clone, Debug)]
#[group(multiple = false)]
pub struct CredentialArgs {
    /// Generate and print a token (the default)
    #[arg(long)]
    token: bool,
    /// Generate and print a password
    #[arg(long)]
    password: bool,
    /// Read a password from the first line of standard input
    #[arg(long)]
    password_stdin: bool,
    /// Authenticate with a client certificate (see `tidegate keys device`); give the name in it if that is not the
    /// device's
    #[arg(long, value_name = "NAME", num_args = 0..=1, require_equals = true, action = clap::ArgAction::Set)]
    certificate: Option<Vec<String>>,
}

#[derive(Args, Clone, Debug)]
pub struct RotateArgs {
    /// Name of the device, as shown by `tidegate devices credentials`
    name: String,
    /// Generate a new password instead of a token; the old password stops working immediately
    #[arg(long, conflicts_with = "revoke_old")]
    password: bool,
    /// Revoke all tokens except the newest
    #[arg(long)]
    revoke_old: bool,
    #[command(flatten)]
    which: DevicesFileArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum RoleArg {
    /// Can send events and receive commands
    Device,
    /// Can also send commands to devices and read the gateway's status
    Operator,
}

impl From<EditError> for CliError {
    fn from(e: EditError) -> Self {
        Self::usage(e)
    }
}

impl From<NoRandomness> for CliError {
    fn from(e: NoRandomness) -> Self {
        Self::temporary(e)
    }
}

pub fn run(command: &DevicesCommand) -> ExitCode {
    match command {
        #[cfg(feature = "cloud")]
        DevicesCommand::List(args) => exit_code(list::run(args)),
        #[cfg(feature = "cloud")]
        DevicesCommand::Listen(args) => exit_code(listen::run(args)),
        DevicesCommand::Credentials(command) => exit_code(manage_credentials(command)),
        #[cfg(feature = "cloud")]
        DevicesCommand::Set(args) => exit_code(labels::set(args)),
        #[cfg(feature = "cloud")]
        DevicesCommand::Series(command) => exit_code(series::run(command)),
        #[cfg(feature = "cloud")]
        DevicesCommand::Erase(args) => exit_code(erase::run(args)),
        #[cfg(feature = "cloud")]
        DevicesCommand::Import(args) => exit_code(import::run(args)),
        DevicesCommand::Command(action) => command::run(action),
        DevicesCommand::Config(command) => exit_code(config::run(command)),
        DevicesCommand::Modbus(command) => exit_code(modbus::run(command)),
    }
}

fn manage_credentials(command: &CredentialCommand) -> Result<(), CliError> {
    let which = match command {
        CredentialCommand::Credentials(which) => return list_all(which),
        CredentialCommand::Add(AddArgs { which, .. })
        | CredentialCommand::Rotate(RotateArgs { which, .. })
        | CredentialCommand::Disable(NameArgs { which, .. })
        | CredentialCommand::Enable(NameArgs { which, .. })
        | CredentialCommand::Remove(RemoveArgs { device: NameArgs { which, .. }, .. }) => which,
    };
    change(command)?;
    which.central.list(which.config.as_deref())?.map_or(Ok(()), |list| list.report_delivery())
}

fn change(command: &CredentialCommand) -> Result<(), CliError> {
    match command {
        CredentialCommand::Add(args) => add(args),
        CredentialCommand::Credentials(_) => Ok(()),
        CredentialCommand::Disable(args) => disable(args),
        CredentialCommand::Enable(args) => enable(args),
        CredentialCommand::Remove(args) => remove(args),
        CredentialCommand::Rotate(args) => rotate(args),
    }
}

fn add(args: &AddArgs) -> Result<(), CliError> {
    let file = args.which.find()?;
    let credential = &args.credential;
    let mut entries = Vec::new();
    let mut shown = None;
    if credential.password || credential.password_stdin {
        let password = if credential.password_stdin { read_password()? } else { secrets::new_password()? };
        entries.push(("password", quoted(&secrets::password_hash(password.as_bytes())?)));
        shown = credential.password.then_some(password);
    } else if let Some(names) = &credential.certificate {
        entries.extend(names.first().map(|name| ("certificate", quoted(name))));
    } else {
        let token = secrets::new_token()?;
        entries.push(("token_sha256", hashes(&[secrets::token_hash(token.as_bytes())])));
        shown = Some(token);
    }
    if args.role == RoleArg::Operator {
        entries.push(("role", quoted("operator")));
    }
    if !args.topic.is_empty() {
        let defaults = tidegate_config::edge::Identity::default();
        for (key, patterns) in [("publish", defaults.publish), ("subscribe", defaults.subscribe)] {
            entries.push((key, quoted_list(&[patterns, args.topic.clone()].concat())));
        }
    }
    let mut was_removed = false;
    file.edit(|text| {
        was_removed = text.is_removed(&args.name);
        Ok(text.add(&args.name, &entries)?)
    })?;
    print_note(&format!("added {} to {}", args.name, file));
    if was_removed {
        print_note(
            "this device had been removed, so its old certificate or JWT is now valid again. If the device was \
             stolen, remove it again and give the new one a different name",
        );
    }
    if let Some(secret) = shown {
        print_note("this is the device's credential; it will not be shown again:");
        print_secret(&secret)?;
    }
    file.print_config_hint();
    Ok(())
}

fn remove(RemoveArgs { device: NameArgs { name, which }, confirm }: &RemoveArgs) -> Result<(), CliError> {
    let file = which.find()?;
    if let DeviceStore::Central(list) = &file {
        list.confirm_removal(name, confirm.yes)?;
    }
    match &file {
        // A mapping can give a device a name that no list can have, such as `cellar/freezer`.
        DeviceStore::Central(list) if name.contains('*') || check_device(name).is_err() => {
            match list.count_matching(name)? {
                // Its first event may still be on its way to history.
                Some(0) if !name.contains('*') => print_note(&format!("history has no device {name} so far")),
                Some(0) => {
                    return Err(CliError::usage(format!("no device matches {name}; see `tidegate devices list`")));
                }
                Some(count) => print_note(&format!("removed {}; credentials stay", pluralize(count, "device"))),
                None => {}
            }
        }
        _ => {
            file.edit(|text| file.with_entry(text, name, |text| text.remove(name)))?;
            print_note(&format!(
                "removed {name}. An entry remains in {file} to block its credentials, including any certificate or \
                 JWT with this name. If it logs in under another name, remove that too; see `tidegate devices \
                 credentials`"
            ));
            print_note(&format!(
                "to restore access, run `tidegate devices enable {name}`, or `tidegate devices add {name}` for a new \
                 credential, with the same options"
            ));
        }
    }
    if let DeviceStore::Central(list) = &file {
        list.forget_device(name)?;
        print_note(&format!(
            "the fleet's alerts of {name} end as \"no longer watched\", unless it sends again. Those of a gateway's own \
             rules end only if the device was listed there"
        ));
    }
    Ok(())
}

fn disable(NameArgs { name, which }: &NameArgs) -> Result<(), CliError> {
    let file = which.find()?;
    file.edit(|text| file.with_entry(text, name, |text| text.set(name, "disabled", Some("true"))))?;
    print_note(&format!("{name} is disabled"));
    Ok(())
}

fn enable(NameArgs { name, which }: &NameArgs) -> Result<(), CliError> {
    let file = which.find()?;
    file.edit(|text| Ok(text.set(name, "disabled", None)?))?;
    print_note(&format!("{name} is enabled"));
    for other in file.others_with(name, |device| device.disabled)? {
        print_note(&format!("{other} still disables it for its gateways; enable it there too"));
    }
    Ok(())
}

fn rotate(args: &RotateArgs) -> Result<(), CliError> {
    let file = args.which.find()?;
    if args.revoke_old {
        file.edit(|text| {
            let device = text.present(&args.name)?;
            let newest: Vec<[u8; 32]> = device.tokens.iter().take(1).copied().collect();
            Ok(text.set(&args.name, "token_sha256", Some(&hashes(&newest)))?)
        })?;
        print_note(&format!("revoked all tokens of {} except the newest", args.name));
        return Ok(());
    }
    let secret = if args.password { secrets::new_password()? } else { secrets::new_token()? };
    if args.password {
        let hash = secrets::password_hash(secret.as_bytes())?;
        file.edit(|text| {
            text.present(&args.name)?;
            Ok(text.set(&args.name, "password", Some(&quoted(&hash)))?)
        })?;
        print_note("this is the new password; it will not be shown again:");
    } else {
        file.edit(|text| {
            let device = text.present(&args.name)?;
            // The newest token comes first in the list.
            let tokens = [&[secrets::token_hash(secret.as_bytes())][..], &device.tokens].concat();
            Ok(text.set(&args.name, "token_sha256", Some(&hashes(&tokens)))?)
        })?;
        print_note(&format!(
            "this is the new token; older tokens stay valid until you run `tidegate devices rotate {} --revoke-old`",
            args.name
        ));
    }
    print_secret(&secret)
}

fn list(file: &DeviceStore) -> Result<(), CliError> {
    let name = file.to_string();
    let text = file.read()?.ok_or_else(|| {
        CliError::usage(format!(
            "the devices file {name} does not exist; check the path, or create it with `tidegate devices add`"
        ))
    })?;
    let text = DevicesText::new(&name, &text)?;
    let mut out = String::new();
    let width = text.devices().iter().map(|d| d.name.chars().count()).max().unwrap_or(0).max(4);
    out.push_str(&format!("{:width$}  {:8}  {:8}  credentials\n", "name", "role", "state"));
    for (device, is_removed) in text.all() {
        let role = if device.role == Role::Operator { "operator" } else { "device" };
        let state = if !device.disabled {
            "enabled"
        } else if is_removed {
            "removed"
        } else {
            "disabled"
        };
        out.push_str(&format!("{:width$}  {role:8}  {state:8}  {}\n", device.name, describe_credentials(device)));
    }
    // Ignore a closed pipe (`| head`).
    let _ = std::io::stdout().write_all(out.as_bytes());
    Ok(())
}

/// Lists a file, a group's list, or a gateway's own list and those of its groups.
fn list_all(which: &DevicesFileArgs) -> Result<(), CliError> {
    let store = which.find()?;
    let DeviceStore::Central(central) = &store else { return list(&store) };
    for central in central.clone().with_groups()? {
        print(&format!("{central}\n"));
        list(&DeviceStore::Central(Box::new(central)))?;
    }
    Ok(())
}

fn describe_credentials(device: &Device) -> String {
    let tokens = match device.tokens.len() {
        0 => None,
        1 => Some("token".to_owned()),
        n => Some(format!("{n} tokens")),
    };
    let password = device.password.as_ref().map(|_| "password".to_owned());
    let certificate = device.certificate.as_ref().map(|_| format!("certificate {}", device.certificate_name()));
    let all: Vec<String> = [tokens, password, certificate].into_iter().flatten().collect();
    if !all.is_empty() {
        all.join(", ")
    } else if device.disabled {
        "-".to_owned()
    } else {
        format!("certificate {} or JWT", device.name)
    }
}

fn read_password() -> Result<String, CliError> {
    if std::io::stdin().is_terminal() {
        print_note("type the password (it will be visible) and press Enter, or use --password-stdin < FILE");
    }
    let mut line = String::new();
    std::io::stdin()
        .lock()
        .read_line(&mut line)
        .map_err(|e| CliError::temporary(format!("cannot read standard input: {e}")))?;
    let password = line.trim_end_matches(['\r', '\n']);
    if password.is_empty() || password.len() > secrets::PASSWORD_BYTES_MAX {
        let max_bytes = secrets::PASSWORD_BYTES_MAX;
        return Err(CliError::usage(format!(
            "the password on standard input is empty or longer than {max_bytes} bytes"
        )));
    }
    Ok(password.to_owned())
}

/// Prints the secret as the only output on stdout, so that `$(…)` captures nothing else.
fn print_secret(secret: &str) -> Result<(), CliError> {
    writeln!(std::io::stdout(), "{secret}").map_err(|e| {
        CliError::temporary(format!(
            "cannot print the new secret ({e}), so it is lost; generate another with `tidegate devices rotate`"
        ))
    })
}

fn print_note(text: &str) {
    eprintln!("tidegate: {text}");
}

/// Where the devices are kept.
enum DeviceStore {
    File(DevicesFile),
    Central(Box<CentralList>),
}

impl fmt::Display for DeviceStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(file) => file.path.display().fmt(f),
            Self::Central(list) => list.fmt(f),
        }
    }
}

impl DeviceStore {
    fn read(&self) -> Result<Option<String>, CliError> {
        match self {
            Self::File(file) => file.read(),
            Self::Central(list) => list.read().map(Some),
        }
    }

    fn edit(&self, mut change: impl FnMut(&DevicesText<'_>) -> Result<String, CliError>) -> Result<(), CliError> {
        match self {
            Self::File(file) => file.edit(change),
            Self::Central(list) => list.edit(|old| change(&DevicesText::new(&list.to_string(), old)?)),
        }
    }

    /// Applies `change` to the entry of `name`. A central list gets one first, to block a device from another list.
    fn with_entry(
        &self,
        text: &DevicesText<'_>,
        name: &str,
        change: impl FnOnce(&DevicesText<'_>) -> Result<String, EditError>,
    ) -> Result<String, CliError> {
        if matches!(self, Self::File(_)) || text.device(name).is_ok() {
            return Ok(change(text)?);
        }
        if self.others_with(name, |_| true)?.is_empty() {
            print_note(&format!(
                "{name} is in no list of these gateways; check the spelling, unless their files have it"
            ));
        }
        Ok(change(&DevicesText::new(&self.to_string(), &text.add(name, &[])?)?)?)
    }

    /// Returns the other lists of the same gateways in which the device `name` satisfies `is_wanted`.
    fn others_with(&self, name: &str, is_wanted: impl Fn(&Device) -> bool) -> Result<Vec<String>, CliError> {
        let Self::Central(list) = self else { return Ok(Vec::new()) };
        let mut found = Vec::new();
        for other in list.related()? {
            let label = other.to_string();
            if label == list.to_string() {
                continue;
            }
            let text = other.read()?;
            let has_device = DevicesText::new(&label, &text)?.device(name).is_ok_and(&is_wanted);
            if has_device {
                found.push(label);
            }
        }
        Ok(found)
    }

    fn print_config_hint(&self) {
        match self {
            Self::File(file) => file.print_config_hint(),
            Self::Central(_) => {}
        }
    }
}

#[derive(Debug)]
struct DevicesFile {
    path: PathBuf,
    /// `true` if the devices file was selected with `--file` alone, so the gateway may not be configured to use it yet.
    unnamed: bool,
}

impl DevicesFileArgs {
    fn find(&self) -> Result<DeviceStore, CliError> {
        let Some(list) = self.central.list(self.config.as_deref())? else {
            return self.find_file().map(DeviceStore::File);
        };
        // The list is signed for the ID, which only the server vouches for.
        if let Some(gateway) = &list.renamed_gateway {
            print_note(&format!("this is the list of {gateway}"));
        }
        Ok(DeviceStore::Central(Box::new(list)))
    }

    fn find_file(&self) -> Result<DevicesFile, CliError> {
        if let Some(path) = &self.file {
            return Ok(DevicesFile { path: path.clone(), unnamed: self.config.is_none() });
        }
        let file = given_or_found(self.config.as_deref(), tidegate_config::Mode::Edge);
        let file = file.as_deref();
        let (config, warnings) =
            EdgeConfig::load(file, &service_env(file)).map_err(|e| load_error(file, tidegate_config::Mode::Edge, e))?;
        print_warnings(&warnings);
        let path = config.identity.devices_file.ok_or_else(|| {
            CliError::usage(
                "no devices file; pass --gateway, --group or --file, or --config with a configuration that contains:\n\
                 [identity]\nmode = \"required\"\ndevices_file = \"/etc/tidegate/devices.toml\"",
            )
        })?;
        Ok(DevicesFile { path, unnamed: false })
    }
}

impl DevicesFile {
    /// Returns the file's text, or `None` if it does not exist yet.
    fn read(&self) -> Result<Option<String>, CliError> {
        match service_user::open(&self.path).and_then(std::io::read_to_string) {
            Ok(text) => Ok(Some(text)),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(CliError::usage(format!("cannot read the devices file {}: {e}", self.path.display()))),
        }
    }

    fn edit(&self, change: impl FnOnce(&DevicesText<'_>) -> Result<String, CliError>) -> Result<(), CliError> {
        let name = self.path.display().to_string();
        let failed = |e: std::io::Error| CliError::temporary(format!("cannot write the devices file {name}: {e}"));
        let parent = self.path.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."));
        let _link_owner = service_user::act_as_link_owner(&self.path).map_err(failed)?;
        files::create_dir_durable(parent).map_err(failed)?;
        // Allow one edit at a time. Lock the directory, because the file itself is replaced. Text editors ignore the
        // lock, so also check for changes before writing.
        let _turn = files::lock_dir(parent).map_err(failed)?;
        let old = self.read()?;
        let new = change(&DevicesText::new(&name, old.as_deref().unwrap_or_default())?)?;
        if self.read()? != old {
            return Err(CliError::temporary(format!(
                "the devices file {name} was modified during this edit; try again"
            )));
        }
        // The hashes are not secrets, but should not be world-readable either.
        files::replace_private(&self.path, new.as_bytes(), 0o640).map_err(failed)
    }

    fn print_config_hint(&self) {
        if self.unnamed {
            let path = std::path::absolute(&self.path).unwrap_or_else(|_| self.path.clone());
            let path = quoted(&path.display().to_string());
            print_note(&format!(
                "to use this file, add to the gateway's configuration:\n\n\
                 [identity]\nmode = \"required\"\ndevices_file = {path}\n"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::error::EXIT_USAGE;

    #[test]
    fn missing_devices_file_fails_listing_and_is_created_by_add() {
        let dir = tempfile::tempdir().unwrap();
        let file = DevicesFile { path: dir.path().join("devices.toml"), unnamed: true };
        let file = DeviceStore::File(file);
        let error = list(&file).unwrap_err();
        assert!(error.code == EXIT_USAGE && error.message.contains("does not exist; check the path"), "{error}");
        file.edit(|text| Ok(text.add("press-7", &[])?)).unwrap();
        assert!(file.read().unwrap().is_some_and(|text| text.contains("press-7")));
    }
}
