//! Tests which trust bundle may follow which, with examples and with seeded histories of an owner and a thief.

use proptest::prelude::*;

use super::assignment::NUMBER_MAX;
use super::*;

const SPARE: u8 = 11;

fn public(seeds: &[u8]) -> Vec<PublicKey> {
    seeds.iter().map(|seed| key(*seed).public().clone()).collect()
}

fn signed(bundle: &TrustBundle, by: u8) -> Envelope {
    bundle.to_envelope().signed_by(&key(by))
}

#[test]
fn only_the_spare_root_changes_roots_or_takes_back() {
    let current = TrustBundle { version: 5, epoch: 3, revoked: public(&[4]), ..TrustBundle::example() };
    let changes: [fn(&mut TrustBundle); 5] = [
        |next| next.root_keys = public(&[ROOT, STRANGER]),
        |next| next.root_keys.reverse(),
        |next| next.spare_addresses.clear(),
        |next| (next.cas, next.addresses) = (Vec::new(), vec!["127.0.0.1:1".to_owned()]),
        |next| next.revoked.clear(),
    ];
    for change in changes {
        let mut next = TrustBundle { version: 6, ..current.clone() };
        assert_eq!(current.successor(&signed(&next, ROOT)), Ok(next.clone()));
        change(&mut next);
        assert_eq!(current.successor(&signed(&next, ROOT)).unwrap_err().code(), "bundle-needs-spare");
        (next.spare_version, next.version) = (1, 1);
        assert_eq!(current.successor(&signed(&next, ROOT)).unwrap_err().code(), "bundle-needs-spare");
        assert_eq!(current.successor(&signed(&next, STRANGER)).unwrap_err().code(), "unknown-key");
        assert_eq!(current.successor(&signed(&next, SPARE)), Ok(next));
    }
}

#[test]
fn bundle_is_rejected_if_it_is_not_newer_or_revokes_its_own_key() {
    let current = TrustBundle { version: 5, ..TrustBundle::example() };
    let code = |next: TrustBundle| current.successor(&signed(&next, ROOT)).unwrap_err().code();
    assert_eq!(code(TrustBundle { version: 4, ..current.clone() }), "bundle-older");
    assert_eq!(code(TrustBundle { epoch: 1, ..current.clone() }), "bundle-older");
    assert_eq!(code(TrustBundle { version: 6, epoch: 7, ..current.clone() }), "malformed");
    assert_eq!(code(TrustBundle { version: 6, revoked: public(&[SPARE]), ..current.clone() }), "malformed");
    assert_eq!(current.follow(&vec![signed(&current, ROOT)].into()).rejection, None);
}

#[test]
fn bundles_with_equal_versions_and_other_content_are_told_apart() {
    let genuine = TrustBundle::example();
    assert_ne!(
        TrustBundle { artifact_keys: public(&[STRANGER]), ..genuine.clone() }.full_version(),
        genuine.full_version()
    );
    assert_eq!(TrustBundle::unverified(&signed(&genuine, ROOT)).unwrap().full_version(), genuine.full_version());
}

const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;

/// Clocks that are unset, decades behind, right, decades ahead, and broken.
const CLOCKS_MS: [u64; 5] = [0, 26 * YEAR_MS, 56 * YEAR_MS, 96 * YEAR_MS, u64::MAX];

fn next_bundle(previous: &TrustBundle, by: u8, now_ms: u64) -> TrustBundle {
    let signing =
        Signing { previous: Some(previous), checked: None, is_spare: by == SPARE, wants_new_epoch: true, now_ms };
    previous.clone().numbered(signing)
}

#[test]
fn spare_root_starts_a_new_epoch_after_any_restore_with_any_clock() {
    for (lost_ms, now_ms) in CLOCKS_MS.into_iter().flat_map(|lost_ms| CLOCKS_MS.map(|now_ms| (lost_ms, now_ms))) {
        for lost in [&[ROOT][..], &[SPARE], &[SPARE, ROOT, SPARE, ROOT]] {
            let mut server = TrustBundle::example();
            let gateway = lost
                .iter()
                .fold(server.clone(), |old, by| old.successor(&signed(&next_bundle(&old, *by, lost_ms), *by)).unwrap());
            for _ in 0..=gateway.spare_version {
                server = next_bundle(&server, SPARE, now_ms);
            }
            assert!(gateway.successor(&signed(&server, SPARE)).unwrap().epoch > gateway.epoch);
        }
    }
}

#[test]
fn one_bundle_passes_a_lost_one_if_the_clock_is_right() {
    for by in [ROOT, SPARE] {
        let backup = TrustBundle::example();
        let lost = next_bundle(&backup, by, 56 * YEAR_MS);
        let new = next_bundle(&backup, by, 57 * YEAR_MS);
        assert!(lost.successor(&signed(&new, by)).unwrap().epoch > lost.epoch);
    }
}

#[test]
fn dropped_key_starts_a_new_epoch_and_added_key_does_not() {
    let old = TrustBundle::example();
    let signing = Signing { previous: Some(&old), checked: None, is_spare: false, wants_new_epoch: false, now_ms: 9 };
    assert_eq!(TrustBundle { release_keys: public(&[4]), ..old.clone() }.numbered(signing).epoch, 0);
    assert_eq!(TrustBundle { artifact_keys: public(&[4]), ..old.clone() }.numbered(signing).epoch, 9);
}

#[test]
fn forged_file_cannot_use_up_the_versions_of_the_spare_root() {
    let forged = TrustBundle { spare_version: NUMBER_MAX - 1, version: NUMBER_MAX, ..TrustBundle::example() };
    let new = next_bundle(&forged, SPARE, 5);
    assert_eq!((new.spare_version, new.version), (101, 5));
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// The owner replaces the artifact key with the everyday root.
    Rotate,
    /// The owner replaces the everyday root with the spare, and perhaps the spare too.
    Recover { replaces_spare: bool },
    /// A thief with an everyday root of any age offers a gateway a bundle. The bits of `changes` say what is in it.
    Forge { gateway: usize, root: prop::sample::Index, changes: u8 },
    /// Somebody offers a gateway a bundle that was signed before.
    Replay { gateway: usize, which: prop::sample::Index },
    /// A gateway gets the owner's chain.
    Contact { gateway: usize },
}

const GATEWAYS: usize = 3;

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        Just(Step::Rotate),
        any::<bool>().prop_map(|replaces_spare| Step::Recover { replaces_spare }),
        (0..GATEWAYS, any::<prop::sample::Index>(), prop_oneof![0..4_u8, any::<u8>()])
            .prop_map(|(gateway, root, changes)| Step::Forge { gateway, root, changes }),
        (0..GATEWAYS, any::<prop::sample::Index>()).prop_map(|(gateway, which)| Step::Replay { gateway, which }),
        (0..GATEWAYS).prop_map(|gateway| Step::Contact { gateway }),
    ]
}

struct Owner {
    bundle: TrustBundle,
    chain: BundleChain,
    /// The seeds of all everyday roots, the current one last.
    roots: Vec<u8>,
    spare: u8,
    next_seed: u8,
}

impl Owner {
    fn new_key(&mut self) -> u8 {
        self.next_seed += 1;
        self.next_seed
    }

    fn rotate(&mut self) -> Envelope {
        let new = public(&[self.new_key()]);
        self.bundle.revoked.extend(std::mem::replace(&mut self.bundle.artifact_keys, new));
        self.bundle.version += 1;
        signed(&self.bundle, self.roots[self.roots.len() - 1])
    }

    fn recover(&mut self, replaces_spare: bool) -> Envelope {
        let (root, signer) = (self.new_key(), self.spare);
        self.roots.push(root);
        if replaces_spare {
            self.spare = self.new_key();
        }
        self.bundle.root_keys = public(&[root, self.spare]);
        self.bundle.spare_version += 1;
        self.bundle.version = 1;
        self.bundle.epoch = self.bundle.position();
        signed(&self.bundle, signer).signed_by(&key(root))
    }
}

fn forge(known: &TrustBundle, changes: u8) -> TrustBundle {
    let edits: [fn(&mut TrustBundle); 7] = [
        |bundle| bundle.version = NUMBER_MAX,
        |bundle| bundle.epoch = bundle.position(),
        |bundle| bundle.epoch = NUMBER_MAX,
        |bundle| bundle.spare_version = NUMBER_MAX,
        |bundle| bundle.spare_addresses = vec!["thief.example:443".to_owned()],
        |bundle| bundle.root_keys[1] = key(STRANGER).public().clone(),
        |bundle| bundle.revoked.clear(),
    ];
    let mut forged = TrustBundle { version: known.version + 1, release_keys: public(&[STRANGER]), ..known.clone() };
    for (bit, edit) in edits.into_iter().enumerate() {
        if changes & (1 << bit) != 0 {
            edit(&mut forged);
        }
    }
    forged
}

proptest! {
    #![proptest_config(tidegate_common::cases!(80))]

    /// However long a gateway was away and whatever it took from a thief, it ends with the owner's bundle.
    #[test]
    fn spare_root_wins_every_gateway_back_from_a_thief(history in prop::collection::vec(step(), 0..24)) {
        let first = TrustBundle::example();
        let mut published = vec![signed(&first, ROOT)];
        let chain = published.clone().into();
        let mut owner = Owner { bundle: first.clone(), chain, roots: vec![ROOT], spare: SPARE, next_seed: 20 };
        let mut gateways = vec![first.clone(); GATEWAYS];
        // The last spare version at which a gateway has taken something from the thief.
        let mut misled_at = [None; GATEWAYS];
        let ending = (0..GATEWAYS).map(|gateway| Step::Contact { gateway });
        for step in history.into_iter().chain([Step::Recover { replaces_spare: false }]).chain(ending) {
            let (at, offer) = match step {
                Step::Rotate | Step::Recover { .. } => {
                    let envelope = match step {
                        Step::Recover { replaces_spare } => owner.recover(replaces_spare),
                        _ => owner.rotate(),
                    };
                    owner.chain.push(envelope.clone());
                    published.push(envelope);
                    prop_assert_eq!(&owner.chain.newest().unwrap().0, &owner.bundle);
                    prop_assert!(owner.chain.envelopes().len() <= 2 * owner.roots.len());
                    continue;
                }
                Step::Forge { gateway, root, changes } => {
                    published.push(signed(&forge(&gateways[gateway], changes), *root.get(&owner.roots)));
                    (gateway, published[published.len() - 1..].to_vec().into())
                }
                Step::Replay { gateway, which } => (gateway, vec![which.get(&published).clone()].into()),
                Step::Contact { gateway } => (gateway, BundleChain::decode(&owner.chain.encode()).unwrap()),
            };
            let before = gateways[at].clone();
            let after = before.follow(&offer).bundle;
            prop_assert!(after.spare_version >= before.spare_version && after.epoch >= before.epoch);
            prop_assert_eq!(&after.spare_addresses, &first.spare_addresses);
            let next_spare = TrustBundle { spare_version: owner.bundle.spare_version + 1, ..first.clone() };
            prop_assert!(after.epoch < next_spare.position(), "the next epoch of the spare is free");
            if !after.release_keys.is_empty() {
                misled_at[at] = Some(after.spare_version);
            }
            if matches!(step, Step::Contact { .. }) && misled_at[at] != Some(owner.bundle.spare_version) {
                prop_assert_eq!(&after, &owner.bundle);
            }
            gateways[at] = after;
        }
        for gateway in &gateways {
            prop_assert_eq!(gateway, &owner.bundle);
            prop_assert_eq!(&gateway.follow(&published.clone().into()).bundle, gateway);
        }
    }
}
