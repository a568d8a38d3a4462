//! Tests the binary's systemd notifications: ready, reloading, stopping, and the watchdog while the disk hangs.
//! scripts/checks/systemd.sh tests with systemd itself.

use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::support::ports::free_port;
use crate::support::{binary, web};

const SOON: Duration = Duration::from_secs(60);

/// A fake service manager and the service that it runs.
struct Manager {
    socket: UnixDatagram,
    service: Child,
    http: String,
    /// All notifications received so far.
    heard: Vec<String>,
}

impl Manager {
    /// Starts an edge with its data in `data`, and a watchdog of `watchdog_s` seconds.
    fn start(dir: &Path, data: &Path, watchdog_s: u64) -> Self {
        let (path, http) = (dir.join("notify"), format!("127.0.0.1:{}", free_port()));
        let socket = UnixDatagram::bind(&path).unwrap();
        let config = dir.join("edge.toml");
        let text = format!("[gateway]\ndata_dir = {data:?}\n[http]\nlisten = \"{http}\"\n[mqtt]\nlisten = \"off\"\n");
        std::fs::write(&config, text).unwrap();
        let log = crate::support::process::output_file(&dir.join("log"));
        let service = Command::new(binary())
            .args(["edge", "--config"])
            .arg(&config)
            .env("NOTIFY_SOCKET", &path)
            .env("WATCHDOG_USEC", (watchdog_s * 1_000_000).to_string())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        Self { socket, service, http, heard: Vec::new() }
    }

    /// Waits for a notification with this prefix.
    fn hears(&mut self, beginning: &str) -> String {
        let end = Instant::now() + SOON;
        while let Some(left) = end.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) {
            self.socket.set_read_timeout(Some(left)).unwrap();
            let mut message = [0; 2048];
            let Ok(len) = self.socket.recv(&mut message) else { break };
            let message = String::from_utf8(message[..len].to_vec()).unwrap();
            self.heard.push(message.clone());
            if message.starts_with(beginning) {
                return message;
            }
        }
        panic!("not heard: {beginning}; heard: {:?}", self.heard)
    }

    fn signal(&self, name: &str) {
        assert!(Command::new("kill").args([name, &self.service.id().to_string()]).status().unwrap().success());
    }
}

/// Posts an event and waits for the response without a timeout.
fn post(http: &str) -> u16 {
    let request = web::post(format!("http://{http}/v1/devices/d/events")).header("content-type", "application/json");
    request.send("{\"n\":1}").unwrap().status().as_u16()
}

impl Drop for Manager {
    fn drop(&mut self) {
        let _ = self.service.kill();
        let _ = self.service.wait();
    }
}

#[test]
fn systemd_is_notified_of_start_reload_watchdog_and_stop() {
    let dir = tempfile::tempdir().unwrap();
    let mut manager = Manager::start(dir.path(), &dir.path().join("data"), 3);
    manager.hears("READY=1");
    assert!(manager.heard.iter().any(|m| m == "STATUS=accepting events; no backlog; no uplink is configured"));
    assert_eq!(post(&manager.http), 202, "ready means that events are taken");
    manager.hears("STATUS=accepting events; 1 event waiting (1 KiB); no uplink is configured");
    manager.signal("-HUP");
    let reloading = manager.hears("RELOADING=1\nMONOTONIC_USEC=");
    assert!(reloading.rsplit('=').next().unwrap().parse::<u64>().unwrap() > 0);
    manager.hears("READY=1");
    manager.hears("WATCHDOG=1");
    manager.signal("-TERM");
    manager.hears("STOPPING=1");
    assert!(manager.service.wait().unwrap().success());
}

/// The value of a metric without labels.
fn metric(http: &str, name: &str) -> f64 {
    let text = web::get(format!("http://{http}/metrics")).call().unwrap().body_mut().read_to_string().unwrap();
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    value.unwrap_or_else(|| panic!("no {name} in {text}"))
}

/// An ext4 image that can be frozen to simulate a hanging disk.
struct Disk(PathBuf);

impl Disk {
    fn mount(dir: &Path) -> Self {
        let (image, at) = (dir.join("disk.img"), dir.join("disk"));
        std::fs::File::create(&image).unwrap().set_len(64 << 20).unwrap();
        std::fs::create_dir(&at).unwrap();
        assert!(run("mkfs.ext4", &["-q", image.to_str().unwrap()]));
        assert!(run("mount", &["-o", "loop", image.to_str().unwrap(), at.to_str().unwrap()]));
        Self(at)
    }

    /// Makes all writes block in the kernel.
    fn freeze(&self) -> FreezeGuard<'_> {
        assert!(run("fsfreeze", &["--freeze", self.0.to_str().unwrap()]));
        FreezeGuard(&self.0)
    }
}

/// Thaws the file system when dropped; a blocked process cannot be killed before that.
struct FreezeGuard<'a>(&'a Path);

impl Drop for FreezeGuard<'_> {
    fn drop(&mut self) {
        run("fsfreeze", &["--unfreeze", self.0.to_str().unwrap()]);
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        run("umount", &["--lazy", self.0.to_str().unwrap()]);
    }
}

fn run(program: &str, args: &[&str]) -> bool {
    let out = Command::new(program).args(args).output();
    let done = out.as_ref().is_ok_and(|out| out.status.success());
    if !done {
        eprintln!("{program} {args:?}: {out:?}");
    }
    done
}

#[test]
fn cloud_exits_with_temporary_failure_when_sink_directory_is_unavailable() {
    let dir = tempfile::tempdir().unwrap();
    // Not even root can create a directory below a file.
    let (disk, config) = (dir.path().join("disk"), dir.path().join("cloud.toml"));
    std::fs::write(&disk, "").unwrap();
    let (http, data, events) = (free_port(), dir.path().join("data"), disk.join("events"));
    let text = format!(
        "[cloud]\ndata_dir = {data:?}\n[http]\nlisten = \"127.0.0.1:{http}\"\n\
         [[sink]]\nkind = \"files\"\ndir = {events:?}\n"
    );
    let args = ["cloud", "--config", config.to_str().unwrap()];
    let start = || crate::support::process::run(binary(), &args);
    // With 64 systemd would not start it again.
    assert_eq!(start().0, 75, "nor is its configuration there yet");
    std::fs::write(&config, text).unwrap();
    let (code, _, said) = start();
    assert_eq!(code, 75, "{said}");
    assert!(said.contains("cannot use directory"), "{said}");
}

#[test]
fn gateway_exits_with_temporary_failure_when_config_file_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let (config, lost) = (dir.path().join("edge.toml"), dir.path().join("ca.pem"));
    let start = || {
        let args = ["edge", "--config", config.to_str().unwrap()];
        crate::support::process::run(binary(), &args)
    };
    let (code, _, said) = start();
    assert!(code == 75 && said.contains("edge.toml: cannot be read"), "{code}: {said}");
    let text = format!("[uplink]\npulsar = [\"pulsar+ssl://a\"]\nca_file = {lost:?}\n");
    std::fs::write(&config, &text).unwrap();
    let (code, _, said) = start();
    assert!(code == 75 && said.contains("ca.pem cannot be read"), "{code}: {said}");
    // An error in the file itself is permanent and must not cause restarts.
    std::fs::write(&config, text + "windw = 1\n").unwrap();
    assert_eq!(start().0, 64);
}

#[test]
#[ignore = "needs root and mounts"]
fn hanging_disk_is_reported_without_triggering_watchdog_restart() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Disk::mount(dir.path());
    let mut manager = Manager::start(dir.path(), &disk.0.join("data"), 6);
    manager.hears("READY=1");
    assert_eq!(post(&manager.http), 202);
    let frozen = disk.freeze();
    let answer = std::thread::scope(|scope| {
        let (http, since) = (manager.http.clone(), Instant::now());
        let waiting = scope.spawn(move || post(&http));
        manager.hears("STATUS=the disk is not responding: commit of lane");
        // One runtime tick takes half a second here.
        assert!(metric(&manager.http, "tidegate_oldest_work_seconds") > 0.7);
        // A deadlock is detected after half the watchdog period. A hanging disk must not stop the pings even after a
        // full period.
        while since.elapsed() < Duration::from_secs(7) {
            manager.hears("WATCHDOG=1");
        }
        drop(frozen);
        waiting.join().unwrap()
    });
    assert_eq!(answer, 202, "what waited is answered when the disk is back");
    manager.hears("STATUS=accepting events; 2 events waiting");
    assert!(!manager.heard.iter().any(|message| message.contains("stuck")), "{:?}", manager.heard);
    manager.signal("-TERM");
    assert!(manager.service.wait().unwrap().success());
}
