//! The server and the gateway of docs/tutorials/fleet.md, with which most journeys begin.

use std::fmt::Debug;
use std::fs;
use std::ops::Range;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tidegate_support::gateway::{Gateway, post_event};
use tidegate_support::receiver::Receiver;
use tidegate_support::server::Server;

/// Only a hang exceeds this.
const PATIENCE: Duration = Duration::from_secs(90);
/// Most looks run the program, which takes processor time from what is awaited.
const PAUSE: Duration = Duration::from_millis(300);

/// A server from `tidegate init`, and the gateway `press-7` in the group `plant-7`.
pub struct Plant {
    pub gateway: Gateway,
    pub server: Server,
}

impl Plant {
    pub fn start() -> Self {
        Self::with("")
    }

    /// Starts a plant whose gateway has `local` in its local configuration.
    pub fn with(local: &str) -> Self {
        Self::on(Server::init(), local)
    }

    pub fn on(mut server: Server, local: &str) -> Self {
        let token = server.join_token(&["--group", "plant-7"]);
        Self { gateway: join(&mut server, &token, "press-7", local), server }
    }

    /// Starts a plant whose gateway has a SIM card.
    pub fn metered(mut server: Server) -> Self {
        let token = server.join_token(&["--group", "plant-7", "--metered"]);
        Self { gateway: join(&mut server, &token, "press-7", ""), server }
    }

    /// Lets a second gateway, `press-8`, join the group.
    pub fn add_gateway(&mut self, local: &str) -> Gateway {
        let token = self.ok("gateways token create --group plant-7");
        join(&mut self.server, &token, "press-8", local)
    }

    /// Runs `tidegate` on the server, and returns its exit code and all that it printed.
    pub fn run(&self, line: &str) -> (i32, String) {
        let (code, out, err) = self.server.cli(&arguments(line));
        (code, out + &err)
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub fn ok(&self, line: &str) -> String {
        self.server.succeed(&arguments(line)).trim().to_owned()
    }

    /// Runs a command that must fail and print `text`, and returns all that it printed.
    #[track_caller]
    pub fn fails(&self, line: &str, text: &str) -> String {
        let (code, output) = self.run(line);
        assert!(code != 0 && output.contains(text), "tidegate {line}: exit code {code}\n{output}");
        output
    }

    /// Repeats a command until it prints `text`, and returns all that it printed. The width of spaces does not count.
    #[track_caller]
    pub fn wait_output(&self, line: &str, text: &str) -> String {
        wait(|| self.run(line).1, |output| words(output).join(" ").contains(text))
    }

    /// Repeats a command until it succeeds.
    #[track_caller]
    pub fn wait_success(&self, line: &str) {
        wait(|| self.run(line), |(code, _)| *code == 0);
    }

    /// Writes a file on the server, and returns its path.
    pub fn file(&self, name: &str, content: impl AsRef<[u8]>) -> String {
        let path = self.server.path(name);
        fs::write(&path, content).unwrap();
        path.display().to_string()
    }

    /// Pushes a document to the group, and waits until it is committed.
    pub fn push(&self, document: &str) {
        let file = self.file("press.toml", document);
        self.ok(&format!("config push {file} --group plant-7 --waves 100% --soak 0s --wait"));
    }

    /// Sets a receiver of notifications in `format`, which further options may follow.
    pub fn receiver(&self, name: &str, format: &str) -> Receiver {
        let receiver = Receiver::answering(|_| "200 OK");
        self.ok(&format!("alerts receivers set {name} --url {} --format {format}", receiver.url));
        receiver
    }

    /// Posts an event, which the gateway must acknowledge.
    #[track_caller]
    pub fn post(&self, device: &str, data: Value) {
        assert_eq!(post_event(&self.gateway.url(), device, None, &data.to_string()), Some(202));
    }

    /// Posts an event of `sensor-1` for each number.
    #[track_caller]
    pub fn post_numbers(&self, numbers: Range<u64>) {
        for number in numbers {
            self.post("sensor-1", json!({ "n": number }));
        }
    }

    /// Waits for the last of these numbers, and asserts that exactly these are stored, once and in order.
    #[track_caller]
    pub fn assert_stored(&self, numbers: Range<u64>) {
        assert_eq!(self.wait_number(numbers.end - 1), Vec::from_iter(numbers));
    }

    /// Waits until the event with the number `last` is stored, and returns all stored numbers.
    #[track_caller]
    pub fn wait_number(&self, last: u64) -> Vec<u64> {
        let numbers = || self.events("sensor-1").iter().filter_map(|event| event["data"]["n"].as_u64()).collect();
        wait(numbers, |numbers: &Vec<u64>| numbers.contains(&last))
    }

    /// Returns the events of `device` that `tidegate export` gives.
    pub fn events(&self, device: &str) -> Vec<Value> {
        let lines = self.ok(&format!("export --format ndjson --device {device}"));
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[track_caller]
    pub fn wait_events(&self, device: &str, count: usize) -> Vec<Value> {
        wait(|| self.events(device), |events| events.len() >= count)
    }

    /// Waits until the console's chart of a series has the last value `text`.
    pub fn wait_chart(&mut self, device: &str, series: &str, text: &str) {
        let path = format!("/v1/series?device={device}&name={series}");
        self.server.wait_until(&path, |chart| chart["series"][0]["text"] == text);
    }
}

impl Drop for Plant {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("The gateway's log:\n{}\nThe server's log:\n{}", self.gateway.log_tail(), self.server.log_tail());
        }
    }
}

/// Repeats `look` until its result is `wanted`, and returns that result.
#[track_caller]
pub fn wait<T: Debug>(mut look: impl FnMut() -> T, wanted: impl Fn(&T) -> bool) -> T {
    let begun = Instant::now();
    loop {
        let seen = look();
        if wanted(&seen) {
            return seen;
        }
        assert!(begun.elapsed() < PATIENCE, "still {seen:?} after {PATIENCE:?}");
        std::thread::sleep(PAUSE.max(begun.elapsed() / 5));
    }
}

/// Posts `bytes` as a CloudEvent in binary mode, and returns whether the gateway has acknowledged it.
pub fn post_picture(gateway: &Gateway, id: u64, bytes: &[u8]) -> bool {
    ureq::post(format!("{}/v1/events", gateway.url()))
        .header("ce-specversion", "1.0")
        .header("ce-id", id.to_string())
        .header("ce-source", "/camera")
        .header("ce-type", "picture")
        .content_type("image/jpeg")
        .send(bytes)
        .is_ok()
}

/// Splits a command at its spaces. An argument that begins with a single quote lasts until the next one.
fn arguments(line: &str) -> Vec<&str> {
    let Some((before, rest)) = line.split_once(" '") else { return words(line) };
    let (quoted, after) = rest.split_once('\'').unwrap();
    [words(before), vec![quoted], arguments(after)].concat()
}

pub fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

pub fn join(server: &mut Server, token: &str, name: &str, local: &str) -> Gateway {
    let gateway = Gateway::builder().name(name).mqtt("").sections(local).join(token).start();
    server.wait_until(&format!("/v1/gateways/{name}"), |view| view["present"] == true && view["health"].is_object());
    gateway
}
