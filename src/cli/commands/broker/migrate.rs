//! `tidegate broker migrate`: moves from the embedded broker to a Pulsar cluster.
//!
//! The command runs the embedded broker itself, on a port that nobody else knows. So the source cannot change while it
//! is copied, and the lock on its directory proves that the server has stopped.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use serde::{Deserialize, Serialize};

use crate::commands::broker::provision::{self, ProvisionArgs};
use crate::installation::embedded;
use crate::installation::fleet_state;
use crate::installation::service::act_as_service;
use crate::server::pulsar_args::{PulsarArgs, service_url};
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use tidegate_cloud::migrate::{Copied, Migration};
use tidegate_cloud_config::{CloudConfig, Pulsar};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_pulsar::names;
use tidegate_pulsar::wire::Address;

pub const AFTER: &str = "\
Stop \"tidegate cloud\" or \"tidegate standalone\" first. Gateways keep running, and buffer their events.

  tidegate broker migrate --to pulsar://pulsar.example:6650 --config cloud.toml
  tidegate broker migrate --to pulsar+ssl://pulsar.example --token-file token --ca-file ca.pem

The command provisions the target. It copies rollouts, documents, keys, models, reports, pending commands, and the
events that a sink has not stored yet. Then it names the other topics with unread messages, and prints what to change on
the server and the gateways. Once the copy has begun, the embedded broker no longer starts. If the command is
interrupted, run it again. See docs/how-to/migrate.md.

Exit codes: 0 migrated; 64 the configuration or the target must be fixed first; 75 temporary failure (run it again).";

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum size of the file that records the migration, enough for the names of 100,000 gateways.
const RECORD_FORMAT: StateFormat = StateFormat::new("migrated", 1, 8 << 20);

#[derive(Args, Clone, Debug)]
pub struct MigrateArgs {
    /// Service URL of the Pulsar cluster, pulsar:// or pulsar+ssl://
    #[arg(long, value_name = "URL", value_parser = service_url)]
    to: Address,
    #[command(flatten)]
    cluster: PulsarArgs,
    /// Server configuration file with pulsar.service = "embedded" [default: the standalone's or the installed one]
    #[arg(short, long, value_name = "FILE", env = "TIDEGATE_CONFIG")]
    config: Option<PathBuf>,
}

/// The content of [`tidegate_broker::MIGRATED_FILE`].
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    to: String,
    /// `None` until the copy is finished.
    outcome: Option<Outcome>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Outcome {
    /// The gateways that have an inbox.
    gateways: Vec<String>,
    /// The number of unread entries in each topic that was not copied.
    left_behind: BTreeMap<String, u64>,
}

pub fn run(args: &MigrateArgs) -> Result<(), CliError> {
    let config = embedded::load_cloud_config(args.config.as_deref())?;
    let _service = act_as_service(&config.broker.dir)?;
    check_source(&config)?;
    let target = args.cluster.sections(std::slice::from_ref(&args.to), &config.pulsar)?.remove(0);
    let dir = config.broker.dir.display();
    let (outcome, state) = match Record::read(&config.broker.dir)? {
        Some(Record { to, outcome: Some(outcome) }) if to == target.service => (outcome, "already complete"),
        Some(Record { to, outcome: Some(_) }) => {
            return Err(CliError::usage(format!("the broker in {dir} has already moved to {to}; use that cluster")));
        }
        earlier => {
            let is_resumed = earlier.is_some_and(|earlier| earlier.to == target.service);
            (with_source(&config, &target, |migration| migrate(migration, &config, &target, is_resumed))?, "complete")
        }
    };
    if outcome.left_behind.is_empty() {
        print(&format!("The migration is {state}.\n"));
    } else {
        print(&format!("The migration is {state} for Tidegate's topics. These topics were NOT copied:\n"));
        outcome.left_behind.iter().for_each(|(topic, unread)| print(&format!("  {topic}: {unread} unread\n")));
        print(&format!("Their messages exist only in {dir}. docs/how-to/migrate.md says how to read them.\n"));
    }
    print(&next_steps(&config, &target, &outcome.gateways));
    Ok(())
}

fn check_source(config: &CloudConfig) -> Result<(), CliError> {
    let dir = config.broker.dir.display();
    if !config.is_embedded {
        return Err(CliError::usage(format!(
            "pulsar.service is {}, not \"embedded\"; pass the cloud.toml of the embedded broker with --config",
            config.pulsar.service
        )));
    }
    if !config.broker.dir.is_dir() {
        return Err(CliError::usage(format!(
            "the broker's directory {dir} does not exist; run this command in the directory where the server ran"
        )));
    }
    Ok(())
}

/// Runs the embedded broker for as long as `work` takes.
fn with_source<T>(
    config: &CloudConfig,
    target: &Pulsar,
    work: impl FnOnce(&Migration) -> Result<T, CliError>,
) -> Result<T, CliError> {
    fleet_state::ensure_present(config)?;
    let mut config = config.clone();
    let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    config.broker = tidegate_cloud_config::Broker { listen, tls_listen: None, advertise: None, ..config.broker };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(CliError::temporary)?;
    let broker = runtime.block_on(tidegate_broker::start_even_if_migrated(&config, &Clock::system()))?;
    config.pulsar.service = format!("pulsar://{}", broker.address);
    config.pulsar.admin = format!("http://{}", broker.address);
    let migration = Migration::new(config, target, runtime.handle().clone());
    let done = migration.map_err(CliError::from).and_then(|migration| work(&migration));
    runtime.block_on(broker.stop());
    done
}

fn migrate(
    migration: &Migration,
    config: &CloudConfig,
    target: &Pulsar,
    is_resumed: bool,
) -> Result<Outcome, CliError> {
    let topics = migration.source_topics()?;
    for (topic, unread) in &topics.left_behind {
        eprintln!("tidegate: warning: {topic} will not be copied, and has unread messages ({unread})");
    }
    let mut stored = migration.stored_positions()?;
    if !is_resumed {
        migration.check_target_is_empty()?;
    }
    let at_target = CloudConfig { pulsar: target.clone(), clusters: Vec::new(), is_embedded: false, ..config.clone() };
    let how = ProvisionArgs::default();
    provision::run(&how, &at_target, &mut io::stdout(), &mut io::stdout())
        .map_err(|e| CliError { code: e.exit_code(), message: e.to_string() })?;
    migration.check_target_accepts(&topics.to_copy)?;

    let dir = &config.broker.dir;
    let to = target.service.clone();
    Record { to: to.clone(), outcome: None }.write(dir)?;
    print(&format!(
        "\nThe embedded broker is now closed. If the copy is interrupted, run this command again.\n\
         To go back to the embedded broker instead, delete {}, and the tenant in the cluster.\n",
        dir.join(tidegate_broker::MIGRATED_FILE).display()
    ));
    for (index, topic) in topics.to_copy.iter().enumerate() {
        let label = format!("[{}/{}] {}", index + 1, topics.to_copy.len(), topic.trim_start_matches("persistent://"));
        let mut shown = Instant::now();
        let copied = migration.copy(topic, &mut stored, &mut |copied| {
            if shown.elapsed() >= PROGRESS_INTERVAL {
                shown = Instant::now();
                print(&format!("{label}: {} …\n", describe(copied)));
            }
        })?;
        print(&format!("{label}: {}\n", describe(copied)));
    }
    migration.move_stored_positions(&stored)?;

    let inbox = names::Shard::FIRST.inbox_topic(&config.pulsar.tenant, "");
    let gateways: Vec<String> =
        topics.to_copy.iter().filter_map(|t| Some(t.strip_prefix(&inbox)?.to_owned())).collect();
    let outcome = Outcome { gateways, left_behind: topics.left_behind };
    Record { to, outcome: Some(outcome.clone()) }.write(dir)?;
    print("\nEvery copy was read back and compared.\n");
    Ok(outcome)
}

fn describe(Copied { earlier, entries, bytes, unreadable }: Copied) -> String {
    let mut text =
        format!("{entries} {}, {} KiB", if entries == 1 { "entry" } else { "entries" }, bytes.div_ceil(1024));
    for (count, what) in [(earlier, "copied by an earlier run"), (unreadable, "corrupt and left out")] {
        if count > 0 {
            let _ = write!(text, " ({count} more {what})");
        }
    }
    text
}

/// Returns the instructions with which the command ends.
fn next_steps(config: &CloudConfig, target: &Pulsar, gateways: &[String]) -> String {
    let Pulsar { service, admin, clusters, .. } = target;
    let mut of_cloud = format!("     service = {service:?}\n     admin = {admin:?}\n     clusters = {clusters:?}\n");
    let mut of_gateway = format!("     pulsar = [{service:?}]\n");
    let keys = [("token_file", &target.token_file, "its token"), ("ca_file", &target.ca_file, "the CA certificates")];
    for (key, file, content) in keys {
        if let Some(file) = file {
            let _ = writeln!(of_cloud, "     {key} = {file:?}");
            let _ = writeln!(of_gateway, "     {key} = \"…\"    # a file with {content} for the new cluster");
        }
    }
    let is_standalone = config.broker.dir.with_file_name("edge.toml").exists();
    if config.join.bundle_file.is_some() && !is_standalone {
        return next_steps_with_bundle(config, &of_cloud, &of_gateway);
    }
    let grants: String =
        gateways.iter().flat_map(|gateway| ["     tidegate broker access grant ", gateway, "\n"]).collect();
    let of_standalone =
        if is_standalone { "   The gateway of \"tidegate standalone\" follows cloud.toml by itself.\n" } else { "" };
    format!(
        "\n1. In cloud.toml, set these keys under [pulsar], and remove the old broker's token and CA file:\n{of_cloud}\
         2. If the cluster checks permissions, grant them for every gateway:\n{grants}\
         3. Start \"tidegate {}\" again.\n\
         4. In edge.toml of every gateway, set these keys under [uplink], and restart it. Do not change \"cluster\".\n\
         {of_gateway}{of_standalone}\
         5. Run \"tidegate audit\". Keep {} until it shows that nothing is missing.\n",
        if is_standalone { "standalone" } else { "cloud" },
        config.broker.dir.display(),
    )
}

/// Returns the instructions for a fleet whose gateways have joined. `of_cloud` has the new keys of `[pulsar]`, and
/// `of_gateway` those of `[uplink]`.
fn next_steps_with_bundle(config: &CloudConfig, of_cloud: &str, of_gateway: &str) -> String {
    format!(
        "\n1. In cloud.toml, set these keys under [pulsar]:\n{of_cloud}\
         2. If the cluster requires tokens, set token_key_file or token_command under [join].\n\
         3. Run \"tidegate keys bundle\" with a root key, so that joined gateways learn the new address.\n\
         4. Start \"tidegate cloud\" again. Joined gateways that can reach its port {} follow in some minutes.\n   \
         For any gateway with an [uplink] of its own, run \"tidegate broker access grant\", and set these keys there:\n\
         {of_gateway}\
         5. Run \"tidegate audit\". Keep {} until it shows that nothing is missing.\n",
        config.http.listen.port(),
        config.broker.dir.display(),
    )
}

impl Record {
    fn read(broker_dir: &Path) -> Result<Option<Self>, CliError> {
        let path = broker_dir.join(tidegate_broker::MIGRATED_FILE);
        RECORD_FORMAT.read(&path).map_err(|e| CliError::cannot_read(&path, &io::Error::other(e)))
    }

    fn write(&self, broker_dir: &Path) -> Result<(), CliError> {
        let path = broker_dir.join(tidegate_broker::MIGRATED_FILE);
        RECORD_FORMAT.write(&path, self).map_err(|e| CliError::cannot_write(&path, &e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn record_matches_its_sample() {
        Sample::named("migrated.json").check_state_file::<Record>(RECORD_FORMAT, Unknown::FieldsIgnored);
    }
}
