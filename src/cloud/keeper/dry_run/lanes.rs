//! Reads the stored events of several lanes side by side, about in the order in which they reached their gateways.
//!
//! Each lane keeps its own order. The next frame is always that of the lane whose frame begins earliest.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::PathBuf;

use crate::history::part::Part;
use crate::store::stored::{Frames, StoredEvent};

pub struct MergedLanes(Vec<Lane>);

#[derive(Default)]
struct Lane {
    /// The parts that have not been opened yet.
    parts: VecDeque<Part>,
    frames: Option<Frames>,
    /// When the open part's file was last written, in Unix milliseconds.
    written_ms: i64,
    /// The lines of the next frame.
    lines: Vec<u8>,
    /// The arrival of that frame's first event. `None` at the end of the lane.
    next_ms: Option<i64>,
}

impl MergedLanes {
    /// The `parts` of each lane must be in order.
    pub fn new(parts: Vec<Part>) -> io::Result<Self> {
        let mut lanes: BTreeMap<PathBuf, Lane> = BTreeMap::new();
        for part in parts {
            lanes.entry(part.file.dir.clone()).or_default().parts.push_back(part);
        }
        lanes.values_mut().try_for_each(Lane::read_frame)?;
        Ok(Self(lanes.into_values().collect()))
    }

    /// Passes each line of the next frame to `visit`. Returns `false` if no frame was left.
    pub fn visit_next_frame(&mut self, visit: impl FnMut(&[u8])) -> io::Result<bool> {
        let unfinished = self.0.iter_mut().filter(|lane| lane.next_ms.is_some());
        let Some(lane) = unfinished.min_by_key(|lane| lane.next_ms) else { return Ok(false) };
        lines_of(&lane.lines).for_each(visit);
        lane.read_frame()?;
        Ok(true)
    }
}

impl Lane {
    fn read_frame(&mut self) -> io::Result<()> {
        self.lines.clear();
        self.next_ms = None;
        while !self.append_frame()? {
            let Some(part) = self.parts.pop_front() else { return Ok(()) };
            self.written_ms = part.file.written_ms;
            self.frames = match part.file.frames(part.start, part.end) {
                Ok(frames) => Some(frames),
                // Retention has deleted the file in the meantime.
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                Err(error) => return Err(error),
            };
        }
        let first = lines_of(&self.lines).next().and_then(StoredEvent::parse);
        let first_ms = first.map_or(i64::MIN, |(event, time)| event.arrival(time).unix_ms());
        // A time from the future must not hold back its lane.
        self.next_ms = Some(first_ms.min(self.written_ms));
        Ok(())
    }

    /// Returns `false` at the end of the open part.
    fn append_frame(&mut self) -> io::Result<bool> {
        let Some(frames) = &mut self.frames else { return Ok(false) };
        frames.next(|line| {
            self.lines.extend_from_slice(line);
            Ok(())
        })
    }
}

fn lines_of(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut start = 0;
    memchr::memchr_iter(b'\n', bytes).map(move |end| &bytes[std::mem::replace(&mut start, end + 1)..end])
}
