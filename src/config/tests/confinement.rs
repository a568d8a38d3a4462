//! Pushes documents that name files, secrets and servers.

use crate::documents::overlay;
use crate::documents::overlay::{PushedDocument, check_alone};
use crate::edge::EdgeConfig;
use crate::load::EdgeSource;
use crate::syntax::document::Document;
use crate::syntax::env::Env;
use crate::syntax::reader::{ConfigReader, FileChecks};
use crate::syntax::value_types::Resource;

fn bridge(name: &str, url: &str, more: &str) -> String {
    format!("[[bridge]]\nname = \"{name}\"\nurl = \"{url}\"\nuser_name = \"u\"\n{more}\n")
}

/// Returns the keys for which a gateway with two bridges and a token file rejects `text`.
fn rejected(downlink: &str, text: &str) -> Vec<String> {
    let local = format!(
        "[uplink]\npulsar = [\"pulsar+ssl://own\"]\ntoken_file = \"/token\"\n[downlink]\n{downlink}\n{}{}",
        bridge("a", "mqtts://a", "password_file = \"/a\""),
        bridge("b", "mqtts://b", "password = \"of-b\""),
    );
    let local = EdgeSource::new(Document::new("edge.toml", local));
    let document = PushedDocument { name: "p", text };
    let errors = overlay::read(local, document, &Env::empty(), FileChecks::Local).err();
    errors.iter().flat_map(|errors| errors.problems()).map(|problem| problem.key.clone()).collect()
}

#[test]
fn pushed_document_that_reuses_local_files_or_brings_own_secrets_is_accepted() {
    for text in [
        "[log]\nlevel = \"warn\"",
        "[uplink]\npulsar = [\"pulsar+ssl://OWN:6651\"]\ntoken_file = \"/token\"",
        "[uplink]\npulsar = [\"pulsar://new\"]\ntoken = \"of-the-document\"",
        &(bridge("new", "mqtt://new", "password = \"x\"") + &bridge("renamed", "mqtts://a", "password_file = \"/a\"")),
    ] {
        assert_eq!(rejected("", text), [""; 0], "{text}");
    }
}

#[test]
fn pushed_document_that_repurposes_local_files_or_redirects_secrets_is_rejected() {
    for (text, key) in [
        (bridge("a", "mqtts://a", "password_file = \"/token\""), "bridge.password_file"),
        (bridge("a", "mqtts://a", "password_file = \"/a/../token\""), "bridge.password_file"),
        (bridge("a", "mqtts://a", "ca_file = \"/a\""), "bridge.ca_file"),
        (bridge("a", "mqtts://new", "password_file = \"/a\""), "bridge.url"),
        (bridge("a", "mqtts://b", "password_file = \"/a\""), "bridge.url"),
        (bridge("a", "mqtt://a:8883", "password_file = \"/a\""), "bridge.url"),
        ("[uplink]\npulsar = [\"pulsar+ssl://own\", \"pulsar+ssl://new\"]".to_owned(), "uplink.pulsar"),
        ("[uplink]\npulsar = [\"pulsar://own:6651\"]".to_owned(), "uplink.pulsar"),
        ("[uplink]\nstandby = [\"west pulsar+ssl://new\"]".to_owned(), "uplink.standby"),
    ] {
        assert_eq!(rejected("", &text), [key], "{text}");
    }
}

#[test]
fn pushed_document_may_use_files_and_servers_allowed_in_local_configuration() {
    let files = "allowed_files = [\"/next\"]";
    assert_eq!(rejected(files, "uplink.token_file = \"/next\""), [""; 0]);
    assert_eq!(rejected(files, &bridge("c", "mqtts://c", "password_file = \"/next\"")), ["bridge.url"]);
    let servers = "allowed_servers = [\"mqtts://c\", \"pulsar+ssl://*.example.com\"]";
    assert_eq!(rejected(servers, &bridge("c", "mqtts://c", "password_file = \"/a\"")), [""; 0]);
    let moved = |url: &str| rejected(servers, &format!("uplink.pulsar = [\"{url}\"]"));
    assert_eq!(moved("pulsar+ssl://eu.Example.com"), [""; 0]);
    for url in [
        "pulsar+ssl://otherexample.com",
        "pulsar+ssl://eu.example.com.other",
        "pulsar+ssl://eu.example.com:7",
        "pulsar://eu.example.com:6651",
    ] {
        assert_eq!(moved(url), ["uplink.pulsar"], "{url}");
    }
}

#[test]
fn document_check_suggests_allowed_files_setting_when_document_names_a_file() {
    let checked = check_alone(PushedDocument { name: "p", text: "identity.devices_file = \"/d\"" }).unwrap();
    assert!(checked.warnings[0].to_string().contains("add allowed_files = [\"/d\"] to [downlink]"));
}

/// Fails for a new key whose value type hides a path, a secret or a server from the rules.
#[test]
fn every_file_secret_and_server_setting_is_visible_to_pushed_document_checks() {
    let mut section = "";
    let mut seen = 0;
    let generated = crate::generate::edge();
    for line in generated.lines().filter(|line| !line.starts_with("# ")).map(|line| line.trim_start_matches('#')) {
        let Some((key, value)) = line.split_once(" = ") else {
            section = if line.starts_with('[') { line } else { section };
            continue;
        };
        // Documents cannot set these sections, and the gateway never connects to an issuer. A JSON pointer is no path.
        if ["[downlink]", "[[model]]"].contains(&section) || ["jwt_issuer", "time_field"].contains(&key) {
            continue;
        }
        // Nor can they set the proxy, and no other server gets its password.
        if section == "[uplink]" && key.starts_with("proxy") {
            continue;
        }
        let document = Document::new("f", format!("{section}\n{line}"));
        let env = Env::empty();
        let root = document.parse().unwrap();
        let mut reader = ConfigReader::new(&document, &root, &env);
        EdgeConfig::read_keys(&mut reader, None);
        let is_file = key.ends_with("_file") || key.ends_with("dir") || value.starts_with("\"/");
        let is_secret = ["token", "password", "secret", "secret_key"]
            .iter()
            .any(|word| key.trim_end_matches("_file").ends_with(word));
        let looks = match reader.references().first().map(|reference| &reference.resource) {
            Some(Resource::File(_)) => (true, false, false),
            Some(Resource::SecretFile(_)) => (true, true, false),
            Some(Resource::Secret) => (false, true, false),
            Some(Resource::Server(_)) => (false, false, true),
            None => (false, false, false),
        };
        assert_eq!(looks, (is_file, is_secret, value.contains("://")), "{section} {line}");
        seen += reader.references().len();
    }
    assert!(seen >= 20, "{seen}");
}
