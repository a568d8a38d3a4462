//! A fake cloud that signs inbox messages and commands, writes them directly to Pulsar, and collects gateway reports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use parking_lot::Mutex;
use pulsar::consumer::InitialPosition;

use super::broker::Broker;
use super::keys::Keys;
use super::pulsar_client::{Client, client, send};
use super::setup::provision_tenant;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_fleet::artifact::{
    Assignment, Command, DocumentRef, Envelope, InboxMessage, ModelAssignment, PayloadKind, SecretKey, Sha256Digest,
    TrustBundle,
};
use tidegate_fleet::report::{GatewayReport, ModelOutcome, Outcome, ReportBody, UnverifiedReport};
use tidegate_pulsar::names;

/// Timeout for any step, generous enough for a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// Returns the time `seconds` from now.
pub fn in_seconds(seconds: i64) -> Timestamp {
    Timestamp::from_unix_ms(Clock::system().unix_ms() + seconds * 1000)
}

/// A gateway's reported outcome of an assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReportedDecision {
    pub number: u64,
    pub outcome: Outcome,
    pub reason: String,
    pub detail: String,
    /// Number of the assignment that the gateway reported as committed.
    pub committed: u64,
}

/// The fake cloud of one tenant.
pub struct FakeCloud {
    client: Client,
    tenant: String,
    pub keys: Keys,
    numbers: Mutex<BTreeMap<String, u64>>,
    heard: Arc<Mutex<Vec<GatewayReport>>>,
    tasks: Tasks,
}

impl FakeCloud {
    /// Provisions `tenant` and starts collecting reports from `gateways`.
    pub async fn start(broker: &Broker, tenant: &str, gateways: &[&str]) -> Self {
        provision_tenant(broker, tenant, &["telemetry", "alarms"]);
        // Create the topics explicitly, independent of the namespace's auto-creation policy.
        let mine = gateways.iter().flat_map(|gateway| {
            [names::Shard::FIRST.inbox_topic(tenant, gateway), names::Shard::FIRST.commands_topic(tenant, gateway)]
        });
        for topic in mine.chain([names::Shard::FIRST.reports_topic(tenant)]) {
            broker.admin("PUT", &topic.replace("persistent://", "persistent/"), "");
        }
        let client = client(&broker.service_url()).await;
        let heard = Arc::new(Mutex::new(Vec::new()));
        let options = pulsar::ConsumerOptions::default().with_initial_position(InitialPosition::Earliest);
        let mut reports: pulsar::Consumer<Vec<u8>, _> = client
            .consumer()
            .with_topic(names::Shard::FIRST.reports_topic(tenant))
            .with_subscription("fake-cloud")
            .with_subscription_type(pulsar::SubType::Exclusive)
            .with_options(options)
            .build()
            .await
            .unwrap();
        let kept = heard.clone();
        let tasks = Tasks::new();
        let stopping = tasks.stopping().clone();
        tasks.spawn_contained("reports of gateways", async move {
            while let Some(Some(Ok(message))) = stopping.run_until_cancelled(reports.next()).await {
                let claim = UnverifiedReport::parse(&message.payload.data).expect("a gateway proves what it reports");
                assert!(claim.has_valid_signature());
                let report = serde_json::from_slice(claim.report).unwrap();
                kept.lock().push(report);
                let _ = reports.ack(&message).await;
            }
        });
        let (tenant, numbers) = (tenant.to_owned(), Mutex::default());
        Self { client, tenant, keys: Keys::usual(), numbers, heard, tasks }
    }

    /// Assigns `document` (TOML without `[document]`) to `gateway` and returns the assignment number.
    pub async fn push(&self, gateway: &str, document: &str) -> u64 {
        let number = self.next(gateway);
        let message = self.message(gateway, number, Some(document));
        self.send(gateway, message.encode()).await;
        number
    }

    /// Assigns the local configuration without a document.
    pub async fn push_own_file(&self, gateway: &str) -> u64 {
        let number = self.next(gateway);
        let message = self.message(gateway, number, None);
        self.send(gateway, message.encode()).await;
        number
    }

    /// Assigns models with the local configuration and returns the assignment number.
    pub async fn push_models(&self, gateway: &str, models: Vec<ModelAssignment>) -> u64 {
        let number = self.next(gateway);
        self.send(gateway, self.models_message(gateway, number, models)).await;
        number
    }

    /// Builds a message that assigns `models` under `number`.
    pub fn models_message(&self, gateway: &str, number: u64, models: Vec<ModelAssignment>) -> String {
        let assignment = Assignment { models, ..assignment(gateway, number, None) };
        let assignment = assignment.to_envelope().signed_by(&self.keys.controller);
        InboxMessage { assignment, documents: Vec::new() }.encode()
    }

    /// Returns the outcomes and reasons that `gateway` reported for this assignment and version, in order and
    /// deduplicated.
    pub fn model(&self, gateway: &str, number: u64, version: u64) -> Vec<(ModelOutcome, String)> {
        let mut told = BTreeMap::new();
        for report in self.reports(gateway) {
            if let ReportBody::Model { seq, number: n, version: v, outcome, reason, .. } = report.what
                && (n, v) == (number, version)
                && seq != tidegate_fleet::report::UNNUMBERED
            {
                told.insert(seq, (outcome, reason));
            }
        }
        told.into_values().collect()
    }

    /// Waits for the final outcome of a model version.
    pub async fn wait_model(
        &self,
        gateway: &str,
        (number, version): (u64, u64),
        alive: impl FnMut() -> String,
    ) -> (ModelOutcome, String) {
        let last =
            || self.model(gateway, number, version).pop().filter(|(outcome, _)| *outcome != ModelOutcome::Fetched);
        self.wait(&format!("what becomes of version {version} by assignment {number}"), alive, last).await
    }

    /// Allocates the next assignment number for `gateway`.
    pub fn next(&self, gateway: &str) -> u64 {
        let mut numbers = self.numbers.lock();
        let number = numbers.entry(gateway.to_owned()).or_default();
        *number += 1;
        *number
    }

    /// Returns a valid message for a test to corrupt.
    pub fn message(&self, gateway: &str, number: u64, document: Option<&str>) -> InboxMessage {
        let text = document.map(|text| versioned(text, number));
        let assignment = assignment(gateway, number, text.as_deref());
        InboxMessage {
            assignment: assignment.to_envelope().signed_by(&self.keys.controller),
            documents: text.map(|text| document_envelope(&text).signed_by(&self.keys.artifact)).into_iter().collect(),
        }
    }

    /// Writes `message` to the inbox of `gateway` without validating it.
    pub async fn send(&self, gateway: &str, message: String) {
        self.put(&names::Shard::FIRST.inbox_topic(&self.tenant, gateway), gateway, message).await;
    }

    /// Sends a trust bundle, signed by `key`.
    pub async fn bundle(&self, gateway: &str, bundle: &TrustBundle, key: &SecretKey) {
        let topic = names::Shard::FIRST.commands_topic(&self.tenant, gateway);
        self.put(&topic, gateway, bundle.to_envelope().signed_by(key).encode()).await;
    }

    /// Sends a command, signed by `key`.
    pub async fn command(&self, command: &Command, key: &SecretKey) {
        let envelope = command.to_envelope().signed_by(key);
        let topic = names::Shard::FIRST.commands_topic(&self.tenant, &command.gateway);
        self.put(&topic, &command.gateway, envelope.encode()).await;
    }

    async fn put(&self, topic: &str, key: &str, message: String) {
        // Producers count from 0 again: in a namespace with deduplication each needs a name of its own.
        let name = format!("fake-cloud-{}", uuid::Uuid::new_v4());
        send(&self.client, topic, &name, &[(key.to_owned(), message)]).await;
    }

    /// Reads `lane` from the start and returns the first event data that contains `wanted`.
    pub async fn event(&self, lane: &str, wanted: &str) -> String {
        let options = pulsar::ConsumerOptions::default().with_initial_position(InitialPosition::Earliest);
        let mut events: pulsar::Consumer<Vec<u8>, _> = self
            .client
            .consumer()
            .with_topic(names::lane_topic(&self.tenant, lane))
            .with_subscription(format!("look-{}", uuid::Uuid::new_v4()))
            .with_subscription_type(pulsar::SubType::Exclusive)
            .with_options(options)
            .build()
            .await
            .unwrap();
        let found = async {
            loop {
                let message = events.next().await.unwrap().unwrap();
                let data = String::from_utf8_lossy(&message.payload.data).into_owned();
                if data.contains(wanted) {
                    return data;
                }
            }
        };
        tokio::time::timeout(PATIENCE, found).await.unwrap_or_else(|_| panic!("no event with {wanted}"))
    }

    pub fn reports(&self, gateway: &str) -> Vec<GatewayReport> {
        self.heard.lock().iter().filter(|report| report.gateway == gateway).cloned().collect()
    }

    /// Returns the first decision that `gateway` reported for assignment `number`.
    pub fn decided(&self, gateway: &str, number: u64) -> Option<ReportedDecision> {
        self.decisions(gateway, number).into_iter().next()
    }

    /// Returns all reported decisions for assignment `number`, including repeats.
    pub fn decisions(&self, gateway: &str, number: u64) -> Vec<ReportedDecision> {
        let decided = self.reports(gateway).into_iter().filter_map(|report| match report.what {
            ReportBody::Decided { number: of, outcome, reason, detail, .. } if of == number => {
                Some(ReportedDecision { number, outcome, reason, detail, committed: report.committed.number })
            }
            _ => None,
        });
        decided.collect()
    }

    /// Reasons for which `gateway` has refused messages and commands.
    pub fn refused(&self, gateway: &str) -> Vec<String> {
        let refused = self.reports(gateway).into_iter().filter_map(|report| match report.what {
            ReportBody::Refused { reason, .. } => Some(reason),
            _ => None,
        });
        refused.collect()
    }

    /// Waits for the outcome of assignment `number`. Calls `alive` periodically, which may fail the test.
    pub async fn wait_report(&self, gateway: &str, number: u64, alive: impl FnMut() -> String) -> ReportedDecision {
        self.wait(&format!("the report of assignment {number}"), alive, || self.decided(gateway, number)).await
    }

    /// Waits until `gateway` has refused something for `reason`.
    pub async fn wait_refused(&self, gateway: &str, reason: &str, alive: impl FnMut() -> String) {
        let refused = || self.refused(gateway).contains(&reason.to_owned()).then_some(());
        self.wait(&format!("a refusal: {reason}"), alive, refused).await;
    }

    async fn wait<T>(&self, what: &str, mut alive: impl FnMut() -> String, done: impl Fn() -> Option<T>) -> T {
        let begun = Instant::now();
        let mut looked = begun;
        loop {
            if let Some(found) = done() {
                return found;
            }
            // `alive` asks the gateway for its status and reads its whole log.
            if looked.elapsed() >= Duration::from_secs(1) {
                let log = alive();
                assert!(begun.elapsed() < PATIENCE, "not within {PATIENCE:?}: {what}\n{log}");
                looked = Instant::now();
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

impl Drop for FakeCloud {
    fn drop(&mut self) {
        self.tasks.stopping().cancel();
    }
}

/// Appends a `[document]` table with this version.
pub fn versioned(document: &str, version: u64) -> String {
    format!("{document}\n[document]\nversion = {version}\n")
}

/// The document's envelope, not signed.
pub fn document_envelope(text: &str) -> Envelope {
    Envelope::new(PayloadKind::Config, text.as_bytes().to_vec())
}

/// An assignment of the document `text`, whose version is its number.
pub fn assignment(gateway: &str, number: u64, text: Option<&str>) -> Assignment {
    Assignment {
        gateway: gateway.to_owned(),
        epoch: 0,
        number,
        issued_at: in_seconds(0),
        expires_at: None,
        documents: text
            .map(|text| DocumentRef { sha256: Sha256Digest::of(text.as_bytes()), version: number })
            .into_iter()
            .collect(),
        models: Vec::new(),
        reason: "a test".to_owned(),
        by: "anna".to_owned(),
        labels: Default::default(),
    }
}
