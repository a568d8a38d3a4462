//! Tests how notifications reach their receivers: through errors, again and again, as e-mail, and as a heartbeat.

use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::notified::{WARM, impatient, post_temp, start_site};
use crate::cloud::history::{HOUR_MS, eventually, now_ms};
use crate::support::broker::{Broker, Options};
use crate::support::mail::MailServer;
use crate::support::ports::free_port;
use crate::support::receiver::Receiver;
use crate::support::running_time::RunningTime;
use crate::support::site::PATIENCE;
use crate::support::web;

/// A server that is killed when dropped.
struct ServerGuard(Child);

impl Drop for ServerGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns `entry` with further keys.
fn with(mut entry: Value, keys: Value) -> Value {
    entry.as_object_mut().unwrap().extend(keys.as_object().unwrap().clone());
    entry
}

#[test]
fn large_message_is_split_and_a_rejected_alert_blocks_no_other() {
    let receiver = Receiver::answering(|body| {
        if body.len() > 4000 || body.contains("huge") {
            "413 Too Large"
        } else if body.contains("odd") {
            "400 Bad Request"
        } else {
            "200 OK"
        }
    });
    let site = start_site(Broker::shared(), "alerts-split", WARM, &[receiver.entry("webhook")]);
    let devices: Vec<String> =
        ["huge", "odd"].map(str::to_owned).into_iter().chain((0..40).map(|n| format!("f{n}"))).collect();
    site.gateways[0].post_readings(devices.iter().map(|device| (&**device, now_ms(), r#"{"temp":0}"#.to_owned())));
    eventually("the other alerts", || receiver.alerts().len() == 40);
    assert!(receiver.bodies().len() < 40, "alerts are grouped");
    site.wait(0, "/v1/alerts", |alerts| {
        alerts["receivers"][0]["dropped"] == 1 && alerts["receivers"][0]["waiting"] == 1
    });
    eventually("the log", || {
        site.clouds[0].log().lines().any(|line| line.contains("dropped") && line.contains("huge"))
    });
}

#[test]
fn receiver_is_left_alone_for_its_retry_after() {
    let (arrival, arrivals) = mpsc::channel();
    let mut answers = ["429 Slow Down\r\nretry-after: 3"].into_iter();
    let receiver = Receiver::answering(move |_| {
        let _ = arrival.send(Instant::now());
        answers.next().unwrap_or("200 OK")
    });
    let site = start_site(Broker::shared(), "alerts-retry", WARM, &[receiver.entry("chat")]);
    post_temp(&site.gateways[0], "freezer", -5.0);
    receiver.wait_line(r#"{"text":"WARNING warm"#);
    let [first, second] = [(); 2].map(|()| arrivals.recv().unwrap());
    assert!(second - first >= Duration::from_millis(2990), "{:?}", second - first);
}

#[test]
fn routed_alert_repeats_until_it_is_acknowledged_also_after_a_restart() {
    let (cold, urgent) = (Receiver::start(), Receiver::start());
    let receivers = [
        with(cold.entry("text"), json!({ "repeat_ms": 1000, "labels": { "group": "plant-*", "device": "freezer-*" } })),
        with(urgent.entry("chat"), json!({ "severity": "critical" })),
    ];
    let mut site = start_site(Broker::shared(), "alerts-ack", WARM, &receivers);
    for device in ["fridge", "freezer-1", "freezer-2"] {
        post_temp(&site.gateways[0], device, -5.0);
    }
    cold.wait_line("STILL WARNING warm: freezer-1");
    assert_eq!(site.cli(0, &["alerts", "ack", "cold"]).0, 64);
    assert_eq!(site.cli(0, &["alerts", "ack", "warm", "--device", "freezer-1"]).0, 0);
    site.wait(0, "/v1/operator-log", |log| log.to_string().contains("warm of gateway *, device freezer-1"));

    site.clouds[0].kill9();
    site.clouds[0].restart();
    let wait_repeats = || cold.wait_lines("freezer-2", cold.lines("freezer-2").len() + 2);
    wait_repeats();
    let before = cold.lines("freezer-1");
    wait_repeats();
    assert_eq!(cold.lines("freezer-1"), before);
    assert!(site.cli(0, &["alerts"]).1.contains("firing, acknowledged by"));
    post_temp(&site.gateways[0], "freezer-1", -20.0);
    cold.wait_line("RESOLVED warm: freezer-1");
    assert_eq!([cold.lines("fridge"), urgent.lines("warm")].concat(), [""; 0]);
}

#[test]
fn dead_broker_stops_the_heartbeat_and_is_notified_after_a_restart() {
    let (receiver, watchdog) = (Receiver::start(), Receiver::start());
    let broker = Broker::start_with(Options { proxied: true, ..Options::default() });
    let mut site = start_site(broker, "alerts-broker", "", &[]);
    let receivers =
        [receiver.entry("text"), watchdog.entry("heartbeat")].map(|entry| with(entry, json!({ "repeat_ms": 1000 })));
    site.configure_alerts(&[impatient("unhealthy", "unhealthy")], &receivers);
    watchdog.wait_lines("", 2);
    assert_eq!(site.clouds[0].terminate(PATIENCE), Some(0));
    let state = std::fs::metadata(site.path("cloud-0/cloud-data/history/alerts.json")).unwrap();
    assert_eq!(state.permissions().mode() & 0o077, 0, "the file has the receivers' secrets");

    site.broker.proxy().close();
    let sent = receiver.lines("is not storing").len();
    site.clouds[0].restart();
    receiver.wait_lines("is not storing", sent + 1);
    let is_withheld = |alerts: &Value| alerts["receivers"].to_string().contains("no heartbeat is sent");
    site.wait(0, "/v1/alerts", is_withheld);
    let beats = watchdog.bodies().len();
    site.broker.proxy().open();
    watchdog.wait_lines("", beats + 2);
    site.wait(0, "/v1/alerts", |alerts| !is_withheld(alerts));
}

#[test]
#[ignore = "needs Python"]
fn smtp_server_gets_e_mail_over_tls_and_never_a_password_without() {
    let site = start_site(Broker::shared(), "alerts-mail", WARM, &[]);
    let server = MailServer::start();
    let MailServer { starttls_port: starttls, smtps_port: smtps, plain_port: plain, ca, .. } = &server;

    let entry = |name: &str, url: String| json!({ "name": name, "url": url, "format": "email", "from": "tidegate@example.com", "to": [format!("{name}@example.com")] });
    let login = json!({ "token": "s3cret", "ca": std::fs::read_to_string(ca).unwrap() });
    let receivers = [
        with(entry("starttls", format!("smtp://anna@example.com@localhost:{starttls}")), login.clone()),
        with(entry("smtps", format!("smtps://anna%40example.com@localhost:{smtps}")), login),
        with(
            entry("local", format!("smtp://127.0.0.1:{plain}")),
            json!({ "to": ["gone@example.com", "local@example.com"] }),
        ),
        with(entry("remote", format!("smtp://anna@0.0.0.0:{plain}")), json!({ "token": "s3cret" })),
        with(entry("untrusted", format!("smtps://anna@localhost:{smtps}")), json!({ "token": "s3cret" })),
    ];
    site.configure_alerts(&[], &receivers);
    post_temp(&site.gateways[0], "kühlraum", -5.0);
    let mail = || server.received();
    for name in ["starttls", "smtps", "local"] {
        let summary = "WARNING warm: kühlraum on press-7: temp is -5, above -15";
        let expected = format!("{name}@example.com|{summary}|{summary} (since ");
        eventually(&expected, || mail().contains(&expected));
    }
    let (code, out, _) = site.cli(0, &["alerts", "test"]);
    let result = |name: &str| out.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    assert_eq!((code, result("starttls: "), result("smtps: ")), (1, "sent", "sent"));
    assert!(result("local: ").contains("gone@example.com"));
    assert!(result("remote: ").contains("STARTTLS") && result("untrusted: ").contains("certificate"));
    assert!(!mail().contains("remote") && !mail().contains("untrusted"));
}

#[test]
fn alert_that_is_refused_with_status_200_is_sent_again() {
    let mut answers = ["200 OK\r\n\r\n{\"ok\":false,\"error\":\"not_in_channel\"}"; 2].into_iter();
    let slack = Receiver::answering(move |_| answers.next().unwrap_or("200 OK\r\n\r\n{\"ok\":true}"));
    let site = start_site(Broker::shared(), "alerts-refused", WARM, &[slack.entry("chat")]);
    let (code, out, _) = site.cli(0, &["alerts", "test"]);
    assert!(code == 1 && out.contains("not_in_channel"), "{out}");
    post_temp(&site.gateways[0], "freezer", -5.0);
    slack.wait_lines("freezer", 2);
}

#[test]
fn working_receiver_is_told_of_those_that_keep_failing() {
    // The pause ensures that no request is under way when the clock jumps, which would time it out.
    let chat_answer = Arc::new(Mutex::new("503 Down\r\nretry-after: 200"));
    let answer = chat_answer.clone();
    let chat = Receiver::answering(move |_| *answer.lock());
    let hook = Receiver::answering(|_| "404 Not Found");
    let phone = Receiver::answering(|_| "200 OK");
    let receivers = [chat.entry("chat"), hook.entry("webhook"), phone.entry("text")]
        .map(|entry| with(entry, json!({ "labels": { "group": "plant-7" } })));
    let mut time = RunningTime::build();
    let mut site = start_site(Broker::shared(), "alerts-failing", WARM, &receivers);
    assert_eq!(site.clouds[0].terminate(PATIENCE), Some(0));
    site.clouds[0].env.extend(time.env());
    site.clouds[0].restart();
    site.wait_ready(0);
    post_temp(&site.gateways[0], "freezer", -5.0);
    site.wait(0, "/v1/alerts", |alerts| {
        let items = alerts["items"].to_string();
        items.contains("the receiver chat fails: it answered with HTTP 503")
            && items.contains("the receiver webhook fails")
    });
    *chat_answer.lock() = "503 Down";
    time.skip(Duration::from_secs(300));
    phone.wait_line("CRITICAL unhealthy: the receiver chat fails: it answered with HTTP 503");
    phone.wait_line("CRITICAL unhealthy: the receiver webhook fails");

    *chat_answer.lock() = "200 OK";
    phone.wait_line("RESOLVED unhealthy: the receiver chat");
    // The jump may have ended the cloud's connections, so a removal can fail, or succeed unseen.
    eventually("the removal", || {
        site.cli(0, &["alerts", "receivers", "remove", "webhook"]);
        !phone.lines("NO LONGER WATCHED unhealthy: the receiver webhook").is_empty()
    });
}

#[test]
fn receiver_that_fails_a_sample_is_shown_as_failing_until_it_takes_one() {
    let is_up = Arc::new(AtomicBool::new(false));
    let answers = is_up.clone();
    let receiver = Receiver::answering(move |_| if answers.load(Ordering::Relaxed) { "200 OK" } else { "503 Down" });
    let site = start_site(
        Broker::shared(),
        "alerts-sample",
        WARM,
        &[json!({ "name": "hook", "url": receiver.url, "format": "text" })],
    );
    let state = || site.cli(0, &["alerts"]).1.lines().find(|line| line.starts_with("hook ")).unwrap().to_owned();
    assert_eq!(site.cli(0, &["alerts", "test"]).0, 1);
    assert!(state().contains("503"), "{}", state());

    is_up.store(true, Ordering::Relaxed);
    assert_eq!(site.cli(0, &["alerts", "test"]).0, 0);
    assert!(state().ends_with("no errors"), "{}", state());
}

#[test]
#[ignore = "needs Alertmanager"]
fn alertmanager_gets_what_fired_while_it_was_down_unless_it_is_silenced() {
    let url = format!("127.0.0.1:{}", free_port());
    let entry = json!({ "name": "am", "url": format!("http://{url}/api/v2/alerts"), "format": "alertmanager" });
    let site = start_site(Broker::shared(), "alerts-manager", WARM, &[entry]);
    let (code, out, _) = site.cli(0, &["alerts", "test"]);
    assert!(code == 1 && out.starts_with("am: cannot reach it"));
    assert_eq!(site.cli(0, &["alerts", "silence", "warm*", "--device", "quiet"]).0, 0);
    let labels = json!({ "labels": { "press-7": { "loud": { "k8s.io/zone": "a" } } } });
    assert_eq!(site.request(0, "POST", "/v1/descriptions", &labels.to_string()).0, 200);
    let post = |temp| ["loud", "quiet"].map(|device| post_temp(&site.gateways[0], device, temp));
    post(-5.0);
    site.wait(0, "/v1/alerts", |alerts| alerts["receivers"][0]["error"].is_string() && alerts["firing"] == 1);

    let pager = Receiver::answering(|_| "200 OK");
    let config = json!({
        "route": { "receiver": "pager", "group_by": ["..."], "group_wait": "1s" },
        "receivers": [{ "name": "pager", "webhook_configs": [{ "url": pager.entry("")["url"] }] }],
    });
    let mut command = Command::new("prometheus-alertmanager");
    command.arg("--config.file").arg(site.file("alertmanager.yml", config.to_string()));
    command.arg("--storage.path").arg(site.path("alertmanager"));
    command.args(["--cluster.listen-address=", "--web.listen-address", &url]).stderr(Stdio::null());
    let _running = ServerGuard(command.spawn().expect("Debian: apt-get install prometheus-alertmanager"));
    let wait_active = |labels: Value| {
        eventually(&labels.to_string(), || {
            let Ok(mut answer) = web::get(format!("http://{url}/api/v2/alerts")).call() else { return false };
            let alerts = answer.body_mut().read_json::<Vec<Value>>().unwrap();
            alerts.iter().map(|alert| alert["labels"].clone()).collect::<Value>() == labels
        });
    };
    wait_active(json!([{
        "alertname": "warm", "severity": "warning", "gateway": "press-7", "device": "loud", "series": "temp",
        "group": "plant-7", "k8s_io_zone": "a",
    }]));
    assert!(site.cli(0, &["alerts"]).1.contains("loud on press-7: temp is -5, above -15"));
    post(-20.0);
    wait_active(json!([]));
    assert_eq!(site.cli(0, &["alerts", "test"]).1, "am: sent\n");
    wait_active(json!([{"alertname": "test", "severity": "info"}]));

    // Alertmanager also passes on an episode that was over before it heard of it.
    let thaw =
        [(3, -3), (1, -20)].map(|(ago, temp)| ("past", now_ms() - ago * HOUR_MS, json!({ "temp": temp }).to_string()));
    site.gateways[0].post_readings(thaw);
    pager.wait_line("the worst value was -3");

    post_temp(&site.gateways[0], "abandoned", -5.0);
    pager.wait_line("abandoned");
    assert_eq!(site.cli(0, &["gateways", "remove", "press-7", "--yes"]).0, 0);
    eventually("the alert that is no longer watched", || {
        pager.alerts().iter().any(|alert| alert["labels"]["no_longer_watched"] == "true" && alert["status"] == "firing")
    });
}
