//! Validation rules for the device-facing sections: ports, certificates, authentication, mappings and bridges.

use std::net::SocketAddr;

use super::edge::{
    Bridge, ClientCertificates, Commands, EdgeConfig, Http, Identity, IdentityMode, Lane, Mapping, Mqtt, Tls,
};
use super::filter::{Filter, is_several, level_named, name_of};
use super::presets;
use super::reader::{ConfigReader, KeyPath};
use super::rules::{check_unique_names, collide};
use super::urls::is_loopback;

/// Runs all checks of the device-facing sections and records the problems in `reader`.
pub(super) fn check(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    ports(config, reader);
    certificates(config, reader);
    identity_mode(config, reader);
    credentials_without_tls(config, reader);
    mappings(config, reader);
    bridges(config, reader);
    super::modbus::check(&config.modbus, reader);
    command_topics(&config.commands, reader);
}

fn command_topics(commands: &Commands, reader: &mut ConfigReader<'_>) {
    for (key, topic) in [("topic", &commands.topic), ("config_topic", &commands.config_topic)] {
        if !topic.split('/').any(|level| level == "{device}") || topic.contains(['+', '#']) || topic.starts_with('$') {
            let text = format!("{topic:?} must have {{device}} as a level, no + or #, and not begin with $");
            reader.error(KeyPath::of::<Commands>(key), text);
        }
    }
    let inside = commands.config_topic.strip_prefix(commands.topic.as_str());
    if inside.is_some_and(|rest| rest.is_empty() || rest.starts_with('/')) {
        let text =
            format!("is below commands.topic, {:?}, where each level is a command; choose another", commands.topic);
        reader.error(KeyPath::of::<Commands>("config_topic"), text);
    }
}

/// Returns the key and address of every enabled listener, in file order.
fn listeners(config: &EdgeConfig) -> Vec<(KeyPath, SocketAddr)> {
    let (http, mqtt) = (&config.http, &config.mqtt);
    let all = [
        (KeyPath::of::<Http>("listen"), Some(http.listen)),
        (KeyPath::of::<Http>("tls_listen"), http.tls_listen),
        (KeyPath::of::<Mqtt>("listen"), mqtt.listen),
        (KeyPath::of::<Mqtt>("tls_listen"), mqtt.tls_listen),
        (KeyPath::of::<Mqtt>("ws_listen"), mqtt.ws_listen),
        (KeyPath::of::<Mqtt>("wss_listen"), mqtt.wss_listen),
    ];
    all.into_iter().filter_map(|(key, address)| Some((key, address?))).collect()
}

impl EdgeConfig {
    /// Returns whether any listener is reachable from other machines.
    pub fn is_exposed(&self) -> bool {
        listeners(self).iter().any(|(_, address)| !address.ip().is_loopback())
    }
}

fn ports(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    let all = listeners(config);
    for (i, (key, address)) in all.iter().enumerate() {
        let earlier = all[..i].iter().find(|(other, taken)| collide(*address, *taken) && !reader.has_error(*other));
        if let Some((other, taken)) = earlier {
            reader.error(*key, format!("uses the same port as {other} ({taken}); choose another"));
        }
    }
}

fn certificates(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    let tls = &config.tls;
    check_tls_keys(tls, reader);
    let tls_listeners = [
        (KeyPath::of::<Http>("tls_listen"), config.http.tls_listen),
        (KeyPath::of::<Mqtt>("tls_listen"), config.mqtt.tls_listen),
        (KeyPath::of::<Mqtt>("wss_listen"), config.mqtt.wss_listen),
    ];
    for (key, _) in tls_listeners.into_iter().filter(|(_, address)| address.is_some() && tls.certificate_file.is_none())
    {
        let text = "needs tls.certificate_file and tls.key_file; \"tidegate keys\" creates both".to_owned();
        reader.error(key, text);
    }
}

/// Checks that the keys of `[tls]` that depend on each other are set together.
pub(super) fn check_tls_keys(tls: &Tls, reader: &mut ConfigReader<'_>) {
    let (certificate, private) = (KeyPath::of::<Tls>("certificate_file"), KeyPath::of::<Tls>("key_file"));
    if tls.certificate_file.is_some() && tls.key_file.is_none() {
        reader.error(certificate, "needs tls.key_file as well; \"tidegate keys\" creates both".to_owned());
    }
    if tls.key_file.is_some() && tls.certificate_file.is_none() {
        reader.error(private, "needs tls.certificate_file as well; \"tidegate keys\" creates both".to_owned());
    }
    if tls.client_certificates != ClientCertificates::Off && tls.client_ca_file.is_none() {
        let text =
            "needs tls.client_ca_file: the CA certificates that client certificates are verified against".to_owned();
        reader.error(KeyPath::of::<Tls>("client_certificates"), text);
    }
}

/// Requires an explicit `identity.mode` if any listener is reachable from other machines.
fn identity_mode(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    let mode = KeyPath::of::<Identity>("mode");
    let reached = listeners(config).into_iter().find(|(_, address)| !address.ip().is_loopback());
    if let (Some((key, address)), None) = (reached, config.identity.mode)
        && !reader.has_error(mode)
        && !reader.has_error(key)
    {
        let text = format!(
            "{address} can be reached by other machines; set identity.mode = \"required\", or \"open\" \
             on a closed network"
        );
        reader.error(key, text);
    }
}

/// Warns about each listener on which other machines would send their credentials unencrypted.
fn credentials_without_tls(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    let identity = &config.identity;
    let has_credentials = identity.devices_file.is_some() || identity.jwt_key_file.is_some();
    if identity.mode != Some(IdentityMode::Required) && !has_credentials {
        return;
    }
    for (key, address, with_tls) in [
        (KeyPath::of::<Http>("listen"), Some(config.http.listen), "http.tls_listen"),
        (KeyPath::of::<Mqtt>("listen"), config.mqtt.listen, "mqtt.tls_listen"),
        (KeyPath::of::<Mqtt>("ws_listen"), config.mqtt.ws_listen, "mqtt.wss_listen"),
    ] {
        if let Some(address) = address.filter(|address| !address.ip().is_loopback() && !reader.has_error(key)) {
            let text = format!(
                "{address} has no TLS, so tokens and passwords cross the network unencrypted; let devices use \
                 {with_tls}, and write 127.0.0.1:{} here",
                address.port()
            );
            reader.warn(key, text);
        }
    }
}

fn mappings(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    if reader.has_error_in::<Lane>() {
        return;
    }
    let mut of_presets: Vec<(&str, Filter)> = Vec::new();
    for (index, mapping) in config.mappings.iter().enumerate() {
        let known = |name: &String| config.lanes.iter().any(|lane| lane.name == *name);
        if let Some(lane) = mapping.lane.as_ref().filter(|name| !known(name)) {
            let text = format!("there is no lane {lane:?}; write [[lane]] name = {lane:?}, or name another");
            reader.error(KeyPath::in_table::<Mapping>(index, "lane"), text);
        }
        let key = |name| KeyPath::in_table::<Mapping>(index, name);
        let expanded = presets::expand(mapping, index, reader);
        if mapping_topics(mapping, &expanded, index, reader).is_none() {
            continue;
        }
        for (name, template) in [("type", &mapping.r#type), ("subject", &mapping.subject)] {
            let Some(template) = template else { continue };
            let targets = expanded.iter().filter(|target| target.upstream || mapping.preset.is_none());
            // `Ok` sorts first, so one topic that has the template's levels is enough.
            if let Some(Err(why)) = targets.map(|target| check_template(template, &target.topic)).min() {
                reader.error(key(name), why);
            }
        }
        if config.identity.mode == Some(IdentityMode::Required) {
            foreign_subject(mapping, index, reader);
        }
        if let Some(preset) = mapping.preset {
            of_presets.extend(expanded.iter().map(|target| (preset, Filter::new(&target.topic))));
        } else if let Some((preset, _)) = of_presets.iter().find(|(_, filter)| filter.matches(&mapping.topic)) {
            let text =
                format!("the earlier preset {preset:?} matches these topics first; move this [[mapping]] before it");
            reader.warn(key("topic"), text);
        }
    }
}

/// Warns if a mapping's subject can differ from the sender's name, because such a subject is stored with a prefix.
///
/// `tidegate doctor config` judges the subject `{device}`, which depends on the devices file.
fn foreign_subject(mapping: &Mapping, index: usize, reader: &mut ConfigReader<'_>) {
    let key = |name| KeyPath::in_table::<Mapping>(index, name);
    let Some(subject) = mapping.subject.as_deref().filter(|_| mapping.upstream && mapping.preset.is_none()) else {
        return;
    };
    let is_sender = |name| subject == format!("{{{name}}}") && level_named(&mapping.topic, name).is_none();
    if subject == "{device}" || is_sender("sender") || is_sender("user") || reader.is_set(key("verify_subject")) {
        return;
    }
    let text = format!(
        "{subject:?} is stored as \"SENDER/{subject}\" unless it is the sender's name or in its speaks_for; add \
         verify_subject = true to this [[mapping]] to accept that, or verify_subject = false to let every sender use \
         these subjects"
    );
    reader.warn(key("subject"), text);
}

/// Validates the topic settings of one `[[mapping]]` table. Returns `None` if any of them is invalid.
fn mapping_topics(mapping: &Mapping, expanded: &[Mapping], index: usize, reader: &mut ConfigReader<'_>) -> Option<()> {
    let key = |name| KeyPath::in_table::<Mapping>(index, name);
    let (has_preset, has_topic) = (reader.is_set(key("preset")), reader.is_set(key("topic")));
    let (name, text) = match (has_preset, has_topic) {
        (true, true) => {
            ("topic", "cannot be combined with preset; set base_topic, or write another [[mapping]] before this one")
        }
        (true, false) if mapping.preset.is_none() => return None,
        (true, false) if mapping.base_topic.as_ref().is_some_and(|base| base.ends_with('#')) => {
            ("base_topic", "ends with #; write only the first levels of the topics")
        }
        (false, false) => {
            ("topic", "is missing; write topic = \"plants/{plant}/{device}/telemetry\", or name a preset")
        }
        (false, true) if mapping.base_topic.is_some() => ("base_topic", "has no effect without preset; remove it"),
        (false, true) if mapping.topic_properties && !mapping.topic.ends_with('#') => {
            ("topic_properties", "needs a topic that ends with #; write # where the properties are")
        }
        _ => {
            let wrong = |target: &Mapping| {
                check_named_levels(&target.topic).err().map(|why| format!("{:?} {why}", target.topic))
            };
            let Some(text) = expanded.iter().find_map(wrong) else { return Some(()) };
            reader.error(key(if has_preset { "base_topic" } else { "topic" }), text);
            return None;
        }
    };
    reader.error(key(name), text);
    None
}

/// Placeholders that every mapping template can use, in addition to the named levels of its topic.
const BUILTIN_PLACEHOLDERS: [&str; 4] = ["topic", "client", "sender", "user"];

/// Names that cannot be given to a `{name}` level in a topic filter, because they are built-in placeholders.
///
/// `{sender}` and `{user}` are allowed, and override the built-in placeholders of the same name.
const RESERVED_NAMES: [&str; 2] = ["topic", "client"];

/// Checks that a mapping's topic filter can match, and that each placeholder is a whole level with a unique name.
fn check_named_levels(topic: &str) -> Result<(), String> {
    if tidegate_common::event::topic::is_reserved(topic) && !topic.starts_with("$dapr/") {
        return Err("never matches: $SYS and $share are reserved for the broker; remove this [[mapping]]".to_owned());
    }
    if topic.split('/').filter(|level| is_several(level)).count() > 1 {
        return Err("has two levels such as {name...}; keep one".to_owned());
    }
    let mut seen: Vec<&str> = Vec::new();
    for level in topic.split('/').filter(|level| level.contains(['{', '}'])) {
        let is_name =
            |name: &&str| !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || c == '_' || c == '-');
        let Some(name) = name_of(level).filter(is_name) else {
            return Err(format!(
                "has the level {level:?}; a name is a whole level such as {{device}}: letters, digits, -, _"
            ));
        };
        if RESERVED_NAMES.contains(&name) {
            return Err(format!("names a level {level}, which is a built-in placeholder; choose another name"));
        }
        if seen.contains(&name) {
            return Err(format!("has the level {level} twice; give each a name of its own, or write + for one"));
        }
        seen.push(name);
    }
    Ok(())
}

/// Checks that the braces in `template` are balanced and that every placeholder is defined.
pub(super) fn check_template(template: &str, topic: &str) -> Result<(), String> {
    let unpaired = || format!("{template:?} has a {{ or }} that is not part of a {{name}}; remove it");
    let mut rest = template;
    while let Some((before, after)) = rest.split_once('{') {
        let (name, after) = after.split_once('}').ok_or_else(unpaired)?;
        if before.contains('}') || name.contains('{') {
            return Err(unpaired());
        }
        let named = topic.split('/').any(|level| name_of(level) == Some(name.trim_end_matches("...")));
        if !named && !BUILTIN_PLACEHOLDERS.contains(&name) {
            return Err(format!(
                "{{{name}}} is not a level of the topic {topic:?}; name a level {{{name}}}, or use {{topic}} or {{client}}"
            ));
        }
        rest = after;
    }
    if rest.contains('}') { Err(unpaired()) } else { Ok(()) }
}

fn bridges(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    let bridges = &config.bridges;
    if reader.has_error_in::<Bridge>() {
        return;
    }
    check_unique_names::<Bridge>(bridges.iter().map(|bridge| bridge.name.as_str()), reader);
    for (index, bridge) in bridges.iter().enumerate() {
        let key = |name| KeyPath::in_table::<Bridge>(index, name);
        if bridge.password.is_some() && bridge.password_file.is_some() {
            reader.error(key("password"), "is given twice, with password_file; keep one".to_owned());
        }
        if bridge.certificate_file.is_some() != bridge.key_file.is_some() {
            let given = if bridge.key_file.is_some() { "key_file" } else { "certificate_file" };
            reader.error(key(given), "certificate_file and key_file belong together; write both".to_owned());
        }
        let password = if bridge.password.is_some() { "password" } else { "password_file" };
        let has_password = bridge.password.is_some() || bridge.password_file.is_some();
        if has_password && bridge.user_name.is_none() {
            // MQTT 3.1.1 §3.1.2.9.
            reader.error(
                key(password),
                "needs user_name as well: MQTT 3.1.1 does not allow a password without one".to_owned(),
            );
        }
        if has_password && is_unencrypted(&bridge.url) {
            reader.warn(key(password), format!("goes to {} unencrypted; write mqtts:// to use TLS", bridge.url));
        }
        let listeners = [("mqtt.listen", config.mqtt.listen), ("mqtt.tls_listen", config.mqtt.tls_listen)];
        let own_listener = listeners
            .into_iter()
            .find(|(_, address)| address.is_some_and(|address| is_own_listener(&bridge.url, address)));
        if let Some((listener, _)) = own_listener {
            let text = format!("is this gateway's own {listener}: messages would loop forever; name another broker");
            reader.error(key("url"), text);
        }
        if bridge.topics.is_empty() {
            reader.error(key("topics"), "is empty; name at least one topic, or leave this [[bridge]] out".to_owned());
        }
        let is_same_client = |other: &&Bridge| other.url == bridge.url && other.client_id == bridge.client_id;
        if bridge.client_id.is_some() && bridges[..index].iter().any(|other| is_same_client(&other)) {
            let text = "is already used by an earlier [[bridge]] to the same broker, so they would disconnect each other; choose another";
            reader.error(key("client_id"), text.to_owned());
        }
        let tls = bridge.ca_file.is_some() || bridge.certificate_file.is_some();
        if tls && bridge.url.starts_with("mqtt://") {
            reader.error(key("url"), "has no TLS, but files for it are given; write mqtts://".to_owned());
        }
    }
}

/// Returns whether `url` points at the gateway's own `listener`. Host names are not resolved.
fn is_own_listener(url: &str, listener: SocketAddr) -> bool {
    let authority = url.split_once("://").map_or(url, |(_, rest)| rest);
    let Some((host, port)) = authority.rsplit_once(':') else { return false };
    let (ip, any) = (listener.ip(), listener.ip().is_unspecified());
    let same_host = host.trim_matches(['[', ']']).parse() == Ok(ip) || is_loopback(url) && (any || ip.is_loopback());
    port.parse() == Ok(listener.port()) && listener.port() != 0 && same_host
}

fn is_unencrypted(url: &str) -> bool {
    url.starts_with("mqtt://") && !is_loopback(url)
}
