//! Tracks the connections of a port that have not authenticated, and chooses which one gives way when the port is full.
//!
//! A limit per address cannot do this: hundreds of gateways share a carrier's address, also with strangers, and
//! strangers can have many addresses. Instead, a new connection always gets in, and is safe until many others have
//! followed it. Among the oldest connections, the address with the most strangers loses one. So a flood from a few
//! addresses only closes its own connections, and a flood from many must outrun a handshake.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

use super::connection_limit::ConnectionPermit;
use super::login_throttle;
use crate::observe::limit::Limit;
use crate::observe::refusals;

/// Number of the oldest connections among which one is evicted. It bounds the work for each new connection.
const CANDIDATES_MAX: usize = 256;

/// The unauthenticated connections of one port. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Strangers(Arc<Mutex<Table>>);

/// Counts a connection as a stranger until it is authenticated or dropped.
#[derive(Debug)]
pub struct StrangerGuard {
    strangers: Strangers,
    arrival: u64,
    evicted: CancellationToken,
}

#[derive(Debug, Default)]
struct Table {
    arrivals: u64,
    by_arrival: BTreeMap<u64, Stranger>,
    per_source: HashMap<IpAddr, usize>,
}

#[derive(Debug)]
struct Stranger {
    source: IpAddr,
    evicted: CancellationToken,
}

impl Strangers {
    /// Counts a new connection. If its `permit` was the port's last one, another stranger makes room for the next
    /// client, which is reported under `limit`.
    pub fn admit(&self, peer: IpAddr, permit: &ConnectionPermit, limit: Limit) -> StrangerGuard {
        let guard = self.add(peer);
        if permit.free() == 0
            && let Some(source) = self.evict()
        {
            refusals::report(limit, source);
        }
        guard
    }

    fn add(&self, peer: IpAddr) -> StrangerGuard {
        let source = login_throttle::source(peer);
        let evicted = CancellationToken::new();
        let mut table = self.lock();
        table.arrivals += 1;
        let arrival = table.arrivals;
        table.by_arrival.insert(arrival, Stranger { source, evicted: evicted.clone() });
        *table.per_source.entry(source).or_default() += 1;
        StrangerGuard { strangers: self.clone(), arrival, evicted }
    }

    /// Tells one connection to close, and returns its address. The newer half of the connections is never chosen.
    fn evict(&self) -> Option<IpAddr> {
        let mut table = self.lock();
        let candidates = table.by_arrival.iter().take(CANDIDATES_MAX.min(table.by_arrival.len() / 2));
        let (&arrival, _) = candidates
            .max_by_key(|(arrival, stranger)| (table.per_source.get(&stranger.source), std::cmp::Reverse(**arrival)))?;
        let stranger = table.remove(arrival)?;
        stranger.evicted.cancel();
        Some(stranger.source)
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock()
    }
}

impl StrangerGuard {
    /// Returns a token that is canceled when the connection must close.
    pub fn evicted(&self) -> CancellationToken {
        self.evicted.clone()
    }

    /// Protects the connection from eviction, because it has authenticated.
    pub fn trust(&self) {
        self.strangers.lock().remove(self.arrival);
    }

    /// Returns the number of the port's other connections that would give way.
    pub fn others(&self) -> usize {
        let table = self.strangers.lock();
        table.by_arrival.len() - usize::from(table.by_arrival.contains_key(&self.arrival))
    }
}

impl Drop for StrangerGuard {
    fn drop(&mut self) {
        self.strangers.lock().remove(self.arrival);
    }
}

impl Table {
    fn remove(&mut self, arrival: u64) -> Option<Stranger> {
        let stranger = self.by_arrival.remove(&arrival)?;
        if let Some(count) = self.per_source.get_mut(&stranger.source) {
            *count -= 1;
            if *count == 0 {
                self.per_source.remove(&stranger.source);
            }
        }
        Some(stranger)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOTS: u32 = 1000;
    const CARRIER: [u8; 4] = [192, 0, 2, 1];

    /// Adds a connection from each address to a port with [`SLOTS`] slots.
    fn connect(port: &Strangers, addresses: impl Iterator<Item = [u8; 4]>) -> Vec<StrangerGuard> {
        let connect = |address| {
            let guard = port.add(IpAddr::from(address));
            if guard.others() >= SLOTS as usize {
                port.evict().unwrap();
            }
            guard
        };
        addresses.map(connect).collect()
    }

    fn evicted(connections: &[StrangerGuard]) -> usize {
        connections.iter().filter(|guard| guard.evicted().is_cancelled()).count()
    }

    #[test]
    fn flood_from_two_addresses_evicts_only_itself() {
        let port = Strangers::default();
        let slow = connect(&port, std::iter::repeat_n(CARRIER, 200));
        let flood = connect(&port, (0..3 * SLOTS).map(|n| [10, 0, 0, u8::from(n % 2 == 0)]));
        assert_eq!((evicted(&slow), evicted(&flood)), (0, 2200));
    }

    #[test]
    fn gateways_behind_one_address_get_in_despite_strangers_there_or_at_many_addresses() {
        let floods: [fn(u32) -> [u8; 4]; 2] = [|_| CARRIER, u32::to_be_bytes];
        for address in floods {
            let port = Strangers::default();
            let before = connect(&port, (0..SLOTS).map(address));
            let gateways = connect(&port, std::iter::repeat_n(CARRIER, 300));
            let _after = connect(&port, (SLOTS..SLOTS + 400).map(address));
            assert_eq!((evicted(&before), evicted(&gateways)), (700, 0));
        }
    }

    #[test]
    fn authenticated_connection_is_never_evicted() {
        let port = Strangers::default();
        let gateway = connect(&port, std::iter::once(CARRIER));
        assert_eq!(port.evict(), None, "the newest connection stays");
        gateway[0].trust();
        drop(connect(&port, std::iter::repeat_n(CARRIER, 2 * SLOTS as usize)));
        assert_eq!(evicted(&gateway), 0);
        let table = port.lock();
        assert!(table.by_arrival.is_empty() && table.per_source.is_empty());
    }
}
