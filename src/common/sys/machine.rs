//! Read-only information about the host: name, memory, file system types and boot ID.

use std::io;
use std::path::Path;

/// Returns the host name. Reading it from `/proc` gives the same result as uname(2) without a C call, and always works
/// on Linux.
pub fn name() -> Option<String> {
    Some(std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?.trim().to_owned())
}

/// The machine's total and available memory in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryInfo {
    pub total: u64,
    /// Memory that programs can still allocate without swapping (`MemAvailable`).
    pub available: u64,
}

impl MemoryInfo {
    /// Reads `/proc/meminfo`. Returns `None` if it is unavailable.
    pub fn of_machine() -> Option<Self> {
        Self::read(&std::fs::read_to_string("/proc/meminfo").ok()?)
    }

    fn read(text: &str) -> Option<Self> {
        let kib = |name: &str| {
            let value = text.lines().find_map(|line| line.strip_prefix(name))?;
            value.split_whitespace().next()?.parse::<u64>().ok().map(|kib| kib << 10)
        };
        Some(Self { total: kib("MemTotal:")?, available: kib("MemAvailable:")? })
    }
}

/// Returns the ID that the kernel draws at each boot.
pub fn boot_id() -> Option<String> {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(text.trim().to_owned())
}

/// Returns whether this process runs in a container, where the host manages the clock and memory and other processes
/// are hidden.
pub fn is_container() -> bool {
    let marks = ["/.dockerenv", "/run/.containerenv"];
    marks.iter().any(|mark| Path::new(mark).exists()) || std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

/// Returns whether this program is what a container was started for, so that its image decides the version.
///
/// A container with a whole system in it does not count.
pub fn is_main_program_of_container() -> bool {
    let first = std::fs::read_to_string("/proc/1/comm").unwrap_or_default();
    let is_wrapped = ["docker-init", "podman-init", "catatonit", "tini", "dumb-init"].contains(&first.trim());
    std::process::id() == 1
        || is_wrapped && std::os::unix::process::parent_id() == 1
        || std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    /// A RAM-backed file system (tmpfs, ramfs), which is empty after a reboot.
    Memory,
    /// An overlay whose writable layer cannot be seen from here. That is usual in a container, whose layer is deleted
    /// with it.
    Layer,
    /// A network file system such as NFS or SMB.
    Network,
    /// A file system that is not recognized as RAM-backed, overlay or network storage. It is assumed to be a local
    /// disk.
    Disk,
}

impl FileSystem {
    /// Returns the kind of file system that stores what is written to `path`.
    pub fn of(path: &Path) -> io::Result<Self> {
        let kind = Self::by_magic_number(path)?;
        if kind != Self::Layer {
            return Ok(kind);
        }
        let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let upper = upper_dir(&mounts, &path.canonicalize()?);
        Ok(upper.and_then(|dir| Self::by_magic_number(dir).ok()).unwrap_or(kind))
    }

    fn by_magic_number(path: &Path) -> io::Result<Self> {
        // The magic numbers are from linux/magic.h.
        Ok(match rustix::fs::statfs(path)?.f_type as u32 {
            0x0102_1994 | 0x8584_58f6 => Self::Memory,
            0x794c_7630 => Self::Layer,
            0x6969 | 0xff53_4d42 | 0xfe53_4d42 | 0x517b => Self::Network,
            _ => Self::Disk,
        })
    }
}

/// Returns the writable layer of the overlay that holds `path`. `mounts` has the format of fstab(5).
fn upper_dir<'m>(mounts: &'m str, path: &Path) -> Option<&'m Path> {
    let holding = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        let point = fields.nth(1)?;
        let options = fields.nth(1)?;
        path.starts_with(point).then_some((point, options))
    });
    let (_, options) = holding.max_by_key(|(point, _)| point.len())?;
    options.split(',').find_map(|option| option.strip_prefix("upperdir=")).map(Path::new)
}

/// Returns the bytes of file pages that this process has changed, or `None` if the kernel does not report it. A page
/// counts again after it was written to disk (`write_bytes` in proc_pid_io(5)).
pub fn process_written_bytes() -> Option<u64> {
    let io = std::fs::read_to_string("/proc/self/io").ok()?;
    io.lines().find_map(|line| line.strip_prefix("write_bytes: "))?.parse().ok()
}

/// Returns the bytes written since boot to the block device that holds `path`, or `None` if the kernel does not report
/// it.
pub fn disk_written_bytes(path: &Path) -> Option<u64> {
    let disk = std::os::unix::fs::MetadataExt::dev(&std::fs::metadata(path).ok()?);
    let major = rustix::fs::major(disk);
    let minor = rustix::fs::minor(disk);
    let stat = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
    // The count is in 512-byte sectors, regardless of the device's sector size (Documentation/block/stat.rst).
    Some(stat.split_whitespace().nth(6)?.parse::<u64>().ok()? * 512)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_info_is_parsed_from_proc_meminfo() {
        let text = "MemTotal:         945672 kB\nMemFree:           73180 kB\nMemAvailable:     531288 kB\n";
        assert_eq!(MemoryInfo::read(text), Some(MemoryInfo { total: 945_672 << 10, available: 531_288 << 10 }));
        assert_eq!(MemoryInfo::read("MemTotal: x kB"), None);
        let here = MemoryInfo::of_machine().unwrap();
        assert!(here.total >= here.available && here.available > 0);
    }

    #[test]
    fn in_memory_file_system_is_detected() {
        assert_eq!(FileSystem::of(Path::new("/proc")).unwrap(), FileSystem::Disk, "what is not known counts as one");
        if Path::new("/dev/shm").is_dir() {
            assert_eq!(FileSystem::of(Path::new("/dev/shm")).unwrap(), FileSystem::Memory);
        }
        assert!(FileSystem::of(Path::new("/no/such/directory")).is_err());
    }
}
