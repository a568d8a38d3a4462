//! An operator ends a gap in the audit that no event will fill.

use super::site::AuditedSite;
use super::{binary, require, wait_until};
use crate::support::lane_producer::LaneProducer;
use crate::support::process::run;

fn tidegate(site: &AuditedSite, words: &[&str]) -> (i32, String) {
    let (code, out, err) = run(binary(), &[words, &["--config", site.clouds[0].config()]].concat());
    (code, out + &err)
}

#[track_caller]
fn wait_audit(site: &AuditedSite, code: i32, text: &str) {
    wait_until(|| {
        let result = tidegate(site, &["audit"]);
        require(result.0 == code && result.1.contains(text), || format!("{result:?}"))
    });
}

#[test]
fn operator_can_clear_audit_failures_caused_by_forged_events() {
    let mut site = AuditedSite::start();
    // Tags would protect a gateway that has joined.
    let gateway = site.new_gateway("press").start();
    site.gateways.push(gateway);
    site.post(0, 5);
    site.wait_complete();
    let real = format!("press.{}.telemetry", site.gateways[0].lane()["run"].as_str().unwrap());
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut forger = LaneProducer::connect(&site.broker, "tidegate", "telemetry").await;
        // Both numbers select a partition that exists.
        forger.send_data(&real, i64::MAX as u64 - 2, "0").await;
        forger.send_data("invented-1.a.telemetry", 9, "0").await;
        forger.flush().await;
        wait_audit(&site, 1, "missing 1-8 of run a");
    });
    wait_audit(&site, 1, "missing 6-9223372036854775804 of run");

    assert_eq!(tidegate(&site, &["audit", "press", "--accept"]).0, 64, "a reason is required");
    assert_eq!(tidegate(&site, &["audit", "nobody", "--close", "--reason", "typo"]).0, 64);
    assert_eq!(tidegate(&site, &["audit", "nobody"]).0, 64);
    let accepted = tidegate(&site, &["audit", "press", "--accept", "--reason", "a forged number"]);
    assert!(accepted.0 == 0 && accepted.1.contains("9223372036854775799 missing"), "{accepted:?}");
    assert_eq!(tidegate(&site, &["audit", "press"]).0, 0);
    assert_eq!(tidegate(&site, &["audit", "invented-*", "--close", "--reason", "not ours"]).0, 0);
    wait_until(|| {
        let (_, log) = tidegate(&site, &["operators", "log"]);
        require(log.contains("a forged number") && log.contains("not ours"), || log)
    });

    site.clouds[0].kill9();
    site.clouds[0].restart();
    wait_audit(&site, 0, "1 closed stream");
}
