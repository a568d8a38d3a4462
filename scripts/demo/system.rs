//! Starts the demo's three processes on free ports, and runs an operator's commands against them.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::broker::Broker;
use super::{Options, PATIENCE, say};
use tidegate_support::binary;
use tidegate_support::process::{Tidegate, run_with_env};

pub const GATEWAY: &str = "cold-store";

/// Marks a directory as the demo's, which may delete it.
const MARKER_FILE: &str = "DEMO";

/// The exit code that asks to repeat a command, such as while the server still reconnects after the outage.
const EXIT_TEMPORARY: i32 = 75;

pub struct System {
    pub broker: Broker,
    pub gateway: Tidegate,
    pub server: Tidegate,
    pub dir: PathBuf,
}

impl System {
    pub fn start(options: &Options) -> Result<Self, String> {
        let dir = &options.dir;
        if fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) {
            if !dir.join(MARKER_FILE).exists() {
                return Err(format!("{} has files of something else; remove it, or pass another --dir", dir.display()));
            }
            fs::remove_dir_all(dir).map_err(|e| format!("cannot clear {}: {e}", dir.display()))?;
        }
        fs::create_dir_all(dir).map_err(|e| format!("cannot create {}: {e}", dir.display()))?;
        write(&dir.join(MARKER_FILE), "The next demo deletes this directory.\n")?;
        let dir = dir.canonicalize().map_err(|e| e.to_string())?;
        let broker = if options.pulsar { Broker::pulsar(&dir)? } else { Broker::embedded(binary(), &dir) };
        let server = start_server(&dir, &broker)?;
        let gateway = start_gateway(&dir)?;
        Ok(Self { broker, gateway, server, dir })
    }

    /// Runs a command without showing it, and returns its standard output.
    pub fn run(&self, words: &[&str]) -> Result<String, String> {
        run(&self.dir, words, 0)
    }

    /// Shows a command, and runs it.
    pub fn type_command(&self, line: &str) -> Result<(), String> {
        self.run(&show(line))?;
        Ok(())
    }

    /// Shows a command that starts the rollout `id`, waits for its end, and checks the exit code.
    pub fn roll_out(&self, id: &str, command: &str, exit_code: i32) -> Result<(), String> {
        let line = format!("{command} --gateway {GATEWAY} --wait");
        let timeout = format!("{}s", PATIENCE.as_secs());
        let mut words = show(&line);
        words.extend(["--id", id, "--timeout", &timeout]);
        run(&self.dir, &words, exit_code)?;
        Ok(())
    }
}

/// Returns the number of events that the server has stored, without duplicates.
pub fn stored_events(server: &Tidegate) -> Option<u64> {
    server.get("/v1/audit")?["totals"]["delivered"].as_u64()
}

pub fn write(path: &Path, content: impl AsRef<[u8]>) -> Result<(), String> {
    fs::write(path, content).map_err(|e| format!("cannot write {}: {e}", path.display()))
}

/// Creates the keys and starts the server. `tidegate init` would add TLS, whose certificate a browser warns of.
fn start_server(dir: &Path, broker: &Broker) -> Result<Tidegate, String> {
    fs::create_dir(dir.join("offline-keys")).map_err(|e| e.to_string())?;
    let artifact_key = create_key(dir, "offline-keys/artifact.key")?;
    create_key(dir, "controller.key")?;
    let mut secret = [0; 32];
    File::open("/dev/urandom").and_then(|mut random| random.read_exact(&mut secret)).map_err(|e| e.to_string())?;
    write(&dir.join("join.secret"), secret)?;
    write(&dir.join("bundle.json"), "")?;
    let config = format!(
        "[pulsar]\nservice = {:?}\nadmin = {:?}\n\n\
         [[lane]]\nname = \"telemetry\"\npartitions = 4\n\n\
         [[sink]]\nkind = \"files\"\ndir = \"$CONFIG_DIR/events\"\n\n\
         [control]\ncontroller_key = \"$CONFIG_DIR/controller.key\"\n\n\
         [join]\nbundle_file = \"$CONFIG_DIR/bundle.json\"\nsecret_file = \"$CONFIG_DIR/join.secret\"\n",
        broker.service_url(),
        broker.admin_url()
    );
    let (file, http) = Tidegate::write_config("cloud", dir, &config);
    run(dir, &["keys", "bundle", "--artifact-key", &artifact_key, "--address", &http.to_string(), "--yes"], 0)?;
    run(dir, &["broker", "provision"], 0)?;
    let mut server = Tidegate::start_with_file(binary(), "cloud", file, http);
    server.wait_ready(PATIENCE);
    Ok(server)
}

/// Creates a signing key, and returns its public half.
fn create_key(dir: &Path, name: &str) -> Result<String, String> {
    let output = run(dir, &["keys", "signing", &dir.join(name).to_string_lossy()], 0)?;
    let public = output.split_whitespace().find(|word| word.starts_with("tidegate-pub-"));
    public.map(str::to_owned).ok_or_else(|| format!("tidegate keys signing printed no public key:\n{output}"))
}

fn start_gateway(dir: &Path) -> Result<Tidegate, String> {
    let token = run(dir, &["gateways", "token", "create"], 0)?;
    let config = format!("[gateway]\nid = {GATEWAY:?}\ndata_dir = {:?}\n", dir.join("edge-data"));
    let (file, http) = Tidegate::write_config("edge", dir, &config);
    run(dir, &["join", token.trim(), "--config", &file.to_string_lossy()], 0)?;
    let mut gateway = Tidegate::start_with_file(binary(), "edge", file, http);
    gateway.wait_ready(PATIENCE);
    Ok(gateway)
}

/// Prints a command line, and returns its arguments. None of them may contain a space.
fn show(line: &str) -> Vec<&str> {
    say(&format!("$ tidegate {line}"));
    line.split(' ').map(|word| word.trim_matches('\'')).collect()
}

fn run(dir: &Path, words: &[&str], exit_code: i32) -> Result<String, String> {
    let config = dir.join("cloud.toml");
    let started = Instant::now();
    loop {
        let (code, out, err) = run_with_env(binary(), &[("TIDEGATE_CONFIG", &config.to_string_lossy())], words);
        if code == exit_code {
            return Ok(out);
        }
        if code != EXIT_TEMPORARY || started.elapsed() > PATIENCE {
            return Err(format!("tidegate {} exited with {code} instead of {exit_code}:\n{err}{out}", words[0]));
        }
        std::thread::sleep(Duration::from_secs(1));
    }
}
