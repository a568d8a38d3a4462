//! Loads the proxy keys, with variables and pushed documents.

use crate::documents::changes::Changes;
use crate::documents::local_config::LocalConfig;
use crate::documents::overlay::PushedDocument;
use crate::syntax::document::Document;
use crate::syntax::env::Env;

const VARIABLES: [(&str, &str); 2] = [("HTTPS_PROXY", "http://me:s3cret@theirs:8080"), ("no_proxy", "lan")];

fn local(text: &str, variables: &[(&str, &str)]) -> LocalConfig {
    let env = Env::of(variables.iter().copied()).on_host("edge");
    LocalConfig::of(Document::new("edge.toml", text.to_owned()), env).unwrap()
}

#[test]
fn uplink_proxy_overrides_the_variables_and_alone_applies_to_a_local_broker() {
    let ways = |text: &str| {
        let local = local(text, &VARIABLES);
        let (config, uplink) = (local.config(), &local.config().uplink);
        assert!(local.warnings().is_empty(), "{:?}", local.warnings());
        assert!(!format!("{config:?} {:?}", config.effective()).contains("s3cret"));
        assert_eq!(uplink.proxy_rule().proxy_for("localhost"), None);
        let rule = uplink.pulsar_proxy_rule();
        ["far.example", "a.lan", "localhost"].map(|host| rule.proxy_for(host).map_or("-", |p| &p.host)).join(" ")
    };
    assert_eq!(ways(""), "theirs - -");
    assert_eq!(ways("uplink.proxy = \"http://ours:3128\""), "ours - ours");
    assert_eq!(ways("uplink.proxy = \"off\""), "- - -");
}

#[test]
fn config_warns_of_invalid_proxy_variable_and_of_local_bridge_behind_proxy() {
    let warnings = |text, variables| format!("{:?}", local(text, variables).warnings());
    let said = warnings("", &[("https_proxy", "socks5://me:s3cret@proxy")]);
    assert!(said.contains("https_proxy is ignored") && !said.contains("s3cret"), "{said}");
    let said = warnings("[[bridge]]\nname = \"a\"\nurl = \"mqtt://192.168.1.5\"", &VARIABLES);
    assert!(said.contains("to uplink.no_proxy"), "{said}");
}

#[test]
fn pushed_document_can_exempt_hosts_but_cannot_choose_the_proxy() {
    let text = "[uplink]\npulsar = [\"pulsar://own\"]\nproxy_password_file = \"/p\"\n\
               [[bridge]]\nname = \"a\"\nurl = \"mqtt://a.example\"";
    let local = local(text, &VARIABLES);
    let push = |text: &str| local.with(PushedDocument { name: "p", text });
    for line in ["proxy = \"http://evil:1\"", "proxy = \"off\"", "proxy_password_file = \"/p\""] {
        let error = push(&format!("uplink.{line}")).unwrap_err().to_string();
        assert!(error.contains("is a local setting"), "{error}");
    }
    // Only the proxy gets its password, so the password does not tie the gateway to its brokers.
    let pushed = push("[uplink]\npulsar = [\"pulsar://new\"]\nno_proxy = [\"a.example\"]").unwrap().config;
    assert_eq!(pushed.uplink.no_proxy, ["a.example", "lan"]);
    assert_eq!(Changes::between(local.config(), &pushed).applied_live(), ["bridge", "uplink"]);
}
