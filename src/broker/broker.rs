//! The broker's state: its topics, and the rules for creating, deleting and using them.
//!
//! Locks are taken in this order: the list of topics, a topic, the catalog, a connection's output.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use parking_lot::Mutex;
use pulsar::message::proto::ServerError;
use serde_json::json;
use tokio::sync::Semaphore;

use crate::auth::Authenticator;
use crate::catalog::{self, Catalog, Change, Kind};
use crate::log::Segment;
use crate::name::TopicName;
use crate::refusal::Refusal;
use crate::roles::{RECEIVE_BYTES, Roles};
use crate::store::{Pool, Space, Store, lock};
use crate::topic::{Action, CommitTimer, Policies, Topic, TopicRow};
use tidegate_api::damage;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::retention_clock::RetentionClock;
use tidegate_common::sys::run::{AppError, setup, unavailable};
use tidegate_common::sys::{files, random};
use tidegate_provision::desired::Retention;
use tidegate_provision::observe::{Policies as NamespacePolicies, Tenant};
use tidegate_pulsar::names;
use tidegate_storage::bad_sectors;

const WRITER_THREADS: usize = 8;
const READER_THREADS: usize = 2;

/// Maximum size of a message or batch. It is Pulsar's default, so that all messages can move to a cluster.
pub(crate) const MESSAGE_BYTES_MAX: usize = 5 << 20;

/// Room for an entry's metadata beyond [`MESSAGE_BYTES_MAX`], in bytes, as in Pulsar.
pub const PADDING_BYTES: usize = 10 << 10;

/// Memory for entries that wait for the disk, in bytes. Connections are not read while it is used up.
const PUBLISH_BYTES: usize = 16 << 20;

const PARTITIONS_MAX: u32 = 1024;

/// More ledgers than the broker can create before the catalog has saved the next ID.
const UNSAVED_LEDGERS_MAX: u64 = 100_000;

type Topics = BTreeMap<String, Arc<Topic>>;

pub struct Broker {
    pub settings: tidegate_cloud_config::Broker,
    pub cluster: String,
    pub authenticator: Authenticator,
    pub store: Arc<Store>,
    /// One permit per byte.
    pub publish_memory: Arc<Semaphore>,
    pub receive_memory: Semaphore,
    /// Deleted topics whose files still exist.
    pub trash: Mutex<Vec<Arc<Topic>>>,
    /// All topics and partitions, by path.
    topics: Mutex<Topics>,
    next_key: AtomicU64,
}

impl Broker {
    /// Reads the catalog and lists the segment files. Blocks.
    pub fn open(settings: tidegate_cloud_config::Broker, cluster: String, clock: Clock) -> Result<Self, AppError> {
        let authenticator = Authenticator::new(&settings, &clock).map_err(setup)?;
        let failed = |error: io::Error| dir_error(&settings.dir, &error);
        prepare_dir(&settings.dir).map_err(failed)?;
        // The catalog's lock also covers the segments.
        let catalog = Catalog::open(&settings.dir).map_err(unavailable)?;
        let SegmentDirs { dir, copy_dir, skipped_ledgers } = SegmentDirs::open(&settings.dir).map_err(failed)?;
        let segments = Segment::list_with_copies(&dir, &copy_dir).map_err(failed)?;
        if !segments.is_empty() {
            // A killed process may have created a file without syncing its name.
            files::sync_dir(&dir).and_then(|()| files::sync_dir(&copy_dir)).map_err(failed)?;
        }
        let retention_clock = RetentionClock::open(&settings.dir, clock.clone());
        let ages = retention_clock.ages();
        for segment in segments.values().flatten().filter(|segment| ages.is_in_future(segment.stamp_ms())) {
            // After a failure, the segment only starts to age again with each start.
            for path in segment.paths() {
                let _ = ages.restamp(&path);
            }
        }
        let saved_ledger = catalog.get::<u64>(&Kind::NextLedger.of(""));
        let after_segments = segments.values().flatten().map(|segment| segment.ledger + 1).max();
        let next_ledger = saved_ledger.unwrap_or(1).max(after_segments.unwrap_or(0)) + skipped_ledgers;
        let used = segments.values().flatten().map(Segment::disk_bytes).sum();
        let store = Store {
            catalog,
            next_ledger: AtomicU64::new(next_ledger),
            space: Space::new(settings.disk_max, used, files::free_bytes(&dir).map_err(failed)?),
            roles: Roles::default(),
            writers: Pool::new("broker write", WRITER_THREADS).map_err(unavailable)?,
            readers: Pool::new("broker read", READER_THREADS).map_err(unavailable)?,
            commit_timer: CommitTimer::default(),
            dir,
            copy_dir,
            clock,
            retention_clock,
            disk_errors: Default::default(),
            gateway_observer: Default::default(),
        };
        let broker = Self {
            publish_memory: Arc::new(Semaphore::new(PUBLISH_BYTES.max(3 * MESSAGE_BYTES_MAX))),
            receive_memory: Semaphore::new(2 * RECEIVE_BYTES),
            settings,
            cluster,
            authenticator,
            store: Arc::new(store),
            trash: Mutex::default(),
            topics: Mutex::default(),
            next_key: AtomicU64::new(1),
        };
        // This write also makes the journal sync the records that a killed process left behind.
        let mut changes = vec![Kind::Version.of("").set(&catalog::VERSION), Kind::NextLedger.of("").set(&next_ledger)];
        if saved_ledger.is_none() {
            let clusters = [&broker.cluster];
            changes.push(Kind::Tenant.of("public").set(&json!({ "adminRoles": [], "allowedClusters": clusters })));
            changes.push(Kind::Namespace.of("public/default").set(&json!({ "replication_clusters": clusters })));
        }
        broker.store.catalog.change(changes);
        broker.restore(segments);
        Ok(broker)
    }

    fn restore(&self, mut segments: HashMap<u64, Vec<Segment>>) {
        let catalog = &self.store.catalog;
        for path in catalog.owners(Kind::Topic, "") {
            let row = catalog.get::<TopicRow>(&Kind::Topic.of(&path));
            let (Ok(name), Some(row)) = (TopicName::parse(&path), row) else { continue };
            let topic = self.build(name, row, segments.remove(&row.id).unwrap_or_default());
            lock(&self.topics).insert(path, topic);
        }
        for id in catalog.owners(Kind::Trash, "") {
            let (Ok(name), Ok(id)) = (TopicName::parse(&id), id.parse()) else { continue };
            let row = TopicRow { id, fencing_token: None, is_terminated: true };
            lock(&self.trash).push(self.build(name, row, segments.remove(&id).unwrap_or_default()));
        }
        for orphan in segments.values().flatten() {
            damage::report(orphan.path(), "the broker's catalog has lost the topic of this file", crate::ACCEPT_LOSS);
        }
    }

    fn build(&self, name: TopicName, row: TopicRow, segments: Vec<Segment>) -> Arc<Topic> {
        let policies = self.policies(&name);
        Arc::new(Topic::new(name, row, policies, segments, self.store.clone()))
    }

    /// Saves the cursors, and updates what each role holds.
    pub fn tick(&self) {
        let topics = self.topics("");
        topics.iter().for_each(Topic::tick);
        self.store.space.set_deletable(topics.iter().map(|topic| topic.recount()).sum());
        self.store.roles.tick();
        // The IDs in the newest file must not be used again if that file is lost.
        let next_ledger = self.store.next_ledger.load(SeqCst);
        if self.store.catalog.get::<u64>(&Kind::NextLedger.of("")) < Some(next_ledger) {
            // This lock keeps a deletion from saving a higher ID meanwhile.
            let _topics = lock(&self.topics);
            self.store.catalog.change(vec![Kind::NextLedger.of("").set(&self.store.next_ledger.load(SeqCst))]);
        }
    }

    /// Saves all cursors and closes the catalog.
    pub async fn close(&self) {
        self.tick();
        for topic in self.topics("") {
            topic.finish_commits().await;
        }
        self.store.catalog.close().await;
    }

    /// Returns a number for a new producer or consumer.
    pub fn next_key(&self) -> u64 {
        self.next_key.fetch_add(1, SeqCst)
    }

    /// Counts a topic, subscription or schema that `role` is about to create against its share of the catalog.
    pub fn charge(&self, role: &str, bytes: usize) -> Result<(), Refusal> {
        if self.is_superuser(role) { Ok(()) } else { self.store.catalog.charge(role, bytes) }
    }

    /// Returns the topics and partitions whose paths start with `prefix`.
    pub fn topics(&self, prefix: &str) -> Vec<Arc<Topic>> {
        let topics = lock(&self.topics);
        let matching = topics.range(prefix.to_owned()..).take_while(|(path, _)| path.starts_with(prefix));
        matching.map(|(_, topic)| topic.clone()).collect()
    }

    /// Returns the number of partitions, or `None` if `name` is not a partitioned topic.
    pub fn partitions(&self, name: &TopicName) -> Option<u32> {
        self.store.catalog.get(&Kind::Partitions.of(name.path()))
    }

    /// Returns the topic `name`, or all its partitions. They may not be loaded.
    pub fn find(&self, name: &TopicName) -> Result<Vec<Arc<Topic>>, Refusal> {
        self.find_in(&lock(&self.topics), name)
    }

    fn find_in(&self, topics: &Topics, name: &TopicName) -> Result<Vec<Arc<Topic>>, Refusal> {
        let get = |name: &TopicName| topics.get(name.path()).cloned();
        match self.partitions(name) {
            Some(count) => Ok((0..count).filter_map(|index| get(&name.partition(index))).collect()),
            None => Ok(vec![get(name).ok_or_else(|| Refusal::not_found(format!("Topic {name} does not exist")))?]),
        }
    }

    /// Fails unless a client may create the missing topic `name` by using it.
    pub fn check_auto_creation(&self, name: &TopicName) -> Result<(), Refusal> {
        let allowed = self.namespace(name)?.auto_topics.map_or(self.settings.auto_topics, |policy| policy.allowed);
        if allowed && name.index() < 0 {
            Ok(())
        } else {
            Err(Refusal::not_found(format!("Topic {name} does not exist")))
        }
    }

    /// Returns the loaded topic for a producer or consumer, and creates it if `may_create` and the policies allow it.
    pub async fn open_topic(&self, role: &str, name: &TopicName, may_create: bool) -> Result<Arc<Topic>, Refusal> {
        if self.partitions(name).is_some() {
            return Err(Refusal::not_allowed(format!("{name} is partitioned; use its partitions")));
        }
        if may_create && self.find(name).is_err() {
            self.check_auto_creation(name)?;
            self.charge(role, name.path().len())?;
            self.create(name, None)?;
        }
        let topic = self.find(name)?.pop().filter(|topic| topic.name == *name);
        let topic = topic.ok_or_else(|| Refusal::not_found(format!("Topic {name} does not exist")))?;
        topic.load().await?;
        Ok(topic)
    }

    /// Creates a topic, with or without partitions. Returns `false` if the name is taken.
    pub fn create(&self, name: &TopicName, partitions: Option<u32>) -> Result<bool, Refusal> {
        let topics = &mut *lock(&self.topics);
        self.namespace(name)?;
        if self.find_in(topics, name).is_ok() {
            return Ok(false);
        }
        if name.index() >= 0 {
            return Err(Refusal::not_allowed("only partitions may have a name that ends in -partition-N"));
        }
        match partitions {
            Some(count) => self.add_partitions(topics, name, count)?,
            None => self.add(topics, vec![name.clone()], Vec::new())?,
        }
        Ok(true)
    }

    /// Creates the missing partitions up to `count`. They get the subscriptions of the others.
    pub fn grow(&self, name: &TopicName, count: u32) -> Result<(), Refusal> {
        let topics = &mut *lock(&self.topics);
        match self.partitions(name) {
            Some(current) if current <= count => self.add_partitions(topics, name, count),
            Some(current) => Err(Refusal::not_allowed(format!("{name} has {current} partitions, and cannot lose any"))),
            None => Err(Refusal::not_found(format!("Partitioned topic {name} does not exist"))),
        }
    }

    fn add_partitions(&self, topics: &mut Topics, name: &TopicName, count: u32) -> Result<(), Refusal> {
        if !(1..=PARTITIONS_MAX).contains(&count) {
            return Err(Refusal::not_allowed(format!("{count} partitions are not in the range 1 to {PARTITIONS_MAX}")));
        }
        let mut subscriptions = Vec::new();
        for partition in self.find_in(topics, name).unwrap_or_default() {
            let state = partition.lock();
            let durable = state.subscriptions.iter().filter(|(_, subscriber)| subscriber.is_durable);
            subscriptions.extend(durable.map(|(name, _)| name.clone()));
        }
        let missing: Vec<_> =
            (0..count).map(|i| name.partition(i)).filter(|p| !topics.contains_key(p.path())).collect();
        for partition in &missing {
            // The suffix of a partition may make the name too long.
            TopicName::parse(partition.path())?;
        }
        self.add(topics, missing.clone(), vec![Kind::Partitions.of(name.path()).set(&count)])?;
        for partition in missing.iter().filter_map(|partition| topics.get(partition.path())) {
            for subscription in &subscriptions {
                partition.create_subscription(subscription, 0)?;
            }
        }
        Ok(())
    }

    fn add(&self, topics: &mut Topics, names: Vec<TopicName>, mut changes: Vec<Change>) -> Result<(), Refusal> {
        let row = |name| (name, TopicRow { id: random::bits(), fencing_token: None, is_terminated: false });
        let rows: Vec<(TopicName, TopicRow)> = names.into_iter().map(row).collect();
        changes.extend(rows.iter().map(|(name, row)| Kind::Topic.of(name.path()).set(row)));
        self.store.catalog.create(changes)?;
        topics.extend(rows.into_iter().map(|(name, row)| (name.path().to_owned(), self.build(name, row, Vec::new()))));
        Ok(())
    }

    /// Deletes a topic with its partitions, subscriptions, permissions and schemas.
    pub fn delete(&self, name: &TopicName, force: bool) -> Result<(), Refusal> {
        let topics = &mut *lock(&self.topics);
        let doomed = self.find_in(topics, name)?;
        if !force && doomed.iter().any(|topic| topic.has_clients()) {
            return Err(Refusal::not_allowed("Topic has active producers or consumers; add ?force=true"));
        }
        let kinds = [Kind::Partitions, Kind::MessageMax, Kind::Grant, Kind::Schema];
        let mut changes = self.store.catalog.removals(&kinds, name.path());
        for topic in &doomed {
            changes.extend(topic.delete());
            topics.remove(topic.name.path());
        }
        // Save the next ledger ID, so that the IDs of the deleted files are never reused.
        changes.push(Kind::NextLedger.of("").set(&self.store.next_ledger.load(SeqCst)));
        self.store.catalog.change(changes);
        lock(&self.trash).extend(doomed);
        Ok(())
    }

    fn namespace(&self, name: &TopicName) -> Result<NamespacePolicies, Refusal> {
        let policies = self.store.catalog.get(&Kind::Namespace.of(name.namespace()));
        policies.ok_or_else(|| Refusal::not_found(format!("Namespace {} does not exist", name.namespace())))
    }

    fn policies(&self, name: &TopicName) -> Policies {
        let (deduplicates, retention) = match self.namespace(name) {
            Ok(namespace) => (namespace.deduplication == Some(true), namespace.retention_policies),
            // If damage has cost the namespace's row, the safe choice is to keep everything.
            Err(_) => (true, Some(limits(-1))),
        };
        let topic_max = self.store.catalog.get::<usize>(&Kind::MessageMax.of(name.base())).filter(|max| *max > 0);
        let chunk_max = MESSAGE_BYTES_MAX + PADDING_BYTES;
        let message_max = topic_max.unwrap_or(usize::MAX).min(chunk_max);
        Policies { deduplicates, retention: retention.unwrap_or(limits(0)), message_max, chunk_max }
    }

    /// Applies changed policies to the topics whose paths start with `prefix`.
    pub fn apply_policies(&self, prefix: &str) {
        for topic in self.topics(prefix) {
            topic.set_policies(self.policies(&topic.name));
        }
    }

    /// Closes the producers and consumers that have lost their permission on topics whose paths start with `prefix`.
    pub fn apply_permissions(&self, prefix: &str) {
        for topic in self.topics(prefix) {
            topic.disconnect(|peer, action| self.authorize(&peer.role, &topic.name, &[action]).is_err());
        }
    }

    pub fn is_superuser(&self, role: &str) -> bool {
        !self.authenticator.is_enabled() || self.settings.superusers.iter().any(|superuser| superuser == role)
    }

    /// Returns whether `role` may administer the tenant at the start of `path`.
    pub fn is_admin(&self, role: &str, path: &str) -> bool {
        let tenant = || self.store.catalog.get::<Tenant>(&Kind::Tenant.of(path.split('/').next()?));
        self.is_superuser(role) || tenant().is_some_and(|tenant| tenant.admin_roles.iter().any(|admin| admin == role))
    }

    /// Returns whether `role` may administer any tenant. Such a role is not limited to a share.
    pub fn is_any_admin(&self, role: &str) -> bool {
        self.is_superuser(role) || self.store.catalog.owners(Kind::Tenant, "").iter().any(|t| self.is_admin(role, t))
    }

    /// Fails if `role` may do nothing at all. A token cannot be withdrawn, so this keeps a revoked gateway out.
    pub fn authorize_connection(&self, role: &str) -> Result<(), Refusal> {
        if self.store.catalog.has_grants(role) || self.is_any_admin(role) {
            return Ok(());
        }
        let message = format!("the role {role} is not authorized to use any topic");
        Err(Refusal::new(ServerError::AuthorizationError, message))
    }

    /// Fails if the producer `name` is not for `role`. With another gateway's name, a role could raise its sequence ID,
    /// and the broker would drop that gateway's events as duplicates.
    pub fn authorize_producer(&self, role: &str, topic: &TopicName, name: &str) -> Result<(), Refusal> {
        let is_joined = |gateway: &str| self.store.catalog.has_grants_under(&names::gateway_role(gateway, ""));
        if self.is_admin(role, topic.path()) {
            return Ok(());
        }
        let named_gateway = name.split_once('.').map(|(gateway, _)| gateway);
        let reason = match (names::gateway_of_role(role), named_gateway) {
            (Some(gateway), _) if named_gateway != Some(gateway) => format!("does not start with \"{gateway}.\""),
            (None, Some(gateway)) if is_joined(gateway) => format!("belongs to the joined gateway {gateway}"),
            _ => return Ok(()),
        };
        let message = format!("the role {role} is not authorized to use the producer name {name}, which {reason}");
        Err(Refusal::new(ServerError::AuthorizationError, message))
    }

    /// Returns whether `role` has one of `actions` on the namespace or topic `path` itself.
    pub fn is_granted(&self, role: &str, path: &str, actions: &[Action]) -> bool {
        let granted = self.store.catalog.get::<Vec<Action>>(&Kind::Grant.item(path, role));
        granted.is_some_and(|granted| granted.iter().any(|action| actions.contains(action)))
    }

    /// Fails unless `role` has one of `actions` on the topic.
    pub fn authorize(&self, role: &str, name: &TopicName, actions: &[Action]) -> Result<(), Refusal> {
        let paths = [name.namespace(), name.base(), name.path()];
        if self.is_admin(role, name.path()) || paths.iter().any(|path| self.is_granted(role, path, actions)) {
            return Ok(());
        }
        let action = match actions {
            [Action::Produce] => "produce to",
            [Action::Consume] => "consume from",
            _ => "use",
        };
        Err(Refusal::new(
            ServerError::AuthorizationError,
            format!("the role {role} is not authorized to {action} {name}"),
        ))
    }
}

/// Returns a retention policy with the same value for time and size: 0 keeps nothing, and -1 everything.
fn limits(value: i64) -> Retention {
    Retention { minutes: value, megabytes: value }
}

struct SegmentDirs {
    dir: Arc<Path>,
    copy_dir: Arc<Path>,
    /// Number of ledger IDs that lost files may have used, beyond those that the catalog knows.
    skipped_ledgers: u64,
}

impl SegmentDirs {
    /// Creates both directories. One that the disk cannot list is quarantined and reported first.
    fn open(broker_dir: &Path) -> io::Result<Self> {
        let dir = broker_dir.join("segments");
        let copy_dir = broker_dir.join("segments-copy");
        let is_lost = bad_sectors::quarantine_unreadable_dir(&dir)?;
        let is_copy_lost = bad_sectors::quarantine_unreadable_dir(&copy_dir)?;
        files::create_dir_durable(&dir)?;
        files::create_dir_durable(&copy_dir)?;
        if is_lost {
            let text = "the disk could not list this directory, so the broker has lost the messages that it keeps \
                        once; gateways send again what \"tidegate audit\" counts as missing";
            damage::report(&dir, text, crate::ACCEPT_LOSS);
        }
        if is_copy_lost && is_lost {
            let text = "the disk could not list either directory of segments, so the fleet's state is lost";
            damage::report(&copy_dir, text, crate::ACCEPT_LOSS);
        } else if is_copy_lost {
            damage::healed(&copy_dir, "the disk could not list this directory; its copies are written again");
        }
        let skipped_ledgers = if is_lost { UNSAVED_LEDGERS_MAX } else { 0 };
        Ok(Self { dir: dir.into(), copy_dir: copy_dir.into(), skipped_ledgers })
    }
}

/// Creates `broker_dir`, and fails if the file system cannot look up names in it.
fn prepare_dir(broker_dir: &Path) -> io::Result<()> {
    files::create_data_dir(broker_dir)?;
    broker_dir.join(crate::MIGRATED_FILE).try_exists().map(drop)
}

fn dir_error(broker_dir: &Path, error: &io::Error) -> AppError {
    let remedy = if bad_sectors::is_unreadable(error) || bad_sectors::is_disk_down(error) {
        "the disk is damaged, so run fsck on it, or restore the server from its backup"
    } else {
        "check that it is writable"
    };
    unavailable(format!("cannot use broker.dir {}: {error}; {remedy}", broker_dir.display()))
}
