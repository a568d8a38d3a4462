//! Decides which addresses a gateway asks in one contact, whom it trusts there, and when it saves.
//!
//! A *contact* is one attempt to join or to renew the credentials. Each connection starts with the server's *greeting*,
//! which has a challenge for the request, and may have a newer trust bundle.
//!
//! The *everyday root* key signs bundles, so its thief can send the gateway to another server. The owner undoes that
//! with a bundle of the *spare root* key. The gateway looks for one at the *spare addresses*: those in the fleet's
//! first bundle, or in the last one of the spare root.
//!
//! All I/O is behind [`Surroundings`], so that the model in `tests/fleet/trust_model` runs these same steps.

use super::exchange::ContactError;
use super::state::{BundleError, Outcome, PREDECESSORS_MAX, State};
use tidegate_fleet::artifact::{BundleChain, CaCertificate};
use tidegate_fleet::join::{Greeting, JoinReply};

/// Maximum number of requests in one contact. Each former key may need one. The other three are one for the current
/// key, one for the new key of a move, and one in reserve.
const REQUESTS_MAX: usize = PREDECESSORS_MAX + 3;

/// The network, the disk and the machine of a gateway.
#[allow(async_fn_in_trait)] // every caller knows the type, and so whether its futures are `Send`
pub trait Surroundings {
    /// A connection to a server that may be anybody.
    type Connection;
    type TrustedConnection;

    async fn greet(&self, address: &str, state: &State) -> Result<(Self::Connection, Greeting), ContactError>;

    /// Fails unless one of `cas` vouches for the server.
    fn verify(connection: Self::Connection, cas: &[CaCertificate]) -> Result<Self::TrustedConnection, ContactError>;

    async fn send(&mut self, connection: Self::TrustedConnection, request: String) -> Result<JoinReply, ContactError>;

    async fn save(&self, state: &State) -> Result<(), ContactError>;

    /// Waits until the saved state has stopped the lanes. The cloud would dead-letter their later events.
    async fn pause_lanes(&self) -> Result<(), ContactError>;

    /// Returns the ID of this machine, or an empty string.
    fn hardware(&self) -> &str;

    /// Returns a random key in PEM format.
    fn new_key(&mut self) -> String;
}

/// Joins or renews. After an error, `state` may have changes that are not saved, such as a new bundle.
pub async fn run(io: &mut impl Surroundings, state: &mut State) -> Result<Outcome, ContactError> {
    let mut answered = None;
    let result = exchange(io, state, &mut answered).await;
    // Without an answer, all addresses have been asked already.
    let Some(answered) = answered else { return result };
    let version_before = state.bundle_version();
    fetch_spare_bundles(io, state, &answered).await;
    if state.bundle_version() == version_before {
        return result;
    }
    // The new bundle may name another server, and the first one may be a thief's. Only the second result counts, even
    // if it is an error: the gateway then tries again soon, and not at the time that the first server has named.
    exchange(io, state, &mut None).await
}

/// Greets the spare addresses, and keeps any newer bundle in `state`. Does nothing if `answered` is one of them.
async fn fetch_spare_bundles(io: &impl Surroundings, state: &mut State, answered: &str) {
    for address in state.spare_addresses(answered) {
        // Only the greeting is needed, so the connection is dropped.
        if let Err(error) = connect_to(io, &address, state).await {
            tracing::debug!(address, error = error.text, "cannot ask an address of the spare root");
        }
    }
}

/// Sends requests until one has an outcome, and saves it. Sets `answered` to the address of the server that gets them.
async fn exchange(
    io: &mut impl Surroundings,
    state: &mut State,
    answered: &mut Option<String>,
) -> Result<Outcome, ContactError> {
    for _ in 0..REQUESTS_MAX {
        let (connection, challenge) = connect(io, state, answered).await?;
        let registers_key = state.registers_key();
        if registers_key {
            // From now on the cloud may know the key. The key and that fact must survive a crash.
            state.ask();
            io.save(state).await?;
        }
        if state.was_on_its_own() {
            io.pause_lanes().await?;
        }
        let request = state.request(challenge, io.hardware()).map_err(ContactError::new)?;
        let reply = io.send(connection, request).await?;
        // After a move, an ID that is taken or a key that the cloud does not know, another request follows.
        let Some(outcome) = state.handle(reply, io.new_key()) else { continue };
        match io.save(state).await {
            // `send` has saved the renewed broker token, which works without the rest of the state.
            Err(error) if !registers_key => tracing::warn!(error = error.text, "cannot save the result of a renewal"),
            saved => saved?,
        }
        return Ok(outcome);
    }
    Err(ContactError::new("the server keeps asking for another request; check its log"))
}

/// Returns a connection to the first address that works, and its challenge. The error is that of the first address.
async fn connect<S: Surroundings>(
    io: &S,
    state: &mut State,
    answered: &mut Option<String>,
) -> Result<(S::TrustedConnection, String), ContactError> {
    let mut first_error = None;
    for address in state.addresses() {
        match connect_to(io, &address, state).await {
            Ok(connected) => {
                *answered = Some(address);
                return Ok(connected);
            }
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| ContactError::new("the gateway has no address of its server; join again")))
}

/// Greets the server, takes its trust bundle into `state`, and verifies the server with that bundle.
/// Returns the connection and its challenge.
async fn connect_to<S: Surroundings>(
    io: &S,
    address: &str,
    state: &mut State,
) -> Result<(S::TrustedConnection, String), ContactError> {
    let (connection, greeting) = io.greet(address, state).await?;
    let mut with_bundle = state.clone();
    if let Some(bundle) = &greeting.bundle {
        let chain = BundleChain::decode(bundle).map_err(BundleError::from);
        match chain.and_then(|chain| with_bundle.accept_bundles(&chain, Some(address))) {
            Ok(()) => {}
            Err(error) if state.fleet.is_none() => return Err(ContactError::untrusted(error)),
            Err(error) => tracing::warn!(address, %error, "rejected a trust bundle; keeping the previous one"),
        }
    }
    let cas = with_bundle.trusted_cas(address).map_err(ContactError::untrusted)?;
    let trusted = S::verify(connection, cas);
    // Anybody can pass on an old bundle, and the first bundle decides the root keys. A gateway that has not joined
    // therefore keeps only the bundle of a trusted server.
    if trusted.is_ok() || state.has_joined() {
        *state = with_bundle;
    }
    Ok((trusted?, greeting.challenge))
}
