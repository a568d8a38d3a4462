//! Tests erasures in PostgreSQL and ClickHouse.

use serde_json::json;

use super::{METER, Readings, wait_until_done};
use crate::cloud::history::{eventually, start_site};
use crate::support::clickhouse::ClickHouse;
use crate::support::postgres::Postgres;
use crate::support::site::Site;

/// The number of events that [`post_all`] sends, and of those that the erasure of the middle leaves.
const POSTED: usize = Readings::EVENTS + 5;
const KEPT: usize = POSTED - 12 - 2;

fn start(tenant: &str, sink: &str) -> Site {
    let site = start_site(tenant, &format!("{sink}name = \"database\"\ncommit_after = \"50ms\"\n"));
    site.wait(0, "/v1/status", |status| status["ready"] == true);
    site
}

/// Also posts two packs and two rejected events, one of each in the middle, and an event of a clock in 1970.
fn post_all(site: &Site) -> Readings {
    let readings = Readings::post(site);
    let pack = |level| json!([{ "n": "packed", "t": readings.at_ms(level) / 1000, "v": level }]).to_string();
    site.gateways[0].post_readings([
        (METER, readings.at_ms(30), pack(4)),
        (METER, readings.at_ms(30), pack(20)),
        (METER, readings.at_ms(4), r#"{"poison":4}"#.to_owned()),
        (METER, readings.at_ms(20), r#"{"poison":20}"#.to_owned()),
        (METER, 1000, r#"{"unset":1}"#.to_owned()),
    ]);
    site.wait(0, "/v1/audit?sink=database", |audit| audit["totals"]["delivered"] == POSTED);
    readings
}

/// Erases the middle while the database is down.
fn order_erasure(site: &Site, readings: &Readings) {
    let (code, error) = readings.erase_middle(site, &["--yes", "--timeout", "0s"]);
    assert!(code == 2 && error.contains("is not finished"), "{error}");
    site.wait(0, "/v1/erasures", |list| {
        let database = &list["items"][0]["progress"][1];
        database["is_done"] == false && database["problem"].as_str().is_some_and(|text| text.contains("cannot erase"))
    });
}

/// Erases the last hour, in which the event of the wrong clock has arrived, and then the whole gateway.
fn erase_the_rest(site: &Site, rows: impl Fn() -> String) {
    assert_eq!(site.cli(0, &["devices", "erase", METER, "--from", "50min", "--reason", "clock", "--yes"]).0, 0);
    assert_eq!(rows(), (KEPT - 1).to_string());
    site.reserve("press-8");
    assert_eq!(site.cli(0, &["devices", "erase", "--all", "--gateway", "press-8", "--reason", "other", "--yes"]).0, 0);
    assert_eq!(rows(), (KEPT - 1).to_string());
    assert_eq!(site.cli(0, &["devices", "erase", "--all", "--gateway", "press-7", "--reason", "sold", "--yes"]).0, 0);
    assert_eq!(rows(), "0");
    let totals = &site.get(0, "/v1/audit?sink=database")["totals"];
    assert_eq!((&totals["delivered"], &totals["missing"]), (&json!(POSTED), &json!(0)));
}

fn levels_outside_the_middle() -> String {
    Readings::outside_the_middle().iter().map(i64::to_string).collect::<Vec<_>>().join("\n")
}

#[test]
#[ignore = "needs PostgreSQL"]
fn erasure_reaches_postgres_after_an_outage_and_after_a_restore() {
    let mut database = Postgres::start();
    let site = start("erase-postgres", &database.sink());
    database.sql("alter table events add check (not data ? 'poison')");
    let readings = post_all(&site);
    database.sql("create table backup as table events");
    let rows =
        |database: &Postgres| database.sql("select (select count(*) from events) + count(*) from events_rejected");

    database.crash();
    order_erasure(&site, &readings);
    database.restart();
    wait_until_done(&site);
    let levels = "select data -> 'level' from events where device like 'anna%' and data ? 'level' order by time";
    assert_eq!(database.sql(levels), levels_outside_the_middle());
    assert_eq!(database.sql("select data -> 0 -> 'v' from events where jsonb_typeof(data) = 'array'"), "20");
    assert_eq!(database.sql("select convert_from(data, 'UTF8') from events_rejected"), r#"{"poison":20}"#);
    assert_eq!(rows(&database), KEPT.to_string());

    database.sql("truncate events, events_erasures; insert into events table backup");
    database.crash();
    database.restart();
    eventually("the restored rows to be erased", || rows(&database) == KEPT.to_string());
    erase_the_rest(&site, || rows(&database));
}

#[test]
#[ignore = "needs ClickHouse"]
fn erasure_reaches_clickhouse_after_an_outage_and_after_a_restore() {
    let mut database = ClickHouse::start();
    let mut site = start("erase-clickhouse", &database.sink());
    database.sql("alter table events add constraint clean check position(data, 'poison') = 0");
    let readings = post_all(&site);
    database.sql("create table backup engine = MergeTree order by place as select * from events");
    let rows =
        |database: &ClickHouse| database.sql("select (select count() from events) + count() from events_rejected");

    database.kill9();
    order_erasure(&site, &readings);
    database.restart();
    wait_until_done(&site);
    let levels = "select JSONExtractInt(data, 'level') from events \
                  where subject like 'anna%' and JSONHas(data, 'level') order by time";
    assert_eq!(database.sql(levels), levels_outside_the_middle());
    assert_eq!(database.sql("select JSONExtractInt(data, 1, 'v') from events where startsWith(data, '[')"), "20");
    assert_eq!(database.sql("select JSONExtractInt(line, 'data', 'poison') from events_rejected"), "20");
    assert_eq!(rows(&database), KEPT.to_string());

    site.clouds[0].kill9();
    for statement in ["truncate events", "truncate events_erasures", "insert into events select * from backup"] {
        database.sql(statement);
    }
    site.clouds[0].restart();
    wait_until_done(&site);
    assert_eq!(rows(&database), KEPT.to_string());
    erase_the_rest(&site, || rows(&database));
}
