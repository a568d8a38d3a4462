//! An HTTP server that receives notifications, and the rules and receivers of a site.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::process::pause_since;
use super::site::{PATIENCE, Site};

/// Keeps the bodies of the requests that it accepts.
pub struct Receiver {
    pub url: String,
    bodies: Arc<Mutex<Vec<String>>>,
    headers: Arc<Mutex<Vec<String>>>,
}

impl Receiver {
    /// Starts one that answers its first request with 503, and accepts all others.
    pub fn start() -> Self {
        let mut is_first = true;
        Self::answering(move |_| if std::mem::take(&mut is_first) { "503 Busy" } else { "200 OK" })
    }

    /// `answer` gets a body, and returns the status, which header lines may follow, and a body after an empty line.
    pub fn answering(answer: impl FnMut(&str) -> &'static str + Send + 'static) -> Self {
        Self::on(TcpListener::bind("127.0.0.1:0").unwrap(), answer)
    }

    /// Like [`Self::answering`], until `listener` is shut down.
    pub fn on(listener: TcpListener, mut answer: impl FnMut(&str) -> &'static str + Send + 'static) -> Self {
        let url = format!("http://{}/hook", listener.local_addr().unwrap());
        let bodies = Arc::<Mutex<Vec<String>>>::default();
        let accepted = bodies.clone();
        let headers = Arc::<Mutex<Vec<String>>>::default();
        let seen = headers.clone();
        let serve = move || {
            for mut stream in listener.incoming().map_while(Result::ok) {
                let Some(body) = read_body(&stream, &seen) else { continue };
                let response = answer(&body);
                let (status, text) = response.split_once("\r\n\r\n").unwrap_or((response, ""));
                let length = text.len();
                if status.starts_with('2') {
                    accepted.lock().push(body);
                }
                // The cloud may have been killed.
                let _ =
                    write!(stream, "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{text}");
            }
        };
        std::thread::Builder::new().name("receiver".to_owned()).spawn(serve).unwrap();
        Self { url, bodies, headers }
    }

    /// Returns its entry for [`Site::configure_alerts`], whose name is the format.
    pub fn entry(&self, format: &str) -> Value {
        json!({ "name": format, "url": self.url, "format": format })
    }

    /// Returns the header lines of all requests.
    pub fn headers(&self) -> Vec<String> {
        self.headers.lock().clone()
    }

    pub fn bodies(&self) -> Vec<String> {
        self.bodies.lock().clone()
    }

    /// Returns the lines of all bodies that contain `text`.
    pub fn lines(&self, text: &str) -> Vec<String> {
        let bodies = self.bodies();
        bodies.iter().flat_map(|body| body.lines()).filter(|line| line.contains(text)).map(str::to_owned).collect()
    }

    /// Waits for a line that contains `text`, and returns the first.
    pub fn wait_line(&self, text: &str) -> String {
        self.wait_lines(text, 1).remove(0)
    }

    pub fn wait_lines(&self, text: &str, count: usize) -> Vec<String> {
        let begun = Instant::now();
        while self.lines(text).len() < count {
            assert!(begun.elapsed() < PATIENCE, "fewer than {count} lines have {text:?}: {:#?}", self.lines(""));
            std::thread::sleep(pause_since(begun));
        }
        self.lines(text)
    }

    /// Returns the alerts of all webhook messages.
    pub fn alerts(&self) -> Vec<Value> {
        let alerts = |body: &String| serde_json::from_str::<Value>(body).unwrap()["alerts"].as_array().unwrap().clone();
        self.bodies().iter().flat_map(alerts).collect()
    }
}

impl Site {
    /// Replaces the fleet's rules and receivers, and waits until the first cloud process applies them.
    pub fn configure_alerts(&self, rules: &[Value], receivers: &[Value]) {
        let version = self.wait(0, "/v1/descriptions", |current| current["version"].is_u64())["version"].take();
        let change = json!({ "version": version, "rules": rules, "receivers": receivers });
        let (status, answer) = self.request(0, "POST", "/v1/descriptions?confirm=true", &change.to_string());
        assert_eq!(status, 200, "{answer:#}");
        self.wait(0, "/v1/alerts", |alerts| {
            alerts["receivers"].as_array().is_some_and(|all| all.len() == receivers.len())
        });
    }
}

fn read_body(stream: &TcpStream, headers: &Mutex<Vec<String>>) -> Option<String> {
    let mut reader = BufReader::new(stream);
    let head = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let head = head.inspect(|line| headers.lock().push(line.clone()));
    let length = head.filter_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok()).last()?;
    let mut body = vec![0; length];
    reader.read_exact(&mut body).ok()?;
    Some(String::from_utf8(body).unwrap())
}
