//! Validation rules that involve several keys of `cloud.toml`.

use super::{Cloud, CloudConfig, Cluster, Control, Http, Join, Lane, Models, Pulsar};
use super::{backup, broker, sinks};
use tidegate_config::shared::rules::{Credentials, check_readable, check_unique_names};
use tidegate_config::shared::tls::ClientCertificates;
use tidegate_config::shared::{EPISODES_LANE, tls};
use tidegate_config::syntax::reader::{ConfigReader, KeyPath};

/// Validates settings that depend on each other and records the problems in `reader`.
pub(crate) fn check(config: &CloudConfig, reader: &mut ConfigReader<'_>) {
    check_lanes(&config.lanes, reader);
    check_unique_names::<Cluster>(config.clusters.iter().map(|cluster| cluster.name.as_str()), reader);
    broker::check_embedded(&config.broker, reader);
    broker::check_clusters(config, reader);
    sinks::check(&config.sinks, reader);
    backup::check(&config.backup, reader);
    check_worker(config, reader);
    check_control(&config.control, reader);
    check_join(&config.join, reader);
    warn_of_exposure(config, reader);
    tls::check(&config.tls, reader);
    check_readable(KeyPath::of::<Models>("ca_file"), config.models.ca_file.as_deref(), reader);
    let pulsar = &config.pulsar;
    Credentials {
        token: pulsar.token.as_ref(),
        token_file: pulsar.token_file.as_deref(),
        ca_file: pulsar.ca_file.as_deref(),
        urls: vec![pulsar.service.as_str()],
    }
    .check::<Pulsar>(reader);
}

/// Refuses a worker the jobs that only the control process does.
fn check_worker(config: &CloudConfig, reader: &mut ConfigReader<'_>) {
    if !config.cloud.is_worker() {
        return;
    }
    let role = KeyPath::of::<Cloud>("role");
    for sink in config.sinks.iter().filter(|sink| sink.dir().is_some()) {
        let text = format!(
            "is \"worker\", but only the control process can have the sink {}; list only its [[sink]] tables of the \
             kinds \"postgres\" and \"clickhouse\" here",
            sink.name()
        );
        reader.error(role, text);
    }
    if config.is_embedded {
        let text = "is \"worker\", but only the control process can run the broker; set pulsar.service to its address";
        reader.error(role, text);
    }
    if config.backup.place().is_some() {
        reader.error(role, "is \"worker\", but only the control process makes the backup; remove [backup] here");
    }
}

fn check_lanes(lanes: &[Lane], reader: &mut ConfigReader<'_>) {
    check_unique_names::<Lane>(lanes.iter().map(|lane| lane.name.as_str()), reader);
    if let Some(index) = lanes.iter().position(|lane| lane.name == EPISODES_LANE) {
        reader.error(KeyPath::in_table::<Lane>(index, "name"), "is that of the lane for alerts; choose another");
    }
}

/// Warns if other machines can reach the API, and the configuration does not say who may read or has no certificate.
///
/// These are only warnings, because a cloud that refused to start after an upgrade would store no events.
fn warn_of_exposure(config: &CloudConfig, reader: &mut ConfigReader<'_>) {
    let address = config.http.listen;
    let listen = KeyPath::of::<Http>("listen");
    if address.ip().to_canonical().is_loopback() {
        return;
    }
    match config.http.anonymous_view {
        None => {
            let text = format!(
                "{address} can be reached by other machines, which need a token to read events and metrics; set \
                 http.anonymous_view = false and list the readers in control.operators_file, or \
                 http.anonymous_view = true on a closed network"
            );
            reader.warn(listen, text);
        }
        Some(true) if config.tls.client_certificates != ClientCertificates::Required => {
            let text = format!(
                "is true, so anyone who can reach {address} can read all events; unless the network is closed, write \
                 false and list the readers in control.operators_file"
            );
            reader.warn(KeyPath::of::<Http>("anonymous_view"), text);
        }
        Some(_) => {}
    }
    if config.tls.certificate_file.is_none() {
        let text = format!(
            "{address} has no TLS, so tokens and events cross the network unencrypted; set tls.certificate_file and \
             tls.key_file, which \"tidegate keys server\" creates"
        );
        reader.warn(listen, text);
    }
}

fn check_join(join: &Join, reader: &mut ConfigReader<'_>) {
    for (key, path) in [
        ("bundle_file", &join.bundle_file),
        ("secret_file", &join.secret_file),
        ("token_key_file", &join.token_key_file),
    ] {
        check_readable(KeyPath::of::<Join>(key), path.as_deref(), reader);
    }
    if join.bundle_file.is_some() && join.secret_file.is_none() {
        reader.error(KeyPath::of::<Join>("bundle_file"), "needs secret_file; name a file with 32 random bytes there");
    }
    if join.token_key_file.is_some() && !join.token_command.is_empty() {
        reader.error(KeyPath::of::<Join>("token_command"), "and token_key_file exclude each other; remove one of them");
    }
}

/// Checks that the files in `[control]` are readable.
fn check_control(control: &Control, reader: &mut ConfigReader<'_>) {
    for (key, path) in [
        ("controller_key", &control.controller_key),
        ("policy", &control.policy),
        ("operators_file", &control.operators_file),
    ] {
        check_readable(KeyPath::of::<Control>(key), path.as_deref(), reader);
    }
}
