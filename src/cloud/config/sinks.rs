//! The `[[sink]]` tables: files, PostgreSQL, ClickHouse and MQTT, and their rules.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Cloud;
use super::mqtt_sink::{self, MqttSink};
use crate::names::{ACCESS_KEY, REGION, TABLE_NAME};
use crate::postgres_url::PostgresUrl;
use crate::urls::{BucketUrl, ClickHouseAddress, ClickHouseUrl};
use tidegate_config::shared::rules::{check_readable, check_unique_names};
use tidegate_config::syntax::names::LANE_NAME;
use tidegate_config::syntax::reader::{ConfigReader, KeyPath, TableReader};
use tidegate_config::syntax::table::{Key, Section, changes, key, section};
use tidegate_config::syntax::units::{DAY, MIB, SECOND, TIB};
use tidegate_config::syntax::value_types::{Count, FilePath, OneOf, Optional, Size, Time};

/// Maximum size of an object that S3 accepts in a single PutObject request.
const OBJECT_BYTES_MAX: u64 = 5 << 30;

/// A `[[sink]]` table: a destination where events are stored permanently.
#[derive(Clone, Debug)]
pub enum Sink {
    /// `kind = "files"`: compressed NDJSON files.
    Files(FilesSink),
    /// `kind = "postgres"`: a PostgreSQL table.
    Postgres(PostgresSink),
    /// `kind = "clickhouse"`: a ClickHouse table.
    ClickHouse(ClickHouseSink),
    /// `kind = "mqtt"`: the topics of an MQTT broker, which keeps no events.
    Mqtt(MqttSink),
}

impl Sink {
    pub fn name(&self) -> &str {
        match self {
            Self::Files(sink) => &sink.name,
            Self::Postgres(sink) => &sink.name,
            Self::ClickHouse(sink) => &sink.name,
            Self::Mqtt(sink) => &sink.name,
        }
    }

    /// Returns the directory that has one for each lane, with its checkpoint.
    pub fn dir(&self) -> Option<&Path> {
        match self {
            Self::Files(sink) => Some(&sink.dir),
            Self::Mqtt(sink) => Some(&sink.dir),
            Self::Postgres(_) | Self::ClickHouse(_) => None,
        }
    }

    /// Returns the sink's lines for `tidegate config check`: where it stores events, and then its other settings that
    /// differ from their defaults.
    pub fn describe(&self) -> Vec<String> {
        // The first line shows the name and the place. Copying them into `defaults` keeps them out of the other lines.
        let name = self.name().to_owned();
        let (place, settings) = match self {
            Self::Files(sink) => {
                let defaults = FilesSink { name, dir: sink.dir.clone(), ..FilesSink::default() };
                (sink.dir.display().to_string(), changes(sink, &defaults))
            }
            Self::Postgres(sink @ PostgresSink { url, table, .. }) => {
                let defaults = PostgresSink { name, url: url.clone(), table: table.clone(), ..PostgresSink::default() };
                (format!("table {table} at {url}"), changes(sink, &defaults))
            }
            Self::ClickHouse(sink @ ClickHouseSink { url, table, .. }) => {
                let defaults =
                    ClickHouseSink { name, url: url.clone(), table: table.clone(), ..ClickHouseSink::default() };
                (format!("table {table} at {url}"), changes(sink, &defaults))
            }
            Self::Mqtt(sink @ MqttSink { url, topic, dir, .. }) => {
                let defaults =
                    MqttSink { name, url: url.clone(), topic: topic.clone(), dir: dir.clone(), ..MqttSink::default() };
                let place = format!("{topic} at {url}, at least once, with its checkpoint in {}", dir.display());
                (place, changes(sink, &defaults))
            }
        };
        let mut lines = vec![format!("sink {}: {place}", self.name())];
        lines.extend(settings);
        lines
    }

    /// Returns whether both sinks write to the same directory or table.
    fn shares_place_with(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Postgres(a), Self::Postgres(b)) => a.url == b.url && a.table == b.table,
            (Self::ClickHouse(a), Self::ClickHouse(b)) => a.url == b.url && a.table == b.table,
            _ => self.dir().is_some() && self.dir() == other.dir(),
        }
    }
}

section! {
    /// `[[sink]]`: a destination where events are stored permanently. You can configure several sinks. Each one
    /// receives every event, and a slow sink does not delay the others.
    "sink" => FilesSink {
        /// Unique name of the sink. A renamed sink gets a new subscription and starts over with the events that the
        /// broker still retains.
        name: String = FILES.into(), key(LANE_NAME);
        /// Directory for the event files. Each lane gets its own subdirectory.
        dir: PathBuf = Cloud::default().events_dir(),
            key(FilePath).default_note("`events` in `cloud.data_dir`").example("\"/srv/events\"");
        /// Age at which completed files are deleted. If neither this nor `max_bytes` is set, nothing is ever deleted.
        keep_for: Option<Duration> = None, key(Optional(Time(SECOND, 7300 * DAY))).example("\"365d\"");
        /// Maximum size of the files of all lanes. Beyond it, the oldest are deleted.
        max_bytes: Option<u64> = None, key(Optional(Size(MIB, 1024 * TIB))).example("\"20GiB\"");
        /// Size up to which the Parquet files of one day are merged.
        rotate_bytes: u64 = 128 * MIB, key(Size(64 << 10, TIB));
        /// Maximum time until a stored event is in a Parquet file, and until that is uploaded to the `bucket`.
        rotate_after: Duration = Duration::from_secs(3600), key(Time(SECOND, 30 * DAY));
        /// Maximum time from receiving an event until it is synced to disk and acknowledged to the broker.
        commit_after: Duration = Duration::from_millis(500), key(Time(Duration::from_millis(1), 60 * SECOND));
        /// URL of an S3 or S3-compatible bucket, made of the server, the bucket name and an optional key prefix.
        /// Completed files are uploaded there and then deleted locally. See docs/reference/sinks.md.
        bucket: Option<String> = None,
            key(Optional(BucketUrl)).example("\"https://s3.eu-central-1.amazonaws.com/plant-events/tidegate\"");
        /// AWS region of the bucket. Most S3-compatible servers accept any value.
        region: String = "us-east-1".into(), key(REGION);
        /// Access key ID for the bucket. If not set, the environment variable AWS_ACCESS_KEY_ID is used.
        access_key: Option<String> = None, key(Optional(ACCESS_KEY)).example("\"AKIAIOSFODNN7EXAMPLE\"");
        /// File that contains the secret access key. If not set, the environment variable AWS_SECRET_ACCESS_KEY is
        /// used.
        secret_key_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/s3\"");
        /// PEM file with the CA certificates used to verify the S3 server. If not set, the system's CAs are trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
    }
}

section! {
    /// `[[sink]]`: stores events in a PostgreSQL table, which is created on the first start. See
    /// docs/reference/sinks.md.
    "sink" => PostgresSink {
        /// Unique name of the sink. A renamed sink starts over with the events that the broker still retains.
        name: String = "postgres".into(), key(LANE_NAME);
        /// Connection URL of the database, without a password. For a remote host, TLS with certificate verification is
        /// the default. Append `?sslmode=disable` to turn TLS off, or `?sslmode=require` to turn it on, also with
        /// verification.
        url: String = String::new(), key(PostgresUrl).required().example("\"postgres://tidegate@127.0.0.1/tidegate\"");
        /// File that contains the database password, reread for every connection. If not set, the environment variable
        /// PGPASSWORD is used.
        password_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/postgres\"");
        /// PEM file with the CA certificates used to verify the database server. If not set, the system's CAs are
        /// trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
        /// Name of the events table. Events that the database rejects go to `<table>_rejected`, and `<table>_streams`
        /// records what has arrived from each gateway.
        table: String = "events".into(), key(TABLE_NAME);
        /// Age at which rows are deleted, counted from the later of their `time` and `received_at`. If not set, nothing
        /// is ever deleted.
        keep_for: Option<Duration> = None, key(Optional(Time(SECOND, 7300 * DAY))).example("\"365d\"");
        /// Number of buffered rows that triggers a write. Batches grow larger while the previous write is still
        /// running.
        batch: u32 = 5000, key(Count(1, 50_000));
        /// Maximum time from receiving an event until it is written and acknowledged to the broker. It can take longer
        /// while the previous write is still running.
        commit_after: Duration = Duration::from_millis(500), key(Time(Duration::from_millis(1), 60 * SECOND));
    }
}

section! {
    /// `[[sink]]`: stores events in a ClickHouse table, using ClickHouse's HTTP interface.
    "sink" => ClickHouseSink {
        /// Unique name of the sink. A renamed sink starts over with the events that the broker still retains.
        name: String = "clickhouse".into(), key(LANE_NAME);
        /// URL of the ClickHouse server's HTTP interface, `http://` or `https://`, without a password. The user and
        /// the database, which must already exist, are "default" unless the URL names them.
        url: ClickHouseAddress = ClickHouseAddress::of_server(String::new()),
            key(ClickHouseUrl).required().example("\"http://tidegate@127.0.0.1:8123/tidegate\"");
        /// File that contains the ClickHouse password, reread for every connection.
        password_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/clickhouse\"");
        /// PEM file with the CA certificates used to verify the ClickHouse server. If not set, the system's CAs are
        /// trusted.
        ca_file: Option<PathBuf> = None, key(Optional(FilePath)).example("\"/etc/tidegate/ca.pem\"");
        /// Name of the events table. Events that ClickHouse rejects go to `<table>_rejected`, and `<table>_streams`
        /// records what has arrived from each gateway.
        table: String = "events".into(), key(TABLE_NAME);
        /// Number of buffered rows that triggers an insert. ClickHouse performs best with few, large inserts.
        batch: u32 = 100_000, key(Count(1, 1_000_000));
        /// Maximum time from receiving an event until it is inserted and acknowledged to the broker.
        commit_after: Duration = Duration::from_secs(2), key(Time(Duration::from_millis(1), 60 * SECOND));
    }
}

/// Default name of the file sink.
///
/// This sink's name is not appended to the Pulsar subscription name.
pub(super) const FILES: &str = "files";

const SINK_KINDS: OneOf<SinkKind> = OneOf(&[
    (FILES, SinkKind::Files),
    ("postgres", SinkKind::Postgres),
    ("clickhouse", SinkKind::ClickHouse),
    (mqtt_sink::NAME, SinkKind::Mqtt),
]);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SinkKind {
    Files,
    Postgres,
    ClickHouse,
    Mqtt,
}

/// Reads one `[[sink]]` table. Returns `None`, without checking the other keys, if `kind` is missing or invalid.
pub(super) fn read(fields: &mut TableReader<'_, '_>) -> Option<Sink> {
    Some(match fields.take("kind", &key(SINK_KINDS).required())? {
        SinkKind::Files => Sink::Files(FilesSink::read(fields)),
        SinkKind::Postgres => Sink::Postgres(PostgresSink::read(fields)),
        SinkKind::ClickHouse => Sink::ClickHouse(ClickHouseSink::read(fields)),
        SinkKind::Mqtt => Sink::Mqtt(MqttSink::read(fields)),
    })
}

/// Returns the documentation of the file sink's keys, used to generate the sample `cloud.toml`.
pub(crate) fn files_keys() -> Vec<Key> {
    sink_keys::<FilesSink>(
        SinkKind::Files,
        vec![" Type of the sink. \"files\" writes events to compressed NDJSON files."],
    )
}

pub(crate) fn postgres_keys() -> Vec<Key> {
    sink_keys::<PostgresSink>(SinkKind::Postgres, vec![" Type of the sink."])
}

pub(crate) fn clickhouse_keys() -> Vec<Key> {
    sink_keys::<ClickHouseSink>(SinkKind::ClickHouse, vec![" Type of the sink."])
}

pub(crate) fn mqtt_keys() -> Vec<Key> {
    sink_keys::<MqttSink>(SinkKind::Mqtt, vec![" Type of the sink."])
}

/// Returns the keys of `S` after the key `kind`, which no `section!` declares. `doc` is the comment of `kind`.
fn sink_keys<S: Section>(kind: SinkKind, doc: Vec<&'static str>) -> Vec<Key> {
    let kind = Key::new("kind", doc, &key(SINK_KINDS).required(), Some(&kind));
    std::iter::once(kind).chain(S::keys()).collect()
}

/// Checks each sink, and that no two sinks share a directory or table, where they would overwrite each other's data.
pub(super) fn check(sinks: &[Sink], reader: &mut ConfigReader<'_>) {
    // All kinds share the section name `sink`, so `FilesSink` stands for any sink in errors and key paths.
    if reader.has_error_in::<FilesSink>() {
        return;
    }
    for (index, sink) in sinks.iter().enumerate() {
        let key = |name| KeyPath::in_table::<FilesSink>(index, name);
        let is_place_taken = sinks[..index].iter().any(|earlier| earlier.shares_place_with(sink));
        if is_place_taken && let Some(dir) = sink.dir() {
            reader.error(
                key("dir"),
                format!("{} is the directory of an earlier [[sink]]; choose another", dir.display()),
            );
        }
        match sink {
            Sink::Files(files) => check_bucket(files, index, reader),
            Sink::Mqtt(mqtt) => mqtt_sink::check(mqtt, index, reader),
            Sink::Postgres(PostgresSink { table, password_file, ca_file, .. })
            | Sink::ClickHouse(ClickHouseSink { table, password_file, ca_file, .. }) => {
                if is_place_taken {
                    reader.error(key("table"), format!("{table} is the table of an earlier [[sink]]; choose another"));
                }
                check_readable(key("password_file"), password_file.as_deref(), reader);
                check_readable(key("ca_file"), ca_file.as_deref(), reader);
            }
        }
    }
    check_unique_names::<FilesSink>(sinks.iter().map(Sink::name), reader);
}

fn check_bucket(files: &FilesSink, index: usize, reader: &mut ConfigReader<'_>) {
    let key = |name| KeyPath::in_table::<FilesSink>(index, name);
    check_readable(key("secret_key_file"), files.secret_key_file.as_deref(), reader);
    check_readable(key("ca_file"), files.ca_file.as_deref(), reader);
    if files.bucket.is_some() && (files.keep_for.is_some() || files.max_bytes.is_some()) {
        let text = "would lose the files that keep_for or max_bytes deletes; use the bucket's lifecycle rules instead";
        reader.error(key("bucket"), text);
    }
    if files.bucket.is_some() && files.rotate_bytes > OBJECT_BYTES_MAX {
        let text = "is more than the 5 GiB that S3 accepts in one upload; write at most 5GiB, or leave out bucket";
        reader.error(key("rotate_bytes"), text);
    }
}
