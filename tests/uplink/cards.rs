//! Tests a gateway on the card that it really gets: one with a bad sector, or a small one.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::gateway::Gateway;
use crate::support::server::Server;
use crate::support::web;
use tidegate_common::sys::files;
use tidegate_storage::testing::{FaultyDisk, Mount};

const PATIENCE: Duration = Duration::from_secs(90);
const EVENTS: u64 = 100;
const MIB: u64 = 1 << 20;

fn post(gateway: &Gateway, text: &str) {
    web::post(format!("{}/v1/devices/sensor-1/events", gateway.url())).send_json(json!({ "text": text })).unwrap();
}

/// Starts a gateway whose data directory is `root`.
fn start_on(root: &Path) -> Gateway {
    let builder = Gateway::builder();
    symlink(root, builder.dir().join("data")).unwrap();
    builder.start()
}

/// Returns a stopped server, and a gateway that has a backlog for it on `disk`.
fn with_backlog(disk: &FaultyDisk) -> (Server, Gateway) {
    let mut server = Server::init();
    let builder = Gateway::builder();
    // Only the outbox is on the disk, so that the gateway can still connect when the disk is gone.
    fs::create_dir(builder.dir().join("data")).unwrap();
    symlink(disk.root(), builder.dir().join("data/outbox")).unwrap();
    let mut gateway = builder.name("press-7").join(&server.join_token(&[])).start();
    gateway.wait_joined();
    server.stop();
    (0..EVENTS).for_each(|n| post(&gateway, &format!("{n:01000}")));
    (server, gateway)
}

fn spoil_middle_of_backlog(disk: &mut FaultyDisk, gateway: &Gateway) {
    disk.spoil(&gateway.data_dir().join("outbox/telemetry/00000000000000000001/db"), 50_000);
}

/// Waits until the audit accounts for every event, and checks that only those of one page are lost.
fn assert_one_page_is_lost(server: &mut Server, gateway: &mut Gateway) {
    let count = |audit: &Value, what: &str| audit["totals"][what].as_u64().unwrap_or(0);
    gateway.wait_drained(PATIENCE);
    let audit =
        server.wait_until("/v1/audit", |audit| count(audit, "delivered") + count(audit, "reported_lost") == EVENTS);
    assert!((1..=5).contains(&count(&audit, "reported_lost")) && count(&audit, "missing") == 0, "{audit:#}");
}

#[test]
#[ignore = "needs root, mounts, FUSE and QEMU"]
fn lane_goes_on_after_a_bad_sector_and_waits_for_a_disk_that_is_gone() {
    let mut disk = FaultyDisk::new();
    let (mut server, mut gateway) = with_backlog(&disk);
    // A new process has no events in memory.
    gateway.stop();
    gateway.start_again();
    disk.unplug();
    server.restart();
    gateway.wait_for("to fail a read", PATIENCE, |gateway| gateway.log().contains("cannot read back stored events"));
    assert_eq!(gateway.backlog(), Some(EVENTS));
    spoil_middle_of_backlog(&mut disk, &gateway);
    assert_one_page_is_lost(&mut server, &mut gateway);
}

#[test]
#[ignore = "needs root, mounts, FUSE and QEMU"]
fn bad_sector_in_the_active_segment_costs_only_its_events_at_a_start() {
    let mut disk = FaultyDisk::new();
    let (mut server, mut gateway) = with_backlog(&disk);
    gateway.kill9();
    spoil_middle_of_backlog(&mut disk, &gateway);
    gateway.start_again();
    server.restart();
    assert_one_page_is_lost(&mut server, &mut gateway);
}

/// Returns what the gateway and `tidegate doctor` call nearly full.
fn warnings(gateway: &Gateway) -> String {
    let text = format!("{:#}\n{}", gateway.status()["problems"], gateway.cli(&["doctor"]).1);
    text.lines().filter(|line| line.contains("nearly full")).collect::<Vec<_>>().join("\n")
}

/// Lets another program's file take all but `free` bytes of the disk.
fn leave_free(disk: &Mount, free: u64) {
    let filler = disk.path().join("filler");
    files::allocate(&filler, files::free_bytes(disk.path()).unwrap() - free).unwrap();
}

#[test]
#[ignore = "needs mounts"]
fn small_disk_is_nearly_full_only_when_it_is() {
    for size in [400_000_000, 80 * MIB] {
        let disk = Mount::tmpfs(size);
        let gateway = start_on(disk.path());
        post(&gateway, "one");
        assert_eq!(warnings(&gateway), "", "{size} bytes");
        assert!(gateway.metric("tidegate_outbox_room_ratio") > 0.9, "{size} bytes");
        leave_free(&disk, 22 * MIB);
        let said = warnings(&gateway);
        assert!(said.contains("The disk is nearly full") && said.contains("data is nearly full: "), "{said}");
        post(&gateway, "the warning comes before the first rejection");
        fs::remove_file(disk.path().join("filler")).unwrap();
        assert_eq!(warnings(&gateway), "", "{size} bytes");
    }
}

#[test]
#[ignore = "needs mounts"]
fn outbox_that_fills_a_small_disk_warns_before_it_loses_events() {
    let disk = Mount::tmpfs(48 * MIB);
    let gateway = start_on(disk.path());
    let text = "x".repeat(200_000);
    let mut events = 0;
    while !gateway.status()["problems"].to_string().contains("nearly full") {
        post(&gateway, &text);
        events += 1;
    }
    assert!(events > 75, "the warning came after {events} events");
    assert_eq!(gateway.backlog(), Some(events));
}
