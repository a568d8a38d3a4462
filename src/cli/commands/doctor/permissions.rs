//! Checks the ownership of the data directory, and that the service can read the files in its configuration.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::disk::BENCH_DIR_PREFIX;
use super::finding::Finding;
use tidegate_storage::service_user;

const NAME: &str = "permissions";

/// Maximum number of files in the data directory whose ownership is checked. Ownership problems normally appear within
/// the first few files.
const FILES_MAX: usize = 20_000;

pub struct ConfiguredFile {
    pub key: &'static str,
    pub path: PathBuf,
    /// Whether the file holds a secret and must not be world-readable.
    pub secret: bool,
}

impl ConfiguredFile {
    /// Describes the file that the configuration key `key` refers to, or returns `None` if the key is not set.
    pub fn of(key: &'static str, path: Option<&PathBuf>, secret: bool) -> Option<Self> {
        path.map(|path| Self { key, path: path.clone(), secret })
    }
}

/// The service's user, taken to be the owner of the data directory. Supplementary groups are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct User {
    uid: u32,
    gid: u32,
}

impl User {
    fn has_permission(self, bit: u32, meta: &Metadata) -> bool {
        let mode = match self {
            Self { uid: 0, .. } => return true,
            Self { uid, .. } if uid == meta.uid() => meta.mode() >> 6,
            Self { gid, .. } if gid == meta.gid() => meta.mode() >> 3,
            _ => meta.mode(),
        };
        mode & bit != 0
    }

    /// Returns the first directory on `path` that this user cannot enter, or the file itself if it is unreadable.
    fn first_inaccessible(self, path: &Path) -> io::Result<Option<PathBuf>> {
        let whole = fs::canonicalize(path)?;
        for component in whole.ancestors().skip(1).collect::<Vec<_>>().into_iter().rev() {
            if !self.has_permission(1, &fs::metadata(component)?) {
                return Ok(Some(component.to_owned()));
            }
        }
        Ok((!self.has_permission(4, &fs::metadata(&whole)?)).then_some(whole))
    }
}

/// Checks the ownership and mode of `data`, and that its owner can read `files`.
pub fn check(data: &Path, files: &[ConfiguredFile]) -> Vec<Finding> {
    // Only root can see why the service cannot reach a file.
    let _root = service_user::act_as_root();
    let Ok(meta) = fs::metadata(data) else {
        let what = format!("{} does not exist yet; it is created at the first start", data.display());
        // The service's user is not known yet, but a secret that everyone can read is wrong for any user.
        let secrets = files.iter().filter_map(readable_by_all);
        return std::iter::once(Finding::ok(NAME, what)).chain(secrets).collect();
    };
    if !meta.is_dir() {
        return Vec::new(); // reported by the disk check
    }
    let user = User { uid: meta.uid(), gid: meta.gid() };
    let mut findings = Vec::new();
    findings.extend(find_foreign_file(data, user));
    if meta.mode() & 0o007 != 0 && !is_protected_by_parent(data) {
        let what = format!("{} is accessible to all users (mode {:o})", data.display(), meta.mode() & 0o777);
        let why = "the directory holds events and, on a gateway, the key that signs its reports";
        findings.push(Finding::warning(NAME, what, why, format!("sudo chmod o= {}", data.display())));
    }
    findings.extend(files.iter().filter_map(|file| readable(file, user)));
    if findings.is_empty() {
        findings.push(Finding::ok(NAME, format!("{} and its contents belong to {}", data.display(), name(user.uid))));
    }
    findings
}

/// Returns `true` if a parent directory already denies access to other users.
fn is_protected_by_parent(data: &Path) -> bool {
    let stranger = User { uid: u32::MAX, gid: u32::MAX };
    let Ok(whole) = fs::canonicalize(data) else { return false };
    matches!(stranger.first_inaccessible(&whole), Ok(Some(place)) if place != whole)
}

/// Finds a file with a different owner, which the service cannot write. Running a command as root can leave such files.
fn find_foreign_file(data: &Path, user: User) -> Option<Finding> {
    let mut open = vec![data.to_owned()];
    let mut seen = 0;
    while let Some(dir) = open.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            seen += 1;
            // The disk check creates this directory concurrently, as the user who runs the doctor.
            if dir == data && entry.file_name().to_string_lossy().starts_with(BENCH_DIR_PREFIX) {
                continue;
            }
            let Ok(meta) = entry.metadata() else { continue };
            if meta.uid() != user.uid && user.uid != 0 {
                let path = entry.path();
                let data = data.display();
                let what = format!(
                    "{} belongs to {}, but {data} belongs to {}",
                    path.display(),
                    name(meta.uid()),
                    name(user.uid)
                );
                let why = "the service cannot write to it, so it fails to start or rejects events";
                let remedy = format!("sudo chown -R {}: {data}", name(user.uid));
                return Some(Finding::error(NAME, what, why, remedy));
            }
            if seen > FILES_MAX {
                return None;
            }
            if meta.is_dir() {
                open.push(entry.path());
            }
        }
    }
    None
}

fn readable(file: &ConfiguredFile, user: User) -> Option<Finding> {
    let key = file.key;
    let path = file.path.display();
    let stopped = match user.first_inaccessible(&file.path) {
        Ok(stopped) => stopped,
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => return None, // only root can check this file
        Err(e) => {
            let what = format!("{key} {path}: {e}");
            return Some(Finding::error(
                NAME,
                what,
                "the service cannot use this file",
                format!("create the file, or correct {key}"),
            ));
        }
    };
    if let Some(component) = stopped {
        let who = name(user.uid);
        let what = format!("{key} {path}: the service's user {who} cannot read {}", component.display());
        // A compromised service could have planted the link to trick root into changing its target.
        let remedy = if service_user::has_foreign_link(&file.path) {
            format!("check who made the link in {path}, and replace it with the file")
        } else {
            format!("sudo chgrp {who} {0} && sudo chmod g+rX {0}", component.display())
        };
        return Some(Finding::error(NAME, what, "the service cannot use this file", remedy));
    }
    readable_by_all(file)
}

fn readable_by_all(file: &ConfiguredFile) -> Option<Finding> {
    let key = file.key;
    let path = file.path.display();
    let mode = fs::metadata(&file.path).ok()?.mode();
    (file.secret && mode & 0o004 != 0).then(|| {
        let what = format!("{key} {path} is readable by all users");
        Finding::warning(NAME, what, "the file holds a secret", format!("sudo chmod o= {path}"))
    })
}

/// Returns the user's name from `/etc/passwd`, or else the numeric ID.
fn name(uid: u32) -> String {
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let mut lines = users.lines().filter_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)?.parse() == Ok(uid)).then(|| name.to_owned())
    });
    lines.next().unwrap_or_else(|| uid.to_string())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::super::finding::Level;
    use super::*;

    fn chmod(path: &Path, mode: u32) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn permission_check_finds_the_path_that_blocks_a_user() {
        let dir = tempfile::tempdir().unwrap();
        let (inner, file) = (dir.path().join("tls"), dir.path().join("tls/key"));
        fs::create_dir(&inner).unwrap();
        fs::write(&file, "").unwrap();
        chmod(dir.path(), 0o711);
        let meta = fs::metadata(&file).unwrap();
        let (owner, other) = (User { uid: meta.uid(), gid: meta.gid() }, User { uid: 4711, gid: 4711 });
        let group = User { uid: 4711, gid: meta.gid() };
        let stopped = |user: User| user.first_inaccessible(&file).unwrap();
        chmod(&inner, 0o755);
        chmod(&file, 0o640);
        assert_eq!((stopped(owner), stopped(group), stopped(other)), (None, None, Some(file.canonicalize().unwrap())));
        chmod(&inner, 0o750);
        assert_eq!((stopped(group), stopped(other)), (None, Some(inner.canonicalize().unwrap())));
    }

    #[test]
    fn doctor_file_ownership_check_ignores_its_own_benchmark_directory() {
        let dir = tempfile::tempdir().unwrap();
        let service = User { uid: 4711, gid: 4711 };
        fs::create_dir(dir.path().join(format!("{BENCH_DIR_PREFIX}7"))).unwrap();
        assert_eq!(find_foreign_file(dir.path(), service), None);
        fs::create_dir(dir.path().join("outbox")).unwrap();
        assert!(find_foreign_file(dir.path(), service).is_some());
    }

    #[test]
    fn doctor_reports_world_accessible_directory_or_secret_and_missing_file() {
        let dir = tempfile::tempdir().unwrap();
        chmod(dir.path(), 0o750);
        let token = dir.path().join("token");
        fs::write(&token, "").unwrap();
        chmod(&token, 0o640);
        assert!(check(&token, &[]).is_empty(), "a file in the place of the data is not to be closed, but replaced");
        let named = |name: &str| ConfiguredFile { key: "uplink.token_file", path: dir.path().join(name), secret: true };
        assert_eq!(check(dir.path(), &[named("token")])[0].level, Level::Ok);
        chmod(&token, 0o644);
        chmod(dir.path(), 0o755);
        let found = check(dir.path(), &[named("token"), named("no")]);
        let words = ["is accessible to all users", "is readable by all users", "uplink.token_file"];
        assert_eq!(found.len(), 3, "{found:?}");
        for (finding, words) in found.iter().zip(words) {
            assert!(finding.what.contains(words), "{found:?}");
        }
    }

    #[test]
    fn doctor_accepts_world_readable_directory_inside_private_parent() {
        let dir = tempfile::tempdir().unwrap();
        let events = dir.path().join("events");
        fs::create_dir(&events).unwrap();
        chmod(&events, 0o755);
        chmod(dir.path(), 0o750);
        assert_eq!(check(&events, &[])[0].level, Level::Ok);
        chmod(dir.path(), 0o711);
        assert_eq!(check(&events, &[])[0].level, Level::Warning);
    }
}
