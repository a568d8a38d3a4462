//! `tidegate model manifest`: creates the signed manifest of a model version.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Read as _};
use std::path::{Path, PathBuf};

use clap::ValueEnum;

use super::{parse_name, self_test};
use crate::credentials::key_file::secret_key;
use crate::terminal::error::CliError;
use crate::terminal::files::{model_inputs, write_output};
use crate::terminal::progress::ProgressGuard;
use tidegate_config::overlay::VERSION_MAX;
use tidegate_fleet::artifact::Envelope;
use tidegate_fleet::chunks::MODEL_BYTES_MAX;
use tidegate_fleet::hash::{Hash, Hasher};
use tidegate_fleet::manifest::{Format, Manifest, ModelName};

pub(super) const AFTER: &str = "\
The manifest contains the model's name and version and the file's size and BLAKE3 hash. It is signed, so anyone who has
it can verify the file. Each version can be published only once, and versions must increase.

  tidegate model manifest press-anomaly model.onnx --version 7 --sign anna.key --out model.signed \\
      --parent 6 --meta trained_on=lake/2026-10 --meta recall=0.91
  tidegate model publish press-anomaly model.onnx --manifest model.signed

This lets you keep the key on a different machine than the one that publishes. The envelope is DSSE
(github.com/secure-systems-lab/dsse) with Ed25519, so other tools can create it; docs/how-to/ship-models.md has a
Python example.";

const READ_BUFFER_BYTES: usize = 1 << 20;

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Name of the model: lowercase letters, digits and hyphens
    #[arg(value_parser = parse_name)]
    name: ModelName,
    /// Model file to describe in the manifest
    file: PathBuf,
    /// Version of the model; must be higher than all earlier versions
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=VERSION_MAX))]
    version: u64,
    /// File with the secret key to sign the manifest with
    #[arg(long, value_name = "FILE")]
    sign: PathBuf,
    #[command(flatten)]
    about: ManifestArgs,
    /// Output file [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// Optional manifest fields, shared by `model manifest` and `model publish`.
#[derive(clap::Args, Clone, Debug)]
pub struct ManifestArgs {
    /// Format of the model file [default: onnx if the name ends in .onnx, otherwise opaque]
    #[arg(long, value_name = "FORMAT", value_enum)]
    format: Option<FormatArg>,
    /// Earlier version that this version was derived from
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..=VERSION_MAX))]
    parent: Option<u64>,
    /// Metadata entry, such as trained_on=lake/2026-10; can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    meta: Vec<(String, String)>,
    /// JSON file with the inputs that gateways compute for an ONNX model, as for `tidegate export`
    #[arg(long, value_name = "FILE")]
    inputs: Option<PathBuf>,
    /// JSON file with sample inputs and expected outputs; an ONNX model that produces different outputs is rejected
    #[arg(long, value_name = "FILE")]
    self_test: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum FormatArg {
    /// An ONNX model, which gateways can run with built-in inference
    Onnx,
    /// Any other format, used by another program on the gateway
    Opaque,
}

#[derive(Debug, thiserror::Error)]
#[error("expected KEY=VALUE")]
struct MetadataError;

fn pair(text: &str) -> Result<(String, String), MetadataError> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(MetadataError),
    }
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let envelope = sign_manifest(&args.name, args.version, &args.file, &args.about, &args.sign)?;
    write_output(&envelope.encode(), args.out.as_deref(), &format!("version {} of model {}", args.version, args.name))
}

/// Hashes and tests the model file, and returns its signed manifest.
pub(super) fn sign_manifest(
    name: &ModelName,
    version: u64,
    file: &Path,
    about: &ManifestArgs,
    key: &Path,
) -> Result<Envelope, CliError> {
    if let Some(parent) = about.parent.filter(|parent| *parent >= version) {
        let text =
            format!("--parent {parent} is not lower than version {version}; the parent must be an earlier version");
        return Err(CliError::usage(text));
    }
    let key = secret_key(key)?;
    let (size, blake3) = hash_file(file)?;
    let metadata: BTreeMap<String, String> = about.meta.iter().cloned().collect();
    if metadata.len() < about.meta.len() {
        return Err(CliError::usage("--meta: duplicate key; pass each key only once"));
    }
    let is_onnx = file.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("onnx"));
    let format = match about.format {
        Some(FormatArg::Onnx) => Format::Onnx,
        None if is_onnx => Format::Onnx,
        Some(FormatArg::Opaque) | None => Format::Opaque,
    };
    let parent = about.parent;
    let self_test = about.self_test.as_deref().map(self_test::read_file).transpose()?;
    let inputs = about.inputs.as_deref().map(model_inputs).transpose()?;
    let manifest = Manifest { name: name.clone(), version, format, size, blake3, parent, metadata, inputs, self_test };
    let envelope = manifest.sign(&key).map_err(|e| CliError::usage(format!("{}: {e}", file.display())))?;
    self_test::run(&manifest, file)?;
    Ok(envelope)
}

/// Returns the size and BLAKE3 hash of a model file. Fails if the file is empty or too large.
pub(super) fn hash_file(path: &Path) -> Result<(u64, Hash), CliError> {
    let failed = |e: std::io::Error| CliError::cannot_read(path, &e);
    let mut from = BufReader::with_capacity(READ_BUFFER_BYTES, File::open(path).map_err(failed)?);
    let mut hasher = Hasher::default();
    let mut size = 0_u64;
    let mut part = vec![0; READ_BUFFER_BYTES];
    let _progress = ProgressGuard::start(format!("reading {}", path.display()));
    loop {
        let read = from.read(&mut part).map_err(failed)?;
        let Some(bytes) = part.get(..read).filter(|bytes| !bytes.is_empty()) else { break };
        hasher.update(bytes);
        size += read as u64;
        if size > MODEL_BYTES_MAX {
            let text = format!("{} is larger than the model size limit of {MODEL_BYTES_MAX} bytes", path.display());
            return Err(CliError::usage(text));
        }
    }
    if size == 0 {
        return Err(CliError::usage(format!("{} is empty; pass the path of the model file", path.display())));
    }
    Ok((size, hasher.hash()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_config::edge::Downlink;
    use tidegate_fleet::artifact::{SecretKey, TrustStore};
    use tidegate_fleet::manifest::SignedManifest;

    #[test]
    fn signed_manifest_has_size_and_hash_of_model_file() {
        let dir = tempfile::tempdir().unwrap();
        let (file, key) = (dir.path().join("m.ONNX"), dir.path().join("k"));
        let model = include_bytes!("../../../../tests/data/models/sum.onnx");
        std::fs::write(&file, model).unwrap();
        std::fs::write(&key, SecretKey::pem_of_seed(&[1; 32]).as_bytes()).unwrap();
        let about = ManifestArgs {
            format: None,
            parent: Some(2),
            meta: vec![("recall".into(), "0.9".into())],
            inputs: None,
            self_test: None,
        };
        let name = ModelName::parse("press").unwrap();
        let envelope = sign_manifest(&name, 3, &file, &about, &key).unwrap();
        let artifact_keys = vec![SecretKey::from_seed(&[1; 32]).unwrap().public().to_string()];
        let trust = TrustStore::new(&Downlink { artifact_keys, ..Downlink::default() }).unwrap();
        let manifest = SignedManifest::verify(envelope.encode().as_bytes(), &trust).unwrap().manifest().clone();
        assert_eq!((manifest.size, manifest.blake3), (model.len() as u64, Hash::of(model)));
        assert_eq!((manifest.version, manifest.parent, manifest.format), (3, Some(2), Format::Onnx));
        let twice = ManifestArgs { meta: vec![("a".into(), "1".into()), ("a".into(), "2".into())], ..about.clone() };
        assert!(sign_manifest(&name, 3, &file, &twice, &key).unwrap_err().message.contains("duplicate key"));
        assert!(sign_manifest(&name, 2, &file, &about, &key).unwrap_err().message.contains("an earlier version"));
        std::fs::write(&file, include_bytes!("../../../../tests/data/models/outside.onnx")).unwrap();
        assert!(sign_manifest(&name, 3, &file, &about, &key).unwrap_err().message.contains("in a second file"));
        std::fs::write(&file, b"").unwrap();
        assert!(sign_manifest(&name, 3, &file, &about, &key).unwrap_err().message.contains("is empty"));
        assert!(pair("a").is_err() && pair("=b").is_err());
    }
}
