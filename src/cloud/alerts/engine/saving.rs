//! Converts the engine's state to its stored format, and back. `[pure]`

use std::collections::BTreeSet;

use super::episode_ids::EpisodeIds;
use super::record::{Cause, Delivery, EpisodeSource, Record, SentState};
use super::table::{Drops, GatewayTable};
use super::{SavedState, format};
use crate::destination::destinations_of;
use tidegate_api::alerts::{Alert, Key, Silence, State};

impl From<&SavedState> for format::SavedState {
    fn from(state: &SavedState) -> Self {
        Self {
            elapsed_ms: state.elapsed_ms,
            position: state.position.clone(),
            rules: state.rules.clone(),
            receivers: state.receivers.clone(),
            tables: state.tables.iter().map(|(gateway, table)| (gateway.clone(), table.into())).collect(),
            last_number: state.last_number,
            silences: state.silences.iter().map(Into::into).collect(),
            recent: state.recent.iter().map(Into::into).collect(),
            dropped: state.dropped.clone(),
        }
    }
}

impl From<format::SavedState> for SavedState {
    fn from(saved: format::SavedState) -> Self {
        Self {
            elapsed_ms: saved.elapsed_ms,
            position: saved.position,
            rules: saved.rules,
            destinations: saved.receivers.iter().flat_map(destinations_of).collect(),
            receivers: saved.receivers,
            tables: saved.tables.into_iter().map(|(gateway, table)| (gateway, table.into())).collect(),
            last_number: saved.last_number,
            silences: saved.silences.into_iter().map(Into::into).collect(),
            recent: saved.recent.into_iter().map(Into::into).collect(),
            dropped: saved.dropped,
        }
    }
}

impl From<&GatewayTable> for format::GatewayTable {
    fn from(table: &GatewayTable) -> Self {
        let convert = |records: &[Record]| records.iter().map(Into::into).collect();
        Self {
            devices: table.devices.iter().map(|(device, records)| (device.clone(), convert(records))).collect(),
            ended: (&table.ended).into(),
            abandoned: (&table.abandoned).into(),
            firing: table.firing,
            size: table.size,
            drops: table.drops.map(|Drops { count, last_ms }| format::Drops { count, last_ms }),
        }
    }
}

impl From<format::GatewayTable> for GatewayTable {
    fn from(saved: format::GatewayTable) -> Self {
        let convert = |records: Vec<format::Record>| records.into_iter().map(Into::into).collect();
        Self {
            devices: saved.devices.into_iter().map(|(device, records)| (device, convert(records))).collect(),
            ended: saved.ended.into(),
            abandoned: saved.abandoned.into(),
            firing: saved.firing,
            size: saved.size,
            drops: saved.drops.map(|format::Drops { count, last_ms }| Drops { count, last_ms }),
            unknown_since_ms: None,
        }
    }
}

impl From<&EpisodeIds> for format::EpisodeIds {
    fn from(ids: &EpisodeIds) -> Self {
        Self { order: ids.order.iter().copied().collect(), last_day: ids.last_day, added_that_day: ids.added_that_day }
    }
}

impl From<format::EpisodeIds> for EpisodeIds {
    fn from(saved: format::EpisodeIds) -> Self {
        Self {
            order: saved.order.into(),
            last_day: saved.last_day,
            added_that_day: saved.added_that_day,
            index: BTreeSet::new(),
        }
    }
}

impl From<&Record> for format::Record {
    fn from(record: &Record) -> Self {
        Self {
            number: record.number,
            alert: (&record.alert).into(),
            cause: (&record.cause).into(),
            ripe_ms: record.ripe_ms,
            changed_ms: record.changed_ms,
            longest_pause_ms: record.longest_pause_ms,
            deliveries: record
                .deliveries
                .iter()
                .map(|(receiver, delivery)| (receiver.clone(), delivery.into()))
                .collect(),
        }
    }
}

impl From<format::Record> for Record {
    fn from(saved: format::Record) -> Self {
        Self {
            number: saved.number,
            alert: saved.alert.into(),
            cause: saved.cause.into(),
            ripe_ms: saved.ripe_ms,
            changed_ms: saved.changed_ms,
            longest_pause_ms: saved.longest_pause_ms,
            deliveries: saved.deliveries.into_iter().map(|(receiver, delivery)| (receiver, delivery.into())).collect(),
        }
    }
}

impl From<&Alert> for format::Alert {
    fn from(alert: &Alert) -> Self {
        Self {
            rule: alert.key.rule.clone(),
            gateway: alert.key.gateway.clone(),
            device: alert.key.device.clone(),
            series: alert.key.series.clone(),
            severity: alert.severity,
            facts: alert.facts.clone(),
            unwatched_because: alert.unwatched_because.clone(),
            state: alert.state.into(),
            is_rule_changed: alert.is_rule_changed,
            since_ms: alert.since_ms,
            until_ms: alert.until_ms,
            episodes: alert.episodes,
            stale_since_ms: alert.stale_since_ms,
            acknowledged_by: alert.acknowledged_by.clone(),
            groups: alert.groups.clone(),
            labels: alert.labels.clone(),
        }
    }
}

impl From<format::Alert> for Alert {
    fn from(saved: format::Alert) -> Self {
        let key = Key { rule: saved.rule, gateway: saved.gateway, device: saved.device, series: saved.series };
        Self {
            unwatched_because: saved.unwatched_because,
            state: saved.state.into(),
            is_rule_changed: saved.is_rule_changed,
            until_ms: saved.until_ms,
            episodes: saved.episodes,
            stale_since_ms: saved.stale_since_ms,
            acknowledged_by: saved.acknowledged_by,
            groups: saved.groups,
            labels: saved.labels,
            ..Self::firing(key, saved.severity, saved.facts, saved.since_ms)
        }
    }
}

impl From<State> for format::State {
    fn from(state: State) -> Self {
        match state {
            State::Pending => Self::Pending,
            State::Firing => Self::Firing,
            State::Resolved => Self::Resolved,
            State::Unwatched => Self::Unwatched,
        }
    }
}

impl From<format::State> for State {
    fn from(saved: format::State) -> Self {
        match saved {
            format::State::Pending => Self::Pending,
            format::State::Firing => Self::Firing,
            format::State::Resolved => Self::Resolved,
            format::State::Unwatched => Self::Unwatched,
        }
    }
}

impl From<&Cause> for format::Cause {
    fn from(cause: &Cause) -> Self {
        match cause {
            Cause::Condition(when) => Self::Condition(*when),
            Cause::Episode(source) => Self::Episode(source.into()),
            Cause::Limit => Self::Limit,
        }
    }
}

impl From<format::Cause> for Cause {
    fn from(saved: format::Cause) -> Self {
        match saved {
            format::Cause::Condition(when) => Self::Condition(when),
            format::Cause::Episode(source) => Self::Episode(source.into()),
            format::Cause::Limit => Self::Limit,
        }
    }
}

impl From<&EpisodeSource> for format::EpisodeSource {
    fn from(source: &EpisodeSource) -> Self {
        Self {
            id: source.id,
            is_local: source.is_local,
            seq: source.seq,
            incarnation: source.incarnation.clone(),
            worst: source.worst,
        }
    }
}

impl From<format::EpisodeSource> for EpisodeSource {
    fn from(saved: format::EpisodeSource) -> Self {
        Self {
            id: saved.id,
            is_local: saved.is_local,
            seq: saved.seq,
            incarnation: saved.incarnation,
            worst: saved.worst,
            missing_since_ms: None,
        }
    }
}

impl From<&Delivery> for format::Delivery {
    fn from(delivery: &Delivery) -> Self {
        Self { last: delivery.last.map(Into::into), rejections: delivery.rejections, retry_ms: delivery.retry_ms }
    }
}

impl From<format::Delivery> for Delivery {
    fn from(saved: format::Delivery) -> Self {
        Self { last: saved.last.map(Into::into), rejections: saved.rejections, retry_ms: saved.retry_ms }
    }
}

impl From<SentState> for format::SentState {
    fn from(sent: SentState) -> Self {
        Self { state: sent.state.into(), episodes: sent.episodes, elapsed_ms: sent.elapsed_ms }
    }
}

impl From<format::SentState> for SentState {
    fn from(saved: format::SentState) -> Self {
        Self { state: saved.state.into(), episodes: saved.episodes, elapsed_ms: saved.elapsed_ms }
    }
}

impl From<&Silence> for format::Silence {
    fn from(silence: &Silence) -> Self {
        Self {
            id: silence.id.clone(),
            rule: silence.rule.clone(),
            gateway: silence.gateway.clone(),
            device: silence.device.clone(),
            until_ms: silence.until_ms,
            by: silence.by.clone(),
            reason: silence.reason.clone(),
        }
    }
}

impl From<format::Silence> for Silence {
    fn from(saved: format::Silence) -> Self {
        Self {
            id: saved.id,
            rule: saved.rule,
            gateway: saved.gateway,
            device: saved.device,
            until_ms: saved.until_ms,
            by: saved.by,
            reason: saved.reason,
        }
    }
}
