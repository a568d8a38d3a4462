//! `tidegate operators add`, `remove` and `list`: ask the cloud, or edit its operators file.

use std::path::PathBuf;

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Args, Subcommand};

use super::file;
use crate::client::cloud::{CloudArgs, print_cloud_warnings};
use crate::terminal::error::CliError;
use crate::terminal::table::table;
use crate::terminal::text::{ago, json_line};
use tidegate_api::List;
use tidegate_api::operators::{Operator, OperatorRemoval, OperatorToken, OperatorView, Role, is_name};
use tidegate_api::routes::Operation;

const AFTER: &str = "\
An administrator can run these on any machine. A change takes effect at once, in all server processes.

  tidegate operators add anna > anna.token
  tidegate operators add prometheus --role viewer
  tidegate operators remove anna
  tidegate operators list

The token is shown only once. Use it with \"tidegate operators login\", in the console, or as a bearer token. A viewer
may read, an operator may also push and send commands, and an admin may also decide which operators, keys and gateways
are trusted.

--file needs no token and no running server, and prints no link. Use it on the server for the first administrator, or
after a lockout.";

const ROLES: [Role; 3] = [Role::Viewer, Role::Operator, Role::Admin];

#[derive(Subcommand, Clone, Debug)]
pub enum RosterCommand {
    /// Add an operator, and print a sign-in link and the token
    #[command(after_long_help = AFTER)]
    Add {
        #[command(flatten)]
        who: OperatorArgs,
        /// What the operator may do
        #[arg(long, default_value = "operator")]
        #[arg(value_parser = PossibleValuesParser::new(ROLES.map(Role::text)).map(role))]
        role: Role,
    },
    /// Remove an operator, whose token and sessions then stop working
    #[command(after_long_help = AFTER)]
    Remove(OperatorArgs),
    /// List the operators and their roles
    #[command(after_long_help = AFTER)]
    List {
        /// Print one JSON object per line
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        at: CloudArgs,
    },
}

#[derive(Args, Clone, Debug)]
pub struct OperatorArgs {
    /// Name of the operator, as it appears in the operator log
    #[arg(value_parser = name)]
    name: String,
    /// Edit this operators file instead of asking the server; created if missing
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Debug, thiserror::Error)]
#[error("use 1 to 64 letters, digits and -_.@+")]
struct NameError;

fn name(text: &str) -> Result<String, NameError> {
    if is_name(text) { Ok(text.to_owned()) } else { Err(NameError) }
}

fn role(text: String) -> Role {
    ROLES.into_iter().find(|role| role.text() == text).unwrap_or(Role::Viewer)
}

pub fn run(command: &RosterCommand) -> Result<String, CliError> {
    match command {
        RosterCommand::Add { who: OperatorArgs { name, file, at }, role } => {
            let operator = Operator { name: name.clone(), role: *role };
            let OperatorToken { token, link } = match file {
                Some(path) => OperatorToken { token: file::add(path, &operator)?, link: None },
                None => at.client()?.post_once(Operation::AddOperator, &operator)?,
            };
            eprintln!("added {name} with the role {}", role.text());
            if let Some(link) = link {
                let hours = link.valid_seconds / 3600;
                eprintln!("this link signs {name} in to the console; it works once, within {hours} hours:");
                eprintln!("{}", link.url);
            }
            eprintln!("this token for `tidegate operators login` and for later sign-ins is shown only once:");
            Ok(format!("{token}\n"))
        }
        RosterCommand::Remove(OperatorArgs { name, file, at }) => {
            if let Some(path) = file {
                file::remove(path, name)?;
            } else {
                let removal: OperatorRemoval = at.client()?.change(Operation::RemoveOperator.at(&[name]))?;
                print_cloud_warnings(&removal.warnings);
            }
            Ok(format!("removed {name}\n"))
        }
        RosterCommand::List { json, at } => {
            let List::<OperatorView> { items } = at.client()?.get(Operation::ListOperators)?;
            if *json {
                return Ok(items.iter().map(json_line).collect());
            }
            Ok(table(&["OPERATOR", "ROLE", "ADDED", "STATE"], &items.iter().map(row).collect::<Vec<_>>()))
        }
    }
}

fn row(operator: &OperatorView) -> Vec<String> {
    let added = match &operator.added_by {
        Some(by) => format!("{} by {by}", ago(operator.added_at.as_deref())),
        None => "in control.operators_file".to_owned(),
    };
    let state = if operator.is_valid { "ok" } else { "the token has ended with the join secret; add the name again" };
    vec![operator.name.clone(), operator.role.text().to_owned(), added, state.to_owned()]
}
