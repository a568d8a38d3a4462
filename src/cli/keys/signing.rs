//! `tidegate keys signing`: writes a new secret key to a file that only its owner can read, and prints the public key.

use std::path::PathBuf;

use clap::ValueEnum;

use crate::shared::error::CliError;
use crate::shared::files::create_secret_key;

pub(super) const AFTER: &str = "\
Each key has one of three roles:
  artifact    signs documents; an operator keeps it, and the cloud must not have it
  controller  signs assignments, which say which gateway runs which document; the cloud keeps it
  release     signs the programs of an upgrade; the cloud must not have it
  root        signs the trust bundle, which lists and revokes the other keys; keep it in a safe

Configure two root keys on every gateway from the start, so that one can revoke the other remotely.

  tidegate keys signing anna.key
  tidegate config sign press.toml --key anna.key --version 1 --out press.signed

The file is PKCS#8 in PEM format. It belongs to the owner of its directory, and only that user can read it. An existing
file is never overwritten.";

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Role {
    /// Signs configuration documents and model manifests
    Artifact,
    /// Signs control messages from the cloud to gateways
    Controller,
    /// Signs releases of Tidegate for `tidegate upgrade`
    Release,
    /// Signs the trust bundle, which lists and revokes the other keys
    Root,
}

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// File for the secret key; must not exist yet
    file: PathBuf,
    /// Role of the key, which determines what it may sign
    #[arg(long, value_enum, default_value_t = Role::Artifact)]
    role: Role,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let key = create_secret_key(&args.file)?;
    let public = key.public();
    let (setting, signs) = match args.role {
        Role::Artifact => (format!("artifact_keys = [\"{public}\"]"), "documents"),
        Role::Controller => (format!("controller_key = {:?}", args.file), "assignments"),
        Role::Release => (format!("release_keys = [\"{public}\"]"), "releases"),
        Role::Root => (format!("root_keys = [\"{public}\"]"), "trust bundles"),
    };
    Ok(format!(
        "Created {}, which signs {signs}. Keep it secret, and back it up.\n\npublic key  {public}\nkey id      {}\n\n\
         To make gateways trust it, set this in cloud.toml, and run \"tidegate keys bundle\":\n\n[control]\n{setting}\n",
        args.file.display(),
        public.id(),
    ))
}
