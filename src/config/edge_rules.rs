//! Validation rules that involve several keys of `edge.toml`.

use tidegate_common::event::pattern;

use super::device_rules;
use super::edge::{Downlink, EdgeConfig, Gateway, Http, Lane, MATCHES_NOTHING, Mqtt, Outbox, Uplink};
use super::env::Env;
use super::inference;
use super::names::is_common_host_name;
use super::reader::{ConfigReader, KeyPath};
use super::rules::{Credentials, PULSAR_SCHEMES, check_unique_names};
use super::units::format_size;

/// Sets `gateway.id` to the joined name. Otherwise takes the host name if the key is not set, and warns if that name is
/// unlikely to be unique.
pub(super) fn default_gateway_name(gateway: &mut Gateway, reader: &mut ConfigReader<'_>, env: &Env) {
    let key = KeyPath::of::<Gateway>("id");
    if let Some(joined) = reader.joined() {
        return gateway.id.clone_from(&joined.gateway);
    }
    if reader.is_set(key) {
        return;
    }
    match env.gateway_name() {
        Some(id) => gateway.id = id,
        None => reader.warn(key, format!("is not set and this host has no name; {:?} is used", gateway.id)),
    }
    if is_common_host_name(&gateway.id) {
        let text = format!("is not set, and many hosts are called {:?}; write a name unique in the tenant", gateway.id);
        reader.warn(key, text);
    }
}

/// Validates settings that depend on each other and records the problems in `reader`.
pub(super) fn check(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    device_rules::check(config, reader);
    lanes(&config.lanes, reader);
    limits(config, reader);
    mqtt(config, reader);
    uplink(&config.uplink, reader);
    super::proxy::check(config, reader);
    downlink(&config.downlink, reader);
    super::models::check(&config.model, reader);
    inference::check(&config.inferences, reader);
    super::trace::check(&config.trace, reader);
}

/// Checks that every lane can receive events and that every event type has a lane.
fn lanes(lanes: &[Lane], reader: &mut ConfigReader<'_>) {
    if reader.has_error_in::<Lane>() {
        return;
    }
    check_unique_names::<Lane>(lanes.iter().map(|lane| lane.name.as_str()), reader);
    for (index, lane) in lanes.iter().enumerate().filter(|(_, lane)| lane.types != [MATCHES_NOTHING]) {
        let shadowed: Vec<(&str, &str)> = patterns(lane)
            .into_iter()
            .filter_map(|pattern| Some((pattern, covering_lane(&lanes[..index], pattern)?)))
            .collect();
        let key = KeyPath::in_table::<Lane>(index, if lane.types.is_empty() { "name" } else { "types" });
        if shadowed.len() == patterns(lane).len() {
            let text = format!(
                "can never match: the earlier lane {:?} matches {}; move this [[lane]] before that one",
                shadowed[0].1,
                if shadowed.iter().all(|(_, taker)| *taker == shadowed[0].1) {
                    "all of its events"
                } else {
                    "its events, together with other lanes"
                }
            );
            reader.error(key, text);
        } else if let Some((pattern, taker)) = shadowed.first() {
            reader.warn(
                key,
                format!("{pattern:?} can never match: the earlier lane {taker:?} matches all of its events"),
            );
        }
    }
    for (index, lane) in lanes.iter().enumerate() {
        if lane.priority == 1 && lane.linger.is_some_and(|linger| !linger.is_zero()) {
            let text = "has no effect, because a lane with priority 1 never waits; remove it or change the priority";
            reader.warn(KeyPath::in_table::<Lane>(index, "linger"), text);
        }
    }
    let last = lanes.len().saturating_sub(1);
    if !lanes.iter().any(|lane| patterns(lane).iter().any(|pattern| covers(pattern, "*"))) {
        let text = "no lane receives the remaining event types; add a last [[lane]] with a name and without types";
        reader.error(KeyPath::in_table::<Lane>(last, "types"), text);
    }
}

fn covering_lane<'l>(lanes: &'l [Lane], pattern: &str) -> Option<&'l str> {
    let lane = lanes.iter().find(|lane| patterns(lane).iter().any(|wider| covers(wider, pattern)))?;
    Some(&lane.name)
}

fn patterns(lane: &Lane) -> Vec<&str> {
    if lane.types.is_empty() { vec!["*"] } else { lane.types.iter().map(String::as_str).collect() }
}

/// Returns whether `wider` matches every event type that `narrower` matches.
///
/// This holds exactly if `wider` matches the text of `narrower`, where a `*` in that text can only be matched by
/// another `*`.
fn covers(wider: &str, narrower: &str) -> bool {
    pattern::matches(wider, narrower)
}

/// Reports size limits that contradict each other.
fn limits(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    let (http, uplink) = (&config.http, &config.uplink);
    let body = (KeyPath::of::<Http>("max_body"), http.max_body);
    let inflated = (KeyPath::of::<Http>("max_inflated"), http.max_inflated);
    let memory = (KeyPath::of::<Http>("max_memory"), http.max_memory);
    let window = (KeyPath::of::<Uplink>("window"), uplink.window);
    let batch = (KeyPath::of::<Uplink>("batch_bytes"), uplink.batch_bytes);
    let mut broken = vec![
        (body, inflated, "such a body would be rejected even if uncompressed"),
        (body, memory, "such a body would never fit into memory"),
        (batch, window, "such a batch could never be sent"),
    ];
    broken.retain(|(small, large, _)| small.1 > large.1 && !reader.has_error(small.0) && !reader.has_error(large.0));
    for (small, large, why) in broken {
        // Report the error at the key that the operator actually set.
        let (written, other, is, make) = if reader.is_set(large.0) {
            (large, small, "less", "increase this value")
        } else {
            (small, large, "more", "decrease this value")
        };
        let (given, limit) = (format_size(written.1), format_size(other.1));
        reader.error(
            written.0,
            format!("{given} is {is} than {} ({limit}): {why}; {make} or change the other key", other.0),
        );
    }
}

/// Warns if MQTT messages could be too large to be stored as events, or could be stored twice because deduplication is
/// off.
fn mqtt(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    let (mqtt, outbox) = (&config.mqtt, &config.outbox);
    if mqtt.max_packet > outbox.max_event {
        let (packet, event) = (format_size(mqtt.max_packet), format_size(outbox.max_event));
        let text = format!(
            "{packet} is more than outbox.max_event ({event}): larger messages reach local subscribers but not the cloud"
        );
        reader.warn(KeyPath::of::<Mqtt>("max_packet"), text);
    }
    if outbox.dedup_window.is_zero() {
        let text = "is 0, so a QoS 2 message that is resent after a crash may be stored twice";
        reader.warn(KeyPath::of::<Outbox>("dedup_window"), text.to_owned());
    }
}

fn uplink(uplink: &Uplink, reader: &mut ConfigReader<'_>) {
    // The files from joining are not opened: the gateway repairs them, and root must not follow its links.
    let is_set = |key| reader.is_set(KeyPath::of::<Uplink>(key));
    Credentials {
        token: uplink.token.as_ref(),
        token_file: uplink.token_file.as_deref().filter(|_| is_set("token_file")),
        ca_file: uplink.ca_file.as_deref().filter(|_| is_set("ca_file")),
        urls: uplink
            .pulsar
            .iter()
            .chain(uplink.standby.iter().map(|standby| &standby.url))
            .map(String::as_str)
            .collect(),
        schemes: PULSAR_SCHEMES,
        without_token: "nothing is delivered",
        are_optional: false,
    }
    .check::<Uplink>(reader);
    if uplink.certificate_file.is_some() != uplink.key_file.is_some() {
        let given = if uplink.key_file.is_some() { "key_file" } else { "certificate_file" };
        reader.error(KeyPath::of::<Uplink>(given), "certificate_file and key_file belong together; write both");
    }
    let duplicate = uplink.pulsar.iter().enumerate().find(|(i, url)| uplink.pulsar[..*i].contains(url));
    if let Some((_, url)) = duplicate {
        reader.warn(KeyPath::of::<Uplink>("pulsar"), format!("names {url} twice; write every address once"));
    }
    standby(uplink, reader);
}

/// Checks the standby clusters. Delivery progress is tracked by cluster name, so an address must belong to only one
/// name.
fn standby(uplink: &Uplink, reader: &mut ConfigReader<'_>) {
    if !uplink.standby.is_empty() && uplink.pulsar.is_empty() {
        let text = "has no effect without uplink.pulsar; name the first cluster's address there".to_owned();
        return reader.warn(KeyPath::of::<Uplink>("standby"), text);
    }
    let mut wrong = |text: String| reader.error(KeyPath::of::<Uplink>("standby"), text);
    if uplink.standby.iter().any(|standby| standby.cluster == uplink.cluster) {
        let text = format!(
            "names {}, which is uplink.cluster: write that cluster's addresses into uplink.pulsar, or give each cluster its own name",
            uplink.cluster
        );
        return wrong(text);
    }
    let all = uplink.clusters();
    let urls = || all.iter().flat_map(|cluster| cluster.urls.iter().map(move |url| (&cluster.name, url)));
    let both = urls()
        .find_map(|(name, url)| urls().find(|(other, same)| *same == url && *other != name).map(|o| (url, name, o.0)));
    if let Some((url, one, other)) = both {
        wrong(format!("{url} is an address of {one} and of {other}; list each address under only one cluster name"));
    }
}

/// Validates the health check command in `[downlink]`.
fn downlink(downlink: &Downlink, reader: &mut ConfigReader<'_>) {
    let Some(program) = downlink.health_command.first() else { return };
    if !program.starts_with('/') {
        let text = format!("{program:?} is not an absolute path; write the program's full path, starting with /");
        reader.error(KeyPath::of::<Downlink>("health_command"), text);
    }
    if downlink.health_timeout >= downlink.trial_timeout {
        let text = "is not shorter than trial_timeout, within which the health command must succeed; make it shorter";
        reader.error(KeyPath::of::<Downlink>("health_timeout"), text);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn event_type_pattern_is_recognized_as_superset_of_narrower_pattern() {
        for (wider, narrower) in
            [("*", "*.alarm"), ("*", "*"), ("*", ""), ("a*", "a*b"), ("*.alarm", "x*.alarm"), ("a", "a")]
        {
            assert!(covers(wider, narrower), "{wider} {narrower}");
        }
        for (wider, narrower) in [("*.alarm", "*"), ("a*b", "a*"), ("a", "*"), ("", "a"), ("a*", "*a")] {
            assert!(!covers(wider, narrower), "{wider} {narrower}");
        }
    }

    proptest! {
        /// A pattern matches everything that the patterns it covers match.
        #[test]
        fn event_type_matching_a_narrower_pattern_also_matches_the_wider_pattern(wider in "[ab*]{0,6}", narrower in "[ab*]{0,6}", fill in "[ab]{0,2}") {
            if covers(&wider, &narrower) {
                let event_type = narrower.replace('*', &fill);
                prop_assert!(covers(&wider, &event_type), "{} {} {}", wider, narrower, event_type);
            }
        }
    }
}
