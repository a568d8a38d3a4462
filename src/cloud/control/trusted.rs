//! Finds documents and models in use that gateways would reject, under the current keyring or a new one. [pure]

use std::collections::BTreeSet;

use super::documents::Known;
use super::state::{State, artefact};
use crate::rollout::{Digest, RolloutId};
use tidegate_common::event::Timestamp;
use tidegate_fleet::artefact::{KeyId, Role, Trust};

/// Maximum number of documents listed in a warning. Further ones are only counted.
const NAMED_MAX: usize = 5;

/// Returns whether `id` is a trusted artifact key that has not been revoked.
fn signs(trust: &Trust, id: KeyId) -> bool {
    !trust.is_revoked(id) && trust.keys(Role::Artefact).any(|key| key.id() == id)
}

/// Returns whether `newer` removes this cloud's controller key `own`, so that gateways would reject their inbox
/// messages.
///
/// A higher epoch is harmless, because all assignments are then sent again, signed with the next key.
pub fn silences(own: KeyId, before: &Trust, newer: &Trust) -> bool {
    // The cloud trusts its own key even without a keyring, so a keyring that names it adds a second occurrence.
    let named = |trust: &Trust| trust.keys(Role::Controller).filter(|key| key.id() == own).count();
    newer.epoch() == before.epoch() && (newer.is_revoked(own) || named(newer) < named(before))
}

/// Returns why gateways would reject this document if they do not have it yet, and the remedy.
fn refusal(known: &Known, trust: &Trust, now: Timestamp) -> Option<String> {
    let Known { sha256, version, signer, expires, .. } = known;
    if !known.keys.iter().any(|id| signs(trust, *id)) {
        return Some(format!(
            "gateways reject document version {version} ({sha256}) because they do not trust its signer {signer}; \
             sign the same text and version with another key, and push it again"
        ));
    }
    let expires = expires.filter(|expires| now >= *expires)?;
    Some(format!(
        "gateways reject document version {version} ({sha256}) because it expired at {expires}; push it again with a \
         later expiry time"
    ))
}

impl State {
    /// Returns a warning for each assigned or rollback document that gateways with `trust` would reject.
    pub fn refused_by(&self, trust: &Trust, now: Timestamp) -> Vec<String> {
        self.refusals(self.of_nodes(), trust, now)
    }

    /// Returns a warning for each document that this rollout assigned or restored and that gateways would reject.
    pub fn refused_of(&self, rollout: &RolloutId, now: Timestamp) -> Vec<String> {
        let lacking = self.rollouts.assigned().filter_map(|node| {
            let assigned = self.rollouts.assignment(node)?;
            let target = assigned.target.filter(|_| assigned.document_rollout.as_ref() == Some(rollout))?;
            let runs = self.fleet.get(node).and_then(|seen| seen.committed.sha256);
            (runs != Some(artefact(target))).then_some(target)
        });
        self.refusals(lacking, self.documents.trust(), now)
    }

    /// Returns a warning if `newer` removes an artifact key that may have signed assigned models. Only the catalog
    /// knows the actual signers.
    pub fn models_in_doubt(&self, newer: &Trust) -> Option<String> {
        let before = self.documents.trust();
        let mut signers = before.keys(Role::Artefact).map(|key| key.id());
        let gone = signers.find(|id| signs(before, *id) && !signs(newer, *id))?;
        let assigned = self.rollouts.assigned().filter_map(|node| self.rollouts.assignment(node));
        let models = assigned.flat_map(|assigned| assigned.models).map(|model| model.name.to_string());
        let names: Vec<String> = models.collect::<BTreeSet<_>>().into_iter().collect();
        (!names.is_empty()).then(|| {
            format!(
                "gateways will reject any version of their models ({}) that {gone} signed; find these with \
                 \"tidegate model show\" and publish each again with a higher version and another key (no data is \
                 transferred twice)",
                names.join(", ")
            )
        })
    }

    fn refusals(&self, documents: impl Iterator<Item = Digest>, trust: &Trust, now: Timestamp) -> Vec<String> {
        let documents: BTreeSet<Digest> = documents.collect();
        let known = documents.into_iter().filter_map(|target| self.documents.get(artefact(target)));
        let mut refusals: Vec<String> = known.filter_map(|known| refusal(known, trust, now)).collect();
        if refusals.len() > NAMED_MAX {
            let more = refusals.len() - NAMED_MAX;
            refusals.truncate(NAMED_MAX);
            refusals.push(format!("and {more} more documents"));
        }
        refusals
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::documents::{Origin, Position};
    use crate::control::state::target;
    use crate::rollout::{Author, Event, NodeId, What};
    use tidegate_config::edge::Downlink;
    use tidegate_fleet::artefact::model::Name;
    use tidegate_fleet::artefact::{self, Envelope, Keyring, Kind, Mode, ModelAssigned, SecretKey};

    const ROOT: u8 = 9;

    fn key(n: u8) -> SecretKey {
        SecretKey::from_seed(&[n; 32]).unwrap()
    }

    fn keyring(version: u64, artefact: &[u8], revoked: &[u8]) -> Envelope {
        let keyring = Keyring {
            version,
            epoch: 0,
            issued_at: Timestamp::from_unix_ms(0),
            artefact_keys: artefact.iter().map(|n| key(*n).public().clone()).collect(),
            controller_keys: Vec::new(),
            revoked: revoked.iter().map(|n| key(*n).public().id()).collect(),
        };
        keyring.to_envelope().signed_by(&key(ROOT))
    }

    fn order(state: &mut State, what: What) {
        let event = Event { at_ms: 1, by: Author::Operator { name: "ada".into() }, what };
        state.log(Some(&serde_json::to_vec(&event).unwrap())).result.unwrap();
    }

    fn store(state: &mut State, envelope: &Envelope) {
        let origin = Origin { place: Position { ledger: 1, entry: 1 }, by: "anna".into(), at_ms: 1 };
        state.document(Some(envelope.encode().as_bytes()), origin).unwrap();
    }

    /// Returns a cloud state that trusts key 1 and assigns version 3 of a document to a gateway.
    fn assigned(expires: &str, by: &[u8]) -> (State, Envelope) {
        let own = Downlink {
            root_keys: vec![key(ROOT).public().to_string()],
            artifact_keys: vec![key(1).public().to_string()],
            ..Downlink::default()
        };
        let mut state = State::new(Trust::new(&own).unwrap());
        let text = format!("[document]\nversion = 3\n{expires}");
        let unsigned = Envelope::new(Kind::Config, text.as_bytes().to_vec());
        let document = by.iter().fold(unsigned.clone(), |document, n| document.signed_by(&key(*n)));
        store(&mut state, &document);
        let given = Some(target(artefact::Digest::of(text.as_bytes())));
        order(&mut state, What::Assigned { nodes: vec![NodeId::from("press-7")], target: given });
        (state, unsigned)
    }

    #[test]
    fn a_document_whose_only_key_goes_is_named_until_it_is_signed_anew_and_goes_out_again() {
        let (mut state, unsigned) = assigned("", &[1]);
        let now = Timestamp::from_unix_ms(0);
        assert_eq!(state.refused_by(state.documents.trust(), now), [""; 0]);
        let next = keyring(1, &[2], &[1]);
        let newer = state.documents.trust().with_keyring(next.clone()).unwrap();
        let refused = state.refused_by(&newer, now);
        assert!(refused.len() == 1 && refused[0].contains("document version 3 "), "{refused:?}");
        store(&mut state, &next);

        state.to_send.clear();
        store(&mut state, &unsigned.signed_by(&key(2)));
        assert_eq!(state.refused_by(&newer, now), [""; 0]);
        assert!(state.to_send.contains(&NodeId::from("press-7")), "its inbox has the old signature");
    }

    #[test]
    fn one_that_another_key_has_signed_as_well_is_not_refused_and_one_that_is_over_is() {
        let (state, _) = assigned("expires = \"2027-01-01T00:00:00Z\"\n", &[1, 2]);
        let newer = state.documents.trust().with_keyring(keyring(1, &[2], &[1])).unwrap();
        let at = |text: &str| state.refused_by(&newer, Timestamp::parse(text).unwrap());
        assert_eq!(at("2026-12-31T23:59:59Z"), [""; 0]);
        assert!(at("2027-01-01T00:00:00Z")[0].contains("expired at 2027-01-01"));
    }

    #[test]
    fn a_keyring_that_takes_the_cloud_s_own_key_away_silences_it_unless_all_goes_out_again() {
        let (own, next) = (key(5), key(6));
        let downlink = Downlink {
            root_keys: vec![key(ROOT).public().to_string()],
            controller_keys: vec![own.public().to_string()],
            ..Downlink::default()
        };
        let alone = Trust::new(&downlink).unwrap();
        let with = |before: &Trust, version: u64, epoch: u64, named: &[&SecretKey], revoked: &[&SecretKey]| {
            let keyring = Keyring {
                version,
                epoch,
                issued_at: Timestamp::from_unix_ms(0),
                artefact_keys: Vec::new(),
                controller_keys: named.iter().map(|key| key.public().clone()).collect(),
                revoked: revoked.iter().map(|key| key.public().id()).collect(),
            };
            before.with_keyring(keyring.to_envelope().signed_by(&key(ROOT))).unwrap()
        };
        let silences = |before: &Trust, newer: &Trust| silences(own.public().id(), before, newer);
        let both = with(&alone, 1, 0, &[&own, &next], &[]);
        assert!(!silences(&alone, &both) && !silences(&alone, &with(&alone, 1, 0, &[&next], &[])));
        assert!(silences(&alone, &with(&alone, 1, 0, &[&next], &[&own])));
        assert!(silences(&both, &with(&both, 2, 0, &[&next], &[])), "gateways may have it from the keyring alone");
        assert!(!silences(&both, &with(&both, 2, 1, &[&next], &[&own])));
    }

    #[test]
    fn models_that_gateways_have_are_named_when_a_key_goes_that_may_have_signed_them() {
        let (mut state, _) = assigned("", &[1]);
        let with = |state: &State, ring: Envelope| state.documents.trust().with_keyring(ring).unwrap();
        assert_eq!(state.models_in_doubt(&with(&state, keyring(1, &[], &[1]))), None, "there are none");
        let name = Name::parse("press").unwrap();
        let model = ModelAssigned { name, version: 7, digest: artefact::Digest::of(b"7"), mode: Mode::Active };
        order(&mut state, What::ModelAssigned { nodes: vec![NodeId::from("press-7")], model, reason: String::new() });
        assert_eq!(state.models_in_doubt(&with(&state, keyring(1, &[2], &[]))), None, "no key goes");
        assert!(state.models_in_doubt(&with(&state, keyring(1, &[2], &[1]))).unwrap().contains("(press)"));
    }
}
