//! The owner, who has the offline keys and a backup, and uses only the documented commands at the center.

use std::collections::BTreeSet;

use tidegate_control::state::membership::Standing;
use tidegate_control::state::membership::record::{Change, ExclusionKind, Join, Permit};
use tidegate_control::state::rollout::GatewayName;
use tidegate_fleet::artifact::{
    BrokerAccess, BundleChain, Envelope, PublicKey, Role, Sha256Digest, Signing, TrustBundle,
};
use tidegate_fleet::join::{Fingerprint, SharedSecret};
use tidegate_topics::Cut;

use super::cloud::{Disk, Server};
use super::gateway::Gateway;
use super::thief::LOOT;
use super::{Key, bytes, new_ca, new_key};
use crate::support::random::Random;

pub struct Owner {
    pub server: Server,
    /// Where the server answers, the newest address last.
    pub addresses: Vec<String>,
    pub root: Key,
    pub artifact: Key,
    pub release: Key,
    /// The keys that were ever replaced.
    pub revoked: Vec<(Role, Key)>,
    pub backup: Disk,
    /// Each chain that was signed since the thief last looked, with its newest bundle.
    pub published: Vec<(BundleChain, TrustBundle)>,
    spare: Key,
    /// The owner's notes outside the server: the spare root's last version, and whom to lock out again after a restore.
    spare_version: u64,
    revoked_names: BTreeSet<GatewayName>,
    random: Random,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signer {
    Everyday,
    Spare,
}

/// What the owner did for a gateway that does not deliver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Help {
    None,
    Approved,
    ApprovedUnknownKey,
    ApprovedRevokedKey,
    RemovedRetiredName,
}

impl Owner {
    /// `tidegate init`.
    pub fn init(mut random: Random, now_ms: u64) -> Self {
        let [root, spare, artifact, release, controller] = [(); 5].map(|()| new_key(&mut random));
        let ca = new_ca(&mut random);
        let addresses = vec!["cloud-0.example:443".to_owned()];
        let bundle = TrustBundle {
            spare_addresses: addresses.clone(),
            addresses: addresses.clone(),
            cas: vec![ca.clone()],
            broker: BrokerAccess {
                pulsar: vec![format!("pulsar+ssl://{}", addresses[0])],
                tenant: "tidegate".to_owned(),
                cluster: "standalone".to_owned(),
                standby: Vec::new(),
                cas: vec![ca.clone()],
            },
            root_keys: public(&[&root, &spare]),
            artifact_keys: public(&[&artifact]),
            controller_keys: public(&[&controller]),
            release_keys: public(&[&release]),
            ..TrustBundle::example()
        };
        let chain = BundleChain::from(vec![bundle.to_envelope().signed_by(&root).signed_by(&spare)]);
        let disk = Disk {
            token_root: Fingerprint::of_key(&chain.newest().unwrap().1),
            chain: chain.clone(),
            bundle: bundle.clone(),
            ca,
            controller,
            secret: bytes(&mut random),
            records: Vec::new(),
            assignments: 0,
        };
        Self {
            server: Server::start(disk.clone(), now_ms),
            addresses,
            root,
            artifact,
            release,
            revoked: Vec::new(),
            backup: disk,
            published: vec![(chain, bundle)],
            spare,
            spare_version: 0,
            revoked_names: BTreeSet::new(),
            random,
        }
    }

    pub fn back_up(&mut self) {
        self.backup = self.server.disk.clone();
    }

    pub fn new_secret(&mut self) -> SharedSecret {
        SharedSecret::new(bytes(&mut self.random))
    }

    /// Replaces the key of `role`, which is the everyday one of the roots.
    pub fn rotate(&mut self, role: Role) {
        self.replace_key(role);
        self.sign(if role == Role::Root { Signer::Spare } else { Signer::Everyday });
    }

    /// Both spare roots sign. Older backups would need the old one, so the owner makes a new backup.
    pub fn rotate_spare(&mut self) {
        let old = std::mem::replace(&mut self.spare, new_key(&mut self.random));
        self.revoked.push((Role::Root, old.clone()));
        self.sign_with(&[old, self.spare.clone()], Signer::Spare);
        self.back_up();
    }

    pub fn rotate_ca(&mut self) {
        self.server.disk.ca = new_ca(&mut self.random);
        self.sign(Signer::Everyday);
    }

    /// Moves to a new address. The old ones keep working.
    pub fn relocate(&mut self, signer: Signer) {
        self.addresses.push(format!("cloud-{}.example:443", self.random.below(1 << 32)));
        self.sign(signer);
    }

    /// Restores the backup, and signs what it lacks.
    pub fn restore(&mut self) {
        self.server = Server::start(self.backup.clone(), self.server.now_ms);
        if self.is_revoked(self.server.disk.controller.public()) {
            self.server.disk.controller = new_key(&mut self.random);
        }
        self.sign_past_lost_bundles();
        self.repeat_revocations();
    }

    /// `tidegate keys recover` on a new server. With Pulsar, `topics` outlast the stolen one.
    pub fn recover(&mut self, topics: Option<Disk>) {
        let has_lost_bundles = self.backup.bundle != self.server.disk.bundle;
        self.replace_key(Role::Controller);
        let mut disk = Disk {
            ca: new_ca(&mut self.random),
            controller: self.server.disk.controller.clone(),
            secret: bytes(&mut self.random),
            ..self.backup.clone()
        };
        if let Some(topics) = topics {
            disk.records = topics.records;
            disk.assignments = topics.assignments;
        }
        self.server = Server::start(disk, self.server.now_ms);
        if has_lost_bundles {
            self.sign_past_lost_bundles();
        } else {
            self.sign(Signer::Everyday);
        }
        let names = self.server.members().after(None).map(|(gateway, _)| gateway.clone());
        for gateway in names.filter(|gateway| gateway.as_str().starts_with(LOOT)).collect::<Vec<_>>() {
            self.server.exclude(&gateway, ExclusionKind::Remove);
        }
        self.repeat_revocations();
        self.back_up();
    }

    /// `tidegate gateways revoke` for each name that a stolen gateway has had.
    pub fn lock_out(&mut self, stolen: &Gateway) {
        self.revoked_names.extend(stolen.names.iter().map(|name| GatewayName::from(name.as_str())));
        self.repeat_revocations();
    }

    /// `tidegate gateways token revoke --gateways`, which also hits the honest gateways that came with the token.
    pub fn revoke_token(&mut self, token: Sha256Digest) {
        self.server.record(Change::GatewaysRevoked { token, cut: Cut::default() });
    }

    /// Runs the one command that the center's lists suggest for `gateway`. The owner knows its site's address and its
    /// name, and reads its key from these lists.
    pub fn help(&mut self, gateway: &Gateway) -> Help {
        let members = self.server.members();
        let (gateway_name, key) = (gateway.gateway(), gateway.key());
        if members.claim(&gateway_name, &key).is_some() {
            self.server.record(Change::ClaimApproved { gateway: gateway_name, key, cut: Cut::default() });
            return Help::Approved;
        }
        let pending = members
            .after(None)
            .filter(|(_, member)| member.standing == Standing::Pending)
            .filter_map(|(_, member)| member.registration.as_ref())
            .find(|request| request.machine(&gateway.hardware).is_some());
        if let Some(request) = pending {
            self.server.record(Change::Approved { key: request.key.clone(), machine: None, cut: None });
            return Help::Approved;
        }
        let Some(asker) = self.server.refused.newest_first().find(|asker| asker.from == gateway.from).cloned() else {
            return Help::None;
        };
        match members.of_key(&asker.key) {
            Some((name, member, _)) if member.standing == Standing::Retired => {
                self.server.exclude(&name.clone(), ExclusionKind::Remove);
                return Help::RemovedRetiredName;
            }
            Some(_) => return Help::None,
            None => {}
        }
        let help = if members.is_revoked(&asker.key) { Help::ApprovedRevokedKey } else { Help::ApprovedUnknownKey };
        let join = Join {
            gateway: gateway.names[0].as_str().into(),
            key: asker.key,
            hardware: asker.hardware,
            tag_secret: self.new_secret(),
            permit: Permit::Receipt {
                profile: Default::default(),
                joined_ms: self.server.now_ms,
                token: None,
                has_moved: false,
            },
            cut: None,
            is_assigned: false,
            shard: Default::default(),
        };
        self.server.record(Change::KeyApproved { join: Box::new(join), cut: Cut::default() });
        help
    }

    pub fn is_revoked(&self, key: &PublicKey) -> bool {
        self.revoked.iter().any(|(_, revoked)| revoked.public() == key)
    }

    fn repeat_revocations(&mut self) {
        for gateway in &self.revoked_names {
            self.server.exclude(gateway, ExclusionKind::Revoke);
        }
    }

    fn replace_key(&mut self, role: Role) {
        let key = match role {
            Role::Root => &mut self.root,
            Role::Artifact => &mut self.artifact,
            Role::Release => &mut self.release,
            Role::Controller => &mut self.server.disk.controller,
        };
        self.revoked.push((role, std::mem::replace(key, new_key(&mut self.random))));
    }

    /// The spare root counts on from the restored file, so it signs once more for each of its bundles that is lost.
    fn sign_past_lost_bundles(&mut self) {
        let lost = self.spare_version;
        while self.server.disk.bundle.spare_version <= lost {
            self.sign(Signer::Spare);
        }
    }

    pub fn sign(&mut self, signer: Signer) {
        let key = if signer == Signer::Spare { self.spare.clone() } else { self.root.clone() };
        self.sign_with(&[key], signer);
    }

    /// Signs a bundle with the current keys, CA and address.
    fn sign_with(&mut self, keys: &[Key], signer: Signer) {
        let disk = &mut self.server.disk;
        let previous = &disk.bundle;
        let address = self.addresses.last().unwrap();
        let cas = vec![disk.ca.clone()];
        let former_cas = previous.former_cas.iter().copied().chain([previous.ca()]);
        let content = TrustBundle {
            addresses: vec![address.clone()],
            cas: cas.clone(),
            former_cas: former_cas.filter(|former| *former != disk.ca.fingerprint()).collect(),
            broker: BrokerAccess { pulsar: vec![format!("pulsar+ssl://{address}")], cas, ..previous.broker.clone() },
            root_keys: public(&[&self.root, &self.spare]),
            artifact_keys: public(&[&self.artifact]),
            controller_keys: public(&[&disk.controller]),
            release_keys: public(&[&self.release]),
            revoked: self.revoked.iter().map(|(_, key)| key.public().clone()).collect(),
            ..previous.clone()
        };
        let is_spare = signer == Signer::Spare;
        let checked = is_spare.then(|| disk.chain.last_signed_by(previous.spare_roots()).unwrap());
        let bundle = content.numbered(Signing {
            previous: Some(previous),
            checked: checked.as_ref(),
            is_spare,
            wants_new_epoch: false,
            now_ms: self.server.now_ms,
        });
        disk.chain.push(keys.iter().map(|key| &**key).fold(bundle.to_envelope(), Envelope::signed_by));
        let (newest, token_root) = disk.chain.newest().unwrap();
        assert_eq!(newest, bundle);
        disk.token_root = Fingerprint::of_key(&token_root);
        disk.bundle = newest;
        self.spare_version = self.spare_version.max(bundle.spare_version);
        self.published.push((disk.chain.clone(), bundle));
    }
}

fn public(keys: &[&Key]) -> Vec<PublicKey> {
    keys.iter().map(|key| key.public().clone()).collect()
}
