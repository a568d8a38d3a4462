//! Tests merging pushed documents over the local configuration.

use proptest::prelude::*;

use super::*;
use crate::edge;
use crate::edge::{Downlink, Protocol};

/// Returns a local configuration with every setting that a document must not change.
fn local_text() -> String {
    "[gateway]\nid = \"press-7\"\ndata_dir = \"/data\"\nhardware_id = \"rack-3\"\n\
         [http]\nlisten = \"127.0.0.1:8001\"\nmax_batch = 77\n\
         [mqtt]\nlisten = \"127.0.0.1:8002\"\nws_listen = \"127.0.0.1:8003\"\n\
         [uplink]\npulsar = [\"pulsar://own\"]\ntenant = \"own\"\ntoken_file = \"/token\"\nbatch_bytes = \"1MiB\"\n\
         [downlink]\n\
         allowed_files = [\"/nowhere/ca.pem\"]\nallowed_servers = [\"pulsar+ssl://a\"]\n\
         [log]\nformat = \"json\"\n[[lane]]\nname = \"own\"\n"
        .to_owned()
}

fn over_in(text: &str, env: &Env) -> Result<OverlaidConfig, ConfigErrors> {
    let base = EdgeSource::new(Document::new("edge.toml", local_text()));
    read(base, PushedDocument { name: "pushed.toml", text }, env, FileChecks::Remote)
}

fn over(text: &str) -> Result<OverlaidConfig, ConfigErrors> {
    over_in(text, &Env::empty())
}

#[test]
fn pushed_document_overrides_only_the_keys_it_sets() {
    let overlaid = over(
        "[http]\nmax_body = \"8MiB\"\n[uplink]\npulsar = [\"pulsar+ssl://new\"]\ntoken = \"abc\"\n[log]\nlevel = \
         \"warn\"\n\
         [[lane]]\nname = \"alarms\"\ntypes = [\"*.alarm\"]\n[[lane]]\nname = \"rest\"\n[document]\nversion = 12\n\
         expires = 2027-01-31T12:00:00+01:00\n",
    )
    .unwrap();
    let config = overlaid.config;
    assert_eq!((config.http.max_body, config.http.max_batch), (8 << 20, 77));
    assert_eq!(
        (config.uplink.pulsar.as_slice(), config.uplink.batch_bytes),
        (["pulsar+ssl://new:6651".to_owned()].as_slice(), 1 << 20)
    );
    // Setting one of two mutually exclusive keys replaces the other.
    assert_eq!(
        (config.uplink.token.map(|t| t.reveal().to_owned()).as_deref(), config.uplink.token_file),
        (Some("abc"), None)
    );
    assert_eq!(config.lanes.iter().map(|lane| lane.name.as_str()).collect::<Vec<_>>(), ["alarms", "rest"]);
    assert_eq!(config.log.level, "warn");
    assert_eq!(overlaid.header.version, Some(12));
    assert_eq!(overlaid.header.expires.map(|time| time.to_string()).as_deref(), Some("2027-01-31T11:00:00Z"));
    let sets: Vec<&str> = overlaid.sets.iter().map(String::as_str).collect();
    assert_eq!(sets, ["http.max_body", "lane", "log.level", "uplink.pulsar", "uplink.token"]);
    // An empty document yields the local configuration.
    let nothing = over("").unwrap();
    let (alone, _) = EdgeConfig::read(&Document::new("edge.toml", local_text()), &Env::empty()).unwrap();
    assert_eq!(nothing.config.effective(), alone.effective());
}

#[test]
fn local_only_key_in_pushed_document_is_rejected_with_location() {
    let local_only = "is a local setting that a pushed document cannot change; remove it, or change it in the \
                      gateway's local configuration";
    for (text, place) in [
        ("[gateway]\nid = \"x\"", "pushed.toml:1:2: gateway"),
        ("gateway.data_dir = \"x\"", "pushed.toml:1:1: gateway"),
        ("[[gateway]]", "pushed.toml:1:3: gateway"),
        ("downlink = 1", "pushed.toml:1:1: downlink"),
        ("[downlink]\nroot_keys = []", "pushed.toml:1:2: downlink"),
        ("[uplink]\nbatch_events = 1\n\"proxy\" = \"x\"", "pushed.toml:3:1: uplink.proxy"),
        ("outbox = { key_file = \"/k\" }", "pushed.toml:1:12: outbox.key_file"),
        ("[uplink]\ntenant = \"x\"", "pushed.toml:2:1: uplink.tenant"),
        ("[log]\nformat = \"human\"", "pushed.toml:2:1: log.format"),
    ] {
        assert_eq!(over(text).unwrap_err().messages(), [format!("{place}: {local_only}")], "{text}");
    }
}

#[test]
fn document_opens_a_listener_to_the_network_only_with_its_own_identity_mode() {
    let exposed = "mqtt.listen = \"0.0.0.0:8002\"\n";
    let required = format!("{exposed}identity.mode = \"required\"");
    let refusal = "pushed.toml:1:15: mqtt.listen: 0.0.0.0:8002 can be reached by other machines; also push \
                   identity.mode = \"required\", or \"open\" on a closed network";
    assert_eq!(over(exposed).unwrap_err().messages(), [refusal]);
    assert!(check_alone(PushedDocument { name: "p", text: exposed }).is_err());
    assert!(over(&required).is_ok());
    assert!(over(&format!("{exposed}identity.mode = \"open\"")).is_ok());

    let open = EdgeSource::new(Document::new("edge.toml", local_text() + "[identity]\nmode = \"open\"\n"));
    let errors = read(open, PushedDocument { name: "pushed.toml", text: exposed }, &Env::empty(), FileChecks::Remote);
    assert_eq!(errors.unwrap_err().messages(), [refusal]);
    let errors = over_in(&required, &Env::of([("TIDEGATE_IDENTITY_MODE", "open")]));
    assert_eq!(errors.unwrap_err().messages(), [refusal]);
}

#[test]
fn local_address_stays_open_when_a_document_moves_its_listener() {
    let mqtt_addresses = |local: &str, pushed: &str| {
        let file = |address: &str| format!("mqtt.listen = {address:?}\nidentity.mode = \"required\"\n");
        let source = EdgeSource::new(Document::new("edge.toml", file(local)));
        let document = PushedDocument { name: "p", text: &file(pushed) };
        let mut listeners = read(source, document, &Env::empty(), FileChecks::Remote).ok()?.config.listeners();
        listeners.retain(|listener| listener.protocol == Protocol::Mqtt);
        Some(listeners.iter().map(|listener| listener.address.to_string()).collect::<Vec<_>>().join(" "))
    };
    for (local, pushed, open) in [
        ("127.0.0.1:1", "0.0.0.0:1", Some("0.0.0.0:1")),
        ("127.0.0.1:1", "[::]:1", Some("[::]:1")),
        ("127.0.0.1:1", "10.0.0.5:1", Some("127.0.0.1:1 10.0.0.5:1")),
        ("127.0.0.1:1", "0.0.0.0:2", Some("127.0.0.1:1 0.0.0.0:2")),
        ("0.0.0.0:1", "off", Some("127.0.0.1:1")),
        ("[::]:1", "0.0.0.0:1", Some("[::1]:1 0.0.0.0:1")),
        ("10.0.0.5:1", "0.0.0.0:1", Some("0.0.0.0:1")),
        ("10.0.0.5:1", "off", None),
    ] {
        assert_eq!(mqtt_addresses(local, pushed).as_deref(), open, "{pushed} over {local}");
    }
}

#[test]
fn config_errors_name_pushed_document_or_local_file_as_their_source() {
    for (text, error) in [
        ("[http]\n\nmax_bach = 1", "pushed.toml:3:1: http.max_bach: there is no such key; did you mean \"max_batch\"?"),
        ("[uplnk]\n", "pushed.toml:1:2: uplnk: there is no such section; did you mean [uplink]?"),
        ("[pulsar]\n", "pushed.toml:1:2: pulsar: belongs in cloud.toml; remove it from this file"),
        (
            "x = 1",
            "pushed.toml:1:1: x: is outside of any section; put it below one of [gateway], [http], [mqtt], [tls], \
             [identity], [mapping], [bridge], [modbus], [inference], [series], [alert], [summary], [commands], [state], [outbox], [lane], [uplink], \
             [downlink], [models], [model], [log]",
        ),
        (
            "[uplink]\nbatch_bytes = \"1B\"",
            "pushed.toml:2:15: uplink.batch_bytes: 1B is out of range; write a size from 1KiB to 4MiB",
        ),
        (
            "[uplink]\npulsar = []",
            "pushed.toml:2:10: uplink.pulsar: is empty: the gateway could never be reached again; name at least one \
             address",
        ),
        ("http = 1", "pushed.toml:1:8: http: is a section; write [http] and its keys below"),
        ("[lane]\nname = \"a\"", "pushed.toml:1:1: lane: is an array of tables; write [[lane]] with double brackets"),
        (
            "[[lane]]\nname = \"a\"\ntypes = [\"x\"]",
            "pushed.toml:3:9: lane.types: no lane receives the remaining event types; add a last [[lane]] with a name \
             and without types",
        ),
        (
            "[document]\nversion = 0",
            "pushed.toml:2:11: document.version: 0 is out of range; write a whole number from 1 to 9007199254740991",
        ),
        (
            "[document]\nversoin = 1",
            "pushed.toml:2:1: document.versoin: there is no such key; did you mean \"version\"?",
        ),
        (
            "[document]\nexpires = \"soon\"",
            "pushed.toml:2:11: document.expires: \"soon\" is not a valid time; write a time with its offset such as \
             2027-01-31T12:00:00Z",
        ),
        (
            "[log]\nlevel = ",
            "pushed.toml:2:9: is not valid TOML: the value after = is missing\n  |\n2 | level = \n  |         ^",
        ),
    ] {
        assert_eq!(over(text).unwrap_err().messages(), [error], "{text}");
    }
    let base = EdgeSource::new(Document::new("edge.toml", "[http]\nmax_bach = 1\n[document]\nversion = 1".to_owned()));
    let errors = read(base, PushedDocument { name: "p", text: "[log]\nlevl = 1" }, &Env::empty(), FileChecks::Remote)
        .unwrap_err();
    let places: Vec<String> = errors.problems().iter().map(|p| format!("{} {}", p.location, p.key)).collect();
    assert_eq!(places, ["edge.toml:2:1 http.max_bach", "edge.toml:3:2 document", "p:2:1 log.levl"]);
    let huge = "#".repeat(DOCUMENT_BYTES_MAX + 1);
    assert!(
        over(&huge).unwrap_err().messages()[0]
            .starts_with("pushed.toml: has 524289 bytes; a document has at most 524288")
    );
    assert!(over(&huge[1..]).is_ok());
}

#[test]
fn environment_variable_overrides_pushed_document_with_warning() {
    let env = Env::of([("TIDEGATE_UPLINK_BATCH_BYTES", "2MiB"), ("TIDEGATE_DOCUMENT_VERSION", "99")]);
    let overlaid = over_in("[uplink]\nbatch_bytes = \"3MiB\"\n[document]\nversion = 1", &env).unwrap();
    assert_eq!((overlaid.config.uplink.batch_bytes, overlaid.header.version), (2 << 20, Some(1)));
    let refusal = overlaid.check_in_effect().unwrap_err().messages().remove(0);
    assert!(refusal.contains("has no effect, because TIDEGATE_UPLINK_BATCH_BYTES sets it to \"2MiB\""), "{refusal}");
    assert!(overlaid.warnings.iter().any(|warning| warning.to_string() == refusal));
    assert!(over_in("uplink.batch_bytes = \"2048KiB\"", &env).unwrap().check_in_effect().is_ok());
}

#[test]
fn tables_merge_alike_with_a_lower_layer_and_with_the_local_file() {
    use crate::documents::layers::{self, Labels, LayerDocument};

    let lower = "alert = [{ name = 'a', when = 'silent', topic = 't' }, { name = 'b', when = 'silent' },\n\
                 { name = 'c', when = 'silent' }]\n\
                 mapping = [{ topic = 'low/#' }]\nseries = [{ unit = 'low' }]\n\
                 summary = [{ device = 'pump-1' }, { device = '*' }]\n";
    let higher = "alert = [{ name = 'a', when = 'alarm' }]\n\
                  mapping = [{ topic = 'high/#' }]\nseries = [{ unit = 'high' }]\nsummary = [{ device = 'pump-*' }]\n\
                  [document]\ngroup = 'north'\nremove = 'alert.b'\n";
    let over = |local: &str, text: &str| {
        let source = EdgeSource::new(Document::new("edge.toml", local.to_owned()));
        read(source, PushedDocument { name: "p", text }, &Env::empty(), FileChecks::Remote).map(|read| read.config)
    };
    let merged = |texts: [&str; 2]| {
        let documents = texts.map(|text| LayerDocument::parse("p", text).unwrap());
        layers::merge(&documents.each_ref(), "press-7", &Labels::new()).unwrap()
    };
    let config = over(lower, higher).unwrap();
    assert_eq!(over("", &merged([lower, higher])).unwrap(), config);
    assert_eq!(over(lower, &merged(["", higher])).unwrap(), config);
    assert!(config.alerts.iter().map(|alert| alert.name.as_str()).eq(["a", "c"]));
    assert_eq!(config.alerts[0].topic, None);
    assert!(config.mappings.iter().map(|mapping| mapping.topic.as_str()).eq(["high/#", "low/#"]));
    assert!(config.series.iter().filter_map(|table| table.unit.as_deref()).eq(["low", "high"]));
    assert!(config.summaries.iter().map(|table| table.device.as_str()).eq(["pump-*", "*"]));
    assert!(over(lower, "document.remove = 'alert'").unwrap().alerts.is_empty());
    for useless in ["alert = []", "document.remove = 'alerts.a'", "document.remove = 'lane.a'"] {
        assert!(over(lower, useless).is_err(), "{useless}");
    }
}

/// Paths in a document refer to the gateway's file system, so only the gateway checks them.
#[test]
fn missing_file_named_in_pushed_document_is_an_error_only_on_gateway() {
    let document =
        PushedDocument { name: "p", text: "[uplink]\npulsar = [\"pulsar+ssl://a\"]\nca_file = \"/nowhere/ca.pem\"\n" };
    assert!(check_alone(document).is_ok());
    let base = || EdgeSource::new(Document::new("edge.toml", local_text()));
    assert!(read(base(), document, &Env::empty(), FileChecks::Remote).is_ok());
    let errors = read(base(), document, &Env::empty(), FileChecks::Local).unwrap_err();
    assert!(errors.to_string().starts_with("p:3:11: uplink.ca_file: /nowhere/ca.pem cannot be read"), "{errors}");
}

/// A rule that involves both a document key and a local key can only be checked on the gateway.
#[test]
fn document_check_off_the_gateway_only_warns_when_validity_depends_on_local_config() {
    let alone = |text| check_alone(PushedDocument { name: "p", text });
    let warnings = |text| -> Vec<String> { alone(text).unwrap().warnings.iter().map(ToString::to_string).collect() };
    let says = "unless the gateway's local configuration resolves it: ";
    for (text, warning) in [
        ("[tls]\ncertificate_file = \"/c\"", "p:2:20: tls.certificate_file: "),
        ("[http]\nmax_memory = \"1MiB\"", "p:2:14: http.max_memory: "),
        ("[[mapping]]\ntopic = \"a\"\nlane = \"own\"", "p:3:8: mapping.lane: "),
    ] {
        let found = warnings(text);
        assert!(!found.is_empty() && found.iter().all(|w| w.starts_with(&format!("{warning}{says}"))), "{found:?}");
    }
    let lanes = "[[mapping]]\ntopic = \"a\"\nlane = \"own\"\n[[lane]]\nname = \"other\"";
    assert!(alone(lanes).unwrap_err().to_string().starts_with("p:3:8: mapping.lane: there is no lane"));
    assert!(alone("[[lane]]\nname = \"a\"\n[[lane]]\nname = \"a\"").is_err());
}

#[test]
fn every_config_section_has_a_rule_for_what_pushed_documents_may_override() {
    assert_eq!(
        RULES.iter().map(|(section, _)| *section).collect::<BTreeSet<_>>(),
        edge::SECTIONS.into_iter().collect()
    );
    let keys = [("outbox", edge::Outbox::keys()), ("uplink", edge::Uplink::keys()), ("log", edge::Log::keys())];
    for (section, keys) in &keys {
        let (_, rule) = RULES.iter().find(|(of, _)| of == section).unwrap();
        let Rule::Except(named) = rule else { panic!("{section}") };
        assert!(named.iter().all(|name| keys.iter().any(|key| key.name == *name)), "{section} {named:?}");
    }
}

/// Generates one valid, invalid or forbidden line of a document.
fn said() -> impl Strategy<Value = String> {
    let right = prop::sample::select(vec![
        "http.max_batch = 5",
        "mqtt.max_connections = 9",
        "outbox.max_bytes = \"16MiB\"",
        "uplink.pulsar = [\"pulsar://b\"]",
        "uplink.token = \"t\"",
        "uplink.token_file = \"/t\"",
        "uplink.batch_bytes = \"3MiB\"",
        "uplink.cluster = \"west\"",
        "lane = [{ name = \"a\" }]",
        "lane = []",
        "mapping = [{ topic = \"a/#\" }]",
        "bridge = [{ name = \"b\", url = \"mqtt://b\" }]",
        "modbus = [{ name = \"m\", url = \"tcp://m\", values = [] }]",
        "log.level = \"debug\"",
        "tls.min_version = \"1.3\"",
        "identity.mode = \"required\"",
        "commands.max_waiting = 5",
        "document.version = 3",
        "http.listen = \"1.2.3.4:5\"",
        "http.tls_listen = \"off\"",
        "\"http\".'listen' = \"1.2.3.4:5\"",
        "mqtt.listen = \"off\"",
        "mqtt.ws_listen = \"off\"",
    ]);
    let forbidden = prop::sample::select(vec![
        "gateway.id = \"evil\"",
        "gateway = []",
        "gateway.data_dir = \"/evil\"",
        "downlink.root_keys = []",
        "downlink.upgrades = true",
        "downlink = {}",
        "uplink.tenant = \"evil\"",
        "log.format = \"human\"",
    ]);
    let wild = "[a-z]{1,8}(\\.[a-z_]{1,8})? = (1|\"[a-z]{0,5}\"|\\[\\]|\\{\\}|true)";
    prop_oneof![6 => right.prop_map(str::to_owned), 1 => forbidden.prop_map(str::to_owned), 1 => wild]
}

proptest! {
    #![proptest_config(tidegate_common::cases!(800))]

    /// Any document is either rejected with errors at its own lines, or leaves the gateway's identity and trusted
    /// keys unchanged, and its local addresses open. It lets nobody in from the network without saying so.
    #[test]
    fn pushed_document_keeps_identity_local_addresses_and_trusted_keys(lines in prop::collection::vec(said(), 0..8)) {
        let text = lines.join("\n");
        match over(&text) {
            Err(errors) => {
                let errors = errors.messages();
                prop_assert!(errors.iter().all(|error| error.starts_with("pushed.toml:")), "{:?}", errors);
            }
            Ok(OverlaidConfig { config, .. }) => {
                let (local, _) = EdgeConfig::read(&Document::new("edge.toml", local_text()), &Env::empty()).unwrap();
                prop_assert_eq!(config.gateway.values(), local.gateway.values());
                prop_assert_eq!(Downlink::values(&config.downlink), local.downlink.values());
                let listeners = config.listeners();
                let mut needed = local.listeners().into_iter().filter(|listener| listener.protocol != Protocol::Ws);
                prop_assert!(needed.all(|listener| listeners.contains(&listener)));
                let is_exposed = listeners.iter().any(|listener| !listener.address.ip().is_loopback());
                prop_assert!(!is_exposed || config.identity.mode == Some(IdentityMode::Required));
                prop_assert!(!config.uplink.pulsar.is_empty() && config.uplink.tenant == "own");
                let forbidden = |word: &&str| text.contains(*word);
                prop_assert!(!["evil", "downlink", "gateway"].iter().any(forbidden), "{}", text);
            }
        }
    }

    /// A corrupt document is rejected with a readable error.
    #[test]
    fn damaged_pushed_document_is_rejected_with_readable_error(
        cut in any::<prop::sample::Index>(),
        length in 0_usize..30,
        put in "[\\[\\]{}=\"'#.,\\n\\\\a-zA-Z0-9ü ]{0,12}",
    ) {
        let text = "[http]\nmax_body = \"8MiB\"\n[uplink]\npulsar = [\"pulsar+ssl://new\"]\n[[lane]]\nname = \"a\"\n\
                    [document]\nversion = 1\n";
        let cut = cut.index(text.len());
        let end = (cut + length).min(text.len());
        if let Err(errors) = over(&format!("{}{put}{}", &text[..cut], &text[end..])) {
            let errors = errors.messages();
            prop_assert!(!errors.is_empty() && errors.iter().all(|e| e.starts_with("pushed.toml:")), "{:?}", errors);
        }
    }
}

#[test]
fn program_without_inference_refuses_a_new_table_but_loads_a_committed_document() {
    let env = Env::empty().on_host("edge").in_program(Program { lacks_inference: true, ..Program::default() });
    let local = EdgeSource::new(Document::new("edge.toml", String::new()));
    let text = "[log]\nlevel = \"warn\"\n[[inference]]\nmodel = \"a\"\n";
    let overlaid = read(local, PushedDocument { name: "pushed.toml", text }, &env, FileChecks::Local).unwrap();
    assert_eq!(overlaid.config.log.level, "warn");
    assert!(overlaid.check_in_effect().unwrap_err().to_string().contains("--inference on"));
}
