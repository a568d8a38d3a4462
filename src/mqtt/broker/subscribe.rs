//! Handles SUBSCRIBE and UNSUBSCRIBE (MQTT 5.0 §3.8, §3.10). `[pure]`

use std::collections::HashMap;

use super::record::{BrokerRecord, Millis};
use super::session::SubscriptionOptions;
use super::session_memory::{self, LimitKind};
use super::table::Slot;
use super::{Broker, BrokerEffects, DeniedOperation};
use crate::packet::{FilterOptions, Packet, ReasonCode, RetainHandling, Subscribe, SubscriptionAck, Unsubscribe};
use crate::permissions::is_hidden;
use crate::topic::Filter;
use tidegate_common::event::topic::TopicError;
use tidegate_common::observe::limit::Limit;

/// Reason code 0x80 for filters that are denied to all clients: the server "does not wish to reveal the reason"
/// (§3.9.3).
///
/// "Not authorized" would wrongly blame this client's permissions. Paho's test suite expects 0x80, and its client
/// accepts no other code.
const HIDDEN: ReasonCode = ReasonCode::UNSPECIFIED;

/// Positions of the list entries created for one topic filter of a SUBSCRIBE. If the packet repeats the filter, those
/// entries are overwritten.
#[derive(Default)]
struct FilterPositions {
    delivery: Option<usize>,
    record: Option<usize>,
}

/// Appends `item`, or overwrites the earlier entry for the same filter.
fn put<T>(list: &mut Vec<T>, position: &mut Option<usize>, item: T) {
    match position.and_then(|at| list.get_mut(at)) {
        Some(known) => *known = item,
        None => {
            *position = Some(list.len());
            list.push(item);
        }
    }
}

impl Broker {
    pub(super) fn subscribe(&mut self, now: Millis, slot: Slot, subscribe: Subscribe, effects: &mut BrokerEffects) {
        let mut reasons = Vec::with_capacity(subscribe.filters.len());
        let mut with_retained: Vec<(String, SubscriptionOptions)> = Vec::new();
        // A filter repeated thousands of times in one packet must produce only one record and one retained delivery.
        let mut positions: HashMap<String, FilterPositions> = HashMap::new();
        let shared_no_local =
            |f: &FilterOptions| f.no_local && Filter::parse(&f.filter).is_ok_and(|f| f.group().is_some());
        if subscribe.filters.iter().any(shared_no_local) {
            // [MQTT-3.8.3-4]
            self.sessions.close(slot, ReasonCode::PROTOCOL_ERROR, "no local with a shared subscription", effects);
            return;
        }
        let bridge = self.sessions.table.get(slot).is_some_and(|session| session.bridge);
        for mut filter in subscribe.filters {
            if bridge {
                // Give bridges the options that mosquitto gives them, which MQTT 3.1.1 cannot request: no echo, and the
                // RETAIN flag kept.
                filter.no_local = Filter::parse(&filter.filter).is_ok_and(|f| f.group().is_none());
                filter.retain_as_published = true;
            }
            let options = SubscriptionOptions::new(&filter, subscribe.subscription_id);
            match self.add_subscription(now, slot, &filter.filter, options, effects) {
                Ok(new) => {
                    reasons.push(ReasonCode(filter.qos as u8));
                    let send = match filter.retain_handling {
                        RetainHandling::Send => true,
                        RetainHandling::SendIfNew => new,
                        RetainHandling::DoNotSend => false,
                    };
                    let position = positions.entry(filter.filter.clone()).or_default();
                    if send {
                        let delivery = (filter.filter.clone(), options);
                        put(&mut with_retained, &mut position.delivery, delivery);
                    }
                    if let Some(session) = self.sessions.table.get(slot).filter(|s| s.persistent) {
                        let session = session.id;
                        let subscription_id = subscribe.subscription_id;
                        let record = BrokerRecord::Subscribed { session, options: filter, subscription_id };
                        put(&mut effects.records, &mut position.record, record);
                    }
                }
                Err(reason) => {
                    reasons.push(reason);
                    if [ReasonCode::NOT_AUTHORIZED, HIDDEN].contains(&reason) {
                        effects.denied.push(DeniedOperation::Subscribe(filter.filter));
                    }
                }
            }
        }
        effects.replies.push(Packet::Suback(SubscriptionAck { packet_id: subscribe.packet_id, reasons }));
        self.router().start_retained_deliveries(slot, with_retained, effects);
    }

    /// Adds a subscription, or updates the options of an existing one [MQTT-3.8.4-3]. Returns `true` if it is new.
    fn add_subscription(
        &mut self,
        now: Millis,
        slot: Slot,
        filter: &str,
        options: SubscriptionOptions,
        effects: &mut BrokerEffects,
    ) -> Result<bool, ReasonCode> {
        let parsed = Filter::parse(filter).map_err(|error| {
            if matches!(error, TopicError::TooManyLevels(_)) {
                self.sessions.over_limit(slot, Limit::MqttFields);
            }
            ReasonCode::TOPIC_FILTER_INVALID
        })?;
        let session = self.sessions.table.get_mut(slot).ok_or(ReasonCode::UNSPECIFIED)?;
        let connection = session.connection.as_ref().ok_or(ReasonCode::UNSPECIFIED)?;
        if is_hidden(&self.sessions.limits.deny_subscribe, &session.owner, parsed.pattern()) {
            return Err(HIDDEN);
        }
        if !connection.rules.may_receive(parsed.group(), parsed.pattern()) {
            return Err(ReasonCode::NOT_AUTHORIZED);
        }
        match session.subscriptions.binary_search_by(|(f, _)| (**f).cmp(filter)) {
            Ok(at) => session.subscriptions[at].1 = options,
            Err(at) => {
                let limited =
                    if !self.sessions.may_grow(slot, session_memory::subscription_bytes(filter, parsed.levels())) {
                        Some(LimitKind::Subscription)
                    } else if !self.lifecycle().may_match(now, slot, parsed, effects) {
                        Some(LimitKind::Overlap)
                    } else {
                        None
                    };
                if let Some(limited) = limited {
                    // Most clients ignore the SUBACK code, so log the rejection for the operator.
                    self.sessions.log_limit(now, slot, limited, filter, effects);
                    effects.denied.push(DeniedOperation::Limited(filter.to_owned()));
                    return Err(ReasonCode::QUOTA_EXCEEDED);
                }
                self.sessions.put_subscription(slot, at, parsed, filter, options);
                self.sessions.update_usage(slot);
            }
        }
        Ok(self.sessions.subscriptions.insert(parsed, slot, options).is_none())
    }

    pub(super) fn unsubscribe(&mut self, slot: Slot, unsubscribe: &Unsubscribe, effects: &mut BrokerEffects) {
        let mut reasons = Vec::with_capacity(unsubscribe.filters.len());
        for filter in &unsubscribe.filters {
            reasons.push(if Filter::parse(filter).is_err() {
                ReasonCode::TOPIC_FILTER_INVALID
            } else if self.sessions.remove_subscription(slot, filter, effects) {
                ReasonCode::SUCCESS
            } else {
                ReasonCode::NO_SUBSCRIPTION_EXISTED
            });
        }
        effects.replies.push(Packet::Unsuback(SubscriptionAck { packet_id: unsubscribe.packet_id, reasons }));
    }
}
