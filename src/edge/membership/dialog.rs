//! Decides which addresses a gateway asks in one contact, whom it trusts there, and when it saves.
//!
//! All I/O is behind [`Surroundings`], so that the model in `tests/fleet/trust_model` runs these same steps.

use super::exchange::ContactError;
use super::state::{BundleError, Outcome, PREDECESSORS_MAX, State};
use tidegate_fleet::artifact::{BundleChain, CaCertificate};
use tidegate_fleet::join::{Greeting, JoinReply};

/// Maximum number of requests in one contact: the gateway's key, each former one, and the new key of a rename.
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

    fn hardware(&self) -> &str;

    /// Returns a random key in PEM format.
    fn new_key(&mut self) -> String;
}

/// Joins or renews. After an error, `state` may have changes that are not saved, such as a new bundle.
pub async fn run(io: &mut impl Surroundings, state: &mut State) -> Result<Outcome, ContactError> {
    let mut answered = None;
    let result = exchange(io, state, &mut answered).await;
    let version_before = state.bundle_version();
    // Without an answer, all addresses have been asked already.
    let spare_addresses = answered.map(|answered| state.spare_addresses(&answered)).unwrap_or_default();
    for address in spare_addresses {
        if let Err(error) = connect_to(io, &address, state).await {
            tracing::debug!(address, error = error.text, "cannot ask an address of the spare root");
        }
    }
    if state.bundle_version() == version_before {
        return result;
    }
    // The spare root has signed a new bundle, which may name another server.
    exchange(io, state, &mut None).await
}

/// Sets `answered` to the address of the server that gets the requests.
async fn exchange(
    io: &mut impl Surroundings,
    state: &mut State,
    answered: &mut Option<String>,
) -> Result<Outcome, ContactError> {
    for _ in 0..REQUESTS_MAX {
        let (connection, challenge) = connect(io, state, answered).await?;
        let registers_key = state.registers_key();
        if registers_key {
            state.ask();
            io.save(state).await?;
        }
        if state.was_on_its_own() {
            io.pause_lanes().await?;
        }
        let request = state.request(challenge, io.hardware()).map_err(ContactError::new)?;
        let reply = io.send(connection, request).await?;
        let Some(outcome) = state.handle(reply, io.new_key()) else { continue };
        match io.save(state).await {
            // The new token works without the rest.
            Err(error) if !registers_key => tracing::warn!(error = error.text, "cannot save the result of a renewal"),
            saved => saved?,
        }
        return Ok(outcome);
    }
    Err(ContactError::new("the cloud keeps asking for another request; check its log"))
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
    Err(first_error.unwrap_or_else(|| ContactError::new("the gateway has no address of its cloud; join again")))
}

async fn connect_to<S: Surroundings>(
    io: &S,
    address: &str,
    state: &mut State,
) -> Result<(S::TrustedConnection, String), ContactError> {
    let (connection, greeting) = io.greet(address, state).await?;
    let mut offered = state.clone();
    if let Some(bundle) = &greeting.bundle {
        let chain = BundleChain::decode(bundle).map_err(BundleError::from);
        match chain.and_then(|chain| offered.accept_bundles(&chain, Some(address))) {
            Ok(()) => {}
            Err(error) if state.fleet.is_none() => return Err(ContactError::untrusted(error)),
            Err(error) => tracing::warn!(address, %error, "rejected a trust bundle; keeping the previous one"),
        }
    }
    let cas = offered.trusted_cas(address).map_err(ContactError::untrusted)?;
    let trusted = S::verify(connection, cas);
    // Anybody can pass on an old bundle, and the first bundle decides the root keys. A gateway that has not joined
    // therefore keeps only the bundle of a trusted server.
    if trusted.is_ok() || state.has_joined() {
        *state = offered;
    }
    Ok((trusted?, greeting.challenge))
}
