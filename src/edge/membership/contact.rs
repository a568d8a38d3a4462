//! The real network and disk for one contact with the cloud. `dialog` has its steps.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::dialog::{self, Surroundings};
use super::exchange::{Connection, ContactError, InProcessCloud, TrustedConnection};
use super::state::{Outcome, State};
use super::store::{Store, new_key};
use tidegate_common::net::ByteCounter;
use tidegate_common::observe::status::{LinkState, Links};
use tidegate_config::EdgeConfig;
use tidegate_fleet::artifact::CaCertificate;
use tidegate_fleet::join::{Credentials, Greeting, JoinReply};

/// How long a request waits for the lanes of a gateway that was on its own to stop. A trial delays that.
const PAUSE_MAX: Duration = Duration::from_secs(30);
const PAUSE_POLL: Duration = Duration::from_millis(50);

pub struct Contact<'a> {
    pub store: &'a Arc<Store>,
    pub config: &'a EdgeConfig,
    pub hardware: &'a str,
    pub traffic: &'a ByteCounter,
    /// Within a gateway: the signal that applies the saved settings, and the state of its lanes.
    pub gateway: Option<(&'a Notify, &'a Links)>,
    pub own_cloud: Option<Arc<dyn InProcessCloud>>,
    /// Whether a request was sent, which the cloud may have acted on.
    pub has_sent: bool,
}

impl Contact<'_> {
    /// Joins or renews. After an error, `state` may have changes that are not saved, such as a new bundle.
    pub async fn run(&mut self, state: &mut State) -> Result<Outcome, ContactError> {
        dialog::run(self, state).await
    }

    /// Returns whether the lanes still tag with a secret that `generation` replaces. With a new token they would get
    /// into the broker, and the cloud would set their events aside. The next contact brings the token.
    fn lanes_use_other_than(&self, generation: &str) -> bool {
        let in_use = self.gateway.map(|(_, links)| links.tag_generation().borrow().clone()).unwrap_or_default();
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
            None => Connection::open_loopback(address, &self.config.uplink).await?,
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
            && !self.lanes_use_other_than(tag_generation)
        {
            let (store, token) = (self.store.clone(), token.clone());
            blocking(move || store.save_broker_token(&token)).await?;
        }
        Ok(reply)
    }

    async fn save(&self, state: &State) -> Result<(), ContactError> {
        let (store, state) = (self.store.clone(), state.clone());
        Ok(blocking(move || store.save(&state)).await?)
    }

    async fn pause_lanes(&self) -> Result<(), ContactError> {
        let Some((changed, links)) = self.gateway else { return Ok(()) };
        changed.notify_one();
        let paused = async {
            while links.snapshot().values().any(|link| link.state != LinkState::Off) {
                sleep(PAUSE_POLL).await;
            }
        };
        let in_trial = |_| "joining waits for a configuration's trial to end".to_owned().into();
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
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|e| Err(e.to_string()))
}
