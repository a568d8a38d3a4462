//! Reads and raises the process's open file limit.

use std::io;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft open file limit to `requested`, or as far as the hard limit allows, and returns the new limit. Never
/// lowers the limit.
pub fn raise_open_files(requested: u64) -> io::Result<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // None stands for "unlimited".
    let Some(soft) = current else { return Ok(u64::MAX) };
    let target = requested.min(maximum.unwrap_or(u64::MAX));
    if target <= soft {
        return Ok(soft);
    }
    setrlimit(Resource::Nofile, Rlimit { current: Some(target), maximum })?;
    Ok(target)
}

/// Returns the hard open file limit of the process `pid`, or of the current process if `pid` is `None`.
pub fn open_files_max(pid: Option<u32>) -> Option<u64> {
    let name = pid.map_or_else(|| "self".to_owned(), |pid| pid.to_string());
    let limits = std::fs::read_to_string(format!("/proc/{name}/limits")).ok()?;
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    // The columns are soft limit, hard limit and unit.
    match line.split_whitespace().nth(1)? {
        "unlimited" => Some(u64::MAX),
        number => number.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_file_limit_is_never_lowered() {
        let before = raise_open_files(0).unwrap();
        assert!(before > 0);
        assert_eq!(raise_open_files(1).unwrap(), before);
        assert!(open_files_max(None).unwrap() >= before);
        assert_eq!(open_files_max(None), open_files_max(Some(std::process::id())));
        assert_eq!(open_files_max(Some(u32::MAX)), None);
    }
}
