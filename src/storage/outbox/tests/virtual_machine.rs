//! Tests power failures of a whole machine.
//!
//! The child process of the kill -9 test runs in a QEMU machine with Debian's kernel and its own ext4. The machine is
//! switched off at a random moment, losing whatever its kernel had not written. Every event that the child reported on
//! the serial line must be on the disk. `power_cuts` tests how a disk treats unflushed writes.
//!
//! `TIDEGATE_TEST_MACHINE_CUTS=200 cargo test --lib virtual_machine` sets the number of rounds. Each takes about ten
//! seconds on one core.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::kill::{AckHistory, CHILD_DIR, CHILD_WITHOUT, Dice};
use super::*;
use crate::testing::mounted;
use tidegate_common::sys::BoxError;

const DISK_BYTES: u64 = 256 << 20;
/// An emulated processor on a busy machine is slow.
const BOOT_MAX: Duration = Duration::from_secs(180);

/// Init script of the virtual machine.
const INIT: &str = "#!/bin/busybox sh
/bin/busybox mount -t proc proc /proc
/bin/busybox mount -t devtmpfs dev /dev
until [ -b /dev/nvme1n1 ]; do /bin/busybox usleep 10000; done
/bin/busybox mount -t ext4 /dev/nvme1n1 /data
exec /child --exact outbox::tests::kill::helper_process_appends_events_for_the_outbox_kill_test \
    --ignored --nocapture --test-threads=1 >/dev/ttyS1
";

fn done(command: &mut Command) -> String {
    let out = command.output().unwrap_or_else(|e| panic!("cannot run {command:?}: {e}"));
    assert!(out.status.success(), "{command:?}: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8_lossy(&out.stdout).into_owned()
}

/// The disks of the machine and its kernel.
struct Machine {
    dir: tempfile::TempDir,
    kernel: String,
}

impl Machine {
    /// Builds the machine's disks.
    fn build() -> Self {
        let kernel = done(&mut Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/kernel.sh")));
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        for made in ["bin", "data", "dev", "proc"] {
            fs::create_dir_all(root.join(made)).unwrap();
        }
        done(Command::new("cp").arg("/bin/busybox").arg(root.join("bin")));
        let program = std::env::current_exe().unwrap();
        done(Command::new("strip").arg("-o").arg(root.join("child")).arg(&program));
        // One of Debian's two busybox packages needs shared libraries. The other is static, which makes ldd fail.
        for program in [Path::new("/bin/busybox"), &program] {
            let libraries = Command::new("ldd").arg(program).output().unwrap();
            let libraries = String::from_utf8_lossy(&libraries.stdout).into_owned();
            for library in libraries.split_whitespace().filter(|word| word.starts_with('/')) {
                let place = root.join(library.trim_start_matches('/'));
                fs::create_dir_all(place.parent().unwrap()).unwrap();
                fs::copy(library, place).unwrap();
            }
        }
        fs::write(root.join("init"), INIT).unwrap();
        fs::set_permissions(root.join("init"), fs::Permissions::from_mode(0o755)).unwrap();
        for (disk, bytes, content) in [("system", 1 << 30, Some(&root)), ("data", DISK_BYTES, None)] {
            let image = dir.path().join(disk);
            File::create(&image).unwrap().set_len(bytes).unwrap();
            let content = content.map(|root| [Path::new("-d"), root]);
            done(Command::new("mke2fs").args(["-q", "-t", "ext4"]).args(content.into_iter().flatten()).arg(&image));
        }
        fs::remove_dir_all(root).unwrap();
        Self { dir, kernel: kernel.trim().to_owned() }
    }

    fn start(&self, round: u64, without: &str) -> Running {
        // Clears the previous round's output, since the machine may be switched off before it opens its serial line.
        for said in ["console", "said"] {
            File::create(self.dir.path().join(said)).unwrap();
        }
        let path = |name: &str| self.dir.path().join(name).display().to_string();
        let mut qemu = Command::new("qemu-system-x86_64");
        // The kernel passes unknown parameters to init as environment variables.
        let told = format!("{CHILD_DIR}=/data#{round} {CHILD_WITHOUT}={without}");
        qemu.args(["-accel", "tcg,thread=single", "-cpu", "max", "-smp", "2", "-m", "768"])
            .args(["-display", "none", "-nodefaults", "-no-reboot", "-kernel", &self.kernel])
            .args(["-serial", &format!("file:{}", path("console")), "-serial", &format!("file:{}", path("said"))])
            .args([
                "-append",
                &format!("root=/dev/nvme0n1 ro console=ttyS0 quiet panic=-1 softlockup_panic=1 init=/init {told}"),
            ])
            .stderr(Stdio::null());
        for disk in ["system", "data"] {
            qemu.args(["-drive", &format!("file={},format=raw,if=none,id={disk}", path(disk))])
                .args(["-device", &format!("nvme,drive={disk},serial={disk}")]);
        }
        Running(qemu.spawn().expect("cannot run qemu-system-x86_64 (Debian: qemu-system-x86)"))
    }

    /// Returns the complete lines that the child has printed so far.
    fn said(&self) -> String {
        let mut said = Vec::new();
        if let Ok(mut file) = File::open(self.dir.path().join("said")) {
            file.read_to_end(&mut said).unwrap();
        }
        let whole = said.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        String::from_utf8_lossy(&said[..whole]).replace('\r', "")
    }
}

/// A running virtual machine. Dropping it cuts the power.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Switches the machine off `cuts` times and returns the first problem found.
async fn cut(cuts: u64, seed: u64, without: &str) -> Result<(), BoxError> {
    let machine = Machine::build();
    let place = machine.dir.path().join("fs");
    fs::create_dir(&place).unwrap();
    let (mut dice, mut account, mut boot) = (Dice(seed), AckHistory::new(seed), Duration::ZERO);
    // A busy machine acknowledges fewer events in a round, so it may need more rounds.
    for round in 0..cuts + 8 {
        if round >= cuts && account.heard() > 200 {
            break;
        }
        let start = Instant::now();
        let mut running = machine.start(round, without);
        // Some rounds cut the power during startup, while the previous failure is being recovered.
        if round % 4 == 3 {
            std::thread::sleep(boot / 2 + boot.mul_f64(dice.roll(1000) as f64 / 1500.0));
        } else {
            while !machine.said().contains("\nA ") {
                let console = || fs::read_to_string(machine.dir.path().join("console")).unwrap_or_default();
                let ended = running.0.try_wait().unwrap();
                // The emulated kernel has been seen to hang while it boots. That is one more cut during startup.
                if ended.is_some() && console().contains("soft lockup") {
                    break;
                }
                let waits = ended.is_none() && start.elapsed() < BOOT_MAX;
                assert!(waits, "seed {seed}, round {round}: {ended:?} {}", console());
                std::thread::sleep(Duration::from_millis(20));
            }
            boot = start.elapsed();
            std::thread::sleep(Duration::from_millis(dice.roll(4000)));
        }
        drop(running);
        if let Err(wrong) = account.hear(round, machine.said().lines()) {
            return Err(format!("after cut {round}: {wrong}").into());
        }
        if round % 3 == 2 || round + 1 >= cuts {
            let _file_system = mounted("loop", &machine.dir.path().join("data"), &place);
            if let Err(wrong) = account.judge(&place).await {
                return Err(format!("after cut {round}: {wrong}").into());
            }
        }
    }
    println!("seed {seed}: {cuts} cuts, {} events acknowledged", account.heard());
    assert!(account.heard() > 200, "the machine did next to nothing");
    Ok(())
}

#[tokio::test]
#[ignore = "needs root, mounts and QEMU"]
async fn virtual_machine_keeps_acknowledged_events_after_power_off() {
    let cuts = setting("TIDEGATE_TEST_MACHINE_CUTS").unwrap_or(2);
    let seed = setting("TIDEGATE_TEST_SEED").unwrap_or_else(|| tidegate_common::sys::random::bits() >> 32);
    cut(cuts, seed, "nothing").await.unwrap();
}

/// Verifies that the simulated power failures detect a missing sync.
#[tokio::test]
#[ignore = "needs root, mounts and QEMU"]
async fn virtual_machine_power_cut_test_fails_when_outbox_skips_disk_syncs() {
    let result = cut(3, 1, "events").await;
    println!("{result:?}");
    assert!(result.is_err(), "nobody misses the syncs");
}
