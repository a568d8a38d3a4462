//! A seeded model of a cloud, its gateways, their owner and a thief. It checks that no mistake or theft at the center
//! needs a visit to a gateway.
//!
//! The program's own code makes the decisions: the chain of trust bundles, a gateway's dialog, state and schedule, the
//! cloud's admission and membership, and the acceptance of assignments. The model supplies network, disks, clocks and
//! people. A certificate is only the name of its CA.
//!
//! Outside the promise, and so outside the model: a stolen spare root, two lost roots, and a thief's program that has
//! run. The model has no clones and no backlog of events.

mod cloud;
mod gateway;
mod history;
mod network;
mod owner;
mod thief;

use std::collections::BTreeSet;
use std::rc::Rc;

use tidegate_fleet::artifact::{CaCertificate, SecretKey};

use self::history::{History, STEPS};
use crate::support::random::Random;
use crate::support::{seeds, size};

/// The number of histories in CI. Fewer may lack a kind of step.
const HISTORIES: u64 = 100;

/// What the histories must have led to, besides each kind of step.
const SITUATIONS: [&str; 7] = [
    "a gateway follows the thief's bundle",
    "a gateway has a name from the thief",
    "a gateway has accepted the thief's assignment",
    "a restore loses a bundle",
    "the thief's records outlast the recovery",
    "the owner approves an unknown key",
    "the owner approves a revoked key",
];

type Key = Rc<SecretKey>;

#[test]
fn owner_gets_every_gateway_back_without_a_visit() {
    let seen: BTreeSet<String> = seeds(size(HISTORIES, 3000)).flat_map(History::run).collect();
    let steps = STEPS.iter().map(|(step, _)| format!("{step:?}"));
    let missing: Vec<_> = steps.chain(SITUATIONS.map(str::to_owned)).filter(|what| !seen.contains(what)).collect();
    assert!(missing.is_empty(), "no history has: {missing:?}");
}

fn bytes(random: &mut Random) -> [u8; 32] {
    std::array::from_fn(|_| random.below(256) as u8)
}

fn new_key(random: &mut Random) -> Key {
    Rc::new(SecretKey::from_seed(&bytes(random)).unwrap())
}

fn new_ca(random: &mut Random) -> CaCertificate {
    CaCertificate(bytes(random).to_vec())
}

fn one_in(random: &mut Random, count: u64) -> bool {
    random.below(count) == 0
}

fn pick<'a, T>(random: &mut Random, items: &'a [T]) -> Option<&'a T> {
    items.get(random.below(items.len() as u64) as usize)
}
