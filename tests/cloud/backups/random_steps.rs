//! Takes random steps with real processes: posts, cut links, kills, and copies, restores and clones of every directory.
//!
//! A model follows which events each directory is certain to hold. At the end, the [oracle](super::oracle) requires
//! these to be stored, and an explanation for all others.
//!
//! Each run prints its seed. A seed repeats the steps, but not their timing.

use std::path::PathBuf;

use super::oracle::{Events, Expectation, Fates, judge};
use super::site::{AuditedSite, waiting_in};
use super::{require, wait_until};
use crate::support::random::Random;
use crate::support::{seeds, size};

const STEPS: usize = 20;
const GATEWAYS_MAX: usize = 3;

#[test]
fn real_processes_lose_no_event_silently_under_random_clones_and_restores() {
    for seed in seeds(size(2, 60)) {
        println!("the steps of seed {seed}:");
        let mut world = World::start(Random::seeded(seed));
        for _ in 0..STEPS {
            let step = world.choose();
            println!("  {step:?}");
            world.take(step);
        }
        println!("seed {seed}: {:?}", world.heal_and_judge());
    }
}

/// `gateway` is the index of a machine, and `copy` that of a saved copy.
#[derive(Clone, Copy, Debug)]
enum Step {
    Post {
        gateway: usize,
        events: usize,
    },
    /// Waits until the events of all connected gateways are stored.
    Deliver,
    CutLink {
        gateway: usize,
    },
    OpenLink {
        gateway: usize,
    },
    KillGateway {
        gateway: usize,
    },
    KillBroker,
    KillCloud,
    CopyGateway {
        gateway: usize,
        is_stopped: bool,
    },
    RestoreGateway {
        gateway: usize,
        copy: usize,
        keeps_other_files: bool,
    },
    CloneGateway {
        copy: usize,
        is_renamed: bool,
    },
    CopyServer,
    /// With `is_clone`, the replaced directories are saved, so that a later step can return to them.
    RestoreServer {
        copy: usize,
        parts: Parts,
        is_clone: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Parts {
    Broker,
    Sink,
    Both,
}

/// The model of a gateway's directory.
#[derive(Clone, Default)]
struct Disk {
    /// Events that this directory or its ancestors accepted.
    accepted: Events,
    /// Events that are certain to wait here or to be in the current broker.
    safe: Events,
}

#[derive(Default)]
struct Machine {
    disk: Disk,
    is_cut: bool,
}

struct GatewayCopy {
    dir: PathBuf,
    gateway: String,
    disk: Disk,
    waiting: Events,
}

/// Copies of the two directories, each with the events that it is certain to hold.
struct ServerCopy {
    broker: (PathBuf, Events),
    sink: (PathBuf, Events),
}

struct World {
    site: AuditedSite,
    random: Random,
    machines: Vec<Machine>,
    in_broker: Events,
    in_sink: Events,
    gateway_copies: Vec<GatewayCopy>,
    server_copies: Vec<ServerCopy>,
}

impl World {
    fn start(random: Random) -> Self {
        let mut site = AuditedSite::start();
        site.add_machine("press", None);
        let (in_broker, in_sink, machines) = (Events::new(), Events::new(), vec![Machine::default()]);
        Self { site, random, machines, in_broker, in_sink, gateway_copies: Vec::new(), server_copies: Vec::new() }
    }

    fn choose(&mut self) -> Step {
        let mut below = |bound: usize| usize::try_from(self.random.below(bound as u64)).unwrap();
        let (gateway, flag) = (below(self.machines.len()), below(3) == 0);
        let (gateway_copies, server_copies) = (self.gateway_copies.len(), self.server_copies.len());
        match below(32) {
            0..10 => Step::Post { gateway, events: 1 + below(12) },
            10..14 => Step::Deliver,
            14..17 if self.machines[gateway].is_cut => Step::OpenLink { gateway },
            14..17 => Step::CutLink { gateway },
            17 => Step::KillGateway { gateway },
            18 if flag => Step::KillBroker,
            18 => Step::KillCloud,
            19..22 if gateway_copies > 0 => {
                Step::RestoreGateway { gateway, copy: below(gateway_copies), keeps_other_files: flag }
            }
            22..25 if gateway_copies > 0 && self.machines.len() < GATEWAYS_MAX => {
                Step::CloneGateway { copy: below(gateway_copies), is_renamed: flag }
            }
            19..27 => Step::CopyGateway { gateway, is_stopped: flag },
            27..31 if server_copies > 0 => {
                let parts = [Parts::Broker, Parts::Sink, Parts::Both][below(3)];
                Step::RestoreServer { copy: below(server_copies), parts, is_clone: flag }
            }
            _ => Step::CopyServer,
        }
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Post { gateway, events } => {
                let (posted, disk) = (self.site.post(gateway, events), &mut self.machines[gateway].disk);
                println!("    events {posted:?}, from {:?}", self.site.acknowledged[posted.start]);
                disk.accepted.extend(posted.clone());
                disk.safe.extend(posted);
            }
            Step::Deliver => self.deliver(),
            Step::CutLink { gateway } => {
                self.site.cut_link(gateway);
                self.machines[gateway].is_cut = true;
            }
            Step::OpenLink { gateway } => {
                self.site.open_link(gateway);
                self.machines[gateway].is_cut = false;
            }
            Step::KillGateway { gateway } => {
                self.site.gateways[gateway].process.kill9();
                self.site.gateways[gateway].start_again();
            }
            Step::KillBroker => {
                self.site.broker.kill9();
                self.site.broker.restart();
            }
            Step::KillCloud => {
                self.site.clouds[0].kill9();
                self.site.clouds[0].restart();
            }
            Step::CopyGateway { gateway, is_stopped } => self.copy_gateway(gateway, is_stopped),
            Step::RestoreGateway { gateway, copy, keeps_other_files } => {
                let (gateway_process, copy) = (&mut self.site.gateways[gateway], &self.gateway_copies[copy]);
                if keeps_other_files {
                    gateway_process.restore_over(&copy.dir);
                } else {
                    gateway_process.restore(&copy.dir);
                }
                self.machines[gateway].disk = copy.disk.clone();
            }
            Step::CloneGateway { copy, is_renamed } => {
                let copy = &self.gateway_copies[copy];
                let name = if is_renamed { format!("press-{}", self.machines.len()) } else { copy.gateway.clone() };
                self.site.add_machine(&name, Some(&copy.dir));
                self.machines.push(Machine { disk: copy.disk.clone(), is_cut: false });
            }
            Step::CopyServer => self.copy_server(),
            Step::RestoreServer { copy, parts, is_clone } => {
                if is_clone {
                    self.copy_server();
                }
                self.restore_server(copy, parts);
            }
        }
    }

    fn deliver(&mut self) {
        for (machine, gateway) in self.machines.iter().zip(&self.site.gateways).filter(|(machine, _)| !machine.is_cut) {
            wait_until(|| {
                let lane = gateway.lane();
                require(lane["backlog_events"] == 0, || format!("a gateway does not deliver: {lane}"))
            });
            self.in_broker.extend(&machine.disk.safe);
        }
        self.in_sink = wait_until(|| {
            let snapshot = self.site.snapshot()?;
            let absent: Vec<_> = self.in_broker.union(&self.in_sink).filter(|e| !snapshot.stored.contains(e)).collect();
            require(absent.is_empty(), || format!("events {absent:?} are not stored: {}", snapshot.audit))?;
            Ok(snapshot.stored)
        });
    }

    fn copy_gateway(&mut self, gateway: usize, is_stopped: bool) {
        if is_stopped {
            self.site.gateways[gateway].stop();
        }
        let dir = self.site.copy_gateway(gateway);
        if is_stopped {
            self.site.gateways[gateway].start_again();
        }
        let (name, waiting) = (self.site.gateways[gateway].name.clone(), waiting_in(&dir));
        let mut disk = self.machines[gateway].disk.clone();
        disk.safe.extend(&waiting);
        self.gateway_copies.push(GatewayCopy { dir, gateway: name, disk, waiting });
    }

    fn copy_server(&mut self) {
        let sink = (self.site.copy_sink(), self.in_sink.clone());
        let broker = (self.site.copy_broker(), self.in_broker.clone());
        self.server_copies.push(ServerCopy { broker, sink });
    }

    fn restore_server(&mut self, copy: usize, parts: Parts) {
        let ServerCopy { broker, sink } = &self.server_copies[copy];
        let broker = (parts != Parts::Sink).then_some(broker);
        let sink = (parts != Parts::Broker).then_some(sink);
        if let Some((_, events)) = sink {
            self.in_sink.clone_from(events);
        }
        if let Some((_, events)) = broker {
            self.in_broker.clone_from(events);
            // A gateway may have deleted what the broker had confirmed. Only events that still wait are safe.
            self.gateway_copies.iter_mut().for_each(|copy| copy.disk.safe.clone_from(&copy.waiting));
            self.site.broker.kill9();
            for (machine, gateway) in self.machines.iter_mut().zip(&self.site.gateways) {
                // A connected gateway may have receipts that it has not read yet.
                let confirmed =
                    if machine.is_cut { gateway.lane()["confirmed_seq"].as_u64().unwrap() } else { u64::MAX };
                machine.disk.safe.retain(|event| self.site.acknowledged[*event].seq > confirmed);
            }
        }
        self.site.restore_server(broker.map(|(dir, _)| dir.as_path()), sink.map(|(dir, _)| dir.as_path()));
    }

    /// Judges twice. The first time, the audit has only reports to go by. The second time, one more event of each
    /// gateway has arrived, and with it any duplicate that was ahead of it.
    fn heal_and_judge(&mut self) -> Fates {
        let gateways = 0..self.machines.len();
        gateways.clone().for_each(|gateway| self.take(Step::OpenLink { gateway }));
        self.judge();
        gateways.for_each(|gateway| self.take(Step::Post { gateway, events: 1 }));
        self.judge()
    }

    fn judge(&mut self) -> Fates {
        self.deliver();
        let acknowledged = &self.site.acknowledged;
        let mut expected = Expectation { stored: self.in_sink.clone(), ..Expectation::default() };
        for (machine, gateway) in self.machines.iter().zip(&self.site.gateways) {
            // A gateway's key speaks only for its own name.
            let of_gateway = machine.disk.accepted.iter().filter(|event| acknowledged[**event].gateway == gateway.name);
            expected.reported.extend(of_gateway);
        }
        self.gateway_copies.iter().for_each(|copy| expected.waiting.extend(&copy.waiting));
        self.site.reconnect_all();
        wait_until(|| judge(acknowledged, &expected, &self.site.snapshot()?))
    }
}
