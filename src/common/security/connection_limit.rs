//! Limits the number of concurrent connections, with a fair share per client address.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

use super::login_throttle;
use crate::sys::fair_share::FairShare;

/// Limits each client address to about 75% of a listener's connections: three held for every one still free.
const SHARE: FairShare = FairShare(3);

/// Limits the number of concurrent connections to one listener, in total and per client address.
#[derive(Debug)]
pub struct ConnectionLimit {
    free: Arc<Semaphore>,
    /// Open connections per address. Loopback is exempt, because a local proxy may forward all clients.
    taken: Mutex<HashMap<IpAddr, usize>>,
    has_shares: bool,
}

/// An occupied connection slot, released on drop.
#[derive(Debug)]
pub struct ConnectionPermit {
    limit: Arc<ConnectionLimit>,
    source: Option<IpAddr>,
    _permit: OwnedSemaphorePermit,
}

impl ConnectionLimit {
    pub fn new(max_connections: usize) -> Arc<Self> {
        Arc::new(Self { free: Arc::new(Semaphore::new(max_connections)), taken: Mutex::default(), has_shares: true })
    }

    /// Creates a limit of which one address may use everything, for a port that evicts [strangers](super::strangers).
    pub fn without_shares(max_connections: usize) -> Arc<Self> {
        Arc::new(Self { free: Arc::new(Semaphore::new(max_connections)), taken: Mutex::default(), has_shares: false })
    }

    pub async fn acquire(&self) -> Result<OwnedSemaphorePermit, AcquireError> {
        self.free.clone().acquire_owned().await
    }

    /// Returns the number of slots that are free now.
    pub fn free(&self) -> usize {
        self.free.available_permits()
    }

    pub fn try_acquire(&self) -> Option<OwnedSemaphorePermit> {
        self.free.clone().try_acquire_owned().ok()
    }

    /// Counts a new connection against the limit for its client address. Returns `None` if `peer` already has too many
    /// connections.
    pub fn assign(self: &Arc<Self>, permit: OwnedSemaphorePermit, peer: IpAddr) -> Option<ConnectionPermit> {
        let source = (self.has_shares && !peer.to_canonical().is_loopback()).then(|| login_throttle::source(peer));
        if let Some(source) = source {
            let free = self.free.available_permits() as u64 + 1;
            let mut taken = self.taken.lock();
            let of_source = taken.entry(source).or_default();
            if !SHARE.allows(*of_source as u64 + 1, free) {
                return None;
            }
            *of_source += 1;
        }
        Some(ConnectionPermit { limit: self.clone(), source, _permit: permit })
    }
}

impl ConnectionPermit {
    /// Returns the number of the listener's slots that are free now.
    pub fn free(&self) -> usize {
        self.limit.free()
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let Some(source) = self.source else { return };
        let mut taken = self.limit.taken.lock();
        if let Some(of_source) = taken.get_mut(&source) {
            *of_source -= 1;
            if *of_source == 0 {
                taken.remove(&source);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enter(places: &Arc<ConnectionLimit>, from: [u8; 4]) -> Option<ConnectionPermit> {
        places.assign(places.try_acquire()?, from.into())
    }

    #[test]
    fn connection_limit_leaves_slots_for_other_addresses() {
        let places = ConnectionLimit::new(100);
        let greedy: Vec<ConnectionPermit> = std::iter::from_fn(|| enter(&places, [10, 0, 0, 1])).collect();
        assert_eq!(greedy.len(), 75);
        let others: Vec<ConnectionPermit> = (2..20).map(|n| enter(&places, [10, 0, 0, n]).expect("a place")).collect();
        assert!(enter(&places, [10, 0, 0, 1]).is_none());
        drop(greedy);
        drop(others);
        assert!(places.taken.lock().is_empty());
        assert!(enter(&places, [10, 0, 0, 1]).is_some());
    }

    #[test]
    fn local_proxy_may_use_all_connection_slots() {
        let places = ConnectionLimit::new(100);
        assert_eq!(std::iter::from_fn(|| enter(&places, [127, 0, 0, 1])).collect::<Vec<_>>().len(), 100);
    }

    #[test]
    fn limit_without_shares_refuses_no_address() {
        let places = ConnectionLimit::without_shares(100);
        assert_eq!(std::iter::from_fn(|| enter(&places, [10, 0, 0, 1])).collect::<Vec<_>>().len(), 100);
    }

    #[test]
    fn single_address_may_use_all_of_a_tiny_connection_limit() {
        let places = ConnectionLimit::new(2);
        assert_eq!(std::iter::from_fn(|| enter(&places, [10, 0, 0, 1])).collect::<Vec<_>>().len(), 2);
    }
}
