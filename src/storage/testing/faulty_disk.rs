//! Provides an ext4 on a disk that fails on request, so that the kernel itself returns `EIO`.
//!
//! The disk is QEMU's storage daemon, and each fault is a `blkdebug` node that is put in front of the image.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use rustix::fs::Advice;
use serde_json::{Value, json};

use super::{Mount, Mounted, mounted};
use crate::preallocation::PAGE_BYTES;

const DISK_BYTES: u64 = 64 << 20;
const SECTOR_BYTES: u64 = 512;

/// Needs root, FUSE and QEMU's storage daemon.
pub struct FaultyDisk {
    file_system: Option<Mounted>, // the fields are dropped in this order
    daemon: Daemon,
    dir: Mount,
    faults: u64,
}

impl FaultyDisk {
    #[allow(clippy::new_without_default)] // it starts a process
    pub fn new() -> Self {
        let dir = Mount::tmpfs(2 * DISK_BYTES);
        let path = dir.path();
        File::create(path.join("data")).unwrap().set_len(DISK_BYTES).unwrap();
        // With a journal, ext4 would stay read-only after a failed write.
        let options = ["-q", "-t", "ext4", "-b", "4096", "-O", "^has_journal", "-e", "continue"];
        output_of(Command::new("mke2fs").args(options).arg(path.join("data")));
        fs::create_dir(path.join("fs")).unwrap();
        let daemon = Daemon::start(path);
        let file_system = mounted("loop", &path.join("disk"), &path.join("fs"));
        Self { file_system: Some(file_system), daemon, dir, faults: 0 }
    }

    pub fn root(&self) -> PathBuf {
        self.dir.path().join("fs")
    }

    /// Makes the one sector unreadable that starts the page with byte `offset` of `file`. Ends any earlier fault.
    pub fn spoil(&mut self, file: &Path, offset: u64) {
        let page = offset / PAGE_BYTES;
        let _ = File::open(file).unwrap().sync_data();
        let listing = output_of(Command::new("filefrag").args(["-v", "-b4096"]).arg(file));
        // An extent reads "  0:    0..  976:   2065..  3041:   977:", with the pages of the file before those of the
        // disk.
        let on_disk = listing.lines().find_map(|line| {
            let numbers: Vec<u64> = line.split([':', '.']).filter_map(|word| word.trim().parse().ok()).collect();
            let &[_, first, last, physical, ..] = &numbers[..] else { return None };
            (first..=last).contains(&page).then(|| physical + page - first)
        });
        let sector = on_disk.unwrap_or_else(|| panic!("no page {page} in {listing}")) * PAGE_BYTES / SECTOR_BYTES;
        self.inject(&[json!({ "event": "none", "iotype": "read", "errno": libc::EIO, "sector": sector })]);
    }

    /// Makes the kernel forget the directories that it has read, as a reboot does.
    pub fn remount(&mut self) {
        drop(self.file_system.take());
        drop_cached_pages(&self.dir.path().join("disk"));
        self.file_system = Some(mounted("loop", &self.dir.path().join("disk"), &self.root()));
    }

    /// Makes all reads and writes fail.
    pub fn unplug(&mut self) {
        self.inject(&["read", "write"].map(|kind| json!({ "event": "none", "iotype": kind, "errno": libc::EIO })));
    }

    pub fn repair(&mut self) {
        self.daemon.export("data");
    }

    /// Uses up all free space.
    pub fn fill(&self) {
        let file = File::create(self.root().join("filler")).unwrap();
        let mut len = 0;
        for step in [1 << 20, PAGE_BYTES] {
            while rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), len, step).is_ok() {
                len += step;
            }
        }
    }

    fn inject(&mut self, rules: &[Value]) {
        // This fails if the disk is unplugged.
        let _ = tidegate_common::sys::files::sync_file_system(&self.root());
        self.faults += 1;
        let node = format!("fault-{}", self.faults);
        let options = json!({ "driver": "blkdebug", "node-name": node, "image": "data", "inject-error": rules });
        self.daemon.execute("blockdev-add", &options);
        self.daemon.export(&node);
        // Direct I/O for the loop device would avoid this cache, but QEMU 7.2 then stores some writes wrongly.
        drop_cached_pages(&self.dir.path().join("disk"));
        drop_cached_pages(&self.root());
    }
}

/// Makes the kernel read the files below `path` from the disk again. A running program may delete them meanwhile.
fn drop_cached_pages(path: &Path) {
    if let Ok(entries) = fs::read_dir(path) {
        entries.flatten().for_each(|entry| drop_cached_pages(&entry.path()));
    } else if let Ok(file) = File::open(path) {
        rustix::fs::fadvise(&file, 0, None, Advice::DontNeed).unwrap();
    }
}

fn output_of(command: &mut Command) -> String {
    let done = command.output().unwrap();
    assert!(done.status.success(), "{command:?}: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8(done.stdout).unwrap()
}

/// QEMU's storage daemon, which exports the image `data` as the file `disk`, and takes commands on standard input.
struct Daemon {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl Daemon {
    fn start(dir: &Path) -> Self {
        File::create(dir.join("disk")).unwrap();
        let child = Command::new("qemu-storage-daemon")
            .args(["--blockdev", "driver=file,node-name=data,filename=data"])
            .args(["--blockdev", "driver=raw,node-name=exported,file=data"])
            .args(["--export", "type=fuse,id=disk,node-name=exported,mountpoint=disk,writable=on"])
            .args(["--chardev", "stdio,id=commands", "--monitor", "chardev=commands"])
            .current_dir(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut child = child.expect("cannot run qemu-storage-daemon (Debian: qemu-system-common)");
        let answers = BufReader::new(child.stdout.take().unwrap());
        let mut daemon = Self { child, answers };
        // The daemon answers only after it has set up the export.
        daemon.execute("qmp_capabilities", &json!({}));
        daemon
    }

    fn export(&mut self, node: &str) {
        let options = json!({ "options": [{ "driver": "raw", "node-name": "exported", "file": node }] });
        self.execute("blockdev-reopen", &options);
    }

    fn execute(&mut self, command: &str, arguments: &Value) {
        let request = json!({ "execute": command, "arguments": arguments });
        writeln!(self.child.stdin.as_mut().unwrap(), "{request}").unwrap();
        let mut lines = (&mut self.answers).lines().map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
        let answer = lines.find(|line| line.get("return").or(line.get("error")).is_some());
        assert!(answer.as_ref().is_some_and(|answer| answer.get("return").is_some()), "{request}: {answer:?}");
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Stops the daemon cleanly so that it unmounts its file system.
        let _ = Command::new("kill").arg(self.child.id().to_string()).status();
        let _ = self.child.wait();
    }
}
