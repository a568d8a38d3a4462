//! The proxy keys of `[uplink]`, and the variables such as `HTTPS_PROXY` that stand in for them.

use std::net::Ipv4Addr;

use crate::edge::{Bridge, EdgeConfig, Uplink};
use crate::shared::rules::check_token_file;
use crate::syntax::env::Env;
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::urls::host;
use tidegate_common::net::proxy::{PROXY_KEY, Password, Proxy, ProxyRule, no_proxy_from_variables};

impl Uplink {
    /// Returns the rule for bridges, which are reached directly if they run on this machine.
    pub fn proxy_rule(&self) -> ProxyRule {
        ProxyRule::new(self.complete_proxy())
    }

    /// Returns the rule for Pulsar. A proxy from the key `uplink.proxy` applies even to a broker at a loopback address.
    /// A proxy from an environment variable does not.
    pub fn pulsar_proxy_rule(&self) -> ProxyRule {
        ProxyRule::new(self.complete_proxy().map(|proxy| Proxy { takes_loopback: proxy.source == PROXY_KEY, ..proxy }))
    }

    /// Returns the proxy with the password and the exceptions that the other keys give it.
    fn complete_proxy(&self) -> Option<Proxy> {
        let proxy = self.proxy.clone()?;
        Some(Proxy {
            password: self.proxy_password_file.clone().map_or(proxy.password, Password::File),
            no_proxy: self.no_proxy.clone(),
            ..proxy
        })
    }
}

/// Takes the proxy from the variables if `uplink.proxy` is not set, and adds the hosts in `NO_PROXY`.
///
/// An invalid variable is only a warning, because it may be meant for other programs.
pub(crate) fn apply_variables(uplink: &mut Uplink, reader: &mut ConfigReader<'_>, env: &Env) {
    let key = KeyPath::of::<Uplink>("proxy");
    let variable = |name: &str| env.get(name)?.ok().map(str::to_owned);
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

/// Warns of a proxy password that cannot be used, and of bridges that reach the local network through the proxy.
pub(crate) fn check(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    let uplink = &config.uplink;
    let key = KeyPath::of::<Uplink>("proxy_password_file");
    if let Some(file) = &uplink.proxy_password_file {
        match uplink.complete_proxy() {
            None => reader.warn(key, "has no effect without a proxy; set uplink.proxy"),
            Some(Proxy { user: None, .. }) => {
                reader.warn(key, "has no effect without a user; write http://USER@host:port as the proxy")
            }
            Some(_) if reader.checks_files() => check_token_file(key, file, "nothing passes the proxy", reader),
            Some(_) => {}
        }
    }
    let rule = uplink.proxy_rule();
    for (index, bridge) in config.bridges.iter().enumerate() {
        let host = host(&bridge.url);
        // A private address, a name without a domain, or an mDNS name suggests the local network.
        let is_local = host.parse::<Ipv4Addr>().is_ok_and(|address| address.is_private())
            || !host.contains(['.', ':'])
            || host.ends_with(".local");
        if is_local && let Some(proxy) = rule.proxy_for(host) {
            let text = format!(
                "goes through the proxy {proxy}; if it is in the local network, add {host:?} to uplink.no_proxy"
            );
            reader.warn(KeyPath::in_table::<Bridge>(index, "url"), text);
        }
    }
}
