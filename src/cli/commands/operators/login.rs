//! `tidegate operators login`: saves the cloud's address and an operator's token for the other commands.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use clap::Args;

use crate::client::cloud::{CloudClient, RESPONSE_TIMEOUT, read_token, unreachable_error};
use crate::client::login::{Login, fetch_bundle};
use crate::credentials::key_file::secret_key;
use crate::credentials::server_files::read_cas;
use crate::terminal::args::http_url;
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use tidegate_api::operators::Operator;
use tidegate_api::routes::Operation;
use tidegate_fleet::join::{JoinToken, TokenKind};

pub const AFTER: &str = "\
\"tidegate init\" and \"tidegate operators add\" print a login token. It names the server and proves its identity, so
nothing else has to be copied. The login also follows a replaced CA.

  tidegate operators login tglogin1.… --sign offline-keys/artifact.key
  tidegate operators login --sign anna.key       changes only the key
  tidegate operators login - < anna.token        keeps the token out of the process list
  tidegate operators login --cloud https://cloud.example:8900 --ca-file ca.pem --token-file token

The last form is for a server that was set up by hand. Commands use the login unless they get --config or --cloud, or
run in the directory of a standalone. It is saved in ~/.config/tidegate/login.json; delete that file to log out.

With --sign, the login remembers the path of your key, and commands that sign need no --sign. Releases are signed with
the release.key in the same directory. No key is copied.

Exit codes: 0 logged in; 64 the token or the server was rejected; 75 the server is unreachable.";

/// How much of standard input is read. A token is far shorter.
const INPUT_BYTES_MAX: u64 = 4096;

#[derive(Args, Clone)]
pub struct LoginArgs {
    /// Login token, or - to read it from standard input
    #[arg(required_unless_present_any = ["token_file", "sign"])]
    token: Option<String>,
    /// File with the token
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// URL of the server's API [default: the one in the login token]
    #[arg(long, value_name = "URL", value_parser = http_url)]
    cloud: Option<String>,
    /// PEM file with the CA certificates that verify the server [default: those of the login token, or the system's]
    #[arg(long, value_name = "FILE", requires = "cloud")]
    ca_file: Option<PathBuf>,
    /// File with the artifact key with which later commands sign
    #[arg(long, value_name = "FILE")]
    sign: Option<PathBuf>,
}

pub fn run(args: &LoginArgs) -> Result<(), CliError> {
    let has_token = args.token.is_some() || args.token_file.is_some();
    let mut login = if has_token { login_of(args, token_of(args)?)? } else { saved_login(args)? };
    login.artifact_key = match &args.sign {
        Some(file) => Some(checked_key_path(file)?),
        None => earlier_key(&login.url),
    };
    let Operator { name, role } = CloudClient::of_login(login.clone())?.get(Operation::GetOperator)?;
    let file = login.save()?;
    print(&format!("Logged in to {} as {name} ({}). Saved in {}.\n", login.url, role.text(), file.display()));
    if let Some(key) = &login.artifact_key {
        print(&format!("Changes are signed with {}.\n", key.display()));
    }
    Ok(())
}

fn saved_login(args: &LoginArgs) -> Result<Login, CliError> {
    match Login::load()? {
        Some(login) if args.cloud.is_none() => Ok(login.refreshed()),
        _ => Err(CliError::usage("a new login needs a token; pass the one that `tidegate operators add` printed")),
    }
}

/// Returns the key of the saved login, if that is for the server at `url`. A damaged login has none.
fn earlier_key(url: &str) -> Option<PathBuf> {
    Login::load().ok()?.filter(|login| login.url == url)?.artifact_key
}

/// Returns a path to `file` that works in every directory. Fails unless the file holds a key.
fn checked_key_path(file: &Path) -> Result<PathBuf, CliError> {
    secret_key(file)?;
    std::path::absolute(file).map_err(|e| CliError::cannot_read(file, &e))
}

fn token_of(args: &LoginArgs) -> Result<String, CliError> {
    let text = match (&args.token_file, args.token.as_deref()) {
        (Some(file), _) => return read_token(file),
        (None, Some("-")) => io::read_to_string(io::stdin().take(INPUT_BYTES_MAX))
            .map_err(|e| CliError::usage(format!("cannot read the token from standard input: {e}")))?,
        (None, text) => text.unwrap_or_default().to_owned(),
    };
    Ok(text.trim().to_owned())
}

fn login_of(args: &LoginArgs, text: String) -> Result<Login, CliError> {
    let url = args.cloud.as_ref().map(|url| url.trim_end_matches('/').to_owned());
    match (url, &args.ca_file) {
        (Some(url), Some(file)) => Ok(Login::with_cas(url, text, read_cas(file)?)),
        (Some(url), None) if !text.starts_with(TokenKind::Operator.prefix()) => {
            Ok(Login::with_cas(url, text, Vec::new()))
        }
        (url, _) => {
            let token = JoinToken::parse(&text, TokenKind::Operator).map_err(CliError::usage)?;
            let url = url.unwrap_or_else(|| format!("https://{}", token.address));
            let chain = fetch_bundle(&url, "0", RESPONSE_TIMEOUT)
                .map_err(|error| unreachable_error(&url, &error.to_string()))?;
            let chain = chain.ok_or_else(|| unreachable_error(&url, "it has no trust bundle"))?;
            let bundle = token.verify(&chain);
            Ok(Login::with_bundle(url, text, bundle.map_err(CliError::usage)?))
        }
    }
}
