//! Lists the keys that this cloud has refused, so that an operator can let a gateway in without a visit. `[pure]`
//!
//! A gateway has such a key after a stolen server has moved it, after a restore, or after its token or its key was
//! revoked. But anybody can send one. The list is therefore only in the memory of the process that was asked, and is
//! apart from the gateways, their alerts and their limits.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use tidegate_common::security::login_throttle;
use tidegate_fleet::artifact::PublicKey;
use tidegate_fleet::join::{JoinRefusal, JoinReply, JoinRequest};

/// Maximum length of the list. Beyond it, the address with the most entries loses its oldest one.
const KEYS_MAX: usize = 1_000;

/// A refused request. Only `key` and `from` are proved, and the sender may have made up `gateway` and `hardware`.
#[derive(Clone, Debug)]
pub struct UnknownKey {
    pub key: PublicKey,
    pub gateway: String,
    pub hardware: String,
    pub from: IpAddr,
    /// Unix milliseconds.
    pub last_seen_ms: u64,
}

#[derive(Default)]
pub struct UnknownKeys {
    /// Oldest first.
    keys: VecDeque<UnknownKey>,
    /// Number of entries that were dropped because the list was full.
    pub dropped: u64,
}

impl UnknownKeys {
    /// Adds the key of `request` if `reply` refuses it.
    ///
    /// The reason `Other` is left out. It means that a limit is reached, and an approval would not help.
    pub fn note(&mut self, request: &JoinRequest, reply: &JoinReply, from: IpAddr, now_ms: u64) {
        if matches!(reply, JoinReply::Refused { reason, .. } if *reason != JoinRefusal::Other) {
            let JoinRequest { key, gateway, hardware, .. } = request.clone();
            self.add(UnknownKey { key, gateway, hardware, from, last_seen_ms: now_ms });
        }
    }

    fn add(&mut self, new: UnknownKey) {
        self.keys.retain(|known| known.key != new.key);
        self.keys.push_back(new);
        if self.keys.len() <= KEYS_MAX {
            return;
        }
        let mut counts = BTreeMap::new();
        for known in &self.keys {
            *counts.entry(login_throttle::source(known.from)).or_insert(0_usize) += 1;
        }
        let most = counts.values().max();
        let oldest = self.keys.iter().position(|known| counts.get(&login_throttle::source(known.from)) == most);
        self.keys.remove(oldest.unwrap_or(0));
        self.dropped += 1;
    }

    pub fn newest_first(&self) -> impl Iterator<Item = &UnknownKey> {
        self.keys.iter().rev()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_fleet::artifact::{SecretKey, Sha256Digest};

    fn asks(number: usize, from: [u8; 4]) -> UnknownKey {
        let key = SecretKey::from_seed(&Sha256Digest::of(&number.to_be_bytes()).bytes()).unwrap().public().clone();
        UnknownKey { key, gateway: number.to_string(), hardware: String::new(), from: from.into(), last_seen_ms: 0 }
    }

    #[test]
    fn stranger_pushes_only_its_own_keys_off_the_list() {
        let mut list = UnknownKeys::default();
        list.add(asks(0, [192, 0, 2, 1]));
        list.add(asks(0, [192, 0, 2, 1]));
        for number in 1..KEYS_MAX + 50 {
            list.add(asks(number, [198, 51, 100, 1]));
        }
        assert_eq!((list.newest_first().count(), list.dropped), (KEYS_MAX, 50));
        assert_eq!(list.newest_first().last().unwrap().gateway, "0");
    }
}
