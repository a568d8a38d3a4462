//! A broker, a cloud process with a file sink, and gateways, with the tools to copy and restore their directories.

use std::collections::BTreeSet;
use std::fs;
use std::ops::{Deref, DerefMut, Range};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use tidegate_config::joined;

use super::oracle::{self, Identity, Snapshot};
use super::{binary, require, wait_until};
use crate::support::broker::{Broker, Options};
use crate::support::cloud::files_in;
use crate::support::files::read_values;
use crate::support::gateway::Gateway;
use crate::support::joining::{join, start_cloud};
use crate::support::ports::free_port;
use crate::support::process::run;
use crate::support::proxy::Proxy;
use crate::support::setup;
use crate::support::site::Site;

/// A [`Site`] that records every acknowledged event, to compare them with the sink and the audit.
pub struct AuditedSite {
    /// The identity of each acknowledged event. An event's payload is its index here.
    pub acknowledged: Vec<Identity>,
    copies: u32,
    site: Site,
    /// Each gateway connects to its own proxy here, which continues at the broker's proxy.
    links: Vec<Proxy>,
}

impl Deref for AuditedSite {
    type Target = Site;

    fn deref(&self) -> &Site {
        &self.site
    }
}

impl DerefMut for AuditedSite {
    fn deref_mut(&mut self) -> &mut Site {
        &mut self.site
    }
}

impl AuditedSite {
    /// Starts the broker and the cloud process.
    pub fn start() -> Self {
        let mut site = Site::new(Broker::start_with(Options { proxied: true, ..Options::default() }), "tidegate");
        setup::provision(binary(), site.dir.path(), &site.broker, 2);
        let config = setup::cloud_toml(&site.broker, &["telemetry"], 2) + &files_in(&site.path("events"));
        site.clouds.push(start_cloud(&site.path("cloud"), &config));
        Self { acknowledged: Vec::new(), copies: 0, site, links: Vec::new() }
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Starts another machine, with an empty disk or a copy of `image`. Returns its index.
    pub fn add_machine(&mut self, name: &str, image: Option<&Path>) -> usize {
        let dir = self.dir().join(format!("gateway-{}", self.gateways.len()));
        let data = dir.join("data");
        let current = match image.map(membership).filter(|current| current["settings"]["gateway"] == name) {
            Some(current) => current,
            None => {
                let file = self.file("joining.toml", format!("[gateway]\nid = {name:?}\ndata_dir = {data:?}\n"));
                join(&file, &self.admission().token(&[]));
                membership(&data)
            }
        };
        if let Some(image) = image {
            copy_over(image, &data);
            keep_name(current, &data);
        }
        let link = Proxy::start(free_port(), self.broker.proxy().port());
        let gateway =
            Gateway::builder_in(&dir).name(name).uplink(&format!("pulsar://127.0.0.1:{}", link.port()), "tidegate");
        self.gateways.push(gateway.sections("retry_max = \"200ms\"\nbusy_timeout = \"1s\"\n").start());
        self.links.push(link);
        self.gateways.len() - 1
    }

    /// Posts `count` events, each with a payload of its own, and returns their indexes.
    pub fn post(&mut self, gateway: usize, count: usize) -> Range<usize> {
        let gateway = &self.site.gateways[gateway];
        let (url, first) = (format!("{}/v1/devices/sensor/events", gateway.url()), self.acknowledged.len());
        let agent = ureq::agent();
        let post = |event: usize| {
            let mut response =
                agent.post(&url).content_type("application/json").send(json!({ "event": event }).to_string()).unwrap();
            assert_eq!(response.status(), 202);
            response.body_mut().read_json::<Value>().unwrap()["first"].as_u64().unwrap()
        };
        let numbers: Vec<u64> = (first..first + count).map(post).collect();
        let run = text(&gateway.lane()["run"]);
        self.acknowledged.extend(numbers.into_iter().map(|seq| Identity {
            gateway: gateway.name.clone(),
            run: run.clone(),
            seq,
        }));
        first..first + count
    }

    /// Cuts the link of one gateway. All other clients of the broker reconnect.
    pub fn cut_link(&self, gateway: usize) {
        self.links[gateway].close();
        self.reconnect_all();
    }

    pub fn open_link(&self, gateway: usize) {
        self.links[gateway].open();
    }

    /// Makes every client of the broker reconnect. Gateways then report at once, instead of minutes later.
    pub fn reconnect_all(&self) {
        self.broker.proxy().cut();
    }

    /// Copies a gateway's directory, whether it runs or not.
    pub fn copy_gateway(&mut self, gateway: usize) -> PathBuf {
        let gateway = &self.gateways[gateway];
        self.copy(&gateway.data_dir(), gateway.pid())
    }

    pub fn copy_broker(&mut self) -> PathBuf {
        self.copy(&self.broker.data_dir(), Some(self.broker.pid()))
    }

    pub fn copy_sink(&mut self) -> PathBuf {
        self.copy(&self.sink_dir(), self.clouds[0].pid())
    }

    /// Copies `dir` while the process that writes it is frozen, like a snapshot of the file system.
    fn copy(&mut self, dir: &Path, pid: Option<u32>) -> PathBuf {
        self.copies += 1;
        let copy = self.dir().join(format!("copy-{}", self.copies));
        pid.into_iter().for_each(freeze);
        fs::create_dir_all(dir).unwrap();
        copy_over(dir, &copy);
        pid.into_iter().for_each(|pid| signal(pid, "-CONT"));
        copy
    }

    /// Kills the broker or the cloud process or both, replaces their directories, and starts them again.
    pub fn restore_server(&mut self, broker: Option<&Path>, sink: Option<&Path>) {
        if let Some(copy) = sink {
            self.clouds[0].kill9();
            replace(copy, &self.sink_dir());
        }
        if let Some(copy) = broker {
            self.broker.kill9();
            replace(copy, &self.broker.data_dir());
            self.broker.restart();
        }
        if sink.is_some() {
            self.clouds[0].restart();
        }
    }

    pub fn sink_dir(&self) -> PathBuf {
        self.dir().join("events")
    }

    /// Reads the sink's files and the audit. Fails unless they agree on the number of stored events.
    pub fn snapshot(&self) -> Result<Snapshot, String> {
        let audit = self.clouds[0].get("/v1/audit").ok_or("the audit is not available")?;
        let event = |line: &Value| {
            let (gateway, run, seq) = (text(&line["gateway"]), text(&line["run"]), line["seq"].as_u64().unwrap());
            (payload(line), Identity { gateway, run, seq })
        };
        let stored: Vec<_> = lines(&self.sink_dir())?.iter().map(event).collect();
        oracle::check_stored(&self.acknowledged, &stored)?;
        require(audit["totals"]["delivered"] == stored.len(), || format!("{} are stored: {audit}", stored.len()))?;
        Ok(Snapshot { stored: stored.into_iter().map(|(event, _)| event).collect(), audit })
    }

    /// Waits until every acknowledged event is stored once, and the audit says so.
    #[track_caller]
    pub fn wait_complete(&self) {
        wait_until(|| {
            let Snapshot { stored, audit } = self.snapshot()?;
            let (all, totals) = (self.acknowledged.len(), &audit["totals"]);
            let is_complete = stored.len() == all && totals["acknowledged"] == all && totals["missing"] == 0;
            require(is_complete, || format!("{} of {all} events are stored: {audit}", stored.len()))
        });
    }

    /// Returns the row of `gateway` in the output of `tidegate gateways list`.
    pub fn gateway_row(&self, gateway: &str) -> Result<String, String> {
        let (code, out, err) = run(binary(), &["gateways", "show", gateway, "--config", self.clouds[0].config()]);
        out.lines().nth(1).filter(|_| code == 0).map(str::to_owned).ok_or(err)
    }
}

impl Gateway {
    /// Returns the status of the gateway's only lane.
    pub fn lane(&self) -> Value {
        wait_until(|| self.process.get("/v1/status").ok_or_else(|| "no status".to_owned()))["lanes"][0].take()
    }

    /// Kills the gateway, replaces its directory with `copy`, and starts it again.
    pub fn restore(&mut self, copy: &Path) {
        self.process.kill9();
        let current = membership(&self.data_dir());
        replace(copy, &self.data_dir());
        keep_name(current, &self.data_dir());
        self.start_again();
    }

    /// Like [`Gateway::restore`], but keeps the files that `copy` lacks, as unpacking an archive does.
    pub fn restore_over(&mut self, copy: &Path) {
        self.process.kill9();
        let current = membership(&self.data_dir());
        copy_over(copy, &self.data_dir());
        keep_name(current, &self.data_dir());
        self.start_again();
    }
}

fn membership(data_dir: &Path) -> Value {
    joined::read_file(data_dir).unwrap().unwrap()
}

/// Gives the copy in `data_dir` the `current` membership. As after a rename, it keeps its former names' tag secrets.
fn keep_name(mut current: Value, data_dir: &Path) {
    let copy = membership(data_dir);
    for (gateway, secret) in copy["settings"]["tag_secrets"].as_object().unwrap() {
        if current["settings"]["gateway"] != *gateway {
            current["settings"]["tag_secrets"][gateway] = secret.clone();
            current["state"]["former"][gateway] = secret.clone();
        }
    }
    for name in joined::FILES {
        joined::FORMAT.write_private(&data_dir.join(name), &current).unwrap();
    }
}

/// Returns the events that wait in a copy of a gateway's directory.
pub fn waiting_in(copy: &Path) -> BTreeSet<usize> {
    let (code, out, err) = run(binary(), &["outbox", "export", "--data-dir", copy.to_str().unwrap()]);
    assert_eq!(code, 0, "{err}");
    out.lines().map(|line| payload(&serde_json::from_str(line).unwrap())).collect()
}

/// Returns the index of the event in an exported or stored line.
pub fn payload(line: &Value) -> usize {
    usize::try_from(line["data"]["event"].as_u64().unwrap()).unwrap()
}

/// Reads the lines that a file sink has stored of the lane.
pub fn lines(sink: &Path) -> Result<Vec<Value>, String> {
    read_values(&sink.join("telemetry"))
}

pub fn copy_over(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    assert!(Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status().unwrap().success());
}

pub fn replace(copy: &Path, dir: &Path) {
    fs::remove_dir_all(dir).unwrap();
    copy_over(copy, dir);
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

pub fn signal(pid: u32, name: &str) {
    assert!(Command::new("kill").args([name, &pid.to_string()]).status().unwrap().success());
}

/// Sends SIGSTOP and waits until it has reached every thread.
fn freeze(pid: u32) {
    signal(pid, "-STOP");
    wait_until(|| {
        let mut threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
        let is_stopped = |stat: String| stat.rsplit(')').next().unwrap().starts_with(" T");
        let is_frozen = threads.all(|thread| fs::read_to_string(thread.path().join("stat")).is_ok_and(is_stopped));
        require(is_frozen, || format!("process {pid} still runs"))
    });
}
