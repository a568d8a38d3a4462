//! An index of retained messages by topic name, with a resumable search by topic filter. `[pure]`

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use super::Filter;

/// Replaces `/` in the keys of the retained message map. NUL sorts first, which keeps a topic and its subtopics
/// adjacent.
const LEVEL: &str = "\0";

/// A suffix that makes a key sort right after a topic and all of its subtopics.
const AFTER: &str = "\u{1}";

/// The smallest map key that sorts after all topics starting with `$`, such as `$SYS`.
const AFTER_HIDDEN: &str = "%";

const WILDCARDS: [&str; 2] = ["+", "#"];

/// Maximum number of non-matching topics that a search steps over before it seeks in the tree.
///
/// One seek costs about as much as this many steps.
const NEAR: usize = 8;

/// An ordered map from topic names to retained values.
///
/// Keys have U+0000, which no name contains [MQTT-4.7.3-2], in place of each slash. It sorts before all other
/// characters, so `a` and its subtopics are adjacent. With slashes, `a!` would sort between `a` and `a/b`.
#[derive(Debug)]
pub struct Retained<V> {
    by_levels: BTreeMap<Box<str>, (V, usize)>,
    bytes: usize,
}

impl<V> Retained<V> {
    pub fn new() -> Self {
        Self { by_levels: BTreeMap::new(), bytes: 0 }
    }

    pub fn len(&self) -> usize {
        self.by_levels.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_levels.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Inserts a value with a size of `bytes`, and returns the previous value.
    pub fn set(&mut self, topic: &str, value: V, bytes: usize) -> Option<V> {
        let old = self.by_levels.insert(levels(topic).into(), (value, bytes));
        self.bytes += bytes;
        self.release_bytes(old)
    }

    pub fn remove(&mut self, topic: &str) -> Option<V> {
        let old = self.by_levels.remove(levels(topic).as_str());
        self.release_bytes(old)
    }

    fn release_bytes(&mut self, old: Option<(V, usize)>) -> Option<V> {
        old.map(|(value, bytes)| {
            self.bytes -= bytes;
            value
        })
    }

    /// Returns the value of a topic and its size in bytes.
    pub fn get(&self, topic: &str) -> Option<(&V, usize)> {
        self.by_levels.get(levels(topic).as_str()).map(|(value, bytes)| (value, *bytes))
    }

    /// Iterates over the values in topic order, starting after `topic` if one is given.
    ///
    /// A caller that resumes from the last topic sees each entry exactly once, as long as the entry stays in the map.
    pub fn after(&self, topic: Option<&str>) -> impl Iterator<Item = &V> {
        let topic = topic.map(levels);
        let from = topic.as_deref().map_or(Unbounded, Excluded);
        self.by_levels.range::<str, _>((from, Unbounded)).map(|(_, (value, _))| value)
    }

    /// Returns the next value whose topic matches `filter`, and advances the cursor to it.
    ///
    /// Ranges that cannot match are skipped. Each topic examined uses up one of `steps`, and `None` with steps left
    /// means that the search is finished. An entry that stays in the map is found exactly once, whatever else changes
    /// between calls.
    pub fn next<'a>(&'a self, filter: Filter<'_>, cursor: &mut Cursor, steps: &mut usize) -> Option<&'a V> {
        let pattern: Vec<&str> = filter.pattern().split('/').collect();
        let fixed = pattern.iter().take_while(|level| !WILDCARDS.contains(level)).count();
        let from = pattern[..fixed].join(LEVEL);
        let end = (fixed > 0).then(|| from.clone() + AFTER);

        let mut bound = String::new();
        let start = cursor.0.as_deref().map_or(Included(from.as_str()), Excluded);
        let mut range = self.by_levels.range::<str, _>((start, Unbounded));
        let mut next = range.next();
        let mut last = None;
        'topics: while let Some((topic, (value, _))) = next {
            if *steps == 0 || end.as_deref().is_some_and(|end| **topic >= *end) {
                break;
            }
            *steps -= 1;
            last = Some(topic);
            match step(&pattern, topic, &mut bound) {
                Step::Match => {
                    cursor.0 = Some(topic.clone());
                    return Some(value);
                }
                Step::Shorter => {}
                Step::Seek => {
                    for _ in 0..NEAR {
                        next = range.next();
                        if next.is_none_or(|(topic, _)| **topic >= *bound) {
                            continue 'topics;
                        }
                    }
                    range = self.by_levels.range::<str, _>((Included(bound.as_str()), Unbounded));
                }
            }
            next = range.next();
        }
        // Save the position even at the end: with no steps left, the caller cannot tell that the search is finished.
        if let Some(last) = last {
            cursor.0 = Some(last.clone());
        }
        None
    }
}

/// The position of a search through the retained topics. The default value is the start.
#[derive(Clone, Debug, Default)]
pub struct Cursor(Option<Box<str>>);

impl Cursor {
    /// Returns `true` if the search has already reached or passed `topic`.
    pub fn has_passed(&self, topic: &str) -> bool {
        self.0.as_deref().is_some_and(|last| levels(topic).as_str() <= last)
    }
}

enum Step {
    Match,
    /// The topic has fewer levels than the filter, so its subtopics may match.
    Shorter,
    /// The topic does not match the filter, so the search skips ahead to `bound`, the next key that might match.
    Seek,
}

fn step(pattern: &[&str], topic: &str, bound: &mut String) -> Step {
    bound.clear();
    if topic.starts_with('$') && WILDCARDS.contains(&pattern[0]) {
        bound.push_str(AFTER_HIDDEN);
        return Step::Seek;
    }
    let mut names = topic.split(LEVEL);
    for (i, &level) in pattern.iter().enumerate() {
        if level == "#" {
            return Step::Match;
        }
        let Some(name) = names.next() else { return Step::Shorter };
        let fits = level == "+" || level == name;
        if !fits && level < name {
            // No further topic under this prefix can match.
            bound.push_str(AFTER);
            return Step::Seek;
        }
        if i > 0 {
            bound.push_str(LEVEL);
        }
        bound.push_str(if fits { name } else { level });
        if !fits {
            return Step::Seek;
        }
    }
    if names.next().is_none() {
        return Step::Match;
    }
    bound.push_str(AFTER);
    Step::Seek
}

impl<V> Default for Retained<V> {
    fn default() -> Self {
        Self::new()
    }
}

fn levels(topic: &str) -> String {
    topic.replace('/', LEVEL)
}
