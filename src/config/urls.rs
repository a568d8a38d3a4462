//! Value types for the URLs of Pulsar, MQTT brokers, databases and other servers. [pure]
//!
//! A URL that contains `user:password@` is rejected without being quoted in the error.

use std::error::Error as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio_postgres::config::{Config as PostgresConfig, Host};

use super::secret::Secret;
use super::suggest::closest;
use super::value_types::{Resource, ValueType, echo, quoted};
use tidegate_common::net::proxy::{PROXY_KEY, Proxy, is_loopback_host};

/// OTLP's default port for HTTP (IANA).
const OTLP_PORT: u16 = 4318;
/// Default port of ClickHouse's HTTP interface.
const CLICKHOUSE_PORT: u16 = 8123;

/// Default ports of Pulsar's binary protocol and admin API.
const SERVICE_PORT: u16 = 6650;
const SERVICE_TLS_PORT: u16 = 6651;
const ADMIN_PORT: u16 = 8080;
const ADMIN_TLS_PORT: u16 = 8443;

const TOKEN: &str = "the token as token_file";

/// MQTT's default ports (IANA).
const MQTT_PORT: u16 = 1883;
const MQTT_TLS_PORT: u16 = 8883;

/// Value type for a server's address, `scheme://host:port`. A missing port is set to the scheme's default.
pub(super) struct ServerUrl {
    expected: &'static str,
    /// The schemes without and with TLS, each with its default port.
    schemes: [(&'static str, u16); 2],
    /// Hint shown if the URL contains a password. It names the configuration keys to use instead.
    credentials: &'static str,
    /// Wrong schemes that users often enter, such as `http://` for `pulsar://`, with a description for the error
    /// message.
    confused_with: Option<([&'static str; 2], &'static str)>,
}

pub(super) const MQTT_URL: ServerUrl = ServerUrl {
    expected: "a broker's address such as \"mqtt://127.0.0.1:1883\"",
    schemes: [("mqtt", MQTT_PORT), ("mqtts", MQTT_TLS_PORT)],
    credentials: "them as user_name and password_file",
    confused_with: None,
};

pub(super) const SERVICE_URL: ServerUrl = ServerUrl {
    expected: "a service URL such as \"pulsar://127.0.0.1:6650\"",
    schemes: [("pulsar", SERVICE_PORT), ("pulsar+ssl", SERVICE_TLS_PORT)],
    credentials: TOKEN,
    confused_with: Some((["http", "https"], "the address of an admin interface")),
};

pub(super) const ADMIN_URL: ServerUrl = ServerUrl {
    expected: "an admin URL such as \"http://127.0.0.1:8080\"",
    schemes: [("http", ADMIN_PORT), ("https", ADMIN_TLS_PORT)],
    credentials: TOKEN,
    confused_with: Some((["pulsar", "pulsar+ssl"], "a service URL")),
};

pub(super) const COLLECTOR_URL: ServerUrl = ServerUrl {
    expected: "a collector's address such as \"http://127.0.0.1:4318\"",
    schemes: [("http", OTLP_PORT), ("https", OTLP_PORT)],
    credentials: TOKEN,
    confused_with: None,
};

pub(super) const CLICKHOUSE_URL: ServerUrl = ServerUrl {
    expected: "a server's address such as \"http://127.0.0.1:8123\"",
    schemes: [("http", CLICKHOUSE_PORT), ("https", CLICKHOUSE_PORT)],
    credentials: "them as user and password_file",
    confused_with: None,
};

impl ValueType for ServerUrl {
    type Value = String;

    fn expected(&self) -> String {
        self.expected.to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, String> {
        let [(plain, _), (tls, _)] = self.schemes;
        let (scheme, rest) = scheme(text, plain, self.credentials)?;
        if let Some((_, port)) = self.schemes.into_iter().find(|(known, _)| *known == scheme) {
            return authority(text, rest, port).map(|rest| format!("{scheme}://{rest}"));
        }
        Err(match self.confused_with {
            Some((schemes, what)) if schemes.contains(&scheme) => {
                format!("{} is {what}; write {}", echo(text), self.expected)
            }
            _ => format!("{} has the scheme {scheme:?}; write {plain}:// or {tls}://", echo(text)),
        })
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
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    format!("{scheme}://{}", SocketAddr::new(ip, listen.port()))
}

/// The value of `pulsar.service` that selects the embedded broker.
pub(super) const EMBEDDED: &str = "embedded";

/// Value type for `pulsar.service`: a service URL, or [`EMBEDDED`].
pub(super) struct ServiceOrEmbedded;

impl ValueType for ServiceOrEmbedded {
    type Value = String;

    fn expected(&self) -> String {
        format!("{}, or {EMBEDDED:?}", SERVICE_URL.expected)
    }

    fn parse_text(&self, text: &str) -> Result<String, String> {
        match closest(text, [EMBEDDED]) {
            _ if text == EMBEDDED => Ok(text.to_owned()),
            Some(near) => Err(format!("{} is not a service URL; did you mean {near:?}?", echo(text))),
            None => SERVICE_URL.parse_text(text),
        }
    }

    fn render(&self, value: &String) -> Option<String> {
        SERVICE_URL.render(value)
    }
}

/// Value type for the address of any server that a gateway connects to. The host may start with `*.`.
pub(super) struct ServerPattern;

impl ValueType for ServerPattern {
    type Value = String;

    fn expected(&self) -> String {
        "a server's address such as \"mqtts://10.0.0.5\" or \"pulsar+ssl://*.example.com\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, String> {
        let (scheme, rest) = scheme(text, "pulsar+ssl", "them in the section that uses this server")?;
        let mut schemes = [SERVICE_URL, MQTT_URL, COLLECTOR_URL].into_iter().flat_map(|url| url.schemes);
        let Some((_, port)) = schemes.find(|(known, _)| *known == scheme) else {
            return Err(format!("{} has the scheme {scheme:?}; write {}", echo(text), self.expected()));
        };
        let (wildcard, rest) = rest.strip_prefix("*.").map_or(("", rest), |domain| ("*.", domain));
        authority(text, rest, port).map(|rest| format!("{scheme}://{wildcard}{rest}"))
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(format!("{value:?}"))
    }
}

/// Returns whether a [`ServerPattern`] matches a [`ServerUrl`]. Scheme and port must be equal.
pub(super) fn matches_server(pattern: &str, url: &str) -> bool {
    let (pattern, url) = (pattern.to_ascii_lowercase(), url.to_ascii_lowercase());
    match pattern.split_once('*') {
        Some((scheme, domain)) => url.strip_prefix(scheme).is_some_and(|rest| rest.ends_with(domain)),
        None => pattern == url,
    }
}

/// Value type for `uplink.proxy`.
pub(super) struct ProxyUrl;

impl ValueType for ProxyUrl {
    type Value = Proxy;

    fn expected(&self) -> String {
        "a proxy's address such as \"http://proxy.plant.example:3128\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<Proxy, String> {
        if text.contains('@') {
            let remedy = "write http://host:port and give them as proxy_user and proxy_password_file";
            return Err(format!("contains credentials; {remedy}"));
        }
        Proxy::parse(text, PROXY_KEY).map_err(|e| e.to_string())
    }

    fn render(&self, value: &Proxy) -> Option<String> {
        Some(quoted(&format!("http://{value}")))
    }
}

/// Value type for an item of `uplink.no_proxy`.
pub(super) struct DirectHost;

impl ValueType for DirectHost {
    type Value = String;

    fn expected(&self) -> String {
        "a domain, an address or a range such as \"192.168.0.0/16\", without scheme and port".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, String> {
        let is_plain = text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.*:/".contains(&b));
        // An IPv6 address has at least two colons.
        if text.is_empty() || !is_plain || text.matches(':').count() == 1 || text.contains("//") {
            return Err(format!("{} is not a host; write {}", echo(text), self.expected()));
        }
        Ok(text.to_owned())
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(quoted(value))
    }
}

/// Value type for a URL prefix from which models may be downloaded, such as `https://host/…/` or `file:///…/`.
pub(super) struct SourceUrl;

impl ValueType for SourceUrl {
    type Value = String;

    fn expected(&self) -> String {
        "a URL prefix such as \"https://models.example/anomaly/\" or \"file:///srv/models/\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, String> {
        let (scheme, rest) = scheme(text, "https", "no credentials, because models are downloaded without them")?;
        let wrong = |why: &str| Err(format!("{} {why}; write {}", echo(text), self.expected()));
        let is_plain = rest.bytes().all(|b| b.is_ascii_graphic() && !b"\\?#\"".contains(&b));
        match (scheme, rest.split_once('/')) {
            _ if !rest.ends_with('/') => wrong("does not end with a slash, so it would also match other paths"),
            _ if !is_plain || rest.split('/').any(|part| part == "." || part == "..") => wrong("is not a plain path"),
            ("https", Some((host, _))) if is_host(host.split(':').next().unwrap_or_default()) => Ok(text.to_owned()),
            ("file", Some(("", path))) if !path.is_empty() => Ok(text.to_owned()),
            _ => wrong("is not an https:// or file:// URL"),
        }
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(format!("{value:?}"))
    }
}

/// Value type for an `http://` or `https://` URL that is never shown, because chat services put their secret into it.
pub(super) struct WebhookUrl;

impl ValueType for WebhookUrl {
    type Value = Secret;

    fn expected(&self) -> String {
        "a URL such as \"https://ntfy.example/plant-7\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<Secret, String> {
        let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
        let host = rest.and_then(|rest| rest.split(['/', '?']).next());
        match host.filter(|_| text.bytes().all(|byte| byte.is_ascii_graphic())) {
            Some(host) if host.contains('@') => Err("contains credentials; give them as token_file".to_owned()),
            Some(host) => authority(host, host, 443).map(|_| Secret::new(text)),
            None => Err(format!("is not an http:// or https:// URL; write {}", self.expected())),
        }
    }

    fn render(&self, _: &Secret) -> Option<String> {
        None
    }
}

/// Value type for `https://host/bucket` with an optional key prefix. A trailing slash is removed.
pub(super) struct BucketUrl;

impl ValueType for BucketUrl {
    type Value = String;

    fn expected(&self) -> String {
        "a bucket such as \"https://s3.eu-central-1.amazonaws.com/plant-events\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, String> {
        let (scheme, rest) = scheme(text, "https", "its keys as access_key and secret_key_file")?;
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let path = path.trim_end_matches('/');
        let is_plain = |part: &str| {
            !matches!(part, "" | "." | "..") && part.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.=".contains(&b))
        };
        if !["http", "https"].contains(&scheme) {
            return Err(format!("{} has the scheme {scheme:?}; write http:// or https://", echo(text)));
        }
        authority(text, host, if scheme == "http" { 80 } else { 443 })?;
        if !path.split('/').all(is_plain) {
            return Err(format!("{} names no bucket after the host; write {}", echo(text), self.expected()));
        }
        Ok(format!("{scheme}://{host}/{path}"))
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(format!("{value:?}"))
    }
}

/// Value type for `postgres://user@host:port/database`. A missing `sslmode` is set to `disable` for local hosts and
/// `require` otherwise.
pub(super) struct PostgresUrl;

impl ValueType for PostgresUrl {
    type Value = String;

    fn expected(&self) -> String {
        "a database's address such as \"postgres://tidegate@127.0.0.1/tidegate\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, String> {
        if !["postgres://", "postgresql://"].iter().any(|scheme| text.starts_with(scheme)) {
            return Err(format!("is not a PostgreSQL URL; write {}", self.expected()));
        }
        // Tidegate always verifies the certificate, so `require` is equivalent to `verify-full`.
        let url = text.replace("sslmode=verify-full", "sslmode=require");
        let config: PostgresConfig = url.parse().map_err(|e: tokio_postgres::Error| {
            let cause = e.source().map(ToString::to_string).unwrap_or_default();
            format!("cannot be used: {cause}; write {}", self.expected())
        })?;
        if config.get_password().is_some() {
            return Err("has a password in it; put it in a file and name that as password_file".to_owned());
        }
        if config.get_hosts().is_empty() {
            return Err(format!("names no host; write {}", self.expected()));
        }
        if url.contains("sslmode=prefer") {
            return Err(
                "has sslmode=prefer, which lets an attacker on the network disable TLS; write require or disable"
                    .to_owned(),
            );
        }
        if url.contains("sslmode=") {
            return Ok(url);
        }
        let mode = if config.get_hosts().iter().all(is_local) { "disable" } else { "require" };
        Ok(format!("{url}{}sslmode={mode}", if url.contains('?') { '&' } else { '?' }))
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(format!("{value:?}"))
    }
}

/// Returns whether `host` is a Unix socket or a loopback address.
fn is_local(host: &Host) -> bool {
    match host {
        Host::Unix(_) => true,
        Host::Tcp(name) => is_loopback_host(name),
    }
}

/// Returns whether the host of `url` is a loopback address or `localhost`. A URL with credentials never counts.
pub(super) fn is_loopback(url: &str) -> bool {
    is_loopback_host(host(url))
}

/// Returns the host of `url`, without port and brackets.
pub(super) fn host(url: &str) -> &str {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|b| b.is_ascii_digit()) => host,
        _ => authority,
    };
    host.trim_matches(['[', ']'])
}

/// Splits a URL into its scheme and the rest. Fails if the URL contains a user name or password.
fn scheme<'t>(text: &'t str, usual: &str, credentials: &str) -> Result<(&'t str, &'t str), String> {
    if text.contains('@') {
        return Err(format!("contains credentials; write {usual}://host:port and give {credentials}"));
    }
    if text.contains(',') {
        return Err(format!("{} holds several addresses; write one URL for each", echo(text)));
    }
    text.split_once("://").ok_or_else(|| format!("{} has no scheme; write \"{usual}://{text}\"", echo(text)))
}

/// Validates `rest` as a host with an optional port and returns `host:port`, using `default_port` if needed.
fn authority(text: &str, rest: &str, default_port: u16) -> Result<String, String> {
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    if let Some(start) = rest.find(['/', '?', '#']) {
        return Err(format!("{} has extra text after the port; remove {:?}", echo(text), &rest[start..]));
    }
    // The last colon separates the port, unless it is inside a bracketed IPv6 address.
    let (host, port) = match rest.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => (host, Some(port)),
        _ => (rest, None),
    };
    if !is_host(host) {
        return Err(format!("{} has no valid host; write a name, an IPv4 address or [IPv6]", echo(text)));
    }
    match port.map_or(Ok(default_port), str::parse) {
        Ok(port) if port > 0 => Ok(format!("{host}:{port}")),
        _ => Err(format!("{} has no valid port; write one from 1 to 65535, such as {default_port}", echo(text))),
    }
}

fn is_host(host: &str) -> bool {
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
    use crate::table::Section;
    use crate::{cloud, edge};

    /// Returns the keys of `S` that the error for a URL with credentials mentions.
    fn keys_named<S: Section>(url: &impl ValueType, text: &str) -> Vec<&'static str> {
        let refusal = url.parse_text(text).err().unwrap();
        assert!(refusal.starts_with("contains credentials") && !refusal.contains("s3cret"), "{refusal}");
        let is_named = |name: &&str| refusal.split([' ', ',']).any(|word| word == *name);
        S::keys().into_iter().map(|key| key.name).filter(is_named).collect()
    }

    #[test]
    fn url_with_credentials_is_rejected_naming_the_proper_keys() {
        let (http, mqtt) = ("http://me:s3cret@host", "mqtts://me:s3cret@host");
        assert_eq!(keys_named::<edge::Trace>(&COLLECTOR_URL, http), ["token_file"]);
        assert_eq!(keys_named::<cloud::Trace>(&COLLECTOR_URL, http), ["token_file"]);
        assert_eq!(keys_named::<cloud::ClickHouseSink>(&CLICKHOUSE_URL, http), ["user", "password_file"]);
        assert_eq!(keys_named::<cloud::FilesSink>(&BucketUrl, http), ["access_key", "secret_key_file"]);
        assert_eq!(keys_named::<edge::Bridge>(&MQTT_URL, mqtt), ["user_name", "password_file"]);
    }

    #[test]
    fn model_source_url_must_be_a_directory() {
        for text in ["https://models.example/", "https://models.example:8443/a/b/", "file:///srv/models/"] {
            assert_eq!(SourceUrl.parse_text(text).as_deref(), Ok(text));
        }
        for text in [
            "https://models.example",
            "https:///a/",
            "https://u:p@models.example/",
            "https://models.example/../",
            "https://models.example/a?b/",
            "http://models.example/",
            "file:///",
            "file://host/a/",
            "/srv/models/",
        ] {
            assert!(SourceUrl.parse_text(text).is_err(), "{text}");
        }
    }

    #[test]
    fn remote_postgres_url_requires_tls_and_no_password() {
        for (text, url) in [
            ("postgres://t@127.0.0.1/t", "postgres://t@127.0.0.1/t?sslmode=disable"),
            ("postgresql://t@%2Frun%2Fpg/t", "postgresql://t@%2Frun%2Fpg/t?sslmode=disable"),
            ("postgres://t@db,localhost/t?port=7", "postgres://t@db,localhost/t?port=7&sslmode=require"),
            ("postgres://t@db/t?sslmode=verify-full", "postgres://t@db/t?sslmode=require"),
            ("postgres://t@db/t?sslmode=disable", "postgres://t@db/t?sslmode=disable"),
        ] {
            assert_eq!(PostgresUrl.parse_text(text).as_deref(), Ok(url));
        }
        for (text, words) in [
            ("postgres://t:s3cret@db/t", "password_file"),
            ("host=db user=t password=s3cret", "not a PostgreSQL URL"),
            ("postgres://t@db/t?sslmode=prefer", "write require or disable"),
            ("postgres://t@db/t?sslmod=require", "sslmod"),
            ("postgres:///t", "names no host"),
        ] {
            let refusal = PostgresUrl.parse_text(text).unwrap_err();
            assert!(refusal.contains(words) && !refusal.contains("s3cret"), "{refusal}");
        }
    }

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
                r#""http://b:8080" is the address of an admin interface; write a service URL such as "pulsar://127.0.0.1:6650""#,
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
            assert_eq!(SERVICE_URL.parse_text(text), Err(answer.to_owned()));
        }
    }

    #[test]
    fn s3_bucket_url_is_accepted_only_as_http_url_with_bucket_name() {
        for (text, url) in [
            ("https://s3.example/events", "https://s3.example/events"),
            ("http://127.0.0.1:9000/events/plant-7/", "http://127.0.0.1:9000/events/plant-7"),
        ] {
            assert_eq!(BucketUrl.parse_text(text).as_deref(), Ok(url));
        }
        for text in [
            "https://s3.example",
            "https://s3.example/",
            "s3://events",
            "https://s3.example/a//b",
            "https://id:key@s3/a",
        ] {
            assert!(BucketUrl.parse_text(text).is_err(), "{text}");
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
