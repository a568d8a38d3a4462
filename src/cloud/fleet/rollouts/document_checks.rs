//! Checks a document by itself when it is uploaded, and the result on every target before a rollout starts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use super::operator_requests::{RequestError, RolloutRequest, refused, rejection_error};
use super::policy::{DocumentPolicy, POLICY_BYTES_MAX};
use crate::fleet::Control;
use crate::fleet::state::artifact;
use crate::fleet::state::layers;
use crate::fleet::state::rollout::{GatewayName, Stack, TargetDigest};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::files;
use tidegate_config::layers::{Layer, LayerDocument, merge};
use tidegate_config::overlay::{DOCUMENT_BYTES_MAX, PushedDocument, check_alone};
use tidegate_fleet::artifact::acceptance::verify_document;

/// The name of a document in error messages.
const NAME: &str = "document";
/// Maximum number of gateways that an error lists.
const FAILURES_SHOWN: usize = 5;

impl Control {
    /// Validates a document, and returns its warnings. The policy sees it only if it is complete by itself.
    pub(crate) async fn check_alone(&self, text: String) -> Result<Vec<String>, RequestError> {
        self.with_policy(move |policy| {
            let document = LayerDocument::parse(NAME, &text).map_err(|e| e.to_string())?;
            let warnings = document.check(NAME).map_err(|e| e.to_string())?;
            if document.scope.needs.is_empty() && document.scope.variables.is_empty() {
                check_result(&text, policy)?;
            }
            Ok(warnings.iter().map(ToString::to_string).collect())
        })
        .await
    }

    /// Checks that a rollout changes the layer of a group or a gateway only there.
    pub(crate) fn check_audience(&self, request: &RolloutRequest) -> Result<(), RequestError> {
        let has_only = |group: &str| {
            let is_in = |gateway: &String| {
                self.with(|state| state.members.groups(&GatewayName::from(&**gateway)).iter().any(|of| of == group))
            };
            request.groups.iter().all(|of| of == group) && request.gateways.iter().all(is_in)
        };
        let text = match &request.layer {
            Some(Layer::Group(group)) if request.all || !has_only(group) => {
                format!("the document is only for the gateways of the group {group}; use --group {group}")
            }
            Some(Layer::Gateway) if request.all || !request.groups.is_empty() => {
                "the document is only for the gateways that it names; use --gateway".to_owned()
            }
            _ => return Ok(()),
        };
        Err(RequestError::Invalid(text))
    }

    /// Checks what each of `gateways` would run after `change`, and appends the labels that it needs to the log.
    pub(crate) async fn prepare_targets(
        &self,
        gateways: &[GatewayName],
        (layer, document): (Option<Layer>, Option<TargetDigest>),
        by: &str,
    ) -> Result<(), RequestError> {
        let (mut stacks, mut labels, mut failures) =
            (BTreeMap::<Stack, Vec<GatewayName>>::new(), Vec::new(), Vec::new());
        for gateway in gateways {
            match self.with(|state| state.stack_after(gateway, layer.as_ref(), document)) {
                Ok((stack, has_new_labels)) => {
                    labels.extend(has_new_labels.then(|| (gateway.clone(), stack.labels.clone())));
                    stacks.entry(stack).or_default().push(gateway.clone());
                }
                Err(why) => failures.push((gateway.clone(), why)),
            }
        }
        let mut documents = BTreeMap::new();
        let all: BTreeSet<_> = document.into_iter().chain(stacks.keys().flat_map(Stack::documents)).collect();
        for digest in all {
            documents.insert(digest, self.verified_document(digest).await?);
        }
        let own = document.and_then(|digest| Some(documents.get(&digest)?.0.clone()));
        if let Some(text) = own {
            self.check_alone(text).await?;
        }
        let count = gateways.len();
        self.with_policy(move |policy| {
            for (stack, gateways) in stacks.iter().filter(|(stack, _)| !stack.layers().is_empty()) {
                let layers: Vec<_> = stack.documents().filter_map(|digest| documents.get(&digest)).collect();
                if let Some(Err(why)) = gateways.first().map(|gateway| check_stack(&layers, gateway, stack, policy)) {
                    failures.extend(gateways.iter().map(|gateway| (gateway.clone(), why.clone())));
                }
            }
            if failures.is_empty() { Ok(()) } else { Err(describe(&failures, count)) }
        })
        .await?;
        for event in layers::labeled(labels) {
            self.append_as_operator(by, event).await?.map_err(rejection_error)?;
        }
        Ok(())
    }

    /// Verifies a stored document again, because keys may have changed since it was uploaded.
    async fn verified_document(&self, digest: TargetDigest) -> Result<(String, LayerDocument), RequestError> {
        let envelope = self.envelope(artifact(digest)).await.map_err(RequestError::Unavailable)?;
        let trust = self.trust();
        let now = Timestamp::from_unix_ms(self.0.clock.unix_ms());
        let text = verify_document((*envelope).clone(), &trust, Some(now)).map_err(|why| {
            let known = self.with(|state| state.documents.get(artifact(digest)).cloned());
            let name = known.map(|known| format!(" (the {} layer, version {})", known.scope.layer, known.version));
            RequestError::Invalid(format!("{}{}", refused(why), name.unwrap_or_default()))
        })?;
        let parsed = LayerDocument::parse(NAME, &text.text).map_err(|e| RequestError::Invalid(e.to_string()))?;
        Ok((text.text, parsed))
    }

    /// Runs `check` off the async runtime, because a policy can take long to evaluate.
    async fn with_policy<T: Send + 'static>(
        &self,
        check: impl FnOnce(Option<&DocumentPolicy>) -> Result<T, String> + Send + 'static,
    ) -> Result<T, RequestError> {
        let path: Option<PathBuf> = self.0.config.policy.clone();
        let checked = tokio::task::spawn_blocking(move || {
            let policy = path.as_deref().map(read_policy).transpose();
            let policy =
                policy.map_err(|why| format!("control.policy {why}; all documents are rejected until it is fixed"))?;
            check(policy.as_ref())
        });
        checked.await.map_err(|e| RequestError::Unavailable(e.to_string()))?.map_err(RequestError::Invalid)
    }
}

fn check_stack(
    layers: &[&(String, LayerDocument)],
    gateway: &GatewayName,
    stack: &Stack,
    policy: Option<&DocumentPolicy>,
) -> Result<(), String> {
    let bytes: usize = layers.iter().map(|(text, _)| text.len()).sum();
    if bytes > DOCUMENT_BYTES_MAX {
        return Err(format!("its layers have {bytes} bytes together, the limit is {DOCUMENT_BYTES_MAX}"));
    }
    let documents: Vec<_> = layers.iter().map(|(_, document)| document).collect();
    check_result(&merge(&documents, gateway.as_str(), &stack.labels).map_err(|error| error.to_string())?, policy)
}

/// Checks a complete document against the gateway's validation rules and the policy.
fn check_result(text: &str, policy: Option<&DocumentPolicy>) -> Result<(), String> {
    let read = check_alone(PushedDocument { name: NAME, text }).map_err(|e| e.to_string())?;
    let reasons = policy.map(|policy| policy.reasons(&read)).transpose().map_err(|e| e.to_string())?;
    let denied: Vec<_> = reasons.iter().flatten().map(|reason| format!("denied by the policy: {reason}")).collect();
    if denied.is_empty() { Ok(()) } else { Err(denied.join("\n")) }
}

fn describe(failures: &[(GatewayName, String)], count: usize) -> String {
    let shown: Vec<_> =
        failures.iter().take(FAILURES_SHOWN).map(|(gateway, why)| format!("{gateway}: {why}")).collect();
    format!(
        "nothing was rolled out, because {} of {count} gateways could not run the result\n{}",
        failures.len(),
        shown.join("\n")
    )
}

/// Reads and parses the policy file. The error text starts with the file's path.
pub(crate) fn read_policy(path: &std::path::Path) -> Result<DocumentPolicy, String> {
    let name = path.display().to_string();
    let text = files::read_text_prefix(path, POLICY_BYTES_MAX as u64 + 1)
        .map_err(|e| format!("{name}: cannot be read: {e}"))?;
    DocumentPolicy::read(&name, &text).map_err(|e| e.to_string())
}
