//! Tests that the outbox holds no memory for old events.

use std::assert_matches;

use super::*;
use crate::outbox::lane::{ReadSource, TAIL_BLOCKS_MAX};
use crate::outbox::segment::PreparedSegment;
use tidegate_common::sys::tasks;

#[tokio::test]
async fn only_the_newest_lone_events_stay_in_memory() {
    let (_dir, config) = config(&["a"]);
    let outbox = open(&config);
    let writer = outbox.writer("a").unwrap();
    for _ in 0..=TAIL_BLOCKS_MAX {
        writer.append(vec![ours("1")]).await.unwrap();
    }
    assert_matches!(writer.lane.state().find(1, 1), ReadSource::Segment(..));
    assert_matches!(writer.lane.state().find(2, 1), ReadSource::Memory(_));
}

#[test]
fn closed_segment_frees_its_write_buffer() {
    let child = child_process("outbox::tests::memory::segment_closing_child_process", "").output().unwrap();
    assert!(String::from_utf8_lossy(&child.stdout).contains("1 passed"), "{child:?}");
}

#[test]
#[ignore = "runs in its own process, because it measures the memory"]
fn segment_closing_child_process() {
    const SEGMENTS: usize = 30;
    crate::tune_allocator();
    let sizes_kib = [(); SEGMENTS].map(|()| {
        fill_and_close_segment();
        anonymous_kib()
    });
    // Single steps may have other causes. If buffers stay, nine segments in ten add theirs.
    let steps = sizes_kib.windows(2).filter(|pair| pair[1] > pair[0] + 300).count();
    assert!(steps < SEGMENTS * 2 / 3, "{sizes_kib:?}");
}

/// Creates a segment on this thread, and fills most of its write buffer on another, as a lane does.
fn fill_and_close_segment() {
    let dir = tempfile::tempdir().unwrap();
    let prepared = PreparedSegment::create(&dir.path().join(segment::SPARE), false).unwrap();
    let mut active = prepared.activate(dir.path(), 1, false).unwrap();
    let fill = move || {
        for first in 1..=36 {
            let group = block::Group { tag: 1, run: RunId(1), first, len: 1, accepted_ms: 0 };
            let blocks = block::pack(&group, Codec::default().sealer(), std::iter::once(&[1; 13_000][..]));
            active.insert(&blocks[0]).unwrap();
            active.flush(SEGMENT_BYTES_MAX).unwrap();
        }
    };
    tasks::thread("committer", fill).unwrap().join().unwrap();
}

fn anonymous_kib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("RssAnon:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}
