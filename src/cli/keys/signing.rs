//! `tidegate keys signing`: writes a new secret key to a file that only its owner can read, and prints the public key.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use clap::ValueEnum;
use ring::rand::{SecureRandom as _, SystemRandom};
use zeroize::Zeroizing;

use crate::shared::error::CliError;
use tidegate_common::sys::files;
use tidegate_fleet::artifact::SecretKey;
use tidegate_fleet::artifact::keys::SEED_BYTES;
use tidegate_storage::service_user;

pub(super) const AFTER: &str = "\
Each key has one of three roles:
  artifact    signs documents; an operator keeps it, and the cloud must not have it
  controller  signs assignments, which say which gateway runs which document; the cloud keeps it
  root        signs keyrings, which add and revoke the other keys; keep it in a safe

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
    /// Signs keyrings, which add and revoke the other keys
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
    let mut seed = Zeroizing::new([0_u8; SEED_BYTES]);
    SystemRandom::new()
        .fill(seed.as_mut())
        .map_err(|_| CliError::temporary("the system's random number generator is unavailable; try again"))?;
    let key = SecretKey::from_seed(&seed).map_err(CliError::internal)?;
    write_new(args, SecretKey::pem_of_seed(&seed).as_bytes())?;
    let public = key.public();
    let (setting, signs) = match args.role {
        Role::Artifact => ("artifact_keys", "documents"),
        Role::Controller => ("controller_keys", "assignments"),
        Role::Root => ("root_keys", "keyrings"),
    };
    Ok(format!(
        "Created {}, which signs {signs}. Keep it secret, and back it up.\n\npublic key  {public}\nkey id      {}\n\n\
         To make a gateway trust it, set in edge.toml:\n\n[downlink]\n{setting} = [\"{public}\"]\n",
        args.file.display(),
        public.id(),
    ))
}

fn write_new(args: &Args, pem: &[u8]) -> Result<(), CliError> {
    let name = args.file.display();
    let _link_owner =
        service_user::act_as_link_owner(&args.file).map_err(|e| CliError::cannot_write(&args.file, &e))?;
    let mut file =
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(&args.file).map_err(|e| match e.kind() {
            std::io::ErrorKind::AlreadyExists => CliError::usage(format!(
                "{name} already exists, and keys are never overwritten; choose another file name"
            )),
            std::io::ErrorKind::NotFound => {
                CliError::usage(format!("the directory of {name} does not exist; create it first"))
            }
            _ => CliError::temporary(format!("cannot write {name}: {e}")),
        })?;
    // If root creates the key in the service's directory, the service must still be able to read it.
    let given = files::give_to_owner_of_dir(&file, &args.file);
    given.and_then(|()| file.write_all(pem)).and_then(|()| file.sync_all()).map_err(|e| {
        // A partial file would block the next attempt.
        let _ = std::fs::remove_file(&args.file);
        CliError::temporary(format!("cannot write {name}: {e}"))
    })
}
