//! Chooses the notifications that a receiver gets next, and notes what it has accepted. `[pure]`
//!
//! The gateways take turns, and so do the devices of each gateway. News comes before repeats.

use std::cmp::Reverse;

use super::record::{Delivery, Record, SentState};
use super::table::GatewayTable;
use super::unjudged::{is_explained, latest_outage_ms};
use super::wording::Wording;
use super::{Engine, Now};
use crate::audience::Audience;
use tidegate_api::alerts::{Alert, Facts, Key, State};
use tidegate_config::receivers::{NotifyFormat, Receiver};
use tidegate_readings::rules::Severity;

/// If one gateway has more notifications than this for a person, it gets [`LISTED_OF_FLOOD`] lines and a count.
const FLOOD: usize = 50;
const LISTED_OF_FLOOD: usize = 10;
/// Stands in for a rule's name in the line with that count.
const FLOOD_RULE: &str = "more-alerts";

/// One alert in a message.
#[derive(Clone, Debug)]
pub struct Notice {
    pub alert: Alert,
    pub audience: Audience,
    /// Whether the receiver's last word was that the alert fires.
    pub is_known_to_fire: bool,
    /// Number of times that the receiver has rejected it.
    pub rejections: u32,
    /// The records for which it stands.
    covered: Vec<CoveredRecord>,
}

#[derive(Clone, Debug)]
struct CoveredRecord {
    device: String,
    number: u64,
    state: State,
    episodes: u32,
}

/// The place of a notification in a receiver's order. The fields are in the order of their weight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    rejections: u32,
    is_repeat: bool,
    turn: usize,
    /// The elapsed time at which the receiver has last heard of this gateway.
    served_ms: i64,
    severity: Reverse<Severity>,
    number: u64,
}

impl Notice {
    /// Returns a notice that stands for no record.
    pub fn sample(alert: Alert) -> Self {
        let alert = Wording::default().named(alert);
        Self { alert, audience: Audience::default(), is_known_to_fire: false, rejections: 0, covered: Vec::new() }
    }

    /// Returns the address of its page in the console.
    pub fn link(&self) -> String {
        self.audience.link(&self.alert)
    }

    /// Returns the position in a message. An older alert comes first, so that a newer one has the last word.
    pub fn order(&self) -> u64 {
        self.covered.iter().map(|covered| covered.number).max().unwrap_or(0)
    }

    fn of(records: &[&Record], receiver: &str, engine: &Engine, now: Now) -> Option<Self> {
        let first = records.first()?;
        let cover = |record: &&Record| CoveredRecord {
            device: record.alert.key.device.clone(),
            number: record.number,
            state: record.alert.state,
            episodes: record.alert.episodes,
        };
        let alert = if records.len() == 1 {
            engine.wording.worded(first, !first.is_known_to_fire(receiver), now)
        } else {
            engine.wording.named(sum_up(records, &first.alert))
        };
        Some(Self {
            alert,
            audience: engine.wording.audience.clone(),
            is_known_to_fire: records.len() == 1 && first.is_known_to_fire(receiver),
            rejections: rejections(first, receiver),
            covered: records.iter().map(cover).collect(),
        })
    }
}

impl Engine {
    /// Returns up to `limit` notifications that are due for `receiver`, the most pressing first. They are only of the
    /// gateways that `has_turn` accepts.
    pub fn due(&self, receiver: &Receiver, limit: usize, has_turn: impl Fn(&str) -> bool, now: Now) -> Vec<Notice> {
        let mut ranked: Vec<(Rank, Vec<&Record>)> = Vec::new();
        for (gateway, table) in self.saved.tables.iter().filter(|(gateway, _)| has_turn(gateway)) {
            let due = self.due_of_gateway(gateway, table, receiver, now);
            let (warnings, alerts) = due.into_iter().partition(|(_, record)| record.alert.is_unjudged());
            // The warnings of a site must fit into one message, and push no alert out of it.
            ranked.extend(shorten_flood(alerts, FLOOD, receiver));
            ranked.extend(shorten_flood(warnings, LISTED_OF_FLOOD, receiver));
        }
        ranked.sort_unstable_by_key(|(rank, _)| *rank);
        ranked.iter().take(limit).filter_map(|(_, records)| Notice::of(records, &receiver.name, self, now)).collect()
    }

    /// Counts the alerts whose news `receiver` has not accepted yet.
    pub fn count_waiting(&self, receiver: &Receiver) -> usize {
        let mut count = 0;
        for (gateway, table) in &self.saved.tables {
            let outage_ms = latest_outage_ms(self, gateway, table, receiver, self.saved.elapsed_ms);
            let is_news = |record: &&Record| !is_repeat(record, receiver) && !is_explained(record, outage_ms, receiver);
            count += table.records().filter(is_news).filter(|record| self.due_ms(record, receiver).is_some()).count();
        }
        count
    }

    pub fn count_dropped(&self, receiver: &str) -> u64 {
        self.saved.dropped.get(receiver).copied().unwrap_or(0)
    }

    /// Notes that `receiver` has accepted `notice`. Call this in the order of the message.
    pub fn mark_sent(&mut self, receiver: &str, notice: &Notice, now: Now) {
        self.needs_saving = true;
        let Some(table) = self.saved.tables.get_mut(&notice.alert.key.gateway) else { return };
        for CoveredRecord { device, number, state, episodes } in &notice.covered {
            let last = SentState { state: *state, episodes: *episodes, elapsed_ms: now.elapsed_ms };
            for record in table.of_device(device) {
                if record.number == *number {
                    record.deliveries.insert(receiver.to_owned(), Delivery { last: Some(last), ..Delivery::default() });
                } else if *state != State::Firing
                    && !notice.alert.is_late()
                    && record.is_known_to_fire(receiver)
                    && record.alert.is_unjudged() == notice.alert.is_unjudged()
                    && record.alert.key == notice.alert.key
                {
                    // The receiver cannot tell the two apart, so it now believes that this one has ended too.
                    record.deliveries.remove(receiver);
                }
            }
        }
    }

    /// Notes that `receiver` has rejected `notice`, which then waits for `wait_ms` and comes after all others.
    pub fn postpone(&mut self, receiver: &str, notice: &Notice, wait_ms: i64, now: Now) {
        let Some(table) = self.saved.tables.get_mut(&notice.alert.key.gateway) else { return };
        for CoveredRecord { device, number, .. } in &notice.covered {
            if let Some(record) = table.of_device(device).iter_mut().find(|record| record.number == *number) {
                let delivery = record.deliveries.entry(receiver.to_owned()).or_default();
                delivery.rejections = delivery.rejections.saturating_add(1);
                delivery.retry_ms = now.elapsed_ms + wait_ms;
            }
        }
    }

    /// Gives up on `notice`. Repeats and later news of its alert are still tried.
    pub fn drop_notice(&mut self, receiver: &str, notice: &Notice, now: Now) {
        self.mark_sent(receiver, notice, now);
        *self.saved.dropped.entry(receiver.to_owned()).or_default() += notice.covered.len() as u64;
    }

    /// A silence holds back everything but the end of an alert that the receiver knows, and Alertmanager's refresh.
    fn due_ms(&self, record: &Record, receiver: &Receiver) -> Option<i64> {
        let due_ms = record.due_ms(receiver)?;
        let passes_silence = record.is_known_to_fire(&receiver.name)
            && (!record.is_firing() || receiver.format == NotifyFormat::Alertmanager);
        if !passes_silence && self.is_silenced(&record.alert.key) {
            return None;
        }
        Some(due_ms)
    }

    fn due_of_gateway<'t>(
        &self,
        gateway: &str,
        table: &'t GatewayTable,
        receiver: &Receiver,
        now: Now,
    ) -> Vec<(Rank, &'t Record)> {
        let sent = table.records().filter_map(|record| record.last_sent(&receiver.name));
        let served_ms = sent.map(|last| last.elapsed_ms).max().unwrap_or(i64::MIN);
        let has_come = |due_ms: Option<i64>| due_ms.is_some_and(|due_ms| due_ms <= now.elapsed_ms);
        let outage_ms = latest_outage_ms(self, gateway, table, receiver, now.elapsed_ms);
        let mut due = Vec::new();
        for records in table.devices.values() {
            let start = due.len();
            // The first test is cheap, and the second one asks every silence.
            for record in records.iter().filter(|record| has_come(record.due_ms(receiver))) {
                if has_come(self.due_ms(record, receiver)) && !is_explained(record, outage_ms, receiver) {
                    let rank = Rank {
                        rejections: rejections(record, &receiver.name),
                        is_repeat: is_repeat(record, receiver),
                        turn: 0,
                        served_ms,
                        severity: Reverse(record.alert.severity),
                        number: record.number,
                    };
                    due.push((rank, record));
                }
            }
            assign_turns(&mut due[start..]);
        }
        assign_turns(&mut due);
        due
    }
}

/// Returns whether people read the messages of this format, and no program.
pub fn is_for_people(format: NotifyFormat) -> bool {
    matches!(format, NotifyFormat::Text | NotifyFormat::Chat | NotifyFormat::Email)
}

/// Returns the records that each notification stands for. For people, one counts the rest of over `flood` records.
fn shorten_flood<'r>(
    mut due: Vec<(Rank, &'r Record)>,
    flood: usize,
    receiver: &Receiver,
) -> Vec<(Rank, Vec<&'r Record>)> {
    let is_flood = due.len() > flood && is_for_people(receiver.format);
    let unlisted = due.split_off(if is_flood { LISTED_OF_FLOOD } else { due.len() });
    let mut ranked: Vec<_> = due.into_iter().map(|(rank, record)| (rank, vec![record])).collect();
    if let Some((rank, _)) = unlisted.first() {
        ranked.push((*rank, unlisted.iter().map(|(_, record)| *record).collect()));
    }
    ranked
}

fn assign_turns(due: &mut [(Rank, &Record)]) {
    due.sort_unstable_by_key(|(rank, _)| *rank);
    for (turn, (rank, _)) in due.iter_mut().enumerate() {
        rank.turn = turn;
    }
}

fn is_repeat(record: &Record, receiver: &Receiver) -> bool {
    record.is_firing() && record.is_known_to_fire(&receiver.name)
}

fn rejections(record: &Record, receiver: &str) -> u32 {
    record.deliveries.get(receiver).map_or(0, |delivery| delivery.rejections)
}

/// Returns the line that stands for the unlisted `records` of a flood.
fn sum_up(records: &[&Record], first: &Alert) -> Alert {
    let gateway = first.key.gateway.clone();
    let firing = records.iter().filter(|record| record.is_firing()).count();
    let text = format!(
        "{} more alerts are not listed, of which {firing} fire and {} have ended; run \"tidegate alerts\"",
        records.len(),
        records.len() - firing
    );
    let severity = records.iter().map(|record| record.alert.severity).max().unwrap_or(first.severity);
    let key = Key { rule: FLOOD_RULE.to_owned(), gateway, ..Key::default() };
    Alert::firing(key, severity, Facts::Note { text }, first.since_ms)
}
