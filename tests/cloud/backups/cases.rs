//! One test for each way in which operators copy and restore directories.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::oracle::{Expectation, Fates, judge};
use super::site::AuditedSite;
use super::{binary, require, wait_until};
use crate::support::gateway::Gateway;
use crate::support::process::run;

const DUPLICATE: &str = "two machines use this ID (they lack distinct hardware IDs; set gateway.hardware_id)";

/// Starts a site whose gateway has delivered 50 events.
fn site_with_50_events() -> AuditedSite {
    let mut site = AuditedSite::start();
    site.add_machine("press", None);
    site.post(0, 50);
    site.wait_complete();
    site
}

fn copy_stopped_gateway(site: &mut AuditedSite) -> PathBuf {
    site.gateways[0].stop();
    let copy = site.copy_gateway(0);
    site.gateways[0].start_again();
    copy
}

/// Waits until the gateway's row in `tidegate gateways list` ends with `state`. Makes the gateways report every few
/// seconds.
#[track_caller]
fn wait_state(site: &AuditedSite, state: &str) {
    let mut reconnected = Instant::now();
    wait_until(|| {
        if reconnected.elapsed() > Duration::from_secs(3) {
            site.reconnect_all();
            reconnected = Instant::now();
        }
        let row = site.gateway_row("press")?;
        require(row.trim_end().ends_with(state), || row)
    });
}

#[test]
fn restored_gateway_delivers_every_new_event() {
    let mut site = site_with_50_events();
    let backup = copy_stopped_gateway(&mut site);
    site.post(0, 200);
    site.wait_complete();
    site.gateways[0].restore(&backup);
    site.post(0, 250);
    site.wait_complete();
    assert!(!site.gateway_row("press").unwrap().contains("duplicate identity"));
}

#[test]
fn gateway_restored_from_a_snapshot_delivers_every_new_event() {
    let mut site = site_with_50_events();
    let snapshot = site.copy_gateway(0);
    site.post(0, 20);
    site.wait_complete();
    site.gateways[0].restore(&snapshot);
    site.post(0, 30);
    site.wait_complete();
}

#[test]
fn gateway_loses_no_event_when_backup_is_restored_over_newer_files() {
    let mut site = site_with_50_events();
    let backup = site.copy_gateway(0);
    site.post(0, 20);
    site.gateways[0].stop();
    site.gateways[0].start_again();
    site.post(0, 20);
    site.wait_complete();
    site.gateways[0].restore_over(&backup);
    site.post(0, 60);
    site.wait_complete();
}

#[test]
fn cloned_gateways_deliver_every_event_across_restarts() {
    let mut site = site_with_50_events();
    let image = copy_stopped_gateway(&mut site);
    site.post(0, 100);
    site.wait_complete();
    site.add_machine("press", Some(&image));
    site.post(1, 150);
    site.gateways[0].stop();
    site.gateways[0].start_again();
    site.post(0, 10);
    site.wait_complete();
    site.gateways.iter_mut().for_each(|gateway| gateway.stop());
    site.gateways.iter_mut().for_each(|gateway| gateway.start_again());
    site.post(0, 10);
    site.post(1, 10);
    site.wait_complete();
    wait_state(&site, DUPLICATE);
}

#[test]
fn duplicate_identity_shows_only_while_both_clones_run() {
    let mut site = site_with_50_events();
    let image = copy_stopped_gateway(&mut site);
    site.gateways[0].restore(&image);
    wait_state(&site, " ok");
    site.add_machine("press", Some(&image));
    wait_state(&site, DUPLICATE);

    // A gateway reports that it stops only while it is connected, and the last reconnect may not have finished.
    let is_up = |gateway: &Gateway| gateway.process.metric("tidegate_control_connected") > 0.0;
    let wait_connected = |site: &AuditedSite| {
        wait_until(|| require(site.gateways.iter().all(is_up), || "a control link is down".to_owned()))
    };
    let wait_single = |site: &AuditedSite| {
        wait_until(|| site.gateway_row("press").and_then(|row| require(!row.contains(DUPLICATE), || row)))
    };
    wait_connected(&site);
    site.gateways.iter_mut().for_each(|gateway| gateway.stop());
    wait_single(&site);
    site.gateways.iter_mut().for_each(|gateway| gateway.start_again());
    wait_state(&site, DUPLICATE);

    wait_connected(&site);
    site.gateways[0].stop();
    wait_single(&site);
    wait_until(|| site.gateway_row("press").and_then(|row| require(row.trim_end().ends_with(" ok"), || row)));
}

#[test]
fn cloned_gateway_delivers_while_original_stays_connected() {
    let mut site = site_with_50_events();
    let image = site.copy_gateway(0);
    site.add_machine("press", Some(&image));
    site.post(1, 20);
    site.post(0, 20);
    site.wait_complete();
    wait_until(|| site.gateway_row("press").and_then(|row| require(row.contains(DUPLICATE), || row)));
}

#[test]
fn renamed_clone_delivers_waiting_events_under_original_name() {
    let mut site = site_with_50_events();
    site.cut_link(0);
    site.post(0, 20);
    let image = copy_stopped_gateway(&mut site);
    site.add_machine("lathe", Some(&image));
    site.post(1, 30);
    site.wait_complete();
    site.open_link(0);
    site.post(0, 10);
    site.wait_complete();
    for gateway in ["press", "lathe"] {
        wait_until(|| site.gateway_row(gateway).and_then(|row| require(row.trim_end().ends_with(" ok"), || row)));
    }
}

#[test]
fn backup_restored_over_renamed_clone_stores_no_event_twice() {
    let mut site = site_with_50_events();
    let backup = copy_stopped_gateway(&mut site);
    // The backup does not know the run of these events, but their segment outlasts the restore.
    site.post(0, 20);
    site.wait_complete();
    let image = site.copy_gateway(0);
    site.add_machine("lathe", Some(&image));
    site.gateways[1].restore_over(&backup);
    site.post(1, 10);
    site.wait_complete();
}

/// Backs up the server at 50 events, and returns when 200 more are stored.
fn server_backup_before_200_events() -> (AuditedSite, PathBuf, PathBuf) {
    let mut site = site_with_50_events();
    let (sink, broker) = (site.copy_sink(), site.copy_broker());
    site.post(0, 200);
    site.wait_complete();
    (site, broker, sink)
}

#[test]
fn running_gateway_resends_events_lost_by_restoring_server_backup() {
    let (mut site, broker, sink) = server_backup_before_200_events();
    site.restore_server(Some(&broker), Some(&sink));
    site.wait_complete();
}

#[test]
fn restarted_gateway_resends_events_lost_by_restoring_server_backup() {
    let (mut site, broker, sink) = server_backup_before_200_events();
    site.gateways[0].stop();
    site.restore_server(Some(&broker), Some(&sink));
    site.gateways[0].start_again();
    site.wait_complete();
}

#[test]
fn broker_redelivers_events_to_restored_sink() {
    let (mut site, _, sink) = server_backup_before_200_events();
    site.gateways[0].stop();
    site.restore_server(None, Some(&sink));
    site.wait_complete();
}

#[test]
fn audit_reports_events_lost_in_server_restore_once_gateway_reconnects() {
    let (mut site, broker, sink) = server_backup_before_200_events();
    site.gateways[0].stop();
    remove_segments(&site.gateways[0].data_dir());
    site.restore_server(Some(&broker), Some(&sink));
    site.gateways[0].start_again();
    let expected = Expectation { stored: (0..50).collect(), reported: (0..250).collect(), ..Expectation::default() };
    let fates = wait_until(|| judge(&site.acknowledged, &expected, &site.snapshot()?));
    assert_eq!(fates, Fates { stored: 50, missing: 200, ..Fates::default() });
    let (code, out, err) = run(binary(), &["audit", "--config", site.clouds[0].config()]);
    assert_ne!(code, 0, "{out}{err}");
}

/// Deletes the segments of a drained outbox, as its maintenance does in time.
fn remove_segments(data: &Path) {
    let files = fs::read_dir(data.join("outbox/telemetry")).unwrap().map(|file| file.unwrap().path());
    let segments: Vec<PathBuf> = files.filter(|path| path.is_dir()).collect();
    assert!(!segments.is_empty());
    segments.iter().for_each(|segment| fs::remove_dir_all(segment).unwrap());
}

#[test]
fn running_cloud_receives_gateway_status_reports_after_broker_is_restored() {
    let mut site = site_with_50_events();
    let backup = site.copy_broker();
    // Each start of the broker begins new ledgers, so the cloud's position gets far ahead of the backup.
    for name in ["a", "b", "c"] {
        site.broker.stop();
        site.broker.restart();
        let gateway = site.add_machine(name, None);
        wait_until(|| site.gateway_row(name));
        site.gateways[gateway].stop();
    }
    site.restore_server(Some(&backup), None);
    site.add_machine("lathe", None);
    wait_until(|| {
        let gateways = site.clouds[0].get("/v1/gateways").unwrap_or_default();
        let items = gateways["items"].as_array().into_iter().flatten();
        let names: Vec<&Value> = items.map(|item| &item["gateway"]).collect();
        require(names == ["lathe", "press"], || format!("the fleet is {names:?}"))
    });
    site.post(0, 10);
    site.wait_complete();
}
