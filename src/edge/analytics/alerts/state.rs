//! All that a watcher must know after a power cut. It is saved as a whole, so its parts always fit together. `[pure]`

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::site::Switch;
use tidegate_fleet::parts::Stamp;
use tidegate_readings::rules::{Episode, Evaluator, TimeCorrection};
use tidegate_readings::series::SeriesTables;
use tidegate_storage::outbox::Positions;

/// A smaller error of the clock is not corrected, as in the outbox.
const ERROR_MS_MAX: i64 = 1500;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    pub is_local: bool,
    pub evaluator: Evaluator,
    /// The stamp of the fleet's rules.
    pub stamp: Option<Stamp>,
    /// The tables that came with the rules. Summaries use them even if there is no rule.
    pub tables: SeriesTables,
    pub switches: Vec<Switch>,
    /// The outbox to which `positions` belong.
    pub incarnation: String,
    /// The last events that the evaluator has seen.
    pub positions: Positions,
    pub timeline: Timeline,
    /// The transitions that may not be in the lane yet, oldest first.
    pub unsent: VecDeque<Episode>,
    /// The last episodes that have ended, oldest first.
    pub ended: VecDeque<Episode>,
    /// The devices that were listed or polled, so that a removal is noticed after a restart too.
    pub known_devices: BTreeSet<String>,
    /// The devices that were removed while there were no rules. The next survey reads their events, and forgets them.
    pub removed_devices: VecDeque<String>,
}

/// Turns the time since a boot into the evaluator's elapsed time, which continues across boots.
///
/// Nothing measures the time for which the machine was off, so that time is left out.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Timeline {
    boot_id: String,
    /// The elapsed time at this boot. It is fixed once the events of the previous boot have been read.
    boot_ms: Option<i64>,
    former_boot_ms: i64,
    /// The Unix time of this boot by the clock that has dated the readings, until the true time is known.
    unconfirmed_boot_ms: Option<i64>,
}

impl State {
    /// Corrects the times that a wrong clock has given in this boot, once. Returns whether the clock was wrong.
    pub fn correct_times(&mut self, true_boot_ms: i64, running_ms: i64) -> bool {
        let correction = self.timeline.correction(true_boot_ms, running_ms);
        self.timeline.unconfirmed_boot_ms = None;
        let Some(correction) = correction else { return false };
        self.evaluator.correct_times(&correction);
        for episode in self.unsent.iter_mut().chain(&mut self.ended) {
            correction.apply_to(episode);
        }
        true
    }

    /// Returns the episodes that fire, and then the warnings.
    pub fn open_episodes(&self) -> impl Iterator<Item = Episode> {
        self.evaluator.open_episodes().chain(self.evaluator.open_warnings()).map(|episode| self.marked(episode.clone()))
    }

    /// Adds what the evaluator does not know about the episode's rule.
    pub fn marked(&self, episode: Episode) -> Episode {
        let is_switch = self.switches.iter().any(|switch| switch.rule == episode.rule);
        Episode { is_local: self.is_local, is_switch, ..episode }
    }
}

impl Timeline {
    /// Continues in a new process. An empty `boot_id` counts as a reboot.
    pub fn resume(&mut self, boot_id: String) {
        if boot_id.is_empty() || boot_id != self.boot_id {
            self.former_boot_ms = self.boot_ms.take().unwrap_or(self.former_boot_ms);
            self.boot_id = boot_id;
            self.unconfirmed_boot_ms = None;
        }
    }

    /// Returns the elapsed time at `running_ms` after this boot. `latest_ms` is the latest elapsed time so far.
    pub fn in_this_boot(&mut self, running_ms: i64, latest_ms: i64) -> i64 {
        *self.boot_ms.get_or_insert(latest_ms) + running_ms
    }

    /// Returns the correction that the remembered times still lack.
    pub fn correction(&self, true_boot_ms: i64, running_ms: i64) -> Option<TimeCorrection> {
        let boot_ms = self.unconfirmed_boot_ms.filter(|boot_ms| (true_boot_ms - boot_ms).abs() > ERROR_MS_MAX)?;
        Some(TimeCorrection { shown_ms: boot_ms..=boot_ms + running_ms, shift_ms: true_boot_ms - boot_ms })
    }

    /// Returns the Unix time to show for an event of this boot, which the outbox has dated `unix_ms`.
    pub fn date(&mut self, unix_ms: i64, running_ms: i64, true_boot_ms: Option<i64>) -> i64 {
        let Some(true_ms) = true_boot_ms.map(|boot_ms| boot_ms + running_ms) else {
            self.unconfirmed_boot_ms = Some(unix_ms - running_ms);
            return unix_ms;
        };
        if (true_ms - unix_ms).abs() > ERROR_MS_MAX { true_ms } else { unix_ms }
    }

    /// Returns the elapsed time at `running_ms` after the previous boot.
    pub fn in_former_boot(&self, running_ms: i64) -> i64 {
        self.former_boot_ms + running_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elapsed_time_continues_through_a_restart_and_after_a_reboot() {
        let mut timeline = Timeline::default();
        timeline.resume("first".into());
        assert_eq!(timeline.in_this_boot(500, 0), 500);
        timeline.resume("first".into());
        assert_eq!(timeline.in_this_boot(900, 500), 900);

        timeline.resume("second".into());
        assert_eq!(timeline.in_former_boot(2000), 2000);
        assert_eq!(timeline.in_this_boot(30, 2000), 2030);
        assert_eq!(timeline.in_this_boot(70, 2030), 2070);
    }
}
