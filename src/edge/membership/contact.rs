//! The real network and disk for one contact with the cloud. `dialog` has its steps.
//!
//! A *contact* is one attempt to join or to renew the credentials. The lanes *tag* each batch with a secret from the
//! cloud, and a *generation* names a set of such secrets. A gateway that delivers without having joined is *on its
//! own*, and has no tags.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::dialog::{self, Surroundings};
use super::exchange::{Connection, ContactError, InProcessCloud, TrustedConnection};
use super::server_time::{self, TimedConnection};
use super::state::{Outcome, State};
use super::store::{Store, StoreError, new_key};
use tidegate_common::net::ByteCounter;
use tidegate_common::observe::status::{LinkState, Links};
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::clock::Clock;
use tidegate_config::EdgeConfig;
use tidegate_fleet::artifact::CaCertificate;
use tidegate_fleet::join::{Credentials, Greeting, JoinReply};

/// How long a request waits for the untagged lanes to stop. They stop only after a configuration's trial has ended.
const PAUSE_MAX: Duration = Duration::from_secs(30);
const PAUSE_POLL: Duration = Duration::from_millis(50);

pub struct Contact<'a> {
    pub store: &'a Arc<Store>,
    pub config: &'a EdgeConfig,
    /// The ID of this machine, or empty.
    pub hardware: &'a str,
    pub traffic: &'a ByteCounter,
    /// `None` for `tidegate join`.
    pub gateway: Option<RunningGateway<'a>>,
    /// The cloud in this process, for `tidegate standalone`.
    pub own_cloud: Option<Arc<dyn InProcessCloud>>,
    /// Whether a request was sent, which the cloud may have acted on.
    pub has_sent: bool,
    /// Whether the gateway has got all that the server can say about the time.
    pub has_time: bool,
}

/// The parts of a running gateway that a contact uses.
#[derive(Clone, Copy)]
pub struct RunningGateway<'a> {
    /// The signal that makes the gateway apply the saved settings.
    pub settings_changed: &'a Notify,
    pub links: &'a Links,
    pub clock: &'a Clock,
}

impl Contact<'_> {
    /// Joins or renews. After an error, `state` may have changes that are not saved, such as a new bundle.
    pub async fn run(&mut self, state: &mut State) -> Result<Outcome, ContactError> {
        dialog::run(self, state).await
    }

    /// Returns whether the lanes still tag with a secret that `generation` replaces.
    ///
    /// They must not get the new token yet, because the cloud would dead-letter their events. The next contact brings
    /// it.
    fn lanes_use_older_secret(&self, generation: &str) -> bool {
        let Some(gateway) = self.gateway else { return false };
        let in_use = gateway.links.tag_generation().borrow().clone();
        !in_use.is_empty() && in_use != generation
    }
}

impl Surroundings for Contact<'_> {
    type Connection = TimedConnection<Connection>;
    type TrustedConnection = TimedConnection<TrustedConnection>;

    async fn greet(&self, address: &str, state: &State) -> Result<(Self::Connection, Greeting), ContactError> {
        let own_cloud = self.own_cloud.as_ref();
        let mut connection = Connection::to_cloud(address, state, own_cloud, &self.config.uplink, self.traffic).await?;
        let clock = self.gateway.map_or_else(Clock::system, |gateway| gateway.clock.clone());
        let (greeting, sample) = server_time::greet(&mut connection, state, &clock).await?;
        Ok((TimedConnection { connection, sample }, greeting))
    }

    fn verify(timed: Self::Connection, cas: &[CaCertificate]) -> Result<Self::TrustedConnection, ContactError> {
        Ok(TimedConnection { connection: timed.connection.verify(cas)?, sample: timed.sample })
    }

    async fn send(&mut self, timed: Self::TrustedConnection, request: String) -> Result<JoinReply, ContactError> {
        if let Some(gateway) = self.gateway {
            self.has_time = timed.sample.record(gateway.clock);
        }
        self.has_sent = true;
        let reply = timed.connection.send(request).await?;
        if let JoinReply::Granted(Credentials { token: Some(token), tag_generation, .. }) = &reply
            && !self.lanes_use_older_secret(tag_generation)
        {
            let store = self.store.clone();
            let token = token.clone();
            blocking(move || store.save_broker_token(&token)).await?;
        }
        Ok(reply)
    }

    async fn save(&self, state: &State) -> Result<(), ContactError> {
        let store = self.store.clone();
        let state = state.clone();
        Ok(blocking(move || store.save(&state)).await?)
    }

    async fn pause_lanes(&self) -> Result<(), ContactError> {
        let Some(RunningGateway { settings_changed, links, .. }) = self.gateway else { return Ok(()) };
        settings_changed.notify_one();
        let paused = async {
            while links.snapshot().values().any(|link| link.state != LinkState::Off) {
                sleep(PAUSE_POLL).await;
            }
        };
        let in_trial = |_| ContactError::new("joining waits for a configuration's trial to end");
        timeout(PAUSE_MAX, paused).await.map_err(in_trial)
    }

    fn hardware(&self) -> &str {
        self.hardware
    }

    fn new_key(&mut self) -> String {
        new_key()
    }
}

/// Runs disk I/O off the threads of the runtime.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    spawn_blocking(work).await?
}
