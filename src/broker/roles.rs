//! Counts what each role holds, and limits it to a fair share, so that one stolen gateway cannot shut out the others.
//!
//! A role's disk space is its backlog, and its messages of the last [`PROTECTED_MS`] even if they are acknowledged. A
//! segment mixes roles, so making room for one role deletes the messages of others. This way it never deletes their
//! recent ones, and an honest role waits at most that long.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use pulsar::message::proto::ServerError;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::dedup::Owner;
use crate::refusal::Refusal;
use crate::store::{Space, lock};
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::refusals;
use tidegate_common::sys::digest::sha256;
use tidegate_common::sys::fair_share::FairShare;
use tidegate_pulsar::names;

/// A role may hold three times as much as is still free, which is at most 75%.
const SHARE: FairShare = FairShare(3);

/// The connections, producers and consumers of a joined gateway count this many times, which leaves it at most 25%.
/// That is enough for hundreds of clones. Any other role may belong to a whole fleet.
const GATEWAY_WEIGHT: u64 = 9;

/// Maximum numbers of producers and of consumers of all roles that are not admins: 16 and 4 for each connection.
pub const PRODUCERS_MAX: u64 = 65_536;
pub const CONSUMERS_MAX: u64 = 16_384;

/// Time after the last write to a segment in which it counts toward the shares of its roles.
pub const PROTECTED_MS: u64 = 3600 * 1000;

/// Memory for one role's large frames that have arrived in part, in bytes. The largest frame of any configuration fits.
/// All roles together get twice as much. It is separate from the memory for commits, so that slow links delay none.
pub const RECEIVE_BYTES: usize = 66 << 20;

#[derive(Clone, Copy, Debug)]
pub enum Resource {
    Connections,
    Producers,
    Consumers,
}

/// One number for each [`Resource`].
type Counts = [AtomicU64; 3];

#[derive(Default)]
pub struct Roles {
    accounts: Mutex<HashMap<Arc<str>, Arc<Account>>>,
    totals: Arc<Counts>,
    /// Whether several roles hold disk space. A role that is alone deletes only its own messages.
    is_disk_shared: AtomicBool,
}

/// The resources of one role.
pub struct Account {
    pub role: Arc<str>,
    pub owner: Owner,
    /// One permit per byte.
    pub receive_memory: Arc<Semaphore>,
    /// The parent of the tokens that close the role's connections.
    close: Mutex<CancellationToken>,
    held: Counts,
    totals: Arc<Counts>,
    /// Bytes on disk for each [`Stage`].
    bytes: [AtomicU64; 2],
}

/// One connection, producer or consumer of a role, until it is dropped.
pub struct Permit {
    account: Arc<Account>,
    resource: Resource,
}

impl Roles {
    pub fn account(&self, role: &str) -> Arc<Account> {
        let new = |role: &Arc<str>| Account {
            role: role.clone(),
            owner: sha256(role.as_bytes()).first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes)),
            receive_memory: Arc::new(Semaphore::new(RECEIVE_BYTES)),
            close: Mutex::default(),
            held: Counts::default(),
            totals: self.totals.clone(),
            bytes: Default::default(),
        };
        lock(&self.accounts).entry(role.into()).or_insert_with_key(|role| Arc::new(new(role))).clone()
    }

    /// Closes all connections of the roles that match the predicate.
    pub fn disconnect(&self, should_close: impl Fn(&str) -> bool) {
        let accounts: Vec<_> = lock(&self.accounts).values().cloned().collect();
        for account in accounts.iter().filter(|account| should_close(&account.role)) {
            std::mem::take(&mut *lock(&account.close)).cancel();
        }
    }

    /// Forgets the roles that hold nothing.
    pub fn tick(&self) {
        let mut accounts = lock(&self.accounts);
        accounts.retain(|_, account| Arc::strong_count(account) > 1);
        let mut writers = accounts.values().filter(|account| account.bytes.iter().any(|bytes| bytes.load(Relaxed) > 0));
        self.is_disk_shared.store(writers.nth(1).is_some(), Relaxed);
    }

    pub fn is_disk_shared(&self) -> bool {
        self.is_disk_shared.load(Relaxed)
    }

    /// Fails unless the role's share of `space` has room for `bytes` more.
    pub fn check_disk(&self, account: &Account, space: &Space, bytes: u64) -> Result<(), Refusal> {
        let [backlog, recent] = account.bytes.each_ref().map(|bytes| bytes.load(Relaxed));
        let recent = if self.is_disk_shared() { recent } else { 0 };
        if SHARE.allows(backlog + recent + bytes, space.available().saturating_sub(recent + bytes)) {
            return Ok(());
        }
        refusals::report(Limit::BrokerRoleDisk, &account.role);
        Err(Space::refusal(&format!(
            "the role {} has used its share of broker.disk_max, with its backlog and its messages of the last hour; \
             delivery continues once the server has read the backlog and the hour has passed, or raise broker.disk_max",
            account.role
        )))
    }
}

impl Account {
    /// Returns the token that closes a new connection.
    pub fn close_token(&self) -> CancellationToken {
        lock(&self.close).child_token()
    }

    /// Counts a connection that has its slot on a port with `free` further slots.
    pub fn connect(self: &Arc<Self>, free: u64) -> Result<Permit, Refusal> {
        // Even the last slot is good for a role's first connection.
        self.acquire(Resource::Connections, |_| free + GATEWAY_WEIGHT / SHARE.0)
    }

    pub fn produce(self: &Arc<Self>) -> Result<Permit, Refusal> {
        self.acquire(Resource::Producers, |total| PRODUCERS_MAX.saturating_sub(total))
    }

    pub fn consume(self: &Arc<Self>) -> Result<Permit, Refusal> {
        self.acquire(Resource::Consumers, |total| CONSUMERS_MAX.saturating_sub(total))
    }

    fn acquire(self: &Arc<Self>, resource: Resource, free: impl FnOnce(u64) -> u64) -> Result<Permit, Refusal> {
        let [held, total] = [&self.held, &*self.totals].map(|counts| counts[resource as usize].fetch_add(1, Relaxed));
        let permit = Permit { account: self.clone(), resource };
        let weight = if names::gateway_of_role(&self.role).is_some() { GATEWAY_WEIGHT } else { 1 };
        if SHARE.allows((held + 1) * weight, free(total + 1)) {
            return Ok(permit);
        }
        refusals::report(Limit::BrokerRoleClients, &self.role);
        let resources = format!("{resource:?}").to_lowercase();
        let message = format!(
            "the role {} has used its share of the broker's {resources}; if gateways share it, give each its own",
            self.role
        );
        Err(Refusal::new(ServerError::TooManyRequests, message))
    }

    /// Counts the bytes of an entry that waits for its commit.
    pub fn reserve(&self, bytes: u64) {
        self.bytes[Stage::Backlog as usize].fetch_add(bytes, Relaxed);
    }

    pub fn release(&self, reserved: u64) {
        self.bytes[Stage::Backlog as usize].fetch_sub(reserved, Relaxed);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        for counts in [&self.account.held, &*self.account.totals] {
            counts[self.resource as usize].fetch_sub(1, Relaxed);
        }
    }
}

/// The reason why a segment counts toward the shares of its roles.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// It cannot be deleted for space.
    #[default]
    Backlog,
    /// It can, but it is younger than [`PROTECTED_MS`].
    Recent,
}

/// The bytes of each role in one segment. They count until this is dropped.
#[derive(Default)]
pub struct Usage {
    stage: Stage,
    roles: HashMap<Owner, (Arc<Account>, u64)>,
    /// The value in the catalog.
    pub saved: BTreeMap<String, u64>,
    /// Whether bytes were added since `saved` was last checked.
    pub is_dirty: bool,
}

impl Usage {
    pub fn add(&mut self, account: &Arc<Account>, bytes: u64) {
        let (_, held) = self.roles.entry(account.owner).or_insert_with(|| (account.clone(), 0));
        *held += bytes;
        self.is_dirty = true;
        account.bytes[self.stage as usize].fetch_add(bytes, Relaxed);
    }

    pub fn set_stage(&mut self, stage: Stage) {
        let before = std::mem::replace(&mut self.stage, stage);
        if before == stage {
            return;
        }
        for (account, bytes) in self.roles.values() {
            account.bytes[before as usize].fetch_sub(*bytes, Relaxed);
            account.bytes[stage as usize].fetch_add(*bytes, Relaxed);
        }
    }

    /// Returns each role's bytes, rounded down to a multiple of `unit`, without the roles that have less.
    pub fn rounded(&self, unit: u64) -> BTreeMap<String, u64> {
        let large = self.roles.values().filter(|(_, bytes)| *bytes >= unit);
        large.map(|(account, bytes)| (account.role.to_string(), bytes - bytes % unit)).collect()
    }
}

impl Drop for Usage {
    fn drop(&mut self) {
        for (account, bytes) in self.roles.values() {
            account.bytes[self.stage as usize].fetch_sub(*bytes, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_gets_a_quarter_of_the_connections_and_a_shared_role_three_quarters() {
        let taken = |role| {
            let account = Roles::default().account(role);
            (1..=4096).map_while(|count| account.connect(4096 - count).ok()).collect::<Vec<_>>().len()
        };
        assert_eq!([taken("gw.a.1"), taken("fleet")], [1024, 3074]);
        assert!(Roles::default().account("gw.a.1").connect(0).is_ok());
    }
}
