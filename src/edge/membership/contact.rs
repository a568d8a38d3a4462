//! One contact with the cloud: the requests, and the writes between them.

use std::sync::Arc;

use super::exchange::{Connection, ContactError, TrustedConnection};
use super::state::{Outcome, State};
use super::store::{Store, new_key};
use tidegate_common::net::ByteCounter;
use tidegate_config::EdgeConfig;
use tidegate_downlink::agent::store::peek_keyring;
use tidegate_fleet::join::{Credentials, JoinReply};

/// Maximum number of requests in one contact: a revoked old key, a name that is taken, a rename, and its new key.
const REQUESTS_MAX: usize = 4;

pub struct Contact<'a> {
    pub store: &'a Arc<Store>,
    pub config: &'a EdgeConfig,
    pub hardware: &'a str,
    pub traffic: &'a ByteCounter,
    /// Whether a request was sent, which the cloud may have acted on.
    pub has_sent: bool,
}

impl Contact<'_> {
    /// Joins or renews. After an error, `state` may have changes that are not saved, such as a new bundle.
    pub async fn run(&mut self, state: &mut State) -> Result<Outcome, ContactError> {
        for _ in 0..REQUESTS_MAX {
            let (connection, challenge) = self.connect(state).await?;
            let registers_key = state.registers_key();
            if registers_key {
                self.save(state).await?;
            }
            self.has_sent = true;
            let reply = connection.send(state.request(challenge, self.hardware)?).await?;
            if let JoinReply::Granted(Credentials { token: Some(token), .. }) = &reply {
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

    async fn save(&self, state: &State) -> Result<(), String> {
        let (store, state) = (self.store.clone(), state.clone());
        blocking(move || store.save(&state)).await
    }

    /// Returns a connection to the first address that works, and its challenge. The error is that of the first address.
    async fn connect(&self, state: &mut State) -> Result<(TrustedConnection, String), ContactError> {
        let mut failure = None;
        for address in state.addresses() {
            match self.connect_to(&address, state).await {
                Ok(connected) => return Ok(connected),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        Err(failure.unwrap_or_else(|| "the gateway has no address of its cloud; join again".to_owned().into()))
    }

    async fn connect_to(&self, address: &str, state: &mut State) -> Result<(TrustedConnection, String), ContactError> {
        self.traffic.available(1)?;
        let mut connection = Connection::open(address, &self.config.uplink, self.traffic).await?;
        let greeting = connection.greet(state.bundle_version()).await?;
        if let Some(bundle) = &greeting.bundle {
            let dir = self.config.node.data_dir.clone();
            let keyring = blocking(move || Ok(peek_keyring(&dir))).await?;
            match state.accept_bundle(bundle, address, (&self.config.downlink, keyring)) {
                Ok(()) => {}
                Err(error) if state.fleet.is_none() => return Err(ContactError::untrusted(error)),
                Err(error) => tracing::warn!(address, error, "rejected a trust bundle; keeping the previous one"),
            }
        }
        let no_bundle = || ContactError::untrusted(format!("{address} sent no trust bundle; check the server"));
        let fleet = state.fleet.as_ref().ok_or_else(no_bundle)?;
        Ok((connection.verify(&fleet.bundle.cas)?, greeting.challenge))
    }
}

/// Runs disk I/O off the threads of the runtime.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|e| Err(e.to_string()))
}
