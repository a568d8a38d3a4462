//! The part of the membership's [`State`] that is saved. Its format is frozen, like those of the types in it. `[pure]`
//!
//! Architecture invariant: the installed program of 0.3.0 must be able to run the gateway at any time, and needs this
//! file for it. A later release may add fields, but no variant and no new version.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Application, Fleet, Identity, Predecessor, Standing, State};
use tidegate_fleet::artifact::Sha256Digest;
use tidegate_fleet::join::SharedSecret;

#[derive(Serialize, Deserialize)]
pub(super) struct SavedState {
    identity: Identity,
    standing: Standing,
    application: Option<Application>,
    successor: Option<(Identity, SharedSecret)>,
    predecessors: Vec<Predecessor>,
    former: BTreeMap<String, SharedSecret>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    forgotten_ids: BTreeSet<String>,
    tokens: Vec<Sha256Digest>,
    fleet: Option<Fleet>,
}

impl From<State> for SavedState {
    fn from(state: State) -> Self {
        let State {
            identity,
            standing,
            application,
            successor,
            predecessors,
            former,
            forgotten_ids,
            tokens,
            fleet,
            ..
        } = state;
        Self { identity, standing, application, successor, predecessors, former, forgotten_ids, tokens, fleet }
    }
}

impl From<SavedState> for State {
    fn from(saved: SavedState) -> Self {
        let SavedState {
            identity,
            standing,
            application,
            successor,
            predecessors,
            former,
            forgotten_ids,
            tokens,
            fleet,
        } = saved;
        Self {
            identity,
            standing,
            application,
            successor,
            predecessors,
            former,
            forgotten_ids,
            tokens,
            fleet,
            asking_predecessor: None,
            lanes_generation: String::new(),
        }
    }
}
