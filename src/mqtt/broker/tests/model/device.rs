//! Simulates a conforming MQTT client that reports the broker's protocol violations.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Payload, Violation, number};
use crate::broker::ConnectionId;
use crate::broker::tests::{ack, connect, pid, v311};
use crate::packet::{Connect, Packet, PacketId, Publish, QoS, ReasonCode, Version};
use QoS::{AtLeastOnce, AtMostOnce, ExactlyOnce};

/// A simulated client and the state that it keeps between connections.
#[derive(Debug)]
pub struct Device {
    pub name: &'static str,
    pub version: Version,
    /// The client's receive maximum.
    pub window: u16,
    pub link: Option<Link>,
    /// Publishes that are not fully acknowledged, in order. The flag is true if PUBREL is due.
    pub unacked: Vec<(Publish, bool)>,
    /// QoS 2 received and not released.
    held: BTreeMap<PacketId, Payload>,
    /// Messages from this client that the broker delivered but did not accept, so they will be resent.
    pub handed: BTreeSet<Payload>,
    /// Counts sessions, as this client sees them.
    pub session: u32,
    /// Whether the client requested a new session and has no confirmation yet.
    pub renews: bool,
}

#[derive(Debug)]
pub struct Link {
    pub id: ConnectionId,
    /// Replies, each with the log length that must be on disk before it is sent.
    pub to_client: VecDeque<(Packet, usize)>,
    pub to_server: VecDeque<Packet>,
    pub welcome: bool,
    /// Whether the I/O layer was woken.
    pub awake: bool,
    /// Published on this connection and not answered, in order, for each QoS: a repeated PUBREC may come before a
    /// PUBACK [MQTT-4.6.0-2], [MQTT-4.6.0-3].
    unanswered: [VecDeque<PacketId>; 3],
    /// Received and not acknowledged.
    pub to_ack: Vec<(Packet, PacketId)>,
    /// Number of unacknowledged PUBLISH packets to the client, as the server sees it.
    pub under_way: usize,
    /// Messages being stored, each with its packet ID, required log length, message ID, payload and completion flag.
    pub storing: Vec<Storing>,
    /// QoS 1 messages that the broker has delivered but not acknowledged.
    pub handed: Vec<(Option<PacketId>, Payload)>,
    /// Maps wire packet IDs to real ones, for an injected fault.
    pub wire_ids: BTreeMap<PacketId, PacketId>,
}

#[derive(Debug)]
pub struct Storing {
    pub packet_id: PacketId,
    pub needs: usize,
    pub name: Option<(u64, u64)>,
    pub payload: Payload,
    pub done: bool,
}

/// A client-side event that the oracle must know about.
#[derive(Debug, PartialEq, Eq)]
pub enum Observation {
    Acknowledged(Payload),
    Refused(Payload),
    Delivered { payload: Payload, topic: String, qos: QoS, retain: bool },
}

impl Link {
    pub fn new(id: ConnectionId) -> Self {
        Self {
            id,
            to_client: VecDeque::new(),
            to_server: VecDeque::new(),
            welcome: false,
            awake: false,
            unanswered: Default::default(),
            to_ack: Vec::new(),
            under_way: 0,
            storing: Vec::new(),
            handed: Vec::new(),
            wire_ids: BTreeMap::new(),
        }
    }
}

impl Device {
    pub fn new(name: &'static str, version: Version, window: u16) -> Self {
        Self {
            name,
            version,
            window,
            link: None,
            unacked: Vec::new(),
            held: BTreeMap::new(),
            handed: BTreeSet::new(),
            session: 0,
            renews: false,
        }
    }

    /// Requests a new session until the broker confirms one. The client discards its old state immediately, because the
    /// server may have done so too [MQTT-3.1.2-4].
    pub fn renew(&mut self) {
        self.renews = true;
        self.unacked.clear();
        self.held.clear();
    }

    pub fn connect(&self, clean: bool, expiry_s: u32) -> Connect {
        match self.version {
            Version::V311 => v311(self.name, clean),
            Version::V5 => Connect {
                clean_start: clean,
                session_expiry_s: Some(expiry_s),
                receive_maximum: self.window.try_into().unwrap(),
                ..connect(self.name)
            },
        }
    }

    /// Publishes, within the broker's window.
    pub fn publish(&mut self, mut publish: Publish, receive_max: usize) -> bool {
        let Some(link) = self.link.as_mut().filter(|l| l.welcome) else { return false };
        if publish.qos != AtMostOnce {
            if self.unacked.len() >= receive_max {
                return false;
            }
            // Picks the lowest free ID, so that IDs are reused as early as possible.
            let free = (1..).map(pid).find(|id| self.unacked.iter().all(|(p, _)| p.packet_id != Some(*id)));
            publish.packet_id = free;
            link.unanswered[publish.qos as usize].extend(free);
            self.unacked.push((publish.clone(), false));
        }
        link.to_server.push_back(Packet::Publish(Box::new(publish)));
        true
    }

    /// Handles one packet, deferring its acknowledgment if `lazy`. An error means that the broker violated a guarantee.
    pub fn read(&mut self, packet: Packet, lazy: bool) -> Result<Option<Observation>, Violation> {
        let Some(link) = self.link.as_mut() else { return Ok(None) };
        match packet {
            Packet::Connack(connack) => {
                link.welcome = true;
                self.renews = false;
                if !connack.session_present {
                    self.session += 1;
                    self.unacked.clear();
                    self.held.clear();
                }
                // [MQTT-4.4.0-1]
                for (publish, released) in &self.unacked {
                    let id = publish.packet_id.ok_or("no packet id")?;
                    if *released {
                        link.to_server.push_back(Packet::Pubrel(ack(id)));
                    } else {
                        link.unanswered[publish.qos as usize].push_back(id);
                        link.to_server.push_back(Packet::Publish(Box::new(Publish { dup: true, ..publish.clone() })));
                    }
                }
            }
            Packet::Puback(answer) => return self.answered(answer.packet_id, answer.reason, AtLeastOnce),
            Packet::Pubrec(answer) => return self.answered(answer.packet_id, answer.reason, ExactlyOnce),
            Packet::Pubcomp(answer) => {
                // "Not found" means that the previous PUBCOMP was lost (MQTT 5.0 §3.7.2.1).
                if ![ReasonCode::SUCCESS, ReasonCode::PACKET_ID_NOT_FOUND].contains(&answer.reason) {
                    return Err(format!("PUBCOMP {:?}", answer.reason).into());
                }
                let known = self.unacked.iter().position(|(p, rel)| p.packet_id == Some(answer.packet_id) && *rel);
                self.unacked.remove(known.ok_or("PUBCOMP for nothing")?);
            }
            Packet::Publish(publish) => return self.delivered(*publish, lazy),
            Packet::Pubrel(answer) => {
                if answer.reason != ReasonCode::SUCCESS {
                    return Err(format!("PUBREL {:?}", answer.reason).into());
                }
                self.held.remove(&answer.packet_id);
                link.to_server.push_back(Packet::Pubcomp(answer));
            }
            _ => {}
        }
        Ok(None)
    }

    fn answered(&mut self, id: PacketId, reason: ReasonCode, qos: QoS) -> Result<Option<Observation>, Violation> {
        let Some(link) = self.link.as_mut() else { return Ok(None) };
        if link.unanswered[qos as usize].pop_front() != Some(id) {
            return Err(format!("answer for {id} out of order").into());
        }
        let at = self.unacked.iter().position(|(p, _)| p.packet_id == Some(id)).ok_or("answer for nothing")?;
        if self.unacked[at].0.qos != qos {
            return Err(format!("answer of the wrong kind for {id}").into());
        }
        let payload = number(&self.unacked[at].0.payload);
        if reason.is_error() {
            self.unacked.remove(at);
            return Ok(Some(Observation::Refused(payload)));
        }
        if qos == ExactlyOnce {
            self.unacked[at].1 = true;
            link.to_server.push_back(Packet::Pubrel(ack(id)));
        } else {
            self.unacked.remove(at);
        }
        Ok(Some(Observation::Acknowledged(payload)))
    }

    fn delivered(&mut self, publish: Publish, lazy: bool) -> Result<Option<Observation>, Violation> {
        let Some(link) = self.link.as_mut() else { return Ok(None) };
        let payload = number(&publish.payload);
        let mut new = true;
        if let Some(id) = publish.packet_id {
            if link.to_ack.iter().any(|(_, known)| *known == id) {
                return Err(format!("packet id {id} of {payload} is under way already").into());
            }
            if let Some(held) = self.held.get(&id) {
                if *held != payload || publish.qos != ExactlyOnce {
                    return Err(format!("packet id {id} is that of {held}, and now of {payload}").into());
                }
                new = false;
            }
            let answer = if publish.qos == ExactlyOnce {
                self.held.insert(id, payload);
                Packet::Pubrec(ack(id))
            } else {
                Packet::Puback(ack(id))
            };
            if lazy {
                link.to_ack.push((answer, id));
            } else {
                link.to_server.push_back(answer);
            }
        }
        let (topic, qos, retain) = (publish.topic.to_string(), publish.qos, publish.retain);
        Ok(new.then_some(Observation::Delivered { payload, topic, qos, retain }))
    }

    /// Sends one of the deferred acknowledgments.
    pub fn acknowledge(&mut self, pick: usize) {
        if let Some(link) = self.link.as_mut().filter(|l| !l.to_ack.is_empty()) {
            let (packet, _) = link.to_ack.remove(pick % link.to_ack.len());
            link.to_server.push_back(packet);
        }
    }
}
