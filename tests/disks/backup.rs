//! The backup's disk fails, or the server's disk is missing at a start and must not cost the backup.

use std::fs::{self, File};
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use crate::cloud::history::{eventually, now_ms};
use crate::support::failing_disk::{DiskFault, FailingDisk};
use crate::support::files::read_values;
use crate::support::gateway::{Gateway, post_event};
use crate::support::process::Tidegate;
use crate::support::random::Random;
use crate::support::receiver::Receiver;
use crate::support::running_time::RunningTime;
use crate::support::server::Server;

const DISK_BYTES: u64 = 256 << 20;
/// The receiver must hear of the freezer within this time.
const ALERT_TIME_MAX: Duration = Duration::from_secs(120);
const MOUNT_OR_RESTORE: &str = "mount or restore";

#[derive(Clone, Copy, Debug)]
struct Cell {
    fault: DiskFault,
    is_busy: bool,
    restarts: bool,
}

struct Plant {
    /// Comes first, because the server cannot end while this disk hangs.
    disk: FailingDisk,
    gateway: Gateway,
    hanging_process: Option<Tidegate>,
    server: Server,
    phone: Receiver,
    time: RunningTime,
    _place: tempfile::TempDir,
}

impl Plant {
    fn start() -> Self {
        let place = tempfile::tempdir().unwrap();
        let dir = place.path().join("backup");
        let disk = FailingDisk::mount_at(&dir, DISK_BYTES);
        let time = RunningTime::build();
        let mut server = Server::init_with(&[("backup.dir", &format!("{dir:?}")), ("backup.interval", "'1s'")]);
        server.stop();
        server.env.extend(time.env());
        server.restart();
        let phone = Receiver::answering(|_| "200 OK");
        let lines = [
            &format!("alerts receivers set phone --url {} --format text --severity critical --yes", phone.url),
            "alerts set thawing --series temp --above=-15 --severity critical --yes",
        ];
        for line in lines {
            server.succeed(&Vec::from_iter(line.split(' ')));
        }
        let builder = Gateway::builder().name("store").join(&server.join_token(&[]));
        let gateway = builder.sections("[uplink]\nretry_max = \"500ms\"\n").start();
        let mut plant = Self { disk, gateway, hanging_process: None, server, phone, time, _place: place };
        plant.store_temperature(-20);
        plant.wait_backup();
        plant
    }

    /// Posts a reading of the freezer, and waits until the server has stored it.
    fn store_temperature(&mut self, temperature: i32) {
        let body = format!(r#"{{"temp":{temperature}}}"#);
        assert_eq!(post_event(&self.gateway.url(), "freezer", None, &body), Some(202));
        let lane = self.server.events("telemetry");
        eventually("the stored reading", || {
            read_values(&lane).unwrap_or_default().iter().any(|event| event["data"]["temp"] == temperature)
        });
    }

    fn wait_backup(&mut self) {
        let now_ms = self.time.true_ms();
        self.server.wait_until("/v1/status", |status| {
            status["backup"]["complete_ms"].as_i64() > Some(now_ms) && status["backup"]["problem"].is_null()
        });
    }

    fn fail(&mut self, cell: Cell) {
        self.disk.fail(cell.fault);
        if matches!(cell.fault, DiskFault::NoBlocks | DiskFault::NoInodes) {
            self.outgrow_backup();
        }
        if cell.restarts && cell.fault == DiskFault::Hanging {
            self.restart_beside_hanging_process();
        } else if cell.restarts {
            self.server.stop();
            self.server.restart();
        }
    }

    /// The kernel lets no process end that waits for a frozen disk. systemd then starts the next one all the same.
    fn restart_beside_hanging_process(&mut self) {
        self.server.join_token(&[]);
        let threads = format!("/proc/{}/task", self.server.pid().unwrap());
        let is_frozen = |thread: fs::DirEntry| {
            fs::read_to_string(thread.path().join("wchan")).is_ok_and(|function| function.contains("percpu_rwsem"))
        };
        eventually("a thread that hangs", || fs::read_dir(&threads).unwrap().flatten().any(is_frozen));
        let logged = self.server.log().len();
        self.server.signal("TERM");
        eventually("the shutdown", || self.server.log()[logged..].contains("run: stopped"));
        let api = ([127, 0, 0, 1], self.server.api_port).into();
        let mut next = Tidegate::prepare(self.server.binary(), "cloud", self.server.config().into(), api);
        next.env.clone_from(&self.server.env);
        self.hanging_process = Some(std::mem::replace(&mut self.server.process, next));
        self.server.restart();
    }

    /// Adds more files than the backup can make room for by deleting its old data.
    fn outgrow_backup(&self) {
        let mut random = Random::from_environment();
        for number in 0..300 {
            let noise: Vec<u8> = (0..1024).flat_map(|_| random.below(u64::MAX).to_le_bytes()).collect();
            fs::write(self.server.path(&format!("cloud/{number}.pem")), noise).unwrap();
        }
    }

    fn wait_backup_problem(&mut self, fault: DiskFault) {
        if fault != DiskFault::Hanging {
            self.server.wait_until("/v1/status", |status| status["backup"]["problem"].is_string());
            return;
        }
        eventually("a backup that is seen to hang", || {
            self.time.skip(Duration::from_secs(16 * 60));
            // A backup that works would make a round meanwhile.
            std::thread::sleep(Duration::from_secs(3));
            self.server.get("/v1/status").is_some_and(|status| status["backup"]["problem"].is_string())
        });
    }

    fn assert_scrubber_heals(&self) {
        let key = self.server.path("cloud/ca.key");
        let good = fs::read(&key).unwrap();
        let mut bad = good.clone();
        bad[good.len() / 2] ^= 1;
        let damaged = self.server.path("damaged");
        fs::write(&damaged, bad).unwrap();
        File::open(&damaged).unwrap().set_modified(key.metadata().unwrap().modified().unwrap()).unwrap();
        fs::rename(damaged, &key).unwrap();
        eventually("the healed key", || fs::read(&key).unwrap() == good);
    }

    fn recover(&mut self, fault: DiskFault) {
        // This disk is mounted anew, which fails while a round reads it.
        if fault == DiskFault::ReadOnly {
            self.server.stop();
            self.disk.recover();
            self.server.restart();
        } else {
            self.disk.recover();
        }
    }
}

fn run(cell: Cell) {
    let mut plant = Plant::start();
    let url = plant.gateway.url();
    std::thread::scope(|scope| {
        let (_is_running, ended) = mpsc::channel::<()>();
        scope.spawn(move || {
            while cell.is_busy && ended.recv_timeout(Duration::from_millis(200)) == Err(RecvTimeoutError::Timeout) {
                post_event(&url, "meter", None, r#"{"watts":7}"#);
            }
        });
        plant.fail(cell);
        let thawed_at = Instant::now();
        plant.store_temperature(5);
        plant.phone.wait_line("CRITICAL thawing");
        assert!(thawed_at.elapsed() < ALERT_TIME_MAX);

        plant.assert_scrubber_heals();
        plant.wait_backup_problem(cell.fault);
        plant.store_temperature(6);
        plant.server.wait_until("/readyz", |page| page["status"] == "ready");
    });

    plant.recover(cell.fault);
    plant.wait_backup();
    assert!(plant.server.succeed(&["backup", "verify"]).contains("The backup is intact"));
    plant.server.stop();
}

#[test]
#[ignore = "needs root and mounts"]
fn read_only_backup_disk_stops_nothing_else() {
    run(Cell { fault: DiskFault::ReadOnly, is_busy: false, restarts: false });
}

#[test]
#[ignore = "needs root and mounts"]
fn every_disk_fault_of_the_backup_stops_nothing_else() {
    use DiskFault::{Hanging, NoBlocks, NoInodes, NotMounted, ReadOnly};
    let mut failed = Vec::new();
    for (is_busy, restarts) in [(false, false), (false, true), (true, false), (true, true)] {
        let cells = [ReadOnly, Hanging, NoBlocks, NoInodes, NotMounted].map(|fault| Cell { fault, is_busy, restarts });
        let start = |cell: Cell| std::thread::Builder::new().name(format!("{cell:?}")).spawn(move || run(cell));
        for (cell, thread) in cells.into_iter().zip(cells.map(start)) {
            if thread.unwrap().join().is_err() {
                failed.push(cell);
            }
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
}

/// Starts the stopped server, which must ask to be started again later, and leave `mount_point` empty.
fn assert_start_is_refused(server: &mut Server, mount_point: &Path) {
    let logged = server.log().len();
    server.process.restart();
    let mut code = None;
    eventually("the end of the start", || {
        code = server.exited();
        code.is_some() || server.log()[logged..].contains("cloud started")
    });
    assert!(code == Some(75) && server.log()[logged..].contains(MOUNT_OR_RESTORE), "{code:?} {}", server.log_tail());
    assert_eq!(fs::read_dir(mount_point).unwrap().count(), 0);
}

#[test]
#[ignore = "needs root and mounts"]
fn server_without_its_data_disk_starts_only_once_that_is_mounted() {
    let backup = tempfile::tempdir().unwrap();
    let place = tempfile::tempdir().unwrap();
    let data = place.path().join("data");
    let mut disk = FailingDisk::mount_at(&data, DISK_BYTES);
    let mut server = Server::init_with(&[
        ("cloud.data_dir", &format!("{data:?}")),
        ("backup.dir", &format!("{:?}", backup.path())),
        ("backup.interval", "'1s'"),
    ]);
    server.join_token(&["--group", "earlier"]);
    let changed_ms = now_ms();
    server.wait_until("/v1/status", |status| status["backup"]["complete_ms"].as_i64() > Some(changed_ms));
    eventually("the second copy", || server.path("cloud/second-copy").exists());
    server.stop();

    disk.fail(DiskFault::NotMounted);
    assert_start_is_refused(&mut server, &data);
    for line in ["doctor", "backup verify", "backup rehearse", "backup repair", "keys recover --yes"] {
        let (code, out, err) = server.cli(&Vec::from_iter(line.split(' ')));
        assert!(code != 0 && format!("{out}{err}").contains(MOUNT_OR_RESTORE), "{line}: {code}\n{out}{err}");
    }
    assert_start_is_refused(&mut server, &data);

    disk.recover();
    server.restart();
    eventually("the earlier token", || server.cli(&["gateways", "token", "list"]).1.contains("earlier"));
    let status = server.wait_until("/v1/status", |status| status["backup"]["complete_ms"].is_i64());
    assert_eq!(fs::read_dir(backup.path()).unwrap().count(), 1, "{status:#}");
}

#[test]
fn server_is_refused_without_its_brokers_directory_and_beside_an_outside_broker() {
    let mut cluster = Server::init();
    let mut outside = Server::on_broker_of(&cluster, &[]);
    for (server, name) in [(&mut outside, "data"), (&mut cluster, "data/broker")] {
        eventually("the second copy", || server.path("cloud/second-copy").exists());
        server.stop();
        let mount_point = server.path(name);
        fs::remove_dir_all(&mount_point).unwrap();
        fs::create_dir(&mount_point).unwrap();
        assert_start_is_refused(server, &mount_point);
    }
}
