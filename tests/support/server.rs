//! A server that the real `tidegate init` has set up, and its running `tidegate cloud`.

use std::fs;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use tempfile::TempDir;
use tidegate_common::security::tls;

use super::binary;
use super::broker::{Broker, Options};
use super::certificates::certificates;
use super::ports::free_ports;
use super::process::{Tidegate, run, run_with_env};
use super::tokens;
use super::web;

/// Timeout for a start, a stop or a state of the API. Only a hang exceeds it.
const PATIENCE: Duration = Duration::from_secs(90);

/// The server's name in its certificate and its tokens.
pub const HOST: &str = "localhost";

/// Killed when dropped. It also has the methods of [`Tidegate`], such as `kill9`, `signal`, `config` and `log`.
pub struct Server {
    /// Comes first, so that the process ends before its directory is deleted.
    pub process: Tidegate,
    /// The port on which gateways join. With the embedded broker, they also deliver there.
    pub port: u16,
    pub api_port: u16,
    /// The embedded broker's port without TLS.
    pub local_port: u16,
    /// What `tidegate init` printed.
    pub said: String,
    /// The name or address under which the test reaches the API.
    api_host: &'static str,
    dir: TempDir,
}

/// A real Pulsar with TLS, token authentication and authorization. Needs Java and Python.
pub struct SecuredPulsar {
    pub broker: Broker,
    pub ca: PathBuf,
    /// The file with the key that signs its tokens.
    pub token_key: PathBuf,
    _dir: Arc<TempDir>,
}

impl SecuredPulsar {
    pub fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let tls = certificates(dir.path(), &["localhost", "127.0.0.1"]);
        Self::launch(None, Arc::new(dir), tls)
    }

    /// Starts two clusters with one CA and one token key, so that they can replicate to each other.
    pub fn pair(names: [&'static str; 2]) -> [Self; 2] {
        let dir = Arc::new(tempfile::tempdir().unwrap());
        let tls = certificates(dir.path(), &["localhost", "127.0.0.1"]);
        let launch = |name| Self::launch(Some(name), dir.clone(), tls.clone());
        std::thread::scope(|scope| {
            let second = scope.spawn(|| launch(names[1]));
            [launch(names[0]), second.join().unwrap()]
        })
    }

    /// Kills the cluster, and deletes all its data. A restart then gives a new cluster of the same name.
    pub fn destroy(&self) {
        self.broker.kill9();
        fs::remove_dir_all(self.broker.data_dir()).unwrap();
    }

    fn launch(name: Option<&'static str>, dir: Arc<TempDir>, tls: [PathBuf; 3]) -> Self {
        let admin = tokens::token("admin", 4 * 3600);
        let token_key = dir.path().join("token.key");
        fs::write(&token_key, STANDARD.decode(tokens::SIGNING_KEY).unwrap()).unwrap();
        let (ca, conf) = (tls[2].clone(), tokens::authentication(&admin));
        let more = vec![
            "forceDeleteNamespaceAllowed=true".into(),
            "forceDeleteTenantAllowed=true".into(),
            format!("brokerClientTrustCertsFilePath={}", ca.display()),
        ];
        let conf = [conf, more].concat();
        let options = Options { name, conf, tls: Some(tls), admin_token: Some(admin), ..Options::default() };
        Self { broker: Broker::pulsar_with(options), ca, token_key, _dir: dir }
    }

    pub fn delete_tenant(&self, tenant: &str) {
        let token = fs::read_to_string(self.broker.admin_token_file().unwrap()).unwrap();
        let url = format!("{}/admin/v2/tenants/{tenant}?force=true", self.broker.admin_url());
        ureq::delete(url).header("authorization", format!("Bearer {}", token.trim())).call().unwrap();
    }
}

impl Server {
    /// Sets up a server with the embedded broker, and waits until it is ready.
    pub fn init() -> Self {
        Self::init_with(&[])
    }

    /// Like [`Self::init`], and first sets keys of `cloud.toml` as [`Self::set`] does.
    pub fn init_with(keys: &[(&str, &str)]) -> Self {
        Self::start(binary(), None, keys)
    }

    /// Like [`Self::init`], with a name that only the gateways can resolve.
    pub fn init_named(name: &str) -> Self {
        Self::start_named(name, binary(), None, &[])
    }

    /// Like [`Self::init`], with another build, which also runs the commands.
    pub fn init_by(binary: &Path) -> Self {
        Self::start(binary, None, &[])
    }

    /// Like [`Self::init_with`], but provisions `tenant` in `pulsar` and uses that.
    pub fn on_pulsar(pulsar: &SecuredPulsar, tenant: &str, keys: &[(&str, &str)]) -> Self {
        Self::on_clusters(std::slice::from_ref(pulsar), tenant, keys)
    }

    /// Like [`Self::on_pulsar`], with clusters that replicate to each other.
    pub fn on_clusters(clusters: &[SecuredPulsar], tenant: &str, keys: &[(&str, &str)]) -> Self {
        let SecuredPulsar { broker, ca, token_key, .. } = &clusters[0];
        let addresses = |SecuredPulsar { broker, .. }: &SecuredPulsar| {
            format!("--pulsar {} --admin {} ", broker.tls_url(), broker.admin_tls_url())
        };
        let options = format!(
            "{}--tenant {tenant} --ca-file {} --token-file {} --token-key-file {}",
            clusters.iter().map(addresses).collect::<String>(),
            ca.display(),
            broker.admin_token_file().unwrap().display(),
            token_key.display(),
        );
        Self::start(binary(), Some(options), keys)
    }

    /// Like [`Self::on_pulsar`], with the embedded broker of `cluster` in place of Pulsar.
    pub fn on_broker_of(cluster: &Self, keys: &[(&str, &str)]) -> Self {
        fs::write(cluster.path("superuser.token"), cluster.succeed(&["broker", "access", "token", "admin"])).unwrap();
        let (dir, address) = (cluster.dir().display(), format!("{HOST}:{}", cluster.port));
        let options = format!(
            "--pulsar pulsar+ssl://{address} --admin https://{address} --tenant second --ca-file {dir}/cloud/ca.pem \
             --token-file {dir}/superuser.token --token-key-file {dir}/cloud/broker.secret"
        );
        Self::start(binary(), Some(options), keys)
    }

    /// Like [`Self::init`], with the `options` that name a cluster.
    pub fn init_on(options: &str) -> Self {
        Self::start(binary(), Some(options.to_owned()), &[])
    }

    /// Like [`Self::on_pulsar`], with a broker that has neither TLS nor tokens.
    pub fn on_open_broker(broker: &Broker, keys: &[(&str, &str)]) -> Self {
        Self::start(binary(), Some(format!("--pulsar {} --admin {}", broker.service_url(), broker.admin_url())), keys)
    }

    fn start(binary: &Path, of_pulsar: Option<String>, keys: &[(&str, &str)]) -> Self {
        Self::start_named(HOST, binary, of_pulsar, keys)
    }

    fn start_named(name: &str, binary: &Path, of_pulsar: Option<String>, keys: &[(&str, &str)]) -> Self {
        let api_host = if name == HOST { HOST } else { "127.0.0.1" };
        let (dir, [port, api_port, local_port]) = (tempfile::tempdir().unwrap(), free_ports());
        let port = if of_pulsar.is_some() { api_port } else { port };
        let options = of_pulsar.unwrap_or_else(|| format!("--port {port} --local-port {local_port}"));
        let line = format!("init --name {name} --dir {} --api-port {api_port} {options}", dir.path().display());
        let (code, said, err) = run(binary, &line.split(' ').collect::<Vec<_>>());
        assert_eq!(code, 0, "tidegate {line}:\n{said}{err}");
        let config = dir.path().join("cloud.toml");
        keys.iter().for_each(|(key, value)| set_key(&config, key, value));
        let api = SocketAddr::from(([127, 0, 0, 1], api_port));
        let process = Tidegate::start_with_file(binary, "cloud", config, api);
        let mut server = Self { process, port, api_port, local_port, said, api_host, dir };
        server.wait_until("/readyz", |page| page["status"] == "ready");
        server
    }

    /// Starts a copy of this stopped server on other ports, as its thief would. Its broker sends clients to itself.
    pub fn stolen_copy(&self, keys: &[(&str, &str)]) -> Self {
        let (dir, [port, api_port, local_port]) = (tempfile::tempdir().unwrap(), free_ports());
        let copied = std::process::Command::new("cp").arg("-a").arg(self.path(".")).arg(dir.path()).status();
        assert!(copied.unwrap().success());
        let config = dir.path().join("cloud.toml");
        for (key, port) in [("broker.tls_listen", port), ("broker.listen", local_port), ("http.listen", api_port)] {
            set_key(&config, key, &format!("\"127.0.0.1:{port}\""));
        }
        set_key(&config, "broker.advertise", &format!("\"pulsar+ssl://{HOST}:{port}\""));
        keys.iter().for_each(|(key, value)| set_key(&config, key, value));
        let api = SocketAddr::from(([127, 0, 0, 1], api_port));
        let process = Tidegate::start_with_file(binary(), "cloud", config, api);
        let mut server = Self { process, port, api_port, local_port, said: self.said.clone(), api_host: HOST, dir };
        server.wait_until("/readyz", |page| page["status"] == "ready");
        server
    }

    /// Sets a key such as `join.token_lifetime` to a TOML value such as `"\"6s\""`, for the next start. A key without
    /// a dot replaces an array of tables, as in `("lane", "[{ name = \"a\" }]")`.
    pub fn set(&self, key: &str, value: &str) {
        set_key(Path::new(self.config()), key, value);
    }

    /// Returns the directory with the configuration, the keys, the log and `data`.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir().join(name)
    }

    pub fn ca_file(&self) -> PathBuf {
        self.path("cloud/ca.pem")
    }

    /// Returns the directory in which the events of `lane` are stored.
    pub fn events(&self, lane: &str) -> PathBuf {
        self.path("data/events").join(lane)
    }

    /// Returns the URL of the API.
    pub fn url(&self) -> String {
        format!("https://{}:{}", self.api_host, self.api_port)
    }

    /// Returns the first administrator's token, for `tidegate operators login` and as a bearer token.
    pub fn token(&self) -> String {
        fs::read_to_string(self.path("admin.token")).unwrap().trim().to_owned()
    }

    pub fn bearer(&self) -> String {
        format!("Bearer {}", self.token())
    }

    /// Runs `tidegate` with the server's configuration: exit code, standard output, standard error.
    pub fn cli(&self, args: &[&str]) -> (i32, String, String) {
        let env = [("TIDEGATE_PASSPHRASE", self.passphrase())];
        run_with_env(self.binary(), &env, &[args, &["--config", self.config()]].concat())
    }

    /// Returns the passphrase of the root and release keys, which `tidegate init` printed.
    pub fn passphrase(&self) -> &str {
        self.said.lines().find_map(|line| line.strip_prefix("  TIDEGATE_PASSPHRASE=")).unwrap_or_default()
    }

    /// Returns the spare root key in PEM format, which `tidegate init` printed last.
    pub fn spare_root_key(&self) -> &str {
        &self.said[self.said.find("-----BEGIN").expect("a printed key")..]
    }

    /// Like [`Self::cli`] for a command that must succeed. Returns its standard output.
    pub fn succeed(&self, args: &[&str]) -> String {
        let (code, out, err) = self.cli(args);
        assert_eq!(code, 0, "tidegate {args:?}:\n{out}{err}\n{}", self.log_tail());
        out
    }

    /// Runs `tidegate gateways token create` with `args`, and returns the token.
    pub fn join_token(&self, args: &[&str]) -> String {
        self.succeed(&[&["gateways", "token", "create"], args].concat()).trim().to_owned()
    }

    /// Returns a client that trusts the server's CA, and returns error statuses as responses.
    pub fn agent(&self) -> ureq::Agent {
        agent(&self.ca_file())
    }

    /// Returns the JSON that the administrator gets at `path` regardless of status, or `None` without a response.
    pub fn get(&self, path: &str) -> Option<Value> {
        get(&self.agent(), &format!("{}{path}", self.url()), &self.bearer())
    }

    pub fn metrics(&self) -> String {
        let request = self.agent().get(format!("{}/metrics", self.url())).header("authorization", self.bearer());
        request.call().unwrap().body_mut().read_to_string().unwrap()
    }

    /// Waits until the JSON at `path` satisfies `wanted`, and returns it.
    pub fn wait_until(&mut self, path: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        let begun = std::time::Instant::now();
        // One connection serves all looks, because a TLS handshake costs more than most pages.
        let agent = self.agent();
        loop {
            let page = get(&agent, &format!("{}{path}", self.url()), &self.bearer());
            if let Some(page) = page.clone().filter(&wanted) {
                return page;
            }
            let is_running = self.process.exited().is_none();
            assert!(is_running && begun.elapsed() < PATIENCE, "{path} still answers {page:#?}\n{}", self.log_tail());
            std::thread::sleep(super::process::pause_since(begun));
        }
    }

    /// Waits until the audit counts `delivered` stored events.
    pub fn wait_delivered(&mut self, delivered: u64) -> Value {
        self.wait_until("/v1/audit", |audit| audit["totals"]["delivered"] == delivered)
    }

    /// Stops the server and asserts a clean shutdown.
    pub fn stop(&mut self) {
        assert_eq!(self.process.terminate(PATIENCE), Some(0), "{}", self.log_tail());
    }

    /// Starts a server that was stopped or killed, and waits until it is ready.
    pub fn restart(&mut self) {
        self.process.restart();
        self.wait_until("/readyz", |page| page["status"] == "ready");
    }
}

impl Deref for Server {
    type Target = Tidegate;

    fn deref(&self) -> &Tidegate {
        &self.process
    }
}

impl DerefMut for Server {
    fn deref_mut(&mut self) -> &mut Tidegate {
        &mut self.process
    }
}

/// Returns a client that trusts only `ca_file`, and returns error statuses as responses.
pub fn agent(ca_file: &Path) -> ureq::Agent {
    let config = web::config().tls_config(tls::web(Some(ca_file)).unwrap()).proxy(None);
    config.http_status_as_error(false).timeout_global(Some(Duration::from_secs(20))).build().into()
}

fn get(agent: &ureq::Agent, url: &str, bearer: &str) -> Option<Value> {
    agent.get(url).header("authorization", bearer).call().ok()?.body_mut().read_json().ok()
}

fn set_key(file: &Path, key: &str, value: &str) {
    let mut config: toml::Table = fs::read_to_string(file).unwrap().parse().unwrap();
    let value: toml::Value = value.parse().unwrap_or_else(|e| panic!("{key} = {value}: {e}"));
    match key.split_once('.') {
        Some((section, key)) => {
            let section = config.entry(section).or_insert(toml::Table::new().into());
            section.as_table_mut().unwrap().insert(key.to_owned(), value)
        }
        None => config.insert(key.to_owned(), value),
    };
    fs::write(file, config.to_string()).unwrap();
}
