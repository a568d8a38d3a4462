//! Tests summaries in exports and erasures.

use serde_json::{Value, json};

use super::{event, is_summary, send, table, wait_stored};
use crate::alerts::center::Center;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;

/// Like [`wait_stored`], but also waits for the commit, before which the files have events that an export lacks.
fn wait_committed(center: &mut Center, wanted: impl Fn(&[Value]) -> bool) {
    let stored = wait_stored(center, wanted).len() as u64;
    center.server.wait_until("/v1/audit", |audit| audit["totals"]["delivered"].as_u64() >= Some(stored));
}

#[test]
fn export_has_summaries_or_fetched_readings_and_erasure_covers_both() {
    let mut center = Center::start();
    let gateway = center.add_gateway("site", "", &table("15min"));
    center.run("devices series set t --scale 0.5", 0);
    let start_ms = (Clock::system().unix_ms() / HOUR_MS - 2) * HOUR_MS;
    let time = |minute: i64| Timestamp::from_unix_ms(start_ms + minute * MINUTE_MS).to_string();
    let reading = |(minute, t): (i64, i64)| event("pump-1", start_ms + minute * MINUTE_MS, &json!({ "t": t }));
    send(&gateway, &[(0, 10), (15, 2), (20, 8)].map(reading));
    wait_stored(&mut center, |events| events.iter().filter(|event| is_summary(event)).count() == 2);
    send(&gateway, &[reading((5, 40))]);
    wait_committed(&mut center, |events| events.iter().any(|event| event["data"]["corrects"].is_string()));

    // Returns the minute, the value and `summary_s` of each row, and whether the command has named the summaries.
    let export = |center: &Center, options: &str| {
        let out = center.run(&format!("export --device pump-1 {options}"), 0);
        let rows = out.lines().filter(|line| line.contains(",pump-1,")).map(|line| line.split(',').collect::<Vec<_>>());
        let mut rows: Vec<_> =
            rows.map(|fields| format!("{} {} {}", &fields[0][14..16], fields[4], fields[8])).collect();
        rows.sort();
        (rows.join("|"), out.contains("tidegate gateways fetch"))
    };
    assert_eq!(export(&center, ""), ("00 15.0 900|15 3.0 900".to_owned(), true));
    assert_eq!(export(&center, "--where $.t>5"), (String::new(), true));

    center.run(&format!("gateways fetch site --from {} --to {} --yes", time(15), time(30)), 0);
    wait_committed(&mut center, |events| events.iter().filter(|event| event["type"] == "reading").count() == 2);
    assert_eq!(export(&center, ""), ("00 15.0 900|15 1.0 |20 4.0 ".to_owned(), true));
    assert_eq!(export(&center, &format!("--from {}", time(18))), ("20 4.0 ".to_owned(), false));

    let out = center.run(&format!("devices erase pump-1 --from {} --to {} --reason test --yes", time(10), time(16)), 0);
    assert!(out.contains("the raw events that gateways keep"), "{out}");
    assert_eq!(export(&center, ""), ("20 4.0 ".to_owned(), false));
    wait_stored(&mut center, |events| !events.iter().any(is_summary));
}

#[test]
fn dry_run_shows_a_new_table_and_pushes_nothing() {
    let mut center = Center::start();
    let _gateway = center.add_gateway("site", "", "");
    let document = center.file("summary.toml", &table("15min"));
    let out = center.run(&format!("config push {document} --gateway site --dry-run"), 0);
    assert!(out.contains("+ summary.1.device") && out.contains("nothing was pushed"), "{out}");

    let out = center.run("config set log.level=debug --gateway site --dry-run", 0);
    assert!(out.contains("gateway layer: new"), "{out}");
}
