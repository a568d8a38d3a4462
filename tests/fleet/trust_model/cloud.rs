//! A server: its disk, its clock, and the cloud's own code for joining.

use std::net::IpAddr;
use std::time::Duration;

use tidegate_common::event::time::Timestamp;
use tidegate_control::joining::seal::Seal;
use tidegate_control::joining::unknown_keys::UnknownKeys;
use tidegate_control::joining::{Verdict, admit};
use tidegate_control::state::ControlState;
use tidegate_control::state::membership::Members;
use tidegate_control::state::membership::record::{Change, Exclusion, ExclusionKind, Mover, Record, TokenSpec};
use tidegate_control::state::rollout::GatewayName;
use tidegate_fleet::artifact::{Assignment, BundleChain, CaCertificate, InboxMessage, SecretKey, TrustBundle};
use tidegate_fleet::assignment_number::AssignmentNumber;
use tidegate_fleet::join::{
    Credentials, Fingerprint, Greeting, JoinReply, JoinRequest, JoinToken, SharedSecret, TokenKind,
};
use tidegate_topics::Cut;

use super::Key;

const TOKEN_LIFETIME: Duration = Duration::from_secs(30 * 86_400);
const JOIN_TOKEN_MS: u64 = 365 * 86_400_000;

/// What a backup or a thief copies.
#[derive(Clone)]
pub struct Disk {
    pub chain: BundleChain,
    /// The newest bundle of `chain`, and the root that tokens name.
    pub bundle: TrustBundle,
    pub token_root: Fingerprint,
    pub ca: CaCertificate,
    pub controller: Key,
    /// Stands for the join secret and the broker's secret.
    pub secret: [u8; 32],
    /// The keys topic.
    pub records: Vec<Record>,
    /// The length of the rollout log.
    pub assignments: u64,
}

pub struct Server {
    pub disk: Disk,
    /// The server's own clock, in Unix milliseconds.
    pub now_ms: u64,
    pub refused: UnknownKeys,
    state: ControlState,
}

impl Server {
    pub fn start(disk: Disk, now_ms: u64) -> Self {
        let mut state = ControlState::default();
        for record in &disk.records {
            state.members.apply(record.clone()).unwrap();
        }
        let mut server = Self { disk, now_ms, refused: UnknownKeys::default(), state };
        let seal = server.seal();
        let generation = seal.generation(Some(Fingerprint::of(&server.disk.secret)));
        server.record(Change::GenerationBegun { generation, cut: Cut::default() });
        server
    }

    pub fn members(&self) -> &Members {
        &self.state.members
    }

    /// Returns the secrets with which somebody can now send events in the name of `gateway`.
    pub fn tag_secrets(&self, gateway: &GatewayName) -> Vec<SharedSecret> {
        let keys = self.members().get(gateway).and_then(|member| member.sender(true)).unwrap_or_default().keys;
        keys.into_iter().filter(|key| key.until.is_none()).map(|key| key.secret).collect()
    }

    pub fn greet(&self, known: &str) -> Greeting {
        let bundle = (self.disk.bundle.full_version() != known).then(|| self.disk.chain.encode());
        Greeting { challenge: self.seal().challenge(self.now_ms), bundle, time: None }
    }

    pub fn join(&mut self, request: &JoinRequest, from: IpAddr) -> JoinReply {
        let reply = self.answer(request);
        self.refused.note(request, &reply, from, self.now_ms);
        reply
    }

    fn answer(&mut self, request: &JoinRequest) -> JoinReply {
        let seal = self.seal();
        let shown = request.receipt.as_ref().and_then(|text| seal.open_receipt(text, &request.key));
        match admit(&self.state, request, shown.as_ref(), self.now_ms) {
            Ok(Some(join)) => self.record(Change::Joined(join)),
            Ok(None) => {}
            Err(refused) => return refused.into(),
        }
        // A request can show a new machine and an approval.
        for _ in 0..3 {
            match Verdict::of(&seal, &self.state, request, shown.as_ref(), self.now_ms) {
                Verdict::Reply(reply) => return reply,
                Verdict::Record(change) => self.record(change),
                Verdict::Credentials { receipt, role, is_clone, renew_max } => {
                    return JoinReply::Granted(Credentials {
                        gateway: receipt.gateway.to_string(),
                        token: Some(self.broker_token(&role)),
                        receipt: seal.seal_receipt(&receipt),
                        tag_secret: receipt.tag_secret,
                        tag_generation: self.members().tag_generation(),
                        renew_in_s: renew_max.min(TOKEN_LIFETIME / 3).as_secs(),
                        is_clone,
                        shard: 0,
                        retry_min_ms: 0,
                        is_metered: receipt.profile.is_metered,
                    });
                }
            }
        }
        panic!("the server keeps writing records for one request of {}", request.gateway);
    }

    pub fn broker_token(&self, role: &str) -> String {
        format!("{role} {}", SharedSecret::new(self.disk.secret).reveal())
    }

    /// Appends `change` to the keys topic unless the cloud refuses it, and finishes the work in the broker.
    pub fn record(&mut self, change: Change) {
        let record = Record::new(self.now_ms, "operator", change);
        if self.state.members.apply(record.clone()).is_ok() {
            self.disk.records.push(record);
        }
        if let Some(cleanup) = self.members().cleanups().first().cloned() {
            self.record(Change::CleanedUp(cleanup));
        }
    }

    /// `tidegate gateways token create`, or `tidegate gateways replace` for a `gateway`.
    pub fn create_token(&mut self, secret: SharedSecret, gateway: Option<&str>, needs_approval: bool) -> JoinToken {
        let expires_ms = Some(self.now_ms + JOIN_TOKEN_MS);
        let spec = TokenSpec { expires_ms, needs_approval, ..token_spec(&secret, gateway) };
        match gateway {
            Some(gateway) => self.exclude(&gateway.into(), ExclusionKind::Replace(Some(spec.into()))),
            None => self.record(Change::TokenCreated(spec)),
        }
        JoinToken {
            kind: TokenKind::Gateway,
            address: self.disk.bundle.addresses[0].clone(),
            ca: self.disk.bundle.ca(),
            root: self.disk.token_root,
            secret,
            gateway: gateway.map(str::to_owned),
        }
    }

    /// `tidegate gateways revoke`, `remove` or `replace`.
    pub fn exclude(&mut self, gateway: &GatewayName, kind: ExclusionKind) {
        self.record(Change::Excluded(Box::new(Exclusion { gateway: gateway.clone(), kind, cut: Cut::default() })));
    }

    /// Moves a machine to an unused ID. Returns the secret with which it takes that ID.
    pub fn move_to(&mut self, from: &GatewayName, to: &str) -> Option<SharedSecret> {
        let key = self.members().key(from)?.clone();
        let mover = Mover { gateway: from.clone(), key, hardware: None, nonce: to.to_owned() };
        let secret = self.seal().move_secret(&mover.nonce);
        self.record(Change::Moved(TokenSpec { mover: Some(mover), ..token_spec(&secret, Some(to)) }));
        Some(secret)
    }

    /// Returns the inbox message with the next assignment for `gateway`.
    pub fn assign(&mut self, gateway: &str) -> String {
        self.disk.assignments += 1;
        assignment(gateway, AssignmentNumber::new(self.disk.bundle.epoch, self.disk.assignments), &self.disk.controller)
    }

    fn seal(&self) -> Seal {
        Seal::new(&self.disk.secret)
    }
}

pub fn assignment(gateway: &str, number: AssignmentNumber, controller: &SecretKey) -> String {
    let assignment = Assignment {
        gateway: gateway.to_owned(),
        epoch: number.epoch,
        number: number.n,
        issued_at: Timestamp::from_unix_ms(0),
        expires_at: None,
        documents: Vec::new(),
        labels: Default::default(),
        models: Vec::new(),
        reason: String::new(),
        by: String::new(),
    };
    InboxMessage { assignment: assignment.to_envelope().signed_by(controller), documents: Vec::new() }.encode()
}

fn token_spec(secret: &SharedSecret, gateway: Option<&str>) -> TokenSpec {
    TokenSpec {
        name: None,
        digest: secret.digest(),
        profile: Default::default(),
        uses_max: gateway.map(|_| 1),
        expires_ms: None,
        needs_approval: false,
        gateway: gateway.map(GatewayName::from),
        mover: None,
    }
}
