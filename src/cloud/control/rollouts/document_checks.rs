//! Checks a document by itself when it is uploaded, and the result on every target before a rollout starts.
//!
//! A *target* is a gateway of the rollout. Its *stack* is its documents, one per layer, which it merges and runs.
//! Its *labels* are the named values that an operator has set for it. They fill in the variables of these documents.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::policy::{DocumentPolicy, POLICY_BYTES_MAX, PolicyError};
use crate::coverage::layered::{LocalRulesChange, StackChanges};
use crate::state::rollout::{EventKind, GatewayName, Revision, Stack, TargetDigest};
use crate::state::{artifact, layers};
use crate::topics::{ControlTopics, DocumentsTopic, Replica, RequestError, Trust};
use tidegate_api::members::ProfileChanges;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::files;
use tidegate_config::ConfigErrors;
use tidegate_config::layers::{LayerDocument, MergeError, merge, variable_advice};
use tidegate_config::overlay::{DOCUMENT_BYTES_MAX, PushedDocument, check_alone};
use tidegate_fleet::artifact::acceptance::verify_document;

/// The name of a document in error messages.
const NAME: &str = "document";
/// Maximum number of gateways that an error lists.
const FAILURES_SHOWN: usize = 5;

#[derive(Debug, thiserror::Error)]
pub enum PolicyFileError {
    #[error("{}: cannot be read: {error}", path.display())]
    Unreadable { path: PathBuf, error: io::Error },
    #[error(transparent)]
    Invalid(#[from] PolicyError),
}

/// The reason why a document, or a stack of them, may not be rolled out.
#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error("control.policy {0}; all documents are rejected until it is fixed")]
    PolicyFile(#[from] PolicyFileError),
    #[error(transparent)]
    Invalid(#[from] ConfigErrors),
    /// The errors in the merged layers, and the advice about their variables.
    #[error("{0}{1}")]
    Merged(ConfigErrors, String),
    #[error("its layers have {0} bytes together, the limit is {DOCUMENT_BYTES_MAX}")]
    TooLarge(usize),
    #[error("{0} would have no effect, because this server gives each gateway its own broker token; remove it")]
    Token(&'static str),
    #[error(transparent)]
    Merge(#[from] MergeError),
    #[error(transparent)]
    PolicyFailed(#[from] PolicyError),
    /// The policy's reasons, of which there is at least one.
    #[error("denied by the policy: {}", .0.join("\ndenied by the policy: "))]
    Denied(Vec<String>),
    #[error(
        "nothing was rolled out, because {failed} of {total} gateways could not run the result\n{}",
        shown.join("\n")
    )]
    Targets { failed: usize, total: usize, shown: Vec<String> },
}

struct VerifiedDocument {
    text: String,
    parsed: LayerDocument,
}

/// What this cloud requires of a document, beyond its being valid.
struct Requirements {
    policy: Option<DocumentPolicy>,
    issues_broker_tokens: bool,
}

/// The checks of documents, with the policy that may veto them.
pub struct DocumentChecks {
    replica: Arc<Replica>,
    trust: Arc<Trust>,
    documents: Arc<DocumentsTopic>,
    policy_file: Option<PathBuf>,
    issues_broker_tokens: bool,
}

impl DocumentChecks {
    pub fn new(topics: &ControlTopics, config: &CloudConfig, issues_broker_tokens: bool) -> Self {
        Self {
            replica: topics.replica.clone(),
            trust: topics.trust.clone(),
            documents: topics.documents.clone(),
            policy_file: config.control.policy.clone(),
            issues_broker_tokens,
        }
    }

    /// Validates a document, and returns its warnings. The policy sees it only if it is complete by itself.
    pub(super) async fn check_document(&self, text: String) -> Result<Vec<String>, RequestError> {
        self.with_requirements(move |requirements| {
            let document = LayerDocument::parse(NAME, &text)?;
            let warnings = document.check(NAME)?;
            let is_complete_by_itself = document.scope.needs.is_empty() && document.scope.variables.is_empty();
            if is_complete_by_itself {
                check_result(&text, requirements)?;
            }
            Ok(warnings.iter().map(ToString::to_string).collect())
        })
        .await
    }

    /// Checks what each of `gateways` would run after `revision`, and returns the events with its labels and groups.
    ///
    /// Assignments are computed from the rollout log alone, but labels are set in the keys topic. The log therefore
    /// needs a copy of the labels that were checked. The caller appends it once its rollout has the gateways.
    pub(super) async fn check_targets(
        &self,
        gateways: &[GatewayName],
        revision: &Revision,
        profiles: &ProfileChanges,
    ) -> Result<Vec<EventKind>, RequestError> {
        let mut stacks = BTreeMap::<Stack, Vec<GatewayName>>::new();
        let mut labels_to_log = Vec::new();
        // One line for each gateway that could not run the result.
        let mut failures = Vec::new();
        for gateway in gateways {
            match self.replica.with(|state| state.layers().stack_after(gateway, revision, profiles)) {
                Ok(next) => {
                    if next.has_new_labels {
                        labels_to_log.push((gateway.clone(), next.stack.clone()));
                    }
                    stacks.entry(next.stack).or_default().push(gateway.clone());
                }
                Err(error) => failures.push(format!("{gateway}: {error}")),
            }
        }

        let digests: BTreeSet<_> =
            revision.only_document().into_iter().chain(stacks.keys().flat_map(Stack::documents)).collect();
        let mut documents = BTreeMap::new();
        for digest in digests {
            documents.insert(digest, self.verified_document(digest).await?);
        }
        // The policy may have changed since the upload.
        if let Some(new) = revision.only_document().and_then(|digest| documents.get(&digest)) {
            self.check_document(new.text.clone()).await?;
        }

        let total = gateways.len();
        self.with_requirements(move |requirements| {
            for (stack, gateways) in &stacks {
                // Gateways with the same stack run the same result.
                let Some(first) = gateways.first() else { continue };
                if let Err(error) = check_stack(stack, &documents, first, requirements) {
                    failures.extend(gateways.iter().map(|gateway| format!("{gateway}: {error}")));
                }
            }
            if failures.is_empty() {
                return Ok(());
            }
            let failed = failures.len();
            failures.truncate(FAILURES_SHOWN);
            Err(CheckError::Targets { failed, total, shown: failures })
        })
        .await?;
        Ok(layers::labeled(labels_to_log))
    }

    /// Returns how these changes of stacks would change local rules.
    pub(super) async fn compare_rules(&self, mut changes: StackChanges) -> Result<Vec<LocalRulesChange>, RequestError> {
        changes.retain(|(old, new), _| old != new);
        let digests: BTreeSet<_> =
            changes.keys().flat_map(|(old, new)| old.documents().chain(new.documents())).collect();
        let mut documents = BTreeMap::new();
        for digest in digests {
            // A rollout must be able to replace a document that is lost, or whose key is revoked.
            let Ok(envelope) = self.documents.fetch(artifact(digest)).await else { continue };
            if let Ok(parsed) = LayerDocument::parse(NAME, &String::from_utf8_lossy(envelope.unverified_payload())) {
                documents.insert(digest, parsed);
            }
        }
        let compared = spawn_blocking(move || LocalRulesChange::all_of(changes, &documents));
        compared.await.map_err(RequestError::unavailable)
    }

    /// Verifies a stored document again, because keys may have changed since it was uploaded.
    async fn verified_document(&self, digest: TargetDigest) -> Result<VerifiedDocument, RequestError> {
        let sha256 = artifact(digest);
        let envelope = self.documents.fetch(sha256).await.map_err(RequestError::unavailable)?;
        let verified = verify_document((*envelope).clone(), &self.trust.keys(), Some(self.replica.now()));
        let document = verified.map_err(|rejection| {
            let error = RequestError::from(rejection);
            match self.replica.with(|state| state.documents.get(sha256).cloned()) {
                Some(info) => {
                    RequestError::Invalid(format!("{error} (the {} layer, version {})", info.scope.layer, info.version))
                }
                None => error,
            }
        })?;
        let parsed = LayerDocument::parse(NAME, &document.text).map_err(RequestError::invalid)?;
        Ok(VerifiedDocument { text: document.text, parsed })
    }

    /// Runs `check` off the async runtime, because a policy can take long to evaluate.
    async fn with_requirements<T: Send + 'static>(
        &self,
        check: impl FnOnce(&Requirements) -> Result<T, CheckError> + Send + 'static,
    ) -> Result<T, RequestError> {
        let path = self.policy_file.clone();
        let issues_broker_tokens = self.issues_broker_tokens;
        let checked = spawn_blocking(move || {
            let policy = path.as_deref().map(read_policy).transpose()?;
            check(&Requirements { policy, issues_broker_tokens })
        });
        checked.await.map_err(RequestError::unavailable)?.map_err(RequestError::invalid)
    }
}

fn check_stack(
    stack: &Stack,
    documents: &BTreeMap<TargetDigest, VerifiedDocument>,
    gateway: &GatewayName,
    requirements: &Requirements,
) -> Result<(), CheckError> {
    if stack.layers().is_empty() {
        return Ok(());
    }
    let layers: Vec<_> = stack.documents().filter_map(|digest| documents.get(&digest)).collect();
    let bytes = layers.iter().map(|layer| layer.text.len()).sum();
    if bytes > DOCUMENT_BYTES_MAX {
        return Err(CheckError::TooLarge(bytes));
    }
    let parsed: Vec<_> = layers.iter().map(|layer| &layer.parsed).collect();
    let merged = merge(&parsed, gateway.as_str(), &stack.labels)?;
    check_result(&merged, requirements).map_err(|error| match error {
        CheckError::Invalid(errors) => CheckError::Merged(errors, variable_advice(&parsed, &stack.labels)),
        other => other,
    })
}

/// Checks a complete document against the gateway's validation rules and this cloud's requirements.
fn check_result(text: &str, requirements: &Requirements) -> Result<(), CheckError> {
    let config = check_alone(PushedDocument { name: NAME, text })?;
    if requirements.issues_broker_tokens
        && let Some(key) = ["uplink.token", "uplink.token_file"].into_iter().find(|key| config.sets.contains(*key))
    {
        return Err(CheckError::Token(key));
    }
    let Some(policy) = &requirements.policy else { return Ok(()) };
    let reasons = policy.reasons(&config)?;
    if reasons.is_empty() { Ok(()) } else { Err(CheckError::Denied(reasons)) }
}

/// Reads and parses the policy file. The error's text starts with the file's path.
pub fn read_policy(path: &Path) -> Result<DocumentPolicy, PolicyFileError> {
    let text = files::read_text_prefix(path, POLICY_BYTES_MAX as u64 + 1)
        .map_err(|error| PolicyFileError::Unreadable { path: path.to_owned(), error })?;
    Ok(DocumentPolicy::read(&path.display().to_string(), &text)?)
}
