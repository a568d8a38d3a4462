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
use super::state::{Outcome, State};
use super::store::{Store, StoreError, new_key};
use tidegate_common::net::ByteCounter;
use tidegate_common::observe::status::{LinkState, Links};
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
}

/// The parts of a running gateway that a contact uses.
#[derive(Clone, Copy)]
pub struct RunningGateway<'a> {
    /// The signal that makes the gateway apply the saved settings.
    pub settings_changed: &'a Notify,
    pub links: &'a Links,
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
    type Connection = Connection;
    type TrustedConnection = TrustedConnection;

    async fn greet(&self, address: &str, state: &State) -> Result<(Connection, Greeting), ContactError> {
        let mut connection = match &self.own_cloud {
            Some(cloud) => Connection::InProcess(cloud.clone()),
            None if state.expects_tls() => Connection::open(address, &self.config.uplink, self.traffic).await?,
            None => Connection::open_loopback(address).await?,
        };
        let greeting = connection.greet(&state.bundle_version()).await?;
        Ok((connection, greeting))
    }

    fn verify(connection: Connection, cas: &[CaCertificate]) -> Result<TrustedConnection, ContactError> {
        connection.verify(cas)
    }

    async fn send(&mut self, connection: TrustedConnection, request: String) -> Result<JoinReply, ContactError> {
        self.has_sent = true;
        let reply = connection.send(request).await?;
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
        let Some(RunningGateway { settings_changed, links }) = self.gateway else { return Ok(()) };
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
    tokio::task::spawn_blocking(work).await?
}
