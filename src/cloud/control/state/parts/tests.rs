//! Runs the cloud's real state against a gateway through random histories.

use proptest::prelude::*;
use proptest::sample::Index;
use serde_json::json;

use super::*;
use crate::state::descriptions::ChangeOrigin;
use crate::state::documents::UploadInfo;
use crate::state::reports::LogContext;
use tidegate_fleet::artifact::{DeviceList, SecretKey, TrustBundle};
use tidegate_fleet::parts::Stamps;
use tidegate_topics::EntryId;

#[derive(Clone, Debug)]
enum Step {
    /// The value 0 empties rules and configurations.
    Change(Part, u8),
    Send,
    /// Each delivers any message that was ever sent, so messages are lost, repeated and late.
    DeliverSet(Index),
    DeliverHeartbeat(Index),
    /// The link works for a while.
    Settle,
    RestoreServer(Index),
    RestoreGateway(Index),
    NewEpoch,
    DamageFile(Part),
    ReplaceMachine,
}

#[derive(Clone, Debug, PartialEq)]
struct Change {
    id: u64,
    epoch: u64,
    part: Part,
    value: u8,
}

/// A message, with the changes of its part that the cloud had when it sent it.
#[derive(Clone)]
struct SentSet {
    set: Set,
    changes: Vec<Change>,
}

#[derive(Default)]
struct World {
    state: ControlState,
    log: Vec<Change>,
    last_id: u64,
    epoch: u64,
    has_lost_changes: bool,
    sets: Vec<SentSet>,
    /// The message that the gateway has applied last for each part.
    disk: BTreeMap<Part, SentSet>,
    earlier_disks: Vec<BTreeMap<Part, SentSet>>,
}

fn owner() -> ListOwner {
    ListOwner::Gateway("a".into())
}

fn stamps_of(disk: &BTreeMap<Part, SentSet>) -> Stamps {
    disk.iter().map(|(part, sent)| (part.clone(), sent.set.stamp.clone())).collect()
}

impl World {
    fn new() -> Self {
        let mut world = Self { earlier_disks: vec![BTreeMap::new()], ..Self::default() };
        world.restart();
        world
    }

    fn restart(&mut self) {
        self.state = ControlState::default();
        self.state.documents.set_bundle(&TrustBundle { epoch: self.epoch, ..TrustBundle::example() });
        self.state.join_for_test("a", 1);
        for change in self.log.clone() {
            self.fold(change);
        }
    }

    fn fold(&mut self, Change { id, epoch, part, value }: Change) {
        let state = &mut self.state;
        if part == Part::Rules {
            let rules = json!([{ "name": "warm", "series": "t", "above": value, "enabled": value > 0 }]);
            let change = serde_json::from_value(json!({ "version": state.descriptions.version, "rules": rules }));
            state.apply_descriptions(&change.unwrap(), ChangeOrigin { by: "ada".into(), record: id }).unwrap();
        } else if part == Part::DeviceConfigs {
            let devices = json!({ "a": ["pump"] });
            let content = json!({ "content_type": "text/plain", "data_base64": format!("AAA{value}") });
            let change = match value {
                0 => json!({ "unset": { "devices": devices } }),
                _ => json!({ "set": { "devices": devices, "content": content } }),
            };
            let record = serde_json::from_value(json!({ "id": id, "by": "ada", "at_ms": 0, "change": change }));
            state.apply_device_configs(&record.unwrap()).unwrap();
        } else {
            let list = DeviceList { owner: owner(), epoch, version: id, devices: String::new() };
            let signed = list.to_envelope().signed_by(&SecretKey::from_seed(&[2; 32]).unwrap()).encode();
            let origin = UploadInfo { position: EntryId { ledger: 1, entry: id }, by: "ada".into(), at_ms: 0 };
            state.apply_document(Some(signed.as_bytes()), origin).unwrap();
        }
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Change(part, value) => {
                let last = self.log.iter().rfind(|change| change.part == part);
                if last.is_none_or(|last| last.value != value) {
                    self.last_id += 1;
                    let change = Change { id: self.last_id, epoch: self.epoch, part, value };
                    self.log.push(change.clone());
                    self.fold(change);
                }
            }
            Step::Send => self.send(),
            Step::DeliverSet(_) if self.sets.is_empty() => {}
            Step::DeliverSet(index) => self.deliver(index.index(self.sets.len())),
            Step::DeliverHeartbeat(index) => self.report(&stamps_of(index.get(&self.earlier_disks))),
            Step::Settle => self.settle(),
            Step::RestoreServer(index) => {
                self.has_lost_changes = true;
                self.log.truncate(index.index(self.log.len() + 1));
                self.restart();
            }
            Step::RestoreGateway(index) => self.disk = index.get(&self.earlier_disks).clone(),
            Step::NewEpoch => {
                self.epoch += 1;
                self.restart();
            }
            Step::DamageFile(part) => drop(self.disk.remove(&part)),
            Step::ReplaceMachine => self.disk.clear(),
        }
        self.earlier_disks.push(self.disk.clone());
    }

    fn report(&mut self, stamps: &Stamps) {
        let report = json!({
            "gateway": "a", "incarnation": "0", "software": "1", "committed": { "number": 0 },
            "what": { "present": { "uptime_s": 1, "next_s": 60, "health": { "parts": stamps } } },
        });
        self.state.fleet.apply(serde_json::from_value(report).unwrap(), 1, LogContext::default()).unwrap();
    }

    fn send(&mut self) {
        let gateway = "a".into();
        let parts = self.state.parts(&gateway);
        for (part, _) in parts.due() {
            let changes = self.log.iter().filter(|change| change.part == part).cloned().collect();
            self.sets.push(SentSet { set: parts.message(&part).unwrap(), changes });
        }
    }

    fn deliver(&mut self, index: usize) {
        let new = self.sets[index].clone();
        assert!(new.set.has_valid_stamp());
        if !new.set.applies_to(&stamps_of(&self.disk), self.epoch) {
            return;
        }
        let Some(old) = self.disk.insert(new.set.part.clone(), new.clone()) else { return };
        let is_harmless = new.set.body == old.set.body || new.changes.starts_with(&old.changes);
        assert!(is_harmless || new.set.stamp.epoch > old.set.stamp.epoch, "{:?} were undone", old.changes);
    }

    /// Checks that one round is enough, and that the cloud then sends nothing.
    fn settle(&mut self) {
        self.report(&stamps_of(&self.disk));
        let first = self.sets.len();
        self.send();
        for index in first..self.sets.len() {
            self.deliver(index);
        }
        self.report(&stamps_of(&self.disk));
        assert_eq!(self.state.parts(&"a".into()).due(), []);
        for part in all_parts() {
            let value = |changes: &[Change]| changes.iter().rfind(|it| it.part == part).map_or(0, |it| it.value);
            let is_right = self.disk.get(&part).map_or(0, |sent| value(&sent.changes)) == value(&self.log);
            let is_ahead = self.state.parts(&"a".into()).is_ahead(&part);
            assert!(if is_ahead { self.has_lost_changes } else { is_right }, "{part}");
        }
    }
}

fn all_parts() -> Vec<Part> {
    vec![Part::Rules, Part::DeviceConfigs, Part::DeviceList(owner())]
}

fn step() -> impl Strategy<Value = Step> {
    let part = || prop::sample::select(all_parts());
    prop_oneof![
        8 => (part(), 0..3_u8).prop_map(|(part, value)| Step::Change(part, value)),
        4 => Just(Step::Send),
        6 => any::<Index>().prop_map(Step::DeliverSet),
        3 => any::<Index>().prop_map(Step::DeliverHeartbeat),
        4 => Just(Step::Settle),
        2 => any::<Index>().prop_map(Step::RestoreServer),
        1 => any::<Index>().prop_map(Step::RestoreGateway),
        1 => Just(Step::NewEpoch),
        1 => part().prop_map(Step::DamageFile),
        1 => Just(Step::ReplaceMachine),
    ]
}

proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    #[test]
    fn parts_converge_and_only_a_new_epoch_undoes_a_change(steps in prop::collection::vec(step(), 1..60)) {
        let mut world = World::new();
        for step in steps {
            world.take(step);
        }
        world.settle();
        world.take(Step::NewEpoch);
        world.take(Step::Change(Part::DeviceList(owner()), 9));
        world.has_lost_changes = false;
        world.settle();
    }
}

#[test]
fn lost_change_of_groups_removes_no_rule() {
    let mut world = World::new();
    let lost = Profile { groups: vec!["north".into()], ..Profile::default() };
    let records = vec![profile_record(&"a".into(), &lost)];
    assert_eq!(records, [1_212_966_520_251_179], "gateways keep this ID");
    world.report(&[(Part::Rules, Stamp { epoch: 0, digest: Body::of(&1).map(|body| body.digest()), records })].into());
    assert!(world.state.parts(&"a".into()).is_ahead(&Part::Rules));
}
