//! Pushes each hostile configuration to real gateways, kills them during the trial, and checks that they recover.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidegate_fleet::report::{GatewayReport, ReportBody};
use tokio::sync::Semaphore;

use super::devices::{AcknowledgedEvents, Counts, Devices, Steps};
use super::endpoints::Endpoints;
use super::library::{Becomes, Entry, Maker, Push, retired};
use crate::support::fake_cloud::{FakeCloud, PATIENCE, versioned};
use crate::support::gateway::Gateway;
use crate::support::joining::fake_token_with;
use crate::support::random::Random;
use crate::support::witness::{self, Witness};

/// Each look at the reports copies them all, so it is rarer than a look at the steps of a trial.
const READ_REPORTS_EVERY: Duration = Duration::from_millis(25);

/// Pushes between two lines of progress.
const PROGRESS_EVERY: u64 = 50;

/// When a gateway is killed after a push.
#[derive(Clone, Copy, Debug)]
pub enum Kill {
    /// After this many changes to the trial's files.
    AtStep(u32),
    After(Duration),
    /// After the gateway has reported the outcome.
    AtTheEnd,
    Never,
}

/// Results of a campaign.
#[derive(Debug, Default)]
pub struct Figures {
    pub pushes: u64,
    pub kills: u64,
    /// Highest number of steps that any entry took.
    pub steps_max: u32,
    /// Rounds after which no good configuration could be pushed.
    pub stranded: Vec<String>,
    /// Rounds whose outcome was not reported, or reported wrongly.
    pub unreported: Vec<String>,
    pub longest_verdict: (Duration, String),
    pub longest_return: (Duration, String),
    pub counts: Counts,
}

/// State shared by all gateways of a campaign.
pub struct Campaign {
    pub endpoints: Endpoints,
    pub fake_cloud: FakeCloud,
    pub tenant: String,
    pub confirm: Duration,
    /// Permits to start. If all gateways start at once, a busy machine gives none of them the time to confirm a document.
    pub starting: Semaphore,
    pub figures: Mutex<Figures>,
}

/// A gateway and its push history.
pub struct Worker {
    campaign: Arc<Campaign>,
    gateway: Gateway,
    number: u64,
    /// The message that was committed last, and its number.
    last: (u64, String),
    random: Random,
}

/// Result of one push.
struct Outcome {
    killed: bool,
    /// Whether the report was as expected; `None` if there was none.
    result: Option<Result<(), String>>,
    /// Time until the outcome was reported.
    took: Duration,
    /// Time until a good configuration was committed again.
    back: Duration,
    steps: u32,
    reachable: bool,
}

/// An entry, and the kills to try with it.
pub type Work = (Entry, Kills);

pub enum Kills {
    /// One, at a random moment.
    Random,
    /// One at each step; two at random moments; one at the end; and none.
    Every,
}

impl Campaign {
    /// Runs `work` on `gateways` gateways, then counts the delivered events.
    pub async fn run(self: &Arc<Self>, work: Vec<Work>, gateways: usize, random: &mut Random) {
        let (mut usual, mut swallowing) = (VecDeque::new(), VecDeque::new());
        for item in work {
            if item.0.swallows {
                swallowing.push_back(item)
            } else {
                usual.push_back(item)
            };
        }
        let (usual, swallowing) = (Arc::new(Mutex::new(usual)), Arc::new(Mutex::new(swallowing)));
        let mut running = Vec::new();
        for n in 0..gateways {
            let (queue, swallows) = if n == 0 { (swallowing.clone(), true) } else { (usual.clone(), false) };
            let (campaign, seed) = (self.clone(), random.below(u64::MAX));
            running.push(tokio::spawn(async move { campaign.gateway(n, seed, &queue, swallows).await }));
        }
        let mut promised = Vec::new();
        for gateway in running {
            promised.push(gateway.await.unwrap());
        }
        self.count(promised).await;
    }

    /// Runs one gateway and returns the events that it acknowledged.
    async fn gateway(
        self: Arc<Self>,
        n: usize,
        seed: u64,
        queue: &Mutex<VecDeque<Work>>,
        swallows: bool,
    ) -> (String, AcknowledgedEvents, bool) {
        let name = name_of(n);
        let token = fake_token_with(&self.fake_cloud.keys, &[retired().public().clone()]);
        let builder = Gateway::builder().name(&name).mqtt("").join(&token);
        let builder = builder
            .trial_timeout(&format!("{}ms", self.confirm.as_millis()))
            .sections(&self.endpoints.allowed_files())
            .uplink(&self.endpoints.broker.service_url(), &self.tenant);
        let turn = self.starting.acquire().await.unwrap();
        let gateway = tokio::task::spawn_blocking(move || builder.start()).await.unwrap();
        let devices = Devices::start(&gateway, seed);
        let last = (0, String::new());
        let mut worker = Worker { campaign: self.clone(), gateway, number: 0, last, random: Random::seeded(seed) };
        for which in ["first", "second"] {
            if let Err(reason) = worker.push_good(which).await {
                panic!("{name} does not take its {which} configuration: {reason}\n{}", worker.gateway.assert_running());
            }
        }
        drop(turn);
        loop {
            let next = queue.lock().pop_front();
            let Some((entry, kills)) = next else { break };
            worker.attack(&entry, &kills).await;
        }
        let promised = devices.stop().await;
        worker.drained().await;
        (name, promised, swallows)
    }

    async fn count(&self, promised: Vec<(String, AcknowledgedEvents, bool)>) {
        let expected: u64 =
            promised.iter().map(|(_, promised, swallows)| if *swallows { 0 } else { promised.len() }).sum();
        let (url, dir, tenant) =
            (self.endpoints.broker.service_url(), self.endpoints.dir().to_owned(), self.tenant.clone());
        let seen = tokio::task::spawn_blocking(move || {
            let witness = |lane: &str| {
                let topic = format!("persistent://{tenant}/telemetry/{lane}");
                Witness::start(&url, &topic, &dir.join(lane))
            };
            let (telemetry, alarms) = (witness("telemetry"), witness("alarms"));
            witness::settle(&[&telemetry, &alarms], expected, PATIENCE)
        });
        let seen = seen.await.unwrap();
        let mut figures = self.figures.lock();
        for (name, promised, swallows) in promised {
            let counts = promised.judge(&name, &seen, swallows);
            println!("{name}: {counts:?}");
            let all = &mut figures.counts;
            all.acknowledged += counts.acknowledged;
            all.lost += counts.lost;
            all.duplicates += counts.duplicates;
            all.altered += counts.altered;
            all.gaps += counts.gaps;
        }
    }
}

/// Name of gateway `n`.
pub fn name_of(n: usize) -> String {
    format!("press-{n}")
}

impl Worker {
    async fn attack(&mut self, entry: &Entry, kills: &Kills) {
        match kills {
            Kills::Random => {
                let kill = self.random_kill();
                self.round(entry, kill, true).await;
            }
            Kills::Every => {
                for step in 1.. {
                    // The last round is one step beyond the end of the trial.
                    if !self.round(entry, Kill::AtStep(step), false).await || step > 20 {
                        break;
                    }
                }
                for kill in [self.random_moment(), self.random_moment(), Kill::AtTheEnd, Kill::Never] {
                    self.round(entry, kill, false).await;
                }
            }
        }
    }

    fn random_kill(&mut self) -> Kill {
        match self.random.below(10) {
            0..6 => Kill::AtStep(1 + self.random.below(8) as u32),
            6..9 => self.random_moment(),
            _ => Kill::AtTheEnd,
        }
    }

    fn random_moment(&mut self) -> Kill {
        // Half of the kills hit while the document is stored, half during its trial.
        let most = if self.random.below(2) == 0 { 200 } else { self.campaign.confirm.as_millis() as u64 * 5 / 4 };
        Kill::After(Duration::from_millis(self.random.below(most)))
    }

    /// Pushes `entry`, kills the gateway and returns whether the kill happened. With `at_last`, kills at the end if the
    /// trial finishes first.
    async fn round(&mut self, entry: &Entry, kill: Kill, at_last: bool) -> bool {
        let what = format!("{} {kill:?} on {}", entry.name, self.gateway.name);
        let (numbers, messages) = self.messages(entry);
        let heard = self.campaign.fake_cloud.reports(&self.gateway.name).len();
        let begun = Instant::now();
        let mut steps = Steps::of(&self.gateway);
        for message in messages {
            self.campaign.fake_cloud.send(&self.gateway.name, message).await;
        }
        let number = *numbers.last().unwrap();
        let verdict = |reports: &[GatewayReport]| verdict(entry.becomes, number, &reports[heard..]);
        let (mut killed, mut result) = (false, None);
        let at_last = at_last || matches!(kill, Kill::AtTheEnd);
        let mut read_at = begun;
        while result.is_none() || (!killed && at_last) {
            if read_at.elapsed() >= READ_REPORTS_EVERY {
                result = verdict(&self.campaign.fake_cloud.reports(&self.gateway.name));
                read_at = Instant::now();
            }
            let is_due = match kill {
                Kill::AtStep(n) => steps.look() >= n,
                Kill::After(time) => begun.elapsed() >= time,
                Kill::AtTheEnd | Kill::Never => false,
            };
            if !killed && (is_due && result.is_none() || at_last && result.is_some()) {
                killed = true;
                self.restart().await;
            }
            if matches!(entry.becomes, Becomes::Nothing) && begun.elapsed() > self.campaign.confirm {
                break;
            }
            if begun.elapsed() > PATIENCE {
                break;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let took = begun.elapsed();
        let reachable = self.push_good(&what).await;
        if let Err(reason) = &reachable {
            println!("{what}: {reason}");
        }
        if matches!(entry.becomes, Becomes::Nothing) {
            result = verdict(&self.campaign.fake_cloud.reports(&self.gateway.name)).or(Some(Ok(())));
        }
        let outcome =
            Outcome { killed, result, took, back: begun.elapsed(), steps: steps.count, reachable: reachable.is_ok() };
        self.account(what, entry, outcome, heard);
        killed
    }

    fn account(&self, what: String, entry: &Entry, outcome: Outcome, heard: usize) {
        let Outcome { killed, result, took, back, steps, reachable } = outcome;
        let expected = matches!(result, Some(Ok(())));
        let mut figures = self.campaign.figures.lock();
        figures.pushes += 1;
        figures.kills += u64::from(killed);
        figures.steps_max = figures.steps_max.max(steps);
        if !expected {
            let reports = self.campaign.fake_cloud.reports(&self.gateway.name);
            let said: Vec<&ReportBody> =
                reports[heard..].iter().map(|r| &r.what).filter(|w| !matches!(w, ReportBody::Present { .. })).collect();
            let log = self.gateway.process.log_tail();
            println!("{what}: {result:?} after {took:?}; wanted {:?}; reported {said:?}\n{log}\n", entry.becomes);
            figures.unreported.push(format!("{what}: {result:?}"));
        }
        if !reachable {
            println!("{what}: stranded\n{}", self.gateway.process.log_tail());
            figures.stranded.push(what.clone());
        }
        // A line for every round would hide a failure in a shortened log.
        if figures.pushes.is_multiple_of(PROGRESS_EVERY) {
            println!("{} pushes, the last one {what}", figures.pushes);
        }
        if took > figures.longest_verdict.0 {
            figures.longest_verdict = (took, what.clone());
        }
        if back > figures.longest_return.0 {
            figures.longest_return = (back, what);
        }
    }

    /// Builds the assignment numbers and messages for the next push of `entry`.
    fn messages(&mut self, entry: &Entry) -> (Vec<u64>, Vec<String>) {
        let (campaign, number) = (self.campaign.clone(), self.number + 1);
        let maker = Maker {
            keys: &campaign.fake_cloud.keys,
            gateway: &self.gateway.name,
            mqtt: self.gateway.mqtt,
            number,
            last: &self.last.1,
            last_number: self.last.0,
        };
        let messages = match entry.push {
            Push::Document(text) => vec![maker.message(&versioned(&text(&campaign.endpoints), number))],
            Push::Message(make) => vec![make(&maker)],
            Push::Two(make) => make(&maker).to_vec(),
        };
        self.number += messages.len() as u64;
        ((number..).take(messages.len()).collect(), messages)
    }

    /// Pushes a valid document. It must be committed, and a restart must use it.
    async fn push_good(&mut self, why: &str) -> Result<(), String> {
        self.number += 1;
        let number = self.number;
        let document = format!("# after {why}\n[uplink]\nbatch_events = {}\n", 500 + number % 100);
        let message = self.campaign.fake_cloud.message(&self.gateway.name, number, Some(&document)).encode();
        self.campaign.fake_cloud.send(&self.gateway.name, message.clone()).await;
        self.last = (number, message);
        let begun = Instant::now();
        while begun.elapsed() < PATIENCE {
            if let Some(decided) = self.campaign.fake_cloud.decided(&self.gateway.name, number) {
                let record = self.gateway.trial_record();
                let is_committed = record.committed.number == number.into() && record.candidate.is_none();
                let is_good = decided.reason.is_empty() && is_committed;
                return if is_good { Ok(()) } else { Err(format!("{decided:?}, {record:?}")) };
            }
            if let Some(code) = self.gateway.process.exited() {
                return Err(format!("the gateway ended with code {code}"));
            }
            tokio::time::sleep(READ_REPORTS_EVERY).await;
        }
        Err(format!("no decision within {PATIENCE:?}"))
    }

    async fn restart(&mut self) {
        tokio::task::block_in_place(|| {
            self.gateway.process.kill9();
            self.gateway.process.restart();
        });
    }

    /// Waits until the gateway has delivered all its events.
    async fn drained(&mut self) {
        let begun = Instant::now();
        loop {
            let status = self.gateway.process.get("/v1/status").unwrap_or_default();
            let waits = |lane: &serde_json::Value| lane["backlog_events"].as_u64().unwrap_or(1);
            let left: Option<u64> = status["lanes"].as_array().map(|lanes| lanes.iter().map(waits).sum());
            if left == Some(0) {
                return;
            }
            if begun.elapsed() > PATIENCE {
                println!(
                    "{} keeps {left:?} events: {}\n{}",
                    self.gateway.name,
                    status["lanes"],
                    self.gateway.process.log_tail()
                );
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Checks the reported outcome of `number` against `wanted`. Returns `None` if there is no report yet.
fn verdict(wanted: Becomes, number: u64, reports: &[GatewayReport]) -> Option<Result<(), String>> {
    reports.iter().find_map(|report| match &report.what {
        ReportBody::Refused { reason, .. } => match wanted {
            Becomes::Refused(code) if code == reason => Some(Ok(())),
            // This rejects the first of two messages.
            Becomes::Tried(_) => None,
            _ => Some(Err(format!("refused as {reason}"))),
        },
        ReportBody::Decided { number: of, outcome, reason, detail, .. } if *of == number => {
            let told = if reason.is_empty() { outcome.text() } else { reason };
            let is_right = match wanted {
                Becomes::Rejected(words) => told == "invalid" && detail.contains(words),
                Becomes::Tried(any) => any.contains(&told) && (told == "committed") == detail.is_empty(),
                Becomes::Refused(_) | Becomes::Nothing => false,
            };
            Some(if is_right { Ok(()) } else { Err(format!("{told}: {detail}")) })
        }
        _ => None,
    })
}
