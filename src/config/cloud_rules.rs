//! Validation rules that involve several keys of `cloud.toml`.

use std::path::Path;

use super::cloud::{
    Broker, ClickHouseSink, CloudConfig, Cluster, Control, FilesSink, Http, Join, Lane, Models, PostgresSink, Pulsar,
    Sink, Trace,
};
use super::edge::ClientCertificates;
use super::env::Env;
use super::reader::{ConfigReader, KeyPath};
use super::rules::{Credentials, PULSAR_SCHEMES, check_unique_names};
use super::table::Section;
use super::urls::{EMBEDDED, local_url};

/// Maximum size of an object that S3 accepts in a single PutObject request.
const OBJECT_BYTES_MAX: u64 = 5 << 30;

/// Replaces `pulsar.service = "embedded"` by the embedded broker's URLs, so that other code sees an ordinary Pulsar.
pub(super) fn resolve_embedded(config: &mut CloudConfig, reader: &mut ConfigReader<'_>, env: &Env) {
    let (service, admin) = (KeyPath::of::<Pulsar>("service"), KeyPath::of::<Pulsar>("admin"));
    config.is_embedded = config.pulsar.service == EMBEDDED || env.is_standalone_cloud() && !reader.is_set(service);
    if !config.is_embedded {
        return;
    }
    config.pulsar.service = local_url("pulsar", config.broker.listen);
    config.pulsar.admin = local_url("http", config.broker.listen);
    if config.broker.listen.port() == 0 {
        reader
            .error(KeyPath::of::<Broker>("listen"), "has port 0, where no client would find the broker; write a port");
    }
    if config.pulsar.clusters.len() > 1 || !config.clusters.is_empty() {
        let text =
            "is \"embedded\", which is a single cluster; remove [[cluster]], and keep one name in pulsar.clusters";
        reader.error(service, text);
    }
    if reader.is_set(admin) {
        reader.warn(admin, "has no effect with the embedded broker, whose admin API is at broker.listen; remove it");
    }
}

/// Validates settings that depend on each other and records the problems in `reader`.
pub(super) fn check(config: &CloudConfig, reader: &mut ConfigReader<'_>) {
    check_unique_names::<Lane>(config.lanes.iter().map(|lane| lane.name.as_str()), reader);
    check_unique_names::<Cluster>(config.clusters.iter().map(|cluster| cluster.name.as_str()), reader);
    broker(&config.broker, reader);
    clusters(config, reader);
    sinks(&config.sinks, reader);
    control(&config.control, reader);
    join(&config.join, reader);
    super::history::check(config, reader);
    exposure(config, reader);
    super::device_rules::check_tls_keys(&config.tls, reader);
    readable::<Models>(None, "ca_file", config.models.ca_file.as_deref(), reader);
    let Trace { otlp, token_file, ca_file } = &config.trace;
    super::trace::collector::<Trace>(otlp.as_deref(), token_file.as_deref(), ca_file.as_deref(), reader);
    let pulsar = &config.pulsar;
    Credentials {
        token: pulsar.token.as_ref(),
        token_file: pulsar.token_file.as_deref(),
        ca_file: pulsar.ca_file.as_deref(),
        urls: vec![pulsar.service.as_str()],
        schemes: PULSAR_SCHEMES,
        without_token: "nothing is delivered",
        are_optional: false,
    }
    .check::<Pulsar>(reader);
}

/// Warns if other machines can reach the API, and the configuration does not say who may read or has no certificate.
///
/// These are only warnings, because a cloud that refused to start after an upgrade would store no events.
fn exposure(config: &CloudConfig, reader: &mut ConfigReader<'_>) {
    let (address, listen) = (config.http.listen, KeyPath::of::<Http>("listen"));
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

/// Checks that the embedded broker has a certificate for TLS, and is not open to other machines.
fn broker(broker: &Broker, reader: &mut ConfigReader<'_>) {
    if broker.tls_listen.is_some() && (broker.certificate_file.is_none() || broker.key_file.is_none()) {
        let text = "needs a certificate; set broker.certificate_file and broker.key_file, which \"tidegate keys server\" creates";
        reader.error(KeyPath::of::<Broker>("tls_listen"), text);
    }
    for (key, address) in [("listen", Some(broker.listen)), ("tls_listen", broker.tls_listen)] {
        let Some(address) = address.filter(|address| !address.ip().to_canonical().is_loopback()) else { continue };
        if broker.secret_file.is_none() {
            let text = format!(
                "{address} can be reached by other machines, which could read and delete all messages; set \
                 broker.secret_file to require tokens, or listen on 127.0.0.1"
            );
            reader.error(KeyPath::of::<Broker>(key), text);
        } else if key == "listen" {
            let text = format!(
                "{address} has no TLS, so tokens and events cross the network unencrypted; use broker.tls_listen for \
                 other machines"
            );
            reader.warn(KeyPath::of::<Broker>(key), text);
        }
    }
}

fn join(join: &Join, reader: &mut ConfigReader<'_>) {
    for (key, path) in [
        ("bundle_file", &join.bundle_file),
        ("secret_file", &join.secret_file),
        ("token_key_file", &join.token_key_file),
    ] {
        readable::<Join>(None, key, path.as_deref(), reader);
    }
    if join.bundle_file.is_some() && join.secret_file.is_none() {
        reader.error(KeyPath::of::<Join>("bundle_file"), "needs secret_file; name a file with 32 random bytes there");
    }
    if join.token_key_file.is_some() && !join.token_command.is_empty() {
        reader.error(KeyPath::of::<Join>("token_command"), "and token_key_file exclude each other; remove one of them");
    }
}

/// Checks that the files in `[control]` are readable and that its settings are consistent.
fn control(control: &Control, reader: &mut ConfigReader<'_>) {
    for (key, path) in [
        ("controller_key", &control.controller_key),
        ("policy", &control.policy),
        ("operators_file", &control.operators_file),
    ] {
        readable::<Control>(None, key, path.as_deref(), reader);
    }
    if control.absent_after < control.present_for {
        let text = "is less than present_for: a gateway would be both online and offline; write at least the value of present_for";
        reader.error(KeyPath::of::<Control>("absent_after"), text);
    }
}

fn clusters(config: &CloudConfig, reader: &mut ConfigReader<'_>) {
    let key = KeyPath::of::<Pulsar>("clusters");
    if reader.has_error(key) || reader.has_error_in::<Cluster>() {
        return;
    }
    let names = &config.pulsar.clusters;
    if names.is_empty() {
        reader.error(key, "is empty; write the name of the cluster, such as [\"standalone\"]");
    }
    if let Some((_, name)) = names.iter().enumerate().find(|(i, name)| names[..*i].contains(name)) {
        reader.error(key, format!("names {name:?} twice; write every cluster once"));
    }
    for (index, cluster) in config.clusters.iter().enumerate() {
        let key = KeyPath::in_table::<Cluster>(index, "name");
        if !names.contains(&cluster.name) {
            reader.error(
                key,
                format!("{:?} is not in pulsar.clusters; add it there, or remove this [[cluster]]", cluster.name),
            );
        }
    }
    let is_known = |name: &String| config.clusters.iter().any(|cluster| cluster.name == *name);
    if names.len() > 1
        && let Some(name) = names.iter().find(|name| !is_known(name))
    {
        let text = format!(
            "{name:?} has no [[cluster]] with its addresses; add one, or `tidegate broker provision` cannot register \
             it with the other clusters"
        );
        reader.warn(key, text);
    }
}

/// Checks each sink, and that no two sinks share a directory or table, where they would overwrite each other's data.
fn sinks(sinks: &[Sink], reader: &mut ConfigReader<'_>) {
    if reader.has_error_in::<FilesSink>() {
        return;
    }
    for (index, sink) in sinks.iter().enumerate() {
        let earlier = &sinks[..index];
        match sink {
            Sink::Files(files) => {
                let same = |other: &Sink| matches!(other, Sink::Files(other) if other.dir == files.dir);
                if earlier.iter().any(same) {
                    let text =
                        format!("{} is the directory of an earlier [[sink]]; choose another", files.dir.display());
                    reader.error(KeyPath::in_table::<FilesSink>(index, "dir"), text);
                }
                bucket(files, index, reader);
            }
            Sink::Postgres(table) => {
                let at = |sink: &PostgresSink| (sink.url.clone(), sink.table.clone());
                let same = |other: &Sink| matches!(other, Sink::Postgres(other) if at(other) == at(table));
                if earlier.iter().any(same) {
                    let text = format!("{} is the table of an earlier [[sink]]; choose another", table.table);
                    reader.error(KeyPath::in_table::<PostgresSink>(index, "table"), text);
                }
                readable::<PostgresSink>(Some(index), "password_file", table.password_file.as_deref(), reader);
                readable::<PostgresSink>(Some(index), "ca_file", table.ca_file.as_deref(), reader);
            }
            Sink::ClickHouse(table) => {
                let at = |sink: &ClickHouseSink| (sink.url.clone(), sink.database.clone(), sink.table.clone());
                let same = |other: &Sink| matches!(other, Sink::ClickHouse(other) if at(other) == at(table));
                if earlier.iter().any(same) {
                    let text = format!("{} is the table of an earlier [[sink]]; choose another", table.table);
                    reader.error(KeyPath::in_table::<ClickHouseSink>(index, "table"), text);
                }
                readable::<ClickHouseSink>(Some(index), "password_file", table.password_file.as_deref(), reader);
                readable::<ClickHouseSink>(Some(index), "ca_file", table.ca_file.as_deref(), reader);
            }
        }
    }
    check_unique_names::<FilesSink>(sinks.iter().map(Sink::name), reader);
}

fn bucket(files: &FilesSink, index: usize, reader: &mut ConfigReader<'_>) {
    readable::<FilesSink>(Some(index), "secret_key_file", files.secret_key_file.as_deref(), reader);
    readable::<FilesSink>(Some(index), "ca_file", files.ca_file.as_deref(), reader);
    if files.bucket.is_some() && (files.keep_for.is_some() || files.max_bytes.is_some()) {
        let text = "would lose the files that keep_for or max_bytes deletes; use the bucket's lifecycle rules instead";
        reader.error(KeyPath::in_table::<FilesSink>(index, "bucket"), text);
    }
    if files.shared && files.bucket.is_none() {
        let text = "needs a bucket for its checkpoint; set bucket, or use a database";
        reader.error(KeyPath::in_table::<FilesSink>(index, "shared"), text);
    }
    if files.bucket.is_some() && files.rotate_bytes > OBJECT_BYTES_MAX {
        let text = "is more than the 5 GiB that S3 accepts in one upload; write at most 5GiB, or leave out bucket";
        reader.error(KeyPath::in_table::<FilesSink>(index, "rotate_bytes"), text);
    }
}

/// Reports an error if this process cannot open the file that `key` names.
pub(super) fn readable<S: Section>(
    index: Option<usize>,
    key: &'static str,
    path: Option<&Path>,
    reader: &mut ConfigReader<'_>,
) {
    let Some(path) = path.filter(|_| reader.checks_files()) else { return };
    if let Err(e) = std::fs::File::open(path) {
        let text = format!("{} cannot be read: {e}; name a file that this process can read", path.display());
        reader.error(KeyPath { section: S::NAME, index, key }, text);
    }
}
