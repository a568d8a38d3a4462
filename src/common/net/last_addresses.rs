//! Remembers the last good address of each host name, for the time in which a carrier's DNS does not answer. Like the
//! resolver, this state exists once per process.
//!
//! An address is only where to connect. TLS still checks the name.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::sys::blocking::spawn_blocking;
use crate::sys::state_file::StateFormat;

const FILE: &str = "last-addresses";
const FORMAT: StateFormat = StateFormat::new("last-addresses", 1, 32 << 10);

/// A gateway knows a few servers and brokers, but a broker's lookups can name any number of hosts.
const HOSTS_MAX: usize = 64;

static ADDRESSES: Mutex<LastAddresses> = Mutex::new(LastAddresses { hosts: BTreeMap::new() });

/// Where the addresses are saved. It stays locked during a write, so that the newest content is written last.
static SAVED_IN: Mutex<Option<PathBuf>> = Mutex::new(None);

/// The address at which a host name has answered. It may still be that of a captive portal.
#[derive(Clone, Debug)]
pub struct DialedAddress {
    pub(super) host: String,
    pub(super) ip: IpAddr,
    /// Why the name was not resolved, if this is the last good address.
    pub lookup_error: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct LastAddresses {
    hosts: BTreeMap<String, IpAddr>,
}

/// Reads the addresses of an earlier run from `data_dir`, and saves later changes there. Blocks on disk I/O.
pub fn keep_last_addresses(data_dir: &Path) {
    let file = data_dir.join(FILE);
    if let Some(saved) = FORMAT.load(&file) {
        *ADDRESSES.lock() = saved;
    }
    *SAVED_IN.lock() = Some(file);
}

/// Reads the addresses that a gateway has saved in `data_dir`, and changes nothing there. Blocks on disk I/O.
pub fn read_last_addresses(data_dir: &Path) {
    if let Ok(Some(mut saved)) = FORMAT.read::<LastAddresses>(&data_dir.join(FILE)) {
        let mut addresses = ADDRESSES.lock();
        saved.hosts.append(&mut addresses.hosts);
        *addresses = saved;
    }
}

pub(super) fn last_address(host: &str) -> Option<IpAddr> {
    ADDRESSES.lock().hosts.get(host).copied()
}

impl DialedAddress {
    /// Makes this the host's last good address. Call it once the peer has shown that it is the right one.
    pub fn remember(self) {
        if ADDRESSES.lock().insert(self) {
            // A slow disk must not delay the connection.
            drop(spawn_blocking(save));
        }
    }
}

impl LastAddresses {
    /// Returns whether the address is new.
    fn insert(&mut self, DialedAddress { host, ip, .. }: DialedAddress) -> bool {
        if self.hosts.len() >= HOSTS_MAX && !self.hosts.contains_key(&host) {
            self.hosts.pop_last();
        }
        self.hosts.insert(host, ip) != Some(ip)
    }
}

fn save() {
    let saved_in = SAVED_IN.lock();
    let Some(file) = saved_in.as_ref() else { return };
    let addresses = ADDRESSES.lock().clone();
    if let Err(error) = FORMAT.write(file, &addresses) {
        tracing::warn!(file = %file.display(), %error, "cannot save the server's address; a restart will need DNS");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::formats::{Sample, Unknown};

    #[test]
    fn only_a_new_address_is_saved_and_hosts_are_limited() {
        let mut addresses = LastAddresses::default();
        let dialed = |host: &str, last| DialedAddress {
            host: host.to_owned(),
            ip: [192, 0, 2, last].into(),
            lookup_error: None,
        };
        assert!(addresses.insert(dialed("hub", 1)));
        assert!(!addresses.insert(dialed("hub", 1)));
        assert!(addresses.insert(dialed("hub", 2)));
        for number in 0..2 * HOSTS_MAX {
            addresses.insert(dialed(&format!("broker-{number}"), 3));
        }
        assert_eq!(addresses.hosts.len(), HOSTS_MAX);
    }

    #[test]
    fn last_addresses_keep_their_format() {
        Sample::named("last-addresses.json").check_state_file::<LastAddresses>(FORMAT, Unknown::Ignored);
    }
}
