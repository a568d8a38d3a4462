//! The `[[inference]]` tables, which configure models that score events on the gateway.

use std::time::Duration;

use super::models::MODEL_NAME;
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::table::{key, section};
use crate::syntax::value_types::{Count, Float, Optional, Text, Time};
use tidegate_common::event::ATTRIBUTE_BYTES_MAX;
use tidegate_common::event::pattern::matches;

/// Maximum number of ML models that score events on one gateway. Each needs one thread, plus another while a second
/// version is evaluated in shadow mode.
pub const INFERENCES_MAX: usize = 8;

/// How a joined gateway gets a program that can run models.
pub const CHANGE_PROGRAM: &str = "publish the archive tidegate-edge-inference with `tidegate release publish`, and run \
                                  `tidegate release rollout VERSION --inference on`";

section! {
    /// `[[inference]]`: a model from `<data_dir>/models` that scores events before they are stored, available in builds
    /// with the "inference" feature. Scored events get the attributes `tgmodel` and `tgscore`, plus `tgshadowmodel` and
    /// `tgshadowscore` while a shadow version runs. An event that cannot be scored in time is stored without a score.
    /// The first table that matches a device applies. The model's signed manifest has its inputs.
    "inference" => Inference {
        /// Name of the model, which must be in ONNX format.
        model: String = "model".into(), key(MODEL_NAME).required().example("\"anomaly\"");
        /// The devices whose events it scores. `*` matches any characters.
        device: String = "*".into(), key(Text(256));
        /// Alarm threshold. A higher score creates an additional alarm event with the same subject. If not set, no
        /// alarms are created.
        alarm_above: Option<f64> = None, key(Optional(Float)).example("0.8");
        /// Event type of the alarms, which also determines their lane.
        alarm_type: String = "tidegate.inference.alarm".into(), key(Text(ATTRIBUTE_BYTES_MAX));
        /// Maximum time that an event waits for its score before it is stored without one.
        latency_max: Duration = Duration::from_millis(100),
            key(Time(Duration::from_millis(1), Duration::from_secs(10)));
        /// Percentage of events that are also scored by the shadow version, a model version that runs only for
        /// comparison with the active one. Events are selected by their source and ID.
        shadow_share: u8 = 100, key(Count(0_u8, 100));
    }
}

impl Inference {
    /// Returns whether this table, which is one of `all`, gets devices that the table `former` had.
    pub fn takes_devices_of(&self, former: &Self, all: &[Self]) -> bool {
        let mut earlier = all.iter().take_while(|table| *table != self);
        can_overlap(&self.device, &former.device) && !earlier.any(|table| matches(&table.device, &former.device))
    }

    /// Returns the table's line for `tidegate config check`.
    pub(super) fn describe(&self) -> String {
        format!("inference {}: scores {}", self.model, self.device)
    }
}

/// Returns whether some device matches both patterns.
fn can_overlap(one: &str, other: &str) -> bool {
    fn ends(pattern: &str) -> Option<(&str, &str)> {
        Some((pattern.split_once('*')?.0, pattern.rsplit_once('*')?.1))
    }
    let (Some((start, end)), Some((other_start, other_end))) = (ends(one), ends(other)) else {
        return matches(one, other) || matches(other, one);
    };
    let starts_agree = start.starts_with(other_start) || other_start.starts_with(start);
    starts_agree && (end.ends_with(other_end) || other_end.ends_with(end))
}

pub(crate) fn check(all: &[Inference], reader: &mut ConfigReader<'_>) {
    if reader.has_error_in::<Inference>() || all.is_empty() {
        return;
    }
    // A configuration for another machine may run on another build, so the feature matters only for this machine.
    if reader.program().lacks_inference && reader.checks_files() {
        let text = "this build of tidegate has no inference; remove the section, install the archive \
                    tidegate-edge-inference, or build with --features inference";
        reader.error(KeyPath::in_table::<Inference>(0, "model"), text);
        return;
    }
    if all.len() > INFERENCES_MAX {
        let text = format!("occurs {} times; write at most {INFERENCES_MAX}", all.len());
        reader.error(KeyPath::in_table::<Inference>(INFERENCES_MAX, "model"), text);
    }
    for (index, inference) in all.iter().enumerate() {
        if all[..index].iter().any(|earlier| earlier.model == inference.model) {
            let text = format!("{:?} is the model of an earlier [[inference]]; write it once", inference.model);
            reader.error(KeyPath::in_table::<Inference>(index, "model"), text);
        }
        if let Some(earlier) = all[..index].iter().find(|earlier| matches(&earlier.device, &inference.device)) {
            let text = format!(
                "can never match: the model {:?} takes all of its devices; move this table up, or remove it",
                earlier.model
            );
            reader.error(KeyPath::in_table::<Inference>(index, "device"), text);
        }
    }
}
