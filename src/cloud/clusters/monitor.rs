//! Follows the terms in a running cloud process, keeps the standbys up to date, and says what is wrong with them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::mirror::{Mirror, MirrorError};
use super::replication::stuck_messages;
use super::sites::{Site, Sites, Survey, admin_path, parse_term};
use super::term::{ClusterView, Holding, Placement, Term};
use tidegate_api::status::{ClustersStatus, Failure};
use tidegate_cloud_config::{CloudConfig, ControlPlane};
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_control::Control;
use tidegate_pulsar::admin::{Change, Verb, encode};
use tidegate_pulsar::names;
use tidegate_store::lane_monitor::LaneMonitor;
use tidegate_topics::{TopicError, TopicEvent};

const TICK: Duration = Duration::from_secs(1);

/// Time for which a cluster must be gone, or back, before this process restarts for it or reports it.
const SETTLE_TIME: Duration = Duration::from_secs(20);

/// Interval between two searches for the gateways while the control cluster is unreachable.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);

/// Minimum time between two rounds of a mirror. Changes in that time are copied together.
const MIRROR_PAUSE: Duration = Duration::from_millis(500);

/// Interval between comparisons of all topics, and between looks at Pulsar's replication.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Interval between comparisons with a diverged copy, each of which reads the topics whole.
const DIVERGED_INTERVAL: Duration = Duration::from_secs(600);

/// Time for which a revocation waits until the standbys have it.
const CONFIRM_MAX: Duration = Duration::from_secs(10);

/// The clusters as a running process sees them. Cheap to clone. It does nothing if there is only one cluster.
#[derive(Clone, Default)]
pub struct ClusterMonitor(Option<Arc<Monitored>>);

struct Monitored {
    sites: Sites,
    current: Site,
    placement: Placement,
    clock: Clock,
    state: Mutex<State>,
    /// The work of each mirror, by the name of its standby.
    queues: BTreeMap<String, MirrorQueue>,
    /// Canceled when this process must restart.
    moved: CancellationToken,
}

struct State {
    survey: Survey,
    /// The clusters whose terms have neither been read yet, nor have failed.
    unread: BTreeSet<String>,
    failures: BTreeMap<(String, Subject), SubjectFailure>,
}

/// The part of a cluster that can fail.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Connection,
    Copy,
    /// The replication of events from that cluster to the current one.
    Inbound,
    Outbound,
}

struct SubjectFailure {
    problem: Failure,
    reported_from: Instant,
}

#[derive(Default)]
struct MirrorQueue {
    changed: Mutex<BTreeSet<String>>,
    has_changes: Notify,
    /// Notified when the standby has come back, or its term has changed.
    has_new_term: Notify,
}

/// The clusters that have the newest record of the keys topic, and a warning for each of the others.
#[derive(Default)]
pub struct KeysCopies {
    pub clusters: Vec<String>,
    pub warnings: Vec<String>,
}

/// Returns `config` with the addresses of the cluster that this process is to work with. Takes at most 20 s.
pub async fn place(config: &CloudConfig) -> Result<CloudConfig, TopicError> {
    let mut placed = config.clone();
    if let Some(sites) = Sites::of(config)? {
        let survey = sites.survey().await;
        let placement = survey.placement(None);
        let refusal = placement.refusal(&survey.views);
        let Placement { cluster, term, .. } = placement;
        tracing::info!(cluster, control_cluster = term.cluster, term = term.number, "chose a Pulsar cluster");
        placed.pulsar = sites.get(&cluster).unwrap_or(&sites.all[0]).pulsar.clone();
        placed.control_plane = ControlPlane { term: term.number, cluster: term.cluster, refusal };
    }
    Ok(placed)
}

impl ClusterMonitor {
    /// Starts the tasks, which run until `tasks` stops. `config` is a result of [`place`].
    pub fn start(
        tasks: &Tasks,
        config: &CloudConfig,
        control: &Control,
        lanes: &Arc<[LaneMonitor]>,
        clock: &Clock,
    ) -> Result<Self, TopicError> {
        let Some(sites) = Sites::of(config)? else { return Ok(Self(None)) };
        let current = sites.all[0].clone();
        let ControlPlane { term: number, cluster, refusal } = config.control_plane.clone();
        let placement =
            Placement { cluster: current.name.clone(), term: Term { number, cluster }, is_writable: refusal.is_none() };
        let unread_view = |site: &Site| ClusterView {
            name: site.name.clone(),
            holding: Holding::Unreachable("it has not answered yet".to_owned()),
            has_gateways: false,
        };
        let state = State {
            survey: Survey { views: sites.all.iter().map(unread_view).collect(), remembered: sites.remembered() },
            unread: sites.all.iter().map(|site| site.name.clone()).collect(),
            failures: BTreeMap::new(),
        };
        let queues = sites.others(&current.name).map(|site| (site.name.clone(), MirrorQueue::default())).collect();
        let monitored = Arc::new(Monitored {
            sites,
            current,
            placement,
            clock: clock.clone(),
            state: Mutex::new(state),
            queues,
            moved: CancellationToken::new(),
        });

        let subscriptions = config.sinks.iter().map(|sink| (sink.name().to_owned(), config.subscription(sink)));
        let sinks = SinkLanes { lanes: lanes.clone(), subscriptions: subscriptions.collect() };
        let control = (!config.cloud.is_worker()).then(|| control.clone());
        let work = monitored.clone().run(control, sinks, tasks.stopping().clone());
        let stop = tasks.stopping().clone();
        tasks.spawn_contained("clusters", async move {
            stop.run_until_cancelled(Box::pin(work)).await;
        });
        Ok(Self(Some(monitored)))
    }

    /// Waits until this process has to restart, because its placement has changed.
    pub async fn moved(&self) {
        match &self.0 {
            Some(monitored) => monitored.moved.cancelled().await,
            None => std::future::pending().await,
        }
    }

    pub fn status(&self) -> Option<ClustersStatus> {
        let Placement { cluster, term, .. } = self.0.as_ref()?.placement.clone();
        Some(ClustersStatus { current: cluster, control: term.cluster, term: term.number })
    }

    /// Returns all problems, each with its remedy.
    pub fn problems(&self) -> Vec<Failure> {
        self.0.iter().flat_map(|monitored| monitored.problems(|_| true)).collect()
    }

    /// Returns the problems that keep events from reaching this process.
    pub fn delivery_problems(&self) -> Vec<Failure> {
        self.0.iter().flat_map(|monitored| monitored.problems(|subject| subject == Subject::Inbound)).collect()
    }

    /// Returns whether a problem may exist that is not reported yet, as after a start.
    pub fn is_unsettled(&self) -> bool {
        self.0.as_ref().is_some_and(|monitored| {
            let state = monitored.state();
            !state.unread.is_empty() || !state.failures.is_empty()
        })
    }

    /// Waits for up to 10 s until every standby has all records of the keys topic.
    pub async fn confirm_keys(&self) -> KeysCopies {
        let Some(monitored) = &self.0 else { return KeysCopies::default() };
        let current = &monitored.current.name;
        let standbys: Vec<&Site> = monitored.sites.others(current).collect();
        let confirmed = join_all(standbys.iter().map(|standby| monitored.confirm_keys(standby))).await;
        let mut copies = KeysCopies { clusters: vec![current.clone()], warnings: Vec::new() };
        for (Site { name, .. }, is_confirmed) in standbys.into_iter().zip(confirmed) {
            if is_confirmed {
                copies.clusters.push(name.clone());
            } else {
                copies.warnings.push(format!(
                    "cluster {name} does not have this change yet, and the server keeps trying; repeat the change if \
                     you promote {name} before \"tidegate doctor\" calls its copy complete"
                ));
            }
        }
        copies
    }
}

/// The lanes of all sinks, and each sink's subscription by its name.
struct SinkLanes {
    lanes: Arc<[LaneMonitor]>,
    subscriptions: BTreeMap<String, String>,
}

impl Monitored {
    /// A worker has no `control`, and only follows the terms.
    async fn run(self: Arc<Self>, control: Option<Control>, sinks: SinkLanes, stop: CancellationToken) {
        let follow = async {
            let readers = join_all((0..self.sites.all.len()).map(|index| self.read_terms(index, stop.clone())));
            tokio::join!(readers, self.follow_terms());
        };
        let Some(control) = control else { return follow.await };
        let standbys: Vec<&Site> = self.sites.others(&self.current.name).collect();
        let copy = async {
            if self.placement.is_writable {
                let topics = names::fleet_topics(&self.current.pulsar.tenant);
                let listeners = join_all(topics.iter().map(|topic| self.queue_changes(topic)));
                let mirrors = join_all(standbys.iter().map(|standby| self.keep_copy(standby, &control)));
                tokio::join!(listeners, mirrors);
            }
        };
        tokio::join!(follow, join_all(standbys.iter().map(|standby| self.watch_replication(standby, &sinks))), copy,);
    }

    async fn read_terms(&self, index: usize, stop: CancellationToken) {
        let site = &self.sites.all[index];
        let mut newest: Option<Term> = None;
        let mut is_read = false;
        let take = |event| {
            let holding = match event {
                TopicEvent::Message(entry) => {
                    newest = newest.take().max(parse_term(&entry));
                    if !is_read {
                        return;
                    }
                    newest.clone().map_or(Holding::Nothing, Holding::Term)
                }
                TopicEvent::CaughtUp => newest.clone().map_or(Holding::Nothing, Holding::Term),
                // Only the newest term counts, and the other clusters have it too.
                TopicEvent::Skipped => return,
                TopicEvent::Rewound => {
                    newest = None;
                    Holding::Unreachable("it has lost its terms".to_owned())
                }
                TopicEvent::Problem(reason) => Holding::Unreachable(reason),
            };
            is_read = !matches!(holding, Holding::Unreachable(_));
            self.set_holding(index, holding);
        };
        tidegate_topics::tail(site.cluster.clone(), names::terms_topic(&site.pulsar.tenant), stop, take).await;
    }

    fn set_holding(&self, index: usize, holding: Holding) {
        let name = &self.sites.all[index].name;
        if let Holding::Unreachable(reason) = &holding {
            self.fail(name, Subject::Connection, format!("cluster {name} cannot be used: {reason}"), SETTLE_TIME);
        } else {
            self.clear(name, Subject::Connection);
        }
        let mut state = self.state();
        state.unread.remove(name);
        state.survey.views[index].holding = holding;
        if let Some(queue) = self.queues.get(name) {
            queue.has_new_term.notify_one();
        }
    }

    /// Returns once this process has to restart.
    async fn follow_terms(&self) {
        let mut differs_since = None;
        let mut searched_at: Option<Instant> = None;
        loop {
            sleep(TICK).await;
            let mut survey = {
                let state = self.state();
                if !state.unread.is_empty() {
                    continue;
                }
                state.survey.clone()
            };
            self.remember(&survey);
            let is_settled = differs_since.is_some_and(|since: Instant| since.elapsed() >= SETTLE_TIME);
            let is_search_due = searched_at.is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL);
            if is_settled || (!self.placement.is_writable && is_search_due) {
                searched_at = Some(Instant::now());
                Box::pin(self.sites.look_for_gateways(&mut survey)).await;
            }

            let wanted = survey.placement(Some(&self.current.name));
            if wanted == self.placement {
                differs_since = None;
                self.check_control_cluster(&survey).await;
                continue;
            }
            differs_since.get_or_insert_with(Instant::now);
            // An outage, and the return from a standby, must last. Anything else is certain.
            let is_outage = self.placement.is_writable && survey.unreachable(&self.current.name).is_some();
            let is_return = wanted.is_writable && wanted.cluster != self.current.name;
            if is_settled || wanted.term != self.placement.term || !(is_outage || is_return) {
                let Placement { cluster, term, is_writable } = wanted;
                tracing::warn!(
                    cluster,
                    term = term.number,
                    is_writable,
                    "restarting, because the clusters have changed"
                );
                return self.moved.cancel();
            }
        }
    }

    /// Says why the fleet cannot be changed, or starts the first term.
    async fn check_control_cluster(&self, survey: &Survey) {
        let name = &self.current.name;
        if let Some(refusal) = self.placement.refusal(&survey.views) {
            self.fail(name, Subject::Copy, refusal, Duration::ZERO);
        } else if survey.is_new()
            && let Err(error) = self.current.write_term(&self.placement.term).await
        {
            tracing::debug!(%error, "cannot start the first term; retrying");
        }
    }

    fn remember(&self, survey: &Survey) {
        let Some(newest) = survey.newest().filter(|newest| Some(*newest) != survey.remembered.as_ref()) else { return };
        self.state().survey.remembered = Some(newest.clone());
        if let Err(error) = self.sites.remember(newest) {
            tracing::warn!(%error, "cannot save the term of the control plane; check cloud.data_dir");
        }
    }

    async fn queue_changes(&self, topic: &str) {
        let queue = |_| {
            for queue in self.queues.values() {
                queue.changed.lock().insert(topic.to_owned());
                queue.has_changes.notify_one();
            }
        };
        tidegate_topics::listen(&self.current.cluster, topic, queue).await;
    }

    async fn keep_copy(&self, standby: &Site, control: &Control) {
        let name = &standby.name;
        let queue = &self.queues[name];
        let mut mirror = Mirror::new(&self.current, standby, &self.placement.term);
        let mut backoff = Backoff::default();
        let mut compared_at: Option<Instant> = None;
        loop {
            sleep(MIRROR_PAUSE).await;
            if !self.may_copy_to(name) {
                self.clear(name, Subject::Copy);
                compared_at = None;
                continue;
            }
            let changed = std::mem::take(&mut *queue.changed.lock());
            let is_whole = compared_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL);
            if is_whole {
                compared_at = Some(Instant::now());
            }
            match Box::pin(mirror.sync(if is_whole { None } else { Some(&changed) }, false)).await {
                Ok(()) => {
                    self.clear(name, Subject::Copy);
                    backoff.reset();
                    tokio::select! {
                        () = queue.has_new_term.notified() => {
                            compared_at = None;
                            // A cluster that was built again has no permissions, and one that was away has old ones.
                            control.reconcile_permissions();
                        }
                        () = queue.has_changes.notified() => {}
                        () = sleep(CHECK_INTERVAL) => {}
                    }
                }
                Err(error) => {
                    compared_at = None;
                    let text = format!("cluster {name} has no current copy of the fleet's state, because {error}");
                    if matches!(error, MirrorError::Diverged(_)) {
                        self.fail(name, Subject::Copy, text, Duration::ZERO);
                        let _ = timeout(DIVERGED_INTERVAL, queue.has_new_term.notified()).await;
                    } else {
                        self.fail(name, Subject::Copy, text, SETTLE_TIME);
                        backoff.wait().await;
                    }
                }
            }
        }
    }

    /// A control cluster that has lost its term has also lost its state, and must not overwrite a copy.
    fn may_copy_to(&self, standby: &str) -> bool {
        let survey = &self.state().survey;
        let term = Some(&self.placement.term);
        survey.term_of(&self.current.name) == term && survey.newest() == term && survey.unreachable(standby).is_none()
    }

    async fn confirm_keys(&self, standby: &Site) -> bool {
        let mut mirror = Mirror::new(&self.current, standby, &self.placement.term);
        let topic = names::keys_topic(&self.current.pulsar.tenant);
        let wait = async {
            while self.may_copy_to(&standby.name) {
                if matches!(Box::pin(mirror.has_all_of(&topic)).await, Ok(true)) {
                    return true;
                }
                sleep(MIRROR_PAUSE).await;
            }
            false
        };
        timeout(CONFIRM_MAX, wait).await.unwrap_or(false)
    }

    async fn watch_replication(&self, standby: &Site, sinks: &SinkLanes) {
        let name = &standby.name;
        loop {
            sleep(CHECK_INTERVAL).await;
            let is_reachable = self.state().survey.unreachable(name).is_none();
            for (subject, from, to) in
                [(Subject::Inbound, standby, &self.current), (Subject::Outbound, &self.current, standby)]
            {
                match Box::pin(stuck_messages(from, &to.name)).await {
                    Ok(stuck @ 1..) if is_reachable => {
                        let text = format!(
                            "{stuck} messages wait in cluster {}, which is not connected to {}; run \"tidegate \
                             doctor\" on the server",
                            from.name, to.name
                        );
                        // A replicator takes up to a minute to reconnect.
                        self.fail(name, subject, text, CHECK_INTERVAL + SETTLE_TIME);
                    }
                    // Events that waited in a cluster which is now unreachable show in the audit as missing.
                    _ => self.clear(name, subject),
                }
            }
            if is_reachable && self.placement.is_writable {
                release_backlog(standby, sinks).await;
            }
        }
    }

    fn fail(&self, cluster: &str, subject: Subject, text: String, grace: Duration) {
        let mut state = self.state();
        let failure = state.failures.entry((cluster.to_owned(), subject)).or_insert_with(|| SubjectFailure {
            problem: Failure { text: String::new(), since_ms: self.clock.unix_ms() },
            reported_from: Instant::now() + grace,
        });
        failure.reported_from = failure.reported_from.min(Instant::now() + grace);
        if failure.problem.text != text && failure.reported_from <= Instant::now() {
            tracing::warn!("{text}");
        }
        failure.problem.text = text;
    }

    fn clear(&self, cluster: &str, subject: Subject) {
        self.state().failures.remove(&(cluster.to_owned(), subject));
    }

    fn problems(&self, is_wanted: impl Fn(Subject) -> bool) -> Vec<Failure> {
        let now = Instant::now();
        let state = self.state();
        let due =
            state.failures.iter().filter(|((_, subject), failure)| is_wanted(*subject) && failure.reported_from <= now);
        due.map(|(_, failure)| failure.problem.clone()).collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Acknowledges the standby's events for each sink that stores them from here. Its backlog would otherwise grow for
/// ever. The standby still retains them, and a sink that moves there reads all that is retained.
async fn release_backlog(standby: &Site, sinks: &SinkLanes) {
    for lane in sinks.lanes.iter().filter(|lane| !lane.is_standby() && lane.status().ready) {
        let Some(subscription) = sinks.subscriptions.get(lane.sink()) else { continue };
        let topic = names::lane_topic(&standby.pulsar.tenant, lane.lane());
        let path = format!("{}/subscription/{}/skip_all", admin_path(&topic), encode(subscription));
        let change = Change { verb: Verb::Post, path, body: None };
        if let Err(error) = standby.admin(move |admin| admin.change(&change)).await {
            tracing::debug!(cluster = standby.name, %error, "cannot acknowledge the events in a standby; retrying");
        }
    }
}
