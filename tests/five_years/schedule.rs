//! Draws the steps of five years from a seed.
//!
//! A *deck* has a card for each kind of step, and some for waits. It is shuffled, and the first card that can be played
//! comes next. A fault lasts until the card that repairs it, so faults overlap, and some last for months.

use std::fmt;
use std::time::Duration;

use super::truth::{ClockState, Plant, ServerState};
use crate::support::random::Random;

const FIVE_YEARS: Duration = Duration::from_secs(1826 * 86_400);
const WAITS_PER_DECK: usize = 8;
/// The longest wait is up to two to the power of this times as long as the shortest: hours beside years.
const WAIT_DOUBLINGS: u64 = 12;
const GATEWAYS_MIN: usize = 2;
const GATEWAYS_MAX: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Wait(Duration),
    Server(ServerStep),
    /// The number is the index of a machine.
    Gateway(usize, GatewayStep),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerStep {
    Kill,
    SwitchOff,
    SwitchOn,
    FillDisk,
    FreeDisk,
    /// Pushes a good document to the whole fleet.
    Push,
    /// Rolls a good release out to the whole fleet.
    Upgrade,
    /// Has the key's name in `tidegate keys rotate`.
    Rotate(&'static str),
    /// Restores the server from a backup that was made during a rollout, which the gateways have finished since.
    RestoreDuring(Artifact),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Artifact {
    Model,
    Release,
}

/// The time with which a machine boots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WrongClock {
    /// 1970, as without a battery.
    Unset,
    /// The time at which the power failed, which looks right.
    Stale,
    /// A time that the gateway has already seen pass.
    Behind,
    Ahead,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GatewayStep {
    WarmFreezer,
    CoolFreezer,
    /// Closes the connections.
    CutLink,
    /// Drops all packets, and closes nothing.
    SilenceLink,
    RepairLink,
    Kill,
    /// Boots without a time service. Its devices then send over MQTT, and leave the time to the gateway.
    Boot(WrongClock),
    /// Boots in the same way after the whole site has lost power. The link stays down, and the freezer is warm.
    BootOffline(WrongClock),
    SynchronizeClock,
    SwitchOff,
    /// A machine without a time service boots in 1970.
    SwitchOn,
    FillDisk,
    FreeDisk,
    PushBadDocument,
    RollOutBadRelease,
    /// Starts another machine with a copy of the card, and then gives it a name of its own.
    Clone,
    Remove,
    /// Restores the server from a backup that lacks the last events. This gateway has lost its link just before.
    MissRestore,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Card {
    Wait,
    Server(ServerStep),
    Gateway(GatewayStep),
}

const CHANGES: [Card; 21] = [
    Card::Server(ServerStep::Kill),
    Card::Server(ServerStep::SwitchOff),
    Card::Server(ServerStep::FillDisk),
    Card::Server(ServerStep::Push),
    Card::Server(ServerStep::Upgrade),
    Card::Server(ServerStep::Rotate("artifact")),
    Card::Server(ServerStep::Rotate("release")),
    Card::Server(ServerStep::Rotate("controller")),
    Card::Server(ServerStep::Rotate("ca")),
    Card::Server(ServerStep::Rotate("root")),
    Card::Gateway(GatewayStep::WarmFreezer),
    Card::Gateway(GatewayStep::CutLink),
    Card::Gateway(GatewayStep::SilenceLink),
    Card::Gateway(GatewayStep::Kill),
    Card::Gateway(GatewayStep::SwitchOff),
    Card::Gateway(GatewayStep::FillDisk),
    Card::Gateway(GatewayStep::PushBadDocument),
    Card::Gateway(GatewayStep::RollOutBadRelease),
    Card::Gateway(GatewayStep::Clone),
    Card::Gateway(GatewayStep::Remove),
    Card::Gateway(GatewayStep::MissRestore),
];

/// One card for each fault of [`CHANGES`] and [`draw_variants`], so every deck leaves a healthy fleet.
const REPAIRS: [Card; 12] = [
    Card::Server(ServerStep::SwitchOn),
    Card::Server(ServerStep::FreeDisk),
    Card::Gateway(GatewayStep::SynchronizeClock),
    Card::Gateway(GatewayStep::SynchronizeClock),
    Card::Gateway(GatewayStep::CoolFreezer),
    Card::Gateway(GatewayStep::CoolFreezer),
    Card::Gateway(GatewayStep::RepairLink),
    Card::Gateway(GatewayStep::RepairLink),
    Card::Gateway(GatewayStep::RepairLink),
    Card::Gateway(GatewayStep::RepairLink),
    Card::Gateway(GatewayStep::SwitchOn),
    Card::Gateway(GatewayStep::FreeDisk),
];

/// Returns the steps of `decks` decks, which are shuffled one by one. The last step is a wait.
pub fn draw(seed: u64, decks: u64) -> Vec<Step> {
    let mut random = Random::seeded(seed);
    let mut waits = draw_waits(&mut random, decks as usize * WAITS_PER_DECK + 1);
    let mut plant = Plant::new();
    let mut steps = Vec::new();
    for _ in 0..decks {
        let mut deck = [&CHANGES[..], &draw_variants(&mut random), &REPAIRS, &[Card::Wait; WAITS_PER_DECK]].concat();
        shuffle(&mut deck, &mut random);
        while !deck.is_empty() {
            let index = deck.iter().position(|card| can_play(*card, &plant)).expect("each fault has its repair");
            let step = match deck.remove(index) {
                Card::Wait => Step::Wait(waits.pop().unwrap()),
                Card::Server(step) => Step::Server(step),
                Card::Gateway(step) => Step::Gateway(choose(&targets(step, &plant), &mut random), step),
            };
            plant.apply(step);
            steps.push(step);
        }
    }
    steps.extend(waits.into_iter().map(Step::Wait));
    steps
}

/// Returns the changes of which a deck has only one variant.
fn draw_variants(random: &mut Random) -> [Card; 3] {
    let clocks = [WrongClock::Unset, WrongClock::Unset, WrongClock::Stale, WrongClock::Behind, WrongClock::Ahead];
    [
        Card::Gateway(GatewayStep::Boot(choose(&clocks, random))),
        Card::Gateway(GatewayStep::BootOffline(choose(&clocks, random))),
        Card::Server(ServerStep::RestoreDuring(choose(&[Artifact::Model, Artifact::Release], random))),
    ]
}

fn choose<T: Copy>(choices: &[T], random: &mut Random) -> T {
    choices[random.below(choices.len() as u64) as usize]
}

/// Divides the five years into `count` waits.
fn draw_waits(random: &mut Random, count: usize) -> Vec<Duration> {
    let weights: Vec<u32> = (0..count).map(|_| 1 << random.below(WAIT_DOUBLINGS + 1)).collect();
    let total: u32 = weights.iter().sum();
    weights.into_iter().map(|weight| FIVE_YEARS * weight / total).collect()
}

fn shuffle(deck: &mut [Card], random: &mut Random) {
    for index in 1..deck.len() {
        deck.swap(index, random.below(index as u64 + 1) as usize);
    }
}

fn can_play(card: Card, plant: &Plant) -> bool {
    match card {
        Card::Wait => true,
        Card::Gateway(step) => !targets(step, plant).is_empty(),
        Card::Server(ServerStep::Kill) => plant.server != ServerState::Off,
        Card::Server(ServerStep::SwitchOn) => plant.server == ServerState::Off,
        Card::Server(ServerStep::FreeDisk) => plant.server == ServerState::DiskFull,
        Card::Server(ServerStep::SwitchOff | ServerStep::FillDisk | ServerStep::Rotate(_)) => {
            plant.server == ServerState::Healthy
        }
        // A gateway with a full disk may refuse a change, and the oracle could not tell what it should run.
        Card::Server(ServerStep::Push | ServerStep::Upgrade | ServerStep::RestoreDuring(_)) => {
            let has_room = plant.members().all(|index| !plant.gateways[index].is_disk_full);
            has_room && plant.members().any(|index| plant.delivers(index))
        }
    }
}

/// Returns the machines to which `step` can happen.
fn targets(step: GatewayStep, plant: &Plant) -> Vec<usize> {
    let members = plant.members().count();
    let is_target = |index: &usize| {
        let gateway = &plant.gateways[*index];
        let delivers = plant.delivers(*index);
        let can_boot = gateway.is_on && !gateway.has_wrong_clock();
        let needs_no_repair = delivers && !gateway.is_freezer_warm && !gateway.has_wrong_clock();
        match step {
            GatewayStep::WarmFreezer => !gateway.is_freezer_warm,
            GatewayStep::CoolFreezer => gateway.is_freezer_warm,
            GatewayStep::CutLink | GatewayStep::SilenceLink => gateway.has_link,
            GatewayStep::RepairLink => !gateway.has_link,
            GatewayStep::Kill => gateway.is_on,
            // Nobody could tell the times of this boot's readings afterward. `tests/clocks` covers that.
            GatewayStep::SwitchOff => gateway.is_on && gateway.clock != ClockState::Uncorrected,
            GatewayStep::Boot(_) => can_boot && delivers,
            GatewayStep::BootOffline(_) => can_boot && gateway.has_link && !gateway.is_freezer_warm,
            GatewayStep::SynchronizeClock => gateway.is_on && gateway.has_wrong_clock(),
            GatewayStep::SwitchOn => !gateway.is_on,
            GatewayStep::FreeDisk => gateway.is_disk_full,
            GatewayStep::FillDisk
            | GatewayStep::PushBadDocument
            | GatewayStep::RollOutBadRelease
            | GatewayStep::MissRestore => delivers,
            GatewayStep::Clone => needs_no_repair && members < GATEWAYS_MAX,
            GatewayStep::Remove => needs_no_repair && members > GATEWAYS_MIN,
        }
    };
    plant.members().filter(is_target).collect()
}

impl fmt::Display for Step {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Wait(time) => write!(out, "wait {:.1} days", time.as_secs_f64() / 86_400.0),
            Self::Server(step) => write!(out, "server {step:?}"),
            Self::Gateway(index, step) => write!(out, "gw-{index} {step:?}"),
        }
    }
}

#[test]
fn every_schedule_lasts_five_years_and_ends_with_a_healthy_fleet() {
    for seed in 1..=1000 {
        let mut plant = Plant::new();
        let mut waited = Duration::ZERO;
        for step in draw(seed, 1 + seed % 3) {
            plant.apply(step);
            if let Step::Wait(time) = step {
                waited += time;
            }
        }
        assert!(waited.abs_diff(FIVE_YEARS) < Duration::from_secs(1), "seed {seed}");
        assert!(plant.members().all(|index| plant.delivers(index)), "seed {seed}");
    }
}
