//! The gateway's task that joins with a token file, and renews the credentials when that is due.
//!
//! A *contact* is one attempt to join or to renew. Between contacts, the task saves the trust bundles that the cloud
//! *offers* on the control link. A *generation* names the secrets with which the lanes tag their batches.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::contact::{Contact, RunningGateway, blocking};
use super::exchange::{Connection, ContactError, InProcessCloud};
use super::hardware;
use super::join::choose_name;
use super::schedule::{Delivery, Schedule};
use super::server_time;
use super::state::{Applicant, BundleError, Outcome, State};
use super::store::{self, Store, StoreError, new_key};
use super::time_schedule::{Confidence, Occasion, TimeSchedule};
use tidegate_common::net::{self, ByteCounter, Changes, RetrySchedule};
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::observe::status::{BrokerFailure, LinkState, Links, MembershipStatus};
use tidegate_common::sys::clock::{Clock, agree};
use tidegate_common::sys::random;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::LocalConfig;
use tidegate_config::edge::{Gateway, Profile};
use tidegate_fleet::artifact::chain::CHAIN_BUNDLES_MAX;
use tidegate_fleet::artifact::{BundleChain, Envelope, Rejection};
use tidegate_storage::outbox::{self, Outbox};

/// How long the gateway waits for a `tidegate join` that holds the lock. It tries again later.
const LOCK_PATIENCE: Duration = Duration::from_secs(2);

/// The longest time for which a signed message waits for the server's time.
const TIME_WAIT_MAX: Duration = Duration::from_secs(10);

/// Maximum number of occasions to ask for the time that wait for the task. Further ones are dropped.
const OCCASIONS_MAX: usize = 8;

tidegate_common::metrics! {
    struct RenewalMetrics {
        renewed: Gauge = "credentials_renewed", "1 if the gateway has joined, and its last renewal succeeded";
    }
}

/// The running gateway's handle to the task. Cheap to clone. The default one has no task.
#[derive(Clone, Default)]
pub struct Membership {
    /// The local configuration after the last reload, or `None` before the first.
    local: watch::Sender<Option<LocalConfig>>,
    /// The last trust bundles that have arrived on the control link, oldest first.
    offered: watch::Sender<Vec<Envelope>>,
    changed: Arc<Notify>,
    restart: CancellationToken,
    time_checks: Option<mpsc::Sender<TimeCheck>>,
}

/// The parts of the running gateway that the task uses.
pub struct MembershipContext {
    pub outbox: Outbox,
    /// Shows the task's status.
    pub links: Links,
    /// Counts the task's bytes.
    pub traffic: ByteCounter,
    /// Gets the server's time.
    pub clock: Clock,
    pub own_cloud: Option<Arc<dyn InProcessCloud>>,
}

struct TimeCheck {
    occasion: Occasion,
    /// Is dropped when the check has ended.
    _done: oneshot::Sender<()>,
}

impl Membership {
    pub fn start(tasks: &Tasks, local: &LocalConfig, context: MembershipContext, metrics: &Metrics) -> Self {
        let MembershipContext { outbox, links, traffic, clock, own_cloud } = context;
        let (time_sender, time_checks) = mpsc::channel(OCCASIONS_MAX);
        let handle = Self { time_checks: Some(time_sender), ..Self::default() };
        let stopping = tasks.stopping().clone();
        let task = Task {
            local: local.clone(),
            changed: handle.changed.clone(),
            schedule: Schedule::new(
                RetrySchedule::between(local.config().uplink.retry_min(), local.config().uplink.retry_max),
                Instant::now(),
            ),
            time_schedule: TimeSchedule::default(),
            clock,
            outbox,
            links,
            traffic,
            own_cloud,
            metrics: RenewalMetrics::new(metrics),
            log_throttle: LogThrottle::default(),
        };
        let running = task.run(handle.local.subscribe(), handle.offered.subscribe(), time_checks);
        tasks.spawn_contained("membership", async move {
            stopping.run_until_cancelled(running).await;
        });
        handle
    }

    /// Makes the task read its files again, and contact the cloud.
    pub fn reloaded(&self, local: &LocalConfig) {
        self.local.send_replace(Some(local.clone()));
    }

    /// Makes the task verify and keep a trust bundle. The cloud sends it again until a heartbeat names it.
    pub fn offer_bundle(&self, envelope: Envelope) {
        self.offered.send_modify(|offered| {
            offered.retain(|earlier| *earlier != envelope);
            offered.push(envelope);
            offered.drain(..offered.len().saturating_sub(CHAIN_BUNDLES_MAX));
        });
    }

    /// Makes the task ask the server for the time, unless the clock is known to be right.
    pub fn control_link_connected(&self) {
        self.request_time_check(Occasion::Connected);
    }

    /// Makes the task ask the server for the time if that is due. Call it every minute while the gateway is connected.
    pub fn check_time(&self) {
        self.request_time_check(Occasion::Check);
    }

    /// Asks the server for the time, and completes when the clock has it, or after at most ten seconds.
    pub async fn confirm_time(&self) {
        // The caller goes on with the time that the gateway has.
        let _ = timeout(TIME_WAIT_MAX, self.request_time_check(Occasion::Message)).await;
    }

    /// Returns a receiver that completes when the check has ended.
    fn request_time_check(&self, occasion: Occasion) -> oneshot::Receiver<()> {
        let (done, ended) = oneshot::channel();
        if let Some(checks) = &self.time_checks {
            let _ = checks.try_send(TimeCheck { occasion, _done: done });
        }
        ended
    }

    /// Completes when the settings on disk may have changed since this last completed. Only one task may wait.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    pub fn request_restart(&self) {
        self.restart.cancel();
    }

    pub async fn restart_requested(&self) {
        self.restart.cancelled().await;
    }
}

/// Gives a gateway with a token its key and name, and repairs its files. Call it before the gateway starts. Blocks on
/// disk I/O.
///
/// Returns whether the gateway has a membership, in which case `local` may be outdated. The task reports any error.
pub fn prepare(local: &LocalConfig) -> bool {
    matches!(open(local), Ok(Some(_)))
}

/// Returns the status according to the files, or `None` for a gateway that has not started to join. Blocks on disk I/O.
pub fn status(gateway: &Gateway) -> Result<Option<MembershipStatus>, StoreError> {
    Ok(store::load(&gateway.data_dir, false)?.map(|state| state.status(&hardware::id(gateway), None)))
}

/// Locks and loads the state, after it has taken up a new token file. Returns `None` if there is neither.
fn open(local: &LocalConfig) -> Result<Option<(Arc<Store>, State)>, StoreError> {
    let gateway = &local.config().gateway;
    let tokens: Vec<_> = store::join_tokens(gateway).into_iter().map(|file| file.token).collect();
    if tokens.is_empty() && store::load(&gateway.data_dir, false)?.is_none() {
        return Ok(None);
    }
    let store = Store::lock(&gateway.data_dir, LOCK_PATIENCE)?;
    let hardware = hardware::id(gateway);
    let before = store::load(&gateway.data_dir, tokens.iter().any(Result::is_ok))?;
    let token = tokens.iter().flatten().find(|token| before.as_ref().is_none_or(|state| state.needs(token)));
    let mut state = match (token, before.clone()) {
        (Some(token), before) => {
            let names = local.names();
            let delivered_as = outbox::delivered_as(&gateway.data_dir);
            let name = choose_name(token, &names, delivered_as.clone());
            let applicant = Applicant { name, names: &names, hardware: &hardware, delivered_as, new_key: new_key() };
            State::apply(before, token, applicant)
        }
        (None, Some(state)) => state,
        (None, None) => {
            return match tokens.into_iter().find_map(Result::err) {
                Some(unusable_token) => Err(unusable_token),
                None => Ok(None),
            };
        }
    };
    state.move_to(&hardware, new_key());
    match store.save(&state) {
        // The state has not changed, so this save could only have repaired a copy.
        Err(error) if before.as_ref() == Some(&state) => tracing::warn!(%error, "cannot repair the membership file"),
        saved => saved?,
    }
    publish(&store, gateway, &state);
    Ok(Some((Arc::new(store), state)))
}

/// Brings the other files in line with `state`, which is on disk.
fn publish(store: &Store, gateway: &Gateway, state: &State) {
    if let Err(error) = store.publish(state) {
        tracing::warn!(%error, "cannot write a file from joining");
    }
    store::remove_used_tokens(gateway, state);
}

/// Saves `state` after a contact. Returns whether a token has arrived meanwhile with which the gateway should join.
fn save_and_find_token(store: &Store, gateway: &Gateway, state: &State) -> Result<bool, StoreError> {
    store.save(state)?;
    publish(store, gateway, state);
    let mut tokens = store::join_tokens(gateway).into_iter().filter_map(|file| file.token.ok());
    Ok(tokens.any(|token| state.needs(&token)))
}

struct Task {
    local: LocalConfig,
    changed: Arc<Notify>,
    schedule: Schedule,
    time_schedule: TimeSchedule,
    clock: Clock,
    outbox: Outbox,
    links: Links,
    traffic: ByteCounter,
    own_cloud: Option<Arc<dyn InProcessCloud>>,
    metrics: RenewalMetrics,
    log_throttle: LogThrottle,
}

/// The channels on which the task gets news between two contacts.
struct Signals {
    reloads: watch::Receiver<Option<LocalConfig>>,
    offers: watch::Receiver<Vec<Envelope>>,
    /// The last failure of a lane that new credentials may end.
    failures: watch::Receiver<Option<BrokerFailure>>,
    time_checks: mpsc::Receiver<TimeCheck>,
}

impl Task {
    async fn run(
        mut self,
        reloads: watch::Receiver<Option<LocalConfig>>,
        offers: watch::Receiver<Vec<Envelope>>,
        time_checks: mpsc::Receiver<TimeCheck>,
    ) {
        let mut signals = Signals { reloads, offers, failures: self.links.failures(), time_checks };
        self.wait_for_first_contact(&mut signals).await;
        loop {
            // The request tells the cloud which generation of tag secrets the lanes use. It is read before the contact,
            // so that the wait below notices when the lanes switch to a secret that this very contact has brought.
            let mut generations = self.links.tag_generation();
            let lanes_generation = generations.borrow_and_update().clone();
            let has_tags = !lanes_generation.is_empty();
            self.contact_cloud(lanes_generation).await;
            // The lanes' failures so far had the old credentials. A lane that still fails reports it again.
            signals.failures.mark_unchanged();
            self.links.renewal_ended();
            if self.wait_for_next_contact(&mut signals, generations, has_tags).await.is_break() {
                return;
            }
        }
    }

    async fn wait_for_first_contact(&mut self, signals: &mut Signals) {
        let first_contact = self.first_contact_at();
        loop {
            tokio::select! {
                biased;
                () = sleep_until(first_contact.into()) => return,
                Ok(()) = signals.offers.changed() => self.accept_offered(&mut signals.offers).await,
                () = self.links.lane_connected() => self.check_time(Occasion::Connected).await,
                Some(check) = signals.time_checks.recv() => self.check_time(check.occasion).await,
            }
        }
    }

    /// Waits until a contact is due, or the configuration is reloaded. Breaks if neither can happen any more.
    ///
    /// A change in `generations` means that the lanes have taken a new tag secret. That calls for another contact,
    /// which lets the cloud retire the old secret, and gets the broker token for the new one. `has_tags` says whether
    /// the lanes had a secret before the last contact. If not, there is none to retire.
    async fn wait_for_next_contact(
        &mut self,
        signals: &mut Signals,
        mut generations: watch::Receiver<String>,
        has_tags: bool,
    ) -> ControlFlow<()> {
        let Signals { reloads, offers, failures, time_checks } = signals;
        let mut network = Changes::default();
        loop {
            // Without a membership or a token, no contact is due, and only a reload ends the wait.
            let due = self.schedule.due;
            tokio::select! {
                () = sleep_until(due.unwrap_or_else(Instant::now).into()), if due.is_some() => {
                    return ControlFlow::Continue(());
                }
                Ok(()) = reloads.changed() => {
                    if let Some(local) = reloads.borrow_and_update().clone() {
                        self.local = local;
                    }
                    return ControlFlow::Continue(());
                }
                Ok(()) = offers.changed(), if due.is_some() => self.accept_offered(offers).await,
                Some(check) = time_checks.recv() => self.check_time(check.occasion).await,
                // The next four may move the contact forward.
                () = self.links.lane_connected(), if due.is_some() => {
                    self.schedule.lane_connected(Instant::now());
                    self.check_time(Occasion::Connected).await;
                }
                Ok(()) = failures.changed(), if due.is_some() => {
                    if let Some(failure) = *failures.borrow_and_update() {
                        self.schedule.broker_failed(failure, Instant::now());
                    }
                }
                Ok(()) = generations.changed(), if has_tags => self.schedule.tag_secret_replaced(Instant::now()),
                () = network.next(), if self.schedule.awaits_network() => {
                    self.schedule.network_changed(Instant::now());
                }
                else => return ControlFlow::Break(()),
            }
        }
    }

    /// Returns a random time for the first contact, because a power cut ends for a whole region at once. The old
    /// broker token usually works meanwhile.
    fn first_contact_at(&self) -> Instant {
        let config = self.local.config();
        let spread = Duration::from_millis(config.joined.as_ref().map_or(0, |joined| joined.retry_min_ms));
        Instant::now() + spread / 1000 * (random::bits() % 1000) as u32
    }

    async fn accept_offered(&self, offers: &mut watch::Receiver<Vec<Envelope>>) {
        let chain = BundleChain::from(offers.borrow_and_update().clone());
        let local = self.local.clone();
        let accept = move || {
            let Some((store, mut state)) = open(&local)? else { return Ok(()) };
            if !state.has_joined() {
                return Ok(());
            }
            match state.accept_bundles(&chain, None) {
                // The chain arrives in pieces, oldest first.
                Ok(()) | Err(BundleError::Rejected(Rejection::BundleOlder { .. })) => {}
                Err(error) => tracing::warn!(%error, "rejected a trust bundle; keeping the previous one"),
            }
            store.save(&state)?;
            publish(&store, &local.config().gateway, &state);
            Ok(())
        };
        if let Err(error) = blocking(accept).await {
            tracing::warn!(%error, "cannot save a trust bundle; the server will send it again");
        }
        self.changed.notify_one();
    }

    /// Asks the server for the time if `occasion` calls for that.
    async fn check_time(&mut self, occasion: Occasion) {
        let uplink = &self.local.config().uplink;
        let has_limit = uplink.max_per_day.or(uplink.max_per_month).is_some();
        let is_metered = has_limit || uplink.profile == Profile::Metered;
        let confidence = self.confidence();
        if self.schedule.due.is_none() || !self.time_schedule.check(occasion, confidence, is_metered, Instant::now()) {
            return;
        }
        let result = self.ask_time().await;
        if let Err(error) = &result {
            tracing::debug!(error = error.text, "cannot get the time from the server");
        }
        self.time_schedule.asked(result.is_ok(), Instant::now());
    }

    fn confidence(&self) -> Confidence {
        let clock = &self.clock;
        let differs_from_server = clock.server_ms().is_some_and(|server_ms| !agree(server_ms, clock.unix_ms()));
        if clock.fault().is_some() {
            Confidence::Doubtful
        } else if clock.trusted_ms().is_some() {
            Confidence::Right
        } else if differs_from_server {
            Confidence::Doubtful
        } else {
            Confidence::Untrusted
        }
    }

    /// Gets the time from the first address that works. The error is that of the last address.
    async fn ask_time(&self) -> Result<(), ContactError> {
        self.traffic.available(1).map_err(ContactError::new)?;
        let config = self.local.config();
        let data_dir = config.gateway.data_dir.clone();
        let mut result = Err(ContactError::new("the gateway has not joined"));
        let Some(state) = blocking(move || store::load(&data_dir, false)).await? else { return result };
        for address in state.addresses() {
            let connecting =
                Connection::to_cloud(&address, &state, self.own_cloud.as_ref(), &config.uplink, &self.traffic);
            result = match connecting.await {
                Ok(connection) => server_time::ask(connection, &address, &state, &self.clock).await,
                Err(error) => Err(error),
            };
            if result.is_ok() {
                break;
            }
        }
        result
    }

    /// Joins or renews, saves the result, and schedules the next contact.
    async fn contact_cloud(&mut self, lanes_generation: String) {
        let local = self.local.clone();
        let (store, mut state) = match blocking(move || open(&local)).await {
            Ok(Some(opened)) => opened,
            Ok(None) => {
                self.schedule.due = None;
                return self.links.set_membership(None);
            }
            Err(error) => return self.failed(None, error.into()),
        };
        // A new token or `tidegate join` may have changed the name, which must not wait for the network.
        self.changed.notify_one();
        let config = self.local.config();
        let had_joined = state.has_joined();
        let hardware = hardware::id(&config.gateway);
        if self.links.membership().is_none() {
            self.links.set_membership(Some(state.status(&hardware, None)));
        }
        let readers = self.outbox.readers();
        state.forget_former(|name| readers.iter().any(|lane| lane.has_events_of(name)));
        state.lanes_generation = lanes_generation;

        let mut contact = Contact {
            store: &store,
            config,
            hardware: &hardware,
            traffic: &self.traffic,
            gateway: Some(RunningGateway { settings_changed: &self.changed, links: &self.links, clock: &self.clock }),
            own_cloud: self.own_cloud.clone(),
            has_sent: false,
            has_time: false,
        };
        // A data limit without a single byte left holds the contact back, unless it is overdue.
        let result = match self.traffic.available(1) {
            Err(reason) if !self.schedule.overrides_data_limit(Instant::now()) => Err(ContactError::new(reason)),
            _ => contact.run(&mut state).await,
        };
        if contact.has_time {
            self.time_schedule.asked(true, Instant::now());
        }
        let gateway = config.gateway.clone();
        let saved = state.clone();
        let has_new_token = match blocking(move || save_and_find_token(&store, &gateway, &saved)).await {
            Ok(has_new_token) => has_new_token,
            Err(error) => {
                tracing::warn!(%error, "cannot save the membership after a contact with the server");
                false
            }
        };
        self.changed.notify_one();
        match result {
            Ok(outcome) => self.answered(&state, &outcome, had_joined),
            Err(error) => return self.failed(Some(&state), error),
        }
        if has_new_token {
            self.schedule.due = Some(Instant::now());
        }
    }

    fn answered(&mut self, state: &State, outcome: &Outcome, had_joined: bool) {
        self.schedule.answered(outcome, Instant::now(), random::bits());
        let refusal = if let Outcome::Refused(detail) = outcome { Some(detail.clone()) } else { None };
        let status = state.status(&hardware::id(&self.local.config().gateway), refusal);
        if matches!(outcome, Outcome::Granted(_)) {
            let gateway = &state.identity.gateway;
            let before = self.links.membership().unwrap_or_default();
            if had_joined {
                tracing::info!(gateway, "renewed the credentials");
            } else {
                tracing::info!(gateway, key = status.key, "joined the fleet");
            }
            if status.is_clone && !before.is_clone {
                tracing::warn!(
                    gateway,
                    "this machine is a clone; give it an ID of its own with tidegate gateways approve"
                );
            }
            self.log_throttle.reset();
            // Links that wait to reconnect may now try the new credentials.
            net::announce_change();
        }
        self.report_status(status);
    }

    fn failed(&mut self, state: Option<&State>, error: ContactError) {
        let config = self.local.config();
        let retry = RetrySchedule::between(config.uplink.retry_min(), config.uplink.retry_max);
        let delivery = self.delivery(state);
        self.schedule.failed(retry, delivery, error.retry_after, Instant::now());
        let problem = Some(error.text);
        let status = match state {
            Some(state) => state.status(&hardware::id(&config.gateway), problem),
            None => MembershipStatus { problem, ..self.last_known_status() },
        };
        self.report_status(status);
    }

    /// `state` is `None` if it cannot be read.
    fn delivery(&self, state: Option<&State>) -> Delivery {
        let awaits_credentials =
            |state: &State| !state.has_joined() && !state.is_refused() && !state.delivers_untagged();
        if state.is_none_or(awaits_credentials) {
            return Delivery::AwaitsCredentials;
        }
        let links = self.links.snapshot();
        let is_down = links.values().any(|link| matches!(link.state, LinkState::Down | LinkState::Connecting));
        if is_down { Delivery::Down } else { Delivery::Working }
    }

    /// Returns the status for a gateway that cannot read its state.
    fn last_known_status(&self) -> MembershipStatus {
        if let Some(status) = self.links.membership() {
            return status;
        }
        let joined = self.local.config().joined.as_ref();
        let is_admitted = joined.is_some_and(|joined| joined.is_admitted && joined.is_managed());
        MembershipStatus { state: if is_admitted { "joined" } else { "joining" }, ..Default::default() }
    }

    fn report_status(&self, status: MembershipStatus) {
        let is_joined = status.state == "joined";
        self.metrics.renewed.set(i64::from(is_joined && status.problem.is_none()));
        match status.problem.as_ref().filter(|problem| self.log_throttle.should_log(problem)) {
            Some(problem) if is_joined => tracing::warn!("cannot renew the credentials: {problem}"),
            Some(problem) => {
                tracing::warn!(state = status.state, "the gateway is not admitted to the fleet: {problem}")
            }
            None => {}
        }
        self.links.set_membership(Some(status));
    }
}
