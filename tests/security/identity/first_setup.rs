//! Tests first-time setup of HTTPS and MQTT over TLS, using the commands that `tidegate keys` and `tidegate devices`
//! print and third-party clients.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use super::harness::{SOON, binary, text, tidegate};
use crate::support::outbox::events_in;
use crate::support::ports::free_port;
use crate::support::process::run;
use crate::support::web;

/// A gateway process configured by a file, with overrides from the environment.
struct Edge(Child);

impl Edge {
    fn start(config: &Path, data: &Path, ca: &Path) -> Self {
        let http = format!("127.0.0.1:{}", free_port());
        let child = Command::new(binary())
            .args(["edge", "--config", text(config)])
            .envs([("TIDEGATE_HTTP_LISTEN", http.as_str()), ("TIDEGATE_MQTT_LISTEN", "off")])
            .envs([("TIDEGATE_GATEWAY_DATA_DIR", data), ("TIDEGATE_TLS_CLIENT_CA_FILE", ca)])
            .env("TIDEGATE_TLS_CLIENT_CERTIFICATES", "optional")
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        let edge = Self(child);
        let begun = Instant::now();
        while web::get(format!("http://{http}/readyz")).call().is_err() {
            assert!(begun.elapsed() < SOON, "not ready");
            thread::sleep(Duration::from_millis(50));
        }
        edge
    }

    fn terminate(mut self) {
        assert!(Command::new("kill").arg(self.0.id().to_string()).status().unwrap().success());
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Edge {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs a client and returns whether it succeeded, and its output.
fn client(program: &str, args: &[&str]) -> (bool, String) {
    let out = Command::new(program).args(args).stdin(Stdio::null()).output().unwrap();
    let said = [out.stdout, out.stderr].concat();
    (out.status.success(), String::from_utf8_lossy(&said).into_owned())
}

fn post(ca: &str, port: u16, device: &str, more: &[&str]) -> (bool, String) {
    let url = format!("https://localhost:{port}/v1/devices/{device}/events");
    let fixed = ["-sS", "--fail-with-body", "--cacert", ca, "-H", "content-type: application/json", "-d", "{}", &url];
    client("curl", &[&fixed[..], more].concat())
}

fn publish(ca: &str, port: &str, topic: &str, more: &[&str]) -> (bool, String) {
    let fixed = ["-V", "5", "-q", "1", "--cafile", ca, "-h", "localhost", "-p", port, "-t", topic, "-m", "1"];
    client("mosquitto_pub", &[&fixed[..], more].concat())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn cli_sets_up_devices_with_token_and_certificate_from_scratch() {
    let dir = tempfile::tempdir().unwrap();
    let (tls, config) = (dir.path().join("tls"), dir.path().join("edge.toml"));
    let said = tidegate(&["keys", "server", "--name", "localhost", "--dir", text(&tls)]);
    // Use the printed configuration, changing only the ports.
    let sections = &said[said.find("[tls]").unwrap()..said.find("Add a device").unwrap()];
    let (https, mqtts) = (free_port(), free_port());
    let sections = sections.replace("0.0.0.0:8843", &format!("127.0.0.1:{https}"));
    fs::write(&config, sections.replace("0.0.0.0:8883", &format!("127.0.0.1:{mqtts}"))).unwrap();
    let ca = tls.join("ca.pem");
    let token = tidegate(&["devices", "add", "press-7", "--config", text(&config)]);
    assert!(token.starts_with("tgd_") && !token.contains(char::is_whitespace), "{token}");
    let devices = fs::read_to_string(dir.path().join("devices.toml")).unwrap();
    assert!(!devices.contains(&token), "only its hash is kept");
    tidegate(&["keys", "device", "press-8", "--dir", text(&tls)]);
    tidegate(&["devices", "add", "press-8", "--certificate", "--config", text(&config)]);
    let listed = tidegate(&["devices", "credentials", "--config", text(&config)]);
    assert!(listed.contains("press-7  device    enabled   token"), "{listed}");
    assert!(listed.contains("press-8  device    enabled   certificate"), "{listed}");
    let data = dir.path().join("data");
    let edge = Edge::start(&config, &data, &ca);
    let (ca, port) = (text(&ca), mqtts.to_string());
    let bearer = format!("authorization: Bearer {token}");
    let files = ["pem", "key"].map(|end| tls.join(format!("press-8.{end}")));
    let [certificate, key] = [text(&files[0]), text(&files[1])];
    let (by_token, by_certificate) = (["-H", &bearer], ["--cert", certificate, "--key", key]);
    for (device, how) in [("press-7", &by_token[..]), ("press-8", &by_certificate[..])] {
        let (well, said) = post(ca, https, device, how);
        assert!(well && said.contains("\"accepted\":1"), "{said}");
        let (_, said) = post(ca, https, "other", how);
        assert!(said.contains("403"), "{said}");
    }
    let by_token = ["-u", "press-7", "-P", &token];
    for (device, how) in [("press-7", &by_token[..]), ("press-8", &by_certificate[..])] {
        let (well, said) = publish(ca, &port, &format!("devices/{device}/x"), how);
        assert!(well, "{said}");
        let (_, said) = publish(ca, &port, "devices/other/x", how);
        assert!(said.to_lowercase().contains("not authorized"), "{said}");
    }
    assert!(!post(ca, https, "press-7", &[]).0 && !publish(ca, &port, "devices/press-7/x", &[]).0);
    edge.terminate();
    let stored = events_in(&data, "telemetry").await;
    let mut found: Vec<String> = stored.into_iter().map(|event| event.subject.unwrap()).collect();
    found.sort();
    assert_eq!(found, ["press-7", "press-7", "press-8", "press-8"]);
}

#[test]
fn concurrent_devices_file_edits_lose_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("etc/devices.toml");
    thread::scope(|scope| {
        for n in 0..16 {
            let file = text(&file);
            scope.spawn(move || tidegate(&["devices", "add", &format!("d{n}"), "--file", file]));
        }
    });
    let listed = tidegate(&["devices", "credentials", "--file", text(&file)]);
    let names: BTreeSet<&str> = listed.lines().skip(1).map(|line| line.split(' ').next().unwrap()).collect();
    assert_eq!(names.len(), 16, "{listed}");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o640);
    let rotated = tidegate(&["devices", "rotate", "d3", "--file", text(&file)]);
    assert!(tidegate(&["devices", "credentials", "--file", text(&file)]).contains("2 tokens"));
    tidegate(&["devices", "rotate", "d3", "--revoke-old", "--file", text(&file)]);
    tidegate(&["devices", "disable", "d4", "--file", text(&file)]);
    tidegate(&["devices", "remove", "d5", "--file", text(&file)]);
    let listed = tidegate(&["devices", "credentials", "--file", text(&file)]);
    // A removed device keeps an entry; otherwise its certificate would still be accepted.
    let states = ["enabled", "disabled", "removed"].map(|state| listed.matches(state).count());
    assert!(states == [14, 1, 1] && !listed.contains("2 tokens"), "{listed}");
    assert!(!fs::read_to_string(&file).unwrap().contains(&rotated));
    assert_eq!(fs::read_dir(file.parent().unwrap()).unwrap().count(), 1, "nothing is left beside it");
}

#[test]
fn devices_command_errors_give_remedy_and_exit_code_64() {
    let dir = tempfile::tempdir().unwrap();
    let (file, tls) = (dir.path().join("devices.toml"), dir.path().join("tls"));
    let (file, tls) = (text(&file), text(&tls));
    tidegate(&["devices", "add", "a", "--file", file]);
    for (args, said) in [
        (vec!["devices", "add", "a", "--file", file], "the device \"a\" already exists"),
        (vec!["devices", "add", "+", "--file", file], "name: must be 1 to 256 bytes"),
        (vec!["devices", "remove", "b", "--file", file], "unknown device \"b\""),
        (vec!["devices", "credentials"], "pass --gateway, --group or --file"),
        (vec!["devices", "add", "b", "--token", "--password", "--file", file], "cannot be used with"),
        (vec!["keys", "server", "--dir", tls], "at least one --name"),
        (vec!["keys", "device", "a", "--dir", tls], "tidegate keys server"),
        (vec!["keys", "list", "--dir", tls], "cannot read"),
    ] {
        let (code, out, err) = run(binary(), &args);
        assert!(code == 64 && out.is_empty() && err.contains(said), "{args:?}: {code} {err}");
    }
    for what in ["devices", "keys"] {
        let help = tidegate(&[what, "--help"]);
        assert!(help.contains("list"), "{help}");
    }
}
