//! Keeps the console's sign-in links and sessions in one file of the data directory.
//!
//! A link or a session only stands for an operator's token or certificate, which is looked up for every request. So
//! whatever ends that credential ends them too.
//!
//! Architecture invariant: the file has only hashes, and no older copy ever replaces it. Such a copy could bring back a
//! used link or an ended session, whereas a lost file costs everybody one sign-in.

use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

pub(super) use self::table::Issuer;
use self::table::{Now, Table, TableError};
use super::operators::Credential;
use tidegate_api::operators::SignInLink;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::hex::to_hex;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_common::sys::{files, random};
use tidegate_fleet::artifact::Sha256Digest;

pub(super) mod http;
mod table;

/// The name of the file, and the kind in its header.
const FILE: &str = "sessions";
const FORMAT: StateFormat = StateFormat::new(FILE, 1, 8 << 20);

/// Lifetime of a new operator's link, which somebody else has to pass on.
const FIRST_LINK_MS: i64 = 24 * 3_600_000;
/// Lifetime of the links that operators make for themselves.
const LINK_MS: i64 = 600_000;

/// Nobody can guess this many random bytes, so wrong secrets need no lockout.
const SECRET_BYTES: usize = 16;

/// Returns a link for the owner of `token`, on a server that has not started yet. Blocks on disk I/O.
pub fn create_first_link(data_dir: &Path, console_url: &str, token: &str, clock: &Clock) -> io::Result<SignInLink> {
    let secret = new_secret();
    let mut table = Table::default();
    table.add_link(id_of(&secret), issuer_of(token), FIRST_LINK_MS, now(clock)).map_err(io::Error::other)?;
    FORMAT.write_private(&data_dir.join(FILE), &table)?;
    Ok(describe_link(console_url, secret, FIRST_LINK_MS))
}

/// Ends all sessions and links of a server that is stopped. Blocks on disk I/O.
pub fn end_all(data_dir: &Path) -> io::Result<()> {
    remove_durably(&data_dir.join(FILE))
}

#[derive(Debug, thiserror::Error)]
enum SessionError {
    #[error(transparent)]
    Table(#[from] TableError),
    #[error("the server cannot save its sessions, so a restart would undo this: {0}; check its disk")]
    Disk(#[from] io::Error),
}

pub(super) struct Sessions {
    table: Mutex<Table>,
    /// Locked during a change, so that lookups never wait for the disk.
    file: Mutex<PathBuf>,
    /// Changes queue here, so that one operator cannot occupy all threads for blocking work.
    turn: tokio::sync::Mutex<()>,
    clock: Clock,
}

impl Sessions {
    /// Blocks on disk I/O.
    pub(super) fn open(config: &CloudConfig, clock: Clock) -> Self {
        let file = config.cloud.data_dir.join(FILE);
        // A worker would not learn that a session has ended.
        let mut table =
            if config.cloud.is_worker() { Table::default() } else { FORMAT.load(&file).unwrap_or_default() };
        table.resume(now(&clock));
        Self { table: Mutex::new(table), file: Mutex::new(file), turn: tokio::sync::Mutex::default(), clock }
    }

    pub(super) fn credential_of_session(&self, id: Sha256Digest) -> Option<Credential> {
        self.table.lock().credential_of_session(id, now(&self.clock))
    }

    fn credential_of_link(&self, id: Sha256Digest) -> Option<Credential> {
        self.table.lock().credential_of_link(id, now(&self.clock))
    }

    /// Applies `edit` unless it fails, and saves the result. Blocks on disk I/O.
    fn change(&self, edit: impl FnOnce(&mut Table, Now) -> Result<(), TableError>) -> Result<(), SessionError> {
        let file = self.file.lock();
        let mut table = self.table.lock().clone();
        edit(&mut table, now(&self.clock))?;
        self.table.lock().clone_from(&table);
        if let Err(error) = FORMAT.write_private(&file, &table) {
            // People need the console most when the disk is full.
            tracing::warn!(file = %file.display(), %error, "cannot save the sessions; a restart signs everybody out");
            remove_durably(&file)?;
        }
        Ok(())
    }
}

fn remove_durably(file: &Path) -> io::Result<()> {
    if file.try_exists()? {
        files::remove_if_exists(file)?;
        files::sync_dir(&file.with_file_name("."))?;
    }
    Ok(())
}

fn now(clock: &Clock) -> Now {
    Now { unix_ms: clock.unix_ms(), running_ms: clock.running_ms() }
}

fn new_secret() -> String {
    to_hex(&random::bytes::<SECRET_BYTES>())
}

fn id_of(secret: &str) -> Sha256Digest {
    Sha256Digest::of(secret.as_bytes())
}

fn issuer_of(token: &str) -> Issuer {
    Issuer { credential: Credential::of_token(token), session: None }
}

/// The secret follows the `#`, so no request for the page has it: neither a proxy's log nor a chat's preview.
fn describe_link(console_url: &str, secret: String, lifetime_ms: i64) -> SignInLink {
    SignInLink {
        url: format!("{console_url}/#/sign-in/{secret}"),
        secret,
        valid_seconds: lifetime_ms / 1000,
        qr_code: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn sessions_file_matches_its_sample() {
        Sample::named("console-sessions.json").check_state_file::<Table>(FORMAT, Unknown::FieldsIgnored);
    }

    #[test]
    fn used_link_stays_used_if_the_file_cannot_be_written() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = CloudConfig::default();
        config.cloud.data_dir = dir.path().to_owned();
        let link = id_of(&create_first_link(dir.path(), "", "token", &Clock::system()).unwrap().secret);
        let sessions = Sessions::open(&config, Clock::system());
        std::fs::create_dir(files::staged(&dir.path().join(FILE))).unwrap();
        sessions.change(|table, now| table.redeem(link, id_of("desk"), None, now)).unwrap();
        assert!(sessions.credential_of_session(id_of("desk")).is_some());
        assert!(Sessions::open(&config, Clock::system()).credential_of_link(link).is_none());
    }
}
