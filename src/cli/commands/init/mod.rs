//! `tidegate init`: sets up a server for production, with its keys, its trust bundle and its `cloud.toml`.
//!
//! The files are written to a hidden directory, and moved into place only when every step has succeeded (`staging`).
//! The keys of the running process go to `SERVICE_DIR`. The signing keys of operators go to `OFFLINE_DIR`, except for
//! the spare root key, which is only printed.

mod cloud_toml;
mod later_orders;
mod pulsar;
pub mod restore;
mod staging;

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::{ArgGroup, Args};
use jiff::Timestamp;
use zeroize::Zeroizing;

use self::staging::{Place, Staging};
use crate::credentials::authority::{self, CertificateAuthority, CertificateFiles, DAYS_DEFAULT, server_params};
use crate::credentials::bundle::{self, Changes, SignedBundle};
use crate::credentials::key_file::{create_encrypted_key, create_secret_key};
use crate::credentials::operators;
use crate::credentials::passphrase::Passphrase;
use crate::credentials::server_files::{ADMIN_TOKEN, ARTIFACT_KEY, OFFLINE_DIR, RELEASE_KEY, ROOT_KEYS};
use crate::installation::installed::SERVICE_DIR;
use crate::installation::service::act_as_service;
use crate::server::pulsar_args::{PulsarArgs, service_url};
use crate::terminal::error::CliError;
use crate::terminal::files::replace;
use crate::terminal::output::print;
use tidegate_backup::repository::{PASSWORD_FILE, Password};
use tidegate_cloud::api::sessions;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::listen::listen;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;
use tidegate_config::{Env, PASSPHRASE_VARIABLE};
use tidegate_fleet::artifact::SecretKey;
use tidegate_fleet::artifact::bundle::split_address;
use tidegate_fleet::join::SharedSecret;
use tidegate_pulsar::wire::Address;

pub const AFTER: &str = "\
Creates a CA, a certificate, the signing keys, the secrets, a first administrator and cloud.toml. Everything uses TLS
and tokens, and only gateways that have joined may deliver. No key is ever overwritten.

It prints two secrets once, and saves neither: the passphrase of the root key, the release key and the backup, and the
spare root key. Keep its output out of logs. Commands ask for the passphrase on the terminal, or take it from
TIDEGATE_PASSPHRASE.

  sudo tidegate init --name cloud.example               the installed service, which it starts
  sudo tidegate init --name cloud.example --port 443
  tidegate init --name 192.0.2.7 --dir server           any directory, for any user

The embedded broker is the default. To use a Pulsar cluster, which this command provisions:

  sudo tidegate init --name cloud.example --pulsar pulsar+ssl://pulsar.example:6651 \\
      --ca-file pulsar-ca.pem --tenant tidegate --token-file tenant.token \\
      --token-command /usr/local/bin/pulsar-token

The cluster needs TLS, token authentication and authorization. The token is that of the tenant's admin, and the program
prints the gateways' tokens. If the cluster is yours, the server can sign them itself, with --token-key-file. That key
can also make superuser tokens.

With --pulsar twice, gateways and server use the first cluster, and fail over to the second. Both must accept the same
tokens. See docs/how-to/clusters.md.

Exit codes: 0 success; 64 the options or the directory must be fixed first; 75 temporary failure.";

const CONFIG_FILE: &str = "cloud.toml";
const OPERATORS_FILE: &str = "operators.toml";
const BUNDLE_FILE: &str = "bundle.json";

const SERVICE: &str = "tidegate-cloud";

const BROKER_PORT: u16 = 6651;
const API_PORT: u16 = 8900;

#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("issuer").args(["token_key_file", "token_command"]).requires("token_file"))]
#[command(group = ArgGroup::new("of_cluster").multiple(true).requires("pulsar")
    .args(["admin", "cluster", "token_file", "ca_file"]))]
pub struct InitArgs {
    /// Host name or IP address under which gateways and operators reach this server
    #[arg(long, value_name = "HOST", value_parser = host)]
    name: String,
    /// Directory for the configuration, the keys and the data [default: those of the installed service]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Port on which gateways join and deliver [default: 6651; with --pulsar they join on the API's port, which this
    /// sets]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Port of the operators' API and the console
    #[arg(long, value_name = "PORT", default_value_t = API_PORT, value_parser = clap::value_parser!(u16).range(1..))]
    api_port: u16,
    /// Port of the embedded broker for programs on this machine
    #[arg(long, value_name = "PORT", default_value_t = 6650, value_parser = clap::value_parser!(u16).range(1..))]
    local_port: u16,
    /// Tenant that holds Tidegate's topics
    #[arg(long, value_name = "NAME", default_value = "tidegate")]
    tenant: String,
    /// Service URL of a Pulsar cluster to use instead of the embedded broker; gateways must reach it too. Repeat it for
    /// clusters that replicate to each other, and then also --admin and --cluster
    #[arg(long, value_name = "URL", value_parser = service_url, help_heading = "Pulsar")]
    pulsar: Vec<Address>,
    /// File with the cluster's tokenSecretKey or private key, with which the server signs the gateways' tokens
    #[arg(long, value_name = "FILE", help_heading = "Pulsar")]
    token_key_file: Option<PathBuf>,
    /// Program that prints a token when it gets a role and a lifetime in seconds, instead of --token-key-file
    #[arg(long, value_name = "PROGRAM", help_heading = "Pulsar")]
    token_command: Option<PathBuf>,
    #[command(flatten, next_help_heading = "Pulsar")]
    of_pulsar: PulsarArgs,
}

#[derive(Debug, thiserror::Error)]
#[error("expected a host name or an IP address, without a scheme or port")]
struct HostError;

fn host(text: &str) -> Result<String, HostError> {
    if let Ok(ip) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(ip.to_string());
    }
    // The name goes into the trust bundle's addresses, and into the certificate.
    let with_any_port = format!("{text}:1");
    let fits_address = split_address(&with_any_port).is_some();
    let fits_certificate = rustls_pki_types::DnsName::try_from(text).is_ok();
    if fits_address && fits_certificate { Ok(text.to_ascii_lowercase()) } else { Err(HostError) }
}

impl InitArgs {
    fn is_ipv6(&self) -> bool {
        self.name.contains(':')
    }

    /// Returns the `host:port` under which other machines reach `port`.
    fn address(&self, port: u16) -> String {
        if self.is_ipv6() { format!("[{}]:{port}", self.name) } else { format!("{}:{port}", self.name) }
    }

    /// With a Pulsar cluster, gateways join on the API's port, so `--port` sets it.
    fn api_port(&self) -> u16 {
        match self.port {
            Some(port) if !self.pulsar.is_empty() => port,
            _ => self.api_port,
        }
    }

    /// Returns the embedded broker's TLS port, or `None` with a Pulsar cluster.
    fn broker_port(&self) -> Option<u16> {
        if self.pulsar.is_empty() { Some(self.port.unwrap_or(BROKER_PORT)) } else { None }
    }
}

/// The secrets that `init` prints. The server keeps only the login token.
struct Secrets {
    /// The first administrator's login token.
    login: String,
    passphrase: Passphrase,
    /// In PEM format. It is not encrypted, so that a lost passphrase does not cost both root keys.
    spare_root_key: Zeroizing<String>,
}

/// The keys that no running process needs.
struct SigningKeys {
    artifact: SecretKey,
    release: SecretKey,
    root: SecretKey,
    spare_root: SecretKey,
}

pub fn run(args: &InitArgs) -> Result<(), CliError> {
    let place = Place::of(args.dir.as_deref(), Path::new("/"))?;
    let secrets = create(args, &place, &Clock::system())?;
    let starts_service = place.has_running_systemd();
    // The secrets are printed in any case.
    let sign_in = create_link(args, &place, &secrets.login)
        .unwrap_or_else(|error| format!("There is no sign-in link for the console yet: {}", error.message));
    print(&summary(args, &place, &secrets, &sign_in, starts_service));
    if starts_service {
        start_service()?;
    }
    Ok(())
}

/// Creates all files or none.
fn create(args: &InitArgs, place: &Place, clock: &Clock) -> Result<Secrets, CliError> {
    let now = authority::now(clock)?;
    let staging = Staging::start(place)?;
    check_ports(args, place)?;
    let dir = staging.dir();
    let service_dir = dir.join(SERVICE_DIR);
    let clusters = if args.pulsar.is_empty() { Vec::new() } else { pulsar::copy_files(args, &service_dir)? };
    create_service_keys(args, &service_dir, now)?;
    let passphrase = Passphrase::generate();
    let spare_root_key = SecretKey::pem_of_seed(&Zeroizing::new(random::bytes()));
    let offline = dir.join(OFFLINE_DIR);
    let keys = SigningKeys {
        artifact: create_secret_key(&offline.join(ARTIFACT_KEY))?,
        release: create_encrypted_key(&offline.join(RELEASE_KEY), &passphrase)?,
        root: create_encrypted_key(&offline.join(ROOT_KEYS[0]), &passphrase)?,
        spare_root: SecretKey::from_pem(spare_root_key.as_bytes()).map_err(CliError::internal)?,
    };
    let password = Password::generate(passphrase.reveal(), u64::try_from(now.as_second()).unwrap_or_default());
    password.save(&dir.join(PASSWORD_FILE)).map_err(CliError::failed)?;
    let config = create_config(dir, &cloud_toml::text(args, place, &clusters))?;
    let bundle = create_bundle(args, &config, keys)?;
    let login = create_administrator(dir, &bundle, args.api_port())?;
    if !args.pulsar.is_empty() {
        pulsar::provision(&config, &args.pulsar, clock)?;
    }
    staging.commit()?;
    Ok(Secrets { login, passphrase, spare_root_key })
}

/// Creates the CA, the certificate and the secrets that the running process uses.
fn create_service_keys(args: &InitArgs, dir: &Path, now: Timestamp) -> Result<(), CliError> {
    // Commands on the server verify the certificate at the loopback address.
    let mut hosts = vec![args.name.clone(), "127.0.0.1".to_owned()];
    hosts.dedup();
    let authority = CertificateAuthority::create(dir, now)?;
    let overwrites = false;
    authority.sign(&CertificateFiles::named(dir, "server"), server_params(&hosts)?, DAYS_DEFAULT, overwrites, now)?;
    replace(&dir.join("join.secret"), &random::bytes::<32>(), 0o600)?;
    if args.pulsar.is_empty() {
        replace(&dir.join("broker.secret"), &random::bytes::<32>(), 0o600)?;
    }
    create_secret_key(&dir.join("controller.key"))?;
    Ok(())
}

/// Writes `text` as `cloud.toml`, and loads it.
fn create_config(dir: &Path, text: &str) -> Result<CloudConfig, CliError> {
    // The configuration loads only if these files exist. They get their content later.
    for (file, mode) in [(OPERATORS_FILE, 0o640), (BUNDLE_FILE, 0o644), (ADMIN_TOKEN, 0o600)] {
        replace(&dir.join(file), b"", mode)?;
    }
    let file = dir.join(CONFIG_FILE);
    replace(&file, text.as_bytes(), 0o640)?;
    let (config, _warnings) = CloudConfig::load(Some(&file), &Env::empty()).map_err(CliError::usage)?;
    Ok(config)
}

/// Saves the first trust bundle, which both root keys sign.
fn create_bundle(args: &InitArgs, config: &CloudConfig, keys: SigningKeys) -> Result<SignedBundle, CliError> {
    let mut addresses = Vec::from_iter(args.broker_port().map(|port| args.address(port)));
    // Gateways also know the API's port, which still serves them after a move to Pulsar.
    addresses.push(args.address(args.api_port()));
    let changes = Changes {
        addresses,
        root_keys: vec![keys.root.public().clone(), keys.spare_root.public().clone()],
        artifact_keys: vec![keys.artifact.public().clone()],
        release_keys: vec![keys.release.public().clone()],
        ..Changes::default()
    };
    let first = bundle::next(config, None, &changes)?;
    let signer = keys.spare_root.public().clone();
    bundle::save(config, &first, &[keys.root, keys.spare_root])?;
    Ok(SignedBundle { bundle: first, signer })
}

/// Adds the operator `admin`, and returns its login token.
fn create_administrator(dir: &Path, bundle: &SignedBundle, api_port: u16) -> Result<String, CliError> {
    let login = operators::login_token(bundle, api_port, SharedSecret::new(random::bytes()))
        .ok_or_else(|| CliError::internal("the new trust bundle has no address"))?;
    let heading = "# The operators of this server. \"tidegate operators\" adds and removes them.\n";
    let text = operators::add(heading, "admin", "admin", &login).map_err(CliError::internal)?;
    replace(&dir.join(OPERATORS_FILE), text.as_bytes(), 0o640)?;
    replace(&dir.join(ADMIN_TOKEN), format!("{login}\n").as_bytes(), 0o600)?;
    Ok(login)
}

/// Saves a sign-in link for the owner of the token `login`. Returns the text to print.
fn create_link(args: &InitArgs, place: &Place, login: &str) -> Result<String, CliError> {
    let file = place.dir.join(CONFIG_FILE);
    let (config, _warnings) = CloudConfig::load(Some(&file), &Env::empty()).map_err(CliError::usage)?;
    let dir = &config.cloud.data_dir;
    let failed = |error: io::Error| CliError::cannot_write(dir, &error);
    place.create_service_dir(dir).map_err(failed)?;
    let _service = act_as_service(dir)?;
    let console = format!("https://{}", args.address(args.api_port()));
    let link = sessions::create_first_link(dir, &console, login, &Clock::system()).map_err(failed)?;
    let hours = link.valid_seconds / 3600;
    Ok(format!("This link signs you in to the console. It works once, within {hours} hours:\n  {}", link.url))
}

/// Fails if two ports are the same, or if the service could not start because one is taken.
fn check_ports(args: &InitArgs, place: &Place) -> Result<(), CliError> {
    let mut ports = vec![(args.api_port(), "--api-port")];
    if let Some(port) = args.broker_port() {
        ports.push((port, "--port"));
        ports.push((args.local_port, "--local-port"));
    }
    let mut seen = BTreeSet::new();
    for (port, option) in ports {
        let is_duplicate = !seen.insert(port);
        // The installed service may already run with the example configuration, and then holds `API_PORT` itself.
        let is_taken = place.is_installed()
            && port != API_PORT
            && listen(everywhere(port)).is_err_and(|e| e.kind() == io::ErrorKind::AddrInUse);
        if is_duplicate || is_taken {
            return Err(CliError::usage(format!("port {port} is already in use; choose another with {option}")));
        }
    }
    Ok(())
}

/// Returns the address that listens on `port` on all interfaces, with both IP versions.
fn everywhere(port: u16) -> SocketAddr {
    (Ipv6Addr::UNSPECIFIED, port).into()
}

fn start_service() -> Result<(), CliError> {
    let started = ["enable", "restart"].into_iter().try_for_each(control_service);
    started.map_err(|error| CliError::temporary(format!("the server is set up, but {error}, and repeat that command")))
}

fn control_service(action: &str) -> Result<(), CliError> {
    let status = Command::new("systemctl").args(["--quiet", action, SERVICE]).status();
    if status.is_ok_and(|status| status.success()) {
        return Ok(());
    }
    Err(CliError::temporary(format!("`systemctl {action} {SERVICE}` failed; see `journalctl -u {SERVICE} -n 50`")))
}

/// Returns the text that `init` prints: what it has created, the next steps, and the secrets.
fn summary(args: &InitArgs, place: &Place, secrets: &Secrets, sign_in: &str, starts_service: bool) -> String {
    let config = place.dir.join(CONFIG_FILE).display().to_string();
    let offline = place.dir.join(OFFLINE_DIR).display().to_string();
    let sudo = if place.is_installed() { "sudo " } else { "" };
    let option = if place.is_installed() { String::new() } else { format!(" --config {config}") };
    let start = if starts_service {
        String::new()
    } else if place.is_installed() {
        format!("  tidegate cloud --config {config}    # as the user tidegate; restart it if it runs\n")
    } else {
        format!("  tidegate cloud{option}\n")
    };
    let api = args.address(args.api_port());
    let gateways = args.address(args.broker_port().unwrap_or(args.api_port()));
    format!(
        "Created {config} and its keys.\n\
         Gateways connect to {gateways}. The console is at https://{api}/.\n{pulsar_notes}\n\
         Next:\n{start}  {sudo}tidegate gateways token create{option}\n  \
         Name a place for the backup below [backup] in {config}, and restart the server.\n\n\
         {sign_in}\n\
         \"{sudo}tidegate operators link{option}\" prints a new one.\n\n\
         To manage the fleet from another machine, run this there. The token is secret:\n  \
         tidegate operators login {login}\n\n\
         Copy {offline} to your own machine. As long as its {ARTIFACT_KEY} is also here, pushes\n\
         from this server need no --sign, and a thief of the server can push too.\n\n\
         Save the following two secrets now, and not on this server. They are never shown again.\n\n\
         The passphrase opens the root key, the release key and the backup:\n  \
         {PASSPHRASE_VARIABLE}={passphrase}\n\n\
         The spare root key replaces a lost or stolen root key. Whoever has it controls every gateway.\n\
         Put these three lines into a safe, as the file {spare_file}:\n{spare}",
        pulsar_notes = if args.pulsar.is_empty() { String::new() } else { pulsar::notes(args) },
        login = secrets.login,
        passphrase = secrets.passphrase.reveal(),
        spare_file = ROOT_KEYS[1],
        spare = *secrets.spare_root_key,
    )
}
