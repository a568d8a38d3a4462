//! Tests tables that are partitioned by time: batches that need too many partitions, unlikely times, and `keep_for`.
//!
//! Debian 12 and conda-forge have no TimescaleDB. A partitioned table with an injected error stands in for it, except in
//! the last test.

use std::process::Stdio;

use serde_json::{Value, json};

use super::history::{eventually, now_ms};
use crate::support::broker::Broker;
use crate::support::clickhouse::ClickHouse;
use crate::support::postgres::Postgres;
use crate::support::process::Running;
use crate::support::random::Random;
use crate::support::site::{CloudOptions, PATIENCE, Site};

const WEEK_MS: i64 = 7 * 86_400_000;
const YEAR_MS: i64 = 365 * 86_400_000;

/// Numbers of events: with random times, one for each past week, and from a healthy device.
const RANDOM: usize = 3000;
const WEEKLY: usize = 400;
const HEALTHY: usize = 100;
const EVENTS: usize = RANDOM + WEEKLY + HEALTHY;

/// Fails a transaction with rows of more than 40 weeks, as a server does that needs locks for a chunk per week.
const FEW_LOCKS: &str = "create function count_weeks() returns trigger language plpgsql as $$ \
    declare \
      weeks text := coalesce(current_setting('test.weeks', true), ''); \
      week text := to_char(new.time, '(IYYY-IW)'); \
    begin \
      if position(week in weeks) = 0 then weeks := set_config('test.weeks', weeks || week, true); end if; \
      if length(weeks) > 40 * length(week) then raise 'out of shared memory' using errcode = '53200'; end if; \
      return new; \
    end $$; \
    create trigger few_locks before insert on events for each row execute function count_weeks()";

/// Starts a cloud with `sections` after its files sink, and stops it once it has created its tables.
fn stopped_site(tenant: &str, sections: &str) -> Site {
    let sink = &format!("{sections}\n[history]\nenabled = false\n");
    let mut site = Site::with_cloud(Broker::shared(), tenant, CloudOptions { sink, ..CloudOptions::default() });
    site.wait(0, "/v1/status", |status| status["ready"] == true);
    assert_eq!(site.clouds[0].terminate(PATIENCE), Some(0));
    site
}

/// Returns the block of SQL in the documentation that contains `words`.
fn documented_sql(words: &str) -> &'static str {
    let mut blocks = include_str!("../../docs/reference/sinks.md").split("```");
    blocks.find_map(|block| block.strip_prefix("sql\n").filter(|sql| sql.contains(words))).unwrap()
}

/// Sends [`EVENTS`] events, each with its own time as its data, and starts the cloud. Kills it once, and returns when
/// `sink` has all events.
fn store_scattered_times(site: &mut Site, sink: &str) {
    let (mut random, start_ms) = (Random::from_environment(), now_ms());
    let mut readings = Vec::new();
    for n in 0..RANDOM {
        let from_ms = if n % 2 == 0 { -69 * YEAR_MS } else { start_ms + 2 * YEAR_MS };
        readings.push(("broken", from_ms + random.below(80 * YEAR_MS as u64) as i64));
    }
    readings.extend((0..WEEKLY as i64).map(|week| ("logger", start_ms - week * WEEK_MS)));
    readings.extend((0..HEALTHY as i64).map(|n| ("healthy", start_ms + n)));
    let mut gateway = site.new_gateway("press-7").start();
    gateway.post_readings(readings.into_iter().map(|(device, ms)| (device, ms, json!({"ms": ms}).to_string())));
    gateway.wait_drained(PATIENCE);

    let path = format!("/v1/audit?sink={sink}");
    site.clouds[0].restart();
    site.wait(0, &path, |audit| audit["totals"]["delivered"].as_u64() > Some(RANDOM as u64));
    site.clouds[0].kill9();
    site.clouds[0].restart();
    let audit = site.wait(0, &path, |audit| audit["totals"]["delivered"] == EVENTS);
    let counts = ["missing", "duplicates_removed", "order_violations"].map(|key| audit["totals"][key].as_u64());
    assert_eq!(counts, [Some(0); 3], "{audit:#}");
    site.wait(0, "/v1/status", |status| status["ready"] == true);
}

fn assert_scattered_times_are_in(database: &Postgres) {
    let stored = "select count(*), count(distinct seq) from events \
        where device <> 'broken' and (data->'ms')::bigint = extract(epoch from time) * 1000";
    assert_eq!(database.sql(stored), format!("{0}|{0}", WEEKLY + HEALTHY));
    let apart = "select count(*) from events_rejected where device = 'broken' and reason like 'unlikely time%' \
        and (convert_from(data, 'UTF8')::jsonb->'ms')::bigint = extract(epoch from time) * 1000";
    assert_eq!(database.sql(apart), RANDOM.to_string());
    let all = "select (select count(*) from events) + (select count(*) from events_rejected)";
    assert_eq!(database.sql(all), EVENTS.to_string());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_batch_with_too_many_weeks_is_split() {
    let database = Postgres::start();
    let mut site = stopped_site("many-weeks", &database.sink());
    database.sql(documented_sql("partition by"));
    database.sql(FEW_LOCKS);
    store_scattered_times(&mut site, "postgres");
    assert_scattered_times_are_in(&database);
}

#[test]
#[ignore = "needs ClickHouse"]
fn clickhouse_batch_with_too_many_partitions_is_split() {
    let database = ClickHouse::start();
    let mut site = stopped_site("many-parts", &database.sink());
    database.sql("rename table events to unpartitioned");
    database.sql(
        "create table events as unpartitioned \
         engine = ReplacingMergeTree partition by toMonday(time) order by (lane, subject, time, place)",
    );
    store_scattered_times(&mut site, "clickhouse");
    let stored = "select count(), countIf(JSONExtractInt(data, 'ms') = toUnixTimestamp64Milli(time)) from events final";
    assert_eq!(database.sql(stored), format!("{0}\t{0}", WEEKLY + HEALTHY));
    let apart = "select count(), countIf(reason like 'unlikely time%' and JSONHas(line, 'data', 'ms')) \
        from events_rejected final";
    assert_eq!(database.sql(apart), format!("{RANDOM}\t{RANDOM}"));
}

/// Inserts `rows` rows of `device`. `time` is SQL in which `n` counts them, and `received_at` is SQL too.
fn insert(database: &Postgres, device: &str, rows: u32, time: &str, received_at: &str) {
    database.sql(&format!(
        "insert into events (gateway, run, lane, seq, device, time, received_at) \
         select '{device}', 'run', 'telemetry', n, '{device}', {time}, {received_at} from generate_series(1, {rows}) n"
    ));
}

fn devices(database: &Postgres) -> String {
    database.sql("select string_agg(distinct device, ' ') from events")
}

#[test]
#[ignore = "needs PostgreSQL"]
fn keep_for_writes_only_to_partitions_with_expired_rows() {
    let database = Postgres::start();
    let mut site = stopped_site("old-rows", &(database.sink() + "keep_for = \"8s\"\n"));
    database.sql(documented_sql("partition by"));
    database.sql("create table packed partition of events for values from ('2021-01-01') to ('2022-01-01')");
    // Each of the first two has more rows than one transaction deletes.
    insert(&database, "old", 21_000, "timestamptz '2020-01-01' + n * interval '1 min'", "'2020-06-01'");
    insert(&database, "stopped-clock", 21_000, "'1970-01-01'", "'2020-06-01'");
    insert(&database, "just-arrived", 10, "'2021-06-01'", "now() + interval '1 day'");
    // TimescaleDB unpacks each chunk that a DELETE opens for writing. This lock forbids that, and allows reading.
    let mut psql = database.command("psql");
    psql.arg(database.url()).args(["-c", "begin; lock packed in share mode", "-f", "-"]);
    let _lock = Running(psql.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap());
    let locks = "select count(*) from pg_locks where relation = 'packed'::regclass and mode = 'ShareLock'";
    eventually("the lock", || database.sql(locks) == "1");
    site.clouds[0].restart();
    eventually("the old rows to go", || devices(&database) == "just-arrived");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn failing_keep_for_shows_in_status_doctor_and_alert() {
    let database = Postgres::start();
    let sink = &(database.sink() + "keep_for = \"8s\"\n");
    let options = CloudOptions { sink, ..CloudOptions::default() };
    let site = Site::with_cloud(Broker::shared(), "undeletable", options);
    site.wait(0, "/v1/status", |status| status["ready"] == true);
    site.configure_alerts(&[json!({ "name": "unhealthy", "when": "unhealthy", "for_ms": 0 })], &[]);
    database.sql("create table notes as select gateway, run, lane, seq from events");
    database.sql("alter table notes add foreign key (gateway, run, lane, seq) references events");
    database.sql(
        "insert into events (gateway, run, lane, seq, time, received_at) values ('a', 'b', 'c', 1, '2020-01-01', \
         '2020-01-01'); insert into notes values ('a', 'b', 'c', 1)",
    );
    let names_cause = |value: &Value| value.to_string().contains("notes_gateway_run_lane_seq_fkey");
    let status = site.wait(0, "/v1/status", |status| names_cause(&status["lanes"][2]["problems"]));
    assert_eq!(status["ready"], true, "events are still stored");
    site.wait(0, "/v1/alerts", names_cause);
    assert!(site.cli(0, &["doctor"]).1.contains("notes_gateway_run_lane_seq_fkey"));

    database.sql("delete from notes");
    site.wait(0, "/v1/status", |status| status["lanes"][2]["problems"] == json!({}));
    assert_eq!(database.sql("select count(*) from events"), "0");
}

#[test]
#[ignore = "runs by hand, with TimescaleDB and its compression installed in the newest PostgreSQL"]
fn timescaledb_stores_scattered_times_and_expires_packed_rows() {
    const PACK: &str = "select count(compress_chunk(chunk)) from show_chunks('events') chunk";
    let mut database = Postgres::start_with("shared_preload_libraries=timescaledb");
    let mut site = stopped_site("timescale", &(database.sink() + "keep_for = \"8s\"\n"));
    database.sql("create extension timescaledb");
    database.sql(documented_sql("create_hypertable"));
    for table in ["events", "events_rejected"] {
        database.sql(&format!("alter table {table} alter received_at set default now() + interval '1 day'"));
    }
    database.sql("alter table events set (timescaledb.compress, timescaledb.compress_segmentby = 'gateway')");
    insert(&database, "old", 250_000, "timestamptz '2020-01-01' + n * interval '5 s'", "'2020-06-01'");
    insert(&database, "kept", 50_000, "timestamptz '2021-01-01' + n * interval '5 s'", "now() + interval '1 day'");
    database.sql(PACK);
    let kept_bytes = || {
        let chunks = "show_chunks('events', newer_than => date '2020-12-01', older_than => date '2021-02-01')";
        database.sql(&format!("select sum(pg_total_relation_size(chunk)) from {chunks} chunk"))
    };
    let packed_bytes = kept_bytes();
    site.clouds[0].restart();
    eventually("the old rows to go", || devices(&database) == "kept");
    assert_eq!(kept_bytes(), packed_bytes);

    assert_eq!(site.clouds[0].terminate(PATIENCE), Some(0));
    database.sql("truncate events");
    restart_with_locks(&mut database, 10);
    store_scattered_times(&mut site, "postgres");
    assert!(site.clouds[0].log().contains("(53200)"));
    restart_with_locks(&mut database, 1000);
    assert_scattered_times_are_in(&database);

    // The expired rows are in more chunks than one transaction can lock.
    assert_eq!(site.clouds[0].terminate(PATIENCE), Some(0));
    database.sql("update events set received_at = time");
    restart_with_locks(&mut database, 10);
    site.clouds[0].restart();
    let recent = "select count(*) from events where time > now() - interval '30 days'";
    eventually("the newest rows to go", || database.sql(recent) == "0");
    restart_with_locks(&mut database, 1000);
    assert_eq!(devices(&database), "");
}

fn restart_with_locks(database: &mut Postgres, locks_per_transaction: u32) {
    database.sql("alter system set max_connections = 15");
    database.sql(&format!("alter system set max_locks_per_transaction = {locks_per_transaction}"));
    database.crash();
    database.restart();
}
