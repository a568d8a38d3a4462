//! Tests damaged segment files.

use super::client::content;
use super::*;
use tidegate_storage::testing::{FaultyDisk, Seeded};

const TOPIC: &str = "t";
const MESSAGES: u64 = 60;

/// Stores messages in two segments, and returns the content of all the broker's files.
fn prepare(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let server = Server::start(dir, MIB);
    server.configure(-1, -1);
    let mut client = server.connect(TOPIC);
    client.subscribe("main");
    let producer = client.open_producer("p").unwrap().0;
    (0..MESSAGES).step_by(20).for_each(|first| _ = client.publish(producer, first..first + 20));
    server.stop();
    assert_eq!(segment_files(dir).len(), 2);
    let files =
        ["broker/catalog", "broker/segments"].into_iter().flat_map(|part| fs::read_dir(dir.join(part)).unwrap());
    let paths = files.map(|file| file.unwrap().path());
    paths.map(|path| (path.strip_prefix(dir).unwrap().to_owned(), fs::read(&path).unwrap())).collect()
}

/// Starts a broker on a copy of `files` after `damage` has changed its segments. Returns the lost messages.
fn lost_after(files: &[(PathBuf, Vec<u8>)], damage: impl FnOnce(&[PathBuf])) -> Vec<u64> {
    lost_in(tempfile::tempdir().unwrap().path(), files, damage)
}

fn lost_in(dir: &Path, files: &[(PathBuf, Vec<u8>)], damage: impl FnOnce(&[PathBuf])) -> Vec<u64> {
    for (path, bytes) in files {
        let path = dir.join(path);
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, bytes)).unwrap();
    }
    damage(&segment_files(dir));
    let server = Server::start(dir, MIB);
    let mut client = server.connect(TOPIC);
    let (producer, last) = client.open_producer("p").unwrap();
    client.publish(producer, MESSAGES..MESSAGES + 1);
    let consumer = client.subscribe("main");
    let (numbers, ids): (Vec<_>, Vec<_>) = client.consume(consumer).into_iter().unzip();
    assert!(numbers.is_sorted_by(|a, b| a < b) && numbers.ends_with(&[MESSAGES]), "{numbers:?}");
    assert!(last >= numbers.iter().rev().nth(1).copied(), "a stored message could be repeated after {last:?}");
    client.acknowledge(consumer, &ids, true);
    let state = server.topic(TOPIC).map(|topic| {
        let state = topic.lock();
        state.subscriptions["main"].subscription.cursor().backlog(state.log.end)
    });
    assert_eq!(state, Some(0), "lost messages must not keep their segments forever");
    server.stop();
    (0..MESSAGES).filter(|number| !numbers.contains(number)).collect()
}

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

/// Returns the position of a message's content in a segment.
fn position(bytes: &[u8], number: u64) -> usize {
    let start = &content(number)[..16];
    bytes.windows(16).position(|window| window == start).unwrap()
}

#[test]
fn flipped_byte_in_broker_segment_loses_at_most_one_message() {
    let (files, mut random) = (prepare(tempfile::tempdir().unwrap().path()), Seeded(1));
    for segment in 0..2 {
        let flip = |at: &mut dyn FnMut(usize) -> usize| {
            let flip = |bytes: &mut Vec<u8>| {
                // Zeros that were written ahead may follow the marker.
                let at = at(bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1);
                bytes[at] ^= 0x10;
            };
            lost_after(&files, |segments| edit(&segments[segment], flip))
        };
        assert!(flip(&mut |_| 0).is_empty(), "the snapshot");
        assert!(flip(&mut |length| length - 1).is_empty(), "the marker");
        for _ in 0..4 {
            assert_eq!(flip(&mut |length| 100 + random.below(length as u64 - 200) as usize).len(), 1);
        }
    }
    // Without the marker, these would look like a commit that a power cut interrupted.
    for number in MESSAGES - 3..MESSAGES {
        let flip = |bytes: &mut Vec<u8>| {
            let at = position(bytes, number);
            bytes[at] ^= 1;
        };
        assert_eq!(lost_after(&files, |segments| edit(&segments[1], flip)), [number]);
    }
}

#[test]
fn broker_starts_with_destroyed_segment_and_keeps_other_messages() {
    let files = prepare(tempfile::tempdir().unwrap().path());
    let [first, second] = [0, 1].map(|index| lost_after(&files, |segments| edit(&segments[index], |b| b.fill(0))));
    assert!(!first.is_empty() && !second.is_empty());
    assert_eq!([&first[..], &second].concat(), Vec::from_iter(0..MESSAGES));
    assert_eq!(lost_after(&files, |segments| fs::remove_file(&segments[0]).unwrap()), first);
    assert_eq!(lost_after(&files, |segments| edit(&segments[1], Vec::clear)), second);
    let truncated = lost_after(&files, |segments| edit(&segments[0], |bytes| bytes.truncate(position(bytes, 10))));
    assert_eq!(truncated, first[10..]);
}

#[test]
#[ignore = "needs root, mounts, FUSE and QEMU"]
fn bad_sector_in_broker_segment_loses_only_its_messages() {
    let files = prepare(tempfile::tempdir().unwrap().path());
    let zeroed = lost_after(&files, |segments| edit(&segments[0], |bytes| bytes[8192..12_288].fill(0)));
    let mut disk = FaultyDisk::new();
    assert_eq!(lost_in(&disk.root(), &files, |segments| disk.spoil(&segments[0], 8192)), zeroed);
    assert!(!zeroed.is_empty());
}
