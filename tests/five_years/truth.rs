//! The facts that the test knows because it has caused them. Nothing here comes from Tidegate's code or its answers,
//! except for which readings were acknowledged.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use super::schedule::{Artifact, GatewayStep, ServerStep, Step};

pub const MINUTE_MS: i64 = 60_000;
pub const HOUR_MS: i64 = 60 * MINUTE_MS;
pub const DAY_MS: i64 = 24 * HOUR_MS;
/// The length of the windows in which gateways sum up their pumps.
pub const WINDOW_MS: i64 = 15 * MINUTE_MS;
/// A gateway keeps delivered events for a week. A day less leaves room for the time that a check takes.
const KEPT_MS: i64 = 6 * DAY_MS;
/// A server that was off warns of a jump of its clock for a week of running time. This is a day more.
const CLOCK_WARNING: Duration = Duration::from_secs(8 * 86_400);
/// A time that a gateway has corrected is this close to the true one.
const CORRECTION_ERROR_MS_MAX: i64 = 2000;
const FIRST_GATEWAYS: usize = 3;

/// The condition of all machines. It follows from the steps alone.
pub struct Plant {
    pub server: ServerState,
    /// The running time for which the server may still warn of a jump of its clock.
    pub clock_warning_left: Duration,
    pub gateways: Vec<GatewayState>,
    /// The number of good documents so far.
    pub documents: u64,
    /// The number of good and bad releases so far.
    pub releases: u64,
    /// The number of the last good one.
    pub good_release: Option<u64>,
    /// The number of the model's versions so far. Each has its number as its content.
    pub models: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockState {
    Synchronized,
    /// The clock is wrong, and the gateway may not have heard the true time since it has booted.
    Uncorrected,
    /// The clock is wrong, but the server could tell the gateway by how much.
    Corrected,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerState {
    Healthy,
    Off,
    DiskFull,
}

#[derive(Clone, Copy, Debug)]
pub struct GatewayState {
    pub is_member: bool,
    pub is_on: bool,
    pub has_link: bool,
    pub is_disk_full: bool,
    pub is_freezer_warm: bool,
    pub clock: ClockState,
    /// Whether it has been away ever since the server was restored.
    pub has_missed_restore: bool,
}

pub struct Truth {
    pub plant: Plant,
    pub start_ms: i64,
    /// The acknowledged readings, in their order. The index is also the event's ID.
    pub readings: Vec<Reading>,
    /// The readings that a gateway with a full disk has refused. Its rules judge them, but a restart forgets that.
    pub refused: Vec<Reading>,
    pub refused_messages: RefusedMessages,
    /// The times in which a machine was off or without its link.
    pub absences: Periods,
    pub full_disks: Periods,
    pub last_rollout: Option<Rollout>,
    /// The machine from which each clone has its card.
    originals: BTreeMap<usize, usize>,
}

/// The numbers of MQTT 3.1.1 messages that each gateway has acknowledged and refused.
#[derive(Clone, Copy, Debug, Default)]
pub struct RefusedMessages {
    pub held: u64,
    pub dropped: u64,
}

#[derive(Clone, Debug)]
pub struct Reading {
    pub machine: usize,
    /// The machine whose name it was sent under. That is another one only for a clone that has no name yet.
    pub gateway: usize,
    pub device: Device,
    pub value: i64,
    pub time_ms: i64,
    /// Whether the device has sent `time_ms`. Otherwise the reading has its time from a gateway with a wrong clock.
    pub has_own_time: bool,
    pub acknowledged_ms: i64,
    /// The number of notifications that had arrived before it was sent.
    pub notifications_before: usize,
    /// Whether an earlier check has required it. It must then stay, whatever happens to its gateway.
    pub is_settled: bool,
    /// Whether a restore has taken it from the server while its gateway was away.
    pub is_forgotten: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Device {
    /// Its readings are delivered as they are, and raise an alert above zero.
    Freezer,
    /// Its readings are summed up.
    Pump,
}

pub struct Rollout {
    pub id: String,
    pub is_good: bool,
}

/// Spans of true time, each with its machine. One that still lasts ends at `i64::MAX`.
#[derive(Default)]
pub struct Periods(Vec<(usize, Range<i64>)>);

pub fn name_of(machine: usize) -> String {
    format!("gw-{machine}")
}

pub fn version_of(release: u64) -> String {
    format!("9.0.{release}")
}

/// Returns `http.max_batch` of a good document. Before the first, the local configuration has that of number 0.
pub fn max_batch_of(document: u64) -> u64 {
    100 + document
}

impl Plant {
    pub fn new() -> Self {
        let gateways = vec![GatewayState::HEALTHY; FIRST_GATEWAYS];
        Self {
            server: ServerState::Healthy,
            clock_warning_left: Duration::ZERO,
            gateways,
            documents: 0,
            releases: 0,
            good_release: None,
            models: 0,
        }
    }

    pub fn members(&self) -> impl Iterator<Item = usize> {
        (0..self.gateways.len()).filter(|index| self.gateways[*index].is_member)
    }

    /// Returns whether nothing keeps the events of this machine from being stored.
    pub fn delivers(&self, machine: usize) -> bool {
        let gateway = &self.gateways[machine];
        self.server == ServerState::Healthy && !gateway.is_away() && !gateway.is_disk_full
    }

    pub fn apply(&mut self, step: Step) {
        match step {
            Step::Wait(_) if self.server == ServerState::Off => self.clock_warning_left = CLOCK_WARNING,
            Step::Wait(time) => self.clock_warning_left = self.clock_warning_left.saturating_sub(time),
            Step::Server(ServerStep::Kill | ServerStep::Rotate(_)) => {}
            Step::Server(ServerStep::SwitchOff) => self.server = ServerState::Off,
            Step::Server(ServerStep::FillDisk) => self.server = ServerState::DiskFull,
            Step::Server(ServerStep::SwitchOn | ServerStep::FreeDisk) => self.server = ServerState::Healthy,
            Step::Server(ServerStep::Push) => self.documents += 1,
            Step::Server(ServerStep::RestoreDuring(Artifact::Model)) => self.models += 1,
            Step::Server(ServerStep::Upgrade | ServerStep::RestoreDuring(Artifact::Release)) => {
                self.releases += 1;
                self.good_release = Some(self.releases);
            }
            Step::Gateway(machine, step) => self.apply_to_gateway(machine, step),
        }
        let is_restore =
            matches!(step, Step::Server(ServerStep::RestoreDuring(_)) | Step::Gateway(_, GatewayStep::MissRestore));
        for machine in 0..self.gateways.len() {
            let delivers = self.delivers(machine);
            let gateway = &mut self.gateways[machine];
            if gateway.is_away() {
                gateway.has_missed_restore |= is_restore;
            } else if self.server != ServerState::Off {
                gateway.has_missed_restore = false;
            }
            if delivers && gateway.has_wrong_clock() {
                gateway.clock = ClockState::Corrected;
            }
        }
    }

    fn apply_to_gateway(&mut self, machine: usize, step: GatewayStep) {
        let gateway = &mut self.gateways[machine];
        match step {
            GatewayStep::Kill | GatewayStep::PushBadDocument => {}
            GatewayStep::Boot(_) => gateway.clock = ClockState::Uncorrected,
            GatewayStep::BootOffline(_) => {
                gateway.clock = ClockState::Uncorrected;
                gateway.has_link = false;
                gateway.is_freezer_warm = true;
            }
            GatewayStep::SynchronizeClock => gateway.clock = ClockState::Synchronized,
            GatewayStep::WarmFreezer => gateway.is_freezer_warm = true,
            GatewayStep::CoolFreezer => gateway.is_freezer_warm = false,
            GatewayStep::CutLink | GatewayStep::SilenceLink | GatewayStep::MissRestore => gateway.has_link = false,
            GatewayStep::RepairLink => gateway.has_link = true,
            GatewayStep::SwitchOff => gateway.is_on = false,
            GatewayStep::SwitchOn => {
                gateway.is_on = true;
                if gateway.has_wrong_clock() {
                    gateway.clock = ClockState::Uncorrected;
                }
            }
            GatewayStep::FillDisk => gateway.is_disk_full = true,
            GatewayStep::FreeDisk => gateway.is_disk_full = false,
            GatewayStep::RollOutBadRelease => self.releases += 1,
            GatewayStep::Clone => self.gateways.push(GatewayState::HEALTHY),
            GatewayStep::Remove => {
                gateway.is_member = false;
                gateway.is_on = false;
            }
        }
    }
}

impl GatewayState {
    const HEALTHY: Self = Self {
        is_member: true,
        is_on: true,
        has_link: true,
        is_disk_full: false,
        is_freezer_warm: false,
        clock: ClockState::Synchronized,
        has_missed_restore: false,
    };

    pub fn has_wrong_clock(&self) -> bool {
        self.clock != ClockState::Synchronized
    }

    pub fn is_away(&self) -> bool {
        !self.is_on || !self.has_link
    }
}

impl Truth {
    pub fn new(start_ms: i64) -> Self {
        Self {
            plant: Plant::new(),
            start_ms,
            readings: Vec::new(),
            refused: Vec::new(),
            refused_messages: RefusedMessages::default(),
            absences: Periods::default(),
            full_disks: Periods::default(),
            last_rollout: None,
            originals: BTreeMap::new(),
        }
    }

    /// Notes a step whose action has lasted `during_ms`. Its faults begin with the end of that, and end with the start.
    pub fn apply(&mut self, step: Step, during_ms: &Range<i64>) {
        if let Step::Gateway(original, GatewayStep::Clone) = step {
            self.originals.insert(self.plant.gateways.len(), original);
        }
        self.plant.apply(step);
        for (machine, gateway) in self.plant.gateways.iter().enumerate() {
            self.absences.update(machine, gateway.is_away(), during_ms);
            self.full_disks.update(machine, gateway.is_disk_full, during_ms);
        }
    }

    /// Returns whether `reading` must reach the server in a check that has begun at `begun_ms`.
    pub fn is_due(&self, reading: &Reading, begun_ms: i64) -> bool {
        let is_window_open = reading.device == Device::Pump && begun_ms < reading.window_ms().end;
        let may_be_gone = reading.is_forgotten && begun_ms - reading.time_ms > KEPT_MS;
        reading.is_settled || (self.plant.delivers(reading.machine) && !is_window_open && !may_be_gone)
    }

    /// Notes that the check that began at `begun_ms` has passed.
    pub fn settle(&mut self, begun_ms: i64) {
        for index in 0..self.readings.len() {
            self.readings[index].is_settled = self.is_due(&self.readings[index], begun_ms);
        }
    }

    /// Returns how many raw events may have expired on a machine's card: those that it had while it was full.
    pub fn expired_max(&self, machine: usize) -> u64 {
        let lineage: Vec<usize> =
            std::iter::successors(Some(machine), |clone| self.originals.get(clone).copied()).collect();
        let full_disks = self.full_disks.0.iter().filter(|(of, _)| lineage.contains(of));
        let Some(freed_ms) = full_disks.map(|(_, span)| span.end).max() else { return 0 };
        let raw = lineage.iter().flat_map(|machine| self.readings_of(*machine, Device::Pump));
        raw.filter(|reading| reading.time_ms <= freed_ms).count() as u64
    }

    pub fn refused_of(&self, gateway: usize, device: Device) -> impl Iterator<Item = &Reading> {
        self.refused.iter().filter(move |reading| reading.gateway == gateway && reading.device == device)
    }

    pub fn readings_of(&self, gateway: usize, device: Device) -> impl Iterator<Item = &Reading> {
        self.readings.iter().filter(move |reading| reading.gateway == gateway && reading.device == device)
    }
}

impl Reading {
    pub fn is_warm(&self) -> bool {
        self.device == Device::Freezer && self.value > 0
    }

    /// Returns how far the time that Tidegate shows may be from `time_ms`.
    pub fn error_ms_max(&self) -> i64 {
        if self.has_own_time { 0 } else { self.acknowledged_ms - self.time_ms + CORRECTION_ERROR_MS_MAX }
    }

    pub fn is_at(&self, time_ms: i64) -> bool {
        (time_ms - self.time_ms).abs() <= self.error_ms_max()
    }

    pub fn window_ms(&self) -> Range<i64> {
        let start_ms = self.time_ms - self.time_ms % WINDOW_MS;
        start_ms..start_ms + WINDOW_MS
    }
}

impl Device {
    pub fn name(self) -> &'static str {
        match self {
            Self::Freezer => "freezer",
            Self::Pump => "pump",
        }
    }
}

impl Periods {
    /// Returns for how long a period of `machine` has lasted at `time_ms`, or `None` outside of them.
    pub fn lasted_ms(&self, machine: usize, time_ms: i64) -> Option<i64> {
        let (_, span) = self.0.iter().find(|(of, span)| *of == machine && span.contains(&time_ms))?;
        Some(time_ms - span.start)
    }

    fn update(&mut self, machine: usize, holds: bool, during_ms: &Range<i64>) {
        let lasting = self.0.iter_mut().find(|(of, span)| *of == machine && span.end == i64::MAX);
        match lasting {
            None if holds => self.0.push((machine, during_ms.end..i64::MAX)),
            Some((_, span)) if !holds => span.end = during_ms.start,
            _ => {}
        }
    }
}
