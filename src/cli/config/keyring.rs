//! `tidegate config keyring`: creates a signed list of keys that gateways trust in addition to their locally configured
//! keys.

use std::path::PathBuf;

use crate::shared::cloud_client::CloudArgs;
use crate::shared::error::CliError;
use crate::shared::files::{secret_key, write_output};
use crate::shared::rollout::request::print_cloud_warnings;
use crate::shared::server_files::ROOT_KEYS;
use tidegate_common::event::time::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_config::overlay::VERSION_MAX;
use tidegate_fleet::artifact::assignment::NUMBER_MAX;
use tidegate_fleet::artifact::{KeyId, Keyring, PublicKey, TrustStore};

pub(super) const AFTER: &str = "\
A keyring is a complete list, not a change. The newest keyring replaces the previous one, and a key that it omits is no
longer trusted unless a gateway's local configuration lists it. Root keys are set only in the local configuration; a
keyring signed by one root key can revoke another.

To replace Anna's stolen key with Ben's:
  tidegate config keyring --version 2 --artifact-key tidegate-pub-ed25519:… \\
      --revoke 0123456789abcdef --key root.key --out keyring.signed
  tidegate config verify keyring.signed --config edge.toml

To rotate the cloud's key, revoke the old one last, because it signs the messages in gateways' inboxes until the cloud
has the new one:
  tidegate keys signing controller-2.key --role controller
  tidegate config keyring --version 3 --controller-key tidegate-pub-ed25519:… \\
      --key root.key --out keyring.signed --push
  (set control.controller_key in cloud.toml to the new file, and restart every cloud process)
  tidegate config keyring --version 4 --controller-key tidegate-pub-ed25519:… \\
      --revoke 89abcdef01234567 --key root.key --out keyring.signed --push

If the previous keyring lists the old key, the first of these two must list it too. The cloud rejects a keyring that
removes the key that it currently uses.

If the cloud's key was stolen, the thief may have exhausted the assignment numbers. Gateways then reject all later
assignments as outdated, even those signed by a new key. A higher epoch invalidates all earlier numbers. It requires a
root key, which the cloud does not have:
  tidegate keys signing controller-2.key --role controller
  tidegate config keyring --version 3 --epoch 1 --controller-key tidegate-pub-ed25519:… \\
      --revoke 89abcdef01234567 --key root.key --out keyring.signed --push

Then set control.controller_key in cloud.toml to the new file and restart the cloud. Gateways receive the keyring and
their assignments remotely. Every later keyring needs --epoch 1 or higher; a lower epoch is rejected. Gateways whose
version does not support epochs reject such a keyring, so upgrade them first.";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Version of the keyring; must be higher than the previous version
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=VERSION_MAX))]
    version: u64,
    /// Increase this counter to invalidate all updates that the cloud has signed so far. Do so if a controller key was
    /// stolen or the rollout log was lost. Never decrease it
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=NUMBER_MAX))]
    epoch: u64,
    /// Public key that may sign configuration documents; can be repeated
    #[arg(long, value_name = "PUBLIC KEY")]
    artifact_key: Vec<String>,
    /// Public key that gateways use to verify control messages from the cloud; can be repeated
    #[arg(long, value_name = "PUBLIC KEY")]
    controller_key: Vec<String>,
    /// Public key that may sign releases of Tidegate; can be repeated
    #[arg(long, value_name = "PUBLIC KEY")]
    release_key: Vec<String>,
    /// ID of a key to revoke; can be repeated
    #[arg(long, value_name = "KEY ID")]
    revoke: Vec<String>,
    /// File with the secret root key that signs the keyring [default: the first one from `tidegate init`, while it is
    /// on this machine]
    #[arg(short, long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Output file [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Upload the keyring to the cloud for distribution. Only gateways that have been assigned a configuration or model
    /// receive it
    #[arg(long)]
    push: bool,
    #[command(flatten)]
    at: CloudArgs,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let keys = |option: &str, texts: &[String]| -> Result<Vec<PublicKey>, CliError> {
        let read = texts.iter().map(|text| PublicKey::parse(text));
        read.collect::<Result<_, _>>().map_err(|e| CliError::usage(format!("{option}: {e}")))
    };
    let revoked = args.revoke.iter().map(|text| KeyId::parse(text)).collect::<Result<_, _>>();
    let file = args.key.clone().map_or_else(|| args.at.offline_key(ROOT_KEYS[0]), |file| Ok(Some(file)))?;
    let key = secret_key(&file.ok_or_else(|| CliError::usage("no root key is on this machine; pass one with --key"))?)?;
    let keyring = Keyring {
        version: args.version,
        epoch: args.epoch,
        issued_at: Timestamp::from_unix_ms(Clock::system().unix_ms() / 1000 * 1000),
        artifact_keys: keys("--artifact-key", &args.artifact_key)?,
        controller_keys: keys("--controller-key", &args.controller_key)?,
        release_keys: keys("--release-key", &args.release_key)?,
        revoked: revoked.map_err(|e| CliError::usage(format!("--revoke: {e}")))?,
    };
    let envelope = keyring.to_envelope().signed_by(&key);
    // Apply the checks of a gateway that trusts this root key, to catch too many keys or a root key that revokes
    // itself.
    TrustStore::of_root(key.public()).with_keyring(envelope.clone()).map_err(CliError::usage)?;
    let text = envelope.encode();
    let said = write_output(&text, args.out.as_deref(), &format!("signed by {}", key.public().id()))?;
    if args.push {
        print_cloud_warnings(&args.at.client()?.post("/v1/keyrings", &text)?);
        eprintln!("uploaded keyring {}, epoch {}", args.version, args.epoch);
    }
    Ok(said)
}
