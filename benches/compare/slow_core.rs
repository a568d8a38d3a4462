//! Imitates a small gateway with a cgroup that gives a server a quarter of one core.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// A short period makes the quota feel like a slow core instead of a fast one with long pauses.
const PERIOD_US: u32 = 10_000;

/// A cgroup that is removed on drop. Creating it needs root.
pub struct SlowCore(PathBuf);

impl SlowCore {
    pub fn new() -> io::Result<Self> {
        let (root, quota_us) = (Path::new("/sys/fs/cgroup"), PERIOD_US / 4);
        let is_v2 = root.join("cgroup.controllers").exists();
        let dir = root.join(if is_v2 { "" } else { "cpu" }).join(format!("tidegate-bench-{}", std::process::id()));
        fs::create_dir(&dir)?;
        let group = Self(dir);
        if is_v2 {
            fs::write(group.0.join("cpu.max"), format!("{quota_us} {PERIOD_US}"))?;
        } else {
            fs::write(group.0.join("cpu.cfs_period_us"), PERIOD_US.to_string())?;
            fs::write(group.0.join("cpu.cfs_quota_us"), quota_us.to_string())?;
        }
        Ok(group)
    }

    /// Writes a script to `dir` that runs `program` in the cgroup and on the first core, and returns its path.
    pub fn confine(&self, program: &Path, dir: &Path) -> PathBuf {
        let (script, members) = (dir.join("on-slow-core"), self.0.join("cgroup.procs"));
        fs::write(&script, format!("#!/bin/sh\necho $$ >{members:?} && exec taskset -c 0 {program:?} \"$@\"\n"))
            .unwrap();
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
        script
    }
}

impl Drop for SlowCore {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
