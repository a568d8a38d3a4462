//! A gateway: its disk and its running time around the program's membership code.

use std::cell::Cell;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use tidegate_common::net::RetrySchedule;
use tidegate_config::edge::Downlink;
use tidegate_config::joined::{Joined, LocalNames};
use tidegate_control::state::reports::keys::Keys;
use tidegate_control::state::rollout::GatewayName;
use tidegate_fleet::artifact::{
    LastAccepted, PublicKey, Rejection, SecretKey, TrustBundle, TrustStore, VerifyContext, verify_inbox_message,
};
use tidegate_fleet::join::JoinToken;
use tidegate_membership::dialog;
use tidegate_membership::schedule::{Delivery, Schedule};
use tidegate_membership::state::{Applicant, NameChoice, Outcome, State};

use super::bytes;
use super::cloud::Server;
use super::network::{Link, Network};
use crate::support::random::Random;

pub const DAY: Duration = Duration::from_secs(86_400);

pub struct Gateway {
    /// The names that the owner has given it, the first one first.
    pub names: Vec<String>,
    /// The address of its site.
    pub from: IpAddr,
    pub state: State,
    pub accepted: LastAccepted,
    pub is_on: bool,
    /// The keys that the owner had revoked when the gateway last reached the owner's server.
    pub barred: Vec<PublicKey>,
    pub hardware: String,
    broker_token: Option<String>,
    schedule: Schedule,
    retry: RetrySchedule,
    now: Instant,
}

/// Why the owner does not get a gateway's events or reports.
#[derive(Debug, PartialEq, Eq)]
pub enum Obstacle {
    NotAdmitted,
    OtherBroker,
    ReportsRejected,
    BrokerToken,
    TagSecret,
}

impl Gateway {
    /// Returns a machine with a stored token, which has not asked yet.
    pub fn new(name: &str, site: u8, token: &JoinToken, random: &mut Random) -> Self {
        let hardware = format!("board-{site}");
        let applicant = Applicant {
            name: NameChoice::Fixed(name.to_owned()),
            names: &LocalNames::default(),
            hardware: &hardware,
            delivered_as: None,
            new_key: SecretKey::pem_of_seed(&bytes(random)).to_string(),
        };
        let now = Instant::now();
        let retry = RetrySchedule { min: Duration::ZERO, max: DAY / 288, origin: now, phase: Duration::ZERO };
        Self {
            names: vec![name.to_owned()],
            from: [192, 0, 2, site].into(),
            state: State::apply(None, token, applicant),
            accepted: LastAccepted::default(),
            is_on: true,
            barred: Vec::new(),
            hardware,
            broker_token: None,
            schedule: Schedule::new(retry, now),
            retry,
            now,
        }
    }

    pub fn gateway(&self) -> GatewayName {
        self.state.identity.gateway.as_str().into()
    }

    pub fn key(&self) -> PublicKey {
        SecretKey::from_pem(self.state.identity.key.as_bytes()).unwrap().public().clone()
    }

    pub fn bundle(&self) -> Option<&TrustBundle> {
        self.state.fleet.as_ref().map(|fleet| &fleet.bundle)
    }

    /// Lets a day of running time pass, with one contact if the schedule asks for any. Returns whether the gateway
    /// reached the owner's server.
    pub fn run_for_a_day<'a>(&'a mut self, network: Network<'a>) -> bool {
        self.now += DAY;
        if self.schedule.due.is_none_or(|due| due > self.now) {
            return false;
        }
        let mut link = Link {
            network,
            hardware: &self.hardware,
            from: self.from,
            broker_token: &mut self.broker_token,
            has_reached_owner: Cell::new(false),
        };
        let result = dialog::run(&mut link, &mut self.state).now_or_never().unwrap();
        match &result {
            Ok(outcome) => self.schedule.answered(outcome, self.now, 0),
            Err(error) => self.schedule.failed(self.retry, Delivery::Working, error.retry_after, self.now),
        }
        // The next contact starts from the file, which lacks what an unfinished one has left in memory.
        if !matches!(result, Ok(Outcome::Granted(_))) {
            self.state = serde_json::from_str(&serde_json::to_string(&self.state).unwrap()).unwrap();
        }
        link.has_reached_owner.get()
    }

    /// Returns the keys that the running gateway trusts.
    pub fn trust(&self) -> TrustStore {
        let Joined { root_keys, artifact_keys, controller_keys, release_keys, revoked, epoch, .. } =
            self.state.settings();
        let downlink =
            Downlink { root_keys, artifact_keys, controller_keys, release_keys, revoked, epoch, ..Downlink::default() };
        TrustStore::new(&downlink).unwrap()
    }

    /// Handles a message in the gateway's inbox.
    pub fn receive(&mut self, message: &str) -> Result<(), Rejection> {
        let gateway = &self.state.identity.gateway;
        let context = VerifyContext { gateway, trust: &self.trust(), accepted: self.accepted, now: None };
        self.accepted = verify_inbox_message(message.as_bytes(), &context)?.accepted;
        Ok(())
    }

    /// Checks that the gateway sends to `server`, and that broker, sinks and fleet accept what it sends.
    pub fn check_delivery(&self, server: &Server) -> Result<(), Obstacle> {
        let settings = self.state.settings();
        let gateway = self.gateway();
        if !settings.is_admitted {
            return Err(Obstacle::NotAdmitted);
        }
        if settings.pulsar != server.disk.bundle.broker.pulsar
            || settings.broker_cas != [String::from(server.disk.ca.fingerprint())]
        {
            return Err(Obstacle::OtherBroker);
        }
        Keys::default().check(server.members(), &gateway, &self.key(), 0).map_err(|_| Obstacle::ReportsRejected)?;
        let member = server.members().get(&gateway).unwrap();
        if self.broker_token != member.role(&gateway).map(|role| server.broker_token(&role)) {
            return Err(Obstacle::BrokerToken);
        }
        let secret = settings.tag_secrets.get(&settings.gateway);
        if !server.tag_secrets(&gateway).iter().any(|valid| Some(&valid.reveal()) == secret) {
            return Err(Obstacle::TagSecret);
        }
        Ok(())
    }
}
