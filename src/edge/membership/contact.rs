//! One contact with the cloud: the requests, and the writes between them.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::exchange::{Connection, ContactError, InProcessCloud, TrustedConnection};
use super::state::{BundleError, Outcome, PREDECESSORS_MAX, State};
use super::store::{Store, new_key};
use tidegate_common::net::ByteCounter;
use tidegate_common::observe::status::{LinkState, Links};
use tidegate_config::EdgeConfig;
use tidegate_fleet::artifact::BundleChain;
use tidegate_fleet::join::{Credentials, JoinReply};

/// Maximum number of requests in one contact: the gateway's key, each former one, and the new key of a rename.
const REQUESTS_MAX: usize = PREDECESSORS_MAX + 3;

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
        let mut answered = None;
        let result = self.exchange(state, &mut answered).await;
        let known = state.bundle_version();
        // Without an answer, all addresses have been asked.
        for address in answered.map(|answered| state.spare_addresses(&answered)).unwrap_or_default() {
            if let Err(error) = self.connect_to(&address, state).await {
                tracing::debug!(address, error = error.text, "cannot ask an address of the spare root");
            }
        }
        if state.bundle_version() == known {
            return result;
        }
        self.exchange(state, &mut None).await
    }

    /// Sets `answered` to the address of the server that gets the requests.
    async fn exchange(&mut self, state: &mut State, answered: &mut Option<String>) -> Result<Outcome, ContactError> {
        for _ in 0..REQUESTS_MAX {
            let (connection, challenge) = self.connect(state, answered).await?;
            let registers_key = state.registers_key();
            if registers_key {
                state.ask();
                self.save(state).await?;
            }
            if state.was_on_its_own() {
                self.pause_lanes().await?;
            }
            self.has_sent = true;
            let reply = connection.send(state.request(challenge, self.hardware)?).await?;
            if let JoinReply::Granted(Credentials { token: Some(token), tag_generation, .. }) = &reply
                && !self.lanes_use_other_than(tag_generation)
            {
                let (store, token) = (self.store.clone(), token.clone());
                blocking(move || store.save_broker_token(&token)).await?;
            }
            let Some(outcome) = state.handle(reply, new_key()) else { continue };
            match self.save(state).await {
                // The new token works without the rest.
                Err(error) if !registers_key => tracing::warn!(error, "cannot save the result of a renewal"),
                saved => saved?,
            }
            return Ok(outcome);
        }
        Err("the cloud keeps asking for another request; check its log".to_owned().into())
    }

    /// Returns whether the lanes still tag with a secret that `generation` replaces. With a new token they would get
    /// into the broker, and the cloud would set their events aside. The next contact brings the token.
    fn lanes_use_other_than(&self, generation: &str) -> bool {
        let in_use = self.gateway.map(|(_, links)| links.tag_generation().borrow().clone()).unwrap_or_default();
        !in_use.is_empty() && in_use != generation
    }

    /// Waits until the saved state has stopped the lanes. The cloud would set aside what they send after the request.
    async fn pause_lanes(&self) -> Result<(), String> {
        let Some((changed, links)) = self.gateway else { return Ok(()) };
        changed.notify_one();
        let paused = async {
            while links.snapshot().values().any(|link| link.state != LinkState::Off) {
                sleep(PAUSE_POLL).await;
            }
        };
        timeout(PAUSE_MAX, paused).await.map_err(|_| "joining waits for a configuration's trial to end".to_owned())
    }

    async fn save(&self, state: &State) -> Result<(), String> {
        let (store, state) = (self.store.clone(), state.clone());
        blocking(move || store.save(&state)).await
    }

    /// Returns a connection to the first address that works, and its challenge. The error is that of the first address.
    async fn connect(
        &self,
        state: &mut State,
        answered: &mut Option<String>,
    ) -> Result<(TrustedConnection, String), ContactError> {
        let mut failure = None;
        for address in state.addresses() {
            match self.connect_to(&address, state).await {
                Ok(connected) => {
                    *answered = Some(address);
                    return Ok(connected);
                }
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        Err(failure.unwrap_or_else(|| "the gateway has no address of its cloud; join again".to_owned().into()))
    }

    async fn connect_to(&self, address: &str, state: &mut State) -> Result<(TrustedConnection, String), ContactError> {
        let mut connection = match &self.own_cloud {
            Some(cloud) => Connection::InProcess(cloud.clone()),
            None if state.expects_tls() => Connection::open(address, &self.config.uplink, self.traffic).await?,
            None => Connection::open_loopback(address, &self.config.uplink).await?,
        };
        let greeting = connection.greet(&state.bundle_version()).await?;
        let mut offered = state.clone();
        if let Some(bundle) = &greeting.bundle {
            let chain = BundleChain::decode(bundle).map_err(BundleError::from);
            match chain.and_then(|chain| offered.accept_bundles(&chain, Some(address))) {
                Ok(()) => {}
                Err(error) if state.fleet.is_none() => return Err(ContactError::untrusted(error.to_string())),
                Err(error) => tracing::warn!(address, %error, "rejected a trust bundle; keeping the previous one"),
            }
        }
        let trusted = connection.verify(offered.trusted_cas(address).map_err(ContactError::untrusted)?);
        // Anybody can pass on an old bundle, and the first one decides the root keys.
        if trusted.is_ok() || state.has_joined() {
            *state = offered;
        }
        Ok((trusted?, greeting.challenge))
    }
}

/// Runs disk I/O off the threads of the runtime.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|e| Err(e.to_string()))
}
