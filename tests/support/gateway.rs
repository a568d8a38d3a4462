//! A running gateway with its own ports and directory.
//!
//! Helpers that only one area needs are in `impl Gateway` blocks beside that area's tests.

use std::fs;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use tidegate_common::event::Event;
use tidegate_common::sys::clock::Clock;
use tidegate_config::{EdgeConfig, Env};

use super::binary;
use super::mqtt::{Client, Options};
use super::outbox::events_in;
use super::ports::free_port;
use super::process::{Tidegate, run};
use super::web;

/// Timeout for a start, a stop or a reload. Only a hang exceeds it.
const PATIENCE: Duration = Duration::from_secs(90);

/// The address of a listener that the builder has not enabled.
const OFF: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

/// A `tidegate edge` process, killed when dropped. It also has all methods of [`Tidegate`].
pub struct Gateway {
    /// Comes first, so that the process ends before its directory is deleted.
    pub process: Tidegate,
    pub name: String,
    pub https: SocketAddr,
    pub mqtt: SocketAddr,
    pub mqtts: SocketAddr,
    pub ws: SocketAddr,
    pub wss: SocketAddr,
    dir: PathBuf,
    _temporary: Option<TempDir>,
}

/// The local configuration of a gateway. By default it has only an HTTP listener, and no uplink.
pub struct GatewayBuilder {
    binary: PathBuf,
    name: Option<String>,
    joining: Option<Joining>,
    dir: PathBuf,
    temporary: Option<TempDir>,
    https: SocketAddr,
    mqtt: SocketAddr,
    mqtts: SocketAddr,
    ws: SocketAddr,
    wss: SocketAddr,
    http_keys: String,
    gateway_keys: String,
    mqtt_keys: String,
    sections: String,
}

enum Joining {
    Command(String),
    File(String),
}

impl Gateway {
    /// Prepares a gateway in a temporary directory.
    pub fn builder() -> GatewayBuilder {
        let temporary = tempfile::tempdir().unwrap();
        let builder = Self::builder_in(temporary.path());
        GatewayBuilder { temporary: Some(temporary), ..builder }
    }

    /// Prepares a gateway in `dir`, which outlives it.
    pub fn builder_in(dir: &Path) -> GatewayBuilder {
        GatewayBuilder {
            binary: binary().into(),
            name: None,
            joining: None,
            dir: dir.to_owned(),
            temporary: None,
            https: OFF,
            mqtt: OFF,
            mqtts: OFF,
            ws: OFF,
            wss: OFF,
            http_keys: String::new(),
            gateway_keys: String::new(),
            mqtt_keys: String::new(),
            sections: String::new(),
        }
    }

    /// Returns the directory with the configuration, the log and the data directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    pub fn data_dir(&self) -> PathBuf {
        self.path("data")
    }

    /// Returns the path of the local configuration.
    pub fn config_file(&self) -> &Path {
        Path::new(self.config())
    }

    pub fn status(&self) -> Value {
        self.get("/v1/status").unwrap_or_else(|| panic!("no status\n{}", self.log_tail()))
    }

    /// Returns the number of events that all lanes have accepted, or 0 if the gateway does not answer.
    pub fn stored(&self) -> u64 {
        let status = self.get("/v1/status").unwrap_or_default();
        status["lanes"].as_array().into_iter().flatten().filter_map(|lane| lane["last_seq"].as_u64()).sum()
    }

    /// Waits until the status page satisfies `done`.
    pub fn wait_status(&mut self, what: &str, done: impl Fn(&Value) -> bool) {
        self.wait_for(what, PATIENCE, |process| process.get("/v1/status").is_some_and(|status| done(&status)));
    }

    /// Waits until the gateway has joined and its lanes are up, and sets `name` to the name that it has then.
    pub fn wait_joined(&mut self) {
        self.wait_status("to join and connect", |status| {
            let is_up = |lane: &Value| lane["link"]["state"] == "up";
            status["membership"]["state"] == "joined" && status["lanes"].as_array().unwrap().iter().all(is_up)
        });
        self.name = self.status()["gateway"].as_str().unwrap().to_owned();
    }

    /// Waits until a broker has answered the first subscription of `bridge`. It counts as connected before that.
    pub fn wait_first_subscription(&mut self, bridge: &str) {
        let record = self.data_dir().join("bridges").join(bridge);
        self.wait_for("to subscribe", PATIENCE, |_| record.exists());
    }

    /// Connects an MQTT client over TCP and expects success.
    pub async fn client(&self, options: Options) -> Client {
        Client::connect(self.mqtt, options).await
    }

    /// Replaces `from`, which must be there, in the local configuration. Does not reload it.
    pub fn edit_config(&self, from: &str, to: &str) {
        let text = fs::read_to_string(self.config()).unwrap();
        assert!(text.contains(from), "no {from:?} in\n{text}");
        fs::write(self.config(), text.replace(from, to)).unwrap();
    }

    /// Sends SIGHUP and waits until the log has `line` once more than before.
    pub fn reload(&mut self, line: &str) {
        let before = self.log().matches(line).count();
        self.signal("HUP");
        self.wait_for(&format!("to log {line:?}"), PATIENCE, |process| process.log().matches(line).count() > before);
    }

    /// Stops the gateway and asserts a clean shutdown.
    pub fn stop(&mut self) {
        assert_eq!(self.terminate(PATIENCE), Some(0), "{}", self.log_tail());
    }

    /// Starts a gateway that was stopped or killed, and waits until it is ready.
    pub fn start_again(&mut self) {
        self.restart();
        self.wait_ready(PATIENCE);
    }

    pub fn kill_and_restart(&mut self) {
        self.kill9();
        self.start_again();
    }

    /// Stops the gateway and returns the events of the lane "telemetry", none of which may be delivered.
    pub async fn stop_and_read_events(&mut self) -> Vec<Event> {
        self.stop();
        events_in(&self.data_dir(), "telemetry").await
    }

    /// Runs `tidegate` with the gateway's configuration: exit code, standard output, standard error.
    pub fn cli(&self, args: &[&str]) -> (i32, String, String) {
        run(binary(), &[args, &["--config", self.config()]].concat())
    }
}

impl Deref for Gateway {
    type Target = Tidegate;

    fn deref(&self) -> &Tidegate {
        &self.process
    }
}

impl DerefMut for Gateway {
    fn deref_mut(&mut self) -> &mut Tidegate {
        &mut self.process
    }
}

impl GatewayBuilder {
    /// Returns the gateway's directory, for files that it needs at its start.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Installs another build. It joins by itself only with [`Self::with_join_token`].
    pub fn binary(self, binary: &Path) -> Self {
        Self { binary: binary.to_owned(), ..self }
    }

    /// Sets `gateway.id`.
    pub fn name(self, name: &str) -> Self {
        Self { name: Some(name.to_owned()), ..self }
    }

    /// Runs `tidegate join` with `token` before the start, and expects success. The gateway's name is that of the token,
    /// or else of [`Self::name`], or else the one that the command chooses.
    pub fn join(self, token: &str) -> Self {
        Self { joining: Some(Joining::Command(token.trim().to_owned())), ..self }
    }

    /// Joins a fake cloud, so that the gateway trusts the usual keys. See [`super::joining::fake_token`].
    pub fn managed(self) -> Self {
        self.join(&super::joining::fake_token())
    }

    /// Appends a `[downlink]` section. The next call of [`Self::sections`] may begin with more of its keys.
    pub fn trial_timeout(self, time: &str) -> Self {
        self.sections(&format!("[downlink]\ntrial_timeout = {time:?}\n"))
    }

    /// Puts `token` into the data directory, as in an image. See [`Gateway::wait_joined`].
    pub fn with_join_token(self, token: &str) -> Self {
        Self { joining: Some(Joining::File(token.trim().to_owned())), ..self }
    }

    /// Sets `gateway.hardware_id`.
    pub fn hardware(self, id: &str) -> Self {
        Self { gateway_keys: format!("{}hardware_id = {id:?}\n", self.gateway_keys), ..self }
    }

    /// Sets keys of `[http]`.
    pub fn http(self, keys: &str) -> Self {
        Self { http_keys: keys.to_owned(), ..self }
    }

    /// Enables the HTTPS listener. Like the other TLS listeners, it needs a `[tls]` section.
    pub fn https(self) -> Self {
        Self { https: free_address(), ..self }
    }

    /// Enables the MQTT listener, with these further keys of `[mqtt]`.
    pub fn mqtt(self, keys: &str) -> Self {
        Self { mqtt: free_address(), mqtt_keys: keys.to_owned(), ..self }
    }

    pub fn mqtts(self) -> Self {
        Self { mqtts: free_address(), ..self }
    }

    pub fn ws(self) -> Self {
        Self { ws: free_address(), ..self }
    }

    pub fn wss(self) -> Self {
        Self { wss: free_address(), ..self }
    }

    /// Appends an `[uplink]` section. The next call of [`Self::sections`] may begin with more of its keys.
    pub fn uplink(self, url: &str, tenant: &str) -> Self {
        self.sections(&format!("[uplink]\npulsar = [{url:?}]\ntenant = {tenant:?}\n"))
    }

    /// Appends TOML to the end of the file.
    pub fn sections(self, toml: &str) -> Self {
        Self { sections: format!("{}\n{toml}", self.sections), ..self }
    }

    /// Starts the gateway and waits until it is ready.
    pub fn start(self) -> Gateway {
        let mut gateway = self.spawn();
        gateway.wait_ready(PATIENCE);
        gateway
    }

    /// Starts the gateway without waiting for it.
    pub fn spawn(self) -> Gateway {
        let Self { name, joining, dir, temporary, https, mqtt, mqtts, ws, wss, .. } = self;
        let Self { binary, http_keys, gateway_keys, mqtt_keys, sections, .. } = self;
        let name = name.or_else(|| joining.is_none().then(|| "edge-1".to_owned()));
        let id = name.as_ref().map(|name| format!("id = {name:?}\n")).unwrap_or_default();
        let listen = |(key, address)| if address == OFF { String::new() } else { format!("{key} = \"{address}\"\n") };
        let mut toml = format!("{}{http_keys}\n", listen(("tls_listen", https)));
        toml += &format!("[gateway]\n{id}data_dir = {:?}\n{gateway_keys}", dir.join("data"));
        if mqtt != OFF {
            let listeners = [("listen", mqtt), ("tls_listen", mqtts), ("ws_listen", ws), ("wss_listen", wss)];
            toml += &format!("\n[mqtt]\n{}{mqtt_keys}\n", listeners.map(listen).concat());
        }
        let (file, http) = Tidegate::write_config("edge", &dir, &(toml + &sections));
        let mut name = name.unwrap_or_default();
        match joining {
            Some(Joining::Command(token)) => {
                super::joining::join(&file, &token);
                name = EdgeConfig::load(Some(&file), &Env::empty()).unwrap().0.gateway.id;
            }
            Some(Joining::File(token)) => {
                fs::create_dir_all(dir.join("data")).unwrap();
                fs::write(dir.join("data/join-token"), token).unwrap();
            }
            None => {}
        }
        let process = Tidegate::start_with_file(&binary, "edge", file, http);
        Gateway { process, name, https, mqtt, mqtts, ws, wss, dir, _temporary: temporary }
    }
}

/// Posts `body` as an event of `device`, and returns the status, or `None` without a response.
pub fn post_event(url: &str, device: &str, token: Option<&str>, body: &str) -> Option<u16> {
    let config = web::config().proxy(None).http_status_as_error(false).timeout_global(Some(PATIENCE));
    let request = ureq::Agent::from(config.build()).post(format!("{url}/v1/devices/{device}/events"));
    let request =
        token.iter().fold(request, |request, token| request.header("authorization", format!("Bearer {token}")));
    Some(request.header("content-type", "application/json").send(body).ok()?.status().as_u16())
}

/// Returns a value for `TZ` in which midnight is hours away.
pub fn zone_far_from_midnight() -> &'static str {
    if (6..18).contains(&(Clock::system().unix_ms() / 3_600_000 % 24)) { "UTC0" } else { "UTC12" }
}

fn free_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], free_port()))
}
