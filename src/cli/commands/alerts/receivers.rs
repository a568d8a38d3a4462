//! `tidegate alerts receivers`: lists and changes the fleet's receivers. The command never gets a secret back.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use super::rules::print_outcome;
use crate::client::cloud::{CloudArgs, CloudClient, ConfirmArgs, print_cloud_warnings};
use crate::client::descriptions::{read_secret, receiver_differences};
use crate::terminal::args::{label, one_of};
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use crate::terminal::table::table;
use crate::terminal::text::or_dash;
use tidegate_api::descriptions::DescriptionsChange;
use tidegate_api::routes::Operation;
use tidegate_api::rules::{FleetReceivers, ReceiverSettings};
use tidegate_common::sys::duration::signed_millis;
use tidegate_config::labels;
use tidegate_config::receivers::{CA_BYTES_MAX, NotifyFormat, Receiver, TOKEN_BYTES_MAX};
use tidegate_config::units::{format_duration, parse_duration};
use tidegate_readings::rules::Severity;

pub const AFTER: &str = "\
These commands need the role admin. The server never shows a token, or more of a URL than its host.

  tidegate alerts receivers set phone --url https://ntfy.example/plant-7 --format text
  tidegate alerts receivers set phone --severity critical --label place=Berlin --repeat 1h
  tidegate alerts receivers set mail --url smtps://alerts@mail.example --secret-file password \\
      --from alerts@example.com --to anna@example.com
  tidegate alerts receivers set watchdog --url https://ping.example/7 --format heartbeat
  tidegate alerts test

Exit codes: 0 success; 64 rejected; 75 the server is unreachable.";

#[derive(Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct ReceiversArgs {
    #[command(subcommand)]
    command: Option<ReceiversCommand>,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Subcommand, Clone, Debug)]
enum ReceiversCommand {
    /// Add a receiver, or change some of its keys
    Set(Box<SetArgs>),
    /// Remove a receiver
    Remove {
        /// Name of the receiver
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        at: CloudArgs,
    },
}

/// `--token-file` stays the operator's, as in every command. Otherwise, a habit would send that token to the receiver.
#[derive(Args, Clone, Debug)]
struct SetArgs {
    /// Name of the receiver: lower-case letters, digits and -
    name: String,
    /// Where to send: http://, https://, or for e-mail smtp://USER@HOST, smtps://USER@HOST or smtp+insecure://HOST
    #[arg(long)]
    url: Option<String>,
    /// What to send [default: email for a mail server, otherwise webhook]
    #[arg(long, value_parser = one_of(&NotifyFormat::NAMES))]
    format: Option<NotifyFormat>,
    /// File with the receiver's token, Authorization value or SMTP password; token in alerts.toml
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// PEM file with the CA certificates that verify the receiver
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Sender of the e-mail
    #[arg(long, value_name = "ADDRESS")]
    from: Option<String>,
    /// All recipients of the e-mail, separated by commas
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
    to: Option<Vec<String>>,
    /// Only alerts with this label; * matches any characters; NAME= takes one out; can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = label)]
    label: Vec<(String, String)>,
    /// Only alerts of at least this severity [default: info]
    #[arg(long, value_parser = one_of(&Severity::NAMES))]
    severity: Option<Severity>,
    /// Time after which an unacknowledged alert is sent again, or a heartbeat's interval
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    repeat: Option<Duration>,
    /// Take this key out of the receiver; can be repeated
    #[arg(long, value_name = "KEY")]
    unset: Vec<Key>,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Key {
    Token,
    Ca,
    From,
    To,
    Repeat,
}

pub fn run(args: &ReceiversArgs) -> Result<(), CliError> {
    match &args.command {
        None => list(&args.at.client()?),
        Some(ReceiversCommand::Set(args)) => edit(&args.at, args.confirm.yes, |receivers| set(receivers, args)),
        Some(ReceiversCommand::Remove { name, confirm, at }) => {
            edit(at, confirm.yes, |receivers| remove(receivers, name))
        }
    }
}

fn receivers_of(all: FleetReceivers) -> Vec<Receiver> {
    all.items.into_iter().map(|settings| settings.receiver).collect()
}

fn list(cloud: &CloudClient) -> Result<(), CliError> {
    let rows: Vec<_> = cloud.get::<FleetReceivers>(Operation::ListReceivers)?.items.iter().map(row).collect();
    if rows.is_empty() {
        print("nobody is notified; see \"tidegate alerts receivers --help\"\n");
    } else {
        print(&table(&["RECEIVER", "FORMAT", "SENDS TO", "GETS", "REPEAT", "HAS"], &rows));
        let flaws: Vec<String> = super::flaws_of_receivers(cloud).into_iter().map(|flaw| flaw.text).collect();
        print_cloud_warnings(&flaws);
    }
    Ok(())
}

fn row(ReceiverSettings { receiver, has_token, has_ca }: &ReceiverSettings) -> Vec<String> {
    let Receiver { name, url, format, to, labels, severity, repeat_ms, .. } = receiver;
    let target = if to.is_empty() { url.clone() } else { format!("{} through {url}", to.join(", ")) };
    let mut gets = vec![format!("from {}", severity.name())];
    gets.extend(labels.iter().map(|(name, value)| format!("{name}={value}")));
    let gets = if *format == NotifyFormat::Heartbeat { "-".to_owned() } else { gets.join(", ") };
    let repeat = repeat_ms.map(|ms| format_duration(Duration::from_millis(ms.unsigned_abs())));
    let has = match (has_token, has_ca) {
        (true, true) => "token, CA",
        (true, false) => "token",
        (false, true) => "CA",
        (false, false) => "-",
    };
    vec![name.clone(), format.name().to_owned(), target, gets, or_dash(repeat), has.to_owned()]
}

/// `change` gets all receivers. Those that it leaves alone keep their secrets.
fn edit(
    at: &CloudArgs,
    yes: bool,
    change: impl FnOnce(&mut Vec<Receiver>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let cloud = at.client()?;
    let stored: FleetReceivers = cloud.get(Operation::ListReceivers)?;
    let version = stored.version;
    let old = receivers_of(stored);
    let mut new = old.clone();
    change(&mut new)?;
    let lines = receiver_differences(&old, &new);
    let change = DescriptionsChange { version: Some(version), receivers: Some(new), ..DescriptionsChange::default() };
    let changed = cloud.post_asking(Operation::ChangeDescriptions, &change, yes)?;
    print(&lines.concat());
    print_outcome(version, &changed);
    Ok(())
}

fn set(receivers: &mut Vec<Receiver>, args: &SetArgs) -> Result<(), CliError> {
    let position = receivers.iter().position(|receiver| receiver.name == args.name).unwrap_or(receivers.len());
    if position == receivers.len() {
        if args.url.is_none() {
            return Err(CliError::usage(format!("there is no receiver {:?} yet; pass --url to add it", args.name)));
        }
        receivers.push(Receiver { name: args.name.clone(), ..Receiver::default() });
    }
    let mut receiver = receivers[position].clone();
    for key in &args.unset {
        match key {
            Key::Token => receiver.token = Some(String::new()),
            Key::Ca => receiver.ca = Some(String::new()),
            Key::From => receiver.from = None,
            Key::To => receiver.to.clear(),
            Key::Repeat => receiver.repeat_ms = None,
        }
    }
    receiver.url = args.url.clone().unwrap_or(receiver.url);
    receiver.format = args.format.unwrap_or(receiver.format);
    receiver.from = args.from.clone().or(receiver.from);
    receiver.to = args.to.clone().unwrap_or(receiver.to);
    receiver.labels = labels::changed(&receiver.labels, &args.label.iter().cloned().collect());
    receiver.severity = args.severity.unwrap_or(receiver.severity);
    receiver.repeat_ms = args.repeat.map(signed_millis).or(receiver.repeat_ms);
    if let Some(path) = &args.secret_file {
        receiver.token = Some(read_secret(path, TOKEN_BYTES_MAX)?);
    }
    if let Some(path) = &args.ca_file {
        receiver.ca = Some(read_secret(path, CA_BYTES_MAX)?);
    }
    receivers[position] = receiver;
    Ok(())
}

fn remove(receivers: &mut Vec<Receiver>, name: &str) -> Result<(), CliError> {
    let missing = || CliError::usage(format!("there is no receiver {name:?}; `tidegate alerts receivers` lists them"));
    receivers.remove(receivers.iter().position(|receiver| receiver.name == name).ok_or_else(missing)?);
    Ok(())
}
