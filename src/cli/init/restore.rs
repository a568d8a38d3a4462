//! `tidegate restore`: sets up a server from the backup of a lost one.
//!
//! `cloud.toml` has another name until everything else is in place. So no server starts on half of its data, and an
//! interrupted restore can be told from a server that must not be overwritten.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::Args;

use super::staging::Place;
use super::{SERVICE, cloud_toml, control_service, start_service};
use crate::backup::{ReadProgress, SourceArgs, describe_left_out, describe_time};
use crate::broker::provision::{self, ProvisionArgs};
use crate::shared::error::CliError;
use crate::shared::files::{read, replace};
use crate::shared::server_files::{ADMIN_TOKEN, OFFLINE_DIR};
use crate::shared::service::{act_as_service, service_env};
use crate::shared::terminal::print;
use crate::shared::{bundle, clusters, embedded, operators};
use tidegate_backup::BackupError;
use tidegate_backup::restore::{CONFIG_FILE, OpenBackup, dir_in_use};
use tidegate_cloud_config::{CloudConfig, Sink};
use tidegate_clusters::Sites;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::{files, random};
use tidegate_control::joining::restores::record_restore;
use tidegate_fleet::join::SharedSecret;
use tidegate_pulsar::shard::GATEWAYS_PLANNED;

pub const AFTER: &str = "\
Run it on a new machine that has the lost server's name or address, instead of \"tidegate init\". It asks for the
passphrase, or takes it from TIDEGATE_PASSPHRASE. Gateways then return by themselves, and send again what the backup
lacks. If the command is interrupted, run it again. See docs/how-to/disasters.md.

  sudo tidegate restore /mnt/backup/tidegate            the installed service, which it starts
  tidegate restore /mnt/backup/tidegate --dir server    any directory, for any user
  sudo -E tidegate restore https://s3.eu-central-1.amazonaws.com/plant-backup --region eu-central-1

Exit codes: 0 success; 1 the backup is damaged; 64 wrong place, passphrase or directory; 75 temporary failure.";

/// The operator whose token the commands on a restored server use, if the backup lacks that of the first.
const ADMINISTRATOR: &str = "restored-admin";
/// The name of `cloud.toml` during a restore starts with this, and ends with the snapshot's name.
const PENDING_PREFIX: &str = "cloud.toml.restoring-";
const OPERATORS_BYTES_MAX: usize = 1 << 20;

#[derive(Args, Clone, Debug)]
pub struct RestoreArgs {
    /// Directory or bucket URL of the backup
    place: String,
    /// Directory for the configuration [default: that of the installed service]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    #[command(flatten)]
    source: SourceArgs,
}

pub fn run(args: &RestoreArgs) -> Result<(), CliError> {
    let place = Place::of(args.dir.as_deref(), Path::new("/"))?;
    let failed = |error: io::Error| CliError::cannot_write(&place.dir, &error);
    let main = place.dir.join(CONFIG_FILE);
    if fs::read_to_string(&main).is_ok_and(|text| !cloud_toml::is_example(&text)) {
        return Err(in_use(&main));
    }
    let backup = args.source.open(&args.source.settings(&args.place))?;
    let _lock = files::create_data_dir(&place.dir).and_then(|()| files::lock_dir(&place.dir)).map_err(failed)?;
    let has_service = place.has_running_systemd();
    if has_service {
        control_service("stop")?;
    }

    let pending_name = format!("{PENDING_PREFIX}{}", backup.snapshot.name);
    let pending = place.dir.join(&pending_name);
    let is_resumed = pending.exists();
    let mut names = fs::read_dir(&place.dir).map_err(failed)?.flatten().map(|entry| entry.file_name());
    let is_of_other = |name: &str| name.starts_with(PENDING_PREFIX) && !name.starts_with(&pending_name);
    if names.any(|name| is_of_other(&name.to_string_lossy())) {
        return Err(CliError::usage(format!(
            "{} has an unfinished restore of another snapshot; empty it and the server's data directories first",
            place.dir.display()
        )));
    }
    let written = backup.restore_config(&place.dir, &pending_name, is_resumed)?;
    written.iter().try_for_each(|file| place.give_to_service(file)).map_err(failed)?;
    let config = load(&pending, &main, &backup, &written, is_resumed).inspect_err(|_| {
        if !is_resumed {
            let _ = fs::remove_file(&pending);
        }
    })?;
    restore_data(&backup, &config, &place)?;
    add_administrator(&config)?;
    fs::rename(&pending, &main).and_then(|()| files::sync_dir(&place.dir)).map_err(failed)?;

    print(&summary(&backup, &config, &place, has_service));
    if has_service {
        start_service()?;
    }
    Ok(())
}

fn in_use(path: &Path) -> CliError {
    BackupError::InUse { path: path.to_owned() }.into()
}

/// Loads the restored configuration, and fails if its directories have the data or the token of another server.
/// `written` are the files that came from the backup.
fn load(
    pending: &Path,
    main: &Path,
    backup: &OpenBackup,
    written: &[PathBuf],
    is_resumed: bool,
) -> Result<CloudConfig, CliError> {
    let (mut config, _warnings) = CloudConfig::load(Some(pending), &service_env(Some(main))).map_err(|error| {
        let left_out = describe_left_out(backup);
        let heading = if left_out.is_empty() { "" } else { "Put these back, and run this command again:\n" };
        CliError::usage(format!("{error}\n{heading}{left_out}"))
    })?;
    if let Some(dir) = dir_in_use(&config).filter(|_| !is_resumed) {
        return Err(in_use(dir));
    }
    let token_file = main.with_file_name(ADMIN_TOKEN);
    if token_file.exists() && !written.contains(&token_file) && !is_resumed {
        return Err(in_use(&token_file));
    }
    embedded::authorize(&mut config)?;
    Ok(config)
}

fn restore_data(backup: &OpenBackup, config: &CloudConfig, place: &Place) -> Result<(), CliError> {
    let sink_dirs = config.sinks.iter().filter_map(Sink::dir).map(ToOwned::to_owned);
    let broker_dir = config.is_embedded.then(|| config.broker.dir.clone());
    for dir in
        [config.cloud.data_dir.clone()].into_iter().chain(config.history_dir()).chain(broker_dir).chain(sink_dirs)
    {
        place.create_service_dir(&dir).map_err(|error| CliError::cannot_write(&dir, &error))?;
    }
    let _service = act_as_service(&config.cloud.data_dir)?;
    let progress = ReadProgress::of(backup);
    backup.restore_data(config, &|bytes| progress.add(bytes))?;

    // The embedded broker runs on a port that no gateway knows.
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(CliError::temporary)?;
    let mut config = config.clone();
    let mut broker = None;
    if config.is_embedded {
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        config.broker = tidegate_cloud_config::Broker { listen, tls_listen: None, advertise: None, ..config.broker };
        let address = broker.insert(runtime.block_on(tidegate_broker::start(&config, &Clock::system()))?).address;
        config.pulsar.service = format!("pulsar://{address}");
        config.pulsar.admin = format!("http://{address}");
    }
    if let Some(sites) = Sites::of(&config).map_err(CliError::usage)? {
        let survey = runtime.block_on(Box::pin(sites.survey()));
        // A cluster that has survived has a newer state than the backup, and may be the only one that answers.
        if survey.has_fleet() {
            if let Some(refusal) = survey.refusal() {
                print(&format!("warning: {refusal}\n"));
            }
            return Ok(());
        }
    }
    let restore_topics = || {
        let planned = u32::from(backup.snapshot.content.last_shard.0) * GATEWAYS_PLANNED as u32;
        let args = ProvisionArgs { gateways: (planned > 0).then_some(planned), ..ProvisionArgs::default() };
        // The first term says that the fleet's topics are complete, so `prepare_failover` comes last.
        let provisioned = provision::apply(&args, &config, &mut io::sink());
        let provisioned =
            provisioned.map_err(|error| CliError { code: error.exit_code(), message: error.to_string() })?;
        backup.restore_topics(&config.pulsar, runtime.handle(), &|bytes| progress.add(bytes))?;
        let backup_ms = u64::try_from(backup.snapshot.at_ms).unwrap_or(0);
        let recorded = record_restore(&config.pulsar, backup_ms, Clock::system().unix_ms_or_zero());
        runtime.block_on(Box::pin(recorded)).map_err(CliError::temporary)?;
        clusters::prepare_failover(&config, &provisioned, &mut io::sink())
    };
    let restored = restore_topics();
    if let Some(broker) = broker {
        runtime.block_on(broker.stop());
    }
    restored
}

/// Creates the token for commands on the server. Only root could read the old one, so the backup may lack it.
fn add_administrator(config: &CloudConfig) -> Result<(), CliError> {
    let Some(file) = &config.control.operators_file else { return Ok(()) };
    let token_file = file.with_file_name(ADMIN_TOKEN);
    let Some(bundle) = bundle::load(config)?.filter(|_| !token_file.exists()) else { return Ok(()) };
    let secret = SharedSecret::new(random::bytes());
    let Some(login) = operators::login_token(&bundle, config.http.listen.port(), secret) else { return Ok(()) };
    let text = String::from_utf8_lossy(&read(file, OPERATORS_BYTES_MAX)?).into_owned();
    let text = operators::remove(&text, ADMINISTRATOR).unwrap_or(text);
    let text = operators::add(&text, ADMINISTRATOR, "admin", &login).map_err(CliError::usage)?;
    replace(file, text.as_bytes(), 0o640)?;
    replace(&token_file, format!("{login}\n").as_bytes(), 0o600)
}

fn summary(backup: &OpenBackup, config: &CloudConfig, place: &Place, has_service: bool) -> String {
    let mut out = format!("Restored the server as it was at {}.\n", describe_time(backup.snapshot.at_ms));
    if backup.snapshot.name != backup.latest.name {
        let latest = describe_time(backup.latest.at_ms);
        out += &format!("The backup keeps the newer state from {latest} as a daily snapshot, for a week.\n");
    }
    if has_service {
        out += &format!("The service {SERVICE} starts now.\n");
    } else {
        out += &format!("Start it with:\n  tidegate cloud --config {}\n", place.dir.join(CONFIG_FILE).display());
    }
    out += "Gateways return by themselves, and send the events since then. \"tidegate audit\" shows how far they are.\n\n\
            The backup cannot know:\n  \
            - changes that it had not copied yet. Revoke gateways and erase data again; documents, rules and devices \
            that a gateway still has show in \"tidegate gateways list\"\n  \
            - later events of other producers, and of machines that never return. The audit names those machines\n  \
            - commands that waited for offline gateways, and the last state of those gateways\n\
            It does not have:\n  \
            - history, which is now made again from the stored events\n";
    out += &format!("  - {OFFLINE_DIR}; sign with your own copy\n");
    for section in backup.snapshot.content.unfinished.keys() {
        out += &format!("  - the newer events of {section}, which were not all copied yet\n");
    }
    if config
        .sinks
        .iter()
        .any(|sink| sink.dir().is_none() || matches!(sink, Sink::Files(files) if files.bucket.is_some()))
    {
        out += "  - databases and buckets; the server continues from what they have\n";
    }
    out + &describe_left_out(backup)
}
