//! A gateway restarts as often as on a site with daily power cuts.

use super::site::AuditedSite;
use super::{require, wait_until};
use crate::support::size;

/// Accepts an event and kills the gateway, `count` times.
fn restart_often(site: &mut AuditedSite, count: u64) {
    for _ in 0..count {
        site.post(0, 1);
        site.gateways[0].kill_and_restart();
    }
}

/// Waits until the cloud has a report of the running gateway with an empty backlog, and then for an exact audit.
#[track_caller]
fn wait_exact(site: &mut AuditedSite, restarts: u64) {
    site.gateways[0].wait_drained(super::PATIENCE);
    site.reconnect_all();
    wait_until(|| {
        let gateway = site.get(0, "/v1/gateways/press");
        require(gateway["health"]["restarts"] == restarts && gateway["lanes"][0]["events"] == 0, || gateway.to_string())
    });
    // The audit applies the queued reports before it commits this event.
    site.post(0, 1);
    site.wait_complete();
    assert_eq!(site.get(0, "/v1/audit")["totals"]["unchecked"], 0);
}

#[test]
fn audit_stays_exact_through_many_gateway_restarts() {
    // Even the smaller size is beyond the 32 runs that a report and the audit keep in detail.
    let restarts = size(40, 2000);
    let mut site = AuditedSite::start();
    site.add_machine("press", None);
    site.post(0, 5);
    site.wait_complete();
    site.cut_link(0);
    site.post(0, 20);
    let image = site.copy_gateway(0);
    site.open_link(0);

    let online = restarts / 10;
    restart_often(&mut site, online);
    wait_exact(&mut site, online);
    site.cut_link(0);
    restart_often(&mut site, restarts - online);
    site.open_link(0);
    wait_exact(&mut site, restarts);

    site.clouds[0].kill9();
    site.clouds[0].restart();
    site.wait_ready(0);
    wait_exact(&mut site, restarts);

    site.gateways[0].restore(&image);
    wait_exact(&mut site, 1);
    let totals = site.get(0, "/v1/audit")["totals"].take();
    assert!(totals["duplicates_removed"].as_u64() >= Some(20), "the image's events were not sent again: {totals}");
}
