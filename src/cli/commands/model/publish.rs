//! `tidegate model publish`: signs a model version and uploads it to the cloud.

use std::fs::File;
use std::path::PathBuf;

use serde_json::Value;

use super::manifest::{ManifestArgs, hash_file, sign_manifest};
use super::{parse_name, self_test};
use crate::client::cloud::CloudArgs;
use crate::client::upload;
use crate::credentials::server_files::ARTIFACT_KEY;
use crate::terminal::error::CliError;
use crate::terminal::files::read;
use crate::terminal::text::json_line;
use tidegate_config::overlay::VERSION_MAX;
use tidegate_fleet::manifest::{ENVELOPE_BYTES_MAX, Manifest, ModelName};

pub(super) const AFTER: &str = "\
The file is signed on this machine and uploaded. The cloud verifies the signature, content and version, splits the file
into chunks, and publishes the chunks that no earlier version has. Once the command succeeds, gateways can fetch the
version; use \"tidegate model assign\" or \"tidegate model rollout\" to select them.

  tidegate model publish press-anomaly model.onnx --sign anna.key
  tidegate model publish press-anomaly model.onnx --version 7 --sign anna.key \\
      --parent 6 --meta recall=0.91 --self-test self-test.json
  tidegate model publish press-anomaly model.onnx --manifest model.signed

Without --version, every run publishes a new version: the cloud's highest plus one. Published versions are immutable:
the same file under the same version changes nothing, and a different file needs a higher version.

An ONNX export can answer differently from the trained model, without an error. With --self-test, this command and every
gateway compare its answers with those from training. docs/reference/inference.md shows how to write the file in Python.

If the connection or the cloud fails midway, the file is uploaded again and publishing resumes where it stopped.

Exit codes: 0 published; 64 rejected; 75 the cloud or its broker is unreachable (repeat the command to resume).";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Name of the model: lowercase letters, digits and hyphens
    #[arg(value_parser = parse_name)]
    name: ModelName,
    /// Model file to upload
    file: PathBuf,
    /// Version of the model; must be higher than all earlier versions [default: the next one]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=VERSION_MAX), conflicts_with = "manifest")]
    version: Option<u64>,
    /// File with the secret key to sign the manifest with [default: the one from `tidegate init`, while it is on this
    /// machine]
    #[arg(long, value_name = "FILE", conflicts_with = "manifest")]
    sign: Option<PathBuf>,
    /// Signed manifest from `tidegate model manifest`, instead of --sign
    #[arg(long, value_name = "FILE", conflicts_with_all = ["format", "parent", "meta", "inputs", "self_test"])]
    manifest: Option<PathBuf>,
    #[command(flatten)]
    about: ManifestArgs,
    /// Print the cloud's response as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let cloud = args.at.client()?;
    let known = upload::catalog_entry(&cloud, args.name.as_str())?;
    let highest = known.as_ref().map_or(0, |model| model.highest);
    let envelope = envelope(args, highest)?;
    let manifest = Manifest::unverified(envelope.as_bytes())
        .ok_or_else(|| CliError::usage("cannot parse the manifest; create one with `tidegate model manifest`"))?;
    let mut published = known.iter().flat_map(|model| &model.versions);
    let is_repeated = published.any(|known| known.version == manifest.version && known.blake3 == manifest.blake3);
    // Fail early to avoid a long upload. The cloud makes the final decision.
    if manifest.version <= highest && !is_repeated {
        return Err(CliError::usage(format!(
            "cannot publish version {} of model {}, because version {highest} is already published; pass a higher \
             --version",
            manifest.version, args.name
        )));
    }
    let open = || File::open(&args.file).map_err(|e| CliError::cannot_read(&args.file, &e));
    let stored = upload::version(&cloud, &manifest, &envelope, open)?;
    if args.json {
        return Ok(json_line(&stored));
    }
    Ok(format!(
        "model {} version {} is published: sent a pack of {} bytes for a file of {} bytes\n",
        args.name, stored.version, stored.pack.bytes, stored.size
    ))
}

/// Returns the signed manifest as one line of JSON, read from `--manifest` or signed now.
fn envelope(args: &Args, highest: u64) -> Result<String, CliError> {
    let shown = args.file.display();
    if let Some(path) = &args.manifest {
        let bytes = read(path, ENVELOPE_BYTES_MAX)?;
        let manifest_file = path.display();
        let manifest = Manifest::unverified(&bytes).ok_or_else(|| {
            CliError::usage(format!(
                "{manifest_file} is not a signed model manifest; create one with `tidegate model manifest`"
            ))
        })?;
        if manifest.name != args.name {
            return Err(CliError::usage(format!(
                "{manifest_file} is the manifest of model {}, not of {}",
                manifest.name, args.name
            )));
        }
        if hash_file(&args.file)? != (manifest.size, manifest.blake3) {
            return Err(CliError::usage(format!(
                "{shown} does not match the size and hash in {manifest_file}; sign it again"
            )));
        }
        self_test::run(&manifest, &args.file)?;
        // The manifest must be a single line, because the model's bytes follow the first newline.
        let json: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        return Ok(json.to_string());
    }
    let Some(key) = args.sign.clone().or(args.at.offline_key(ARTIFACT_KEY)?) else {
        return Err(CliError::usage(format!("no signing key for {shown}; pass one with --sign FILE")));
    };
    let version = args.version.unwrap_or(highest + 1);
    Ok(sign_manifest(&args.name, version, &args.file, &args.about, &key)?.encode())
}
