//! Tests events that are stored compressed, encrypted or both.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::*;

/// How an outbox encodes its events.
#[derive(Clone, Copy)]
pub struct Sealing {
    pub compress: bool,
    pub encrypt: bool,
}

/// Returns a configuration with the given compression and encryption settings, and a fresh key if needed.
pub fn sealed(Sealing { compress, encrypt }: Sealing) -> (tempfile::TempDir, EdgeConfig) {
    let (dir, mut config) = config(&["a"]);
    config.outbox.compress = compress;
    if encrypt {
        let file = dir.path().join("outbox.key");
        add_key(&file).unwrap();
        config.outbox.key_file = Some(file);
    }
    (dir, config)
}

/// Returns a realistic sensor reading with pseudorandom values.
fn reading(n: u64) -> Event {
    let mut dice = Seeded(n);
    dice.below(2);
    let (temperature, pressure, current) = (dice.below(1000), dice.below(100_000), dice.below(10_000));
    let json = format!(
        r#"{{"n":{n},"temperature":{}.{temperature:03},"pressure":{pressure},"current":{current},"state":"running"}}"#,
        20 + n % 3
    );
    Event { subject: Some(format!("press-{}", n % 7)), ..ours(json) }
}

fn files_below(dir: &Path) -> Vec<Vec<u8>> {
    listing(dir).into_iter().filter(|(path, _)| path.is_file()).map(|(path, _)| fs::read(path).unwrap()).collect()
}

#[tokio::test]
async fn encrypted_events_round_trip_with_no_plaintext_on_disk() {
    for (compress, encrypt) in [(true, false), (false, true), (true, true)] {
        let (dir, config) = sealed(Sealing { compress, encrypt });
        let outbox = open(&config);
        let writer = outbox.writer("a").unwrap();
        let mut expected = Vec::new();
        for first in (0..4_000_u64).step_by(40) {
            let mut events: Vec<Event> = (first..first + 40).map(reading).collect();
            if first % 400 == 0 {
                events.push(ours(vec![7; 100_000]));
            }
            expected.extend(events.iter().map(|event| event.data.clone()));
            writer.append(events).await.unwrap();
        }
        outbox
            .reader("a")
            .unwrap()
            .dead_letter_writer()
            .put(stored(&outbox, 1).await, "too large".into())
            .await
            .unwrap();
        let status = outbox.status().remove(0);
        let ratio = status.backlog_bytes as f64 / status.disk_bytes as f64;
        assert!(if compress { ratio > 4.0 } else { ratio > 0.9 }, "{ratio}");
        let read = read_all(&mut outbox.reader("a").unwrap(), 1).await;
        assert!(read.iter().map(|(_, data)| data).eq(&expected[1..]), "{compress} {encrypt}");
        outbox.close().await;
        drop(outbox);
        drop(writer);
        let found =
            |text: &[u8]| files_below(dir.path()).iter().any(|file| file.windows(text.len()).any(|w| w == text));
        assert_eq!(found(b"running"), !encrypt, "{compress} {encrypt}");
        assert!(!encrypt || !found(b"press-"));
        let read = read_all(&mut open(&config).reader("a").unwrap(), 1).await;
        assert!(read.iter().map(|(_, data)| data).eq(&expected[1..]), "after a restart: {compress} {encrypt}");
    }
}

async fn stored(outbox: &Outbox, seq: Seq) -> StoredEvent {
    outbox.reader("a").unwrap().read(seq, 1).await.unwrap().remove(0)
}

/// Data written with earlier settings stays readable. A key can be removed once no undelivered event needs it.
#[tokio::test]
async fn outbox_stays_readable_across_codec_and_key_changes() {
    let (dir, plain) = config(&["a"]);
    let file = dir.path().join("outbox.key");
    let mut encrypted = plain.clone();
    encrypted.outbox.key_file = Some(file.clone());
    let mut compressed = plain.clone();
    compressed.outbox.compress = true;
    let mut last = 0;
    let append = async |config: &EdgeConfig| {
        let outbox = open(config);
        let last = outbox.writer("a").unwrap().append((0..50).map(reading).collect()).await.unwrap().last;
        assert_eq!(read_all(&mut outbox.reader("a").unwrap(), 1).await.len() as u64, last);
        last
    };
    for config in [&plain, &compressed, &plain, &encrypted, &encrypted] {
        if config.outbox.key_file.is_some() {
            add_key(&file).unwrap();
        }
        last = append(config).await;
    }
    assert_eq!(last, 250);
    // Without the older key, or without any key, the outbox refuses to open instead of discarding events.
    let text = fs::read_to_string(&file).unwrap();
    let newest: String = text.lines().take(2).map(|line| format!("{line}\n")).collect();
    fs::write(&file, newest).unwrap();
    for config in [&encrypted, &plain] {
        let error = Outbox::open(config, &Clock::system(), &Metrics::default()).err().unwrap();
        assert!(error.0.contains("put that key back into the file"), "{error}");
    }
    fs::write(&file, &text).unwrap();
    let outbox = open(&encrypted);
    outbox.reader("a").unwrap().confirm(last);
    outbox.close().await;
    drop(outbox);
    fs::remove_file(&file).unwrap();
    assert_eq!(open(&plain).status()[0].backlog_events, 0, "all that needed them is delivered");
}

/// Replaces all keys with a new one.
fn replace_key(config: &EdgeConfig) {
    let file = config.outbox.key_file.as_deref().unwrap();
    fs::remove_file(file).unwrap();
    add_key(file).unwrap();
}

#[tokio::test]
async fn outbox_key_is_required_while_a_dead_letter_uses_it() {
    let (_dir, config) = sealed(Sealing { compress: false, encrypt: true });
    let outbox = open(&config);
    outbox.writer("a").unwrap().append(vec![ours("x")]).await.unwrap();
    outbox.reader("a").unwrap().dead_letter_writer().put(stored(&outbox, 1).await, "too large".into()).await.unwrap();
    outbox.close().await;
    drop(outbox);
    replace_key(&config);
    let error = Outbox::open(&config, &Clock::system(), &Metrics::default()).err().unwrap();
    assert!(error.0.contains("a/1") && error.0.contains("put that key back into the file"), "{error}");
    let letters = dead_letters::DeadLetterDir::of(&config.gateway.data_dir, Codec::default());
    letters.list().unwrap().iter().for_each(|letter| letters.remove(letter).unwrap());
    assert_eq!(open(&config).status()[0].backlog_events, 0);
}

/// Delivered events are kept for a failover, but cannot be resent without their key.
#[tokio::test]
async fn outbox_redelivery_skips_confirmed_events_whose_encryption_key_is_gone() {
    let (_dir, config) = sealed(Sealing { compress: false, encrypt: true });
    let outbox = open(&config);
    outbox.writer("a").unwrap().append(vec![sample("1"), sample("2")]).await.unwrap();
    outbox.reader("a").unwrap().confirm(2);
    outbox.close().await;
    drop(outbox);
    assert_eq!(stores(&config, "a").len(), 1, "it is kept, to tell repetitions");
    replace_key(&config);
    let outbox = open(&config);
    outbox.writer("a").unwrap().append(vec![ours("new")]).await.unwrap();
    let mut reader = outbox.reader("a").unwrap();
    reader.retain_confirmed(Duration::from_secs(60));
    reader.rewind();
    let begin = reader.read_start();
    assert_eq!(read_all(&mut reader, begin).await, [(3, "new".into())]);
}

/// An attacker who can write to the disk and fix the checksum still cannot alter an event. Only that block is lost.
#[tokio::test]
async fn forged_encrypted_block_loses_only_its_own_events() {
    let (_dir, config) = sealed(Sealing { compress: false, encrypt: true });
    let outbox = open(&config);
    for n in 0..300 {
        outbox.writer("a").unwrap().append(vec![Event { data: vec![7; 1000].into(), ..reading(n) }]).await.unwrap();
    }
    drop(outbox);
    let tag = metadata::Identity::open(&config.gateway.data_dir.join(DIR)).unwrap().tag("a");
    let path = stores(&config, "a")[0].join(block_index::FILE);
    let bytes = fs::read(&path).unwrap();
    let mut at = 0;
    let (at, head) = loop {
        match block::find(&bytes, at, tag) {
            block::BlockSearch::Block(place, head) if head.first == 70 => break (place, head),
            block::BlockSearch::Block(place, head) => at = place + head.total(),
            block::BlockSearch::More(_) => panic!("event 70 is not there"),
        }
    };
    let mut forged = bytes[at..at + head.total()].to_vec();
    *forged.last_mut().unwrap() ^= 1;
    let crc = crc32fast::hash(&forged[8..]);
    forged[4..8].copy_from_slice(&crc.to_le_bytes());
    OpenOptions::new().write(true).open(&path).unwrap().write_all_at(&forged, at as u64).unwrap();
    let outbox = open(&config);
    let read = read_all(&mut outbox.reader("a").unwrap(), 1).await;
    assert!(read.iter().map(|(seq, _)| *seq).eq((1..=300).filter(|seq| *seq != 70)));
    assert_eq!(outbox.status()[0].lost, [(LossReason::Damaged, 1)]);
}

#[tokio::test]
async fn thinning_works_on_compressed_blocks() {
    let (_dir, mut config) = sealed(Sealing { compress: true, encrypt: true });
    config.outbox.max_bytes = 6 << 20;
    config.lanes[0].on_full = OnFull::Thin;
    let outbox = open(&config);
    let writer = outbox.writer("a").unwrap();
    let mut last = 0;
    while outbox.status()[0].lost.is_empty() || last % 5_000 != 0 {
        last = writer.append((last..last + 500).map(reading).collect()).await.unwrap().last;
        assert!(last < 1_000_000, "6 MiB cannot hold them all");
    }
    let read = read_all(&mut outbox.reader("a").unwrap(), 1).await;
    let status = outbox.status().remove(0);
    let lost: u64 = status.lost.iter().map(|(_, events)| events).sum();
    assert_eq!((read.len() as u64 + lost, status.backlog_events), (last, read.len() as u64), "{:?}", status.lost);
    assert!(status.lost.iter().all(|(reason, _)| *reason == LossReason::Thinned), "{:?}", status.lost);
    assert!(read.iter().all(|(seq, data)| *data == reading(seq - 1).data));
    assert!(read.first().is_some_and(|(seq, _)| *seq < 10), "the oldest are still there, in part");
}
