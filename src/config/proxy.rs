//! The proxy keys of `[uplink]`, and the variables such as `HTTPS_PROXY` that stand in for them.

use std::net::Ipv4Addr;

use super::edge::{Bridge, EdgeConfig, Uplink};
use super::env::Env;
use super::reader::{ConfigReader, KeyPath};
use super::rules::check_token_file;
use super::urls::host;
use tidegate_common::net::proxy::{PROXY_KEY, Password, Proxy, ProxyRule, no_proxy_from_variables};

impl Uplink {
    /// Returns the rule for bridges and the trace collector, which are reached directly if they run on this machine.
    pub fn proxy_rule(&self) -> ProxyRule {
        ProxyRule::new(self.complete_proxy())
    }

    /// Returns the rule for Pulsar. `uplink.proxy`, unlike a variable, applies to a broker at a loopback address too.
    pub fn pulsar_proxy_rule(&self) -> ProxyRule {
        ProxyRule::new(self.complete_proxy().map(|proxy| Proxy { takes_loopback: proxy.source == PROXY_KEY, ..proxy }))
    }

    fn complete_proxy(&self) -> Option<Proxy> {
        let proxy = self.proxy.clone()?;
        Some(Proxy {
            user: self.proxy_user.clone().or(proxy.user),
            password: self.proxy_password_file.clone().map_or(proxy.password, Password::File),
            no_proxy: self.no_proxy.clone(),
            ..proxy
        })
    }
}

/// Takes the proxy from the variables if `uplink.proxy` is not set, and adds the hosts in `NO_PROXY`.
///
/// An invalid variable is only a warning, because it may be meant for other programs.
pub(super) fn apply_variables(uplink: &mut Uplink, reader: &mut ConfigReader<'_>, env: &Env) {
    let (key, variable) = (KeyPath::of::<Uplink>("proxy"), |name: &str| env.get(name)?.ok().map(str::to_owned));
    if !reader.is_set(key) {
        match Proxy::from_variables(variable) {
            Ok(proxy) => uplink.proxy = proxy,
            Err(error) => reader.warn(key, error.to_string()),
        }
    }
    if uplink.proxy.is_some() {
        uplink.no_proxy.extend(no_proxy_from_variables(variable));
    }
}

pub(super) fn check(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    let (uplink, key) = (&config.uplink, KeyPath::of::<Uplink>("proxy_password_file"));
    if let Some(file) = &uplink.proxy_password_file {
        match uplink.complete_proxy() {
            None => reader.warn(key, "has no effect without a proxy; set uplink.proxy"),
            Some(Proxy { user: None, .. }) => reader.warn(key, "has no effect without a user; set uplink.proxy_user"),
            Some(_) if reader.checks_files() => check_token_file(key, file, "nothing passes the proxy", reader),
            Some(_) => {}
        }
    }
    let rule = uplink.proxy_rule();
    for (index, bridge) in config.bridges.iter().enumerate() {
        let host = host(&bridge.url);
        let is_local = host.parse::<Ipv4Addr>().is_ok_and(|address| address.is_private())
            || !host.contains(['.', ':'])
            || host.ends_with(".local");
        if let Some(proxy) = rule.proxy_for(host).filter(|_| is_local) {
            let text = format!(
                "goes through the proxy {proxy}; if it is in the local network, add {host:?} to uplink.no_proxy"
            );
            reader.warn(KeyPath::in_table::<Bridge>(index, "url"), text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::Document;
    use crate::overlay::PushedDocument;
    use crate::{Changes, LocalConfig};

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
        let own = "[uplink]\npulsar = [\"pulsar://own\"]\nproxy_user = \"u\"\nproxy_password_file = \"/p\"\n\
                   [[bridge]]\nname = \"a\"\nurl = \"mqtt://a.example\"";
        let local = local(own, &VARIABLES);
        let push = |text: &str| local.with(PushedDocument { name: "p", text });
        for line in
            ["proxy = \"http://evil:1\"", "proxy = \"off\"", "proxy_user = \"a\"", "proxy_password_file = \"/p\""]
        {
            let error = push(&format!("uplink.{line}")).unwrap_err().to_string();
            assert!(error.contains("is a local setting"), "{error}");
        }
        // Only the proxy gets its password, so the password does not tie the gateway to its brokers.
        let pushed = push("[uplink]\npulsar = [\"pulsar://new\"]\nno_proxy = [\"a.example\"]").unwrap().config;
        assert_eq!(pushed.uplink.no_proxy, ["a.example", "lan"]);
        assert_eq!(Changes::between(local.config(), &pushed).applied_live(), ["bridge", "uplink"]);
    }
}
