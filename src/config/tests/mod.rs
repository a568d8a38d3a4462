//! Loads whole configuration files and checks the exact messages that an operator sees.

mod confinement;
mod inference;
mod joined;
mod lanes;
mod modbus;
mod presets;
mod profile;
mod proxy;
mod urls;

use crate::edge::{EdgeConfig, OnFull};
use crate::syntax::document::Document;
use crate::syntax::env::{Env, Program};
use crate::syntax::problem::{ConfigErrors, Warning};
use crate::syntax::secret::Secret;

/// A configuration with the messages of its warnings, or its errors.
type Loaded<C> = Result<(C, Vec<String>), ConfigErrors>;

fn with_messages<C>((config, warnings): (C, Vec<Warning>)) -> (C, Vec<String>) {
    (config, warnings.iter().map(ToString::to_string).collect())
}

fn edge_in(text: &str, env: &Env) -> Loaded<EdgeConfig> {
    EdgeConfig::read(&Document::new("edge.toml", text.to_owned()), env).map(with_messages)
}

fn edge(text: &str) -> Loaded<EdgeConfig> {
    edge_in(text, &Env::empty().on_host("press-7"))
}

/// Invalid files, each with its exact errors.
const BAD_EDGE: &[(&str, &[&str])] = &[
    // Unknown keys and sections.
    (
        "[http]\nlistne = \"127.0.0.1:1\"",
        &["edge.toml:2:1: http.listne: there is no such key; did you mean \"listen\"?"],
    ),
    ("[log]\nfile = \"x\"", &["edge.toml:2:1: log.file: there is no such key; [log] has format, level"]),
    ("[uplnk]\ntenant = \"a\"", &["edge.toml:1:2: uplnk: there is no such section; did you mean [uplink]?"]),
    ("[pulsar]\nservice = \"a\"", &["edge.toml:1:2: pulsar: belongs in cloud.toml; remove it from this file"]),
    (
        "tenant = \"a\"",
        &["edge.toml:1:1: tenant: is outside of any section; put it below one of [gateway], [http], [mqtt], [tls], \
             [identity], [mapping], [bridge], [modbus], [inference], [series], [alert], [summary], [commands], [state], [outbox], [lane], [uplink], \
             [downlink], [models], [model], [log]"],
    ),
    // Wrong table structure.
    ("[[http]]\nmax_batch = 1", &["edge.toml:1:1: http: is not an array of tables; write [http] with single brackets"]),
    ("http = 1", &["edge.toml:1:8: http: is a section; write [http] and its keys below"]),
    ("[lane]\nname = \"a\"", &["edge.toml:1:1: lane: is an array of tables; write [[lane]] with double brackets"]),
    ("lane = [1]", &["edge.toml:1:9: lane: contains a value that is not a table; write [[lane]] and its keys below"]),
    // Wrong types and values.
    (
        "[http]\nlisten = 8800",
        &["edge.toml:2:10: http.listen: is an integer; write an address and port such as \"127.0.0.1:8800\""],
    ),
    (
        "[http]\nlisten = \":8800\"",
        &["edge.toml:2:10: http.listen: \":8800\" is not a valid address and port; write \"0.0.0.0:8800\" to listen \
             everywhere"],
    ),
    (
        "[http]\nlisten = \"localhost:80\"",
        &["edge.toml:2:10: http.listen: \"localhost:80\" is not a valid address and port; write \"127.0.0.1:80\""],
    ),
    (
        "[http]\nmax_batch = \"10\"",
        &["edge.toml:2:13: http.max_batch: is a string; write a whole number from 1 to 1000000, without quotes"],
    ),
    (
        "[http]\nmax_batch = -0x5",
        &["edge.toml:2:13: is not valid TOML: integers with a radix cannot be signed\n  |\n\
           2 | max_batch = -0x5\n  |             ^"],
    ),
    (
        "[http]\nmax_batch = 0",
        &["edge.toml:2:13: http.max_batch: 0 is out of range; write a whole number from 1 to 1000000"],
    ),
    (
        "[http]\nheader_timeout = 10",
        &["edge.toml:2:18: http.header_timeout: \"10\" has no unit; write \"10s\" for seconds (or ms, min, h, d)"],
    ),
    (
        "[http]\nheader_timeout = \"2h\"",
        &["edge.toml:2:18: http.header_timeout: 2h is out of range; write a duration from 100ms to 1h"],
    ),
    (
        "[outbox]\nmax_bytes = \"1MB\"\ndurability = \"dsik\"",
        &[
            "edge.toml:2:13: outbox.max_bytes: 1MB is out of range; write a size from 16MiB to 64TiB",
            "edge.toml:3:14: outbox.durability: \"dsik\" is unknown; did you mean \"disk\"?",
        ],
    ),
    (
        "[outbox]\nmax_bytes = -1\nmax_event = 2.5\ndedup_window = \"5m\"",
        &[
            "edge.toml:2:13: outbox.max_bytes: -1 is not a valid number of bytes; write a size such as \"64MiB\"",
            "edge.toml:3:13: outbox.max_event: is a floating-point number; write a size such as \"64MiB\"",
            "edge.toml:4:16: outbox.dedup_window: \"5m\" has the unknown unit \"m\"; write \"5min\"",
        ],
    ),
    (
        "[gateway]\nid = \"press.7\"\ndata_dir = \"~/data\"",
        &[
            "edge.toml:2:6: gateway.id: \"press.7\" is not a valid name; write 1 to 64 letters, digits, - or _ (no \
             dots)",
            "edge.toml:3:12: gateway.data_dir: \"~/data\" starts with ~, which only a shell understands; write the \
             full path",
        ],
    ),
    (
        "[uplink]\npulsar = [\"pulsar://a\", \"b:6650\", 3]",
        &[
            "edge.toml:2:25: uplink.pulsar: \"b:6650\" has no scheme; write \"pulsar://b:6650\"",
            "edge.toml:2:35: uplink.pulsar: is an integer; write a service URL such as \"pulsar://127.0.0.1:6650\"",
        ],
    ),
    (
        "[uplink]\npulsar = \"pulsar://a\"",
        &["edge.toml:2:10: uplink.pulsar: is a string; write a list in [ ], each item a service URL such as \
             \"pulsar://127.0.0.1:6650\""],
    ),
    ("[log]\nlevel = \"inof\"", &["edge.toml:2:9: log.level: \"inof\" is not a log level; did you mean \"info\"?"]),
    (
        "[mqtt]\nlisten = 1883",
        &["edge.toml:2:10: mqtt.listen: is an integer; write an address and port such as \"127.0.0.1:8800\", or \
             \"off\""],
    ),
    // Lanes.
    (
        "[[lane]]\ntypes = [\"a\"]",
        &["edge.toml:1:1: lane.name: is missing; write 1 to 32 lower-case letters, digits or -, in quotes"],
    ),
    (
        "[[lane]]\nname = \"a\"\ntypes = [\"a\"]",
        &["edge.toml:3:9: lane.types: no lane receives the remaining event types; add a last [[lane]] with a name \
             and without types"],
    ),
    (
        "[[lane]]\nname = \"a\"\n[[lane]]\nname = \"b\"\ntypes = [\"x\"]",
        &["edge.toml:5:9: lane.types: can never match: the earlier lane \"a\" matches all of its events; move this \
             [[lane]] before that one"],
    ),
    (
        "[[lane]]\nname = \"a\"\ntypes = [\"*.x\"]\n[[lane]]\nname = \"b\"\ntypes = [\"y*.x\"]\n[[lane]]\nname = \"c\"",
        &["edge.toml:6:9: lane.types: can never match: the earlier lane \"a\" matches all of its events; move this \
             [[lane]] before that one"],
    ),
    (
        "[[lane]]\nname = \"a\"\ntypes = [\"x\"]\n[[lane]]\nname = \"a\"",
        &["edge.toml:5:8: lane.name: \"a\" is the name of an earlier [[lane]]; choose another"],
    ),
    (
        "[[lane]]\nname = \"Alarms\"\n[[lane]]\nname = \"a-dead\"\n[[lane]]\nname = \"telemetry\"",
        &[
            "edge.toml:2:8: lane.name: \"Alarms\" is not a valid name; write 1 to 32 lower-case letters, digits or -",
            "edge.toml:4:8: lane.name: \"a-dead\" ends with -dead, which is the lane's dead-letter topic; choose \
             another name",
        ],
    ),
    (
        "[[lane]]\nname = \"a\"\nmqtt = [\"a/#/b\", \"$share/g/a\"]\npriority = 10\non_full = \"drop\"",
        &[
            "edge.toml:3:9: lane.mqtt: \"a/#/b\" is not a valid topic filter: the wildcard # must be the entire last \
             level of the filter, as in \"a/#\"; write an MQTT topic filter such as \"devices/+/alarm\"",
            "edge.toml:3:18: lane.mqtt: \"$share/g/a\" is not a valid topic filter: shared subscriptions are not \
             allowed here; write an MQTT topic filter such as \"devices/+/alarm\"",
            "edge.toml:4:12: lane.priority: 10 is out of range; write a whole number from 1 to 9",
            "edge.toml:5:11: lane.on_full: \"drop\" is unknown; write \"refuse\" or \"drop-oldest\" or \"thin\"",
        ],
    ),
    // Rules that involve several keys.
    (
        "[mqtt]\nlisten = \"0.0.0.0:8800\"",
        &["edge.toml:2:10: mqtt.listen: uses the same port as http.listen (127.0.0.1:8800); choose another"],
    ),
    (
        "[http]\nmax_body = \"128MiB\"",
        &["edge.toml:2:12: http.max_body: 128MiB is more than http.max_memory (64MiB): such a body would never fit \
             into memory; decrease this value or change the other key"],
    ),
    (
        "[http]\nmax_memory = \"1MiB\"",
        &["edge.toml:2:14: http.max_memory: 1MiB is less than http.max_body (16MiB): such a body would never fit \
             into memory; increase this value or change the other key"],
    ),
    (
        "[uplink]\npulsar = [\"pulsar+ssl://a\"]\nca_file = \"/nowhere/ca.pem\"",
        &["edge.toml:3:11: uplink.ca_file: /nowhere/ca.pem cannot be read: No such file or directory (os error 2); \
             give the path of a PEM file with the CA certificate"],
    ),
];

#[test]
fn edge_config_errors_include_line_and_remedy() {
    for (text, expected) in BAD_EDGE {
        assert_eq!(edge(text).unwrap_err().messages(), *expected, "{text}");
    }
}

const DESIGN_EDGE: &str = r#"
[gateway]
id = "press-7"            # default: host name
data_dir = "/var/lib/tidegate"

[http]
listen = "127.0.0.1:8800"

[mqtt]
listen = "127.0.0.1:1883"

[outbox]
max_bytes = "2GiB"
durability = "disk"       # or "os"

[[lane]]
name = "alarms"
types = ["*.alarm"]       # or mqtt = ["+/alarm"]
priority = 1
on_full = "refuse"        # "drop-oldest", "thin"

[[lane]]
name = "telemetry"        # takes what no other lane matches

[uplink]
pulsar = ["pulsar://127.0.0.1:6650"]
tenant = "tidegate"
"#;

#[test]
fn typical_gateway_config_loads_with_no_warnings() {
    let (config, warnings) = edge(DESIGN_EDGE).unwrap();
    assert_eq!(warnings, [""; 0]);
    assert_eq!(config.lanes.iter().map(|lane| lane.name.as_str()).collect::<Vec<_>>(), ["alarms", "telemetry"]);
    assert_eq!(
        config.effective(),
        [
            "gateway.id = \"press-7\"",
            "gateway.data_dir = \"/var/lib/tidegate\"",
            "lane alarms: takes *.alarm",
            "lane telemetry: takes what no other lane matches",
            "uplink.pulsar = [\"pulsar://127.0.0.1:6650\"]",
        ]
    );
}

#[test]
fn lane_summary_shows_routed_types_and_overflow_policy() {
    let (config, warnings) = edge(
        "[[lane]]\nname = \"alarms\"\nmqtt = [\"+/alarm\"]\non_full = \"thin\"\n[[lane]]\nname = \"telemetry\"\n\
         on_full = \"refuse\"",
    )
    .unwrap();
    assert_eq!(warnings, [""; 0]);
    assert_eq!(config.lanes.iter().map(|lane| lane.on_full).collect::<Vec<_>>(), [OnFull::Thin, OnFull::Refuse]);
    // The empty type matches no event, which keeps an MQTT lane from becoming the catch-all lane.
    assert_eq!((config.lanes[0].types.as_slice(), config.lanes[1].types.len()), ([String::new()].as_slice(), 0));
    assert_eq!(config.effective()[1], "lane alarms: takes MQTT +/alarm; when full old events are thinned out");
    let two = "[[lane]]\nname = \"a\"\nmqtt = [\"a\"]\n[[lane]]\nname = \"b\"\nmqtt = [\"b\"]\n";
    assert_eq!(edge(&format!("{two}[[lane]]\nname = \"c\"")).unwrap().1.len(), 0);
    assert!(edge(two).unwrap_err().messages()[0].contains("no lane receives the remaining event types"));
}

#[test]
fn all_config_errors_are_reported_together_in_file_order() {
    let text = "[http]\nmax_bach = 1\n[[lane]]\n[uplink]\npulsar = [\"x\"]\n[gateway]\nid = \"a b\"\n";
    let env = Env::of([("TIDEGATE_LOG_LEVEL", "loud")]);
    let lines: Vec<String> = edge_in(text, &env)
        .unwrap_err()
        .messages()
        .iter()
        .map(|e| e.split(": ").take(2).collect::<Vec<_>>().join(" "))
        .collect();
    assert_eq!(
        lines,
        [
            "edge.toml:2:1 http.max_bach",
            "edge.toml:3:1 lane.name",
            "edge.toml:5:11 uplink.pulsar",
            "edge.toml:7:6 gateway.id",
            "TIDEGATE_LOG_LEVEL log.level"
        ]
    );
}

#[test]
fn gateway_uses_default_settings_when_there_is_no_config_file() {
    let (config, warnings) = EdgeConfig::load(None, &Env::empty().on_host("press-7.plant")).unwrap();
    assert_eq!(warnings, []);
    assert_eq!(config.gateway.id, "press-7");
    assert_eq!(config.http.listen.to_string(), "127.0.0.1:8800");
    assert_eq!(config.gateway.data_dir.to_str(), Some("./tidegate-data"));
    assert!(config.uplink.pulsar.is_empty());

    let shared_name = EdgeConfig::load(None, &Env::empty().on_host("raspberrypi")).unwrap().1;
    assert_eq!(
        shared_name.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["defaults: gateway.id: is not set, and many hosts are called \"raspberrypi\"; write a name unique in the \
             tenant"]
    );
    let no_name = EdgeConfig::load(None, &Env::empty()).unwrap().1;
    assert_eq!(no_name[0].to_string(), "defaults: gateway.id: is not set and this host has no name; \"edge\" is used");
}

#[test]
fn environment_overrides_the_config_file() {
    let env = Env::of([
        ("TIDEGATE_GATEWAY_ID", "seven"),
        ("TIDEGATE_UPLINK_PULSAR", "pulsar://a:1, pulsar+ssl://b"),
        ("TIDEGATE_UPLINK_TOKEN", "s3cret"),
        ("TIDEGATE_UPLINK_TENANT", ""),
        ("TIDEGATE_HTTP_MAX_BATCH", "7"),
        ("TIDEGATE_OUTBOX_MAX_BYTES", "33554432"),
        ("TIDEGATE_OUTBOX_DEDUP_WINDOW", "1min"),
    ]);
    let (config, _) = edge_in("[gateway]\nid = \"file\"\n[uplink]\ntenant = \"kept\"", &env).unwrap();
    assert_eq!(config.gateway.id, "seven");
    assert_eq!(config.uplink.pulsar, ["pulsar://a:1", "pulsar+ssl://b:6651"]);
    assert_eq!(config.uplink.tenant, "kept");
    assert_eq!((config.http.max_batch, config.outbox.max_bytes), (7, 32 << 20));
    assert_eq!(config.outbox.dedup_window.as_secs(), 60);
    assert_eq!(config.uplink.token.as_ref().map(Secret::reveal), Some("s3cret"));
    let shown = format!("{config:?} {:?}", config.effective());
    assert!(shown.contains("(secret)") && !shown.contains("s3cret"), "{shown}");
}

#[test]
fn invalid_environment_variable_is_named_without_leaking_token() {
    let env = Env::of([
        ("TIDEGATE_HTTP_LISTEN", "8800"),
        ("TIDEGATE_UPLINK_PULSAR", "pulsar://me:s3cret@b"),
        ("TIDEGATE_UPLINK_TOKEN", "s3 cret"),
    ]);
    assert_eq!(
        edge_in("", &env).unwrap_err().messages(),
        [
            "TIDEGATE_HTTP_LISTEN: http.listen: \"8800\" is not a valid address and port; write \"127.0.0.1:8800\"",
            "TIDEGATE_UPLINK_PULSAR: uplink.pulsar: contains credentials; write pulsar://host:port and give the token \
             as token_file",
            "TIDEGATE_UPLINK_TOKEN: uplink.token: is empty or contains whitespace; write only the token",
        ]
    );
}

#[test]
fn only_unknown_tidegate_environment_variables_cause_warnings() {
    let env = Env::of([
        ("TIDEGATE_HTTP_LISTN", "x"),
        ("TIDEGATE_LANE_NAME", "x"),
        ("TIDEGATE_WHATEVER", "x"),
        ("TIDEGATE_PULSAR_SERVICE", "for tidegate cloud"),
        ("TIDEGATE_CONFIG", "x"),
        ("TIDEGATE_CLOUD", "for the command line"),
        ("TIDEGATE_CLOUD_TOKEN", "likewise"),
        ("TIDEGATE_CLOUD_TOKEN_FILE", "likewise"),
        ("TIDEGATE_LOG", "x"),
        ("TIDEGATE_TEST_SEED", "x"),
        ("TIDEGATE_BENCH_CLIENT", "x"),
        ("TIDEGATE_PULSAR_CACHE", "x"),
    ])
    .in_program(Program { cloud_variables: vec!["TIDEGATE_PULSAR_SERVICE".into()], ..Program::default() })
    .on_host("a");
    assert_eq!(
        edge_in("", &env).unwrap().1,
        [
            "TIDEGATE_HTTP_LISTN: has no effect: there is no such key; did you mean TIDEGATE_HTTP_LISTEN?",
            "TIDEGATE_LANE_NAME: has no effect: [[lane]] can only be set in the file",
            "TIDEGATE_WHATEVER: has no effect: there is no such key; see config/*.toml for how variables are named",
        ]
    );
}

#[test]
fn bad_uplink_token_or_ca_settings_cause_config_warnings_or_errors() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let text = |extra: &str| format!("[uplink]\npulsar = [\"pulsar://broker\"]\n{extra}");
    // A missing token file is only a warning, because the secret may be mounted later.
    let (_, warnings) = edge(&text(&format!("token_file = \"{}\"", path("token")))).unwrap();
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert!(
        warnings[0]
            .ends_with("cannot be read now: No such file or directory (os error 2); nothing is delivered until it can"),
        "{warnings:?}"
    );
    assert!(
        warnings[1].ends_with("goes to pulsar://broker:6650 unencrypted; write pulsar+ssl:// to use TLS"),
        "{warnings:?}"
    );
    // `token` and `token_file` are mutually exclusive.
    std::fs::write(path("token"), "abc").unwrap();
    let both = edge(&text(&format!("token = \"abc\"\ntoken_file = \"{}\"", path("token")))).unwrap_err().messages();
    assert_eq!(both, ["edge.toml:3:9: uplink.token: is set, and token_file too; keep one of them (better token_file)"]);
    // A CA file without a certificate.
    std::fs::write(path("ca"), "abc").unwrap();
    let ca = edge(&text(&format!("ca_file = \"{}\"", path("ca")))).unwrap_err().messages();
    assert!(
        ca[0].ends_with("holds no certificate in PEM form; it must have a line -----BEGIN CERTIFICATE-----"),
        "{ca:?}"
    );
    std::fs::write(path("ca"), "-----BEGIN CERTIFICATE-----\n").unwrap();
    let (_, warnings) = edge(&text(&format!("ca_file = \"{}\"", path("ca")))).unwrap();
    assert!(
        warnings[0].ends_with("is not used: no address is pulsar+ssl://; write pulsar+ssl:// to use TLS"),
        "{warnings:?}"
    );
}

#[test]
fn config_error_does_not_echo_misplaced_token() {
    let token = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJlZGdlIn0.s3cret";
    for text in [
        format!("token_file = \"{token}\""),
        format!("token = [\"{token}\"]"),
        format!("tokn = \"{token}\""),
        format!("token = \"{token}"),
        format!("token = \"{token} \""),
        format!("pulsar = [\"pulsar://me:{token}@host\"]"),
    ] {
        let errors = edge(&format!("[uplink]\n{text}\n")).unwrap_err().messages().join("\n");
        assert!(errors.starts_with("edge.toml:2:") && !errors.contains("s3cret"), "{errors}");
    }
}

#[test]
fn config_errors_truncate_and_escape_unusual_keys() {
    let text = format!("[http]\n\"a\\u001b[2J\" = 1\n{} = 1\n", "k".repeat(500));
    let errors = edge(&text).unwrap_err().messages();
    assert!(errors[0].starts_with("edge.toml:2:1: http.\"a\\u{1b}[2J\": "), "{errors:?}");
    assert!(errors[1].len() < 250, "{errors:?}");
}

proptest::proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    /// Any corrupt file either loads or is rejected with a position; loading never panics.
    #[test]
    fn damaged_config_file_is_rejected_with_readable_error(
        cut in 0..DESIGN_EDGE.len(),
        length in 0_usize..40,
        put in "[\\[\\]{}=\"'#.,\\n\\\\a-zA-Z0-9ü ]{0,12}",
    ) {
        let end = (cut + length).min(DESIGN_EDGE.len());
        let text = format!("{}{put}{}", &DESIGN_EDGE[..cut], &DESIGN_EDGE[end..]);
        if let Err(errors) = edge(&text) {
            let errors = errors.messages();
            proptest::prop_assert!(!errors.is_empty());
            proptest::prop_assert!(errors.iter().all(|e| e.starts_with("edge.toml:")), "{:?}", errors);
        }
    }
}

#[test]
fn config_error_list_is_bounded() {
    use std::fmt::Write as _;
    let mut text = "[http]\n".to_owned();
    (0..1000).for_each(|i| writeln!(text, "unknown{i} = 1").unwrap());
    let errors = EdgeConfig::read(&Document::new("edge.toml", text), &Env::empty()).unwrap_err().to_string();
    assert_eq!(errors.lines().count(), 51);
    assert!(errors.ends_with("… and 950 more errors"), "{errors}");
    let many = "[[lane]]\nname = \"a\"\n".repeat(33);
    assert_eq!(edge(&many).unwrap_err().messages(), ["edge.toml:65:1: lane: occurs 33 times; write at most 32"]);
}

#[test]
fn command_topics_must_contain_the_device_and_be_distinct() {
    let refused = |more: &str| edge(&format!("[commands]\n{more}")).unwrap_err().messages();
    for (more, place, words) in [
        ("topic = \"a/b\"", "2:9: commands.topic", "must have {device} as a level"),
        ("topic = \"a/x{device}\"", "2:9: commands.topic", "as a level"),
        ("config_topic = \"{device}/+\"", "2:16: commands.config_topic", "no + or #"),
        ("config_topic = \"$x/{device}\"", "2:16: commands.config_topic", "not begin with $"),
        ("config_topic = \"devices/{device}/commands/config\"", "2:16: commands.config_topic", "below commands.topic"),
    ] {
        let errors = refused(more);
        assert!(errors.len() == 1 && errors[0].starts_with(&format!("edge.toml:{place}: ")), "{errors:?}");
        assert!(errors[0].contains(words), "{errors:?}");
    }
    assert!(edge("[commands]\ntopic = \"{device}/c\"\nconfig_topic = \"{device}/cc\"").is_ok());
}

#[test]
fn model_topic_must_be_concrete_and_unique() {
    let with =
        |topic: &str| format!("[[model]]\nname = \"a\"\ntopic = \"m/a\"\n[[model]]\nname = \"b\"\ntopic = {topic:?}\n");
    for (topic, words) in
        [("m/+", "no + or #"), ("m/#", "no + or #"), ("$SYS/m", "not begin with $"), ("m/a", "another model's")]
    {
        let errors = edge(&with(topic)).unwrap_err().messages();
        assert!(errors.len() == 1 && errors[0].starts_with("edge.toml:6:9: "), "{errors:?}");
        assert!(errors[0].contains("topic") && errors[0].contains(words), "{errors:?}");
    }
    assert_eq!(edge(&with("m/b")).unwrap().0.model[1].topic.as_deref(), Some("m/b"));
}

#[test]
fn invalid_mapping_config_is_rejected() {
    let refused =
        |topic: &str, more: &str| edge(&format!("[[mapping]]\ntopic = \"{topic}\"\n{more}")).unwrap_err().messages();
    for (topic, more, place, why) in [
        ("a/x{d}/b", "", "2:9", "is a whole level"),
        ("a/{}/b", "", "2:9", "is a whole level"),
        ("{d}/{d}", "", "2:9", "twice"),
        ("{topic}/#", "", "2:9", "a built-in placeholder"),
        ("$SYS/#", "", "2:9", "reserved for the broker"),
        ("{d}/#", "type = \"{x}\"", "3:8", "{x} is not a level of the topic"),
        ("{d}/#", "subject = \"{d\"", "3:11", "is not part of a {name}"),
        ("{d}/#", "subject = \"{d}}\"", "3:11", "is not part of a {name}"),
        ("{d}/#", "subject = \"{{d}\"", "3:11", "is not part of a {name}"),
        ("{d}/#", "series = \"{x}\"", "3:10", "write {/x} for a field"),
        ("{d}/#", "subject = \"{/a~2}\"", "3:11", "is not a valid JSON pointer"),
        ("{d}/#", "subject = \"{/1}{/2}{/3}{/4}{/5}{/6}{/7}{/8}{/9}\"", "3:11", "names 9 fields, the limit is 8"),
        ("{d}/#", "type = \"{/kind}\"\npayload = \"json-array\"", "3:8", "share a lane; set lane"),
        ("{d}/#", "lane = \"none\"", "3:8", "there is no lane"),
    ] {
        let errors = refused(topic, more);
        assert!(errors.len() == 1 && errors[0].starts_with(&format!("edge.toml:{place}: mapping.")), "{errors:?}");
        assert!(errors[0].contains(why), "{errors:?}");
    }
    let good = "[[mapping]]\ntopic = \"{a}/{b-1}/+/#\"\ntype = \"{topic}\"\nsubject = \"{a}.{b-1}.{client}.{topic}\"";
    assert_eq!(edge(good).unwrap().0.mappings.len(), 1);
}

#[test]
fn invalid_bridge_config_is_rejected() {
    let bridge = |more: &str| edge(&format!("[[bridge]]\nname = \"old\"\nurl = \"mqtt://10.0.0.1\"\n{more}"));
    for (more, why) in [
        ("password = \"x\"", "bridge.password: needs user_name as well"),
        ("topics = []", "bridge.topics: is empty"),
        ("ca_file = \"/x.pem\"", "bridge.url: has no TLS, but files for it are given"),
        ("certificate_file = \"/x.pem\"", "belong together"),
        (
            "client_id = \"a\"\n[[bridge]]\nname = \"b\"\nurl = \"mqtt://10.0.0.1:1883\"\nclient_id = \"a\"",
            "bridge.client_id: is already used by an earlier",
        ),
    ] {
        let errors = bridge(more).unwrap_err().messages();
        assert!(errors.iter().any(|e| e.contains(why)), "{more}: {errors:?}");
    }
    let (config, warnings) = bridge("user_name = \"u\"\npassword = \"x\"").unwrap();
    assert_eq!(config.bridges[0].url, "mqtt://10.0.0.1:1883");
    assert!(warnings.iter().any(|w| w.contains("unencrypted")), "{warnings:?}");
}

#[test]
fn bridge_to_own_mqtt_listener_is_rejected() {
    let check = |listen: &str, url: &str| {
        edge(&format!(
            "[identity]\nmode = \"open\"\n[mqtt]\nlisten = {listen:?}\n[[bridge]]\nname = \"old\"\nurl = {url:?}\n\
             local = true"
        ))
    };
    for (listen, url) in [
        ("127.0.0.1:1883", "mqtt://127.0.0.1:1883"),
        ("127.0.0.1:1883", "mqtt://localhost"),
        ("0.0.0.0:1884", "mqtt://localhost:1884"),
        ("[::]:1884", "mqtt://[::1]:1884"),
        ("10.0.0.7:1883", "mqtt://10.0.0.7"),
    ] {
        let errors = check(listen, url).unwrap_err().messages();
        assert!(errors[0].contains("bridge.url: is this gateway's own mqtt.listen"), "{listen} {url}: {errors:?}");
    }
    for (listen, url) in [
        ("127.0.0.1:1884", "mqtt://127.0.0.1:1883"),
        ("10.0.0.7:1883", "mqtt://127.0.0.1"),
        ("0.0.0.0:1883", "mqtt://10.0.0.8"),
        ("off", "mqtt://127.0.0.1"),
    ] {
        assert!(check(listen, url).is_ok(), "{listen} {url}");
    }
}

#[test]
fn mqtt_packet_limit_above_outbox_event_limit_causes_warning() {
    let (_, warnings) = edge("[mqtt]\nmax_packet = \"8MiB\"\n[outbox]\ndedup_window = \"0s\"").unwrap();
    assert_eq!(
        warnings,
        [
            "edge.toml:2:14: mqtt.max_packet: 8MiB is more than outbox.max_event (4MiB): larger messages reach local \
             subscribers but not the server",
            "edge.toml:4:16: outbox.dedup_window: is 0, so a QoS 2 message that is resent after a crash may be stored \
             twice",
        ]
    );
}
