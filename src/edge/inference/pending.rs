//! Collects the scores of submitted events, writes them into the events and creates alarms.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::{OptionFuture, join_all};

use super::failure::Failure;
use super::meters::RoleMeter;
use super::runs::Ran;
use super::scorer::Scorer;
use super::verdict::{self, Score};
use super::worker::{Answer, Outcome, Worker};
use tidegate_common::event::Event;

/// Events that were submitted for scoring. [`PendingEvents::finish`] returns them with their scores.
#[must_use = "dropping this value discards the events"]
pub struct Pending {
    events: Vec<Event>,
    parts: Vec<Part>,
    node: String,
    event_bytes_max: u64,
}

/// Events after scoring, ready to be stored.
pub struct Scored {
    /// All submitted events in their original order, whether scored or not.
    pub events: Vec<Event>,
    /// Additional events for scores above `alarm_above`.
    pub alarms: Vec<Alarm>,
}

/// An alarm event that the caller must store.
pub struct Alarm {
    pub event: Event,
    scorer: Arc<Scorer>,
}

impl Alarm {
    /// Counts and logs that the outbox did not store this alarm.
    pub fn is_lost(&self, reason: &str) {
        self.scorer.meter.both.alarms_lost.inc();
        tracing::debug!(model = self.scorer.config.model, reason, "cannot store an alarm event in the outbox");
    }
}

/// The submitted events that belong to one scorer.
struct Part {
    scorer: Arc<Scorer>,
    begun: Instant,
    active: Option<Asked>,
    shadow: Option<Asked>,
    /// Indexes of this scorer's events in the submitted batch.
    all: Vec<usize>,
}

/// A scoring request sent to one model version.
struct Asked {
    version: u64,
    /// Indexes of the requested events in the submitted batch.
    at: Vec<usize>,
    answer: Result<Answer, Failure>,
}

/// Scoring results from one model version.
struct Said {
    version: u64,
    /// Time that the events waited for this version, in microseconds.
    held_us: u64,
    /// Event indexes with their outcomes, sorted by index.
    outcomes: Vec<(usize, Outcome)>,
}

impl Said {
    fn of(this: Option<&Self>, at: usize) -> Option<Ran> {
        let this = this?;
        let found = this.outcomes.binary_search_by_key(&at, |(at, _)| *at).ok()?;
        let (version, held_us) = (this.version, this.held_us);
        this.outcomes.get(found).map(|(_, outcome)| Ran { version, outcome: *outcome, held_us })
    }
}

impl Asked {
    fn ask(worker: &Arc<Worker>, at: Vec<usize>, events: &[Event], begun: Instant, deadline: Instant) -> Self {
        let data = at.iter().filter_map(|at| events.get(*at)).map(|event| event.data.clone()).collect();
        Self { version: worker.version, answer: worker.ask(data, begun, deadline), at }
    }

    async fn said(self, scorer: &Scorer, meter: &RoleMeter, begun: Instant) -> Said {
        let outcomes = match self.answer {
            Err(why) => vec![Err(why); self.at.len()],
            Ok(answer) => {
                let (outcomes, rests) = answer.outcomes().await;
                meter.seconds.observe(begun.elapsed().as_secs_f64());
                if rests {
                    let (model, version) = (&scorer.config.model, self.version);
                    tracing::warn!(
                        model,
                        version,
                        "the model exceeds latency_max; skipping it temporarily"
                    );
                }
                outcomes
            }
        };
        let held_us = u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX);
        Said { version: self.version, held_us, outcomes: self.at.into_iter().zip(outcomes).collect() }
    }
}

impl Pending {
    pub(super) fn begin(events: Vec<Event>, scorers: &[Arc<Scorer>], node: &str, event_bytes_max: u64) -> Self {
        let begun = Instant::now();
        let mut parts: Vec<Part> = Vec::new();
        for (at, event) in events.iter().enumerate() {
            let Some(scorer) = scorers.iter().find(|scorer| scorer.takes(&event.ty)) else { continue };
            match parts.iter_mut().find(|part| Arc::ptr_eq(&part.scorer, scorer)) {
                Some(part) => part.all.push(at),
                None => parts.push(Part { scorer: scorer.clone(), begun, active: None, shadow: None, all: vec![at] }),
            }
        }
        for part in &mut parts {
            part.ask(&events);
        }
        Self { events, parts, node: node.to_owned(), event_bytes_max }
    }

    /// Waits for the scores, at most until `latency_max`, and returns the annotated events and any alarms.
    pub async fn finish(self) -> Scored {
        let Self { mut events, parts, node, event_bytes_max } = self;
        let said = join_all(parts.into_iter().map(Part::said)).await;
        let mut alarms = Vec::new();
        for (part, active, shadow) in said {
            for at in part.all {
                let Some(event) = events.get_mut(at) else { continue };
                let scores = (Said::of(active.as_ref(), at), Said::of(shadow.as_ref(), at));
                alarms.extend(mark(&part.scorer, event, scores, (&node, event_bytes_max)));
            }
        }
        Scored { events, alarms }
    }
}

/// The rest of a [`ScorerBatch`] after its results have arrived.
struct Rest {
    scorer: Arc<Scorer>,
    all: Vec<usize>,
}

impl Part {
    fn ask(&mut self, events: &[Event]) {
        let deadline = self.begun + self.scorer.config.latency_max;
        if let Some(worker) = self.scorer.active() {
            self.active = Some(Asked::ask(&worker, self.all.clone(), events, self.begun, deadline));
        }
        let chosen = |at: &usize| Some((*at, self.scorer.shadow_for(events.get(*at)?)?));
        let (at, workers): (Vec<usize>, Vec<_>) = self.all.iter().filter_map(chosen).unzip();
        if let Some(worker) = workers.last() {
            self.shadow = Some(Asked::ask(worker, at, events, self.begun, deadline));
        }
    }

    async fn said(self) -> (Rest, Option<Said>, Option<Said>) {
        let Self { scorer, begun, active, shadow, all } = self;
        let meter = &scorer.meter;
        let active: OptionFuture<_> = active.map(|asked| asked.said(&scorer, &meter.active, begun)).into();
        let shadow: OptionFuture<_> = shadow.map(|asked| asked.said(&scorer, &meter.shadow, begun)).into();
        let (active, shadow) = tokio::join!(active, shadow);
        (Rest { scorer, all }, active, shadow)
    }
}

type Both = (Option<Ran>, Option<Ran>);

/// Writes the scores into `event` and updates the metrics. Returns an alarm if the active score exceeds `alarm_above`.
fn mark(
    scorer: &Arc<Scorer>,
    event: &mut Event,
    (active, shadow): Both,
    (node, bytes_max): (&str, u64),
) -> Option<Alarm> {
    let (config, meter) = (&scorer.config, &scorer.meter);
    verdict::strip(event);
    let score = |version, score| Score { model: &config.model, version, score };
    let counted = |said: Option<Ran>, role: &RoleMeter| match said.map(|ran| (ran.version, ran.outcome)) {
        Some((version, Ok(number))) => {
            role.scored.inc();
            Some(score(version, number))
        }
        Some((_, Err(why))) => {
            role.unscored(why, 1);
            None
        }
        None => None,
    };
    #[allow(clippy::cast_possible_truncation)] // compare as `f32`, so that a score of 0.8 does not exceed a threshold of 0.8
    let above = config.alarm_above.map(|above| above as f32);
    scorer.count(active, shadow, above);
    let no_model = Ran { version: 0, outcome: Err(Failure::NoModel), held_us: 0 };
    let active = counted(active.or(Some(no_model)), &meter.active);
    let shadow = counted(shadow, &meter.shadow);
    if (active.is_some() || shadow.is_some()) && !verdict::write(event, active, shadow, bytes_max) {
        meter.active.unscored(Failure::NoRoom, 1);
    }
    let is_above = |score: Score<'_>| above.is_some_and(|above| score.score > above);
    if let (Some(active), Some(shadow)) = (active, shadow) {
        meter.both.compared.inc();
        meter.both.disagreements.inc_by(u64::from(is_above(active) != is_above(shadow)));
    }
    let (score, above) = (active.filter(|score| is_above(*score))?, config.alarm_above?);
    meter.both.alarms.inc();
    Some(Alarm { event: verdict::alarm(node, &config.alarm_type, event, score, above), scorer: scorer.clone() })
}
