//! `tidegate join`: makes this machine a gateway of a fleet.

use std::io::{self, BufRead as _, Read as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use clap::Args;
use rustix::process::{Pid, Signal};

use crate::client::local_process;
use crate::installation::installed;
use crate::installation::service::{act_as_service, load_error, service_env};
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use tidegate_common::sys::files;
use tidegate_common::sys::files::LockHolder;
use tidegate_config::joined::{CA_FILE, NO_UPGRADES_FILE, TOKEN_FILE};
use tidegate_config::{EdgeConfig, LocalConfig, Mode};
use tidegate_fleet::join::{JoinToken, TokenKind};
use tidegate_membership::{JoinError, JoinOptions, JoinResult};

pub const AFTER: &str = "\
Get a token on the server with \"tidegate gateways token create\". Then, on the gateway:
  sudo tidegate join TOKEN            an installed service, running or not
  tidegate join TOKEN --run           no service, as in a container
  sudo tidegate join TOKEN --store    an image: each copy joins at its first contact
  tidegate join - < token.txt         keeps the token out of the process list

No file is edited. The gateway renews its credentials by itself. See docs/reference/joining.md.

Exit codes: 0 joined, or waiting for approval; 64 refused, nothing changed; 75 try again.";

/// Read limit for a token on standard input. A token has about 150 bytes.
const TOKEN_BYTES_MAX: u64 = 4096;

/// How long the command waits for a running gateway to restart, which a trial can delay.
const RESTART_MAX: Duration = Duration::from_secs(30);
const RESTART_POLL: Duration = Duration::from_millis(100);

/// Time after which the command says that it is still at work.
const QUIET_MAX: Duration = Duration::from_secs(5);

const INSTALLED: &str = "/etc/tidegate/edge.toml";

/// Has no `Debug`, because of the token.
#[derive(Args, Clone)]
pub struct JoinArgs {
    /// The join token, or - to read it from standard input
    token: String,
    /// ID of this gateway, which never changes [default: gateway.id, or else the host name]
    #[arg(long, value_name = "ID", value_parser = tidegate_config::gateway_name)]
    id: Option<String>,
    /// Configuration file of the gateway [default: the installed one, or else none]
    #[arg(short, long, value_name = "FILE", env = "TIDEGATE_CONFIG")]
    config: Option<PathBuf>,
    /// Only store the token; the gateway joins at its next start
    #[arg(long, conflicts_with = "force")]
    store: bool,
    /// Store the token, and run the gateway in this process; it buffers events until it has joined
    #[arg(long, conflicts_with_all = ["store", "force"])]
    run: bool,
    /// Do not start an installed service that is stopped
    #[arg(long)]
    no_start: bool,
    /// Join with a new key although this gateway has joined, or runs with an uplink of its own
    #[arg(long)]
    force: bool,
    /// Refuse `tidegate release rollout` from the server
    #[arg(long)]
    no_upgrades: bool,
}

pub fn run(args: &JoinArgs) -> Result<(), CliError> {
    let token = read_token(args)?;
    let file = config_file(args)?;
    let file = file.as_deref();
    let local = LocalConfig::load(file, service_env(file)).map_err(|e| load_error(file, Mode::Edge, e))?;
    let dir = &local.config().gateway.data_dir;
    if dir.join("cloud.toml").exists() {
        let text =
            format!("{} belongs to a standalone, which has its own server; use another directory", dir.display());
        return Err(CliError::usage(text));
    }
    let service = act_as_service(dir)?;
    let marker = dir.join(NO_UPGRADES_FILE);
    let noted = if args.no_upgrades {
        files::create_data_dir(dir).and_then(|()| files::replace(&marker, b""))
    } else {
        files::remove_if_exists(&marker)
    };
    noted.map_err(|e| CliError::cannot_write(&marker, &e))?;
    if args.store || args.run {
        tidegate_membership::store_token(&local.config().gateway, &token).map_err(CliError::temporary)?;
        drop(service);
        if args.run {
            return Err(run_gateway(file));
        }
        print(&format!("stored the token in {}; the gateway joins at its next start\n", dir.display()));
        return Ok(());
    }
    let result = join(&local, &token, JoinOptions { force: args.force })?;
    let holder = LockHolder::of(dir);
    let joined = local.refreshed().unwrap_or_else(|_| local.clone());
    let key = tidegate_membership::status(&local.config().gateway).ok().flatten().unwrap_or_default().key;
    drop(service);
    match &result {
        JoinResult::Joined { gateway } => print(&format!("joined {} as {gateway}\n", token.address)),
        JoinResult::Unchanged { gateway } => print(&format!("already joined with this token as {gateway}\n")),
        JoinResult::Pending { gateway } => print(&format!(
            "{gateway} waits for approval, and continues by itself after it. On the server, run: tidegate gateways \
             approve {gateway}\n"
        )),
        JoinResult::Unanswered { .. } => {}
    }
    warn_of_local_keys(joined.config());
    print(&match holder {
        Ok(LockHolder::Nobody) => start_service(file, args.no_start)?,
        Ok(LockHolder::Process(Some(pid))) if reload(pid) => wait_for_restart(joined.config(), &key).to_owned(),
        _ => "restart the gateway now\n".to_owned(),
    });
    match result {
        JoinResult::Unanswered { problem } => Err(CliError::temporary(format!(
            "{problem}. The gateway has kept the token, and keeps trying while it runs"
        ))),
        _ => Ok(()),
    }
}

/// Returns the token, with the name of `--id` in it.
fn read_token(args: &JoinArgs) -> Result<JoinToken, CliError> {
    let mut text = args.token.clone();
    if text == "-" {
        text.clear();
        let read = io::stdin().lock().take(TOKEN_BYTES_MAX).read_line(&mut text);
        read.map_err(|e| CliError::usage(format!("cannot read the token from standard input: {e}")))?;
    }
    let token = JoinToken::parse(&text, TokenKind::Gateway).map_err(CliError::usage)?;
    match (&token.gateway, &args.id) {
        (Some(name), Some(id)) if name != id => {
            Err(CliError::usage(format!("the token is for the name {name}, not {id}; omit --id")))
        }
        _ => Ok(JoinToken { gateway: token.gateway.or_else(|| args.id.clone()), ..token }),
    }
}

fn config_file(args: &JoinArgs) -> Result<Option<PathBuf>, CliError> {
    if args.config.is_some() || std::env::var_os("TIDEGATE_GATEWAY_DATA_DIR").is_some_and(|dir| !dir.is_empty()) {
        return Ok(args.config.clone());
    }
    // Otherwise a forgotten sudo would use up the token for a gateway that never runs.
    if std::fs::File::open(INSTALLED).is_err_and(|e| e.kind() == io::ErrorKind::PermissionDenied) {
        let remedy = "run this command with sudo, or set TIDEGATE_GATEWAY_DATA_DIR for a gateway of your own";
        return Err(CliError::usage(format!("this user may not read {INSTALLED}; {remedy}")));
    }
    Ok(installed::find(Path::new("/"), Some(Mode::Edge)).map(|(file, _)| file))
}

fn join(local: &LocalConfig, token: &JoinToken, options: JoinOptions) -> Result<JoinResult, CliError> {
    let dir = &local.config().gateway.data_dir;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let is_new = !dir.exists();
    let runtime = runtime.map_err(CliError::temporary)?;
    let result = runtime.block_on(async {
        let mut joining = std::pin::pin!(tidegate_membership::join(local, token, options));
        if let Ok(result) = tokio::time::timeout(QUIET_MAX, &mut joining).await {
            return result;
        }
        if io::IsTerminal::is_terminal(&io::stderr()) {
            eprintln!("tidegate: still waiting for {}; on a slow link, joining can take minutes", token.address);
        }
        joining.await
    });
    // A lookup of a host name cannot be canceled.
    runtime.shutdown_background();
    if result.is_err() && is_new {
        let _ = std::fs::remove_dir(dir);
    }
    result.map_err(|error| match error {
        JoinError::Refused(text) => CliError::usage(text),
        JoinError::Unavailable(text) => CliError::temporary(text),
    })
}

/// Warns of the keys that were set by hand, and that override what the cloud has sent.
fn warn_of_local_keys(config: &EdgeConfig) {
    let (Some(joined), uplink) = (&config.joined, &config.uplink) else { return };
    let is_own =
        |file: &Option<PathBuf>, name| file.as_ref().is_some_and(|file| *file != config.gateway.data_dir.join(name));
    let keys = [
        ("uplink.pulsar", joined.is_admitted && uplink.pulsar != joined.pulsar),
        ("uplink.token", uplink.token.is_some()),
        ("uplink.token_file", is_own(&uplink.token_file, TOKEN_FILE)),
        ("uplink.ca_file", is_own(&uplink.ca_file, CA_FILE)),
    ];
    for (key, _) in keys.into_iter().filter(|(_, differs)| *differs) {
        eprintln!("tidegate: warning: {key} is set locally, and overrides what the server sends; remove it");
    }
}

/// Starts the installed service, if `file` is its configuration. Returns what to tell the user.
fn start_service(file: Option<&Path>, no_start: bool) -> Result<String, CliError> {
    let is_service = file == Some(Path::new(INSTALLED)) && rustix::process::geteuid().is_root() && !no_start;
    let has_unit = |dir| Path::new(dir).join("systemd/system/tidegate-edge.service").exists();
    let has_systemd = || Path::new("/run/systemd/system").exists() && ["/etc", "/usr/lib"].into_iter().any(has_unit);
    let has_openrc = || Path::new("/run/openrc").exists() && Path::new("/etc/init.d/tidegate-edge").exists();
    let words: &[&str] = if is_service && has_systemd() {
        &["systemctl", "--quiet", "enable", "--now", "tidegate-edge"]
    } else if is_service && has_openrc() {
        &["rc-service", "tidegate-edge", "start"]
    } else {
        let config = file.map(|file| format!(" --config {}", file.display())).unwrap_or_default();
        return Ok(format!("start the gateway with: tidegate edge{config}\n"));
    };
    match Command::new(words[0]).args(&words[1..]).stdin(Stdio::null()).status() {
        Ok(status) if status.success() => Ok("started tidegate-edge\n".to_owned()),
        _ => Err(CliError::temporary(format!("\"{}\" failed; run \"tidegate doctor\"", words.join(" ")))),
    }
}

/// Waits until the gateway answers with the key `key`, so that the user's next request does not meet its restart.
fn wait_for_restart(config: &EdgeConfig, key: &str) -> &'static str {
    let started = Instant::now();
    while started.elapsed() < RESTART_MAX {
        if let Some(status) = local_process::gateway_status(config.http.listen) {
            // A gateway that requires a token does not show its status.
            let Some(name) = status.gateway else { break };
            if name == config.gateway.id && status.membership.key.as_deref() == Some(key) {
                return "the running gateway has taken over\n";
            }
        }
        std::thread::sleep(RESTART_POLL);
    }
    "the running gateway takes over by itself; \"tidegate doctor\" shows when it has\n"
}

/// Sends SIGHUP to `pid` if it runs `tidegate edge`. The signal would end any other command that holds the lock.
fn reload(pid: u32) -> bool {
    let words = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let pid = Pid::from_raw(pid.cast_signed()).filter(|_| words.split(|byte| *byte == 0).any(|word| word == b"edge"));
    pid.is_some_and(|pid| rustix::process::kill_process(pid, Signal::HUP).is_ok())
}

/// Replaces this process with `tidegate edge`, which also takes the token out of the process list.
fn run_gateway(file: Option<&Path>) -> CliError {
    let config = file.into_iter().flat_map(|file| ["--config".as_ref(), file.as_os_str()]);
    let error = std::env::current_exe().map(|program| Command::new(program).arg("edge").args(config).exec());
    CliError::temporary(format!("cannot run the gateway: {}; run \"tidegate edge\"", error.unwrap_or_else(|e| e)))
}
