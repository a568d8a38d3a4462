//! Tests that dead letters leave their lane, either permanently or until they are retried.

use super::*;
use tidegate_config::edge::Standby;

async fn stored(reader: &mut OutboxReader, seq: Seq) -> StoredEvent {
    reader.read(seq, 1).await.unwrap().remove(0)
}

fn sequences(events: &[(Seq, Bytes)]) -> Vec<Seq> {
    events.iter().map(|e| e.0).collect()
}

/// Time is paused, because each `read_all` waits in vain for the last event.
#[tokio::test(start_paused = true)]
async fn dead_lettered_event_is_not_read_again_after_crash() {
    let (_dir, config) = config(&["a"]);
    let outbox = open(&config);
    outbox.writer("a").unwrap().append((0..6).map(|_| ours("x")).collect()).await.unwrap();
    let mut reader = outbox.reader("a").unwrap();
    let (second, fourth, last) =
        (stored(&mut reader, 2).await, stored(&mut reader, 4).await, stored(&mut reader, 6).await);
    reader.dead_letter_writer().put(second, "too large".to_owned()).await.unwrap();
    reader.dead_letter_writer().put(last, "too large".to_owned()).await.unwrap();
    // The process stops after writing this dead letter and before updating the loss log.
    outbox.0.context.dead_letters.put("a", &fourth, "too large", 0).unwrap();
    assert_eq!(sequences(&read_all(&mut reader, 1).await), [1, 3, 4, 5]);
    drop(outbox);
    drop(reader);
    for _ in 0..2 {
        let outbox = open(&config);
        let mut reader = outbox.reader("a").unwrap();
        assert_eq!(sequences(&read_all(&mut reader, 1).await), [1, 3, 5]);
        let status = &outbox.status()[0];
        assert_eq!((status.dead_letters, status.backlog_events), (3, 3));
        assert_eq!(status.lost, [(LossReason::DeadLetter, 3)]);
    }
    // Dropped letters do not come back either.
    let letters = dead_letters::DeadLetterDir::of(&config.gateway.data_dir, Codec::default());
    letters.list().unwrap().iter().for_each(|letter| letters.remove(letter).unwrap());
    let outbox = open(&config);
    let mut reader = outbox.reader("a").unwrap();
    assert_eq!(sequences(&read_all(&mut reader, 1).await), [1, 3, 5]);
    reader.confirm(5);
    assert_eq!((reader.first_unconfirmed(), outbox.status()[0].dead_letters), (7, 0));
}

#[tokio::test]
async fn resent_dead_letter_becomes_new_event_at_end_of_lane() {
    let (_dir, config) = config(&["a"]);
    let outbox = open(&config);
    // The sender chose the ID, so a plain resend would be deduplicated instead of stored.
    let event = Event { data: "x".into(), ..sample("named") };
    outbox.writer("a").unwrap().append(vec![event, ours("y")]).await.unwrap();
    let mut reader = outbox.reader("a").unwrap();
    let first = stored(&mut reader, 1).await;
    outbox.0.context.dead_letters.put("gone", &first, "its lane is no more", 0).unwrap();
    reader.dead_letter_writer().put(first, "too large".to_owned()).await.unwrap();
    let letters = dead_letters::DeadLetterDir::of(&config.gateway.data_dir, Codec::default());
    outbox.resend_marked().await.unwrap();
    assert_eq!(outbox.status()[0].last, 2, "nothing was marked");
    letters
        .list()
        .unwrap()
        .iter()
        .for_each(|letter| drop(letters.mark(letter, dead_letters::RetryMark::Requested).unwrap()));
    outbox.resend_marked().await.unwrap();
    assert_eq!(read_all(&mut reader, 1).await, [(2, "y".into()), (3, "x".into())]);
    let left = letters.list().unwrap();
    assert_eq!((left.len(), left[0].id(), left[0].mark), (1, "gone/1".to_owned(), dead_letters::RetryMark::None));
    // The retry mark stays if the lane currently accepts no events.
    reader.dead_letter_writer().put(stored(&mut reader, 2).await, "too large".to_owned()).await.unwrap();
    let letter = letters.list().unwrap().pop().unwrap();
    let marked = letters.mark(&letter, dead_letters::RetryMark::Requested).unwrap();
    outbox.close().await;
    assert!(outbox.resend_marked().await.is_err());
    assert!(letters.list().unwrap().contains(&marked));
}

/// This is the redelivery to a standby cluster after a failover.
#[tokio::test]
async fn redelivery_rereads_confirmed_events_but_not_dead_letters() {
    let (_dir, config) = config(&["a"]);
    let outbox = open(&config);
    outbox.writer("a").unwrap().append((0..6).map(|_| ours("x")).collect()).await.unwrap();
    let mut reader = outbox.reader("a").unwrap();
    reader.rewind();
    assert_eq!(reader.read_start(), 1);
    let third = stored(&mut reader, 3).await;
    reader.dead_letter_writer().put(third, "too large".to_owned()).await.unwrap();
    reader.confirm(5);
    reader.rewind();
    assert_eq!(reader.read_start(), 6, "nothing is kept unless somebody wants it");
    reader.retain_confirmed(Duration::from_secs(60));
    reader.rewind();
    assert_eq!(reader.read_start(), 1);
    let begin = reader.read_start();
    assert_eq!(sequences(&read_all(&mut reader, begin).await), [1, 2, 4, 5, 6]);
    reader.confirm(2);
    assert_eq!((reader.read_start(), outbox.status()[0].confirmed), (1, 5), "a link that breaks begins again");
    reader.confirm(6);
    assert_eq!(reader.read_start(), 7);
}

/// A failed cluster may lose its last confirmed events, and the gateway may restart before the failover.
#[tokio::test]
async fn recently_confirmed_events_survive_restart_when_standby_is_configured() {
    let (_dir, mut config) = config(&["a"]);
    config.outbox.keep_delivered = Duration::ZERO;
    config.uplink.standby = vec![Standby { cluster: "west".to_owned(), url: "pulsar://west".to_owned() }];
    // Each start begins a segment, and the newest is kept in any case.
    for last in [3, 6] {
        let outbox = open(&config);
        outbox.writer("a").unwrap().append(vec![ours("x"); 3]).await.unwrap();
        outbox.reader("a").unwrap().confirm(last);
        outbox.close().await;
    }
    // Maintenance runs at least once before the outbox closes.
    open(&config).close().await;
    let outbox = open(&config);
    let mut reader = outbox.reader("a").unwrap();
    reader.rewind();
    let begin = reader.read_start();
    assert_eq!(sequences(&read_all(&mut reader, begin).await), [1, 2, 3, 4, 5, 6]);
    drop(outbox);
    drop(reader);
    config.uplink.standby.clear();
    open(&config).close().await;
    assert_eq!(stores(&config, "a").len(), 1, "nobody else needs the older segment");
}
