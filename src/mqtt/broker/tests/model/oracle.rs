//! Tracks the expected sessions, owed messages and deliveries without inspecting the broker.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::{Payload, SHARED_TOPIC, Violation};
use crate::broker::record::Millis;
use crate::packet::QoS;
use crate::topic::Filter;
use crate::topic::filter::matches;

/// The expected state of a session.
#[derive(Clone, Debug)]
pub struct ExpectedSession {
    /// Distinguishes this session from others of the same device.
    number: u64,
    connected: bool,
    persistent: bool,
    expiry_s: u32,
    /// Earliest and latest time at which the session expires.
    ends: Option<(Millis, Millis)>,
    /// Log length that must be on disk for this state to survive. `end_position` is the same for the expiry.
    position: usize,
    end_position: usize,
    /// Each filter's QoS and the log length that makes it durable.
    subscriptions: BTreeMap<&'static str, (QoS, usize)>,
}

#[derive(Clone, Debug)]
enum OracleKnowledge {
    /// No session exists, provided that this much of the log is on disk.
    None(usize),
    Some(ExpectedSession),
    /// A crash left the state undetermined.
    Open,
}

/// The sessions that must receive a message: all in `each`, and one in `one_of` if any of those survives and stays in
/// the group, because it inherits the others' messages.
#[derive(Debug, Default)]
struct Debt {
    each: Vec<(usize, u64)>,
    one_of: Vec<(usize, u64)>,
    /// Sessions to which the message was sent with QoS 2, so it cannot be reassigned [MQTT-4.8.2-5].
    begun: Vec<(usize, u64)>,
    /// Whether a member was not persistent, so that a crash may have lost the message.
    fragile: bool,
}

/// A candidate retained message: log length before and after it, payload (0 if cleared), and whether it may be absent.
type Retained = (usize, usize, Payload, bool);

#[derive(Debug)]
pub struct Oracle {
    sessions: Vec<OracleKnowledge>,
    next_number: u64,
    debts: HashMap<Payload, Debt>,
    /// Messages exempt from order checks. An unacknowledged message that is resent has no order for clients that
    /// subscribed in between. A rejected message is resent after later accepted ones if the publisher misses the
    /// rejection.
    repeated: BTreeSet<Payload>,
    acknowledged: BTreeSet<Payload>,
    /// Delivery counts (with QoS 2, and total) by device, session, payload and whether the subscription is shared.
    delivered: HashMap<(usize, u32, Payload, bool), (u32, u32)>,
    /// The device and session that received each QoS 2 message through a shared subscription.
    once: HashMap<Payload, (usize, u32)>,
    /// The latest first-time delivery by device, session, publisher, topic, published QoS and delivered QoS.
    order: HashMap<(usize, u32, usize, String, QoS, QoS), Payload>,
    retained: BTreeMap<&'static str, Vec<Retained>>,
}

fn qos_of(session: &ExpectedSession, topic: &str, shared: bool) -> Option<QoS> {
    let parsed = |f: &'static str| Filter::parse(f).unwrap();
    let matching = session
        .subscriptions
        .iter()
        .filter(|(f, _)| parsed(f).group().is_some() == shared && matches(parsed(f).pattern(), topic));
    matching.map(|(_, (qos, _))| *qos).max()
}

impl Oracle {
    pub fn new(devices: usize) -> Self {
        Self {
            sessions: vec![OracleKnowledge::None(0); devices],
            next_number: 1,
            debts: HashMap::new(),
            repeated: BTreeSet::new(),
            acknowledged: BTreeSet::new(),
            delivered: HashMap::new(),
            once: HashMap::new(),
            order: HashMap::new(),
            retained: BTreeMap::new(),
        }
    }

    /// Returns a device's session if it is certain not to have expired.
    fn alive(&self, device: usize, now: Millis) -> Option<&ExpectedSession> {
        match &self.sessions[device] {
            OracleKnowledge::Some(s) if s.connected || s.ends.is_none_or(|(first, _)| now < first) => Some(s),
            _ => None,
        }
    }

    /// Records the reply to a CONNECT. `log` is the log length at that point.
    pub fn connected(
        &mut self,
        device: usize,
        now: Millis,
        request: SessionRequest,
        present: bool,
        log: usize,
    ) -> Result<(), Violation> {
        let SessionRequest { clean, expiry_s } = request;
        let expected = match &self.sessions[device] {
            OracleKnowledge::None(_) => Some(false),
            OracleKnowledge::Open => None,
            OracleKnowledge::Some(s) => match s.ends {
                Some((_, last)) if now >= last => Some(false),
                Some((first, _)) if now >= first => None,
                _ => Some(true),
            },
        };
        let expected = if clean { Some(false) } else { expected };
        if expected.is_some_and(|e| e != present) {
            return Err(format!("session present: {present}, although {:?}", self.sessions[device]).into());
        }
        let known = std::mem::replace(&mut self.sessions[device], OracleKnowledge::Open);
        let (number, subscriptions) = match known {
            OracleKnowledge::Some(s) if present => (s.number, s.subscriptions),
            _ => {
                self.next_number += 1;
                (self.next_number, BTreeMap::new())
            }
        };
        let (persistent, connected) = (expiry_s > 0, true);
        let (ends, position, end_position) = (None, log, 0);
        let session =
            ExpectedSession { number, connected, persistent, expiry_s, ends, position, end_position, subscriptions };
        if !persistent {
            self.debts.values_mut().for_each(|debt| debt.fragile = true);
        }
        self.sessions[device] = OracleKnowledge::Some(session);
        Ok(())
    }

    /// Records the end of a connection, and of its session if `over`.
    pub fn disconnected(&mut self, device: usize, now: Millis, over: bool, log: usize) {
        let OracleKnowledge::Some(s) = &mut self.sessions[device] else { return };
        if over || !s.persistent {
            self.sessions[device] = OracleKnowledge::None(if s.persistent { log } else { s.position });
            return;
        }
        let end = now + u64::from(s.expiry_s) * 1000;
        (s.connected, s.ends, s.end_position) = (false, Some((end, end)), log);
    }

    pub fn subscribed(&mut self, device: usize, filter: &'static str, qos: Option<QoS>, log: usize) {
        if let OracleKnowledge::Some(s) = &mut self.sessions[device] {
            match qos {
                Some(qos) => s.subscriptions.insert(filter, (qos, log)),
                None => s.subscriptions.remove(filter),
            };
            let gone = (device, s.number);
            if qos.is_none() && Filter::parse(filter).unwrap().group().is_some() {
                self.debts.values_mut().for_each(|debt| debt.one_of.retain(|member| *member != gone));
            }
        }
    }

    /// Records that the broker routed a message.
    pub fn routed(&mut self, now: Millis, payload: Payload, topic: &str, qos: QoS) {
        let mut debt = Debt::default();
        let sessions = (0..self.sessions.len()).filter_map(|d| Some((d, self.alive(d, now)?)));
        for (device, session) in sessions {
            let owed = |granted: Option<QoS>| granted.is_some_and(|g| g.min(qos) != QoS::AtMostOnce);
            if owed(qos_of(session, topic, false)) {
                debt.each.push((device, session.number));
            }
            if owed(qos_of(session, topic, true)) {
                debt.one_of.push((device, session.number));
            }
            debt.fragile |= !session.persistent;
        }
        if self.debts.insert(payload, debt).is_some() {
            self.repeated.insert(payload);
        }
    }

    /// Records that a message was sent to a device with QoS 2.
    pub fn begun(&mut self, device: usize, payload: Payload) {
        if let (OracleKnowledge::Some(s), Some(debt)) = (&self.sessions[device], self.debts.get_mut(&payload)) {
            debt.begun.push((device, s.number));
        }
    }

    /// Records that the server rejected a message that it could not store.
    pub fn refused(&mut self, payload: Payload) {
        self.repeated.insert(payload);
    }

    pub fn retained(&mut self, topic: &'static str, payload: Payload, before: usize, after: usize) {
        self.retained.entry(topic).or_default().push((before, after, payload, false));
    }

    pub fn acknowledged(&mut self, payload: Payload) {
        self.acknowledged.insert(payload);
    }

    /// Records that a message reached an application, through a shared or a normal subscription.
    pub fn delivered(
        &mut self,
        to: (usize, u32),
        from: (usize, QoS),
        payload: Payload,
        topic: String,
        qos: QoS,
        is_shared: bool,
    ) -> Result<(), Violation> {
        let times = self.delivered.entry((to.0, to.1, payload, is_shared)).or_default();
        times.1 += 1;
        times.0 += u32::from(qos == QoS::ExactlyOnce);
        if times.0 > 1 {
            return Err(format!("{payload} came twice with QoS 2 to device {}", to.0).into());
        }
        if is_shared && qos == QoS::ExactlyOnce && !self.repeated.contains(&payload) {
            let first = *self.once.entry(payload).or_insert((to.0, to.1));
            if first != to {
                return Err(format!("{payload} came with QoS 2 to {first:?} and to {to:?}, who share").into());
            }
        }
        // Inherited messages may be older than those that the member already received.
        if times.1 == 1 && !is_shared && !self.repeated.contains(&payload) {
            let last = self.order.entry((to.0, to.1, from.0, topic, from.1, qos)).or_default();
            if payload < *last {
                return Err(format!("{payload} came after {last} to device {}", to.0).into());
            }
            *last = payload;
        }
        Ok(())
    }

    /// Records a crash that preserved the first `kept` records of the log.
    pub fn crashed(&mut self, now: Millis, kept: usize) {
        for known in &mut self.sessions {
            match known {
                OracleKnowledge::None(position) if *position > kept => *known = OracleKnowledge::Open,
                OracleKnowledge::Some(s) if s.position > kept => *known = OracleKnowledge::Open,
                OracleKnowledge::Some(s) if !s.persistent => *known = OracleKnowledge::None(s.position),
                OracleKnowledge::Some(s) => {
                    s.subscriptions.retain(|_, (_, position)| *position <= kept);
                    let again = now + u64::from(s.expiry_s) * 1000;
                    if s.connected {
                        s.ends = Some((again, again));
                    } else if s.end_position > kept {
                        s.ends = s.ends.map(|(first, _)| (first, again));
                    }
                    s.connected = false;
                }
                _ => {}
            }
        }
        for debt in self.debts.values_mut() {
            let stays = |&(device, number): &(usize, u64)| match &self.sessions[device] {
                OracleKnowledge::Some(s) => s.number == number && qos_of(s, SHARED_TOPIC, true).is_some(),
                _ => false,
            };
            debt.one_of.retain(|member| !debt.fragile && stays(member));
        }
        for values in self.retained.values_mut() {
            values.retain(|(before, ..)| *before < kept);
            values.iter_mut().for_each(|(_, after, _, may_lack)| *may_lack |= *after > kept);
            values.iter_mut().for_each(|(_, after, ..)| *after = (*after).min(kept));
        }
    }

    /// Records that session expiry times were rewritten at log length `log` after a crash.
    pub fn restored(&mut self, log: usize) {
        for known in &mut self.sessions {
            if let OracleKnowledge::Some(s) = known {
                s.end_position = log;
            }
        }
    }

    /// Checks that every owed message was delivered, except for the `given_up` that the broker counted as dropped.
    pub fn settle(&self, now: Millis, given_up: u64) -> Result<(), Violation> {
        let lasts = |(device, number): (usize, u64)| self.alive(device, now).is_some_and(|s| s.number == number);
        let has = |device: usize, payload: Payload, shared: bool| {
            self.delivered.keys().any(|&(d, _, p, s)| (d, p, s) == (device, payload, shared))
        };
        let mut missing = Vec::new();
        for payload in &self.acknowledged {
            let Some(debt) = self.debts.get(payload) else {
                return Err(format!("{payload} was never handed out").into());
            };
            let owed = debt.each.iter().filter(|&&to| lasts(to) && !has(to.0, *payload, false));
            missing.extend(owed.map(|(device, _)| (*payload, *device)));
            if debt.one_of.iter().any(|&to| lasts(to)) && debt.begun.iter().all(|&to| lasts(to)) {
                let got = (0..self.sessions.len()).any(|device| has(device, *payload, true));
                missing.extend((!got).then_some((*payload, usize::MAX)));
            }
        }
        if missing.len() as u64 > given_up {
            return Err(format!("acknowledged and missing (payload, device), {given_up} given up: {missing:?}").into());
        }
        Ok(())
    }

    pub fn acknowledged_all(&self) -> impl Iterator<Item = Payload> {
        self.acknowledged.iter().copied()
    }

    /// Returns the retained payloads that a new subscriber to `topic` may receive.
    pub fn may_be_retained(&self, topic: &str) -> Vec<Payload> {
        let Some(values) = self.retained.get(topic) else { return vec![0] };
        let certain = values.iter().rposition(|(.., may_lack)| !may_lack);
        let mut may: Vec<_> = values[certain.unwrap_or(0)..].iter().map(|(_, _, payload, _)| *payload).collect();
        may.extend(certain.is_none().then_some(0));
        may
    }
}

/// The session that a CONNECT asks for.
#[derive(Clone, Copy)]
pub struct SessionRequest {
    pub clean: bool,
    pub expiry_s: u32,
}
