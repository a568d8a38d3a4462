//! Compares a new configuration with the running one and determines which changes apply without a restart. `[pure]`
//!
//! Such a change is called *live*. [`EdgeConfig::with_changes_of`] decides which keys are live.

use crate::edge::{EdgeConfig, Http, Mqtt, Outbox};
use crate::shared::log::Log;
use crate::syntax::table::{Section, changes};

/// The differences between two configurations, grouped by the component that must be reconfigured.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// A `[[lane]]` was added, removed or changed.
    pub lanes: bool,
    /// The mapping of MQTT messages to events changed. Also set whenever the lanes change.
    pub mappings: bool,
    pub bridges: bool,
    pub modbus: bool,
    pub inferences: bool,
    /// An `[[alert]]` or a `[[series]]` table changed.
    pub alerts: bool,
    pub summaries: bool,
    pub uplink: bool,
    pub listeners: bool,
    /// Whether an HTTP or MQTT limit changed that can be applied without a restart.
    ///
    /// Limits that are announced to clients require a restart and are not included.
    pub limits: bool,
    /// `[identity]` changed, so connected clients must authenticate again.
    pub identity: bool,
    /// The outbox's disk budget (`outbox.max_bytes`) changed.
    pub budget: bool,
    /// Whether the `[downlink]` section changed, which controls configuration updates from the cloud.
    pub downlink: bool,
    pub log_level: bool,
    /// Changes that only take effect after a restart, as `section.key = value` with secrets hidden.
    pub needs_restart: Vec<String>,
}

impl Changes {
    /// Computes the changes from the `running` configuration to `new`.
    pub fn between(running: &EdgeConfig, new: &EdgeConfig) -> Self {
        let lanes = running.lanes != new.lanes;
        let mut needs_restart = Vec::new();
        // Apply the live changes first, so that only the differences that need a restart remain.
        let live = running.clone().with_changes_of(new.clone());
        collect_restart_changes(&live.gateway, &new.gateway, &mut needs_restart);
        collect_restart_changes(&live.http, &new.http, &mut needs_restart);
        collect_restart_changes(&live.mqtt, &new.mqtt, &mut needs_restart);
        collect_restart_changes(&live.tls, &new.tls, &mut needs_restart);
        collect_restart_changes(&live.commands, &new.commands, &mut needs_restart);
        collect_restart_changes(&live.state, &new.state, &mut needs_restart);
        collect_restart_changes(&live.outbox, &new.outbox, &mut needs_restart);
        collect_restart_changes(&live.models, &new.models, &mut needs_restart);
        if running.model != new.model {
            needs_restart.push("[[model]]".to_owned());
        }
        collect_restart_changes(&live.log, &new.log, &mut needs_restart);

        // `moved` and `live` differ only in live keys. Of those in `[mqtt]`, `unmapped` counts as a mapping, and all
        // others count as limits.
        let moved = running.clone().with_listeners_of(new);
        let has_other_unmapped_policy = running.mqtt.unmapped != live.mqtt.unmapped;
        let has_other_mqtt_limits = moved.mqtt != Mqtt { unmapped: running.mqtt.unmapped, ..live.mqtt.clone() };
        // Bridges connect through the uplink's proxy.
        let has_other_bridge_proxy = !new.bridges.is_empty() && running.uplink.proxy_rule() != new.uplink.proxy_rule();
        Self {
            lanes,
            mappings: lanes || running.mappings != new.mappings || has_other_unmapped_policy,
            bridges: running.bridges != new.bridges || has_other_bridge_proxy,
            modbus: running.modbus != new.modbus,
            inferences: running.inferences != new.inferences,
            alerts: running.alerts != new.alerts || running.series != new.series,
            summaries: running.summaries != new.summaries,
            uplink: running.uplink != new.uplink || running.joined != new.joined,
            listeners: running.listeners() != new.listeners(),
            limits: moved.http != live.http || has_other_mqtt_limits,
            identity: running.identity != live.identity,
            budget: running.outbox != live.outbox,
            downlink: running.downlink != new.downlink,
            log_level: running.log.level != new.log.level,
            needs_restart,
        }
    }

    /// Marks all live settings as changed. They must be applied again if an earlier change was only partly applied.
    ///
    /// `[identity]` is left out, because applying it disconnects clients.
    pub fn mark_all_live(&mut self) {
        *self = Self {
            lanes: true,
            mappings: true,
            bridges: true,
            modbus: true,
            inferences: true,
            alerts: true,
            summaries: true,
            uplink: true,
            listeners: true,
            limits: true,
            identity: self.identity,
            budget: true,
            downlink: true,
            log_level: true,
            needs_restart: std::mem::take(&mut self.needs_restart),
        };
    }

    /// Returns the names of the changed settings that apply without a restart.
    pub fn applied_live(&self) -> Vec<&'static str> {
        let all = [
            (self.lanes, "lane"),
            (self.mappings && !self.lanes, "mapping"),
            (self.bridges, "bridge"),
            (self.modbus, "modbus"),
            (self.inferences, "inference"),
            (self.alerts, "alert"),
            (self.summaries, "summary"),
            (self.uplink, "uplink"),
            (self.listeners, "listeners"),
            (self.limits, "limits"),
            (self.identity, "identity"),
            (self.budget, "outbox.max_bytes"),
            (self.downlink, "downlink"),
            (self.log_level, "log.level"),
        ];
        all.into_iter().filter(|(changed, _)| *changed).map(|(_, name)| name).collect()
    }
}

impl EdgeConfig {
    /// Returns this configuration updated with the settings from `new` that can change without a restart.
    #[must_use]
    pub fn with_changes_of(mut self, new: Self) -> Self {
        self = self.with_listeners_of(&new);
        let mqtt = Mqtt {
            unmapped: new.mqtt.unmapped,
            sparkplug_host: new.mqtt.sparkplug_host,
            keep_alive_max: new.mqtt.keep_alive_max,
            session_expiry_max: new.mqtt.session_expiry_max,
            max_sessions: new.mqtt.max_sessions,
            max_queued: new.mqtt.max_queued,
            max_queued_bytes: new.mqtt.max_queued_bytes,
            ..self.mqtt
        };
        let http = Http {
            header_timeout: new.http.header_timeout,
            body_timeout: new.http.body_timeout,
            max_body: new.http.max_body,
            max_batch: new.http.max_batch,
            allowed_hosts: new.http.allowed_hosts,
            dapr_pubsubs: new.http.dapr_pubsubs,
            ..self.http
        };
        let outbox = Outbox { max_bytes: new.outbox.max_bytes, ..self.outbox };
        let log = Log { level: new.log.level, ..self.log };
        let Self {
            lanes,
            mappings,
            bridges,
            modbus,
            inferences,
            series,
            alerts,
            summaries,
            uplink,
            downlink,
            joined,
            identity,
            ..
        } = new;
        Self {
            lanes,
            mappings,
            bridges,
            modbus,
            inferences,
            series,
            alerts,
            summaries,
            uplink,
            downlink,
            joined,
            mqtt,
            http,
            identity,
            outbox,
            log,
            overridden: new.overridden,
            ..self
        }
    }

    fn with_listeners_of(mut self, new: &Self) -> Self {
        self.http.listen = new.http.listen;
        self.http.tls_listen = new.http.tls_listen;
        self.mqtt.listen = new.mqtt.listen;
        self.mqtt.tls_listen = new.mqtt.tls_listen;
        self.mqtt.ws_listen = new.mqtt.ws_listen;
        self.mqtt.wss_listen = new.mqtt.wss_listen;
        self.kept_listeners.clone_from(&new.kept_listeners);
        self
    }
}

/// Adds one line to `lines` for each key in which `new` differs from `running`.
fn collect_restart_changes<S: Section + PartialEq>(running: &S, new: &S, lines: &mut Vec<String>) {
    if running == new {
        return;
    }
    let changed = changes(new, running);
    if changed.is_empty() {
        // The sections differ, but they look the same with their secrets hidden.
        lines.push(format!("a secret of {}", S::NAME));
    }
    lines.extend(changed);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edge::Lane;

    #[test]
    fn config_changes_are_classified_as_live_or_needing_restart() {
        let now = EdgeConfig::default();
        assert_eq!(Changes::between(&now, &now), Changes::default());

        let mut new = now.clone();
        new.lanes.insert(0, Lane { name: "alarms".into(), types: vec!["*.alarm".into()], ..Lane::default() });
        new.uplink.batch_events += 1;
        new.downlink.revoked.push("0123456789abcdef".into());
        new.log.level = "debug".into();
        let changes = Changes::between(&now, &new);
        assert_eq!(changes.applied_live(), ["lane", "uplink", "downlink", "log.level"]);
        assert!(changes.mappings, "a topic may name a lane");
        assert!(changes.needs_restart.is_empty());

        let mut new = now.clone();
        new.http.max_connections = 5;
        new.http.max_batch = 5;
        new.mqtt.receive_max = 7;
        new.mqtt.unmapped = crate::edge::UnmappedPolicy::Local;
        let changes = Changes::between(&now, &new);
        assert_eq!(changes.applied_live(), ["mapping", "limits"]);
        assert_eq!(changes.needs_restart, ["http.max_connections = 5", "mqtt.receive_max = 7"]);

        let mut new = now.clone();
        new.mqtt.listen = None;
        let changes = Changes::between(&now, &new);
        assert_eq!(changes.applied_live(), ["listeners"]);
        assert!(changes.needs_restart.is_empty());

        let mut new = now.clone();
        new.identity.max_events_per_second = 5;
        new.outbox.max_event -= 1;
        new.outbox.max_bytes += 1;
        let changes = Changes::between(&now, &new);
        assert_eq!(changes.applied_live(), ["identity", "outbox.max_bytes"]);
        assert_eq!(changes.needs_restart.len(), 1, "{:?}", changes.needs_restart);
    }
}
