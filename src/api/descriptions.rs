//! The `[[series]]` tables, the labels of devices, the alert rules and the receivers: `/v1/descriptions`. `[pure]`

use serde::{Deserialize, Serialize};

use tidegate_config::labels::DeviceLabels;
use tidegate_config::receivers::Receiver;
use tidegate_readings::rules::Rule;
use tidegate_readings::series::SeriesTables;

/// Response of `GET /v1/descriptions`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Descriptions"))]
pub struct DescriptionsView {
    /// The number of changes so far.
    pub version: u64,
    pub series: SeriesTables,
    /// The labels of devices, by gateway and then by device.
    pub labels: DeviceLabels,
    /// The alert rules that operators have set, without the default ones.
    pub rules: Vec<Rule>,
}

/// Request of `POST /v1/descriptions`. Repeating it has no further effect.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct DescriptionsChange {
    /// The version that was read. The change is refused if there is a newer one. It is required with `series`,
    /// `rules` and `receivers`.
    pub version: Option<u64>,
    /// Replaces all tables.
    pub series: Option<SeriesTables>,
    /// Replaces all alert rules. Even if they are the same, they also replace those that a restored cloud has lost.
    pub rules: Option<Vec<Rule>>,
    /// Replaces all receivers, and requires the role admin. Each keeps the secrets that it leaves out.
    pub receivers: Option<Vec<Receiver>>,
    /// Sets these labels, by gateway and then by device. An empty value deletes a label.
    pub labels: DeviceLabels,
}

/// Response of `POST /v1/descriptions`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ChangedDescriptions {
    pub version: u64,
    /// A change of `no_value` applies exactly to the events that were stored since then, in Unix milliseconds. It is
    /// null if the tables are unchanged, or if history cannot tell.
    pub stored_from_ms: Option<i64>,
    /// The names of the receivers that were added or changed, if only in a secret.
    pub receivers: Vec<String>,
    pub warnings: Vec<String>,
}
