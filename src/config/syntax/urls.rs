//! Value types for the URLs of Pulsar, MQTT brokers, databases and other servers. `[pure]`
//!
//! A URL that contains `user:password@` is rejected without being quoted in the error.

use std::error::Error as _;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio_postgres::config::{Config as PostgresConfig, Host};

use super::names::TABLE_NAME;
use super::suggest::closest;
use super::value_error::ValueError;
use super::value_types::{Resource, ValueType, quoted};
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

/// The hint for servers that take a token. See `ServerUrl::credentials`.
const GIVE_TOKEN: &str = "the token as token_file";

/// MQTT's default ports (IANA).
const MQTT_PORT: u16 = 1883;
const MQTT_TLS_PORT: u16 = 8883;

/// Value type for a server's address, `scheme://host:port`. A missing port is set to the scheme's default.
pub(crate) struct ServerUrl {
    expected: &'static str,
    plain: Scheme,
    tls: Scheme,
    /// The end of the remedy for a URL with credentials: "write SCHEME://host:port and give …".
    credentials: &'static str,
    confused_with: Option<Confusion>,
}

#[derive(Clone, Copy)]
struct Scheme {
    name: &'static str,
    default_port: u16,
}

/// Another kind of URL that users often enter by mistake, such as `http://` for `pulsar://`.
struct Confusion {
    schemes: [&'static str; 2],
    /// Names that kind in the error message.
    description: &'static str,
}

impl ServerUrl {
    fn default_port(&self, scheme: &str) -> Option<u16> {
        [self.plain, self.tls].into_iter().find(|known| known.name == scheme).map(|known| known.default_port)
    }
}

pub(crate) const MQTT_URL: ServerUrl = ServerUrl {
    expected: "a broker's address such as \"mqtt://127.0.0.1:1883\"",
    plain: Scheme { name: "mqtt", default_port: MQTT_PORT },
    tls: Scheme { name: "mqtts", default_port: MQTT_TLS_PORT },
    credentials: "them as user_name and password_file",
    confused_with: None,
};

pub(crate) const SERVICE_URL: ServerUrl = ServerUrl {
    expected: "a service URL such as \"pulsar://127.0.0.1:6650\"",
    plain: Scheme { name: "pulsar", default_port: SERVICE_PORT },
    tls: Scheme { name: "pulsar+ssl", default_port: SERVICE_TLS_PORT },
    credentials: GIVE_TOKEN,
    confused_with: Some(Confusion { schemes: ["http", "https"], description: "the address of an admin interface" }),
};

pub(crate) const ADMIN_URL: ServerUrl = ServerUrl {
    expected: "an admin URL such as \"http://127.0.0.1:8080\"",
    plain: Scheme { name: "http", default_port: ADMIN_PORT },
    tls: Scheme { name: "https", default_port: ADMIN_TLS_PORT },
    credentials: GIVE_TOKEN,
    confused_with: Some(Confusion { schemes: ["pulsar", "pulsar+ssl"], description: "a service URL" }),
};

pub(crate) const COLLECTOR_URL: ServerUrl = ServerUrl {
    expected: "a collector's address such as \"http://127.0.0.1:4318\"",
    plain: Scheme { name: "http", default_port: OTLP_PORT },
    tls: Scheme { name: "https", default_port: OTLP_PORT },
    credentials: GIVE_TOKEN,
    confused_with: None,
};

const CLICKHOUSE_SERVER: ServerUrl = ServerUrl {
    expected: "a server's address such as \"http://127.0.0.1:8123\"",
    plain: Scheme { name: "http", default_port: CLICKHOUSE_PORT },
    tls: Scheme { name: "https", default_port: CLICKHOUSE_PORT },
    credentials: "the password as password_file",
    confused_with: None,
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
    let ip = match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    format!("{scheme}://{}", SocketAddr::new(ip, listen.port()))
}

/// The value of `pulsar.service` that selects the embedded broker.
pub(crate) const EMBEDDED: &str = "embedded";

/// Value type for `pulsar.service`: a service URL, or [`EMBEDDED`].
pub(crate) struct ServiceOrEmbedded;

impl ValueType for ServiceOrEmbedded {
    type Value = String;

    fn expected(&self) -> String {
        format!("{}, or {EMBEDDED:?}", SERVICE_URL.expected)
    }

    fn parse_text(&self, text: &str) -> Result<String, ValueError> {
        if text == EMBEDDED {
            return Ok(text.to_owned());
        }
        match closest(text, [EMBEDDED]) {
            Some(near) => Err(ValueError::quoting(text, "is not a service URL", format!("did you mean {near:?}?"))),
            None => SERVICE_URL.parse_text(text),
        }
    }

    fn render(&self, value: &String) -> Option<String> {
        SERVICE_URL.render(value)
    }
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
        let Some(port) = [SERVICE_URL, MQTT_URL, COLLECTOR_URL].iter().find_map(|url| url.default_port(scheme)) else {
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

/// Value type for a URL prefix from which models may be downloaded, such as `https://host/…/` or `file:///…/`.
pub(crate) struct SourceUrl;

impl ValueType for SourceUrl {
    type Value = String;

    fn expected(&self) -> String {
        "a URL prefix such as \"https://models.example/anomaly/\" or \"file:///srv/models/\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, ValueError> {
        let (scheme, rest) = split_scheme(text, "https", "no credentials, because models are downloaded without them")?;
        if !rest.ends_with('/') {
            return Err(self.invalid(text, "does not end with a slash, so it would also match other paths"));
        }
        let is_plain = rest.bytes().all(|b| b.is_ascii_graphic() && !b"\\?#\"".contains(&b));
        if !is_plain || rest.split('/').any(|part| part == "." || part == "..") {
            return Err(self.invalid(text, "is not a plain path"));
        }
        let (server, path) = rest.split_once('/').unwrap_or_default();
        match scheme {
            "https" if is_host(server.split(':').next().unwrap_or_default()) => Ok(text.to_owned()),
            "file" if server.is_empty() && !path.is_empty() => Ok(text.to_owned()),
            _ => Err(self.invalid(text, "is not an https:// or file:// URL")),
        }
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(format!("{value:?}"))
    }
}

/// Value type for `https://host/bucket` with an optional key prefix. A trailing slash is removed.
pub(crate) struct BucketUrl;

impl ValueType for BucketUrl {
    type Value = String;

    fn expected(&self) -> String {
        "a bucket such as \"https://s3.eu-central-1.amazonaws.com/plant-events\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, ValueError> {
        let (scheme, rest) = split_scheme(text, "https", "its keys as access_key and secret_key_file")?;
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let path = path.trim_end_matches('/');
        let is_plain = |part: &str| {
            !matches!(part, "" | "." | "..") && part.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.=".contains(&b))
        };
        if !["http", "https"].contains(&scheme) {
            return Err(wrong_scheme(text, scheme, "write http:// or https://".to_owned()));
        }
        // This call only validates. The result keeps the host as written, without a default port.
        authority(text, host, if scheme == "http" { 80 } else { 443 })?;
        if !path.split('/').all(is_plain) {
            return Err(self.invalid(text, "names no bucket after the host"));
        }
        Ok(format!("{scheme}://{host}/{path}"))
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(format!("{value:?}"))
    }
}

/// A database in ClickHouse, and the user who logs in to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClickHouseAddress {
    /// The server's HTTP interface, as `scheme://host:port`.
    pub server: String,
    pub user: String,
    pub database: String,
}

/// The user and the database that every ClickHouse server has.
const CLICKHOUSE_DEFAULT: &str = "default";

impl ClickHouseAddress {
    /// Returns the address of the default database on `server`, for the default user.
    pub fn of_server(server: String) -> Self {
        Self { server, user: CLICKHOUSE_DEFAULT.to_owned(), database: CLICKHOUSE_DEFAULT.to_owned() }
    }
}

/// Leaves out the default user and the default database.
impl fmt::Display for ClickHouseAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.user == CLICKHOUSE_DEFAULT {
            f.write_str(&self.server)?;
        } else {
            f.write_str(&self.server.replacen("://", &format!("://{}@", self.user), 1))?;
        }
        if self.database != CLICKHOUSE_DEFAULT {
            write!(f, "/{}", self.database)?;
        }
        Ok(())
    }
}

/// Value type for `http://user@host:port/database`, in which user, port and database are optional.
pub(crate) struct ClickHouseUrl;

impl ValueType for ClickHouseUrl {
    type Value = ClickHouseAddress;

    fn expected(&self) -> String {
        CLICKHOUSE_SERVER.expected()
    }

    fn parse_text(&self, text: &str) -> Result<ClickHouseAddress, ValueError> {
        let Some((scheme, rest)) = text.split_once("://").filter(|_| !has_password(text)) else {
            // The server's type explains what is wrong with a URL that has a password or no scheme.
            return CLICKHOUSE_SERVER.parse_text(text).map(ClickHouseAddress::of_server);
        };
        let (user, rest) = rest.split_once('@').unwrap_or((CLICKHOUSE_DEFAULT, rest));
        let (server, database) = rest.trim_end_matches('/').split_once('/').unwrap_or((rest, CLICKHOUSE_DEFAULT));
        Ok(ClickHouseAddress {
            server: CLICKHOUSE_SERVER.parse_text(&format!("{scheme}://{server}"))?,
            user: TABLE_NAME.parse_text(user)?,
            database: TABLE_NAME.parse_text(database)?,
        })
    }

    fn render(&self, value: &ClickHouseAddress) -> Option<String> {
        Some(quoted(&value.to_string()))
    }
}

/// Value type for `postgres://user@host:port/database`. A missing `sslmode` is set to `disable` for local hosts and
/// `require` otherwise.
pub(crate) struct PostgresUrl;

impl ValueType for PostgresUrl {
    type Value = String;

    fn expected(&self) -> String {
        "a database's address such as \"postgres://tidegate@127.0.0.1/tidegate\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, ValueError> {
        if !["postgres://", "postgresql://"].iter().any(|scheme| text.starts_with(scheme)) {
            return Err(ValueError::new("is not a PostgreSQL URL", self.remedy()));
        }
        // Tidegate always verifies the certificate, so `require` is equivalent to `verify-full`.
        let url = text.replace("sslmode=verify-full", "sslmode=require");
        let config: PostgresConfig = url.parse().map_err(|e: tokio_postgres::Error| {
            let cause = e.source().map(ToString::to_string).unwrap_or_default();
            ValueError::new(format!("cannot be used: {cause}"), self.remedy())
        })?;
        if config.get_password().is_some() {
            return Err(ValueError::new("has a password in it", "put it in a file and name that as password_file"));
        }
        if config.get_hosts().is_empty() {
            return Err(ValueError::new("names no host", self.remedy()));
        }
        if url.contains("sslmode=prefer") {
            let fault = "has sslmode=prefer, which lets an attacker on the network disable TLS";
            return Err(ValueError::new(fault, "write require or disable"));
        }
        if url.contains("sslmode=") {
            return Ok(url);
        }
        let mode = if config.get_hosts().iter().all(is_local) { "disable" } else { "require" };
        let separator = if url.contains('?') { '&' } else { '?' };
        Ok(format!("{url}{separator}sslmode={mode}"))
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(format!("{value:?}"))
    }
}

/// Returns whether `url` has a login of the form `user:password@`.
fn has_password(url: &str) -> bool {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.rsplit_once('@').is_some_and(|(login, _)| login.contains(':'))
}

/// Returns whether `host` is a Unix socket or a loopback address.
fn is_local(host: &Host) -> bool {
    match host {
        Host::Unix(_) => true,
        Host::Tcp(name) => is_loopback_host(name),
    }
}

/// Returns whether the host of `url` is a loopback address or `localhost`. A URL with credentials never counts.
pub(crate) fn is_loopback(url: &str) -> bool {
    is_loopback_host(host(url))
}

/// Returns the host of `url`, without port and brackets.
pub(crate) fn host(url: &str) -> &str {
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
fn split_scheme<'t>(text: &'t str, usual_scheme: &str, credentials: &str) -> Result<(&'t str, &'t str), ValueError> {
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

fn wrong_scheme(text: &str, scheme: &str, remedy: String) -> ValueError {
    ValueError::quoting(text, &format!("has the scheme {scheme:?}"), remedy)
}

/// Validates `rest` as a host with an optional port and returns `host:port`, using `default_port` if needed.
/// Errors quote `text`.
pub(crate) fn authority(text: &str, rest: &str, default_port: u16) -> Result<String, ValueError> {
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

pub(crate) fn is_host(host: &str) -> bool {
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
            let refusal = PostgresUrl.parse_text(text).unwrap_err().to_string();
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
