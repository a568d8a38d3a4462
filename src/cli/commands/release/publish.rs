//! `tidegate release publish`: compresses, signs and uploads the programs of a release.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use super::catalog::Catalog;
use super::megabytes;
use crate::client::cloud::CloudArgs;
use crate::credentials::server_files::RELEASE_KEY;
use crate::terminal::error::CliError;
use crate::terminal::progress::ProgressGuard;
use tidegate_fleet::hash::Hash;
use tidegate_fleet::release::{self, Build, PROGRAM_BYTES_MAX, Program, Version};

pub(super) const AFTER: &str = "\
Give one file per processor: a tidegate program, or a .tar.gz archive of a release. Each is signed on this machine with
a release key, which nothing else needs. \"tidegate release rollout\" then rolls the release out.

A processor can have a second file, tidegate-edge-inference, for the gateways that run models.

With --base, gateways that run that earlier program download only a patch.

  tidegate release publish 0.4.1 tidegate-edge-0.4.1-*.tar.gz --base old/tidegate
  tidegate release publish 0.4.1 target/dist/tidegate --sign release.key
  tidegate release rollout 0.4.1 --group plant-7

A published program cannot be replaced. Repeating the command adds the processors and patches that are new.

Exit codes: 0 published; 64 rejected; 75 the server is unreachable (repeat the command to resume).";

/// Size from which compressing a program takes long enough to show its progress.
const PROGRESS_BYTES_MIN: usize = 256 << 10;

/// The values of `e_machine` in an ELF header (System V ABI), and their names in releases.
const PROCESSORS: [(u16, &str); 4] = [(62, "x86_64"), (183, "aarch64"), (40, "armv7"), (243, "riscv64")];

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Version of the release, as `tidegate --version` prints it
    #[arg(value_parser = Version::parse)]
    version: Version,
    /// Programs or archives; PROCESSOR=FILE names the processor of a file that does not show it
    #[arg(required = true, value_name = "FILE")]
    files: Vec<String>,
    /// Program or archive that gateways run now, to make a patch from; can be repeated
    #[arg(long, value_name = "FILE")]
    base: Vec<String>,
    /// File with the release key [default: the login's, or that of `tidegate init`]
    #[arg(long, value_name = "FILE")]
    sign: Option<PathBuf>,
    #[command(flatten)]
    at: CloudArgs,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let key = args.at.signing_key(args.sign.as_deref(), RELEASE_KEY)?;
    let version = args.version;
    let read_all = |files: &[String]| files.iter().map(|file| read(file, version)).collect::<Result<Vec<_>, _>>();
    let programs = read_all(&args.files)?;
    let bases = read_all(&args.base)?;
    let mut catalog = Catalog::fetch(args.at.client()?)?;
    let mut out = String::new();
    let known = catalog.programs(version);
    for (program, _) in &programs {
        let mut all = known.iter().chain(programs.iter().map(|(other, _)| other));
        if all.any(|other| other.is_same_kind(program) && other.blake3 != program.blake3) {
            let processor = &program.processor;
            let kind = if program.has_inference { " with inference, which the full program has too" } else { "" };
            return Err(CliError::usage(format!(
                "version {version} already has another program for {processor}{kind}; use a new version"
            )));
        }
    }
    for (program, bytes) in &programs {
        let mut dictionaries = vec![(None, &[][..])];
        for (base, base_bytes) in &bases {
            if base.processor == program.processor && base.blake3 != program.blake3 {
                dictionaries.push((Some(base.blake3), base_bytes));
            }
        }
        for (base, dictionary) in dictionaries {
            if is_published(&catalog.programs(version), program, base) {
                continue;
            }
            let label = format!("{} for {}", if base.is_some() { "patch" } else { "program" }, program.processor);
            eprintln!("compressing the {label} ({})", megabytes(program.size));
            // The compressor reads the whole base before its first step.
            let mut preparing = base.map(|_| ProgressGuard::start("  reading the earlier program"));
            let show_progress = |done: usize| {
                drop(preparing.take());
                if bytes.len() >= PROGRESS_BYTES_MIN {
                    eprintln!("  {}%", done as u64 * 100 / program.size);
                }
            };
            let frame = release::pack(bytes, dictionary, show_progress).map_err(CliError::internal)?;
            eprintln!("uploading {}", megabytes(frame.len() as u64));
            catalog.add_file(version, program, base, &frame, &key)?;
            out += &format!("{label}: {}\n", megabytes(frame.len() as u64));
        }
    }
    catalog.add_release(version, None, None, &key)?;
    if programs.iter().any(|(program, _)| program.has_inference) {
        out += "to let a gateway run models for the first time, add --inference on to the rollout\n";
    }
    Ok(format!("{out}published {version}; roll it out with: tidegate release rollout {version} --group GROUP\n"))
}

/// Returns whether `published` has the file that gives `program` with the dictionary `base`.
fn is_published(published: &[Program], program: &Program, base: Option<Hash>) -> bool {
    let same = published.iter().filter(|known| known.blake3 == program.blake3 && known.processor == program.processor);
    same.flat_map(|known| &known.files).any(|file| file.base == base)
}

/// Reads `FILE` or `PROCESSOR=FILE`.
fn read(argument: &str, version: Version) -> Result<(Program, Vec<u8>), CliError> {
    let named = argument.split_once('=').filter(|(name, _)| PROCESSORS.iter().any(|(_, known)| known == name));
    let path = Path::new(named.map_or(argument, |(_, file)| file));
    let _progress = ProgressGuard::start(format!("reading {}", path.display()));
    let bytes = program_in(path).map_err(|e| CliError::cannot_read(path, &e))?;
    let machine = match bytes[..] {
        [0x7f, b'E', b'L', b'F', ..] => bytes.get(18..20).map(|code| u16::from_le_bytes([code[0], code[1]])),
        _ => None,
    };
    let shown = PROCESSORS.iter().find(|(code, _)| Some(*code) == machine).map(|(_, name)| *name);
    let unknown =
        || CliError::usage(format!("{argument} is neither a Linux program nor the .tar.gz archive of a release"));
    let processor = named.map(|(name, _)| name).or(shown).ok_or_else(unknown)?.to_owned();
    // A program for another processor cannot be asked, but it contains the answer to `--version`.
    let answer = Build { version, has_inference: true }.to_string();
    let has_inference = bytes.windows(answer.len()).any(|window| window == answer.as_bytes());
    Ok((
        Program { processor, has_inference, size: bytes.len() as u64, blake3: Hash::of(&bytes), files: Vec::new() },
        bytes,
    ))
}

fn program_in(path: &Path) -> std::io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let mut bytes = Vec::new();
    if path.extension().is_some_and(|extension| extension == "gz") {
        for entry in tar::Archive::new(flate2::read::GzDecoder::new(file)).entries()? {
            let entry = entry?;
            let is_program = entry.header().mode()? & 0o100 != 0 && entry.header().entry_type().is_file();
            if is_program && entry.path()?.ends_with("tidegate") && entry.size() > bytes.len() as u64 {
                bytes.clear();
                entry.take(PROGRAM_BYTES_MAX + 1).read_to_end(&mut bytes)?;
            }
        }
    } else {
        file.take(PROGRAM_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    }
    if bytes.len() as u64 > PROGRAM_BYTES_MAX {
        Err(std::io::Error::other(format!("the program has more than {PROGRAM_BYTES_MAX} bytes")))
    } else {
        Ok(bytes)
    }
}
