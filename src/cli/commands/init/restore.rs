//! `tidegate restore`: sets up a server from the backup of a lost one.
//!
//! `cloud.toml` has another name until everything else is in place. So no server starts on half of its data, and an
//! interrupted restore can be told from a server that must not be overwritten.

use std::fs;
use std::io;
use std::path::{Component, Path, PathBuf};

use clap::Args;
use tokio::runtime::Runtime;

use super::later_orders::{FleetOutcome, LaterOrders, OrderArgs};
use super::staging::Place;
use super::{SERVICE, cloud_toml, control_service, start_service};
use crate::commands::backup::report::{ReadProgress, describe_faults, describe_source, describe_time};
use crate::commands::backup::{SourceArgs, fleet};
use crate::credentials::bundle;
use crate::credentials::operators;
use crate::credentials::server_files::{ADMIN_TOKEN, OFFLINE_DIR};
use crate::installation::embedded;
use crate::installation::service::{act_as_service, service_env};
use crate::server::clusters;
use crate::server::original_server;
use crate::terminal::error::CliError;
use crate::terminal::files::{read, replace};
use crate::terminal::output::print;
use crate::terminal::text::pluralize;
use tidegate_backup::BackupError;
use tidegate_backup::repository::Password;
use tidegate_backup::restore::{ClaimedPaths, OpenBackup};
use tidegate_backup::snapshot::CONFIG_FILE;
use tidegate_cloud::api::sessions;
use tidegate_cloud_config::{CloudConfig, Sink};
use tidegate_clusters::Sites;
use tidegate_common::sys::{files, random};
use tidegate_config::CONFIG_DIR;
use tidegate_fleet::join::SharedSecret;

pub const AFTER: &str = "\
Run it on a new machine that has the lost server's name or address, instead of \"tidegate init\". It asks for the
passphrase, or takes it from TIDEGATE_PASSPHRASE. Gateways then return by themselves, and send again what the backup
lacks. If the command is interrupted, run it again. To try a backup, use \"tidegate backup rehearse\". See
docs/how-to/disasters.md.

  sudo tidegate restore /mnt/backup/tidegate            the installed service, which it starts
  tidegate restore /mnt/backup/tidegate --dir server    any directory, for any user
  sudo -E tidegate restore https://s3.eu-central-1.amazonaws.com/plant-backup --region eu-central-1

Exit codes: 0 success; 1 damage has cost files, which are listed; 64 wrong place, passphrase or directory, or later
orders that were not confirmed; 75 temporary failure.";

/// The operator whose token the commands on a restored server use, if the backup lacks that of the first.
const ADMINISTRATOR: &str = "restored-admin";
/// The name of `cloud.toml` during a restore.
const PENDING_FILE: &str = "cloud.toml.restoring";
/// The file beside it with the [`ClaimedPaths`].
const CLAIMS_FILE: &str = "restoring.paths";
/// The password's file, if `backup.password_file` names none below the configuration's directory.
const PASSWORD_FILE: &str = "backup.password";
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
    #[command(flatten)]
    orders: OrderArgs,
}

pub fn run(args: &RestoreArgs) -> Result<(), CliError> {
    let place = Place::of(args.dir.as_deref(), Path::new("/"))?;
    let failed = |error: io::Error| CliError::cannot_write(&place.dir, &error);
    let main = place.dir.join(CONFIG_FILE);
    if fs::read_to_string(&main).is_ok_and(|text| !cloud_toml::is_example(&text)) {
        return Err(in_use(&main));
    }
    let unlocked = args.source.unlock(&args.source.settings(&args.place))?;
    let backup = unlocked.open()?;
    let orders = LaterOrders::choose(&backup, &args.orders)?;
    let _lock = files::create_data_dir(&place.dir).and_then(|()| files::lock_dir(&place.dir)).map_err(failed)?;
    let has_service = place.has_running_systemd();
    if has_service {
        control_service("stop")?;
    }

    let pending = place.dir.join(PENDING_FILE);
    let is_resumed = pending.exists();
    let config = restore_config(&backup, &unlocked.next_password()?, &place, is_resumed).inspect_err(|_| {
        if !is_resumed {
            let _ = fs::remove_file(&pending);
            let _ = fs::remove_file(place.dir.join(CLAIMS_FILE));
        }
    })?;
    let original = original_server::find(&config);
    let progress = ReadProgress::of(&backup);
    let service = act_as_service(&config.cloud.data_dir)?;
    // A living server's Pulsar has the fleet, and must not learn of a copy.
    let outcome = if config.is_embedded || original.is_none() {
        embedded::with_private_broker(&config, |config, runtime| {
            restore_fleet(&backup, &orders, config, runtime, &progress)
        })?
    } else {
        orders.apply_to_survivor(&config)?
    };
    backup.restore_data(&config, &|bytes| progress.add(bytes))?;
    sessions::end_all(&config.cloud.data_dir)
        .map_err(|error| CliError::cannot_write(&config.cloud.data_dir, &error))?;
    original_server::mark_as_restored(&config)?;
    drop(service);
    add_administrator(&config)?;
    fs::rename(&pending, &main).and_then(|()| files::sync_dir(&place.dir)).map_err(failed)?;
    files::remove_if_exists(&place.dir.join(CLAIMS_FILE)).map_err(failed)?;

    print(&orders.summary(outcome, &describe_time(backup.snapshot().snapshot.at_ms)));
    print(&describe_source(&backup));
    print(&describe_start(&backup, &place, original.as_deref()));
    print(&describe_limits(&backup, &config));
    print(&describe_faults(&backup));
    if has_service && original.is_none() {
        start_service()?;
    }
    match backup.report().lost.len() {
        0 => Ok(()),
        lost => Err(CliError::failed(format!(
            "the server is restored without {}, because the backup is damaged; once it runs, \"tidegate doctor\" and \
             \"tidegate audit\" say what is missing",
            pluralize(lost, "file")
        ))),
    }
}

fn in_use(path: &Path) -> CliError {
    BackupError::InUse { path: path.to_owned() }.into()
}

/// Writes and loads the configuration. Fails if its directories have the data or the token of another server.
fn restore_config(
    backup: &OpenBackup,
    password: &Password,
    place: &Place,
    is_resumed: bool,
) -> Result<CloudConfig, CliError> {
    let failed = |error: io::Error| CliError::cannot_write(&place.dir, &error);
    let pending = place.dir.join(PENDING_FILE);
    // Only this command may write that list, and not the backup.
    let earlier = if is_resumed { ClaimedPaths::load(&place.dir.join(CLAIMS_FILE)) } else { ClaimedPaths::default() };
    let written = backup.restore_config(&place.dir, PENDING_FILE, is_resumed);
    earlier.save(&place.dir.join(CLAIMS_FILE))?;
    let mut written = written?;
    if !pending.exists() {
        return Err(CliError::failed(format!(
            "the backup has no readable {CONFIG_FILE}; put your own copy at {}, and run this command again",
            pending.display()
        )));
    }
    let token_file = place.dir.join(ADMIN_TOKEN);
    if token_file.exists() && !written.contains(&token_file) && !is_resumed {
        return Err(in_use(&token_file));
    }
    written.push(save_password(password, &pending)?);
    written.iter().try_for_each(|file| place.give_to_service(file)).map_err(failed)?;

    let mut env = service_env(Some(&place.dir.join(CONFIG_FILE)));
    if backup.snapshot().is_of_standalone() {
        env = env.for_standalone_cloud();
    }
    let (mut config, _warnings) = CloudConfig::load(Some(&pending), &env).map_err(|error| {
        CliError::usage(format!(
            "{error}\n{}Put back what is missing, and run this command again.",
            describe_faults(backup)
        ))
    })?;
    embedded::authorize(&mut config)?;
    claim_dirs(backup, &config, place, &earlier)?;
    Ok(config)
}

/// Gives the server a repository of its own, and returns the password's file.
///
/// That file is always below the configuration's directory. Another path may be the original's, or a thief's choice.
fn save_password(password: &Password, config_file: &Path) -> Result<PathBuf, CliError> {
    let text = fs::read_to_string(config_file).map_err(|error| CliError::cannot_read(config_file, &error))?;
    let invalid = |error: toml_edit::TomlError| CliError::usage(format!("{}: {error}", config_file.display()));
    let mut keys: toml_edit::DocumentMut = text.parse().map_err(invalid)?;
    let named = keys.get("backup").and_then(|backup| backup.get("password_file")?.as_str());
    let is_plain = |name: &&Path| name.components().all(|part| matches!(part, Component::Normal(_)));
    let name = named.and_then(|named| Path::new(named).strip_prefix(CONFIG_DIR).ok()).filter(is_plain);
    let file = config_file.with_file_name(name.unwrap_or(Path::new(PASSWORD_FILE)));
    if name.is_none()
        && let Some(section) = keys.get_mut("backup").and_then(toml_edit::Item::as_table_like_mut)
    {
        section.insert("password_file", toml_edit::value(format!("{CONFIG_DIR}/{PASSWORD_FILE}")));
        replace(config_file, keys.to_string().as_bytes(), 0o640)?;
    }
    let dir = file.parent().unwrap_or(&file);
    files::create_data_dir(dir).map_err(|error| CliError::cannot_write(dir, &error))?;
    password.save(&file).map_err(BackupError::from)?;
    Ok(file)
}

/// Creates the directories for data, and deletes what an `earlier` attempt has left there in vain.
fn claim_dirs(
    backup: &OpenBackup,
    config: &CloudConfig,
    place: &Place,
    earlier: &ClaimedPaths,
) -> Result<(), CliError> {
    earlier.ensure_no_others(config)?;
    let sink_dirs = config.sinks.iter().filter_map(Sink::dir).map(ToOwned::to_owned);
    let broker_dir = config.is_embedded.then(|| config.broker.dir.clone());
    for dir in
        [config.cloud.data_dir.clone()].into_iter().chain(config.history_dir()).chain(broker_dir).chain(sink_dirs)
    {
        place.create_service_dir(&dir).map_err(|error| CliError::cannot_write(&dir, &error))?;
    }
    let claims = backup.claims(config);
    let service = act_as_service(&config.cloud.data_dir)?;
    earlier.make_way_for(&claims, config)?;
    drop(service);
    Ok(claims.save(&place.dir.join(CLAIMS_FILE))?)
}

fn restore_fleet(
    backup: &OpenBackup,
    orders: &LaterOrders,
    config: &CloudConfig,
    runtime: &Runtime,
    progress: &ReadProgress,
) -> Result<FleetOutcome, CliError> {
    if let Some(sites) = Sites::of(config).map_err(CliError::usage)? {
        let survey = runtime.block_on(Box::pin(sites.survey()));
        // A cluster that has survived has a newer state than the backup, and may be the only one that answers.
        if survey.has_fleet() {
            if let Some(refusal) = survey.refusal() {
                print(&format!("warning: {refusal}\n"));
            }
            return orders.apply_to_survivor(config);
        }
    }
    let provisioned = fleet::restore_topics(backup, config, runtime, progress)?;
    let outcome = orders.apply(backup, config)?;
    // The first term says that the fleet's topics are complete, so this comes last.
    clusters::prepare_failover(config, &provisioned, &mut io::sink(), &mut io::sink())?;
    Ok(outcome)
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

/// `original` is the address at which the server of the backup still answers.
fn describe_start(backup: &OpenBackup, place: &Place, original: Option<&str>) -> String {
    let file = place.dir.join(CONFIG_FILE);
    let command = if backup.snapshot().is_of_standalone() {
        format!("tidegate standalone --cloud-config {}", file.display())
    } else if place.has_running_systemd() {
        format!("sudo systemctl start {SERVICE}")
    } else {
        format!("tidegate cloud --config {}", file.display())
    };
    match original {
        Some(address) => format!(
            "Its original still answers at {address}, so this copy does not start, and lacks all later changes.\n\
             Once the original is gone, start it with:\n  {command}\n"
        ),
        None if place.has_running_systemd() => format!("The service {SERVICE} starts now.\n"),
        None => format!("Start it with:\n  {command}\n"),
    }
}

fn describe_limits(backup: &OpenBackup, config: &CloudConfig) -> String {
    let mut out =
        "Gateways return by themselves, and send the events since then. \"tidegate audit\" shows how far they \
                   are.\n"
            .to_owned();
    if config.history.enabled {
        out += &match backup.snapshot().description.history_ms {
            Some(at_ms) => {
                format!("History was copied at {}, and catches up from the stored events.\n", describe_time(at_ms))
            }
            None => "The backup has no history yet, so charts go back only as far as the stored events.\n".to_owned(),
        };
    }
    out += "\nThe backup cannot know:\n  \
            - changes that it had not copied yet. Revoke gateways and erase data again; documents, rules and devices \
            that a gateway still has show in \"tidegate gateways list\"\n  \
            - later events of other producers, and of machines that never return. The audit names those machines\n  \
            - commands that waited for offline gateways, and the last state of those gateways\n\
            It does not have:\n  \
            - the console's sessions and sign-in links; \"tidegate operators link\" prints a new link\n";
    if backup.snapshot().is_of_standalone() {
        out +=
            "  - the outbox of this standalone's gateway. Its later events are gone, and the audit cannot count them\n";
    } else {
        out += &format!("  - {OFFLINE_DIR}; sign with your own copy\n");
    }
    let is_elsewhere =
        |sink: &Sink| sink.dir().is_none() || matches!(sink, Sink::Files(files) if files.bucket.is_some());
    if config.sinks.iter().any(is_elsewhere) {
        out += "  - databases and buckets; the server continues from what they have\n";
    }
    out
}
