//! Lists every limit for which a client can be refused, with the remedy. `[pure]`
//!
//! `docs/reference/limits.md` has the same list, and [`super::refusals`] reports the refusals.

/// The kind of process that has a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    Edge,
    Cloud,
    Both,
}

#[derive(Clone, Copy, Debug)]
pub struct LimitInfo {
    pub side: Side,
    /// The configuration key, or a name with hyphens if the limit has no key of its own. It is a metric label, so it
    /// must not change after a release.
    pub name: &'static str,
    /// The limited thing. It completes the words "the limit on".
    pub what: &'static str,
    pub remedy: &'static str,
}

macro_rules! limits {
    ($($Limit:ident, $side:ident, $name:literal, $what:literal, $remedy:literal;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Limit { $($Limit,)* }

        impl Limit {
            pub const ALL: &'static [Self] = &[$(Self::$Limit,)*];

            pub const fn info(self) -> LimitInfo {
                TABLE[self as usize]
            }
        }

        const TABLE: &[LimitInfo] = &[$(LimitInfo { side: Side::$side, name: $name, what: $what, remedy: $remedy },)*];
    };
}

limits! {
    DeviceConnections, Edge, "identity.max_connections", "connections of one device or user name",
        "raise identity.max_connections, or give each client its own name";
    DeviceEvents, Edge, "identity.max_events_per_second", "events per second of one device",
        "raise identity.max_events_per_second, or the same key in the devices file";
    DeviceBytes, Edge, "identity.max_bytes_per_second", "bytes per second of one device",
        "raise identity.max_bytes_per_second, or the same key in the devices file";
    TotalEvents, Edge, "identity.total_events_per_second", "events per second of all devices",
        "raise identity.total_events_per_second";
    TotalBytes, Edge, "identity.total_bytes_per_second", "bytes per second of all devices",
        "raise identity.total_bytes_per_second";
    FailedLogins, Edge, "identity.lockout_after", "failed logins of one name from one address",
        "correct the client's credential, or raise identity.lockout_after";
    PasswordQueue, Edge, "password-queue", "logins that wait for a password check",
        "use tokens instead of passwords, or let clients connect at different times";
    HttpConnections, Edge, "http.max_connections", "HTTP connections, in total or from one address",
        "raise http.max_connections";
    CommandListeners, Edge, "command-listeners", "HTTP requests that wait for commands",
        "raise http.max_connections";
    HttpHead, Both, "http-head", "the size of a request's path and headers",
        "send fewer or shorter headers";
    HttpBody, Edge, "http.max_body", "the size of a request body",
        "send smaller requests, or raise http.max_body";
    HttpBodyTime, Edge, "http.body_timeout", "the time to send a request body",
        "send smaller requests, or raise http.body_timeout";
    HttpInflated, Edge, "http-inflated", "the size of a decompressed request body",
        "send smaller requests, or raise http.max_body";
    HttpBatch, Edge, "http.max_batch", "events in one request",
        "send smaller requests, or raise http.max_batch";
    HttpMemory, Edge, "http.max_memory", "memory for request bodies",
        "raise http.max_memory";
    InfluxJson, Edge, "influx-json", "the size of one request's Influx lines as JSON",
        "send fewer lines per request";
    EventSize, Edge, "outbox.max_event", "the size of an event",
        "split the event, or raise outbox.max_event";
    OutboxSpace, Edge, "outbox.max_bytes", "disk space for events, in total, per lane or per sender",
        "restore the link to the broker, free up disk space, or raise outbox.max_bytes or the lane's max_bytes";
    DiskQueue, Edge, "disk-queue", "events that wait for the disk",
        "send fewer events, or use a faster disk";
    WaitingCommands, Edge, "commands.max_waiting", "commands that wait for one device",
        "cancel commands, or raise commands.max_waiting";
    CommandBytes, Edge, "commands.max_bytes", "the size of all commands and device configurations",
        "cancel commands, or raise commands.max_bytes";
    CommandSize, Edge, "command-size", "the size of a command or device configuration",
        "send less data, or raise commands.max_bytes";
    StateBytes, Edge, "state.max_bytes", "the size of the state store, in total or per client",
        "delete keys, or raise state.max_bytes";
    StateValue, Edge, "state-value", "the size of a value in the state store",
        "split the value, or raise state.max_bytes";
    StateTransaction, Edge, "state-transaction", "the size of a transaction in the state store",
        "split the transaction";
    MqttConnections, Edge, "mqtt.max_connections", "MQTT connections, in total or from one address",
        "raise mqtt.max_connections";
    MqttConnectTime, Edge, "mqtt.connect_timeout", "the time to connect and log in over MQTT",
        "check the client's network, or raise mqtt.connect_timeout";
    MqttPacket, Edge, "mqtt.max_packet", "the size of an MQTT packet",
        "send smaller packets, or raise mqtt.max_packet";
    MqttInFlight, Edge, "mqtt.receive_max", "unfinished QoS 2 messages of one client",
        "let the client send fewer at a time, or raise mqtt.receive_max";
    MqttAliases, Edge, "mqtt-topic-aliases", "topic aliases of one client",
        "let the client use fewer";
    MqttSessions, Edge, "mqtt.max_sessions", "MQTT sessions",
        "raise mqtt.max_sessions";
    MqttSessionState, Edge, "mqtt.max_state_bytes", "memory for subscriptions, wills and other session state",
        "raise mqtt.max_state_bytes";
    MqttOverlap, Edge, "mqtt-overlap", "subscriptions of one device that match the same message",
        "raise identity.max_connections";
    MqttRetained, Edge, "mqtt.max_retained_bytes", "the size of retained messages",
        "delete retained messages, or raise mqtt.max_retained_bytes";
    MqttQueue, Edge, "mqtt.max_queued", "the number or size of messages that wait for one subscriber",
        "let the subscriber catch up, or raise mqtt.max_queued or mqtt.max_queued_bytes";
    MqttQueueBytes, Edge, "mqtt.max_queued_bytes", "the size of QoS 0 messages that wait for one subscriber",
        "let the subscriber catch up, or raise mqtt.max_queued_bytes";
    MqttAllQueues, Edge, "mqtt.max_total_bytes", "the size of messages that wait for all subscribers",
        "let subscribers catch up, or raise mqtt.max_total_bytes";
    MqttFields, Edge, "mqtt-fields", "the size of an MQTT topic, client ID, will or list in a packet",
        "make it shorter (see Limits in docs/reference/mqtt.md)";
    MqttMemory, Edge, "mqtt-memory", "memory for MQTT packets that are being received",
        "send smaller packets, or fewer at a time";
    MqttTransferTime, Edge, "mqtt-transfer-time", "the time to send or read a large MQTT packet",
        "check the client's network, or use smaller messages";
    MqttWills, Edge, "mqtt-wills", "wills that wait for the disk",
        "use smaller wills, or a faster disk";
    ApiConnections, Cloud, "api-connections", "connections to the API, in total or from one address",
        "close idle connections";
    ApiRequests, Cloud, "http.max_requests", "requests per second from one address",
        "send fewer requests, or raise http.max_requests";
    ApiWrongTokens, Cloud, "api-wrong-tokens", "wrong tokens from one address",
        "correct the client's token";
    JoinRequests, Cloud, "join-requests", "renewals of one key, and joins or refused joins from one address",
        "give clones their own names, or correct the client's join token";
    ApiRequestSize, Cloud, "api-request-size", "the size of a request's body or query",
        "send smaller requests";
    ApiBodyTime, Cloud, "api-body-time", "the time to send a request body or a model",
        "check the client's network";
    ApiMemory, Cloud, "api-memory", "memory for request bodies",
        "send fewer large requests at a time";
    Subscribers, Cloud, "http.max_listeners", "subscribers of the live stream",
        "raise http.max_listeners or the open file limit, and use WebSocket beyond 10,000 subscribers";
    SubscriberLag, Cloud, "stream-lag", "how far a subscriber of the live stream may fall behind",
        "let the subscriber read faster, or give it a filter";
    Replays, Cloud, "replays", "running replays",
        "wait for a replay to finish, or stop one";
    Rollouts, Cloud, "rollouts", "running rollouts",
        "wait for a rollout to finish, or abort one";
    ModelUploads, Cloud, "model-uploads", "concurrent model uploads",
        "upload fewer models at a time";
    ModelSize, Cloud, "models.max_bytes", "the size of a model",
        "make the model smaller, or raise models.max_bytes";
    Models, Cloud, "model-catalog", "models in the catalog",
        "publish the file as a version of an existing model";
    BrokerConnections, Cloud, "broker-connections",
        "connections to the embedded broker, where those without a login give way",
        "close idle connections, or move to a Pulsar cluster";
    BrokerDisk, Cloud, "broker.disk_max", "disk space for the embedded broker's messages",
        "let consumers catch up, free up disk space, or raise broker.disk_max";
    BrokerRoleDisk, Cloud, "broker-role-disk", "one role's share of the embedded broker's disk space",
        "let consumers catch up, raise broker.disk_max, or revoke the gateway if it was stolen";
    BrokerRoleClients, Cloud, "broker-role-clients", "one role's connections, producers or consumers at the broker",
        "give each gateway its own role, or revoke the gateway if it was stolen";
    BrokerMessage, Cloud, "broker-message", "the size of a message to the embedded broker",
        "send smaller messages";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_documentation_matches_the_limit_table() {
        let page = include_str!("../../../docs/reference/limits.md");
        let listed: Vec<&str> = page.lines().filter(|line| line.starts_with("| `")).collect();
        let row = |info: &LimitInfo| format!("| `{}` | {} | {} |", info.name, info.what, info.remedy);
        assert_eq!(listed, TABLE.iter().map(row).collect::<Vec<_>>());
    }

    #[test]
    fn remedy_text_of_each_configurable_limit_names_its_configuration_key() {
        for info in TABLE.iter().filter(|info| info.name.contains('.')) {
            assert!(info.remedy.contains(info.name), "{info:?}");
        }
    }
}
