//! Tests that the catalog and the fleet's topics survive a fault in any one file, and that a loss is reported.

use super::*;
use tidegate_storage::testing::{FaultyDisk, Mount};

const MESSAGES: u64 = 12;

#[derive(Clone, Copy, Debug)]
enum Fault {
    FirstBit,
    MiddleBit,
    CutEnd,
    Deletion,
}

impl Fault {
    const ALL: [Self; 4] = [Self::FirstBit, Self::MiddleBit, Self::CutEnd, Self::Deletion];

    fn hit(self, path: &Path) {
        let mut bytes = fs::read(path).unwrap();
        let middle = bytes.iter().rposition(|byte| *byte != 0).unwrap() / 2;
        match self {
            Self::FirstBit => bytes[0] ^= 1,
            Self::MiddleBit => bytes[middle] ^= 1,
            Self::CutEnd => bytes.truncate(middle),
            Self::Deletion => return fs::remove_file(path).unwrap(),
        }
        fs::write(path, bytes).unwrap();
    }
}

/// Starts a broker with messages in `topic`, the first of which the subscription `main` has acknowledged.
fn start_filled(dir: &Path, topic: &str) -> Server {
    let server = Server::start(dir, MIB);
    server.configure(-1, -1);
    let mut client = server.connect(topic);
    let consumer = client.subscribe("main");
    let producer = client.open_producer("p").unwrap().0;
    let ids = client.publish(producer, 0..MESSAGES);
    client.acknowledge(consumer, &ids[..1], true);
    server
}

fn first_file(dir: &Path, folder: &str) -> PathBuf {
    fs::read_dir(dir.join("broker").join(folder)).unwrap().map(|file| file.unwrap().path()).min().unwrap()
}

fn publish_one_more(server: &Server) {
    let mut client = server.connect(FLEET_TOPIC);
    let producer = client.open_producer("later").unwrap().0;
    client.publish(producer, MESSAGES..MESSAGES + 1);
}

/// Starts the broker, checks its messages and its cursor, heals it, and stops it.
fn assert_whole(dir: &Path, messages: u64) {
    let server = Server::start(dir, MIB);
    let mut client = server.connect(FLEET_TOPIC);
    assert_eq!(client.open_producer("p").unwrap().1, Some(MESSAGES - 1));
    assert_eq!(server.stored(FLEET_TOPIC), Vec::from_iter(0..messages));
    let consumer = client.subscribe("main");
    assert_eq!(client.consume(consumer)[0].0, 1);
    server.check_files();
    server.stop();
}

#[test]
fn fleet_topic_and_catalog_survive_a_fault_in_any_file() {
    for (suffix, other_suffix) in [("", "-copy"), ("-copy", "")] {
        for fault in Fault::ALL {
            println!("{fault:?} in segments{suffix} and catalog{suffix}");
            let dir = tempfile::tempdir().unwrap();
            let dir = dir.path();
            start_filled(dir, FLEET_TOPIC).stop();
            let segment = first_file(dir, &format!("segments{suffix}"));
            let intact = fs::read(&segment).unwrap();
            fault.hit(&segment);
            fault.hit(&first_file(dir, &format!("catalog{suffix}")));
            assert_whole(dir, MESSAGES);
            assert!(fs::read(&segment).unwrap() == intact);
            let listed = damage_in(dir);
            assert!(!listed.is_empty() && listed.iter().all(|damage| damage.is_healed), "{listed:?}");

            fs::remove_dir_all(dir.join(format!("broker/catalog{other_suffix}"))).unwrap();
            assert_whole(dir, MESSAGES);
        }
    }
}

#[test]
fn running_broker_heals_its_open_files() {
    for fault in Fault::ALL {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let server = start_filled(dir, FLEET_TOPIC);
        server.check_files();
        assert_eq!(damage_in(dir), []);
        fault.hit(&first_file(dir, "segments"));
        fault.hit(&first_file(dir, "catalog"));
        publish_one_more(&server);
        server.check_files();
        assert_eq!(damage_in(dir).iter().filter(|damage| damage.is_healed).count(), 2, "{fault:?}");
        server.stop();
        for folder in ["broker/segments-copy", "broker/catalog-copy"] {
            fs::remove_dir_all(dir.join(folder)).unwrap();
        }
        assert_whole(dir, MESSAGES + 1);
    }
}

#[test]
fn crash_between_the_two_writes_is_no_damage() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let server = start_filled(dir, FLEET_TOPIC);
    let [file, copy] = ["segments", "segments-copy"].map(|folder| first_file(dir, folder));
    let before = fs::read(&copy).unwrap();
    publish_one_more(&server);
    server.stop();
    let mut without_marker = fs::read(&file).unwrap();
    without_marker.truncate(without_marker.len() - crate::log::record::HEAD_BYTES);
    fs::write(&file, &without_marker).unwrap();
    fs::write(&copy, before).unwrap();
    assert_whole(dir, MESSAGES + 1);
    assert!(fs::read(&copy).unwrap() == without_marker);
    assert_eq!(damage_in(dir), []);
}

#[test]
fn entry_that_no_file_has_is_reported_once_it_is_read() {
    for (topic, folders) in [("t", &["segments"][..]), (FLEET_TOPIC, &["segments", "segments-copy"][..])] {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        start_filled(dir, topic).stop();
        for folder in folders {
            Fault::MiddleBit.hit(&first_file(dir, folder));
        }
        let server = Server::start(dir, MIB);
        assert_eq!(server.stored(topic).len() as u64, MESSAGES - 1);
        wait_until("the loss is listed", || !damage_in(dir).is_empty());
        let damage = damage_in(dir).remove(0);
        assert!(!damage.is_healed && damage.text.contains("lost 1 of the entries"), "{damage:?}");
        server.stop();
    }
}

#[test]
fn lost_entry_of_a_lane_is_not_called_healed() {
    assert_loss_is_reported(tidegate_pulsar::names::TELEMETRY, "replays lack them");
}

#[test]
fn lost_report_is_not_called_healed() {
    assert_loss_is_reported(tidegate_pulsar::names::REPORTS, "a command or its answer may be lost");
}

fn assert_loss_is_reported(namespace: &str, effect: &str) {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let namespace = format!("public/{namespace}");
    let server = Server::start(dir, MIB);
    server.admin("PUT", &format!("namespaces/{namespace}"), "{}");
    server.admin("PUT", &format!("persistent/{namespace}/lane/partitions"), "1");
    server.stop();
    start_filled(dir, &format!("{namespace}/lane-partition-0")).stop();
    Fault::MiddleBit.hit(&first_file(dir, "segments"));
    let server = Server::start(dir, MIB);
    server.check_files();
    let damage = damage_in(dir).remove(0);
    assert!(!damage.is_healed && damage.text.contains(effect), "{damage:?}");
    server.stop();
}

#[test]
#[ignore = "needs root and mounts"]
fn full_disk_delays_healing_but_not_reading() {
    let mount = Mount::tmpfs(4 * MIB);
    let dir = mount.path();
    start_filled(dir, FLEET_TOPIC).stop();
    let segment = first_file(dir, "segments");
    Fault::MiddleBit.hit(&segment);
    assert!(fs::write(dir.join("hog"), vec![1; 4 << 20]).is_err());
    let server = Server::start(dir, MIB);
    assert_eq!(server.stored(FLEET_TOPIC), Vec::from_iter(0..MESSAGES));
    server.check_files();
    assert!(!damage_in(&segment)[0].is_healed);
    fs::remove_file(dir.join("hog")).unwrap();
    server.check_files();
    assert!(damage_in(&segment)[0].is_healed);
    server.stop();
}

#[test]
#[ignore = "needs root, mounts, FUSE and QEMU"]
fn bad_sector_in_a_fleet_topic_costs_nothing() {
    let mut disk = FaultyDisk::new();
    let dir = disk.root();
    start_filled(&dir, FLEET_TOPIC).stop();
    let segment = first_file(&dir, "segments");
    disk.spoil(&segment, 8192);
    assert_whole(&dir, MESSAGES);
    assert!(fs::read(segment).unwrap() == fs::read(first_file(&dir, "segments-copy")).unwrap());
}

#[test]
#[ignore = "needs root, mounts, FUSE and QEMU"]
fn unlistable_directory_of_segments_costs_a_fleet_topic_nothing() {
    for folder in ["broker/segments", "broker/segments-copy"] {
        let mut disk = FaultyDisk::new();
        let dir = disk.root();
        start_filled(&dir, FLEET_TOPIC).stop();
        disk.spoil(&dir.join(folder), 0);
        disk.remount();
        assert_whole(&dir, MESSAGES);
        assert_eq!(damage_in(&dir).iter().all(|damage| damage.is_healed), folder.ends_with("copy"));
    }
}

#[test]
#[ignore = "needs root, mounts, FUSE and QEMU"]
fn unlistable_segments_are_reported_and_later_messages_arrive() {
    let mut disk = FaultyDisk::new();
    let dir = disk.root();
    start_filled(&dir, "t").stop();
    disk.spoil(&dir.join("broker/segments"), 0);
    disk.remount();
    let server = Server::start(&dir, MIB);
    assert!(damage_in(&dir).iter().any(|damage| !damage.is_healed && damage.text.contains("could not list")));
    let mut client = server.connect("t");
    let producer = client.open_producer("p").unwrap().0;
    let id = client.publish(producer, 0..1)[0];
    assert!(id.0 > MESSAGES, "a lost message may have had the ID {id:?}");
    let consumer = client.subscribe("main");
    assert_eq!(client.consume(consumer), [(0, id)]);
    server.stop();
}
