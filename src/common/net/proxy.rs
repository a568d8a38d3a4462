//! Decides which connections go through an HTTP proxy. Every client that may use a proxy asks a [`ProxyRule`].
//!
//! Variables and exceptions follow curl's rules, except that connections to this machine are direct by default.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use percent_encoding::percent_decode_str;
use ureq::http::Uri;

use crate::sys::files;

/// The variables that name a proxy, in order of precedence.
pub const PROXY_VARIABLES: [&str; 4] = ["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"];

/// The variables that list the hosts to reach without a proxy, in order of precedence.
pub const NO_PROXY_VARIABLES: [&str; 2] = ["no_proxy", "NO_PROXY"];

/// The configuration key that names a proxy.
pub const PROXY_KEY: &str = "uplink.proxy";

/// curl's port for a proxy URL without one.
const DEFAULT_PORT: u16 = 1080;

const PASSWORD_BYTES_MAX: u64 = 1024;

/// An HTTP proxy that opens tunnels (`CONNECT`). It is displayed as `host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proxy {
    /// An IPv6 address has no brackets.
    pub host: String,
    pub port: u16,
    /// The key or variable that names this proxy, for messages.
    pub source: &'static str,
    pub user: Option<String>,
    pub password: Password,
    /// The hosts to reach directly: names with their subdomains, addresses, ranges such as `10.0.0.0/8`, or `*`.
    pub no_proxy: Vec<String>,
    /// Whether connections to `localhost` and loopback addresses go through the proxy too.
    pub takes_loopback: bool,
}

#[derive(Clone, PartialEq, Eq)]
pub enum Password {
    Text(String),
    /// The file is read for every connection.
    File(PathBuf),
}

/// A proxy with its exceptions. By default, all connections are direct.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProxyRule(Option<Arc<Proxy>>);

impl ProxyRule {
    pub fn new(proxy: Option<Proxy>) -> Self {
        Self(proxy.map(Arc::new))
    }

    /// Returns the rule of this process's variables, for commands and the cloud. Ignores a variable that is invalid.
    pub fn of_process() -> Self {
        let variable = |name: &str| std::env::var(name).ok();
        let proxy = Proxy::from_variables(variable).inspect_err(|error| tracing::warn!("{error}")).ok().flatten();
        Self::new(proxy.map(|proxy| Proxy { no_proxy: no_proxy_from_variables(variable), ..proxy }))
    }

    /// Returns the proxy for connections to `host`, or `None` if they are direct.
    pub fn proxy_for(&self, host: &str) -> Option<&Proxy> {
        let proxy = self.0.as_deref()?;
        let host = normalize(host);
        let is_direct = (is_loopback_host(&host) && !proxy.takes_loopback)
            || proxy.no_proxy.iter().any(|entry| matches(&normalize(entry), &host));
        (!is_direct).then_some(proxy)
    }

    /// Returns the setting for a ureq client that requests `url`. Blocks while it reads the password file, and fails if
    /// it cannot.
    pub fn for_ureq(&self, url: &str) -> Result<Option<ureq::Proxy>, ProxySettingError> {
        let uri = url.parse::<Uri>().ok();
        let Some(proxy) = self.proxy_for(uri.as_ref().and_then(Uri::host).unwrap_or_default()) else { return Ok(None) };
        let mut builder =
            ureq::Proxy::builder(ureq::ProxyProtocol::Http).host(&bracketed(&proxy.host)).port(proxy.port);
        if let Some((user, password)) = proxy.login()? {
            builder = builder.username(user).password(&password);
        }
        // Without a tunnel, the proxy's own refusal of plain HTTP would look like the server's answer.
        builder
            .force_tunnel(true)
            .build()
            .map(Some)
            .map_err(|reason| ProxySettingError::Unusable { proxy: proxy.to_string(), reason })
    }
}

/// The reason why a text is not the address of a proxy. It never quotes the text, which may have a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProxyAddressError {
    #[error("is not a proxy's address; write http://host:port")]
    Malformed,
    #[error("is not an HTTP proxy; write http://host:port, which carries TLS too")]
    NotHttp,
}

#[derive(Debug, thiserror::Error)]
pub enum ProxySettingError {
    #[error("{name} is ignored: it {reason}")]
    Variable { name: &'static str, reason: ProxyAddressError },
    #[error("cannot read the proxy's password from {}: {reason}", path.display())]
    PasswordFile { path: PathBuf, reason: std::io::Error },
    #[error("cannot use the proxy {proxy}: {reason}")]
    Unusable { proxy: String, reason: ureq::Error },
}

impl Proxy {
    /// Parses `[http://][user[:password]@]host[:port]`.
    pub fn parse(text: &str, source: &'static str) -> Result<Self, ProxyAddressError> {
        let (scheme, rest) = text.trim().split_once("://").unwrap_or(("http", text.trim()));
        if !scheme.eq_ignore_ascii_case("http") {
            return Err(ProxyAddressError::NotHttp);
        }
        let (login, address) = rest.rsplit_once('@').map_or((None, rest), |(login, address)| (Some(login), address));
        let address = address.trim_end_matches('/');
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => {
                (host, port.parse().map_err(|_| ProxyAddressError::Malformed)?)
            }
            _ => (address, DEFAULT_PORT),
        };
        let host = normalize(host);
        if !is_host(&host) {
            return Err(ProxyAddressError::Malformed);
        }
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let (user, password) = login.map(|login| login.split_once(':').unwrap_or((login, ""))).unzip();
        let user = user.map(decode);
        let password = Password::Text(decode(password.unwrap_or_default()));
        Ok(Self { host, port, source, user, password, no_proxy: Vec::new(), takes_loopback: false })
    }

    /// Returns the proxy that the first of [`PROXY_VARIABLES`] with a value names, without exceptions.
    pub fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Result<Option<Self>, ProxySettingError> {
        let Some((name, text)) = first_set(&PROXY_VARIABLES, variable) else { return Ok(None) };
        Self::parse(&text, name).map(Some).map_err(|reason| ProxySettingError::Variable { name, reason })
    }

    /// Returns the user and the password, if there is a user. Blocks while it reads the password file.
    pub(super) fn login(&self) -> Result<Option<(&str, String)>, ProxySettingError> {
        let Some(user) = &self.user else { return Ok(None) };
        let password = match &self.password {
            Password::Text(text) => text.clone(),
            Password::File(path) => files::read_text_prefix(path, PASSWORD_BYTES_MAX)
                .map_err(|reason| ProxySettingError::PasswordFile { path: path.clone(), reason })?
                .trim_end_matches(['\r', '\n'])
                .to_owned(),
        };
        Ok(Some((user, password)))
    }
}

/// Returns the entries of the first of [`NO_PROXY_VARIABLES`] with a value.
pub fn no_proxy_from_variables(variable: impl Fn(&str) -> Option<String>) -> Vec<String> {
    let (_, list) = first_set(&NO_PROXY_VARIABLES, variable).unwrap_or_default();
    list.split([',', ' ']).filter(|entry| !entry.is_empty()).map(str::to_owned).collect()
}

/// Returns whether `host`, without port and brackets, is a loopback address or `localhost`. Names are not resolved.
pub fn is_loopback_host(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

pub(super) fn is_host(host: &str) -> bool {
    let is_name = !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
    is_name || host.parse::<IpAddr>().is_ok()
}

pub(super) fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

fn first_set(names: &[&'static str], variable: impl Fn(&str) -> Option<String>) -> Option<(&'static str, String)> {
    names.iter().find_map(|&name| Some((name, variable(name).filter(|text| !text.is_empty())?)))
}

fn normalize(host: &str) -> String {
    host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase()
}

/// Returns whether an entry of `no_proxy` covers `host`. A name is never resolved, so it matches no address.
fn matches(entry: &str, host: &str) -> bool {
    if entry == "*" {
        return true;
    }
    let Ok(address) = host.parse::<IpAddr>() else {
        let domain = entry.trim_start_matches(['*', '.']);
        return host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    };
    let (network, prefix) = entry.split_once('/').unwrap_or((entry, "128"));
    let equal_bits = match (network.parse(), address) {
        (Ok(IpAddr::V4(network)), IpAddr::V4(address)) => (network.to_bits() ^ address.to_bits()).leading_zeros(),
        (Ok(IpAddr::V6(network)), IpAddr::V6(address)) => (network.to_bits() ^ address.to_bits()).leading_zeros(),
        _ => return false,
    };
    let all_bits = if address.is_ipv4() { 32 } else { 128 };
    prefix.parse::<u32>().is_ok_and(|prefix| equal_bits >= prefix.min(all_bits))
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", bracketed(&self.host), self.port)
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_url_is_parsed_as_curl_does_and_never_shows_its_password() {
        for (text, shown, login) in [
            ("http://Proxy.example:3128/", "proxy.example:3128", None),
            ("proxy", "proxy:1080", None),
            ("http://[fd00::1]", "[fd00::1]:1080", None),
            ("plant%5Cgw:s3cret%2F@:@[::1]:8080", "[::1]:8080", Some(("plant\\gw", "s3cret/@:".to_owned()))),
        ] {
            let proxy = Proxy::parse(text, PROXY_KEY).unwrap();
            assert_eq!((proxy.to_string().as_str(), proxy.login().unwrap()), (shown, login));
            assert!(!format!("{proxy:?}").contains("s3cret"));
        }
        for text in ["socks5://proxy:1080", "https://proxy", "http://", "http://user:s3cret", "http://proxy/a.pac"] {
            assert!(Proxy::parse(text, PROXY_KEY).is_err(), "{text}");
        }
    }

    #[test]
    fn lower_case_proxy_variable_wins_unless_it_is_empty() {
        let source = |lower: &str| {
            let set = [("https_proxy", lower), ("HTTPS_PROXY", "b:1"), ("ALL_PROXY", "c:1")];
            let variable = |name: &str| set.iter().find(|(key, _)| *key == name).map(|(_, text)| (*text).to_owned());
            Proxy::from_variables(variable).unwrap().unwrap().source
        };
        assert_eq!([source("a:1"), source("")], ["https_proxy", "HTTPS_PROXY"]);
    }

    #[test]
    fn proxy_is_bypassed_for_this_machine_and_for_listed_domains_addresses_and_ranges() {
        let rule = |list: &str, takes_loopback| {
            let no_proxy = no_proxy_from_variables(|_| Some(list.to_owned()));
            ProxyRule::new(Some(Proxy { no_proxy, takes_loopback, ..Proxy::parse("proxy:1", PROXY_KEY).unwrap() }))
        };
        let listed = rule("plant.example, .Lan,*.corp,10.1.0.0/16,192.168.1.5,fd00::/8,.,1.5", false);
        for host in ["plant.example", "a.PLANT.example.", "lan", "b.corp", "10.1.9.9", "192.168.1.5", "[fd00::7]"] {
            assert_eq!(listed.proxy_for(host), None, "{host}");
        }
        for host in ["myplant.example", "plant.example.com", "10.2.0.1", "192.168.1.50", "172.16.1.5", "fe00::1"] {
            assert!(listed.proxy_for(host).is_some(), "{host}");
        }
        for host in ["localhost", "127.0.0.2", "::1"] {
            assert!(listed.proxy_for(host).is_none() && rule("", true).proxy_for(host).is_some(), "{host}");
        }
        assert_eq!(rule("*", true).proxy_for("10.0.0.1"), None);
    }
}
