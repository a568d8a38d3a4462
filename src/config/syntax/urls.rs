//! Value types for the URLs of Pulsar, MQTT brokers and proxies. `[pure]`
//!
//! A URL that contains `user:password@` is rejected without being quoted in the error.

use std::net::{Ipv4Addr, SocketAddr};

use super::value_error::ValueError;
use super::value_types::{Resource, ValueType, quoted};
use tidegate_common::net::proxy::{PROXY_KEY, Proxy, is_loopback_host};

/// Default ports of Pulsar's binary protocol and admin API.
const SERVICE_PORT: u16 = 6650;
const SERVICE_TLS_PORT: u16 = 6651;
const ADMIN_PORT: u16 = 8080;
const ADMIN_TLS_PORT: u16 = 8443;

/// The hint for servers that take a token. See `ServerUrl::credentials`.
const GIVE_TOKEN: &str = "the token as token_file";

/// MQTT's default ports (IANA).
const MQTT_PORT: u16 = 1883;
const MQTT_TLS_PORT: u16 = 8883;

/// Value type for a server's address, `scheme://host:port`. A missing port is set to the scheme's default.
pub struct ServerUrl {
    pub expected: &'static str,
    pub plain: Scheme,
    pub tls: Scheme,
    /// The end of the remedy for a URL with credentials: "write SCHEME://host:port and give …".
    pub credentials: &'static str,
    pub confused_with: Option<Confusion>,
}

#[derive(Clone, Copy)]
pub struct Scheme {
    pub name: &'static str,
    pub default_port: u16,
}

/// Another kind of URL that users often enter by mistake, such as `http://` for `pulsar://`.
pub struct Confusion {
    schemes: [&'static str; 2],
    /// Names that kind in the error message.
    description: &'static str,
}

impl ServerUrl {
    fn default_port(&self, scheme: &str) -> Option<u16> {
        [self.plain, self.tls].into_iter().find(|known| known.name == scheme).map(|known| known.default_port)
    }
}

pub const MQTT_URL: ServerUrl = ServerUrl {
    expected: "a broker's address such as \"mqtt://127.0.0.1:1883\"",
    plain: Scheme { name: "mqtt", default_port: MQTT_PORT },
    tls: Scheme { name: "mqtts", default_port: MQTT_TLS_PORT },
    credentials: "them as user_name and password_file",
    confused_with: None,
};

pub const SERVICE_URL: ServerUrl = ServerUrl {
    expected: "a service URL such as \"pulsar://127.0.0.1:6650\"",
    plain: Scheme { name: "pulsar", default_port: SERVICE_PORT },
    tls: Scheme { name: "pulsar+ssl", default_port: SERVICE_TLS_PORT },
    credentials: GIVE_TOKEN,
    confused_with: Some(Confusion { schemes: ["http", "https"], description: "the address of an admin interface" }),
};

pub const ADMIN_URL: ServerUrl = ServerUrl {
    expected: "an admin URL such as \"http://127.0.0.1:8080\"",
    plain: Scheme { name: "http", default_port: ADMIN_PORT },
    tls: Scheme { name: "https", default_port: ADMIN_TLS_PORT },
    credentials: GIVE_TOKEN,
    confused_with: Some(Confusion { schemes: ["pulsar", "pulsar+ssl"], description: "a service URL" }),
};

impl ValueType for ServerUrl {
    type Value = String;

    fn expected(&self) -> String {
        self.expected.to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, ValueError> {
        let (scheme, rest) = split_scheme(text, self.plain.name, self.credentials)?;
        if let Some(port) = self.default_port(scheme) {
            return Ok(format!("{scheme}://{}", authority(text, rest, port)?));
        }
        if let Some(confusion) = &self.confused_with
            && confusion.schemes.contains(&scheme)
        {
            return Err(self.invalid(text, &format!("is {}", confusion.description)));
        }
        let remedy = format!("write {}:// or {}://", self.plain.name, self.tls.name);
        Err(wrong_scheme(text, scheme, remedy))
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(format!("{value:?}"))
    }

    fn resources(&self, value: &String) -> Vec<Resource> {
        vec![Resource::Server(value.clone())]
    }
}

/// Returns the URL under which programs on this machine reach a server that listens on `listen`.
pub fn local_url(scheme: &str, listen: SocketAddr) -> String {
    // `[::]` includes IPv4, and a machine without IPv6 has no `::1`.
    let ip = if listen.ip().is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { listen.ip() };
    format!("{scheme}://{}", SocketAddr::new(ip, listen.port()))
}

/// Value type for the address of any server that a gateway connects to. The host may start with `*.`.
pub(crate) struct ServerPattern;

impl ValueType for ServerPattern {
    type Value = String;

    fn expected(&self) -> String {
        "a server's address such as \"mqtts://10.0.0.5\" or \"pulsar+ssl://*.example.com\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, ValueError> {
        let (scheme, rest) = split_scheme(text, "pulsar+ssl", "them in the section that uses this server")?;
        let Some(port) = [SERVICE_URL, MQTT_URL].iter().find_map(|url| url.default_port(scheme)) else {
            return Err(wrong_scheme(text, scheme, self.remedy()));
        };
        match rest.strip_prefix("*.") {
            Some(domain) => Ok(format!("{scheme}://*.{}", authority(text, domain, port)?)),
            None => Ok(format!("{scheme}://{}", authority(text, rest, port)?)),
        }
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(format!("{value:?}"))
    }
}

/// Returns whether a [`ServerPattern`] matches a [`ServerUrl`]. Scheme and port must be equal.
pub(crate) fn matches_server(pattern: &str, url: &str) -> bool {
    let pattern = pattern.to_ascii_lowercase();
    let url = url.to_ascii_lowercase();
    match pattern.split_once('*') {
        Some((scheme, domain)) => url.strip_prefix(scheme).is_some_and(|rest| rest.ends_with(domain)),
        None => pattern == url,
    }
}

/// Value type for `uplink.proxy`.
pub(crate) struct ProxyUrl;

impl ValueType for ProxyUrl {
    type Value = Proxy;

    fn expected(&self) -> String {
        "a proxy's address such as \"http://proxy.plant.example:3128\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<Proxy, ValueError> {
        if has_password(text) {
            let remedy = "write http://USER@host:port and give the password as proxy_password_file";
            return Err(ValueError::new("contains credentials", remedy));
        }
        Proxy::parse(text, PROXY_KEY).map_err(|error| ValueError::without_remedy(error.to_string()))
    }

    fn render(&self, value: &Proxy) -> Option<String> {
        Some(quoted(&format!("http://{value}")))
    }
}

/// Value type for an item of `uplink.no_proxy`.
pub(crate) struct DirectHost;

impl ValueType for DirectHost {
    type Value = String;

    fn expected(&self) -> String {
        "a domain, an address or a range such as \"192.168.0.0/16\", without scheme and port".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, ValueError> {
        let is_plain = text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.*:/".contains(&b));
        // An IPv6 address has at least two colons.
        let has_port = text.matches(':').count() == 1;
        if text.is_empty() || !is_plain || has_port || text.contains("//") {
            return Err(self.invalid(text, "is not a host"));
        }
        Ok(text.to_owned())
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(quoted(value))
    }
}

/// Returns whether `url` has a login of the form `user:password@`.
pub fn has_password(url: &str) -> bool {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.rsplit_once('@').is_some_and(|(login, _)| login.contains(':'))
}

/// Returns whether the host of `url` is a loopback address or `localhost`. A URL with credentials never counts.
pub fn is_loopback(url: &str) -> bool {
    is_loopback_host(host(url))
}

/// Returns the host of `url`, without port and brackets.
pub fn host(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => host,
        _ => authority,
    };
    host.trim_matches(['[', ']'])
}

/// Splits a URL into its scheme and the rest. Fails if the URL contains a user name or password.
///
/// The other arguments are only for the remedy: "write `usual_scheme`://host:port and give `credentials`".
pub fn split_scheme<'t>(
    text: &'t str,
    usual_scheme: &str,
    credentials: &str,
) -> Result<(&'t str, &'t str), ValueError> {
    if text.contains('@') {
        let remedy = format!("write {usual_scheme}://host:port and give {credentials}");
        return Err(ValueError::new("contains credentials", remedy));
    }
    if text.contains(',') {
        return Err(ValueError::quoting(text, "holds several addresses", "write one URL for each"));
    }
    text.split_once("://")
        .ok_or_else(|| ValueError::quoting(text, "has no scheme", format!("write \"{usual_scheme}://{text}\"")))
}

pub fn wrong_scheme(text: &str, scheme: &str, remedy: String) -> ValueError {
    ValueError::quoting(text, &format!("has the scheme {scheme:?}"), remedy)
}

/// Validates `rest` as a host with an optional port and returns `host:port`, using `default_port` if needed.
/// Errors quote `text`.
pub fn authority(text: &str, rest: &str, default_port: u16) -> Result<String, ValueError> {
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    if let Some(start) = rest.find(['/', '?', '#']) {
        return Err(ValueError::quoting(text, "has extra text after the port", format!("remove {:?}", &rest[start..])));
    }
    // The last colon separates the port, unless it is inside a bracketed IPv6 address.
    let (host, port) = match rest.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => (host, Some(port)),
        _ => (rest, None),
    };
    if !is_host(host) {
        return Err(ValueError::quoting(text, "has no valid host", "write a name, an IPv4 address or [IPv6]"));
    }
    match port.map_or(Ok(default_port), str::parse) {
        Ok(port) if port > 0 => Ok(format!("{host}:{port}")),
        _ => {
            let remedy = format!("write one from 1 to 65535, such as {default_port}");
            Err(ValueError::quoting(text, "has no valid port", remedy))
        }
    }
}

pub fn is_host(host: &str) -> bool {
    if let Some(inner) = host.strip_prefix('[') {
        return inner.strip_suffix(']').is_some_and(|address| address.parse::<std::net::Ipv6Addr>().is_ok());
    }
    !host.is_empty()
        && host.len() <= 253 // RFC 1035 §2.3.4
        && host.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_urls_get_their_default_port() {
        for (text, url) in [
            ("pulsar://127.0.0.1:6650", "pulsar://127.0.0.1:6650"),
            ("pulsar://broker", "pulsar://broker:6650"),
            ("pulsar+ssl://broker.example/", "pulsar+ssl://broker.example:6651"),
            ("pulsar://[::1]", "pulsar://[::1]:6650"),
            ("pulsar://[::1]:7", "pulsar://[::1]:7"),
        ] {
            assert_eq!(SERVICE_URL.parse_text(text).as_deref(), Ok(url));
        }
        assert_eq!(ADMIN_URL.parse_text("https://broker").as_deref(), Ok("https://broker:8443"));
    }

    #[test]
    fn invalid_service_url_error_suggests_the_correct_form() {
        for (text, answer) in [
            ("127.0.0.1:6650", r#""127.0.0.1:6650" has no scheme; write "pulsar://127.0.0.1:6650""#),
            (
                "http://b:8080",
                "\"http://b:8080\" is the address of an admin interface; write a service URL such as \
                 \"pulsar://127.0.0.1:6650\"",
            ),
            ("mqtt://b:1883", r#""mqtt://b:1883" has the scheme "mqtt"; write pulsar:// or pulsar+ssl://"#),
            ("pulsar://", r#""pulsar://" has no valid host; write a name, an IPv4 address or [IPv6]"#),
            ("pulsar://a b:1", r#""pulsar://a b:1" has no valid host; write a name, an IPv4 address or [IPv6]"#),
            ("pulsar://::1:6650", r#""pulsar://::1:6650" has no valid host; write a name, an IPv4 address or [IPv6]"#),
            ("pulsar://b:0", r#""pulsar://b:0" has no valid port; write one from 1 to 65535, such as 6650"#),
            (
                "pulsar+ssl://b:99999",
                r#""pulsar+ssl://b:99999" has no valid port; write one from 1 to 65535, such as 6651"#,
            ),
            ("pulsar://b:6650/x", r#""pulsar://b:6650/x" has extra text after the port; remove "/x""#),
            ("pulsar://a:1,b:2", r#""pulsar://a:1,b:2" holds several addresses; write one URL for each"#),
            (
                "pulsar://me:s3cret@b:1",
                "contains credentials; write pulsar://host:port and give the token as token_file",
            ),
        ] {
            assert_eq!(SERVICE_URL.parse_text(text).unwrap_err().to_string(), answer);
        }
    }

    #[test]
    fn host_name_that_only_starts_like_a_loopback_address_is_not_loopback() {
        for here in ["pulsar://127.0.0.1:6650", "mqtt://127.1.2.3", "http://LocalHost/a", "http://[::1]:80"] {
            assert!(is_loopback(here), "{here}");
        }
        for away in ["pulsar://127.example:6650", "mqtt://127.0.0.1.example", "http://localhost:80@example/"] {
            assert!(!is_loopback(away), "{away}");
        }
    }
}
