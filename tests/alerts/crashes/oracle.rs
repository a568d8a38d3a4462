//! Computes the episodes of a history from its readings alone, and compares them with those that a gateway reported.
//!
//! It shares no code with the gateway. It knows no timers and no saved state, only the times between readings.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// Time passes in steps of four minutes, so no duration comes near to that of a rule.
pub const STEP_MINUTES: i64 = 4;
pub const RULES: &str = r#"
[[alert]]
name = "warm"
series = "temp"
above = -15
hysteresis = 2
[[alert]]
name = "thawing"
series = "temp"
above = -15
for = "10min"
[[alert]]
name = "probe"
when = "silent"
series = "temp"
for = "18min"
"#;

/// The minutes since the start of a history, by three measures.
#[derive(Clone, Copy, Debug, Default)]
pub struct Minutes {
    pub all: i64,
    /// Without the time in which the machine was off.
    pub powered: i64,
    /// Without the time in which the gateway did not run.
    pub listening: i64,
}

#[derive(Clone, Debug)]
pub struct Reading {
    pub device: &'static str,
    /// Each number occurs once, so that it identifies its reading.
    pub temp: Option<f64>,
    pub has_own_time: bool,
    pub at: Minutes,
}

/// The summaries with which episodes ended, in order, by rule and device.
pub type Endings = BTreeMap<(String, String), Vec<String>>;

/// Returns the episodes of `readings`. Each device's last reading must be cold.
pub fn expected(readings: &[Reading]) -> Endings {
    let mut endings = Endings::new();
    for device in readings.iter().map(|reading| reading.device).collect::<BTreeSet<_>>() {
        let readings: Vec<&Reading> = readings.iter().filter(|reading| reading.device == device).collect();
        let rules = [("warm", too_warm(&readings, 0, -17.0)), ("thawing", too_warm(&readings, 10, -15.0))];
        for (rule, summaries) in rules.into_iter().chain([("probe", silent(&readings))]) {
            if !summaries.is_empty() {
                endings.insert((rule.to_owned(), device.to_owned()), summaries);
            }
        }
    }
    endings
}

/// Cuts the readings into runs from a warm one to the next that is at most `cold`.
fn too_warm(readings: &[&Reading], minutes_min: i64, cold: f64) -> Vec<String> {
    let is_warm = |reading: &Reading| reading.temp.is_some_and(|temp| temp > -15.0);
    let minutes = |pair: &[&Reading]| {
        if pair[0].has_own_time { pair[1].at.all - pair[0].at.all } else { pair[1].at.powered - pair[0].at.powered }
    };
    let mut summaries = Vec::new();
    for run in readings.split_inclusive(|reading| reading.temp.is_some_and(|temp| temp <= cold)) {
        let warm_minutes: i64 = run.windows(2).filter(|pair| is_warm(pair[0])).map(minutes).sum();
        let worst = run.iter().filter_map(|reading| reading.temp).fold(f64::MIN, f64::max);
        if worst > -15.0 && warm_minutes >= minutes_min {
            summaries.push(format!("temp is {}; the worst value was {worst}", run[run.len() - 1].temp.unwrap()));
        }
    }
    summaries
}

/// Finds the long gaps between values. A probe that is dead from the start is watched from its first reading.
fn silent(readings: &[&Reading]) -> Vec<String> {
    let mut marks = vec![readings[0]];
    marks.extend(readings[1..].iter().filter(|reading| reading.temp.is_some()));
    let gaps = marks.windows(2).filter(|pair| pair[1].at.listening - pair[0].at.listening >= 18);
    gaps.map(|pair| format!("temp is {}", pair[1].temp.unwrap())).collect()
}

/// Returns the episodes in `transitions`, and their IDs. Asserts that each starts before it ends, and that it ends.
///
/// A transition may come again after a crash, but only under the same ID.
pub fn reported(transitions: &[Value]) -> (Endings, BTreeSet<String>) {
    let mut endings = Endings::new();
    let mut started = BTreeSet::new();
    let mut ended = BTreeSet::new();
    for episode in transitions {
        let [id, rule, device] = ["id", "rule", "device"].map(|key| episode[key].as_str().unwrap().to_owned());
        assert!(episode.get("summary").is_none(), "a sentence has crossed the link: {episode}");
        if episode["state"] == "firing" {
            started.insert(id);
            continue;
        }
        assert!(episode["state"] == "resolved" && started.contains(&id), "{episode}");
        if ended.insert(id) {
            endings.entry((rule, device)).or_default().push(ending_of(episode));
        }
    }
    assert_eq!(started, ended);
    (endings, ended)
}

fn ending_of(episode: &Value) -> String {
    let ending = format!("temp is {}", episode["observation"]["value"].as_str().unwrap());
    match episode["worst"].as_f64() {
        Some(worst) => format!("{ending}; the worst value was {worst}"),
        None => ending,
    }
}
