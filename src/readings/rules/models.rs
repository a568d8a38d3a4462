//! Names the series behind a model's alarm, and finds the devices whose scores mislead. `[pure]`

use serde::{Deserialize, Serialize};

use super::episode::Episode;
use super::evaluator::{Device, Evaluator};
use super::observation::{Observation, ObservedSeries, UNUSUAL_SERIES_MAX, quantity};
use super::rule_set::RuleSet;
use super::unjudged::expiry;
use super::watched_series::WatchedSeries;
use crate::pace::OVERDUE_AFTER_MS_MIN;
use crate::series::{ALARM_PREFIX, Definition, EventView, SCORE_PREFIX, SET_CLOCK_MS_MIN, SeriesKey};
use tidegate_common::event::pattern::matches;
use tidegate_common::sys::text::{escape, shorten};

/// A model whose alarms have not paused for this long no longer fits its device. A repair takes less time.
const MISFIT_AFTER_MS: i64 = 7 * 86_400_000;
/// Longer names are shortened, so that a notification has room for the remedy.
const SHOWN_BYTES_MAX: usize = 56;

/// A series that has caused an alarm, as the field `unusual` of the alarm's data has it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UnusualSeries {
    pub series: String,
    /// Its last number, as it was sent.
    pub value: Option<f64>,
}

/// One `[[inference]]` table of a gateway. The first one that matches a device scores it.
#[derive(Clone, Debug)]
pub struct ScoringModel {
    pub name: String,
    /// A pattern for the names of its devices.
    pub device: String,
    /// The series of its inputs. It is empty while no version is active.
    pub series: Vec<String>,
    /// Whether it was trained for inputs without a value.
    pub takes_gaps: bool,
}

/// A device that a model scores, and of whose faults it can still not tell. Scores that stop raise a rule's warning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModelFlaw<'e> {
    pub model: &'e str,
    pub device: &'e str,
    pub kind: ModelFlawKind<'e>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelFlawKind<'e> {
    /// This input has no value, so the scores use its earlier ones.
    NoValue(&'e str),
    /// One alert has lasted for [`MISFIT_AFTER_MS`], and hides each new fault.
    Misfit,
}

#[derive(Deserialize)]
struct AlarmData {
    unusual: Vec<UnusualSeries>,
}

impl ModelFlaw<'_> {
    /// Returns the flaws of `models`, which are in the order of their tables.
    pub fn find<'e>(evaluator: &'e Evaluator, models: &'e [ScoringModel]) -> Vec<ModelFlaw<'e>> {
        let mut flaws = Vec::new();
        for (name, device) in &evaluator.devices {
            if let Some(model) = models.iter().find(|model| matches(&model.device, name))
                && let Some(kind) = find_kind(evaluator.rules(), name, device, model)
            {
                flaws.push(ModelFlaw { model: &model.name, device: name, kind });
            }
        }
        flaws
    }

    /// Returns a sentence that stays the same while the flaw lasts.
    pub fn summary(&self) -> String {
        let verb = if self.kind == ModelFlawKind::Misfit { "fits" } else { "watches" };
        format!("Model {} no longer {verb} {}", self.model, shown(self.device))
    }

    /// Returns the cause and the remedy.
    pub fn detail(&self) -> String {
        match self.kind {
            ModelFlawKind::NoValue(series) => {
                format!("{} has no value; check its probe and its name, or train the model without it", shown(series))
            }
            ModelFlawKind::Misfit => {
                "it has raised alarms for a week, which hides new faults; repair the device, or train the model again"
                    .to_owned()
            }
        }
    }
}

/// Adds the series that `alarm` names to the episodes that it has just raised: those of `device`, and the `new` ones.
pub(super) fn name_unusual_series(alarm: &EventView<'_>, rules: &RuleSet, device: &mut Device, new: &mut [Episode]) {
    let Some(AlarmData { unusual }) = alarm.data.and_then(|data| serde_json::from_str(data).ok()) else { return };
    let observe = |UnusualSeries { series, value }| {
        let definition = definition(rules, alarm.device, &series);
        let stated_unit = device.series.get(&series).and_then(|known| known.last.as_ref()?.unit.as_deref());
        let unit = definition.unit.or(stated_unit).filter(|unit| !unit.is_empty()).map(str::to_owned);
        let value = value.map(|number| quantity(definition.scaled(number), None));
        ObservedSeries { series, value, unit }
    };
    let observed: Vec<ObservedSeries> = unusual.into_iter().take(UNUSUAL_SERIES_MAX).map(observe).collect();

    let Some(alarms) = device.series.get_mut(&format!("{ALARM_PREFIX}{}", alarm.model_name())) else { return };
    let open = alarms.conditions.values_mut().map(|condition| &mut condition.episode);
    for episode in open.chain(new) {
        if let Observation::Alarm { unusual, .. } = &mut episode.observation {
            unusual.clone_from(&observed);
        }
    }
}

fn find_kind<'e>(rules: &RuleSet, name: &str, device: &Device, model: &'e ScoringModel) -> Option<ModelFlawKind<'e>> {
    let scores = device.series.get(&format!("{SCORE_PREFIX}{}", model.name))?;
    for series in &model.series {
        let Some(input) = device.series.get(series) else { continue };
        let ended_ms = match input.loss(rules, &definition(rules, name, series)) {
            Some(_) if model.takes_gaps => None,
            Some(loss) => Some(loss.elapsed_ms),
            None => expiry(input, device).map(|absence| absence.from_ms),
        };
        if ended_ms.is_some_and(|ended_ms| scores.heard.elapsed_ms - ended_ms >= OVERDUE_AFTER_MS_MIN) {
            return Some(ModelFlawKind::NoValue(series));
        }
    }
    let alarms = device.series.get(&format!("{ALARM_PREFIX}{}", model.name))?;
    has_long_alert(alarms).then_some(ModelFlawKind::Misfit)
}

fn shown(name: &str) -> String {
    shorten(&escape(name), SHOWN_BYTES_MAX).into_owned()
}

fn has_long_alert(alarms: &WatchedSeries) -> bool {
    let mut starts_ms = alarms.open_episodes().map(|episode| episode.since.unix_ms());
    starts_ms.any(|since_ms| since_ms >= SET_CLOCK_MS_MIN && alarms.heard.shown_ms - since_ms >= MISFIT_AFTER_MS)
}

fn definition<'r>(rules: &'r RuleSet, device: &str, series: &str) -> Definition<'r> {
    rules.tables.definition(SeriesKey { gateway: "", device, series })
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use serde_json::{Value, json};

    use super::super::tests::{ALARM, Gateway, SCORED};
    use super::*;

    const DAY: i64 = 1440;

    /// Returns a gateway whose model has scored the pump for 200 minutes.
    fn scoring() -> Gateway {
        let mut gateway = Gateway::default();
        let tables = json!([{"series": "flow", "no_value": [-127], "scale": 0.1, "unit": "l/s"}]);
        gateway.set(&json!([{"name": "odd", "when": "alarm"}]), &tables);
        for minute in (0..200).step_by(10) {
            gateway.post_scored(minute, minute, SCORED, &json!({"flow": minute, "current": minute}));
        }
        gateway
    }

    fn post_unscored(gateway: &mut Gateway, minutes: Range<i64>, data: &Value) {
        for minute in minutes.step_by(10) {
            gateway.post_as(minute, "pump", "/devices/pump", None, data);
        }
    }

    fn flaws(gateway: &Gateway) -> Vec<String> {
        let series = vec!["current".to_owned(), "flow".to_owned()];
        let models = [ScoringModel { name: "anomaly".to_owned(), device: "*".to_owned(), series, takes_gaps: false }];
        let flaws = ModelFlaw::find(&gateway.evaluator, &models);
        flaws.iter().map(|flaw| format!("{}: {}", flaw.summary(), flaw.detail())).collect()
    }

    #[test]
    fn alert_names_the_unusual_series_after_scaling() {
        let mut gateway = scoring();
        let unusual = json!([{"series": "flow", "value": 3}, {"series": "current", "value": null}]);
        gateway.post_scored(200, 200, ALARM, &json!({"unusual": unusual}));
        let finding = "model anomaly finds flow (0.3 l/s) and current (no value) unusual, with the score 0.5348";
        assert_eq!(gateway.at(200), [format!("pump Firing 200-: {finding}")]);
        assert_eq!(gateway.evaluator.open_episodes().next().unwrap().describe(None), finding);
    }

    #[test]
    fn rule_about_alarms_warns_when_the_scores_stop() {
        let mut gateway = scoring();
        post_unscored(&mut gateway, 200..250, &json!({"flow": null, "current": 1}));
        assert_eq!(gateway.warnings_at(249), [""; 0]);
        let warning = "pump Firing 190-: score.anomaly has no value, so the rule cannot judge it";
        assert_eq!(gateway.warnings_at(250), [warning]);
        assert_eq!(flaws(&gateway), [""; 0]);
        gateway.post_scored(270, 270, SCORED, &json!({"flow": 1, "current": 1}));
        assert!(gateway.warnings_at(270)[0].starts_with("pump Resolved 190-270"));
    }

    #[test]
    fn model_that_another_has_replaced_is_not_missed() {
        let mut gateway = scoring();
        assert_eq!(gateway.warnings_at(250).len(), 1);
        for minute in (260..DAY).step_by(10) {
            gateway.post_as(minute, "pump", "/devices/pump", None, &json!({"score.better": 0.3}));
        }
        assert_eq!(gateway.warnings_at(DAY).len(), 1);
        assert_eq!(gateway.evaluator.open_warnings().count(), 0);
    }

    #[test]
    fn lost_input_is_a_flaw_while_the_scores_go_on() {
        for data in [json!({"flow_rate": 1, "current": 1}), json!({"flow": -127, "current": 1})] {
            let mut gateway = scoring();
            for minute in (200..270).step_by(10) {
                gateway.post_scored(minute, minute, SCORED, &data);
            }
            assert!(flaws(&gateway)[0].starts_with("Model anomaly no longer watches pump: flow has no value"));
        }
    }

    #[test]
    fn alert_of_a_week_means_that_the_model_no_longer_fits() {
        let mut gateway = scoring();
        for minute in (200..=200 + 7 * DAY).step_by(20) {
            assert_eq!(flaws(&gateway), [""; 0]);
            gateway.post_scored(minute, minute, SCORED, &json!({"flow": minute, "current": minute}));
            gateway.post_scored(minute, minute, ALARM, &json!({}));
        }
        assert!(flaws(&gateway)[0].starts_with("Model anomaly no longer fits pump"));
    }
}
