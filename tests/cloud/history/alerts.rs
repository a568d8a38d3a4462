//! Tests that alerts reach their receivers, through kills and outages.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};

use super::{HOUR_MS, eventually, now_ms, start_site};
use crate::support::gateway::Gateway;
use crate::support::ports::free_port;
use crate::support::random::Random;
use crate::support::site::{PATIENCE, Site};
use tidegate_common::event::Timestamp;

const HIGH_PRESSURE: &str = "[[alert]]\nname = \"high-pressure\"\nseries = \"bar\"\nabove = 3\n";

/// An HTTP server that keeps the bodies of the requests, and answers the first one with 503.
struct Receiver {
    url: String,
    bodies: Arc<Mutex<Vec<String>>>,
}

impl Receiver {
    fn start() -> Self {
        let (listener, bodies) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::<Mutex<Vec<String>>>::default());
        let (url, kept) = (format!("http://{}/hook", listener.local_addr().unwrap()), bodies.clone());
        let serve = move || {
            for (n, stream) in listener.incoming().enumerate() {
                let mut stream = BufReader::new(stream.unwrap());
                let head = stream.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
                let length = head.filter_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
                let mut body = vec![0; length.last().unwrap_or(0)];
                if stream.read_exact(&mut body).is_ok() && !body.is_empty() {
                    kept.lock().unwrap().extend((n > 0).then(|| String::from_utf8(body).unwrap()));
                    let status = if n > 0 { "200 OK" } else { "503 Busy" };
                    let _ =
                        write!(stream.get_mut(), "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
                }
            }
        };
        std::thread::Builder::new().name("receiver".to_owned()).spawn(serve).unwrap();
        Self { url, bodies }
    }

    fn section(&self, format: &str) -> String {
        format!("[[notify]]\nname = {format:?}\nurl = {:?}\nformat = {format:?}\n", self.url)
    }

    fn lines(&self) -> Vec<String> {
        self.bodies.lock().unwrap().iter().flat_map(|body| body.lines().map(str::to_owned)).collect()
    }

    fn wait_line(&self, start: &str) {
        eventually(start, || self.lines().iter().any(|line| line.starts_with(start)));
    }

    /// Returns the alerts of all webhook messages.
    fn alerts(&self) -> Vec<Value> {
        let alerts = |line: &String| serde_json::from_str::<Value>(line).unwrap()["alerts"].as_array().unwrap().clone();
        self.lines().iter().flat_map(alerts).collect()
    }
}

#[test]
fn after_kills_history_equals_a_rebuild_and_no_alert_is_lost() {
    const ROUNDS: usize = 12;
    const BACKLOG: usize = 600;
    let (receiver, mut random, start_ms) = (Receiver::start(), Random::from_environment(), now_ms());
    let others: String =
        (0..99).map(|n| format!("[[alert]]\nname = \"r{n}\"\nseries = \"bar\"\nabove = 99\n")).collect();
    let sections = format!("rotate_bytes = \"64KiB\"\n{HIGH_PRESSURE}{others}{}", receiver.section("webhook"));
    let mut site = start_site("history-kills", &sections);
    for round in 0..ROUNDS {
        // Quarters add up exactly, in whatever order.
        let old = |_| {
            let data = json!({"bar": random.below(40) as f64 / 4.0, "state": random.below(3).to_string() + "x"});
            ("old", start_ms - HOUR_MS - random.below(100 * HOUR_MS as u64) as i64, data.to_string())
        };
        site.gateways[0].post_readings((0..BACKLOG).map(old));
        let device = format!("pump-{round}");
        site.gateways[0].post_readings(
            [(-2, 4), (-1, 1)].map(|(ms, bar)| (&*device, now_ms() + ms, json!({"bar": bar}).to_string())),
        );
        std::thread::sleep(Duration::from_millis(random.below(1500)));
        match round % 4 {
            // A clean stop commits history, so that later runs continue in the middle of a file.
            1 => {
                site.wait_ready(0);
                site.clouds[0].terminate(PATIENCE);
            }
            _ => site.clouds[0].kill9(),
        }
        site.clouds[0].restart();
    }
    let charts = |site: &Site| {
        site.wait_history(ROUNDS * (BACKLOG + 2));
        [12, 110, 700].map(|hours| {
            let [from, to] = [start_ms - hours * HOUR_MS, start_ms].map(Timestamp::from_unix_ms);
            site.get(0, &format!("/v1/series?device=old&from={from}&to={to}"))["series"].take()
        })
    };
    let kept = charts(&site);
    let counted: u64 = kept[2][0]["points"].as_array().unwrap().iter().map(|point| point[4].as_u64().unwrap()).sum();
    assert_eq!(counted, (ROUNDS * BACKLOG) as u64, "seed {}", random.seed());
    for (round, status) in (0..ROUNDS).flat_map(|round| [(round, "firing"), (round, "resolved")]) {
        let is_it = |alert: &Value| alert["labels"]["device"] == format!("pump-{round}") && alert["status"] == status;
        eventually(&format!("pump-{round} to be {status}"), || receiver.alerts().iter().any(is_it));
    }
    assert!(receiver.alerts().iter().all(|alert| alert["labels"]["device"] != "old"), "a backlog raises no alarm");

    assert_eq!(site.clouds[0].terminate(PATIENCE), Some(0));
    std::fs::remove_dir_all(site.path("cloud-0/cloud-data/history")).unwrap();
    site.clouds[0].restart();
    assert_eq!(charts(&site), kept, "seed {}", random.seed());
}

#[test]
fn offline_gateway_raises_one_alert_and_not_one_for_each_device() {
    let receiver = Receiver::start();
    let rules = "[[alert]]\nname = \"gateway-offline\"\nfor = \"1s\"\n\
                 [[alert]]\nname = \"quiet\"\nwhen = \"silent\"\nfor = \"8s\"\n";
    let mut site = start_site("alerts-offline", &format!("{rules}{}", receiver.section("text")));
    let post = |site: &Site, devices: &[&str]| {
        site.gateways[0].post_readings(devices.iter().map(|d| (*d, now_ms(), "1".to_owned())))
    };
    post(&site, &["a", "b", "c"]);
    eventually("the silent device", || {
        post(&site, &["a", "b"]);
        std::thread::sleep(Duration::from_millis(250));
        !receiver.lines().is_empty()
    });
    let mut return_after_a_while = |leave: fn(&mut Gateway)| {
        leave(&mut site.gateways[0]);
        // A device is silent after 8 s, and that is pending for as long again.
        std::thread::sleep(Duration::from_secs(17));
        site.gateways[0].start_again();
        post(&site, &["a", "b"]);
    };
    // The cloud learns of a kill only after minutes, and of a stop at once.
    return_after_a_while(|gateway| gateway.kill9());
    return_after_a_while(Gateway::stop);
    post(&site, &["c"]);
    receiver.wait_line("RESOLVED gateway-offline");
    receiver.wait_line("RESOLVED quiet: c");
    let mut lines = receiver.lines();
    lines.retain(|line| !line.starts_with("RESOLVED"));
    let starts = ["WARNING quiet: c on press-7 has sent nothing", "WARNING gateway-offline: press-7 is offline"];
    assert!(lines.len() == 2 && lines.iter().zip(starts).all(|(line, start)| line.starts_with(start)), "{lines:#?}");
}

struct Alertmanager(Child);

impl Drop for Alertmanager {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

#[test]
#[ignore = "needs Alertmanager"]
fn alertmanager_gets_what_fired_while_it_was_down_unless_it_is_silenced() {
    let url = format!("127.0.0.1:{}", free_port());
    let notify =
        format!("[[notify]]\nname = \"am\"\nurl = \"http://{url}/api/v2/alerts\"\nformat = \"alertmanager\"\n");
    let site = start_site("alerts-manager", &format!("{HIGH_PRESSURE}{notify}"));
    let (code, out, _) = site.cli(0, &["alerts", "test"]);
    assert!(code == 1 && out.starts_with("am: cannot reach it"));
    assert_eq!(site.cli(0, &["alerts", "silence", "high-pressure", "--device", "quiet"]).0, 0);
    let post = |bar: u8| {
        site.gateways[0].post_readings(["loud", "quiet"].map(|d| (d, now_ms(), json!({"bar": bar}).to_string())))
    };
    post(4);
    site.wait(0, "/v1/alerts", |alerts| alerts["receivers"][0]["error"].is_string() && alerts["firing"] == 1);

    let config = site.file("alertmanager.yml", "route: {receiver: nobody}\nreceivers: [{name: nobody}]\n");
    let mut command = Command::new("prometheus-alertmanager");
    command.arg("--config.file").arg(config).arg("--storage.path").arg(site.path("alertmanager"));
    command.args(["--cluster.listen-address=", "--web.listen-address", &url]).stderr(Stdio::null());
    let _running = Alertmanager(command.spawn().expect("Debian: apt-get install prometheus-alertmanager"));
    let wait_active = |labels: Value| {
        eventually(&labels.to_string(), || {
            let Ok(mut answer) = ureq::get(format!("http://{url}/api/v2/alerts")).call() else { return false };
            answer.body_mut().read_json::<Vec<Value>>().unwrap().iter().map(|a| a["labels"].clone()).collect::<Value>()
                == labels
        });
    };
    wait_active(json!([
        {"alertname": "high-pressure", "severity": "warning", "gateway": "press-7", "device": "loud", "series": "bar"}
    ]));
    assert!(site.cli(0, &["alerts"]).1.contains("loud on press-7: bar is 4, above 3"));
    post(1);
    wait_active(json!([]));
    assert_eq!(site.cli(0, &["alerts", "test"]).1, "am: sent\n");
    wait_active(json!([{"alertname": "test", "severity": "info"}]));
}
