//! Tests that root's commands do nothing for the service that it could not do itself, and that the examples are safe.
//!
//! The tests with a [`Machine`] need root, and do nothing without it.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::PathBuf;
use std::process::Command;

use crate::security::identity::harness::{SOON, binary, text, tidegate};
use crate::support::process::{Tidegate, run};

const SERVICE: u32 = 10_001;

/// A stopped gateway whose directory `data` belongs to the service, and a directory `private` that only root can enter.
struct Machine {
    edge: Tidegate,
    dir: tempfile::TempDir,
}

impl Machine {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir(at("private")).unwrap();
        fs::set_permissions(at("private"), Permissions::from_mode(0o700)).unwrap();
        fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
        let config = format!("[gateway]\nid = \"press-7\"\ndata_dir = {:?}\n", at("data"));
        let mut edge = Tidegate::start(binary(), "edge", dir.path(), &config);
        edge.wait_ready(SOON);
        assert_eq!(edge.terminate(SOON), Some(0));
        let owner = format!("{SERVICE}:{SERVICE}");
        assert!(Command::new("chown").args(["-R", &owner]).arg(at("data")).status().unwrap().success());
        Self { edge, dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Replaces `name` with a link to `target`, as the service could.
    fn link(&self, name: &str, target: &str) {
        let place = self.path(name);
        let _ = fs::remove_file(&place).or_else(|_| fs::remove_dir_all(&place));
        symlink(self.path(target), &place).unwrap();
        lchown(place, Some(SERVICE), Some(SERVICE)).unwrap();
    }

    /// Runs a command with the gateway's configuration. Returns its exit code and all that it printed.
    fn run(&self, words: &[&str]) -> (i32, String) {
        let (code, out, err) = run(binary(), &[words, &["--config", self.edge.config()]].concat());
        (code, out + &err)
    }

    fn private_files(&self) -> usize {
        fs::read_dir(self.path("private")).unwrap().count()
    }
}

#[test]
#[ignore = "needs root"]
fn doctor_as_root_writes_only_where_the_service_may() {
    let machine = Machine::new();
    let (code, out) = machine.run(&["doctor"]);
    assert!(code == 0 && out.contains("syncing 4 KiB takes"), "{out}");
    // The doctor removes such a directory, which looks like its own, before it measures.
    fs::create_dir(machine.path("private/doctor-4294967295")).unwrap();
    machine.link("data/events", "private");
    let (config, events) = (machine.path("cloud.toml"), machine.path("data/events"));
    fs::write(&config, format!("[[sink]]\nkind = \"files\"\ndir = {events:?}\n")).unwrap();
    let (_, out, _) = run(binary(), &["doctor", "--config", text(&config)]);
    assert!(out.contains("was not measured") && machine.private_files() == 1, "{out}");
}

#[test]
#[ignore = "needs root"]
fn outbox_commands_as_root_follow_no_symlinks_and_keep_ownership() {
    let machine = Machine::new();
    machine.link("data/lock", "private/made");
    for command in ["verify", "peek", "export", "status"] {
        let (_, out) = machine.run(&["outbox", command]);
        assert_eq!(machine.private_files(), 0, "{command}: {out}");
    }
    fs::remove_file(machine.path("data/lock")).unwrap();
    assert_eq!(machine.run(&["outbox", "peek"]), (0, "no matching events\n".to_owned()));
    assert_eq!(fs::metadata(machine.path("data/lock")).unwrap().uid(), SERVICE);
}

#[test]
#[ignore = "needs root"]
fn model_rollback_run_as_root_refuses_symlinked_models_directory() {
    let machine = Machine::new();
    machine.link("data/models", "private");
    let (code, out) = machine.run(&["model", "rollback", "anomaly"]);
    assert!(code != 0 && machine.private_files() == 0, "{out}");
}

#[test]
#[ignore = "needs root"]
fn cli_run_as_root_refuses_token_file_symlinked_to_root_only_secret() {
    let mut machine = Machine::new();
    fs::rename(machine.path("data/local.token"), machine.path("private/secret")).unwrap();
    machine.link("data/local.token", "private/secret");
    // This gateway runs as root, so it accepts the secret if it gets it.
    machine.edge.restart();
    machine.edge.wait_ready(SOON);
    let (code, out) = machine.run(&["devices", "command", "send", "sensor-1", "reboot"]);
    assert!(code != 0 && out.contains("Permission denied"), "{out}");
}

#[test]
#[ignore = "needs root"]
fn support_bundle_does_not_follow_symlinks() {
    let machine = Machine::new();
    fs::write(machine.path("private/notes"), "only for root\n").unwrap();
    fs::create_dir(machine.path("private/plans")).unwrap();
    machine.link("data/edge.log", "private/notes");
    machine.link("data/more", "private");
    let (bundle, log) = (machine.path("bundle.tar.gz"), machine.path("data/edge.log"));
    assert_eq!(machine.run(&["doctor", "support-bundle", "--out", text(&bundle), "--log", text(&log)]).0, 0);
    let all = Command::new("tar").args(["xzOf", text(&bundle)]).output().unwrap().stdout;
    let all = String::from_utf8(all).unwrap();
    assert!(all.contains("data/outbox") && !all.contains("only for root") && !all.contains("plans"), "{all}");
}

#[test]
#[ignore = "needs root"]
fn keys_and_devices_commands_follow_no_symlinks_to_root_files() {
    let machine = Machine::new();
    let (data, private) = (machine.path("data"), machine.path("private"));
    let attempt = |words: &[&str]| run(binary(), words).0;
    machine.link("data/tls", "private");
    assert_ne!(attempt(&["keys", "server", "--name", "a.example", "--dir", text(&data.join("tls"))]), 0);
    assert_ne!(attempt(&["keys", "outbox", text(&data.join("tls/outbox.key"))]), 0);
    assert_ne!(attempt(&["devices", "add", "a", "--file", text(&data.join("tls/devices.toml"))]), 0);
    assert_eq!(machine.private_files(), 0);
    tidegate(&["keys", "server", "--name", "a.example", "--dir", text(&private)]);
    machine.link("data/ca.pem", "private/ca.pem");
    machine.link("data/ca.key", "private/ca.key");
    assert_ne!(attempt(&["keys", "device", "a", "--dir", text(&data)]), 0, "root's CA signs for the service");
    // An operator may put the CA there, and the files then belong to root.
    for name in ["ca.pem", "ca.key"] {
        fs::rename(private.join(name), data.join(name)).unwrap();
    }
    tidegate(&["keys", "device", "a", "--dir", text(&data)]);
    assert_eq!(fs::metadata(data.join("a.key")).unwrap().uid(), SERVICE);
}

#[test]
fn logrotate_runs_as_the_service_user() {
    let rules = fs::read_to_string("deploy/openrc/tidegate.logrotate").unwrap();
    assert!(rules.lines().any(|line| line.trim() == "su tidegate tidegate"), "{rules}");
}

#[test]
fn docker_example_requires_token_and_tls() {
    let volume = tempfile::tempdir().unwrap();
    let file = fs::read_to_string("deploy/docker/Dockerfile").unwrap().replace("\\\n#", "");
    let mut checked = String::new();
    for line in file.lines().filter_map(|line| line.strip_prefix("#   docker run ")) {
        let words: Vec<&str> = line.split_whitespace().collect();
        let image = words.iter().rposition(|word| word.starts_with("tidegate:")).unwrap();
        let arguments =
            if words[image + 1] == "edge" { &["config", "check", "--role", "edge"][..] } else { &words[image + 1..] };
        let variables = words.iter().filter_map(|word| word.split_once('='));
        let out = Command::new(binary()).args(arguments).envs(variables).current_dir(&volume).output().unwrap();
        assert!(out.status.success(), "{line}: {out:?}");
        checked = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
    }
    assert!(checked.contains("identity.mode = \"required\"") && !checked.contains("warning"), "{checked}");
}

#[test]
fn check_warns_about_credentials_without_tls() {
    let dir = tempfile::tempdir().unwrap();
    let (config, devices) = (dir.path().join("edge.toml"), dir.path().join("devices.toml"));
    tidegate(&["devices", "add", "a", "--file", text(&devices)]);
    let warned = |address: &str, identity: &str| {
        let listeners =
            format!("[http]\nlisten = \"{address}:1\"\n[mqtt]\nlisten = \"{address}:2\"\nws_listen = \"{address}:3\"");
        fs::write(&config, format!("{listeners}\n[identity]\n{identity}\n")).unwrap();
        let (code, _, err) = run(binary(), &["config", "check", "--config", text(&config)]);
        assert_eq!(code, 0, "{err}");
        ["http.listen", "mqtt.listen", "mqtt.ws_listen"]
            .map(|key| err.lines().any(|line| line.contains(&format!(" {key}: ")) && line.contains("unencrypted")))
    };
    let with_devices = |mode: &str| format!("mode = \"{mode}\"\ndevices_file = {devices:?}");
    assert_eq!(warned("0.0.0.0", &with_devices("required")), [true; 3]);
    assert_eq!(warned("192.0.2.1", &with_devices("open")), [true; 3]);
    assert_eq!(warned("127.0.0.1", &with_devices("required")), [false; 3]);
    assert_eq!(warned("0.0.0.0", "mode = \"open\""), [false; 3]);
}
