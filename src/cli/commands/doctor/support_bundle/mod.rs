//! `tidegate doctor support-bundle`: collects diagnostics into one archive that contains no secrets or events.
//!
//! The configuration is printed through its key table, which hides secret values by type. The text of configuration
//! files and pushed documents is never copied. Everything else is filtered by [`redact`].

mod archive;
mod parts;
mod redact;

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::Args;

use self::archive::Archive;
use self::parts::LogSource;
use self::redact::Redactor;
use crate::client::remote::RemoteArgs;
use crate::installation::target::Target;
use crate::terminal::args::ConfigArgs;
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::text::escape_lines;
use tidegate_fleet::artifact::Action;

pub const AFTER: &str = "\
The bundle contains the configuration without secrets, the output of \"tidegate doctor\", the status and metrics of the
running gateway, its log, versions, limits, and the sizes of the data directories. It contains no tokens, passwords,
keys, events or pushed documents. Anything that looks like a secret is replaced by (removed). Review the bundle before
you share it, because it includes device and host names. Without --config, it uses the same configuration as \"tidegate
doctor\". If a server process has control.operators_file and requires a token for reading, name a file with a viewer's
token in TIDEGATE_CLOUD_TOKEN_FILE.

  sudo tidegate doctor support-bundle
  tidegate doctor support-bundle --gateway press-7      from the server; also --group
  tar xzOf tidegate-support-*.tar.gz | less

Exit codes: 0 written; 64 invalid command line; 75 the file cannot be written.";

#[derive(Args, Clone, Debug)]
#[command(after_long_help = AFTER)]
pub struct SupportArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Output file, which must not exist yet [default: ./tidegate-support-DATE.tar.gz]
    #[arg(short, long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Log file to include, if the log is not in the service's default location
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    #[command(flatten)]
    remote: RemoteArgs,
}

pub fn run(args: &SupportArgs) -> Result<(), CliError> {
    let clock = Clock::system();
    let now_s = clock.unix_ms_or_zero() / 1000;
    if args.remote.is_given() {
        return fetch(args, now_s);
    }
    if args.config.config.is_none() && super::is_operators_machine(&args.remote) {
        return Err(CliError::usage(
            "the server's bundle can be made only on the server; pass --gateway for a gateway's, or --config for that \
             of a process on this machine",
        ));
    }
    let out = args.out.clone().unwrap_or_else(|| PathBuf::from(format!("{}.tar.gz", name(now_s))));
    let wrong = |e| write_error(&out, e);
    // Create the file first, so that a bad path fails before 15 seconds of checks.
    let mut file = create(&out).map_err(wrong)?;
    let target = Target::resolve(args.config.config.as_deref(), None);
    if let Some(note) = target.note() {
        eprintln!("tidegate: {note}");
    }
    let bundle = parts::gather(&target, args.log.as_deref().map_or(LogSource::Service, LogSource::File));
    let written = write(&bundle, now_s).and_then(|bytes| file.write_all(&bytes).and_then(|()| file.sync_all()));
    if let Err(e) = written {
        let _ = std::fs::remove_file(&out);
        return Err(wrong(e));
    }
    print(&contents(&out, &bundle));
    Ok(())
}

/// Gets the bundles of gateways through the cloud.
fn fetch(args: &SupportArgs, now_s: u64) -> Result<(), CliError> {
    if args.log.is_some() || args.out.is_some() && !args.remote.is_single() {
        return Err(CliError::usage("--log needs a local process, and --out a single --gateway"));
    }
    let cloud = args.remote.client(args.config.config.as_deref())?;
    args.remote.ask_all(&cloud, &Action::SupportBundle, |gateway, archive| {
        let out = args.out.clone().unwrap_or_else(|| PathBuf::from(format!("{}-{gateway}.tar.gz", name(now_s))));
        create(&out).and_then(|mut file| file.write_all(&archive)).map_err(|e| write_error(&out, e))?;
        print(&format!("{}\n", out.display()));
        Ok(())
    })
}

/// Returns the archive that a gateway sends to the center.
#[cfg(feature = "edge")]
pub fn of_running_gateway(target: &Target) -> io::Result<Vec<u8>> {
    write(&parts::gather(target, LogSource::Kept), Clock::system().unix_ms_or_zero() / 1000)
}

/// Returns what removes the secrets of a gateway that runs `config`.
#[cfg(feature = "edge")]
pub fn redactor(config: &tidegate_config::edge::EdgeConfig) -> Redactor {
    Redactor::new(parts::edge_secrets(config))
}

/// Creates a new file that is private from the start.
fn create(path: &Path) -> io::Result<std::fs::File> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

fn write_error(out: &Path, error: io::Error) -> CliError {
    let out = out.display();
    match error.kind() {
        io::ErrorKind::AlreadyExists => {
            CliError::usage(format!("{out} already exists; choose another name with --out"))
        }
        _ => CliError::temporary(format!("cannot write {out}: {error}; choose another location with --out")),
    }
}

pub struct BundleFile {
    pub name: &'static str,
    /// Short description of the file, shown in the support bundle's table of contents.
    pub description: &'static str,
    /// File content. It may contain secrets until [`Redactor`] has processed it.
    pub text: String,
}

/// The bundle's files, with secrets removed.
pub struct Bundle {
    parts: Vec<BundleFile>,
}

impl Bundle {
    fn new(parts: Vec<BundleFile>, redactor: &Redactor) -> Self {
        let clean =
            |part: BundleFile| BundleFile { text: escape_lines(&redactor.redact(&part.text)).into_owned(), ..part };
        Self { parts: parts.into_iter().map(clean).collect() }
    }
}

fn name(now_s: u64) -> String {
    let time = jiff::Timestamp::from_second(i64::try_from(now_s).unwrap_or(0)).unwrap_or_default();
    format!("tidegate-support-{}", time.strftime("%Y%m%d-%H%M%S"))
}

fn write(bundle: &Bundle, now_s: u64) -> io::Result<Vec<u8>> {
    let mut archive = Archive::new(&name(now_s), now_s);
    for part in &bundle.parts {
        archive.add(part.name, part.text.as_bytes())?;
    }
    archive.finish()
}

fn contents(out: &Path, bundle: &Bundle) -> String {
    let line = |part: &BundleFile| format!("  {:<20} {:>8} bytes  {}\n", part.name, part.text.len(), part.description);
    let lines: String = bundle.parts.iter().map(line).collect();
    format!(
        "{}\n{lines}Secrets were removed, and only you can read the file. Review it before you share it.\n",
        out.display()
    )
}
