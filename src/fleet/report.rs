//! The signed reports that a gateway sends to the cloud about its state and its assignments. `[pure]`
//!
//! ```text
//! {"gateway":"press-7","incarnation":"…","what":{"present":{…}}}                             the report
//! {"key":"tidegate-pub-ed25519:…","sig":"…"}                                              its signature
//! ```
//! A message consists of these two lines. The gateway signs (Ed25519, RFC 8032) the DSSE pre-authentication encoding of
//! [`MEDIA_TYPE`] and the exact bytes of the first line, so the signature is not valid for any other payload type.
//! Unlike documents, reports use no DSSE envelope: they are frequent, and base64 would double their size.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::artifact::envelope::pae;
use super::artifact::model::ModelName;
use super::artifact::{PublicKey, SecretKey, Sha256Digest};
use super::assignment_number::{AssignmentNumber, is_zero};
use crate::artifact::request::AnswerPart;
use crate::health::Health;

/// The DSSE payload type under which a gateway signs its reports.
pub const MEDIA_TYPE: &str = "application/vnd.tidegate.report.v1+json";

/// Maximum size of a gateway's status report, in bytes. Reports hold only names, short texts and counters, so this is
/// ample.
pub const REPORT_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of runs, and of loss ranges, that one report has for all lanes together (at most 40 KB).
pub const RUNS_MAX: usize = 192;

/// Reason code reported to the cloud when a gateway cannot save its assigned models to disk.
///
/// It is first reported for the assignment, and after a while for each of its models.
pub const MODELS_NOT_STORED: &str = "models-not-stored";

/// The `seq` of a model's report that states no new step. It never replaces a result that a numbered report has given.
pub const UNNUMBERED: u64 = 0;

/// A gateway's report to the cloud. Unknown fields from newer releases are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayReport {
    /// The `gateway.id` of the sender.
    pub gateway: String,
    /// Random ID of the gateway's on-disk event queue. A new ID tells the cloud that the disk was lost or replaced.
    pub incarnation: String,
    /// Random ID of the sending process. It is never saved, so it differs between copies of a disk.
    #[serde(default)]
    pub process: String,
    /// Time of the report in Unix milliseconds, or `None` while the gateway's clock is not set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_ms: Option<u64>,
    /// The tidegate version that the gateway runs.
    pub software: String,
    /// The last known good configuration: the most recent one that passed its trial run.
    pub committed: RunningConfig,
    /// A new configuration that is running provisionally, until it is committed or reverted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<RunningConfig>,
    /// Sequence number of the last configuration that the gateway accepted from the cloud, even if it was later
    /// reverted. Only higher numbers are accepted.
    ///
    /// `None` if the gateway's release is too old to report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted: Option<AssignmentNumber>,
    /// The progress of the lanes, for the audit. Heartbeats and the last report carry the lanes that have changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub progress: Vec<LaneProgress>,
    pub what: ReportBody,
}

/// Identifies a configuration that a gateway runs, by sequence number and digest. The default value stands for the
/// gateway's initial local configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningConfig {
    #[serde(default, skip_serializing_if = "is_zero")]
    pub epoch: u64,
    /// The sequence number that the cloud gave this configuration, or 0 for the gateway's initial local configuration.
    pub number: u64,
    /// Digest of the pushed document, or `None` if only the local configuration applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sha256: Option<Sha256Digest>,
}

impl RunningConfig {
    pub fn assignment_number(&self) -> AssignmentNumber {
        AssignmentNumber::new(self.epoch, self.number)
    }
}

/// The second line of a report message: the gateway's public key and signature.
#[derive(Serialize, Deserialize)]
struct ReportSignature {
    key: PublicKey,
    /// The Ed25519 signature in base64.
    sig: String,
}

/// A received report whose signature has not been checked yet.
#[derive(Clone, Debug)]
pub struct UnverifiedReport<'m> {
    /// The first line of the message: the report as JSON.
    pub report: &'m [u8],
    /// The public key that the sender claims to have signed with.
    pub key: PublicKey,
    signature: Vec<u8>,
}

impl<'m> UnverifiedReport<'m> {
    /// Splits a message into report and signature. Returns `None` if the signature line is missing or malformed.
    pub fn parse(message: &'m [u8]) -> Option<Self> {
        let end = message.iter().position(|byte| *byte == b'\n')?;
        let report = message.get(..end)?;
        let proof = message.get(end + 1..)?;
        let ReportSignature { key, sig } = serde_json::from_slice(proof).ok()?;
        Some(Self { report, key, signature: STANDARD.decode(sig).ok()? })
    }

    /// Returns `true` if the signature is valid for the report and the included key.
    pub fn has_valid_signature(&self) -> bool {
        self.key.verifies(&pae(MEDIA_TYPE, self.report), &self.signature)
    }
}

impl GatewayReport {
    /// Encodes the report as a message signed with `key`. The cloud ignores unsigned reports.
    pub fn message(&self, key: Option<&SecretKey>) -> Vec<u8> {
        let mut message = serde_json::to_vec(self).unwrap_or_default(); // cannot fail for strings and numbers
        if let Some(key) = key {
            let sig = STANDARD.encode(key.sign(&pae(MEDIA_TYPE, &message)));
            let proof = serde_json::to_vec(&ReportSignature { key: key.public().clone(), sig }).unwrap_or_default();
            message.push(b'\n');
            message.extend_from_slice(&proof);
        }
        message
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReportBody {
    /// A heartbeat, sent on every connect, when something has changed, and otherwise rarely.
    Present {
        /// Uptime of the process, in seconds.
        uptime_s: u64,
        /// Maximum time until the next heartbeat, in seconds.
        next_s: u64,
        #[serde(default)]
        lanes: Vec<LaneBacklog>,
        /// The status of the gateway's models, at most [`MODELS_MAX`](super::artifact::model::MODELS_MAX) of them.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        models: Vec<ModelStatus>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        health: Option<Box<Health>>,
    },
    /// A part of the answer to the request `id`. The other fields of such a report say nothing.
    Answer { id: String, part: AnswerPart },
    /// The gateway is shutting down cleanly.
    Leaving,
    /// Reports the final outcome of a configuration change, such as committed, reverted or rejected.
    Decided {
        /// Increases with each new report of this kind. A resent report keeps its number.
        seq: u64,
        #[serde(default, skip_serializing_if = "is_zero")]
        epoch: u64,
        number: u64,
        outcome: Outcome,
        /// Machine-readable reason code, empty if the assignment was committed.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        detail: String,
    },
    /// Reports what happened to a model version sent to the gateway, such as activation or rejection.
    ///
    /// On every connect, the gateway also restates where each version stands, because the cloud may have been restored.
    Model {
        /// Increases with each new report of this kind. A resent report keeps its number. See also [`UNNUMBERED`].
        seq: u64,
        #[serde(default, skip_serializing_if = "is_zero")]
        epoch: u64,
        number: u64,
        name: ModelName,
        version: u64,
        /// The digest of the version's manifest. A restored cloud can give the same number to another file.
        digest: Sha256Digest,
        outcome: ModelOutcome,
        /// Machine-readable reason code, empty unless the version was rejected or reverted.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        reason: String,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        detail: String,
    },
    /// Reports that a second gateway, such as one with a cloned disk, is trying to send to Pulsar under this gateway's
    /// identity.
    ///
    /// Sent at once, and then every minute while that lasts.
    DuplicateIdentity,
    /// The gateway rejected a configuration message from the cloud, for example because it was unsigned, outdated,
    /// expired or meant for another gateway.
    ///
    /// Its assignment number cannot be trusted, so none is reported.
    Refused { reason: String, detail: String },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct LaneBacklog {
    pub name: String,
    /// Number of events that the broker has not confirmed yet.
    pub events: u64,
    /// Size of the backlog on disk, in bytes.
    pub bytes: u64,
    /// Number of those events that only wait to be sent together (`linger`).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub lingering: u64,
}

impl LaneBacklog {
    /// Returns the number of events that should have been delivered. Only these are a sign of trouble.
    pub fn overdue_events(&self) -> u64 {
        self.events.saturating_sub(self.lingering)
    }
}

/// The sequence numbers that one lane of a gateway has assigned, delivered and lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaneProgress {
    pub lane: String,
    /// Sequence number up to which Pulsar has confirmed all events.
    pub confirmed: u64,
    /// The newest runs that have events, oldest first. Earlier ones are left out once they have been reported.
    pub runs: Vec<RunProgress>,
    /// All losses since the outbox was created, or none if they have not changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub losses: Vec<LostEvents>,
}

/// The events that a lane acknowledged between one start of the gateway and the next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunProgress {
    pub id: String,
    pub first: u64,
    pub last: u64,
    /// The run that holds the event before `first`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
    /// Whether the gateway stopped cleanly after `last`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closed: bool,
}

impl LaneProgress {
    /// Returns whether the runs have IDs, and sequence numbers that a sink can store.
    pub fn is_valid(&self) -> bool {
        let has_ids = |run: &RunProgress| !run.id.is_empty() && run.after.as_deref() != Some("");
        self.runs
            .iter()
            .all(|run| has_ids(run) && 0 < run.first && run.first <= run.last && run.last <= i64::MAX as u64)
    }

    /// Leaves out the runs and losses that `reported` has, but keeps the newest run.
    #[must_use]
    pub fn since(mut self, reported: &Self) -> Self {
        let known = self.runs.iter().take_while(|run| reported.runs.contains(run)).count();
        self.runs.drain(..known.min(self.runs.len().saturating_sub(1)));
        if self.losses == reported.losses {
            self.losses.clear();
        }
        self
    }

    /// Adds what [`Self::since`] has left out, from an `earlier` report with the same newest run. That one may come
    /// from another copy of the disk, so its higher numbers are not lost.
    pub fn complete_from(&mut self, earlier: Self) {
        let is_news =
            |run: &RunProgress| !self.runs.iter().any(|reported| reported.id == run.id && reported.last >= run.last);
        let mut runs: Vec<RunProgress> = earlier.runs.into_iter().filter(is_news).collect();
        runs.drain(..runs.len().saturating_sub(RUNS_MAX));
        self.runs.splice(..0, runs);
        if self.losses.is_empty() {
            self.losses = earlier.losses;
        }
    }
}

/// A range of sequence numbers in a lane, within which the gateway lost events before delivering them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostEvents {
    /// First sequence number of the range.
    pub first: u64,
    /// Last sequence number of the range.
    pub last: u64,
    /// Number of lost events within the range.
    pub events: u64,
    /// Machine-readable code for the cause of the loss.
    pub reason: String,
}

/// The versions of one model on a gateway, and their scoring statistics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ModelStatus {
    pub name: ModelName,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// The version that a rollback would activate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<u64>,
    /// The model version being tested alongside the active one. Its scores are only compared and trigger no alarms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shadow: Option<u64>,
    /// The version being downloaded, with its progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fetching: Option<FetchProgress>,
    /// Scoring statistics, omitted if no version of the model scores events on the gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scores: Option<ModelScores>,
}

/// Scoring statistics of a model's active and shadow versions. Counters start when scoring starts in this process, so a
/// decrease indicates a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ModelScores {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub active: Option<VersionScores>,
    /// Statistics of the shadow version. Its alarms are counted but not raised.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shadow: Option<VersionScores>,
    /// Number of events scored by both the active and the shadow version.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub compared: u64,
    /// Number of events for which the model under test and the active model made different alarm decisions.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub disagreed: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct VersionScores {
    pub version: u64,
    pub scored: u64,
    /// Number of events left unscored because of an error, a timeout or overload.
    pub failed: u64,
    /// Number of events with a score above the alarm threshold.
    pub alarms: u64,
    /// Sum of the model's scoring latencies over all events, in microseconds.
    pub held_us: u64,
    /// Longest time that an event waited for its score, in microseconds.
    pub held_us_max: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct FetchProgress {
    pub version: u64,
    /// Bytes of the model that are already on disk.
    pub bytes: u64,
    /// Total size of the model in bytes, or 0 if not known yet.
    pub of_bytes: u64,
}

#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum ModelOutcome {
    /// The version is fully downloaded and verified.
    Fetched,
    /// The version is active and healthy.
    Active,
    /// The version runs as a shadow alongside the active one.
    Shadowing,
    /// The model was turned off at the cloud's request.
    Off,
    /// The version was activated, then rolled back to the previous one.
    Reverted,
    /// The version was rejected and is not in use.
    Refused,
}

impl ModelOutcome {
    /// Returns the outcome's serialized name.
    pub fn text(self) -> &'static str {
        self.into()
    }
}

/// The result of a configuration change, as the gateway reports it to the cloud.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "AssignmentOutcome"))]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Outcome {
    /// The configuration passed its trial and stays in effect.
    Committed,
    /// The configuration failed its trial and was rolled back.
    Reverted,
    /// The configuration was rejected without a trial.
    Refused,
    /// A newer assignment arrived before the trial finished.
    Superseded,
    /// The gateway fell back to its previous or local configuration, because the current one became unusable or could
    /// no longer reach the broker.
    Fallback,
}

impl Outcome {
    /// Returns the outcome's serialized name.
    pub fn text(self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_report_round_trips_and_ignores_unknown_fields() {
        let report = GatewayReport {
            gateway: "press-7".into(),
            incarnation: "00ff".into(),
            process: String::new(),
            at_ms: None,
            software: "0.1.0".into(),
            committed: RunningConfig { epoch: 0, number: 0, sha256: None },
            trial: Some(RunningConfig { epoch: 2, number: 9, sha256: Some(Sha256Digest::of(b"x")) }),
            accepted: Some(AssignmentNumber::new(2, 9)),
            progress: Vec::new(),
            what: ReportBody::Decided {
                seq: 1,
                epoch: 2,
                number: 9,
                outcome: Outcome::Reverted,
                reason: "not-connected".into(),
                detail: String::new(),
            },
        };
        let text = serde_json::to_string(&report).unwrap();
        assert_eq!(serde_json::from_str::<GatewayReport>(&text).unwrap(), report);
        let later = text.replacen('{', "{\"later\":{},", 1);
        assert_eq!(serde_json::from_str::<GatewayReport>(&later).unwrap(), report);
    }

    #[test]
    fn gateway_report_verifies_only_with_its_own_key() {
        let report = GatewayReport {
            gateway: "press-7".into(),
            incarnation: "00ff".into(),
            process: String::new(),
            at_ms: None,
            software: "0.1.0\n".into(),
            committed: RunningConfig { epoch: 0, number: 0, sha256: None },
            trial: None,
            accepted: None,
            progress: Vec::new(),
            what: ReportBody::Leaving,
        };
        let [key, other] = [1, 2].map(|n| SecretKey::from_seed(&[n; 32]).unwrap());
        let message = report.message(Some(&key));
        let claim = UnverifiedReport::parse(&message).unwrap();
        assert_eq!(serde_json::from_slice::<GatewayReport>(claim.report).unwrap(), report);
        assert!(claim.has_valid_signature() && claim.key == *key.public());
        assert!(!UnverifiedReport { key: other.public().clone(), ..claim.clone() }.has_valid_signature());
        assert!(
            UnverifiedReport::parse(&report.message(None)).is_none()
                && UnverifiedReport::parse(b"").is_none()
                && UnverifiedReport::parse(b"{}\n{}").is_none()
        );
        // Changing any byte of the report invalidates the proof.
        for i in 0..claim.report.len() {
            let mut forged = message.clone();
            forged[i] ^= 1;
            assert!(UnverifiedReport::parse(&forged).is_none_or(|claim| !claim.has_valid_signature()), "byte {i}");
        }
        // A signature made for another payload type is rejected.
        let sig = STANDARD.encode(key.sign(&pae("application/vnd.tidegate.command.v1+json", claim.report)));
        let proof = serde_json::to_vec(&ReportSignature { key: key.public().clone(), sig }).unwrap();
        assert!(!UnverifiedReport::parse(&[claim.report, b"\n", &proof].concat()).unwrap().has_valid_signature());
    }

    fn of(what: ReportBody) -> GatewayReport {
        let committed = RunningConfig { epoch: 0, number: 0, sha256: None };
        let (gateway, incarnation, software) = ("press-7".into(), "00ff".into(), "0.1.0".into());
        GatewayReport {
            gateway,
            incarnation,
            process: String::new(),
            at_ms: None,
            software,
            committed,
            trial: None,
            accepted: None,
            progress: Vec::new(),
            what,
        }
    }

    #[test]
    fn model_reports_match_wire_format_and_omit_empty_fields() {
        let json = |what: &ReportBody| serde_json::to_string(what).unwrap();
        let name = ModelName::parse("press-anomaly").unwrap();
        let none = ReportBody::Present { uptime_s: 1, next_s: 60, lanes: Vec::new(), models: Vec::new(), health: None };
        assert_eq!(json(&none), r#"{"present":{"uptime_s":1,"next_s":60,"lanes":[]}}"#);
        let fetching = Some(FetchProgress { version: 8, bytes: 5, of_bytes: 9 });
        let model = ModelStatus {
            name: name.clone(),
            version: Some(7),
            previous: None,
            shadow: Some(6),
            fetching,
            scores: None,
        };
        let some =
            ReportBody::Present { uptime_s: 1, next_s: 60, lanes: Vec::new(), models: vec![model], health: None };
        let models =
            r#"[{"name":"press-anomaly","version":7,"shadow":6,"fetching":{"version":8,"bytes":5,"of_bytes":9}}]"#;
        assert_eq!(json(&some), format!(r#"{{"present":{{"uptime_s":1,"next_s":60,"lanes":[],"models":{models}}}}}"#));
        let run = VersionScores { version: 7, scored: 3, failed: 0, alarms: 1, held_us: 900, held_us_max: 400 };
        let scores = ModelScores { active: Some(run), compared: 2, ..ModelScores::default() };
        assert_eq!(
            serde_json::to_string(&scores).unwrap(),
            r#"{"active":{"version":7,"scored":3,"failed":0,"alarms":1,"held_us":900,"held_us_max":400},"compared":2}"#
        );
        assert_eq!(serde_json::from_str::<ModelScores>("{}").unwrap(), ModelScores::default());
        let told = ReportBody::Model {
            seq: 3,
            epoch: 0,
            number: 9,
            name,
            version: 8,
            digest: Sha256Digest::from_bytes([0xaa; 32]),
            outcome: ModelOutcome::Reverted,
            reason: "unhealthy".into(),
            detail: "the hook ended with 1".into(),
        };
        assert_eq!(
            json(&told),
            r#"{"model":{"seq":3,"number":9,"name":"press-anomaly","version":8,"digest":"aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa","outcome":"reverted","reason":"unhealthy","detail":"the hook ended with 1"}}"#
        );
        for what in [none, some, told] {
            let report = of(what);
            assert_eq!(
                serde_json::from_str::<GatewayReport>(&serde_json::to_string(&report).unwrap()).unwrap(),
                report
            );
        }
        // The cloud rejects a report of an unknown kind.
        assert!(serde_json::from_str::<ReportBody>(r#"{"later":{"seq":1}}"#).is_err());
    }
}
