//! One history: random steps of owner, thief and gateways, then the owner's cure, and then the checks.

use std::cell::RefCell;
use std::collections::BTreeSet;

use tidegate_control::state::membership::record::ExclusionKind;
use tidegate_fleet::artifact::assignment::NUMBER_MAX;
use tidegate_fleet::artifact::{Envelope, PayloadKind, Role, TrustBundle};
use tidegate_fleet::assignment_number::AssignmentNumber;
use tidegate_fleet::join::JoinToken;

use super::cloud::assignment;
use super::gateway::Gateway;
use super::network::Network;
use super::owner::{Help, Owner, Signer};
use super::thief::{LOOT, Thief};
use super::{one_in, pick};
use crate::support::random::Random;

const STEPS_PER_HISTORY: usize = 12;
const GATEWAYS_MAX: usize = 3;

/// The days of running time in which every gateway must be back. The owner runs one command per gateway and day.
const DAYS_MAX: usize = 4;

const DAY_MS: u64 = 86_400_000;
const YEAR_MS: u64 = 365 * DAY_MS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A new gateway gets a token. It may stay in stock for years.
    Ship,
    ReplaceGateway,
    Move,
    RevokeByMistake,
    Assign,
    Rotate(Role),
    RotateSpare,
    RotateCa,
    Relocate,
    GiveUpAddresses,
    BackUp,
    Restore,
    /// The owner deals with all thefts so far.
    Cure,
    /// A gateway is switched off, or on again years later.
    Switch,
    SetServerClock,
    StealServer,
    StealKey(Role),
    StealToken,
    StealGateway,
    /// The thief answers one gateway at the owner's addresses.
    Intercept,
    Push,
    Vandalize,
}

/// Each step with its weight.
pub const STEPS: [(Step, u64); 27] = [
    (Step::Ship, 4),
    (Step::ReplaceGateway, 1),
    (Step::Move, 3),
    (Step::RevokeByMistake, 1),
    (Step::Assign, 1),
    (Step::Rotate(Role::Root), 2),
    (Step::Rotate(Role::Artifact), 1),
    (Step::Rotate(Role::Controller), 1),
    (Step::Rotate(Role::Release), 1),
    (Step::RotateSpare, 1),
    (Step::RotateCa, 1),
    (Step::Relocate, 2),
    (Step::GiveUpAddresses, 2),
    (Step::BackUp, 2),
    (Step::Restore, 2),
    (Step::Cure, 3),
    (Step::Switch, 3),
    (Step::SetServerClock, 2),
    (Step::StealServer, 3),
    (Step::StealKey(Role::Root), 3),
    (Step::StealKey(Role::Artifact), 1),
    (Step::StealKey(Role::Release), 1),
    (Step::StealToken, 1),
    (Step::StealGateway, 1),
    (Step::Intercept, 6),
    (Step::Push, 3),
    (Step::Vandalize, 6),
];

pub struct History {
    seed: u64,
    random: Random,
    owner: Owner,
    thief: Thief,
    /// The honest gateways.
    gateways: Vec<Gateway>,
    stolen: Vec<Gateway>,
    /// Number of gateways so far.
    sites: u8,
    /// The last token for any name, and those that the owner has yet to revoke.
    token: Option<JoinToken>,
    leaked: Vec<JoinToken>,
    is_over: bool,
    log: Vec<String>,
    seen: BTreeSet<String>,
}

impl History {
    /// Runs and checks the history of `seed`. Returns the kinds of its steps and situations.
    pub fn run(seed: u64) -> BTreeSet<String> {
        let mut random = Random::seeded(seed);
        let mut history = Self {
            seed,
            owner: Owner::init(Random::seeded(random.below(u64::MAX)), 56 * YEAR_MS),
            thief: Thief::new(Random::seeded(random.below(u64::MAX))),
            random,
            gateways: Vec::new(),
            stolen: Vec::new(),
            sites: 0,
            token: None,
            leaked: Vec::new(),
            is_over: false,
            log: Vec::new(),
            seen: BTreeSet::new(),
        };
        history.step(Step::Ship);
        let weighted: Vec<Step> = STEPS.iter().flat_map(|(step, weight)| (0..*weight).map(|_| *step)).collect();
        let mut done = 0;
        while done < STEPS_PER_HISTORY {
            let step = *pick(&mut history.random, &weighted).unwrap();
            done += usize::from(history.step(step));
        }
        history.bring_back();
        history.check_revocations();
        std::mem::take(&mut history.seen)
    }

    /// Takes `step` if it is possible now. One gateway then runs for a day.
    fn step(&mut self, step: Step) -> bool {
        let at = self.random.below(self.gateways.len() as u64) as usize;
        if !self.is_possible(step, at) {
            return false;
        }
        self.log.push(format!("{step:?} ({})", self.gateways.get(at).map_or("", |gateway| &gateway.names[0])));
        self.seen.insert(format!("{step:?}"));
        self.take(step, at);
        self.thief.chains.append(&mut self.owner.published);
        let at = self.random.below(self.gateways.len() as u64) as usize;
        if self.gateways[at].is_on {
            self.run_for_a_day(at, self.thief.server.is_some());
        }
        self.check_barred_keys();
        true
    }

    fn is_possible(&self, step: Step, at: usize) -> bool {
        let has_server = self.thief.server.is_none();
        let bundle = &self.owner.server.disk.bundle;
        match step {
            Step::Switch | Step::StealKey(_) | Step::Cure => true,
            Step::Intercept | Step::Push => self.gateways[at].is_on,
            Step::Vandalize => !has_server,
            Step::Ship => has_server && self.gateways.len() < GATEWAYS_MAX,
            Step::StealGateway => self.gateways.len() > 1 && self.gateways[at].state.has_joined(),
            // As documented: the spare root has named the new address, and no gateway lacks its bundle.
            Step::GiveUpAddresses => {
                let is_informed = |gateway: &Gateway| gateway.state.has_joined() && gateway.bundle() == Some(bundle);
                self.owner.addresses.len() > 1
                    && bundle.spare_addresses == bundle.addresses
                    && self.gateways.iter().all(is_informed)
            }
            _ => has_server,
        }
    }

    fn take(&mut self, step: Step, at: usize) {
        let Self { owner, thief, gateways, random, .. } = self;
        match step {
            Step::Ship => self.ship(None),
            Step::ReplaceGateway => {
                let broken = gateways.remove(at);
                self.ship(Some(broken.names));
            }
            Step::Move => {
                let name = format!("{}-{}", gateways[at].names[0], self.log.len());
                owner.server.move_to(&gateways[at].gateway(), &name);
                gateways[at].names.push(name);
            }
            Step::RevokeByMistake => {
                let kind = if one_in(random, 2) { ExclusionKind::Revoke } else { ExclusionKind::Remove };
                owner.server.exclude(&gateways[at].gateway(), kind);
            }
            Step::Assign => {
                let message = owner.server.assign(gateways[at].gateway().as_str());
                _ = gateways[at].receive(&message);
            }
            Step::Rotate(role) => owner.rotate(role),
            Step::RotateSpare => owner.rotate_spare(),
            Step::RotateCa => owner.rotate_ca(),
            Step::Relocate => owner.relocate(if one_in(random, 3) { Signer::Everyday } else { Signer::Spare }),
            Step::GiveUpAddresses => {
                owner.addresses.clone_from(&owner.server.disk.bundle.addresses);
                self.token = None;
            }
            Step::BackUp => owner.back_up(),
            Step::Restore => {
                let loses_bundle = owner.backup.bundle != owner.server.disk.bundle;
                owner.restore();
                self.note(loses_bundle, "a restore loses a bundle");
            }
            Step::Cure => self.cure(),
            Step::Switch => {
                gateways[at].is_on = !gateways[at].is_on;
                owner.server.now_ms += if gateways[at].is_on { 3 * YEAR_MS } else { 0 };
            }
            Step::SetServerClock => owner.server.now_ms = pick(random, &[0, 26, 56, 96]).unwrap() * YEAR_MS,
            Step::StealServer => thief.take_server(&owner.server),
            Step::StealKey(Role::Root) => thief.keys.push(owner.root.clone()),
            Step::StealKey(Role::Release) => thief.keys.push(owner.release.clone()),
            Step::StealKey(_) => thief.keys.push(owner.artifact.clone()),
            Step::StealToken => {
                if let Some(token) = self.token.take() {
                    thief.squat(&mut owner.server, &gateways[at].names[0], &token.secret);
                    self.leaked.push(token);
                }
            }
            Step::StealGateway => self.stolen.push(gateways.remove(at)),
            Step::Intercept => self.run_for_a_day(at, true),
            Step::Push => {
                let is_accepted = thief.push(&mut gateways[at]);
                self.note(is_accepted, "a gateway has accepted the thief's assignment");
            }
            Step::Vandalize => thief.vandalize(&gateways[at].gateway()),
        }
    }

    /// Adds a gateway, which replaces the one that had `names`.
    fn ship(&mut self, names: Option<Vec<String>>) {
        self.sites += 1;
        let name = names.as_ref().map_or_else(|| format!("gateway{}", self.sites), |names| names[0].clone());
        let token = match self.token.clone() {
            Some(token) if names.is_none() && one_in(&mut self.random, 2) => token,
            _ => {
                let secret = self.owner.new_secret();
                let gateway_name = names.is_some().then_some(name.as_str());
                self.owner.server.create_token(secret, gateway_name, one_in(&mut self.random, 5))
            }
        };
        let mut gateway = Gateway::new(&name, self.sites, &token, &mut self.random);
        gateway.is_on = !one_in(&mut self.random, 4);
        self.gateways.push(gateway);
        // A token is worthless with a server that has never had its CA.
        if self.owner.backup.ca != self.owner.server.disk.ca {
            self.owner.back_up();
        }
        if names.is_none() {
            self.token = Some(token);
        }
    }

    fn cure(&mut self) {
        if let Some(stolen) = self.thief.lose_server() {
            let topics = one_in(&mut self.random, 2).then_some(stolen);
            let has_records = topics.as_ref().is_some_and(|stolen| stolen.records != self.owner.server.disk.records);
            self.note(has_records, "the thief's records outlast the recovery");
            self.owner.recover(topics);
            self.token = None;
        }
        for role in [Role::Root, Role::Artifact, Role::Release] {
            if self.is_stolen(role) {
                self.owner.rotate(role);
            }
        }
        for token in self.leaked.drain(..) {
            self.owner.revoke_token(token.secret.digest());
        }
        for gateway in &self.stolen {
            self.owner.lock_out(gateway);
        }
    }

    /// Returns whether the thief has the current key of `role`.
    fn is_stolen(&self, role: Role) -> bool {
        let key = match role {
            Role::Root => &self.owner.root,
            Role::Artifact => &self.owner.artifact,
            Role::Release => &self.owner.release,
            Role::Controller => &self.owner.server.disk.controller,
        };
        self.thief.keys.iter().any(|stolen| stolen.public() == key.public())
    }

    fn run_for_a_day(&mut self, at: usize, is_intercepted: bool) {
        let is_root_stolen = self.is_stolen(Role::Root);
        let Self { owner, thief, gateways, random, .. } = self;
        let gateway = &mut gateways[at];
        owner.server.now_ms += DAY_MS;
        let network = Network {
            server: &mut owner.server,
            addresses: if is_intercepted { &[] } else { &owner.addresses },
            thief: RefCell::new(thief),
            loses_replies: !self.is_over,
            random,
        };
        // Until the owner replaces a stolen root, its thief's bundles win.
        if gateway.run_for_a_day(network) && !is_root_stolen && gateway.bundle().is_some() {
            gateway.barred = owner.revoked.iter().map(|(_, key)| key.public().clone()).collect();
        }
        let state = &gateway.state;
        self.log.push(format!(
            "  {} asks {}: bundle {}, {}, {:?}",
            gateway.names[0],
            if is_intercepted { "the thief" } else { "its addresses" },
            state.bundle_version(),
            state.identity.gateway,
            state.standing
        ));
        let is_misled = gateway.bundle().is_some_and(|bundle| bundle.cas[0] == thief.cas[0]);
        let is_moved = state.identity.gateway.starts_with(LOOT);
        self.note(is_misled, "a gateway follows the thief's bundle");
        self.note(is_moved, "a gateway has a name from the thief");
    }

    fn note(&mut self, has_happened: bool, situation: &str) {
        if has_happened {
            self.seen.insert(situation.to_owned());
        }
    }

    /// Cures all thefts, and checks that every gateway then delivers and takes the owner's assignment.
    fn bring_back(&mut self) {
        self.log.push("The end: Cure".to_owned());
        self.is_over = true;
        self.cure();
        self.thief.chains.append(&mut self.owner.published);
        for at in 0..self.gateways.len() {
            self.run_for_a_day(at, false);
            let bundle = self.gateways[at].bundle();
            assert!(bundle == Some(&self.owner.server.disk.bundle), "a day has not brought the owner's bundle");
            for _ in 1..DAYS_MAX {
                if self.gateways[at].check_delivery(&self.owner.server).is_ok() {
                    break;
                }
                let help = self.owner.help(&self.gateways[at]);
                self.log.push(format!("Help: {help:?}"));
                self.note(help == Help::ApprovedUnknownKey, "the owner approves an unknown key");
                self.note(help == Help::ApprovedRevokedKey, "the owner approves a revoked key");
                self.run_for_a_day(at, false);
            }
        }
        for gateway in &mut self.gateways {
            assert_eq!(gateway.check_delivery(&self.owner.server), Ok(()), "{} needs a visit", gateway.names[0]);
            let message = self.owner.server.assign(gateway.gateway().as_str());
            assert_eq!(gateway.receive(&message), Ok(()), "{} rejects the owner's assignment", gateway.names[0]);
        }
    }

    fn check_barred_keys(&self) {
        for gateway in self.gateways.iter().filter(|gateway| !gateway.barred.is_empty()) {
            let key = gateway.bundle().unwrap().keys().find(|key| gateway.barred.contains(key));
            assert_eq!(key, None, "{} has reached the owner, but trusts a revoked key", gateway.names[0]);
        }
    }

    /// Offers each gateway what the revoked keys and CAs can sign, and lets the stolen gateways ask the owner.
    fn check_revocations(&mut self) {
        self.log.push("The thief tries again".to_owned());
        let bundle = self.owner.server.disk.bundle.clone();
        for at in 0..self.gateways.len() {
            let gateway = &mut self.gateways[at];
            let secrets = self.owner.server.tag_secrets(&gateway.gateway());
            assert!(
                !secrets.iter().any(|secret| self.thief.tag_secrets.contains(secret)),
                "a stolen tag secret is valid"
            );
            let trust = gateway.trust();
            for (role, key) in &self.owner.revoked {
                let is_accepted = match role {
                    Role::Root => {
                        let forged = TrustBundle { version: NUMBER_MAX, ..bundle.clone() };
                        gateway.state.accept_bundles(&vec![forged.to_envelope().signed_by(key)].into(), None).is_ok()
                    }
                    Role::Controller => {
                        let number = AssignmentNumber::new(bundle.epoch, NUMBER_MAX);
                        gateway.receive(&assignment(gateway.gateway().as_str(), number, key)).is_ok()
                    }
                    Role::Artifact => [PayloadKind::Config, PayloadKind::DeviceList]
                        .into_iter()
                        .any(|kind| trust.verify(Envelope::new(kind, Vec::new()).signed_by(key), kind).is_ok()),
                    Role::Release => trust.trusts(Role::Release, key.public().id()),
                };
                assert!(!is_accepted, "{} accepts a revoked key of the role {role:?}", gateway.names[0]);
            }
            let requests = self.thief.requests;
            self.run_for_a_day(at, true);
            assert_eq!(self.thief.requests, requests, "a gateway still trusts the thief's server");
            assert!(self.gateways[at].bundle() == Some(&bundle), "a gateway has left the owner's bundle");
        }
        self.gateways = std::mem::take(&mut self.stolen);
        for at in 0..self.gateways.len() {
            self.run_for_a_day(at, false);
            assert!(self.gateways[at].check_delivery(&self.owner.server).is_err(), "a stolen gateway delivers");
        }
    }
}

impl Drop for History {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log.join("\n"));
            eprintln!("TIDEGATE_TEST_SIZE=long TIDEGATE_TEST_SEED={} begins with this history", self.seed);
        }
    }
}
