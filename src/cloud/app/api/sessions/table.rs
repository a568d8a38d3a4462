//! The sign-in links and sessions, their lifetimes and their limits. `[pure]`
//!
//! An entry is valid only while the wall clock and the running time both say so. A wrong clock can thus cost a sign-in,
//! but it does not prolong an entry in a running process.

use serde::{Deserialize, Serialize};

use crate::api::operators::Credential;
use tidegate_fleet::artifact::Sha256Digest;

pub const SESSION_MS: i64 = 30 * 24 * 3_600_000;

/// An entry may have begun this far in the future, because clocks get corrected.
const SKEW_MS: i64 = 300_000;

/// The most links of one credential, and the most sessions. One more ends the oldest.
const PER_CREDENTIAL_MAX: usize = 32;

/// The most entries of all credentials. Each change writes them all.
const ENTRIES_MAX: usize = 10_000;

#[derive(Clone, Copy, Debug)]
pub struct Now {
    pub unix_ms: i64,
    pub running_ms: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Link,
    Session,
}

/// The origin of a link or a session, which ends when the credential or the issuing session does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issuer {
    pub credential: Credential,
    /// The session that made the link, if a browser did.
    pub session: Option<Sha256Digest>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Entry {
    kind: Kind,
    /// The hash of the secret.
    id: Sha256Digest,
    issuer: Issuer,
    from_ms: i64,
    lifetime_ms: i64,
    #[serde(skip)]
    until_running_ms: i64,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TableError {
    #[error(
        "this sign-in link was already used, or has ended; get a new one with \"tidegate operators link\", or ask an \
         administrator"
    )]
    UnknownLink,
    #[error("this browser has made the link, and is already signed in; open the link on the other device")]
    OwnLink,
    #[error("the session has ended; sign in again")]
    SessionEnded,
    #[error(
        "the limit of {PER_CREDENTIAL_MAX} sessions per operator, or of {ENTRIES_MAX} sessions and links in all, is \
         reached; sign out on another device"
    )]
    Full,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Table {
    /// Oldest first, so an entry comes after the session that issued it.
    entries: Vec<Entry>,
}

impl Entry {
    fn remaining_ms(&self, now: Now) -> i64 {
        self.lifetime_ms.saturating_sub(now.unix_ms.saturating_sub(self.from_ms).max(0))
    }

    fn is_valid(&self, now: Now) -> bool {
        let has_begun = self.from_ms <= now.unix_ms.saturating_add(SKEW_MS);
        has_begun && self.remaining_ms(now) > 0 && now.running_ms < self.until_running_ms
    }
}

impl Table {
    /// Gives the entries of a table that was read from disk the rest of their time.
    pub fn resume(&mut self, now: Now) {
        for entry in &mut self.entries {
            entry.until_running_ms = now.running_ms.saturating_add(entry.remaining_ms(now));
        }
    }

    pub fn credential_of_link(&self, id: Sha256Digest, now: Now) -> Option<Credential> {
        self.find(Kind::Link, id, now).map(|link| link.issuer.credential)
    }

    pub fn credential_of_session(&self, id: Sha256Digest, now: Now) -> Option<Credential> {
        self.find(Kind::Session, id, now).map(|session| session.issuer.credential)
    }

    pub fn add_link(&mut self, id: Sha256Digest, issuer: Issuer, lifetime_ms: i64, now: Now) -> Result<(), TableError> {
        self.add(Kind::Link, id, issuer, lifetime_ms, now)
    }

    /// Turns `link` into `session`, and ends the earlier session of that browser. After an error, discard the table.
    pub fn redeem(
        &mut self,
        link: Sha256Digest,
        session: Sha256Digest,
        replaced: Option<Sha256Digest>,
        now: Now,
    ) -> Result<(), TableError> {
        let issuer = self.find(Kind::Link, link, now).ok_or(TableError::UnknownLink)?.issuer;
        if let Some(replaced) = replaced {
            self.end(replaced);
        }
        if self.find(Kind::Link, link, now).is_none() {
            return Err(TableError::OwnLink);
        }
        self.end(link);
        self.add(Kind::Session, session, issuer, SESSION_MS, now)
    }

    /// Removes an entry, and all that came from it.
    pub fn end(&mut self, id: Sha256Digest) {
        let mut ended = vec![id];
        self.entries.retain(|entry| {
            let ends = entry.id == id || entry.issuer.session.is_some_and(|session| ended.contains(&session));
            if ends {
                ended.push(entry.id);
            }
            !ends
        });
    }

    /// Returns an entry if it is valid, and so are all sessions that it came from.
    fn find(&self, kind: Kind, id: Sha256Digest, now: Now) -> Option<&Entry> {
        let mut earlier = self.entries.iter().rev();
        let found = earlier.find(|entry| entry.id == id && entry.kind == kind && entry.is_valid(now))?;
        let mut issuer = found.issuer;
        while let Some(session) = issuer.session {
            issuer = earlier.find(|entry| entry.id == session && entry.is_valid(now))?.issuer;
        }
        Some(found)
    }

    fn add(
        &mut self,
        kind: Kind,
        id: Sha256Digest,
        issuer: Issuer,
        lifetime_ms: i64,
        now: Now,
    ) -> Result<(), TableError> {
        if issuer.session.is_some_and(|session| self.find(Kind::Session, session, now).is_none()) {
            return Err(TableError::SessionEnded);
        }
        self.entries.retain(|entry| now.running_ms < entry.until_running_ms);
        self.make_room(kind, issuer)?;
        let until_running_ms = now.running_ms.saturating_add(lifetime_ms);
        self.entries.push(Entry { kind, id, issuer, from_ms: now.unix_ms, lifetime_ms, until_running_ms });
        Ok(())
    }

    /// At a credential's limit, ends its oldest entry that no other rests on. Those of other credentials always stay.
    fn make_room(&mut self, kind: Kind, issuer: Issuer) -> Result<(), TableError> {
        let is_peer = |entry: &&Entry| entry.kind == kind && entry.issuer.credential == issuer.credential;
        let peers: Vec<Entry> = self.entries.iter().filter(is_peer).copied().collect();
        if peers.len() >= PER_CREDENTIAL_MAX {
            let is_needed = |id| issuer.session == Some(id) || peers.iter().any(|peer| peer.issuer.session == Some(id));
            let oldest = peers.iter().find(|peer| !is_needed(peer.id)).ok_or(TableError::Full)?;
            self.end(oldest.id);
        }
        if self.entries.len() >= ENTRIES_MAX { Err(TableError::Full) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINK_MS: i64 = 600_000;

    fn id(name: &str) -> Sha256Digest {
        Sha256Digest::of(name.as_bytes())
    }

    fn at(time_ms: i64) -> Now {
        Now { unix_ms: time_ms, running_ms: time_ms }
    }

    fn issuer(operator: &str, session: Option<&str>) -> Issuer {
        Issuer { credential: Credential::Token(id(operator)), session: session.map(id) }
    }

    fn sign_in(table: &mut Table, session: &str, issuer: Issuer, now: Now) {
        table.add_link(id("link"), issuer, LINK_MS, now).unwrap();
        table.redeem(id("link"), id(session), None, now).unwrap();
    }

    fn has_session(table: &Table, session: &str, now: Now) -> bool {
        table.credential_of_session(id(session), now).is_some()
    }

    #[test]
    fn link_works_once_and_is_no_session() {
        let mut table = Table::default();
        table.add_link(id("link"), issuer("anna", None), LINK_MS, at(0)).unwrap();
        assert!(!has_session(&table, "link", at(0)));
        table.redeem(id("link"), id("desk"), None, at(LINK_MS - 1)).unwrap();
        for secret in ["link", "desk"] {
            assert_eq!(table.redeem(id(secret), id("thief"), None, at(LINK_MS - 1)), Err(TableError::UnknownLink));
        }
    }

    #[test]
    fn wrong_clock_or_restart_does_not_prolong_a_link() {
        let mut table = Table::default();
        table.add_link(id("link"), issuer("anna", None), LINK_MS, at(0)).unwrap();
        let is_valid = |table: &Table, unix_ms, running_ms| {
            table.credential_of_link(id("link"), Now { unix_ms, running_ms }).is_some()
        };
        assert!(!is_valid(&table, 0, LINK_MS) && !is_valid(&table, LINK_MS, 0));
        table.resume(Now { unix_ms: LINK_MS - 10, running_ms: 0 });
        assert!(is_valid(&table, 0, 9) && !is_valid(&table, 0, 10));
        // The machine starts with an unset clock, which is then set.
        table.resume(Now { unix_ms: -SESSION_MS, running_ms: 0 });
        assert!(!is_valid(&table, -SESSION_MS, 0) && is_valid(&table, 1, 1));
    }

    #[test]
    fn session_of_a_phone_ends_with_the_one_that_made_its_link() {
        let mut table = Table::default();
        sign_in(&mut table, "desk", issuer("anna", None), at(0));
        sign_in(&mut table, "phone", issuer("anna", Some("desk")), at(10));
        sign_in(&mut table, "tablet", issuer("anna", Some("phone")), at(20));
        assert!(has_session(&table, "tablet", at(SESSION_MS - 1)) && !has_session(&table, "tablet", at(SESSION_MS)));
        table.add_link(id("link"), issuer("anna", Some("desk")), LINK_MS, at(30)).unwrap();
        assert_eq!(table.clone().redeem(id("link"), id("new"), Some(id("desk")), at(30)), Err(TableError::OwnLink));
        table.end(id("desk"));
        assert!(table.entries.is_empty());
    }

    #[test]
    fn many_sign_ins_end_only_the_oldest_sessions_of_that_operator() {
        let mut table = Table::default();
        sign_in(&mut table, "ben", issuer("ben", None), at(0));
        sign_in(&mut table, "desk", issuer("anna", None), at(0));
        for number in 0..100 {
            sign_in(&mut table, &number.to_string(), issuer("anna", Some("desk")), at(0));
        }
        assert_eq!(table.entries.len(), PER_CREDENTIAL_MAX + 1);
        assert_eq!(["ben", "desk", "0", "99"].map(|name| has_session(&table, name, at(0))), [true, true, false, true]);
    }
}
