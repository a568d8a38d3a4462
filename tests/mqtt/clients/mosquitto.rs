//! mosquitto_pub and mosquitto_sub.

use std::process::Command;

use super::harness::{ClientProcess, PATIENCE, open_gateway};
use crate::support::gateway::Gateway;

/// Messages to a shared subscription.
const SHARED: usize = 20;

/// One version of the protocol, at one gateway.
struct MosquittoTools<'a> {
    gateway: &'a Gateway,
    version: &'static str,
    clients: usize,
}

impl MosquittoTools<'_> {
    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        // Force line buffering; the tools otherwise buffer output to a file.
        let mut command = Command::new("stdbuf");
        command.args(["-oL", program, "-h", "localhost", "-V", self.version]);
        if !arguments.contains(&"-p") {
            command.args(["-p", &self.gateway.mqtt.port().to_string()]);
        }
        command.args(arguments);
        command
    }

    fn start(&mut self, program: &str, arguments: &[&str]) -> ClientProcess {
        self.clients += 1;
        let name = format!("{}-{}-{}", program, self.version, self.clients);
        ClientProcess::start(&mut self.command(program, arguments), self.gateway.dir(), &name)
    }

    /// Starts `mosquitto_sub` and waits until it has subscribed.
    fn subscribed(&mut self, arguments: &[&str]) -> ClientProcess {
        let mut sub = self.start("mosquitto_sub", &[&["-d", "-F", "got %t %p %q %r"], arguments].concat());
        sub.says("Subscribed (mid:");
        sub
    }

    /// `mosquitto_pub`, which succeeds once its message is acknowledged.
    fn publish(&mut self, topic: &str, payload: &str, qos: &str, more: &[&str]) {
        let arguments = [&["-t", topic, "-m", payload, "-q", qos], more].concat();
        let (code, said) = self.start("mosquitto_pub", &arguments).ends(PATIENCE);
        assert_eq!(code, 0, "{arguments:?}: {said}");
    }

    fn refused(&mut self) -> (i32, String) {
        let arguments = ["-t", "x", "-m", "x", "-q", "1", "-u", "press-7", "-P", "wrong"];
        self.start("mosquitto_pub", &arguments).ends(PATIENCE)
    }
}

/// Extracts the received messages from `mosquitto_sub`'s output.
fn got(said: &str) -> Vec<&str> {
    said.lines().filter_map(|line| line.strip_prefix("got ")).collect()
}

#[test]
#[ignore = "needs mosquitto"]
fn mosquitto_clients_deliver_and_store_every_qos_level() {
    let mut gateway = open_gateway("");
    for (n, version) in [(0, "mqttv311"), (1, "mqttv5"), (2, "mqttv31")] {
        let (ca, tls) = (gateway.path("ca.pem").to_str().unwrap().to_owned(), gateway.mqtts.port().to_string());
        let mut tools = MosquittoTools { gateway: &gateway, version, clients: 0 };
        let watcher = tools.subscribed(&["-t", "m/+/#", "-q", "2", "-C", "7"]);
        for qos in ["0", "1", "2"] {
            tools.publish(&format!("m/{qos}/tcp"), "a", qos, &[]);
            tools.publish(&format!("m/{qos}/tls"), "b", qos, &["--cafile", &ca, "-p", &tls]);
        }
        tools.publish("m/mine", "c", "1", &["-u", "press-7", "-P", "right"]);
        let (code, said) = watcher.ends(PATIENCE);
        let all =
            ["m/0/tcp a 0 0", "m/0/tls b 0 0", "m/1/tcp a 1 0", "m/1/tls b 1 0", "m/2/tcp a 2 0", "m/2/tls b 2 0"];
        let mut found = got(&said);
        // A QoS 0 publisher may exit before its message arrives, so the order varies.
        found.sort_unstable();
        assert_eq!((code, &found[..]), (0, &[&all[..], &["m/mine c 1 0"]].concat()[..]), "{said}");
        let (code, said) = tools.refused();
        assert!(said.to_lowercase().contains("bad user name or password"), "{said}");
        assert_eq!(code, if version == "mqttv5" { 134 } else { 4 }, "{said}");
        gateway.wait_stored_exactly(7 * (n + 1));
    }
}

#[test]
#[ignore = "needs mosquitto"]
fn mosquitto_clients_receive_retained_queued_and_will_messages() {
    let mut gateway = open_gateway("");
    for (n, version) in [(0, "mqttv311"), (1, "mqttv5"), (2, "mqttv31")] {
        let mut tools = MosquittoTools { gateway: &gateway, version, clients: 0 };
        tools.publish("m/state", "kept", "1", &["-r"]);
        let (code, said) = tools.subscribed(&["-t", "m/#", "-q", "1", "-C", "1"]).ends(PATIENCE);
        assert_eq!((code, &got(&said)[..]), (0, &["m/state kept 1 1"][..]), "{said}");

        // MQTT 5.0 needs a session expiry for a persistent session.
        let expiry: &[&str] = if version == "mqttv5" { &["-x", "60"] } else { &[] };
        let absent = [&["-i", "absent", "-c", "-q", "2", "-t", "queue/#"], expiry].concat();
        let (code, said) = tools.start("mosquitto_sub", &[&absent[..], &["-E"]].concat()).ends(PATIENCE);
        assert_eq!(code, 0, "{said}");
        for (payload, qos) in [("a", "1"), ("b", "1"), ("c", "2")] {
            tools.publish("queue/x", payload, qos, &[]);
        }
        let (code, said) = tools.subscribed(&[&absent[..], &["-C", "3"]].concat()).ends(PATIENCE);
        // The client delivers a QoS 2 message only on PUBREL, which later messages may overtake, so it is sent last.
        let queued = ["queue/x a 1 0", "queue/x b 1 0", "queue/x c 2 0"];
        assert_eq!((code, &got(&said)[..]), (0, &queued[..]), "{said}");

        let watcher = tools.subscribed(&["-t", "will/+", "-q", "1", "-C", "1"]);
        let will = ["--will-topic", "will/mortal", "--will-payload", "gone", "--will-qos", "1"];
        tools.subscribed(&[&["-t", "nothing"], &will[..]].concat()).kill9();
        let (code, said) = watcher.ends(PATIENCE);
        assert_eq!((code, &got(&said)[..]), (0, &["will/mortal gone 1 0"][..]), "{said}");
        tools.publish("m/state", "", "1", &["-r"]);
        gateway.wait_stored_exactly(6 * (n + 1));
    }
}

#[test]
#[ignore = "needs mosquitto"]
fn shared_subscription_delivers_each_message_once_to_mosquitto_clients() {
    let mut gateway = open_gateway("");
    for (n, version) in [(0, "mqttv311"), (1, "mqttv5")] {
        let mut tools = MosquittoTools { gateway: &gateway, version, clients: 0 };
        let mut members = [(); 2].map(|()| tools.subscribed(&["-t", "$share/g/work/#", "-q", "1"]));
        let lines = (0..SHARED).map(|n| format!("{n}\n")).collect::<String>();
        let file = gateway.path("lines");
        std::fs::write(&file, lines).unwrap();
        let mut command = tools.command("mosquitto_pub", &["-t", "work/x", "-q", "1", "-l"]);
        let status = command.stdin(std::fs::File::open(&file).unwrap()).status().unwrap();
        assert!(status.success());
        let end = std::time::Instant::now() + PATIENCE;
        let all = |members: &[ClientProcess; 2]| {
            let mut all: Vec<String> = Vec::new();
            for said in members.iter().map(ClientProcess::said) {
                assert!(!got(&said).is_empty() || end > std::time::Instant::now(), "one got nothing");
                all.extend(got(&said).iter().map(|line| (*line).to_owned()));
            }
            all
        };
        while all(&members).len() < SHARED {
            assert!(end > std::time::Instant::now(), "{:?}", all(&members));
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        let mut found = all(&members);
        found.sort();
        let mut wanted: Vec<_> = (0..SHARED).map(|n| format!("work/x {n} 1 0")).collect();
        wanted.sort();
        assert_eq!(found, wanted);
        for member in &mut members {
            assert!(!got(&member.said()).is_empty(), "both have their share");
        }
        gateway.wait_stored_exactly(SHARED as u64 * (n + 1));
    }
}
