//! Helpers for configuration trials: access to a gateway's trial files, and a device that keeps posting.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::gateway::Gateway;
use super::web;
use tidegate_downlink::trial::TrialRecord;
use tidegate_downlink::trial::slots::Slots;

/// Timeout for any step, generous enough for a busy machine.
const SOON: Duration = Duration::from_secs(90);

/// The observable steps of an assignment, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// The assignment is recorded as the newest.
    Accepted,
    /// Its document is stored in a slot.
    Stored,
    /// The trial is recorded; from now on, restarts count against it.
    OnTrial,
    /// The log shows that the document is being applied.
    Applied,
    /// The trial has an outcome.
    Decided,
}

impl Step {
    pub const ALL: [Self; 5] = [Self::Accepted, Self::Stored, Self::OnTrial, Self::Applied, Self::Decided];
}

impl Gateway {
    pub fn models_dir(&self) -> PathBuf {
        self.data_dir().join("models")
    }

    /// The directory of pushed configuration.
    pub fn downlink_dir(&self) -> PathBuf {
        self.data_dir().join("downlink")
    }

    /// `downlink` of its status page.
    pub fn downlink_status(&self) -> serde_json::Value {
        self.process.get("/v1/status").map(|mut status| status["downlink"].take()).unwrap_or_default()
    }

    /// Reads the trial record from disk.
    pub fn trial_record(&self) -> TrialRecord {
        let found = Slots::open(&self.downlink_dir()).unwrap().scan().unwrap();
        found.record.unwrap().unwrap_or_default()
    }

    /// Whether assignment `number` has come as far as `step`.
    pub fn has_reached(&self, step: Step, number: u64) -> bool {
        let pushed = self.downlink_dir();
        let found = || Slots::open(&pushed).unwrap().scan().unwrap();
        let on_trial =
            |record: &TrialRecord| record.candidate.as_ref().is_some_and(|c| c.config.number >= number.into());
        let record = || found().record.ok().flatten().unwrap_or_default();
        match step {
            Step::Accepted => {
                let text = fs::read_to_string(pushed.join("accepted")).unwrap_or_default();
                let accepted: serde_json::Value =
                    serde_json::from_str(text.lines().nth(1).unwrap_or_default()).unwrap_or_default();
                accepted["number"].as_u64().is_some_and(|n| n >= number)
            }
            Step::Stored => found().slots.iter().flatten().any(|stored| stored.number >= number.into()),
            Step::OnTrial => record().settled >= number.into(),
            Step::Applied => {
                // The log also holds the trials of earlier assignments.
                let (log, field) = (self.process.log(), format!("number={number}"));
                log.lines()
                    .filter(|line| line.contains("starting the trial period for the configuration in"))
                    .any(|line| line.split_whitespace().any(|word| word == field))
            }
            Step::Decided => {
                let record = record();
                record.settled >= number.into() && !on_trial(&record)
            }
        }
    }

    /// Waits for `step` and kills the gateway, which may have advanced further by then. Does not restart it.
    pub fn kill_at(&mut self, step: Step, number: u64) {
        self.wait_step(step, number);
        self.process.kill9();
    }

    /// Waits for `step`, polling rapidly.
    pub fn wait_step(&mut self, step: Step, number: u64) {
        let begun = Instant::now();
        while !self.has_reached(step, number) {
            if let Some(code) = self.process.exited() {
                panic!("it ended with code {code} before {step:?} of {number}\n{}", self.process.log_tail());
            }
            assert!(begun.elapsed() < SOON, "no {step:?} of {number}\n{}", self.process.log_tail());
            std::thread::sleep(Duration::from_micros(200));
        }
    }

    /// Panics if the gateway has exited, otherwise returns its status and log tail. For
    /// [`super::fake_cloud::FakeCloud::wait_report`].
    pub fn assert_running(&mut self) -> String {
        if let Some(code) = self.process.exited() {
            panic!("it ended with code {code}\n{}", self.process.log_tail());
        }
        format!("{}\n{}", self.downlink_status(), self.process.log_tail())
    }

    /// A device that posts until [`Device::stop`].
    pub fn device(&self) -> Device {
        Device::start(format!("{}/v1/events", self.process.url()))
    }
}

/// A device that posts events one by one, retrying each until it is accepted.
pub struct Device {
    stop: Arc<AtomicBool>,
    accepted: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

impl Device {
    fn start(url: String) -> Self {
        let (stop, accepted) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stopped, count) = (stop.clone(), accepted.clone());
        let thread = std::thread::Builder::new().name("device".to_owned()).spawn(move || {
            let agent: ureq::Agent =
                web::config().timeout_global(Some(Duration::from_secs(10))).build().into();
            for n in 1_u64.. {
                let body = format!("{{\"specversion\":\"1.0\",\"id\":\"d-{n}\",\"source\":\"d\",\"type\":\"reading\",\"data\":{{\"n\":{n}}}}}");
                loop {
                    if stopped.load(Ordering::Relaxed) {
                        return;
                    }
                    let sent = agent.post(&url).header("content-type", "application/cloudevents+json").send(body.clone());
                    if sent.is_ok() {
                        count.fetch_add(1, Ordering::Relaxed);
                        break;
                    }
                    std::thread::sleep(Duration::from_millis(20));
                }
                std::thread::sleep(Duration::from_millis(25));
            }
        });
        Self { stop, accepted, thread: Some(thread.unwrap()) }
    }

    pub fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::Relaxed)
    }

    /// Stops the device and returns the number of accepted events.
    pub fn stop(mut self) -> u64 {
        self.end();
        self.accepted.load(Ordering::Relaxed)
    }

    fn end(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap();
        }
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        self.end();
    }
}
