//! Lets a command that root runs use the service's files with the service's rights.
//!
//! The service can put a link to any file into a directory that it owns. Root would follow the link, and would read or
//! change that file for the service. The rights apply to the calling thread and to the threads that it starts.

use std::fs::{self, File, Metadata};
use std::io;
use std::marker::PhantomData;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::native;

/// Maximum number of root's links that are followed in a row, as in Linux (path_resolution(7)).
const LINKS_MAX: usize = 40;

/// Restores the thread's earlier rights on drop.
#[derive(Debug, Default)]
#[must_use]
pub struct UserGuard {
    /// The earlier user and group, or `None` if nothing was changed.
    earlier: Option<(u32, u32)>,
    _not_send: PhantomData<*const ()>,
}

impl UserGuard {
    /// Returns whether the thread's rights were changed.
    pub fn is_active(&self) -> bool {
        self.earlier.is_some()
    }
}

impl Drop for UserGuard {
    fn drop(&mut self) {
        if let Some((uid, gid)) = self.earlier {
            native::set_file_user(uid, gid);
        }
    }
}

/// Accesses files as the owner of `path`, or of its nearest existing parent. Has no effect unless the process runs as
/// root.
///
/// If another user's link is on the way, that user counts as the owner. Fails if the process may not change its user.
pub fn act_as_owner(path: &Path) -> io::Result<UserGuard> {
    deciding_entry(path, LINKS_MAX).map_or_else(|| Ok(UserGuard::default()), |entry| act_as(&entry))
}

/// Like [`act_as_owner`], but only if another user's link is on the way. For commands that may replace root's files.
pub fn act_as_link_owner(path: &Path) -> io::Result<UserGuard> {
    foreign_link(path).map_or_else(|| Ok(UserGuard::default()), |link| act_as(&link))
}

/// Returns whether `path` leads through a link that a user other than root has made.
pub fn has_foreign_link(path: &Path) -> bool {
    foreign_link(path).is_some()
}

/// Temporarily restores file access as root. Use it only in code that does not read or write through links.
pub fn act_as_root() -> UserGuard {
    UserGuard { earlier: is_root().then(|| native::set_file_user(0, 0)), _not_send: PhantomData }
}

/// Opens a file for reading, with the rights that [`act_as_owner`] gives.
pub fn open(path: &Path) -> io::Result<File> {
    let Some(entry) = deciding_entry(path, LINKS_MAX).filter(|_| is_root()) else { return File::open(path) };
    // Root may read an ordinary file of any user, even in a directory that is closed to that user.
    let owner = if entry.is_symlink() { act_as(&entry)? } else { UserGuard::default() };
    let file = File::open(path)?;
    let opened = file.metadata()?;
    // A path such as /dev/stdin leads to a pipe, which has no entry to compare.
    let is_same = opened.file_type().is_fifo() || (opened.dev(), opened.ino()) == (entry.dev(), entry.ino());
    if !owner.is_active() && !is_same {
        return Err(io::Error::other("the file was replaced while it was opened; try again"));
    }
    Ok(file)
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn foreign_link(path: &Path) -> Option<Metadata> {
    deciding_entry(path, LINKS_MAX).filter(|entry| entry.is_symlink() && entry.uid() != 0)
}

/// Returns the first link on `path` that is not root's, or else the last entry that exists.
fn deciding_entry(path: &Path, links_left: usize) -> Option<Metadata> {
    let whole = std::path::absolute(path).ok()?;
    let mut place = PathBuf::new();
    let mut last = None;
    for component in whole.components() {
        let parent = place.clone();
        place.push(component);
        let Ok(mut entry) = fs::symlink_metadata(&place) else { break };
        if entry.is_symlink() && entry.uid() == 0 {
            entry = deciding_entry(&parent.join(fs::read_link(&place).ok()?), links_left.checked_sub(1)?)?;
        }
        if entry.is_symlink() {
            return Some(entry);
        }
        last = Some(entry);
    }
    last
}

fn act_as(entry: &Metadata) -> io::Result<UserGuard> {
    let uid = entry.uid();
    if uid == 0 || !is_root() {
        return Ok(UserGuard::default());
    }
    let read = |file: &str| fs::read_to_string(file).unwrap_or_default();
    let listed = groups_of(uid, &read("/etc/passwd"), &read("/etc/group"));
    // A container's user may be missing from /etc/passwd. Never fall back to group 0, which would grant extra access.
    let groups = listed.unwrap_or_else(|| vec![if entry.gid() == 0 { uid } else { entry.gid() }]);
    let denied = || {
        let text = format!("root may not act as the owner, user {uid}; run this command with sudo -u '#{uid}'");
        io::Error::new(io::ErrorKind::PermissionDenied, text)
    };
    // Root needs no groups, so they are never restored.
    native::set_groups(&groups).map_err(|_| denied())?;
    let guard = UserGuard { earlier: Some(native::set_file_user(uid, groups[0])), _not_send: PhantomData };
    // Only a second call shows whether the first one worked (setfsuid(2)).
    if native::set_file_user(uid, groups[0]) == (uid, groups[0]) { Ok(guard) } else { Err(denied()) }
}

/// Returns the user's own group, followed by those that list it (passwd(5), group(5)).
fn groups_of(uid: u32, passwd: &str, group: &str) -> Option<Vec<u32>> {
    fn rows(text: &str) -> impl Iterator<Item = Vec<&str>> {
        text.lines().map(|line| line.split(':').collect::<Vec<_>>()).filter(|row| row.len() >= 4)
    }
    let user = rows(passwd).find(|row| row[2].parse() == Ok(uid))?;
    let others = rows(group).filter(|row| row[3].split(',').any(|member| member == user[0]));
    Some(std::iter::once(user[3].parse().ok()?).chain(others.filter_map(|row| row[2].parse::<u32>().ok())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_user_lookup_returns_primary_and_supplementary_unix_groups() {
        let passwd = "root:x:0:0::/root:/bin/sh\ntidegate:x:990:980::/var/lib/tidegate:/sbin/nologin\n";
        let group = "root:x:0:\nssl-cert:x:101:postgres,tidegate\ndisk:x:6:root,tidegate2\n";
        assert_eq!(groups_of(990, passwd, group), Some(vec![980, 101]));
        assert_eq!(groups_of(10001, passwd, group), None);
    }
}
