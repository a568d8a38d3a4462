//! Finds the gateway's problems and figures. The status page and the heartbeats show the same ones.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::delivery::{DeliveryWatch, EventCounts};
use super::silences::{SLEEP_MAX, Silences};
use super::{HttpContext, admin};
use crate::bridge::BridgeStatus;
use crate::listeners::ListenerFaults;
use crate::losses::Losses;
use crate::modbus::{ModbusDevices, ModbusStatus};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tidegate_analytics::alerts::Alerts;
use tidegate_analytics::inference::{Inference, VersionView};
use tidegate_analytics::summaries::Summaries;
use tidegate_common::observe::status::{LinkState, LinkStatus};
use tidegate_common::security::certificates::Expiry;
use tidegate_common::sys::clock::{Clock, ClockFault, DRIFT_MS_MAX, describe_offset};
use tidegate_common::sys::machine::FileSystem;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_common::sys::{files, quarantine, watchdog};
use tidegate_config::{EPISODES_LANE, RAW_LANE};
use tidegate_fleet::health::Health;
use tidegate_fleet::problem::{Problem, ProblemCode, Severity};
use tidegate_storage::disk_space::INODES_REMEDY;
use tidegate_storage::outbox::LaneStatus;
use tokio::sync::watch;

/// The file in the data directory that counts the starts.
const STARTS: &str = "starts";
const STARTS_FORMAT: StateFormat = StateFormat::new("starts", 1, 128);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(86_400);
/// Time before its expiry from which a certificate or token is a problem, in seconds.
const EXPIRY_WARNING_S: i64 = 21 * 86_400;
/// Age of the oldest undelivered event from which it is a problem, in milliseconds.
const BACKLOG_AGE_MS_MAX: i64 = 6 * 3_600_000;
/// Time for which the commands may be down while the control link is up.
const COMMANDS_DOWN_MAX: Duration = Duration::from_secs(60);
/// Time for which a write may wait for the disk.
const DISK_WAIT_MAX: Duration = Duration::from_secs(30);
/// Minimum time between two heartbeats that a failed disk causes. An outbox at its limit may fail and recover often.
const URGENT_REPORT_PAUSE: Duration = Duration::from_secs(60);

/// Longest time between two checks. While the control link is up, its heartbeats cause them more often.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(90);

/// What the checks need besides the components of [`HttpContext`]. Cheap to clone.
#[derive(Clone, Default)]
pub struct Vitals {
    data_dir: Option<PathBuf>,
    /// Whether the data directory is in memory, so that a reboot empties it.
    is_volatile: bool,
    restarts: u64,
    inference: Option<Inference>,
    /// Why another release runs than the committed one.
    fallback: Option<String>,
    listener_faults: ListenerFaults,
    /// The value of each watched counter, and when it last changed.
    changes: Arc<Mutex<BTreeMap<String, (u64, Instant)>>>,
    /// The same for [`Self::has_grown`], with the time online at the last change.
    rises: Arc<Mutex<BTreeMap<String, (u64, Duration)>>>,
    onsets: Arc<Mutex<Onsets>>,
    deliveries: Arc<Mutex<BTreeMap<String, DeliveryWatch>>>,
    losses: Losses,
    silences: Silences,
    credentials: CredentialExpiries,
}

/// When the credentials expire that the gateway shows to others.
#[derive(Clone, Default)]
pub struct CredentialExpiries {
    pub certificates: Option<watch::Receiver<Vec<Expiry>>>,
    /// The expiry of the broker token in Unix seconds, or 0.
    pub token_s: Gauge,
}

/// Notices a failed disk sooner than the checks of health do.
#[derive(Default)]
pub(super) struct DiskWatch {
    was_failing: bool,
    reported_at: Option<Instant>,
}

impl DiskWatch {
    /// Gives the alert rules the events that hang, and causes a heartbeat when storing stops. Call it every few seconds.
    pub(super) fn check(&mut self, gateway: &HttpContext) {
        gateway.outbox.pass_on_hanging_events();
        let is_refusing = |lane: &LaneStatus| refusal(lane).is_some() && is_for_devices(lane);
        let is_failing = is_disk_hanging() || gateway.outbox.status().iter().any(is_refusing);
        let was_failing = std::mem::replace(&mut self.was_failing, is_failing);
        if is_failing && !was_failing && self.reported_at.is_none_or(|at| at.elapsed() > URGENT_REPORT_PAUSE) {
            self.reported_at = Some(Instant::now());
            gateway.alerts.iter().for_each(Alerts::request_report);
        }
    }
}

#[derive(Default)]
struct Onsets {
    checked_at: Option<Instant>,
    /// When each problem of the last check was first seen.
    by_id: BTreeMap<String, Instant>,
}

impl Vitals {
    /// Counts this start. Blocks on disk I/O.
    pub fn start(
        data_dir: &Path,
        inference: Inference,
        fallback: Option<String>,
        listener_faults: ListenerFaults,
        losses: Losses,
        credentials: CredentialExpiries,
    ) -> Self {
        let path = data_dir.join(STARTS);
        let restarts: u64 = STARTS_FORMAT.load(&path).unwrap_or(0);
        if let Err(error) = STARTS_FORMAT.write_in_place(&path, &restarts.saturating_add(1)) {
            tracing::debug!(%error, "cannot count this start");
        }
        Self {
            data_dir: Some(data_dir.to_owned()),
            is_volatile: FileSystem::of(data_dir).is_ok_and(|kind| kind == FileSystem::Memory),
            restarts,
            inference: Some(inference),
            fallback,
            listener_faults,
            losses,
            silences: Silences::open(data_dir),
            credentials,
            ..Self::default()
        }
    }

    pub fn losses(&self) -> &Losses {
        &self.losses
    }

    pub(super) fn inference(&self) -> Vec<VersionView> {
        self.inference.as_ref().map(Inference::view).unwrap_or_default()
    }

    /// Returns for how long the counter `name` has had `value`, as far as the checks have seen.
    fn unchanged_for(&self, name: String, value: u64) -> Duration {
        let mut changes = self.changes.lock();
        let known = changes.entry(name).or_insert((value, Instant::now()));
        if known.0 != value {
            *known = (value, Instant::now());
        }
        known.1.elapsed()
    }

    /// Notes each lane's receipts and failures. The time between two calls is the precision of a problem's age.
    pub(super) fn observe_deliveries(&self, lanes: &[LaneStatus], links: &BTreeMap<String, LinkStatus>) {
        let now = Instant::now();
        let mut deliveries = self.deliveries.lock();
        deliveries.retain(|name, _| links.contains_key(name));
        for (name, link) in links {
            let counts = lanes.iter().find(|lane| lane.lane == *name).map(|lane| EventCounts {
                confirmed: lane.confirmed,
                lost: lost_events(lane),
                backlog: lane.backlog_events,
            });
            deliveries.entry(name.clone()).or_default().observe(counts.unwrap_or_default(), link, now);
        }
    }

    fn delivery_problems(&self) -> Vec<Problem> {
        let now = Instant::now();
        self.deliveries.lock().iter().filter_map(|(lane, watch)| watch.problem(lane, now)).collect()
    }

    /// Sets for how long each problem has lasted unless it knows that itself, and forgets the problems that have ended.
    fn add_durations(&self, problems: &mut [Problem]) {
        let now = Instant::now();
        let mut onsets = self.onsets.lock();
        let mut by_id = BTreeMap::new();
        for problem in problems {
            let onset = onsets.by_id.get(&problem.id()).copied().unwrap_or(now);
            problem.lasted_s.get_or_insert(now.saturating_duration_since(onset).as_secs());
            by_id.insert(problem.id(), onset);
        }
        *onsets = Onsets { checked_at: Some(now), by_id };
    }

    /// Returns whether the counter `name` has grown recently. Time offline does not count, so the center learns of it.
    fn has_grown(&self, name: String, value: u64, within: Duration) -> bool {
        let now = self.losses.time_online();
        let mut rises = self.rises.lock();
        let (known, changed_at) = rises.entry(name).or_insert((value, now));
        if *known != value {
            *known = value;
            *changed_at = now;
        }
        value > 0 && now.saturating_sub(*changed_at) < within
    }
}

/// Checks the health unless that was done recently, so that a problem has its time although nobody asks.
pub fn check_if_due(gateway: &HttpContext) {
    let checked_at = gateway.vitals.onsets.lock().checked_at;
    if checked_at.is_none_or(|at| at.elapsed() > CHECK_INTERVAL_MAX) {
        check(gateway);
    }
}

/// Returns the gateway's health now.
pub fn check(gateway: &HttpContext) -> Health {
    let vitals = &gateway.vitals;
    let now_ms = gateway.clock.unix_ms();
    let known_s = gateway.clock.credential_ms() / 1000;
    let links = gateway.links.snapshot();
    vitals.losses.update(is_online(gateway));
    let free_bytes = vitals.data_dir.as_deref().and_then(|dir| files::free_bytes(dir).ok());
    let lanes = gateway.outbox.status();
    vitals.observe_deliveries(&lanes, &links);
    let mut problems = vitals.delivery_problems();
    problems.extend(fleet_problems(gateway, &links));
    for lane in lanes.into_iter().chain(gateway.outbox.raw().map(|raw| raw.status())) {
        problems.extend(lane_problems(vitals, &lane, &links.get(&lane.lane).cloned().unwrap_or_default(), now_ms));
    }
    problems.extend(clock_problem(&gateway.clock).or_else(|| disputed_clock_problem(&gateway.clock)));
    problems.extend(disk_problems(gateway, free_bytes));
    problems.extend(listener_problems(&vitals.listener_faults));
    problems.extend(device_problems(gateway));
    problems.extend(vitals.losses.problems());
    let models = vitals.inference.as_ref().map(Inference::models).unwrap_or_default();
    problems.extend(gateway.alerts.iter().flat_map(|alerts| alerts.problems(&models)));
    problems.extend(gateway.summaries.iter().flat_map(Summaries::problems));
    problems.extend(vitals.data_dir.as_deref().and_then(quarantine_problem));
    let certificates = certificates(gateway);
    for (file, expires_s) in &certificates {
        problems.extend(
            match expires_s - known_s {
                ..0 => Some(Problem::error(ProblemCode::CertificateExpiry, "A certificate has expired", file)),
                left @ ..EXPIRY_WARNING_S => Some(Problem::warning(
                    ProblemCode::CertificateExpiry,
                    format!("A certificate expires in {}", count(left as u64 / 86_400, "day")),
                    file,
                )),
                _ => None,
            }
            .map(|problem| problem.about(file)),
        );
    }
    problems.extend(token_problem(gateway, known_s));
    problems.extend(
        vitals
            .fallback
            .iter()
            .map(|why| Problem::warning(ProblemCode::UpgradeFallback, "An earlier release runs", why)),
    );
    problems.extend(commands_problem(gateway));
    problems.extend(overridden_problem(gateway));
    problems.sort_by_key(|problem| problem.severity);
    vitals.add_durations(&mut problems);
    Health {
        problems,
        free_bytes,
        // A start and its downloads say little about a day.
        flash_bytes_per_day: Some(gateway.outbox.wear())
            .filter(|wear| wear.seconds >= HOUR.as_secs())
            .and_then(|wear| wear.written_bytes_per_day),
        link_bytes: gateway.links.traffic(None).wire_bytes,
        certificate_expiry_s: certificates.iter().map(|(_, expires_s)| *expires_s).min(),
        restarts: vitals.restarts,
        is_open: gateway.authenticator.status().mode == "open",
        raw: gateway.summaries.as_ref().and_then(Summaries::status),
        // The config agent adds the rest.
        ..Health::default()
    }
}

/// Returns whether the center can see the gateway's problems, or the gateway has no center to wait for.
fn is_online(gateway: &HttpContext) -> bool {
    let state = gateway.downlink.snapshot().link.state;
    state == LinkState::Up || (state == LinkState::Off && gateway.links.membership().is_none())
}

fn token_problem(gateway: &HttpContext, known_s: i64) -> Option<Problem> {
    let end_s = gateway.vitals.credentials.token_s.get();
    // A joined gateway renews its own token.
    let ends_soon = gateway.links.membership().is_none() && end_s > 0 && end_s - known_s < EXPIRY_WARNING_S;
    if !ends_soon || gateway.vitals.unchanged_for("token".into(), end_s as u64) <= DAY {
        return None;
    }
    let remedy = "write a new one to uplink.token_file";
    Some(Problem::warning(ProblemCode::TokenExpiry, "The broker token expires soon", remedy))
}

/// Returns a problem if a variable that was set after a push overrides one of its keys.
fn overridden_problem(gateway: &HttpContext) -> Option<Problem> {
    let keys = gateway.downlink.snapshot().overridden;
    if keys.is_empty() {
        return None;
    }
    Some(Problem::warning(ProblemCode::KeyOverridden, "A pushed key has no effect", keys.join(". ")))
}

/// Returns a problem if the control link works, except for the commands. After a connect, they may take a moment.
fn commands_problem(gateway: &HttpContext) -> Option<Problem> {
    let control = gateway.downlink.snapshot().link;
    let warning = control.warning.filter(|_| control.state == LinkState::Up);
    let lasted = gateway.vitals.unchanged_for("commands".into(), warning.is_some().into());
    let cause = warning.filter(|_| lasted > COMMANDS_DOWN_MAX)?;
    Some(Problem::warning(ProblemCode::CommandsDown, "Commands from the server do not arrive", cause))
}

fn clock_problem(clock: &Clock) -> Option<Problem> {
    const REMEDY: &str = "run \"sudo timedatectl set-ntp true\" on the gateway, or give it a real-time clock";
    let (summary, amount) = match clock.fault()? {
        ClockFault::Unset => {
            let behind = describe_offset(clock.unix_ms() - clock.expiry_ms());
            ("The clock is not set", format!("{behind} the last known time"))
        }
        ClockFault::Offset { ahead_ms } => {
            ("The clock is wrong", format!("{} the time of a synchronized clock", describe_offset(ahead_ms)))
        }
        ClockFault::Stale { behind_ms } => {
            ("The clock is wrong", format!("{} the time that the gateway last saved", describe_offset(-behind_ms)))
        }
    };
    Some(Problem::warning(ProblemCode::ClockWrong, summary, format!("it is {amount}; {REMEDY}")))
}

/// Returns a problem if the gateway and its server disagree, and no synchronized clock decides between them.
fn disputed_clock_problem(clock: &Clock) -> Option<Problem> {
    let ahead_ms = clock.ahead_of_server_ms()?;
    if ahead_ms.unsigned_abs() <= DRIFT_MS_MAX || clock.trusted_ms().is_some() {
        return None;
    }
    let detail = format!(
        "the gateway's clock is {} the server's, and either may be the wrong one; run a time service on the server",
        describe_offset(ahead_ms)
    );
    Some(Problem::warning(ProblemCode::ClockWrong, "The clocks of gateway and server differ", detail))
}

fn fleet_problems(gateway: &HttpContext, links: &BTreeMap<String, LinkStatus>) -> Vec<Problem> {
    let mut found = Vec::new();
    match gateway.links.membership() {
        Some(member) => {
            if member.is_clone {
                let detail = "its disk was copied from another gateway; name it with \"tidegate gateways approve\", or \
                              set gateway.hardware_id if the machine's ID changes at each boot";
                found.push(Problem::warning(ProblemCode::Clone, "This machine is a clone", detail));
            }
            found.extend(match (member.state, member.problem) {
                ("joined", why) => {
                    why.map(|why| Problem::warning(ProblemCode::NotRenewed, "The credentials were not renewed", why))
                }
                (_, why) => {
                    let detail = format!("events are kept on disk: {}", why.unwrap_or_else(|| "joining".to_owned()));
                    Some(Problem::error(ProblemCode::NotJoined, "The gateway is not part of a fleet", detail))
                }
            });
        }
        None if links.values().any(|link| link.state == LinkState::Off) => {
            let detail = "events are kept on disk and are not delivered; run \"tidegate join\", or set uplink.pulsar";
            found.push(Problem::warning(ProblemCode::NoUplink, "No uplink is configured", detail));
        }
        None => {}
    }
    let copy = links.values().find_map(|link| link.duplicate_identity.as_ref());
    found.extend(
        copy.map(|why| Problem::error(ProblemCode::DuplicateIdentity, "Another gateway uses the same identity", why)),
    );
    found
}

fn lane_problems(vitals: &Vitals, lane: &LaneStatus, link: &LinkStatus, now_ms: i64) -> Vec<Problem> {
    let name = &lane.lane;
    let mut found = Vec::new();
    let about = |what: &str| format!("Lane {name} {what}");
    if let Some(why) = refusal(lane) {
        let summary = about("is rejecting events");
        found.push(if is_for_devices(lane) {
            let detail = format!("devices get 503 responses, and must keep their events: {why}");
            Problem::new(Severity::Critical, ProblemCode::EventsRefused, summary, detail)
        } else {
            Problem::error(ProblemCode::EventsRefused, summary, why)
        });
    }
    if vitals.has_grown(format!("lost {name}"), lost_events(lane), DAY) {
        let lost: Vec<_> =
            lane.lost.iter().map(|(why, events)| format!("{} {}", count(*events, "event"), why.code())).collect();
        let detail = format!("{}; \"tidegate audit\" shows which", lost.join(", "));
        found.push(Problem::error(ProblemCode::EventsLost, about("has lost events"), detail));
    }
    if let Some(age_ms) = lane.oldest_ms.map(|at| now_ms - at).filter(|age| *age > BACKLOG_AGE_MS_MAX) {
        let detail = format!("{} wait, the oldest for {} h", count(lane.backlog_events, "event"), age_ms / 3_600_000);
        found.push(Problem::warning(ProblemCode::BacklogOld, about("has an old backlog"), detail));
    }
    found.extend(link.paused_by.iter().map(|why| Problem::warning(ProblemCode::LanePaused, about("is paused"), why)));
    found.extend(
        link.warning.iter().map(|why| Problem::warning(ProblemCode::LaneWarning, about("needs attention"), why)),
    );
    if lane.dead_letters > 0 {
        let detail = format!(
            "the broker rejected {}; \"tidegate outbox dead-letters list\" says why",
            count(lane.dead_letters, "event")
        );
        found.push(Problem::warning(ProblemCode::DeadLetters, about("has dead letters"), detail));
    }
    found.into_iter().map(|problem| problem.about(name)).collect()
}

/// Returns why `lane` refuses every sender, or one that is within its share.
fn refusal(lane: &LaneStatus) -> Option<&String> {
    lane.refusing.as_ref().or(lane.refused_sender.as_ref().filter(|_| is_for_devices(lane)))
}

/// Returns whether devices depend on `lane`. Heartbeats stand in for episodes, and ordinary lanes for the raw one.
fn is_for_devices(lane: &LaneStatus) -> bool {
    lane.lane != EPISODES_LANE && lane.lane != RAW_LANE
}

pub(super) fn is_disk_hanging() -> bool {
    watchdog::oldest().is_some_and(|(_, age)| age > DISK_WAIT_MAX)
}

fn lost_events(lane: &LaneStatus) -> u64 {
    lane.lost.iter().map(|(_, events)| events).sum()
}

fn listener_problems(faults: &ListenerFaults) -> Vec<Problem> {
    let mut found = Vec::new();
    for (listener, error) in faults.snapshot() {
        let summary = format!("Devices cannot connect to {}", listener.address);
        found.push(
            Problem::error(ProblemCode::ListenerDown, summary, error.to_string()).about(listener.address.to_string()),
        );
    }
    found
}

fn disk_problems(gateway: &HttpContext, free_bytes: Option<u64>) -> Vec<Problem> {
    let failing = |(what, why)| {
        Problem::error(
            ProblemCode::JournalFailing,
            "Some data is not being stored",
            format!("the journal of {what} is failing: {why}"),
        )
        .about(what)
    };
    let mut found: Vec<_> = admin::failing_journals(gateway).map(failing).collect();
    if gateway.vitals.is_volatile {
        found.push(Problem::warning(
            ProblemCode::DataInMemory,
            "The data directory does not survive a reboot",
            "it is in memory, so each boot loses the waiting events and the gateway's key; set gateway.data_dir to a \
             directory on a writable disk",
        ));
    }
    if is_disk_hanging() {
        found.push(Problem::new(
            Severity::Critical,
            ProblemCode::DiskHangs,
            "The disk does not respond",
            "events are not acknowledged; check the card with dmesg, because a restart does not help",
        ));
    }
    if gateway.vitals.has_grown("slow commits".into(), gateway.outbox.slow_commits() / 10, HOUR) {
        found.push(Problem::warning(
            ProblemCode::DiskSlow,
            "The disk is slow",
            "commits take over a second; the card may be worn",
        ));
    }
    let room = gateway.outbox.room();
    if let Some(free) = free_bytes.filter(|_| room.is_disk_nearly_full) {
        found.push(Problem::warning(
            ProblemCode::DiskFull,
            "The disk is nearly full",
            format!("{} MiB are free", free >> 20),
        ));
    } else if let Some(free) = room.last_inodes {
        let detail = format!("{free} are free; {INODES_REMEDY}");
        found.push(Problem::warning(ProblemCode::DiskFull, "The disk is running out of inodes", detail));
    } else if room.is_nearly_full() {
        let detail = format!(
            "{:.0}% is left for new events; the limit is outbox.max_bytes, a lane's max_bytes or the disk",
            room.ratio * 100.0
        );
        found.push(Problem::warning(ProblemCode::DiskFull, "The outbox is nearly full", detail));
    }
    found
}

/// Ends after a day, because nobody may be there to delete the files. `tidegate doctor` still lists them.
fn quarantine_problem(data_dir: &Path) -> Option<Problem> {
    let files = quarantine::recent(data_dir, DAY);
    let first = files.first()?.display();
    let summary = format!("The gateway runs without {} that it could not read", count(files.len() as u64, "file"));
    Some(Problem::warning(
        ProblemCode::FileQuarantined,
        summary,
        format!("the first is kept as {first}; check the disk"),
    ))
}

fn device_problems(gateway: &HttpContext) -> Vec<Problem> {
    let vitals = &gateway.vitals;
    let mut found = Vec::new();
    let bridges = gateway.bridges.snapshot();
    let modbus = gateway.modbus.as_ref().map(ModbusDevices::statuses).unwrap_or_default();
    vitals.silences.update(&bridges, &modbus);
    for (name, bridge) in &bridges {
        found.extend(bridge_problems(name, bridge, &vitals.silences));
    }
    found.extend(gateway.upstream.hub_problems());
    found.extend(modbus_problem(&modbus, &vitals.silences));
    for (model, error) in vitals.inference.iter().flat_map(Inference::problems) {
        found.push(
            Problem::warning(ProblemCode::ModelNotScoring, format!("Model {model} is not scoring"), error.to_string())
                .about(model.to_string()),
        );
    }
    let identity = gateway.authenticator.status();
    let tls = gateway.tls.as_ref().and_then(|tls| tls.status().error);
    for (key, error) in [
        ("identity.devices_file", identity.devices_file_error),
        ("identity.jwt_key_file", identity.jwt_key_file_error),
        ("tls", tls),
    ] {
        let problem =
            |why| Problem::warning(ProblemCode::FileNotApplied, "A changed file was not applied", why).about(key);
        found.extend(error.map(problem));
    }
    let denials = gateway.authenticator.denials();
    if vitals.has_grown("denials".into(), denials.values().sum::<u64>() / 100, HOUR) {
        let reasons: Vec<_> = denials.iter().map(|(reason, n)| format!("{n} x {reason}")).collect();
        found.push(Problem::warning(ProblemCode::ClientsDenied, "Clients are being denied", reasons.join(", ")));
    }
    found
}

fn bridge_problems(name: &str, bridge: &BridgeStatus, silences: &Silences) -> Vec<Problem> {
    let mut found = Vec::new();
    if let Some(why) = bridge.last_error.as_ref().filter(|_| !bridge.connected) {
        found.push(Problem::error(ProblemCode::BridgeDown, format!("Bridge {name} is not connected"), why));
    }
    if let Some(why) = bridge.waiting.as_ref().or(bridge.warning.as_ref()) {
        found.push(Problem::warning(ProblemCode::BridgeWarning, format!("Bridge {name} needs attention"), why));
    }
    if found.is_empty()
        && let Some(subscription) = silences.unheard_subscription(name, bridge)
    {
        let detail = format!("it subscribes to {subscription}; check these topics, and that its user may read them");
        found.push(Problem::warning(
            ProblemCode::BridgeSilent,
            format!("Bridge {name} has had no message yet"),
            detail,
        ));
    }
    found.into_iter().map(|problem| problem.about(name)).collect()
}

fn modbus_problem(devices: &BTreeMap<String, ModbusStatus>, silences: &Silences) -> Option<Problem> {
    let mut failures = Vec::new();
    for (name, device) in devices {
        let Some(problem) = &device.problem else { continue };
        if !device.is_asleep {
            failures.push(format!("{name}: {problem}"));
        } else if silences.has_overslept(name, device) {
            failures.push(format!("{name} has slept for over {} hours: {problem}", SLEEP_MAX.as_secs() / 3600));
        }
    }
    let summary = format!("Values of {} are missing", count(failures.len() as u64, "Modbus device"));
    Some(Problem::warning(ProblemCode::ModbusIncomplete, summary, failures.first()?))
}

/// Returns the file of each certificate that the gateway shows, and its expiry in Unix seconds.
fn certificates(gateway: &HttpContext) -> Vec<(String, i64)> {
    let mut found = Vec::new();
    for certificate in gateway.tls.iter().flat_map(|tls| tls.status().certificates) {
        found.push((certificate.file.display().to_string(), certificate.expires_unix_s));
    }
    for expiry in gateway.vitals.credentials.certificates.iter().flat_map(|expiries| expiries.borrow().clone()) {
        let client = (expiry.file.display().to_string(), expiry.not_after_s);
        if !found.contains(&client) {
            found.push(client);
        }
    }
    found
}

fn count(n: u64, what: &str) -> String {
    format!("{n} {what}{}", if n == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn count_of_starts_keeps_its_format() {
        Sample::named("starts.json").check_state_file::<u64>(STARTS_FORMAT, Unknown::Ignored);
    }
}
