//! Provides a QEMU machine with Debian's kernel and an ext4 at `/data`, whose power can be cut.
//!
//! A cut loses the kernel's memory. The disk keeps what was flushed, and a random part of the other writes.
//!
//! The kernel boots only once, and is saved before it mounts the disk. Each start restores that state, which takes an
//! eighth of the processor time. The kernel seeds its random numbers only afterward, so each start has its own boot ID.

use std::collections::HashSet;
use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::power_cuts::run;
use super::write_log::{WriteLog, flushed_count};
use super::{Mounted, Seeded, mounted};

const DISK_BYTES: u64 = 256 << 20;
/// One page, so that the machine reads all of a script or nothing.
const SCRIPT_BYTES: usize = 4096;
/// An emulated processor on a busy machine is slow.
const PATIENCE: Duration = Duration::from_secs(180);
/// The emulated kernel has been seen to hang while it boots.
const BOOTS_MAX: usize = 3;

const INIT: &str = r#"#!/bin/busybox sh
/bin/busybox mount -t proc proc /proc
/bin/busybox --install -s /bin
mount -t devtmpfs dev /dev
mount -t sysfs sys /sys
for module in virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci virtio_blk \
    failover net_failover virtio_net; do
    insmod /modules/$module.ko*
done
sysctl -q -w net.ipv6.conf.all.disable_ipv6=1 kernel.softlockup_panic=0
ifconfig lo up
ifconfig eth0 10.0.2.15 netmask 255.255.255.0 up
ifconfig eth1 10.0.3.15 netmask 255.255.255.0 up
echo '10.0.3.2 localhost' >/etc/hosts
echo 'hosts: files' >/etc/nsswitch.conf
echo booted
until script=$(cat /dev/vdb); [ -n "$script" ]; do usleep 20000; done
insmod /modules/virtio-rng.ko*
head -c 1 /dev/random >/dev/null
hwclock -u -s
echo "boot ID $(cat /proc/sys/kernel/random/boot_id)"
mount -t ext4 /dev/vda /data && eval "$script" >/dev/ttyS1 2>&1
"#;

/// The options of every start. One thread does all I/O, so that the log of the disk has no holes after a kill.
const OPTIONS: &str = "-accel tcg -cpu max -m 768 -display none -nodefaults -no-reboot -initrd initrd
    -monitor stdio -serial file:console -serial file:output
    -global migration.store-global-state=off -object main-loop,id=loop,thread-pool-max=1
    -blockdev driver=file,node-name=data,filename=data,cache.no-flush=on
    -blockdev driver=file,node-name=log,filename=log,cache.no-flush=on
    -blockdev driver=blklogwrites,node-name=logged,file=data,log=log,log-sector-size=512
    -blockdev driver=file,node-name=script,filename=script,read-only=on
    -device virtio-blk-pci,drive=logged,discard=off,write-zeroes=off -device virtio-blk-pci,drive=script
    -netdev user,id=site,ipv6=off,restrict=on -device virtio-net-pci,netdev=site,romfile=
    -netdev user,id=uplink,ipv6=off,net=10.0.3.0/24 -device virtio-net-pci,netdev=uplink,romfile=
    -device virtio-rng-pci";
const KERNEL_OPTIONS: &str =
    "console=ttyS0 quiet panic=-1 softlockup_panic=1 random.trust_cpu=off random.trust_bootloader=off";

/// Forwarded ports arrive at its interface `eth0`. Through `eth1`, it reaches the host under the name `localhost`.
pub struct VirtualMachine {
    qemu: Option<Child>,
    dir: tempfile::TempDir,
    kernel: PathBuf,
    random: Seeded,
    boot_ids: HashSet<String>,
    /// The length of the disk's log from which on nothing is kept.
    lost_from: Option<u64>,
}

impl VirtualMachine {
    /// Builds a machine that has `program` as `/program`, and `files` by name and content. It is off.
    pub fn build(program: &Path, files: &[(&str, &str)], seed: u64) -> Self {
        let kernel =
            Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/lib/kernel.sh")).output().unwrap();
        assert!(kernel.status.success(), "{}", String::from_utf8_lossy(&kernel.stderr));
        let mut machine = Self {
            qemu: None,
            dir: tempfile::tempdir().unwrap(),
            kernel: String::from_utf8(kernel.stdout).unwrap().trim().into(),
            random: Seeded(seed),
            boot_ids: HashSet::new(),
            lost_from: None,
        };
        machine.pack_root(program, files);
        File::create(machine.path("disk")).unwrap().set_len(DISK_BYTES).unwrap();
        let options = ["-q", "-t", "ext4", "-b", "4096", "-E", "lazy_itable_init=0"];
        run("mke2fs", &options, &[&machine.path("disk")]);
        assert!((0..BOOTS_MAX).any(|_| machine.boot_and_save()), "{}", machine.logs());
        machine
    }

    /// Starts the machine, which mounts its disk and runs the shell commands in `script`.
    pub fn power_on(&mut self, script: &str) {
        self.start(script, &["-incoming", "exec:cat state"]);
    }

    /// Makes the machine's `port` reachable at `host_port` until the next cut.
    pub fn forward(&mut self, host_port: u16, port: u16) {
        self.command(&format!("hostfwd_add site tcp:127.0.0.1:{host_port}-10.0.2.15:{port}"));
    }

    /// Makes the disk answer flushes without storing anything, until the next cut.
    pub fn ignore_flushes(&mut self) {
        self.lost_from = Some(fs::metadata(self.path("log")).unwrap().len());
    }

    pub fn power_off(&mut self) {
        self.kill();
        let log = WriteLog::read(&self.path("log"));
        let lost_from = self.lost_from.take().unwrap_or(u64::MAX);
        let entries = &log.entries[..log.entries.partition_point(|entry| entry.end <= lost_from)];
        let (flushed, unflushed) = entries.split_at(flushed_count(entries));
        let disk = OpenOptions::new().write(true).open(self.path("disk")).unwrap();
        log.write_all(&disk, flushed);
        log.write_some(&disk, unflushed, &mut self.random);
        if let Some(id) = self.lines("console").lines().find_map(|line| line.strip_prefix("boot ID ")) {
            assert!(self.boot_ids.insert(id.to_owned()), "two starts have the same random numbers");
        }
    }

    /// Mounts the disk of a machine that is off, and returns where. Needs root.
    pub fn mount(&self) -> (PathBuf, Mounted) {
        let place = self.path("fs");
        fs::create_dir_all(&place).unwrap();
        let file_system = mounted("loop", &self.path("disk"), &place);
        (place, file_system)
    }

    /// Returns the complete lines that the script has printed since the last start.
    pub fn output(&self) -> String {
        self.lines("output")
    }

    /// Returns the last lines of the kernel, the script and QEMU, for error messages.
    pub fn logs(&self) -> String {
        let tail = |name| {
            let text = self.lines(name);
            let lines: Vec<&str> = text.lines().collect();
            lines[lines.len().saturating_sub(60)..].join("\n")
        };
        ["console", "output", "errors"].map(tail).join("\n")
    }

    /// Panics if the machine stops, or if it takes too long.
    pub fn wait_until(&mut self, what: &str, mut is_done: impl FnMut(&Self) -> bool) {
        let begun = Instant::now();
        loop {
            let has_stopped = self.has_stopped();
            if is_done(self) {
                return;
            }
            assert!(!has_stopped && begun.elapsed() < PATIENCE, "waited in vain for {what}\n{}", self.logs());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Returns whether the script or the kernel has ended.
    pub fn has_stopped(&mut self) -> bool {
        self.qemu.as_mut().is_none_or(|qemu| qemu.try_wait().unwrap().is_some())
    }

    fn pack_root(&self, program: &Path, files: &[(&str, &str)]) {
        let root = self.path("root");
        for folder in ["bin", "data", "dev", "etc", "proc", "sys"] {
            fs::create_dir_all(root.join(folder)).unwrap();
        }
        run("cp", &["/bin/busybox"], &[&root.join("bin")]);
        run("cp", &["-r"], &[&self.kernel.with_file_name("modules"), &root]);
        run("strip", &["-o"], &[&root.join("program"), program]);
        // ldd fails for a static program. One of Debian's two busybox packages needs shared libraries.
        for program in [Path::new("/bin/busybox"), program] {
            let libraries = Command::new("ldd").arg(program).output().unwrap();
            let libraries = String::from_utf8_lossy(&libraries.stdout).into_owned();
            for line in libraries.lines() {
                let Some(library) = line.split_whitespace().find(|word| word.starts_with('/')) else { continue };
                // The machine's loader knows only its default folders, and not that of a compiler in /opt.
                let place = match line.trim().split_once(" => ") {
                    Some((name, _)) if !name.starts_with('/') => root.join("lib").join(name),
                    _ => root.join(library.trim_start_matches('/')),
                };
                fs::create_dir_all(place.parent().unwrap()).unwrap();
                fs::copy(library, place).unwrap();
            }
        }
        for (name, content) in files.iter().chain(&[("init", INIT)]) {
            fs::write(root.join(name), content).unwrap();
            fs::set_permissions(root.join(name), fs::Permissions::from_mode(0o700)).unwrap();
        }
        run("sh", &["-ec", "cd \"$0\"; find . | busybox cpio -o -H newc -R 0:0 >../initrd"], &[&root]);
        fs::remove_dir_all(root).unwrap();
    }

    /// Returns whether the kernel has booted.
    fn boot_and_save(&mut self) -> bool {
        self.start("", &[]);
        let begun = Instant::now();
        while !self.lines("console").contains("booted\n") {
            if self.has_stopped() || begun.elapsed() > PATIENCE {
                self.kill();
                return false;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        self.command("stop\nmigrate_set_parameter max-bandwidth 100G\nmigrate \"exec:cat >state\"\nquit");
        self.qemu.take().unwrap().wait().unwrap().success()
    }

    fn start(&mut self, script: &str, options: &[&str]) {
        assert!(self.qemu.is_none(), "the machine is already on");
        assert!(script.len() < SCRIPT_BYTES);
        fs::write(self.path("script"), format!("{script:\0<SCRIPT_BYTES$}")).unwrap();
        // The machine may be switched off before QEMU has replaced these.
        for name in ["console", "output", "log"] {
            File::create(self.path(name)).unwrap();
        }
        run("cp", &["--sparse=always", "--remove-destination"], &[&self.path("disk"), &self.path("data")]);
        let qemu = Command::new("qemu-system-x86_64")
            .args(OPTIONS.split_whitespace())
            .args(["-append", KERNEL_OPTIONS, "-kernel"])
            .arg(&self.kernel)
            .args(options)
            .current_dir(self.dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(File::create(self.path("errors")).unwrap())
            .spawn();
        self.qemu = Some(qemu.expect("cannot run qemu-system-x86_64 (Debian: qemu-system-x86)"));
    }

    /// Sends lines to QEMU's monitor.
    fn command(&mut self, lines: &str) {
        let result = writeln!(self.qemu.as_mut().unwrap().stdin.as_mut().unwrap(), "{lines}");
        assert!(result.is_ok(), "QEMU has stopped\n{}", self.logs());
    }

    fn kill(&mut self) {
        if let Some(mut qemu) = self.qemu.take() {
            let _ = qemu.kill();
            let _ = qemu.wait();
        }
    }

    fn lines(&self, name: &str) -> String {
        let bytes = fs::read(self.path(name)).unwrap();
        let whole = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        String::from_utf8_lossy(&bytes[..whole]).replace('\r', "")
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

impl Drop for VirtualMachine {
    fn drop(&mut self) {
        self.kill();
    }
}
