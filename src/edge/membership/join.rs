//! Joins at once, for `tidegate join`. A refusal leaves the gateway as it was.
//!
//! A *contact* is one attempt to join or to renew the credentials. A gateway that has not joined delivers *untagged*:
//! its events lack the proof of their sender that the cloud demands from a joined gateway.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::contact::Contact;
use super::exchange::ContactError;
use super::hardware;
use super::state::{Applicant, NameChoice, Outcome, Standing, State};
use super::store::{self, Store, StoreError, new_key};
use tidegate_common::net::ByteCounter;
use tidegate_common::sys::files::LockHolder;
use tidegate_config::LocalConfig;
use tidegate_config::edge::Gateway;
use tidegate_config::joined::LocalNames;
use tidegate_fleet::join::JoinToken;
use tidegate_storage::outbox;

/// How long the command waits for a running gateway that is in contact with the cloud.
const LOCK_PATIENCE: Duration = Duration::from_secs(90);

/// The longest `Retry-After` that the command waits for.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(10);
const RETRIES_MAX: usize = 5;

/// An attempt that fails after this time has waited in vain, while a wrong address is refused at once. On a poor link
/// the next one is likely to succeed.
const TIMED_OUT_AFTER: Duration = Duration::from_secs(5);
const TIMEOUTS_MAX: usize = 2;

#[derive(Clone, Copy, Debug, Default)]
pub struct JoinOptions {
    /// Whether to join although the gateway has joined, or runs with an uplink of its own.
    pub force: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinResult {
    Joined {
        gateway: String,
    },
    /// The gateway had joined with the same token before.
    Unchanged {
        gateway: String,
    },
    Pending {
        gateway: String,
    },
    /// The request got no answer, so the cloud may have registered the key. The gateway keeps it, and asks again.
    Unanswered {
        problem: String,
    },
}

/// A failure to join. The text has the problem and its remedy.
///
/// Nothing has changed, unless the cloud has registered the key and saving its answer has failed.
#[derive(Clone, Debug)]
pub enum JoinError {
    Refused(String),
    /// The same command may succeed later.
    Unavailable(String),
}

impl From<StoreError> for JoinError {
    fn from(error: StoreError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

/// The effect of an attempt to join on the cloud.
enum Registration {
    /// The cloud has the key, although an operator may still have to approve it.
    Done,
    /// A request got no answer, so the cloud may have the key.
    Unknown { problem: String },
    /// The cloud has refused the key, or never got a request.
    Failed(JoinError),
}

/// Saves `token` for the gateway's next start or reload.
pub fn store_token(gateway: &Gateway, token: &JoinToken) -> Result<(), StoreError> {
    Store::lock(&gateway.data_dir, LOCK_PATIENCE)?.save_join_token(token)
}

/// Joins with `token`, under the name in it if it has one. The gateway may be running, and must then be reloaded.
/// Blocks its thread on disk I/O.
pub async fn join(local: &LocalConfig, token: &JoinToken, options: JoinOptions) -> Result<JoinResult, JoinError> {
    let config = local.config();
    let traffic = ByteCounter::default();
    let dir = &config.gateway.data_dir;
    let hardware = hardware::id(&config.gateway);
    let store = Arc::new(Store::lock(dir, LOCK_PATIENCE)?);
    let mut contact = Contact {
        store: &store,
        config,
        hardware: &hardware,
        traffic: &traffic,
        gateway: None,
        own_cloud: None,
        has_sent: false,
        has_time: false,
    };
    let has_token = true;
    let mut before = store::load(dir, has_token)?;
    if !options.force
        && let Some(state) = &mut before
        && is_still_joined(&mut contact, state).await?
    {
        return already_joined(state, token);
    }

    let names = local.names();
    // The name under which the outbox has delivered, if it has.
    let delivered_as = outbox::delivered_as(dir);
    let delivers_untagged = delivered_as.is_some() && before.as_ref().is_none_or(State::delivers_untagged);
    if is_gateway_running(dir) && delivers_untagged && !options.force {
        return Err(JoinError::Refused(
            "the gateway is running and has delivered events before, so the server might reject new ones until it \
             restarts; stop it, and run this command again"
                .to_owned(),
        ));
    }

    let distinctive_host = if names.is_host_common { None } else { names.host.clone() };
    let name = choose_name(token, &names, delivered_as.clone().or(distinctive_host));
    let applicant = Applicant { name, names: &names, hardware: &hardware, delivered_as, new_key: new_key() };
    let mut state = State::apply(before.clone(), token, applicant);
    match register(&mut contact, &mut state).await {
        Registration::Done => {
            store.publish(&state)?;
            store::remove_used_tokens(&config.gateway, &state);
            Ok(result_of(state))
        }
        Registration::Unknown { problem } => Ok(JoinResult::Unanswered { problem }),
        Registration::Failed(error) => {
            // The contact may have saved the new state. This undoes that.
            match before {
                Some(before) => store.save(&before)?,
                None => store.remove_state()?,
            }
            Err(error)
        }
    }
}

/// Returns whether the gateway has joined, and is not refused. Tries a renewal first, because only the cloud knows
/// whether the gateway was revoked meanwhile.
async fn is_still_joined(contact: &mut Contact<'_>, state: &mut State) -> Result<bool, StoreError> {
    if !state.has_joined() {
        return Ok(false);
    }
    if run_with_retries(contact, state).await.is_ok() {
        contact.store.publish(state)?;
    }
    Ok(!state.is_refused())
}

/// Returns `true` unless the data directory is known to be unlocked.
fn is_gateway_running(data_dir: &Path) -> bool {
    !matches!(LockHolder::of(data_dir), Ok(LockHolder::Nobody))
}

/// Asks the cloud to register the key in `state`.
async fn register(contact: &mut Contact<'_>, state: &mut State) -> Registration {
    // An earlier renewal does not count, because it cannot have registered this key.
    contact.has_sent = false;
    let result = run_with_retries(contact, state).await;
    match result {
        Ok(Outcome::Granted(_) | Outcome::Pending(_)) => Registration::Done,
        Ok(Outcome::Refused(detail)) => Registration::Failed(JoinError::Refused(detail)),
        Err(error) if contact.has_sent => Registration::Unknown { problem: error.text },
        Err(error) if error.is_untrusted => Registration::Failed(JoinError::Refused(error.text)),
        Err(error) => Registration::Failed(JoinError::Unavailable(error.text)),
    }
}

fn result_of(state: State) -> JoinResult {
    let gateway = state.identity.gateway;
    if state.standing == Standing::Joined { JoinResult::Joined { gateway } } else { JoinResult::Pending { gateway } }
}

/// Contacts the cloud. Tries again if it is busy, or if the link has lost the first packets.
async fn run_with_retries(contact: &mut Contact<'_>, state: &mut State) -> Result<Outcome, ContactError> {
    let mut timeouts = 0;
    for _ in 0..RETRIES_MAX {
        let started = Instant::now();
        match contact.run(state).await {
            Err(ContactError { retry_after, .. }) if !retry_after.is_zero() && retry_after <= RETRY_AFTER_MAX => {
                tokio::time::sleep(retry_after).await;
            }
            Err(error) if !error.is_untrusted && !contact.has_sent && started.elapsed() >= TIMED_OUT_AFTER => {
                timeouts += 1;
                if timeouts > TIMEOUTS_MAX {
                    return Err(error);
                }
            }
            result => return result,
        }
    }
    contact.run(state).await
}

fn already_joined(state: &State, token: &JoinToken) -> Result<JoinResult, JoinError> {
    let gateway = state.identity.gateway.clone();
    if state.has_seen(token) {
        return Ok(JoinResult::Unchanged { gateway });
    }
    let address = state.addresses().into_iter().next().unwrap_or_default();
    Err(JoinError::Refused(format!(
        "this gateway has already joined {address} as {gateway}; to join again with a new key, revoke it there first \
         or add --force"
    )))
}

/// Chooses the name. `preferred` is tried if neither the token nor the configuration has one.
pub(super) fn choose_name(token: &JoinToken, names: &LocalNames, preferred: Option<String>) -> NameChoice {
    if let Some(name) = token.gateway.as_ref().or(names.configured.as_ref()) {
        return NameChoice::Fixed(name.clone());
    }
    preferred.map_or(NameChoice::Generated, NameChoice::Preferred)
}
