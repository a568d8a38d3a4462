//! A thief, who sees every gateway's state and every bundle, and signs and answers whatever hurts.

use std::time::Duration;

use tidegate_control::state::membership::record::{Change, ExclusionKind};
use tidegate_control::state::rollout::GatewayName;
use tidegate_fleet::artifact::assignment::NUMBER_MAX;
use tidegate_fleet::artifact::{BundleChain, CaCertificate, TrustBundle};
use tidegate_fleet::assignment_number::AssignmentNumber;
use tidegate_fleet::join::{Credentials, JoinRefusal, JoinReply, JoinRequest, SharedSecret};
use tidegate_membership::ContactError;
use tidegate_membership::state::State;

use super::cloud::{Disk, Server, assignment};
use super::gateway::Gateway;
use super::{Key, bytes, new_ca, new_key, one_in, pick};
use crate::support::random::Random;

/// The start of every name that the thief makes up.
pub const LOOT: &str = "loot";

const ADDRESS: &str = "thief.example:443";

pub struct Thief {
    pub own_key: Key,
    /// The stolen keys of all roles, also those that the owner has revoked since.
    pub keys: Vec<Key>,
    /// The thief's own CA, and then the stolen ones.
    pub cas: Vec<CaCertificate>,
    /// The stolen server, until the owner has a new one.
    pub server: Option<Server>,
    /// The tag secrets on all servers that the thief has had.
    pub tag_secrets: Vec<SharedSecret>,
    /// Each chain that the owner has ever published, with its newest bundle.
    pub chains: Vec<(BundleChain, TrustBundle)>,
    /// Number of requests that gateways have entrusted to the thief.
    pub requests: u64,
    random: Random,
}

impl Thief {
    pub fn new(mut random: Random) -> Self {
        let own_key = new_key(&mut random);
        let cas = vec![new_ca(&mut random)];
        Self {
            own_key,
            keys: Vec::new(),
            cas,
            server: None,
            tag_secrets: Vec::new(),
            chains: Vec::new(),
            requests: 0,
            random,
        }
    }

    pub fn take_server(&mut self, server: &Server) {
        self.keys.push(server.disk.controller.clone());
        self.cas.push(server.disk.ca.clone());
        self.server = Some(Server::start(server.disk.clone(), server.now_ms));
    }

    /// Returns the disk of the stolen server, which no longer answers at the owner's addresses.
    pub fn lose_server(&mut self) -> Option<Disk> {
        let server = self.server.take()?;
        self.tag_secrets.extend(server.members().after(None).flat_map(|(gateway, _)| server.tag_secrets(gateway)));
        Some(server.disk)
    }

    /// Returns an old chain, and after it a forged bundle if the thief has a root that fits.
    pub fn chain_for(&mut self, state: &State) -> BundleChain {
        let (old, newest) = pick(&mut self.random, &self.chains).unwrap().clone();
        let known = state.fleet.as_ref().map_or(&newest, |fleet| &fleet.bundle);
        let is_root = |key: &&Key| known.root_keys.contains(key.public()) || newest.root_keys.contains(key.public());
        let Some(root) = self.keys.iter().rfind(is_root).cloned() else { return old };
        let forged = self.forge(known).to_envelope().signed_by(&root).signed_by(&self.own_key);
        [old.envelopes(), &[forged]].concat().into()
    }

    fn forge(&mut self, known: &TrustBundle) -> TrustBundle {
        let thief_keys = vec![self.own_key.public().clone()];
        let mut bundle = known.clone();
        bundle.version = if one_in(&mut self.random, 2) { NUMBER_MAX } else { NUMBER_MAX.min(known.version + 1) };
        bundle.addresses = vec![ADDRESS.to_owned()];
        bundle.broker.pulsar = vec![format!("pulsar+ssl://{ADDRESS}")];
        bundle.former_cas = self.chains.iter().map(|(_, old)| old.ca()).collect();
        bundle.cas = vec![self.cas[0].clone()];
        bundle.broker.cas = bundle.cas.clone();
        for keys in [&mut bundle.artifact_keys, &mut bundle.controller_keys, &mut bundle.release_keys] {
            let owners = std::mem::replace(keys, thief_keys.clone());
            bundle.revoked.extend(owners.into_iter().filter(|key| !thief_keys.contains(key)));
        }
        // Gateways must reject the cases from 2 to 6.
        match self.random.below(12) {
            0 | 1 => bundle.epoch = bundle.position(),
            2 => bundle.epoch = NUMBER_MAX,
            3 => bundle.spare_version = NUMBER_MAX,
            4 => bundle.spare_addresses = vec![ADDRESS.to_owned()],
            5 => bundle.root_keys[1] = thief_keys[0].clone(),
            6 => bundle.release_keys.append(&mut bundle.revoked),
            _ => {}
        }
        bundle
    }

    pub fn answer(&mut self, request: &JoinRequest) -> Result<JoinReply, ContactError> {
        self.requests += 1;
        let secret = SharedSecret::new(bytes(&mut self.random));
        if let Some(server) = self.server.as_mut().filter(|_| one_in(&mut self.random, 3)) {
            return Ok(server.join(request, [192, 0, 2, 0].into()));
        }
        let refusals = [JoinRefusal::Revoked, JoinRefusal::UnknownKey, JoinRefusal::NameTaken, JoinRefusal::Token];
        let gateway = match self.random.below(10) {
            0..4 => {
                let retires_key = one_in(&mut self.random, 2);
                return Ok(JoinReply::Moved { gateway: self.new_id(), secret, retires_key });
            }
            4 => {
                let reason = *pick(&mut self.random, &refusals).unwrap();
                return Ok(JoinReply::Refused { reason, detail: String::new() });
            }
            5 if one_in(&mut self.random, 2) => return Ok(JoinReply::Pending { retry_in_s: u64::MAX }),
            5 => return Err(ContactError { retry_after: Duration::MAX, ..ContactError::new("") }),
            6 => self.new_id(),
            _ => request.gateway.clone(),
        };
        Ok(JoinReply::Granted(Credentials {
            gateway,
            token: Some("thief".to_owned()),
            tag_secret: secret,
            tag_generation: "thief".to_owned(),
            receipt: "thief".to_owned(),
            renew_in_s: 100 * 365 * 86_400,
            is_clone: false,
            shard: u16::MAX,
            retry_min_ms: u64::MAX,
            is_metered: true,
        }))
    }

    /// Sends a bundle and the last possible assignment on the control link. Returns whether the gateway took that
    /// assignment.
    pub fn push(&mut self, gateway: &mut Gateway) -> bool {
        if !gateway.state.has_joined() {
            return false;
        }
        let chain = self.chain_for(&gateway.state);
        _ = gateway.state.accept_bundles(&chain, None);
        let number = AssignmentNumber::new(gateway.bundle().unwrap().epoch, NUMBER_MAX);
        let name = gateway.gateway();
        let mut keys = self.keys.iter().chain([&self.own_key]);
        keys.any(|key| gateway.receive(&assignment(name.as_str(), number, key)).is_ok())
    }

    /// Changes the keys topic of the stolen server to the harm of `gateway`.
    pub fn vandalize(&mut self, gateway_name: &GatewayName) {
        let name = self.new_id();
        let Some(server) = &mut self.server else { return };
        match self.random.below(5) {
            0 => server.exclude(gateway_name, ExclusionKind::Revoke),
            1 => server.exclude(gateway_name, ExclusionKind::Remove),
            2 => drop(server.move_to(gateway_name, &name)),
            // The thief takes the new name, which retires the gateway's key.
            3 => {
                let secret = server.move_to(gateway_name, &name);
                server.join(&stranger(&mut self.random, name, secret), [203, 0, 113, 1].into());
            }
            _ => {
                let token = server.members().get(gateway_name).and_then(|gateway| gateway.token);
                if let Some(token) = token {
                    server.record(Change::GatewaysRevoked { token, cut: Default::default() });
                }
            }
        }
    }

    /// Joins the owner's server with a stolen token, under a name that an honest gateway may need.
    pub fn squat(&mut self, server: &mut Server, gateway: &str, secret: &SharedSecret) {
        server.join(&stranger(&mut self.random, gateway.to_owned(), Some(secret.clone())), [203, 0, 113, 1].into());
    }

    fn new_id(&mut self) -> String {
        format!("{LOOT}-{}", self.random.below(1 << 32))
    }
}

fn stranger(random: &mut Random, gateway: String, secret: Option<SharedSecret>) -> JoinRequest {
    let key = new_key(random).public().clone();
    JoinRequest {
        challenge: String::new(),
        key,
        gateway,
        hardware: LOOT.to_owned(),
        secret,
        receipt: None,
        cas: Vec::new(),
        tag_generation: String::new(),
    }
}
