//! The format in which an [`Evaluator`] is saved. It is frozen, and the evaluator's own types are not. `[pure]`

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::episode::Episode;
use super::evaluator::{Device, Evaluator};
use super::late::{Finding, Order, Span, Upload};
use super::lateness::Pace as LatePace;
use super::limits::EndAllowance;
use super::observation::Observation;
use super::precondition::{Gate, Standing};
use super::rule::When;
use super::rule_set::RuleSet;
use super::sample::{Moment, Sample};
use super::watched_series::{Condition, DeviceLedger, Stage, WatchedSeries};
use crate::pace::{Pace, ValueKind};
use crate::series::exact_number;

/// Release 0.3.0 counted a longer pause as 20 minutes, so only a shorter one is a true gap.
const CADENCE_PAUSE_MS_MAX: i64 = 15 * 60_000;
/// The number of gaps that a cadence must span to give a pace, and the steadiness of one that repeats a state.
const CADENCE_GAPS_MIN: i64 = 10;
const CADENCE_STEADINESS_MIN: u8 = 8;

#[derive(Serialize, Deserialize)]
struct SavedEvaluator<Rules, Devices> {
    rules: Rules,
    salt: u64,
    now_ms: i64,
    devices: Devices,
}

#[derive(Serialize, Deserialize)]
struct SavedDevice {
    series: BTreeMap<String, SavedSeries>,
    ledger: SavedLedger,
}

/// The rate of a series as release 0.3.0 saved it. It is only read.
#[derive(Deserialize)]
struct SavedCadence {
    first_ms: i64,
    last_ms: i64,
    longest_pause_ms: i64,
    steadiness: u8,
}

#[derive(Serialize, Deserialize)]
struct SavedLedger {
    allowance: SavedAllowance,
}

#[derive(Serialize, Deserialize)]
struct SavedAllowance {
    full_ms: i64,
}

#[derive(Serialize, Deserialize)]
struct SavedSeries {
    last: Option<SavedSample>,
    heard: SavedMoment,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lost: Option<SavedMoment>,
    #[serde(default, skip_serializing_if = "is_default")]
    is_asleep: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pace: Pace,
    #[serde(default, skip_serializing)]
    cadence: Option<SavedCadence>,
    is_numeric: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    upload: Option<Box<SavedUpload>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    conditions: BTreeMap<String, SavedCondition>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    warnings: BTreeMap<String, Episode>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    gates: BTreeMap<String, SavedGate>,
}

#[derive(Serialize, Deserialize)]
struct SavedGate {
    standing: SavedStanding,
    resumed: Option<SavedMoment>,
    #[serde(default, skip_serializing_if = "is_default")]
    is_waiting: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    open_ms: i64,
    #[serde(default, skip_serializing_if = "is_default")]
    counted_ms: i64,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum SavedStanding {
    Holds,
    Fails,
    Unknown,
}

#[derive(Serialize, Deserialize)]
struct SavedCondition {
    when: When,
    stage: SavedStage,
    episode: Episode,
    witness: Option<SavedSample>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum SavedStage {
    Pending { held_ms: i64 },
    Firing,
    Ending { until_ms: i64, observation: Observation },
}

#[derive(Serialize, Deserialize)]
struct SavedSample {
    at: SavedMoment,
    text: String,
    #[serde(deserialize_with = "exact_number")]
    number: Option<f64>,
    is_state: bool,
    unit: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    former_unit: Option<Box<str>>,
}

#[derive(Serialize, Deserialize)]
struct SavedMoment {
    event: u64,
    index: u16,
    elapsed_ms: i64,
    stated_ms: i64,
    is_own_time: bool,
    shown_ms: i64,
}

#[derive(Serialize, Deserialize)]
struct SavedUpload {
    last: SavedMoment,
    order: SavedOrder,
    pace: Option<SavedPace>,
    longest_pause_ms: i64,
    live_ms: i64,
    findings: BTreeMap<String, SavedFinding>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum SavedOrder {
    Rising,
    Mixed,
    Ended,
}

#[derive(Serialize, Deserialize)]
struct SavedPace {
    first: SavedMoment,
    last_event: u64,
    events: u32,
}

#[derive(Serialize, Deserialize)]
struct SavedFinding {
    all: Option<SavedSpan>,
    run: Option<SavedSpan>,
    held_ms: i64,
    is_holding: bool,
    waiting_since_ms: Option<i64>,
}

#[derive(Serialize, Deserialize)]
struct SavedSpan {
    since_ms: i64,
    until_ms: i64,
    worst: SavedSample,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    lacks_precondition: bool,
}

/// Converts one device at a time, so that saving needs no second copy of all of them.
struct DeviceWriter<'e>(&'e BTreeMap<String, Device>);

impl Serialize for Evaluator {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let devices = DeviceWriter(&self.devices);
        SavedEvaluator { rules: self.rules(), salt: self.salt, now_ms: self.now_ms(), devices }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Evaluator {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let saved = SavedEvaluator::<RuleSet, BTreeMap<String, SavedDevice>>::deserialize(deserializer)?;
        Ok(Self::restore(saved.rules, saved.salt, saved.now_ms, restore_all(saved.devices)))
    }
}

impl Serialize for DeviceWriter<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, device)| (name, SavedDevice::from(device))))
    }
}

impl From<&Device> for SavedDevice {
    fn from(device: &Device) -> Self {
        let allowance = SavedAllowance { full_ms: device.ledger.allowance.full_ms };
        Self { series: save_all(&device.series), ledger: SavedLedger { allowance } }
    }
}

impl From<SavedDevice> for Device {
    fn from(saved: SavedDevice) -> Self {
        let allowance = EndAllowance { full_ms: saved.ledger.allowance.full_ms };
        Self { series: restore_all(saved.series), ledger: DeviceLedger { allowance, conditions: 0 }, wake_ms: 0 }
    }
}

impl SavedCadence {
    /// Returns the pace of a series that came at a steady rate until `heard_ms`, so that an upgrade ends no watch.
    fn pace(&self, heard_ms: i64, last: &SavedSample) -> Option<Pace> {
        let gap_ms = self.longest_pause_ms;
        let is_measurement = ValueKind::of(last.number, true).is_measurement();
        let kind = ValueKind::of(last.number, is_measurement || self.steadiness >= CADENCE_STEADINESS_MIN);
        if !(1..=CADENCE_PAUSE_MS_MAX).contains(&gap_ms) || self.last_ms - self.first_ms < CADENCE_GAPS_MIN * gap_ms {
            return None;
        }
        let mut pace = Pace::default();
        for gaps_before in (0..=CADENCE_GAPS_MIN).rev() {
            pace.record(heard_ms - gaps_before * gap_ms, kind);
        }
        Some(pace)
    }
}

impl From<&WatchedSeries> for SavedSeries {
    fn from(series: &WatchedSeries) -> Self {
        Self {
            last: series.last.clone().map(Into::into),
            heard: series.heard.into(),
            lost: series.lost.map(Into::into),
            is_asleep: series.is_asleep,
            pace: series.pace,
            cadence: None,
            is_numeric: series.is_numeric,
            upload: series.upload.as_deref().map(|upload| Box::new(upload.into())),
            conditions: save_all(&series.conditions),
            warnings: series.warnings.clone(),
            gates: save_all(&series.gates),
        }
    }
}

impl From<SavedSeries> for WatchedSeries {
    fn from(saved: SavedSeries) -> Self {
        let mut series = Self::new(saved.heard.into());
        let former = saved.cadence.as_ref().zip(saved.last.as_ref());
        let former_pace = former.and_then(|(cadence, last)| cadence.pace(series.heard.elapsed_ms, last));
        series.pace = former_pace.unwrap_or(saved.pace);
        series.lost = saved.lost.map(Into::into);
        series.is_asleep = saved.is_asleep;
        series.warnings = saved.warnings;
        series.last = saved.last.map(Into::into);
        series.is_numeric = saved.is_numeric;
        series.upload = saved.upload.map(|upload| Box::new((*upload).into()));
        series.conditions = restore_all(saved.conditions);
        series.gates = restore_all(saved.gates);
        series
    }
}

impl From<&Gate> for SavedGate {
    fn from(gate: &Gate) -> Self {
        let standing = match gate.standing {
            Standing::Holds => SavedStanding::Holds,
            Standing::Fails => SavedStanding::Fails,
            Standing::Unknown => SavedStanding::Unknown,
        };
        Self {
            standing,
            resumed: gate.resumed.map(Into::into),
            is_waiting: gate.is_waiting,
            open_ms: gate.open_ms,
            counted_ms: gate.counted_ms,
        }
    }
}

impl From<SavedGate> for Gate {
    fn from(gate: SavedGate) -> Self {
        let standing = match gate.standing {
            SavedStanding::Holds => Standing::Holds,
            SavedStanding::Fails => Standing::Fails,
            SavedStanding::Unknown => Standing::Unknown,
        };
        Self {
            standing,
            resumed: gate.resumed.map(Into::into),
            is_waiting: gate.is_waiting,
            open_ms: gate.open_ms,
            counted_ms: gate.counted_ms,
        }
    }
}

impl From<&Condition> for SavedCondition {
    fn from(condition: &Condition) -> Self {
        let Condition { when, stage, episode, witness } = condition.clone();
        let stage = match stage {
            Stage::Pending { held_ms } => SavedStage::Pending { held_ms },
            Stage::Firing => SavedStage::Firing,
            Stage::Ending { until_ms, observation } => SavedStage::Ending { until_ms, observation },
        };
        Self { when, stage, episode, witness: witness.map(Into::into) }
    }
}

impl From<SavedCondition> for Condition {
    fn from(SavedCondition { when, stage, episode, witness }: SavedCondition) -> Self {
        let stage = match stage {
            SavedStage::Pending { held_ms } => Stage::Pending { held_ms },
            SavedStage::Firing => Stage::Firing,
            SavedStage::Ending { until_ms, observation } => Stage::Ending { until_ms, observation },
        };
        Self { when, stage, episode, witness: witness.map(Into::into) }
    }
}

impl From<Sample> for SavedSample {
    fn from(Sample { at, text, number, is_state, unit, former_unit }: Sample) -> Self {
        Self { at: at.into(), text, number, is_state, unit, former_unit }
    }
}

impl From<SavedSample> for Sample {
    fn from(SavedSample { at, text, number, is_state, unit, former_unit }: SavedSample) -> Self {
        Self { at: at.into(), text, number, is_state, unit, former_unit }
    }
}

impl From<Moment> for SavedMoment {
    fn from(Moment { event, index, elapsed_ms, stated_ms, is_own_time, shown_ms }: Moment) -> Self {
        Self { event, index, elapsed_ms, stated_ms, is_own_time, shown_ms }
    }
}

impl From<SavedMoment> for Moment {
    fn from(SavedMoment { event, index, elapsed_ms, stated_ms, is_own_time, shown_ms }: SavedMoment) -> Self {
        Self { event, index, elapsed_ms, stated_ms, is_own_time, shown_ms }
    }
}

impl From<&Upload> for SavedUpload {
    fn from(upload: &Upload) -> Self {
        let Upload { last, order, pace, longest_pause_ms, live_ms, findings } = upload.clone();
        let order = match order {
            Order::Rising => SavedOrder::Rising,
            Order::Mixed => SavedOrder::Mixed,
            Order::Ended => SavedOrder::Ended,
        };
        let pace =
            pace.map(|LatePace { first, last_event, events }| SavedPace { first: first.into(), last_event, events });
        Self { last: last.into(), order, pace, longest_pause_ms, live_ms, findings: save_all(&findings) }
    }
}

impl From<&Finding> for SavedFinding {
    fn from(finding: &Finding) -> Self {
        let Finding { all, run, held_ms, is_holding, waiting_since_ms } = finding.clone();
        let convert = |Span { since_ms, until_ms, worst, lacks_precondition }| SavedSpan {
            since_ms,
            until_ms,
            worst: worst.into(),
            lacks_precondition,
        };
        Self { all: all.map(convert), run: run.map(convert), held_ms, is_holding, waiting_since_ms }
    }
}

impl From<SavedUpload> for Upload {
    fn from(upload: SavedUpload) -> Self {
        let SavedUpload { last, order, pace, longest_pause_ms, live_ms, findings } = upload;
        let order = match order {
            SavedOrder::Rising => Order::Rising,
            SavedOrder::Mixed => Order::Mixed,
            SavedOrder::Ended => Order::Ended,
        };
        let pace =
            pace.map(|SavedPace { first, last_event, events }| LatePace { first: first.into(), last_event, events });
        Self { last: last.into(), order, pace, longest_pause_ms, live_ms, findings: restore_all(findings) }
    }
}

impl From<SavedFinding> for Finding {
    fn from(finding: SavedFinding) -> Self {
        let SavedFinding { all, run, held_ms, is_holding, waiting_since_ms } = finding;
        let convert = |SavedSpan { since_ms, until_ms, worst, lacks_precondition }| Span {
            since_ms,
            until_ms,
            worst: worst.into(),
            lacks_precondition,
        };
        Self { all: all.map(convert), run: run.map(convert), held_ms, is_holding, waiting_since_ms }
    }
}

fn save_all<'v, Value, Saved: From<&'v Value>>(values: &'v BTreeMap<String, Value>) -> BTreeMap<String, Saved> {
    values.iter().map(|(name, value)| (name.clone(), value.into())).collect()
}

fn restore_all<Saved, Value: From<Saved>>(saved: BTreeMap<String, Saved>) -> BTreeMap<String, Value> {
    saved.into_iter().map(|(name, saved)| (name, saved.into())).collect()
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
