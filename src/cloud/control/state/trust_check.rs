//! Finds documents, device lists and models in use that gateways would reject. `[pure]`

use std::collections::{BTreeMap, BTreeSet};

use super::artifact;
use super::documents::{DocumentInfo, Documents};
use super::recent_changes::RecentChanges;
use super::reports::Fleet;
use super::rollout::{RolloutId, Rollouts, TargetDigest};
use tidegate_common::event::Timestamp;
use tidegate_fleet::artifact::{KeyId, Role, TrustStore};
use tidegate_fleet::release;

/// Maximum number of documents listed in a warning. Further ones are only counted.
const NAMED_MAX: usize = 5;

/// The parts of the state that show what gateways would reject.
pub struct TrustCheck<'s> {
    pub(super) documents: &'s Documents,
    pub(super) rollouts: &'s Rollouts,
    pub(super) recent: &'s RecentChanges,
    pub(super) fleet: &'s Fleet,
}

impl TrustCheck<'_> {
    /// Returns a warning for each configuration in use that no trusted key has signed.
    ///
    /// Configurations kept for rollback are checked too.
    pub fn untrusted_documents(&self) -> Vec<String> {
        // Only the signers matter here, so the check uses a time at which nothing has expired.
        let before_any_expiry = Timestamp::from_unix_ms(0);
        self.rejection_warnings(self.recent.gateway_documents(self.rollouts), self.documents.trust(), before_any_expiry)
    }

    /// Returns a warning for each revoked key that has signed a current device list.
    pub fn untrusted_device_lists(&self) -> Vec<String> {
        let mut owners_by_signer = BTreeMap::<KeyId, Vec<String>>::new();
        for (owner, list) in self.documents.device_lists() {
            if !self.documents.trust().trusts(Role::Artifact, list.signer) {
                owners_by_signer.entry(list.signer).or_default().push(owner.to_string());
            }
        }
        let warning = |(signer, mut owners): (KeyId, Vec<String>)| {
            let more = owners.len().saturating_sub(NAMED_MAX);
            owners.truncate(NAMED_MAX);
            if more > 0 {
                owners.push(format!("{more} more"));
            }
            format!(
                "new gateways reject the device list of {} because they do not trust its signer {signer}; run \
                 \"tidegate keys rotate {signer}\" to sign it again",
                owners.join(", ")
            )
        };
        owners_by_signer.into_iter().map(warning).collect()
    }

    /// Returns a warning for each configuration in this rollout that gateways would reject. Rollback targets are
    /// checked too.
    pub fn rejected_in_rollout(&self, rollout: &RolloutId, now: Timestamp) -> Vec<String> {
        let mut documents = Vec::new();
        for gateway in self.rollouts.assigned() {
            let Some(assigned) = self.rollouts.assignment(gateway) else { continue };
            let Some(target) = assigned.target else { continue };
            let running = self.fleet.get(gateway).and_then(|reported| reported.committed.sha256);
            if assigned.document_rollout.as_ref() == Some(rollout) && running != Some(artifact(target)) {
                documents.extend(assigned.stack.documents());
            }
        }
        self.rejection_warnings(documents.into_iter(), self.documents.trust(), now)
    }

    /// Returns a warning if `newer` drops a trusted key while models are in use.
    ///
    /// The key may have signed those models. Only the model catalog records the actual signers.
    pub fn model_signer_warning(&self, newer: &TrustStore) -> Option<String> {
        let before = self.documents.trust();
        let mut signers = before.keys(Role::Artifact).map(|key| key.id());
        let gone = signers.find(|id| before.trusts(Role::Artifact, *id) && !newer.trusts(Role::Artifact, *id))?;
        let assignments = self.rollouts.assigned().filter_map(|gateway| self.rollouts.assignment(gateway));
        // A bundle can keep a model valid after its key was rotated. Releases travel as models, but have other keys.
        let at_risk: BTreeSet<String> = assignments
            .flat_map(|assignment| assignment.models)
            .filter(|model| !newer.keeps(model.digest))
            .map(|model| model.name.to_string())
            .filter(|name| !release::is_reserved(name))
            .collect();
        let names: Vec<String> = at_risk.into_iter().collect();
        if names.is_empty() {
            return None;
        }
        Some(format!(
            "gateways will reject any version of their models ({}) that {gone} signed; run \
             \"tidegate keys rotate {gone}\" to keep them valid",
            names.join(", ")
        ))
    }

    fn rejection_warnings(
        &self,
        documents: impl Iterator<Item = TargetDigest>,
        trust: &TrustStore,
        now: Timestamp,
    ) -> Vec<String> {
        let distinct: BTreeSet<TargetDigest> = documents.collect();
        let known = distinct.into_iter().filter_map(|target| self.documents.get(artifact(target)));
        let mut warnings: Vec<String> = known.filter_map(|document| rejection_reason(document, trust, now)).collect();
        if warnings.len() > NAMED_MAX {
            let more = warnings.len() - NAMED_MAX;
            warnings.truncate(NAMED_MAX);
            warnings.push(format!("and {more} more documents"));
        }
        warnings
    }
}

/// Returns an error message if gateways would reject this configuration document on delivery, because its signer is
/// untrusted or it has expired.
fn rejection_reason(document: &DocumentInfo, trust: &TrustStore, now: Timestamp) -> Option<String> {
    let DocumentInfo { sha256, version, signer, expires, .. } = document;
    if !document.keys.iter().any(|id| trust.trusts(Role::Artifact, *id)) {
        return Some(format!(
            "gateways reject document version {version} ({sha256}) because they do not trust its signer {signer}; \
             run \"tidegate keys rotate {signer}\" to sign it again"
        ));
    }
    let expires = expires.filter(|expires| now >= *expires)?;
    Some(format!(
        "gateways reject document version {version} ({sha256}) because it expired at {expires}; push it again with a \
         later expiry time"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::documents::UploadInfo;
    use crate::state::rollout::{Author, Event, EventKind, GatewayName};
    use crate::state::{ControlState, target};
    use tidegate_config::edge::Downlink;
    use tidegate_fleet::artifact::model::ModelName;
    use tidegate_fleet::artifact::{self, Envelope, Mode, ModelAssignment, PayloadKind, SecretKey, TrustBundle};
    use tidegate_topics::EntryId;

    const ROOT: u8 = 9;

    fn key(n: u8) -> SecretKey {
        SecretKey::from_seed(&[n; 32]).unwrap()
    }

    fn bundle(artifact: &[u8], revoked: &[u8]) -> TrustBundle {
        let keys = |seeds: &[u8]| seeds.iter().map(|n| key(*n).public().clone()).collect();
        TrustBundle { artifact_keys: keys(artifact), revoked: keys(revoked), ..TrustBundle::example() }
    }

    fn request(state: &mut ControlState, what: EventKind) {
        let event = Event { at_ms: 1, by: Author::Operator { name: "ada".into() }, what, based_on: None };
        state.apply_event(Some(&serde_json::to_vec(&event).unwrap())).result.unwrap();
    }

    fn store(state: &mut ControlState, envelope: &Envelope) {
        let origin = UploadInfo { position: EntryId { ledger: 1, entry: 1 }, by: "anna".into(), at_ms: 1 };
        state.apply_document(Some(envelope.encode().as_bytes()), origin).unwrap();
    }

    /// Returns a cloud state that trusts key 1 and assigns version 3 of a document to a gateway.
    fn assigned(expires: &str, by: &[u8]) -> (ControlState, Envelope) {
        let downlink = Downlink {
            root_keys: vec![key(ROOT).public().to_string()],
            artifact_keys: vec![key(1).public().to_string()],
            ..Downlink::default()
        };
        let mut state = ControlState::new(TrustStore::new(&downlink).unwrap());
        let text = format!("[document]\nversion = 3\n{expires}");
        let unsigned = Envelope::new(PayloadKind::Config, text.as_bytes().to_vec());
        let document = by.iter().fold(unsigned.clone(), |document, n| document.signed_by(&key(*n)));
        store(&mut state, &document);
        let given = Some(target(artifact::Sha256Digest::of(text.as_bytes())));
        request(&mut state, EventKind::Assigned { gateways: vec![GatewayName::from("press-7")], target: given.into() });
        (state, unsigned)
    }

    #[test]
    fn document_signed_only_by_revoked_key_is_flagged_until_signed_again() {
        let (mut state, unsigned) = assigned("", &[1]);
        assert_eq!(state.trust_check().untrusted_documents(), [""; 0]);
        state.documents.set_bundle(&bundle(&[2], &[1]));
        let refused = state.trust_check().untrusted_documents();
        assert!(refused.len() == 1 && refused[0].contains("document version 3 "), "{refused:?}");

        state.to_send.clear();
        store(&mut state, &unsigned.signed_by(&key(2)));
        assert_eq!(state.trust_check().untrusted_documents(), [""; 0]);
        assert!(state.to_send.contains(&GatewayName::from("press-7")), "its inbox has the old signature");
    }

    #[test]
    fn trust_check_accepts_cosigned_document_and_flags_expired_one() {
        let (state, _) = assigned("expires = \"2027-01-01T00:00:00Z\"\n", &[1, 2]);
        let newer = TrustStore::of_bundle(&bundle(&[2], &[1]));
        let at = |text: &str| {
            state.trust_check().rejection_warnings(
                state.recent.gateway_documents(&state.rollouts),
                &newer,
                Timestamp::parse(text).unwrap(),
            )
        };
        assert_eq!(at("2026-12-31T23:59:59Z"), [""; 0]);
        assert!(at("2027-01-01T00:00:00Z")[0].contains("expired at 2027-01-01"));
    }

    #[test]
    fn removing_possible_model_signing_key_warns_about_assigned_models() {
        let (mut state, _) = assigned("", &[1]);
        let with = |artifact: &[u8], revoked: &[u8]| TrustStore::of_bundle(&bundle(artifact, revoked));
        assert_eq!(state.trust_check().model_signer_warning(&with(&[], &[1])), None, "there are none");
        let name = ModelName::parse("press").unwrap();
        let model = ModelAssignment { name, version: 7, digest: artifact::Sha256Digest::of(b"7"), mode: Mode::Active };
        request(
            &mut state,
            EventKind::ModelAssigned { gateways: vec![GatewayName::from("press-7")], model, reason: String::new() },
        );
        assert_eq!(state.trust_check().model_signer_warning(&with(&[1, 2], &[])), None, "no key goes");
        assert!(state.trust_check().model_signer_warning(&with(&[2], &[1])).unwrap().contains("(press)"));
    }
}
