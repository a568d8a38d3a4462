//! `tidegate operators link`: prints a link that signs the caller in to the console.

use crate::client::cloud::CloudArgs;
use crate::terminal::error::CliError;
use tidegate_api::operators::SignInLink;
use tidegate_api::routes::Operation;

pub const AFTER: &str = "\
  tidegate operators link         after \"tidegate operators login\", or in a standalone's directory
  sudo tidegate operators link    on the server, as its first administrator

The link works once, within ten minutes. The browser then stays signed in for 30 days, with your name and role. Behind
a proxy, set http.public_url in cloud.toml, so that the link has the right address.

Exit codes: 0 success; 64 your token was rejected; 75 the server is unreachable.";

pub fn run(at: &CloudArgs) -> Result<String, CliError> {
    let link: SignInLink = at.client()?.post_empty(Operation::CreateSignInLink)?;
    eprintln!("this link signs you in to the console; it works once, within {} minutes:", link.valid_seconds / 60);
    Ok(format!("{}\n", link.url))
}
