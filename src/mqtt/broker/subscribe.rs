//! Handles SUBSCRIBE and UNSUBSCRIBE (MQTT 5.0 §3.8, §3.10). [pure]

use std::collections::HashMap;

use super::held::{self, Limited};
use super::record::{Millis, Record};
use super::session::{Options, Slot};
use super::{Broker, Denied, Reaction};
use crate::packet::{Answers, FilterOptions, Packet, Reason, RetainHandling, Subscribe, Unsubscribe};
use crate::rules::is_hidden;
use crate::topic::Filter;

/// Reason code 0x80 for filters that are denied to all clients: the server "does not wish to reveal the reason"
/// (§3.9.3).
///
/// "Not authorized" would wrongly blame this client's permissions. Paho's test suite expects 0x80, and its client
/// accepts no other code.
const HIDDEN: Reason = Reason::UNSPECIFIED;

/// The positions of one filter's entries in the lists of retained deliveries and journal records.
#[derive(Default)]
struct Place {
    pull: Option<usize>,
    record: Option<usize>,
}

/// Appends `item`, or overwrites the earlier entry for the same filter.
fn put<T>(list: &mut Vec<T>, place: &mut Option<usize>, item: T) {
    match place.and_then(|at| list.get_mut(at)) {
        Some(known) => *known = item,
        None => {
            *place = Some(list.len());
            list.push(item);
        }
    }
}

impl Broker {
    pub(super) fn subscribe(&mut self, now: Millis, slot: Slot, subscribe: Subscribe, reaction: &mut Reaction) {
        let mut reasons = Vec::with_capacity(subscribe.filters.len());
        let mut with_retained: Vec<(String, Options)> = Vec::new();
        // A filter repeated thousands of times in one packet must produce only one record and one retained delivery.
        let mut places: HashMap<String, Place> = HashMap::new();
        let shared_no_local =
            |f: &FilterOptions| f.no_local && Filter::parse(&f.filter).is_ok_and(|f| f.group().is_some());
        if subscribe.filters.iter().any(shared_no_local) {
            self.close(slot, Reason::PROTOCOL_ERROR, "no local with a shared subscription", reaction); // [MQTT-3.8.3-4]
            return;
        }
        let bridge = self.sessions.get(slot).is_some_and(|session| session.bridge);
        for mut filter in subscribe.filters {
            if bridge {
                // Give bridges the options that mosquitto gives them, which MQTT 3.1.1 cannot request: no echo, and the
                // RETAIN flag kept.
                filter.no_local = Filter::parse(&filter.filter).is_ok_and(|f| f.group().is_none());
                filter.retain_as_published = true;
            }
            let options = Options::new(&filter, subscribe.subscription_id);
            match self.add_subscription(now, slot, &filter.filter, options, reaction) {
                Ok(new) => {
                    reasons.push(Reason(filter.qos as u8));
                    let send = match filter.retain_handling {
                        RetainHandling::Send => true,
                        RetainHandling::SendIfNew => new,
                        RetainHandling::DoNotSend => false,
                    };
                    let place = places.entry(filter.filter.clone()).or_default();
                    if send {
                        let pull = (filter.filter.clone(), options);
                        put(&mut with_retained, &mut place.pull, pull);
                    }
                    if let Some(session) = self.sessions.get(slot).filter(|s| s.persistent) {
                        let (session, subscription_id) = (session.id, subscribe.subscription_id);
                        let record = Record::Subscribed { session, options: filter, subscription_id };
                        put(&mut reaction.records, &mut place.record, record);
                    }
                }
                Err(reason) => {
                    reasons.push(reason);
                    if [Reason::NOT_AUTHORIZED, HIDDEN].contains(&reason) {
                        reaction.denied.push(Denied::Subscribe(filter.filter));
                    }
                }
            }
        }
        reaction.replies.push(Packet::Suback(Answers { packet_id: subscribe.packet_id, reasons }));
        self.begin_pulls(slot, with_retained, reaction);
    }

    /// Adds a subscription, or updates the options of an existing one [MQTT-3.8.4-3]. Returns `true` if it is new.
    fn add_subscription(
        &mut self,
        now: Millis,
        slot: Slot,
        filter: &str,
        options: Options,
        reaction: &mut Reaction,
    ) -> Result<bool, Reason> {
        let parsed = Filter::parse(filter).map_err(|_| Reason::TOPIC_FILTER_INVALID)?;
        let session = self.sessions.get_mut(slot).ok_or(Reason::UNSPECIFIED)?;
        let connection = session.connection.as_ref().ok_or(Reason::UNSPECIFIED)?;
        if is_hidden(&self.limits.deny_subscribe, &session.owner, parsed.pattern()) {
            return Err(HIDDEN);
        }
        if !connection.rules.may_subscribe(parsed.pattern()) {
            return Err(Reason::NOT_AUTHORIZED);
        }
        match session.subscriptions.binary_search_by(|(f, _)| (**f).cmp(filter)) {
            Ok(at) => session.subscriptions[at].1 = options,
            Err(at) => {
                let limited = if !self.may_hold(slot, held::subscription_bytes(filter, parsed.levels())) {
                    Some(Limited::Subscription)
                } else if !self.may_match(now, slot, parsed, reaction) {
                    Some(Limited::Overlap)
                } else {
                    None
                };
                if let Some(limited) = limited {
                    // Most clients ignore the SUBACK code, so log the rejection for the operator.
                    self.tell_limit(now, slot, limited, filter, reaction);
                    reaction.denied.push(Denied::Limited(filter.to_owned()));
                    return Err(Reason::QUOTA_EXCEEDED);
                }
                self.put_subscription(slot, at, parsed, filter, options);
                self.book(slot);
            }
        }
        Ok(self.subscriptions.insert(parsed, slot, options).is_none())
    }

    /// Inserts a new subscription at index `at` of the session's sorted list. `text` is the complete filter.
    pub(super) fn put_subscription(&mut self, slot: Slot, at: usize, filter: Filter<'_>, text: &str, options: Options) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        let before = session.forms.matches();
        session.forms.add(filter);
        session.subscription_bytes += text.len();
        session.subscription_levels += filter.levels();
        session.subscriptions.insert(at, (text.into(), options));
        self.owners.matched(&session.owner, before, session.forms.matches());
    }

    pub(super) fn unsubscribe(&mut self, slot: Slot, unsubscribe: &Unsubscribe, reaction: &mut Reaction) {
        let mut reasons = Vec::with_capacity(unsubscribe.filters.len());
        for filter in &unsubscribe.filters {
            reasons.push(if Filter::parse(filter).is_err() {
                Reason::TOPIC_FILTER_INVALID
            } else if self.remove_subscription(slot, filter, reaction) {
                Reason::SUCCESS
            } else {
                Reason::NO_SUBSCRIPTION_EXISTED
            });
        }
        reaction.replies.push(Packet::Unsuback(Answers { packet_id: unsubscribe.packet_id, reasons }));
    }

    /// Removes a subscription, and returns `true` if it existed.
    pub(super) fn remove_subscription(&mut self, slot: Slot, filter: &str, reaction: &mut Reaction) -> bool {
        let Some(session) = self.sessions.get_mut(slot) else { return false };
        let Ok(at) = session.subscriptions.binary_search_by(|(f, _)| (**f).cmp(filter)) else { return false };
        session.subscriptions.remove(at);
        if session.subscriptions.is_empty() {
            // During journal replay, the session may be offline.
            self.owners.listens(&session.owner, slot, session.absent_since, None);
        }
        session.subscription_bytes -= filter.len();
        if let Ok(parsed) = Filter::parse(filter) {
            let before = session.forms.matches();
            session.forms.remove(parsed);
            self.owners.matched(&session.owner, before, session.forms.matches());
            session.subscription_levels -= parsed.levels();
            self.subscriptions.remove(parsed, slot);
        }
        session.pulls.remove(filter);
        if session.persistent {
            reaction.records.push(Record::Unsubscribed { session: session.id, filter: filter.to_owned() });
        }
        self.book(slot);
        true
    }
}
