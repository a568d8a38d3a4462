//! Tests the cloud against a real broker and database: each event is stored once, whichever of them crashes.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::time::Duration;

use crate::broker::provision::{config_for, provision};
use crate::support::broker::{Broker, Options};
use crate::support::certificates::certificates;
use crate::support::cloud::{Cloud, NO_HISTORY};
use crate::support::files::read_parquet_lines;
use crate::support::joining::start_gateway;
use crate::support::lane_producer::{BATCH, LaneProducer, PARTITIONS};
use crate::support::ports::free_port;
use crate::support::postgres::Postgres;
use crate::support::process::{Tidegate, run};
use crate::support::{binary, eventually, web};
use pulsar::producer::Message;
use serde_json::json;

const TELEMETRY: &str = "t/telemetry/telemetry";
const GOOD: &str = "t/telemetry/good";
const BAD: &str = "t/telemetry/bad";
const SUBSCRIPTION: &str = "tidegate-cloud";
const OF_TABLE: &str = "tidegate-cloud-postgres";

/// Events that were sent and must appear in the sinks.
#[derive(Default)]
struct SentEvents {
    /// Sequence numbers by stream.
    events: BTreeMap<String, Vec<u64>>,
    duplicates: u64,
}

impl SentEvents {
    fn count(&self) -> usize {
        self.events.values().map(Vec::len).sum()
    }

    /// Checks the files and the audit against the sent events.
    fn check(&self, cloud: &mut Cloud, lane: &str) {
        let mut found: BTreeMap<(String, u64), u32> = BTreeMap::new();
        let mut last: BTreeMap<(String, u64), u64> = BTreeMap::new();
        for ((stream, seq), line) in cloud.stored(lane) {
            assert_eq!(line["data"]["n"], seq as f64, "{line}");
            let before = last.insert((stream.clone(), seq % u64::from(PARTITIONS)), seq);
            assert!(before.is_none_or(|before| before < seq), "{stream}: {seq} is stored after {before:?}");
            *found.entry((stream, seq)).or_default() += 1;
        }
        let expected = self.events.iter().flat_map(|(stream, seqs)| seqs.iter().map(|seq| ((stream.clone(), *seq), 1)));
        assert_eq!(found, expected.collect());
        self.check_audit(cloud, &format!("lane={lane}"));
    }

    /// Checks that a table has all sent events except the `refused` ones, and that each row's data matches its key.
    fn check_table(&self, database: &Postgres, table: &str, refused: impl Fn(u64) -> bool) {
        let rows = database.sql(&format!(
            "select gateway || '.' || run || '.' || lane, seq from {table} \
             where (data->'n')::int = seq and device = 'dev-1' and type = 'reading' and time = '2026-01-31 12:00Z'"
        ));
        let mut found: Vec<&str> = rows.lines().collect();
        found.sort_unstable();
        let of_stream = |(stream, seqs): (&String, &Vec<u64>)| {
            let kept = seqs.iter().filter(|seq| !refused(**seq));
            kept.map(|seq| format!("{stream}|{seq}")).collect::<Vec<_>>()
        };
        let mut expected: Vec<String> = self.events.iter().flat_map(of_stream).collect();
        expected.sort_unstable();
        assert!(found == expected, "{} rows, {} expected", found.len(), expected.len());
        assert_eq!(database.sql(&format!("select count(*) from {table}")), expected.len().to_string());
    }

    fn check_audit(&self, cloud: &mut Cloud, asked: &str) {
        // The last duplicate may be counted after the last event.
        let has_all =
            |audit: &serde_json::Value| audit["totals"]["duplicates_removed"].as_u64() >= Some(self.duplicates);
        let audit = cloud.wait_for(&format!("/v1/audit?{asked}"), has_all);
        assert_eq!(audit["totals"]["delivered"], self.count(), "{audit:#}");
        assert_eq!(audit["totals"]["duplicates_removed"], self.duplicates, "{audit:#}");
        assert_eq!(audit["totals"]["order_violations"], 0, "{audit:#}");
        for stream in audit["streams"].as_array().unwrap() {
            let run = &stream["runs"][0];
            let name = [&stream["gateway"], &run["run"], &stream["lane"]].map(|part| part.as_str().unwrap()).join(".");
            let seqs = &self.events[&name];
            let last = *seqs.last().unwrap();
            let gaps: Vec<[u64; 2]> =
                (1..last).filter(|seq| seqs.binary_search(seq).is_err()).map(|seq| [seq, seq]).collect();
            assert_eq!(stream["missing"], gaps.len(), "{stream:#}");
            assert_eq!(run["missing_ranges"], serde_json::json!(gaps[..gaps.len().min(16)]), "{stream:#}");
            assert_eq!((&stream["first"], &stream["last"]), (&seqs[0].into(), &last.into()), "{stream:#}");
        }
    }
}

/// A subscriber to the live stream.
struct Listener(BufReader<Box<dyn Read>>);

impl Listener {
    /// Returns once the subscription is active.
    fn connect(cloud: &Cloud, path: &str) -> Self {
        let body = web::get(format!("{}{path}", cloud.url())).call().unwrap().into_body();
        let mut listener = Self(BufReader::new(Box::new(body.into_reader())));
        let mut line = String::new();
        listener.0.read_line(&mut line).unwrap();
        assert_eq!(line, ": listening\n");
        listener
    }

    /// Returns the sequence numbers of the next `count` events.
    fn events(self, count: usize) -> Vec<u64> {
        let lines = self.0.lines().map(Result::unwrap);
        let events = lines.filter_map(|line| line.strip_prefix("data: ").map(str::to_owned));
        let seq = |event: String| serde_json::from_str::<serde_json::Value>(&event).unwrap()["seq"].as_u64().unwrap();
        events.take(count).map(seq).collect()
    }
}

/// Sends sequence numbers `from..to` of three streams, skipping every 503rd and duplicating every 50th.
async fn send(gateway: &mut LaneProducer, lane: &str, from: u64, to: u64, sent: &mut SentEvents) {
    for seq in from..to {
        for name in ["press-1", "press-2", "oven"] {
            let stream = format!("{name}.00ff00ff00ff00ff.{lane}");
            if seq % 503 == 0 {
                continue;
            }
            gateway.send(&stream, seq).await;
            // Duplicates come immediately and much later, as from a producer that the broker has forgotten.
            for again in [seq % 50 == 0, seq > 800 && seq % 50 == 25] {
                if again {
                    let earlier = if seq % 50 == 0 { seq } else { seq - 800 };
                    gateway.send(&stream, earlier).await;
                    sent.duplicates += 1;
                }
            }
            sent.events.entry(stream).or_default().push(seq);
        }
    }
    gateway.flush().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn files_and_postgres_store_each_event_once_across_kills() {
    let (broker, mut database) = (Broker::start(), Postgres::start());
    // A common setting: unless a client overrides it, a crash can undo acknowledged commits.
    database.sql("alter database tidegate set synchronous_commit = off");
    broker.create_namespace("t/telemetry");
    broker.create_partitioned_topic(TELEMETRY, PARTITIONS);
    let dir = tempfile::tempdir().unwrap();
    let sink = database.sink() + "batch = 100\n" + NO_HISTORY;
    let mut cloud = Cloud::start_with(&broker, "t", &["telemetry"], dir.path(), &sink);
    cloud.wait_for("/v1/status", |status| status["ready"] == true);

    let mut gateway = LaneProducer::connect(&broker, "t", "telemetry").await;
    let mut sent = SentEvents::default();
    for round in 0..6 {
        let from = round * 400 + 1;
        send(&mut gateway, "telemetry", from, from + 400, &mut sent).await;
        // Inject the fault while events are still being stored.
        let some = sent.count() - 600;
        cloud.wait_for("/v1/audit", |audit| audit["totals"]["delivered"].as_u64().unwrap_or(0) > some as u64);
        match round {
            2 => database.crash(),
            3 => {
                println!("files go on without the database");
                cloud.wait_delivered(sent.count());
                // Each sink has two entries: this lane and `episodes`.
                let troubles =
                    |status: &serde_json::Value, entry: usize| status["lanes"][entry]["problems"].to_string();
                let status = cloud.wait_for("/v1/status", |status| troubles(status, 2).contains("cannot connect"));
                assert_eq!((&status["lanes"][0]["ready"], troubles(&status, 0)), (&true.into(), "{}".to_owned()));
                database.restart();
            }
            _ => {}
        }
        cloud.kill9();
        cloud.restart();
    }
    cloud.wait_delivered(sent.count());
    cloud.wait_delivered_to("postgres", sent.count());
    sent.check(&mut cloud, "telemetry");
    sent.check_audit(&mut cloud, "sink=postgres");
    sent.check_table(&database, "events", |_| false);

    println!("stopping in order");
    cloud.stop();
    let backlog = || broker.backlog(TELEMETRY, SUBSCRIPTION) + broker.backlog(TELEMETRY, OF_TABLE);
    assert_eq!(backlog(), 0, "what is stored is acknowledged");
    cloud.restart();
    cloud.wait_delivered(sent.count());

    println!("killing the broker, and the database in the midst of what comes after");
    broker.kill9();
    broker.restart();
    database.sql("alter table events add constraint no_seventh check (seq < 2400 or seq % 100 <> 7)");
    let mut gateway = LaneProducer::connect(&broker, "t", "telemetry").await;
    send(&mut gateway, "telemetry", 2401, 2801, &mut sent).await;
    cloud.wait_for("/v1/audit?sink=postgres", |audit| audit["totals"]["delivered"].as_u64().unwrap_or(0) > 7200);
    database.crash();
    database.restart();
    cloud.wait_delivered(sent.count());
    cloud.wait_delivered_to("postgres", sent.count());
    sent.check(&mut cloud, "telemetry");
    sent.check_audit(&mut cloud, "sink=postgres");

    println!("what the database refuses is kept aside");
    sent.check_table(&database, "events", |seq| seq > 2400 && seq % 100 == 7);
    let aside = "select count(*), count(distinct seq) from events_rejected where reason like '%no_seventh%'";
    assert_eq!(database.sql(aside), "12|4");
    the_command_names_what_is_missing(&cloud);
    a_value_that_no_table_holds(&mut gateway, &mut cloud, &database).await;
    a_sink_that_comes_later_and_alone(&broker, &database, &sent);
    cloud.stop();
    assert_eq!(backlog(), 0);
    assert!(cloud.stored("telemetry").len() >= sent.count());
    assert!(!read_parquet_lines(&cloud.events).unwrap().is_empty(), "no log was closed and converted");
}

fn the_command_names_what_is_missing(cloud: &Cloud) {
    let audit = ["audit", "--cloud", &cloud.url(), "--sink", "postgres", "oven"];
    let (code, out, _) = run(binary(), &audit);
    assert_eq!((code, out.contains("503,1006,1509,2012,…")), (1, true), "{out}");
}

async fn a_value_that_no_table_holds(gateway: &mut LaneProducer, cloud: &mut Cloud, database: &Postgres) {
    database.sql("alter table events add constraint no_secret check (not data ? 'secret')");
    gateway.message(0, Message { payload: br#"{"secret":1}"#.to_vec(), ..Message::default() }).await;
    gateway.flush().await;
    cloud.wait_for("/v1/audit?sink=postgres", |audit| audit["totals"]["without_stream"] == 1);
    let aside = database.sql("select convert_from(data, 'UTF8'), reason from events_rejected where gateway = ''");
    assert!(aside.starts_with(r#"{"secret":1}|new row for relation"#), "{aside}");
}

/// A sink added later starts at the first event. It connects over TLS.
fn a_sink_that_comes_later_and_alone(broker: &Broker, database: &Postgres, sent: &SentEvents) {
    let dir = tempfile::tempdir().unwrap();
    let sink = database.sink_with_tls() + "table = \"later\"\n";
    let mut cloud = Cloud::start_second(broker, "t", &["telemetry"], dir.path(), &sink);
    cloud.wait_delivered(sent.count());
    // This table has no constraint, so it also takes the event that the first one refused.
    cloud.wait_for("/v1/audit", |audit| audit["totals"]["without_stream"] == 1);
    let removed = "with gone as (delete from later where data ? 'secret' returning 1) select count(*) from gone";
    assert_eq!(database.sql(removed), "1");
    sent.check_table(database, "later", |_| false);
    cloud.stop();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn thousands_of_rejected_rows_in_one_commit_are_dead_lettered() {
    const EVENTS: usize = 3000;
    // Few locks, so that a commit that holds one for each row runs out of them.
    let (broker, database) = (Broker::shared(), Postgres::start_with("max_locks_per_transaction=10"));
    broker.create_namespace("refused-rows/telemetry");
    broker.create_partitioned_topic("refused-rows/telemetry/telemetry", PARTITIONS);
    let dir = tempfile::tempdir().unwrap();
    let sink = format!("{}batch = {EVENTS}\ncommit_after = \"10s\"\n{NO_HISTORY}", database.sink());
    let mut cloud = Cloud::start_with(&broker, "refused-rows", &["telemetry"], dir.path(), &sink);
    cloud.wait_for("/v1/status", |status| status["ready"] == true);
    database.sql("alter table events add constraint nothing check (seq < 0)");
    let mut gateway = LaneProducer::connect(&broker, "refused-rows", "telemetry").await;
    for seq in 1..=EVENTS as u64 {
        gateway.send("press-1.00ff00ff00ff00ff.telemetry", seq).await;
    }
    gateway.flush().await;
    // Each rejected row costs six round trips, so this commit takes minutes on a busy machine.
    let delivered = || cloud.get("/v1/audit?sink=postgres").and_then(|audit| audit["totals"]["delivered"].as_u64());
    eventually("the commit", Duration::from_secs(400), delivered, |count| *count == Some(EVENTS as u64)).await;
    assert_eq!(database.sql("select count(*) from events_rejected"), EVENTS.to_string());
    assert_eq!(database.sql("select count(*) from events"), "0");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_with_unsuitable_encoding_is_rejected_with_remedy() {
    let (dir, database) = (tempfile::tempdir().unwrap(), Postgres::start());
    database.sql("create database ascii encoding 'SQL_ASCII' template template0");
    let sink = database.sink().replace("/tidegate\"", "/ascii\"");
    let nowhere = format!("service = \"pulsar://127.0.0.1:{}\"", free_port());
    let mut cloud = Cloud::start_at(&nowhere, "t", &["telemetry"], dir.path(), &sink);
    cloud.wait_for("/v1/status", |status| {
        let problems = status["lanes"][0]["problems"].to_string();
        problems.contains("SQL_ASCII") && problems.contains("encoding 'UTF8' template template0")
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_tables_of_another_version_are_refused_and_stay_untouched() {
    let dir = tempfile::tempdir().unwrap();
    let database = Postgres::start();
    database.sql("create table tidegate_schema as select 'events' as name, 4 as version");
    database.sql("grant all on tidegate_schema to public");
    let nowhere = format!("service = \"pulsar://127.0.0.1:{}\"", free_port());
    let mut cloud = Cloud::start_at(&nowhere, "t", &["telemetry"], dir.path(), &database.sink());
    cloud.wait_for("/v1/status", |status| status["lanes"][0]["problems"].to_string().contains("has schema version 4"));
    assert_eq!(database.sql("select version from tidegate_schema"), "4");
    assert_eq!(database.sql("select count(*) from pg_tables where tablename like 'events%'"), "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_cloud_lane_acknowledges_nothing_and_spares_other_lanes() {
    let broker = Broker::start();
    broker.create_namespace("t/telemetry");
    broker.create_partitioned_topic(GOOD, PARTITIONS);
    let dir = tempfile::tempdir().unwrap();
    let mut cloud = Cloud::start(&broker, "t", &["good", "bad"], dir.path());

    // A missing lane topic is reported, and picked up once it exists.
    let lane = |value: &serde_json::Value, name: &str| {
        value["lanes"].as_array().unwrap().iter().find(|lane| lane["lane"] == name).unwrap().clone()
    };
    let status = cloud.wait_for("/v1/status", |s| {
        lane(s, "bad")["problems"]["topic"].is_object() && lane(s, "good")["ready"] == true
    });
    let text = lane(&status, "bad")["problems"]["topic"]["text"].to_string();
    assert!(text.contains("tidegate broker provision"), "{text}");
    broker.create_partitioned_topic(BAD, PARTITIONS);
    cloud.wait_for("/v1/status", |status| status["ready"] == true);

    // A directory at the path of the state file makes every commit fail.
    fs::create_dir(cloud.events.join("bad/state.new")).unwrap();
    let (mut bad, mut good) = (SentEvents::default(), SentEvents::default());
    let listener = Listener::connect(&cloud, "/v1/stream?lane=good&gateway=oven&device=dev-1&type=reading");
    send(&mut LaneProducer::connect(&broker, "t", "bad").await, "bad", 1, 500, &mut bad).await;
    send(&mut LaneProducer::connect(&broker, "t", "good").await, "good", 1, 500, &mut good).await;
    cloud.wait_for("/v1/audit?lane=good", |audit| audit["totals"]["delivered"] == good.count());
    let status = cloud.wait_for("/v1/status", |s| lane(s, "bad")["problems"]["files"].is_object());
    assert_eq!(lane(&status, "good")["ready"], true);
    let stream = "oven.00ff00ff00ff00ff.good";
    let mut heard = listener.events(good.events[stream].len());
    heard.sort_unstable(); // partitions come in any order
    assert_eq!(heard, good.events[stream], "duplicates are not shown, nor other gateways");
    cloud.wait_for("/readyz", |ready| ready["detail"].to_string().contains("state"));
    assert_eq!(cloud.get("/healthz").unwrap()["status"], "alive");
    // The backlog counts entries.
    assert!(broker.backlog(BAD, SUBSCRIPTION) * BATCH >= bad.count() as u64);
    assert_eq!(cloud.get("/v1/audit?lane=bad").unwrap()["totals"]["delivered"], 0);

    fs::remove_dir(cloud.events.join("bad/state.new")).unwrap();
    cloud.wait_for("/v1/audit?lane=bad", |audit| audit["totals"]["delivered"] == bad.count());
    cloud.wait_for("/v1/status", |status| status["ready"] == true);
    bad.check(&mut cloud, "bad");
    good.check(&mut cloud, "good");

    // An event from a foreign producer is stored with whatever attributes it has.
    let foreign = Message { payload: b"hello".to_vec(), ..Message::default() };
    let mut gateway = LaneProducer::connect(&broker, "t", "good").await;
    gateway.message(0, foreign).await;
    gateway.flush().await;
    cloud.wait_for("/v1/audit?lane=good", |audit| audit["totals"]["without_stream"] == 1);
    cloud.stop();
    assert!(cloud.stored("good").iter().any(|(_, line)| line["data"] == "hello"));
    assert_eq!(broker.backlog(GOOD, SUBSCRIPTION) + broker.backlog(BAD, SUBSCRIPTION), 0);
}

/// A gateway with the minimum disk budget.
struct Small {
    edge: Tidegate,
    /// Number of events answered with 202.
    accepted: u64,
}

impl Small {
    fn start(broker: &Broker, dir: &Path, on_full: &str, token: &str) -> Self {
        let dir = dir.join(on_full);
        let url = broker.service_url();
        let config = format!(
            "[gateway]\nid = \"{on_full}\"\ndata_dir = {:?}\n[outbox]\nmax_bytes = \"16MiB\"\n\
             [[lane]]\nname = \"telemetry\"\non_full = \"{on_full}\"\n\
             [uplink]\npulsar = [\"{url}\"]\ntenant = \"t\"\nretry_max = \"500ms\"\n",
            dir.join("data")
        );
        let mut edge = start_gateway(&dir, &config, token);
        edge.wait_ready(Duration::from_secs(30));
        Self { edge, accepted: 0 }
    }

    /// Posts 26 MB, more than the budget, and kills the process halfway.
    fn fill(&mut self) {
        let mut taken = 0;
        for post in 0..130 {
            taken += u32::from(self.post());
            if post == 90 {
                self.edge.kill9();
                self.edge.restart();
                self.edge.wait_ready(Duration::from_secs(30));
            }
        }
        let status = self.edge.get("/v1/status").unwrap();
        let lane = &status["lanes"][0];
        assert!(lane["disk_bytes"].as_u64().unwrap() < 16 << 20, "{lane:#}");
        let refuses = status["gateway"] == "refuse";
        assert_eq!((taken < 130, lane["lost"] == json!({})), (refuses, refuses), "{taken} taken: {lane:#}");
    }

    /// Posts 200 KB of events from ten devices and returns whether they were accepted.
    fn post(&mut self) -> bool {
        let line = |n: u64| {
            format!(
                "{{\"specversion\":\"1.0\",\"type\":\"reading\",\"subject\":\"dev-{}\",\"data\":\"{}\"}}\n",
                n % 10,
                "x".repeat(2000)
            )
        };
        let body: String = (0..100).map(line).collect();
        let agent: ureq::Agent = web::config().http_status_as_error(false).build().into();
        let answer = agent
            .post(format!("{}/v1/events", self.edge.url()))
            .header("content-type", "application/x-ndjson")
            .send(body)
            .unwrap();
        assert!([202, 503].contains(&answer.status().as_u16()), "{answer:?}\n{}", self.edge.log_tail());
        self.accepted += if answer.status() == 202 { 100 } else { 0 };
        answer.status() == 202
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_accounts_exactly_for_events_evicted_by_full_gateways() {
    let broker = Broker::start_with(Options { proxied: true, ..Options::default() });
    provision(&config_for(&broker, "t"), false).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (mut cloud, token) = Cloud::start_joinable(&broker, "t", &["telemetry"], dir.path());
    let mut gateways =
        ["refuse", "drop-oldest", "thin"].map(|on_full| Small::start(&broker, dir.path(), on_full, &token));
    cloud.stop();
    broker.proxy().close();
    broker.proxy().cut();
    std::thread::scope(|threads| {
        for gateway in &mut gateways {
            threads.spawn(|| gateway.fill());
        }
    });

    broker.proxy().open();
    cloud.restart();
    let accepted: u64 = gateways.iter().map(|gateway| gateway.accepted).sum();
    let audit = cloud.wait_for("/v1/audit", |audit| {
        // Totals are absent until the checkpoint is loaded.
        let total = |of: &str| audit["totals"][of].as_u64();
        let known = total("delivered").zip(total("reported_lost"));
        known.is_some_and(|(delivered, lost)| delivered + lost == accepted) && total("missing") == Some(0)
    });
    let mut delivered: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for ((stream, seq), _) in cloud.stored("telemetry") {
        delivered.entry(stream.split('.').next().unwrap().to_owned()).or_default().push(seq);
    }
    for stream in audit["streams"].as_array().unwrap() {
        let name = stream["gateway"].as_str().unwrap();
        let gateway = gateways.iter().find(|g| g.edge.get("/v1/status").unwrap()["gateway"] == name).unwrap();
        let number = |key: &str| stream[key].as_u64().unwrap();
        assert_eq!(number("acknowledged"), gateway.accepted, "{stream:#}");
        assert_eq!(number("delivered") + number("reported_lost"), gateway.accepted, "{stream:#}");
        assert_eq!(number("delivered"), delivered[name].len() as u64, "{stream:#}");
        // Depending on the policy, all, none or some of the oldest third remains.
        let old = delivered[name].iter().filter(|seq| **seq <= gateway.accepted / 3).count() as u64;
        let reasons: Vec<&str> = stream["lost"].as_object().unwrap().keys().map(String::as_str).collect();
        match name {
            "refuse" => assert_eq!((old, reasons.len()), (gateway.accepted / 3, 0), "{stream:#}"),
            "drop-oldest" => assert_eq!((old, reasons), (0, vec!["full"]), "{stream:#}"),
            _ => {
                assert!(old > 0 && old < gateway.accepted / 3 && reasons.contains(&"thinned"), "{stream:#}")
            }
        }
    }
    cloud.wait_for("/v1/audit", |audit| audit["offline"]["count"] == 0);
    let (code, out, _) = run(binary(), &["audit", "--cloud", &cloud.url()]);
    assert!(code == 0 && out.contains("thinned"), "{code}: {out}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_trusts_tls_broker_only_through_its_configured_ca() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let tls = certificates(dir.path(), &["localhost", "127.0.0.1"]);
    let broker = Broker::start_with(Options { tls: Some(tls.clone()), ..Options::default() });
    broker.create_namespace("t/telemetry");
    broker.create_partitioned_topic(TELEMETRY, PARTITIONS);
    let [.., wrong] = certificates(other.path(), &["localhost", "127.0.0.1"]);
    let mut cloud = Cloud::start_with_ca(&broker, "t", &["telemetry"], dir.path(), &wrong);
    let problem = |status: &serde_json::Value| status["lanes"][0]["problems"]["topic"]["text"].to_string();
    let status = cloud.wait_for("/v1/status", |status| problem(status).contains("cannot connect"));
    assert_eq!(status["ready"], false);
    cloud.kill9();

    let mut cloud = Cloud::start_with_ca(&broker, "t", &["telemetry"], dir.path(), &tls[2]);
    cloud.wait_for("/v1/status", |status| status["ready"] == true);
    let mut sent = SentEvents::default();
    send(&mut LaneProducer::connect(&broker, "t", "telemetry").await, "telemetry", 1, 100, &mut sent).await;
    cloud.wait_delivered(sent.count());
    cloud.stop();
}

/// Disaster recovery (docs/how-to/clusters.md): the checkpoint survives, but Pulsar's positions start over.
#[tokio::test(flavor = "multi_thread")]
async fn cloud_reads_replacement_cluster_from_the_beginning() {
    const EVENTS: u64 = 400;
    let (old, new) = tokio::join!(async { tokio::task::spawn_blocking(Broker::start).await.unwrap() }, async {
        tokio::task::spawn_blocking(Broker::start).await.unwrap()
    });
    let dir = tempfile::tempdir().unwrap();
    let mut sent = 0;
    for broker in [&old, &new] {
        broker.create_namespace("t/telemetry");
        broker.create_partitioned_topic(TELEMETRY, PARTITIONS);
        let mut gateway = LaneProducer::connect(broker, "t", "telemetry").await;
        for seq in sent + 1..=sent + EVENTS {
            gateway.send("press-1.00ff00ff00ff00ff.telemetry", seq).await;
            // A foreign message is identified only by its position.
            let foreign = Message { payload: b"{}".into(), ..Message::default() };
            gateway.message((seq % u64::from(PARTITIONS)) as u32, foreign).await;
            // Each reload gives the topic the cluster's next ledger ID.
            if sent == 0 && seq % 40 == 0 {
                gateway.flush().await;
                (0..PARTITIONS).for_each(|n| broker.unload(&format!("{TELEMETRY}-partition-{n}")));
            }
        }
        gateway.flush().await;
        sent += EVENTS;
        let mut cloud = Cloud::start(broker, "t", &["telemetry"], dir.path());
        let audit = cloud.wait_for("/v1/audit", |audit| audit["totals"]["without_stream"] == sent);
        let found = ["delivered", "missing", "duplicates_removed"].map(|key| audit["totals"][key].as_u64());
        assert_eq!(found, [Some(sent), Some(0), Some(0)], "{audit:#}");
        cloud.stop();
        assert_eq!(cloud.stored("telemetry").len() as u64, 2 * sent);
    }
}
