//! `tidegate keys signing`: writes a new secret key to a file that only its owner can read, and prints the public key.

use std::path::PathBuf;

use crate::credentials::key_file::create_secret_key;
use crate::terminal::error::CliError;

pub(super) const AFTER: &str = "\
A colleague signs documents, device lists and models with this key, once the trust bundle has it. It also serves as
control.controller_key. The file is not encrypted, so never use it as a root or release key.

  tidegate keys signing anna.key
  tidegate operators login --sign anna.key

The file is PKCS#8 in PEM format. It belongs to the owner of its directory, and only that user can read it. An existing
file is never overwritten.";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// File for the secret key; must not exist yet
    file: PathBuf,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let key = create_secret_key(&args.file)?;
    let public = key.public();
    Ok(format!(
        "Created {}. Keep it secret, and back it up.\n\npublic key  {public}\nkey id      {}\n\n\
         To make gateways trust it, run this on the server:\n  tidegate keys bundle --artifact-key {public}\n",
        args.file.display(),
        public.id(),
    ))
}
