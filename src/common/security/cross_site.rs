//! Keeps web pages of other sites away from the gateway and the cloud, and tells local clients from proxied
//! ones. `[pure]`
//!
//! Any page can make a visitor's browser send requests into the visitor's network. It has two ways:
//!
//! - **A cross-site request.** The browser names the page in `Origin` or `Sec-Fetch-Site`, and adds a client
//!   certificate or a cached password by itself. A GET over plain HTTP may have neither header, but then the page
//!   cannot read the response.
//! - **DNS rebinding.** The page's own name is made to resolve to this server, so the browser lets the page read every
//!   response. Only `Host` shows that name. TLS rules this out, because the certificate does not match.
//!
//! Devices use DNS names too, and no configuration has to list them. So a name is rejected only in a request that may
//! come from a browser. Browsers send `Origin` with every method but GET and HEAD (Fetch Standard §3.2).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hyper::header::{
    ACCEPT_LANGUAGE, AUTHORIZATION, CONTENT_TYPE, FORWARDED, HOST, HeaderName, ORIGIN, UPGRADE, USER_AGENT, VIA,
};
use hyper::{HeaderMap, Method};

use crate::sys::text::truncate;

static FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
static FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");
static FETCH_DEST: HeaderName = HeaderName::from_static("sec-fetch-dest");

/// Headers that proxies add (RFC 7239, RFC 9110 §7.6.3, and older conventions).
static PROXY_HEADERS: [HeaderName; 6] = [
    FORWARDED,
    VIA,
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-forwarded-host"),
    HeaderName::from_static("x-forwarded-proto"),
    HeaderName::from_static("x-real-ip"),
];

/// Domains that the public DNS never delegates (RFC 6761, RFC 6762, RFC 8375, and ICANN's resolution of 2024).
const PRIVATE_DOMAINS: [&str; 4] = [".localhost", ".local", ".home.arpa", ".internal"];

/// Content types that a page may post to another site without a CORS preflight (Fetch Standard §2.2.2).
const FORM_TYPES: [&str; 4] = ["", "text/plain", "application/x-www-form-urlencoded", "multipart/form-data"];

/// Maximum length of a DNS name in bytes. Error messages truncate a host name to this length.
const NAME_BYTES_MAX: usize = 253;

/// The reason why a request is rejected as cross-site.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CrossSiteError {
    #[error(
        "a browser sent this request for a page of another site; send it from that site's server, or serve both \
         through one proxy that forwards the Host header"
    )]
    OtherSite,
    #[error(
        "the host name {0:?} may belong to another site (DNS rebinding); add it to http.allowed_hosts, or use an IP \
         address, HTTPS or a token"
    )]
    UnknownHost(String),
}

/// The kind of client that reads a route. It decides how strictly the host name of a GET is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// Health checks and metrics, which programs may read under any name.
    Monitors,
    /// Devices and their programs, which may be behind a proxy on this machine.
    Devices,
    Operators,
}

/// The parts of a request that show who sent it.
#[derive(Clone, Copy, Debug)]
pub struct RequestSource<'a> {
    pub method: &'a Method,
    pub headers: &'a HeaderMap,
    pub peer: IpAddr,
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
}

impl RequestSource<'_> {
    /// Returns `false` if no browser can have sent the request, so that it passes every check. Cheap enough for each
    /// event.
    pub fn may_be_browser(&self) -> bool {
        self.is_read() || self.headers.contains_key(ORIGIN) || self.headers.contains_key(&FETCH_SITE)
    }

    /// Checks a request without a valid credential. `allowed_hosts` is the value of `http.allowed_hosts`.
    pub fn check_anonymous(&self, audience: Audience, allowed_hosts: &[String]) -> Result<(), CrossSiteError> {
        if self.is_from_other_site() {
            return Err(CrossSiteError::OtherSite);
        }
        let is_suspect = if self.headers.contains_key(ORIGIN) {
            !self.has_https_origin()
        } else if self.is_read() {
            self.is_suspect_read(audience, allowed_hosts)
        } else {
            false
        };
        if is_suspect { self.check_host(allowed_hosts) } else { Ok(()) }
    }

    /// Checks a request with a valid credential. Any host name passes, because a browser has no credential for the name
    /// of another site.
    pub fn check_authenticated(&self) -> Result<(), CrossSiteError> {
        // A browser adds certificates and passwords for any page. A proxy may add a token in the same way, so a token
        // counts only in a request that the browser would not send without a CORS preflight.
        let scheme = self.text(&AUTHORIZATION).and_then(|text| text.split(' ').next());
        let has_token = scheme.is_some_and(|scheme| !scheme.eq_ignore_ascii_case("basic"));
        if self.is_from_other_site() && (!has_token || self.is_form_or_websocket()) {
            return Err(CrossSiteError::OtherSite);
        }
        Ok(())
    }

    /// Checks a WebSocket handshake on a port that serves no pages. The page may be on any port of the same host.
    pub fn check_websocket(&self, allowed_hosts: &[String]) -> Result<(), CrossSiteError> {
        let Some(page) = self.page_host() else { return Ok(()) };
        if !strip_port(page).eq_ignore_ascii_case(strip_port(self.host())) {
            return Err(CrossSiteError::OtherSite);
        }
        if self.has_https_origin() { Ok(()) } else { self.check_host(allowed_hosts) }
    }

    /// Returns whether the request comes from this machine and shows no sign of a proxy.
    ///
    /// A proxy that adds no header can still be recognized by `Host`: a public DNS name without a port. The client
    /// addresses in proxy headers are never trusted.
    pub fn is_local(&self) -> bool {
        self.peer.to_canonical().is_loopback()
            && !self.has_proxy_header()
            && (self.has_port() || is_private_name(strip_port(self.host())))
    }

    pub fn has_proxy_header(&self) -> bool {
        PROXY_HEADERS.iter().any(|name| self.headers.contains_key(name))
    }

    /// Returns the name or address in `Host`, without its port. It is empty if the header is missing.
    fn host_name(&self) -> &str {
        strip_port(self.host())
    }

    fn is_from_other_site(&self) -> bool {
        let site = self.text(&FETCH_SITE);
        if site.is_some_and(|site| !["same-origin", "none"].contains(&site)) {
            // Following a link is safe, because the linking page cannot read the response.
            let is_link = self.text(&FETCH_MODE) == Some("navigate") && self.text(&FETCH_DEST) == Some("document");
            return !(is_link && self.is_read());
        }
        // A proxy that terminates TLS may rewrite `Host`, so `Sec-Fetch-Site` takes precedence.
        let is_confirmed = site.is_some() && self.has_https_origin();
        !is_confirmed && self.page_host().is_some_and(|page| !page.eq_ignore_ascii_case(self.host()))
    }

    /// Returns whether a GET without `Origin` must use a known host name.
    fn is_suspect_read(&self, audience: Audience, allowed_hosts: &[String]) -> bool {
        if self.headers.contains_key(&FETCH_SITE) {
            // Browsers send this header only over HTTPS and to localhost. A `Host` without a port means that a proxy
            // terminated TLS.
            return self.has_port();
        }
        if self.has_browser_headers() {
            return true;
        }
        // Browsers connect from exactly these addresses. Sidecars use other addresses in 127.0.0.0/8.
        let browser_peers = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()];
        let is_from_here = self.has_port() && browser_peers.contains(&self.peer.to_canonical());
        match audience {
            Audience::Monitors => false,
            _ if !allowed_hosts.is_empty() => true,
            Audience::Devices => is_from_here && !self.has_proxy_header(),
            Audience::Operators => is_from_here,
        }
    }

    /// Returns whether the request has a header that browsers always send and programs rarely do.
    ///
    /// A page can change the value of `Accept-Language`, and in Firefox that of `User-Agent`, but it cannot remove
    /// them.
    fn has_browser_headers(&self) -> bool {
        // The `fetch` of Node.js sends `Accept-Language` too. It also sends `Sec-Fetch-Mode`, which no page can set and
        // no browser sends without `Sec-Fetch-Site`.
        let has_language = self.headers.contains_key(ACCEPT_LANGUAGE) && !self.headers.contains_key(&FETCH_MODE);
        let is_browser = |agent: &str| agent.starts_with("Mozilla/5.0") && !agent.contains("PowerShell");
        has_language || self.text(&USER_AGENT).is_some_and(is_browser)
    }

    fn check_host(&self, allowed_hosts: &[String]) -> Result<(), CrossSiteError> {
        let name = self.host_name();
        let is_listed = |allowed: &String| {
            let name = name.strip_suffix('.').unwrap_or(name);
            allowed.strip_prefix('*').map_or(name.eq_ignore_ascii_case(allowed), |domain| ends_with(name, domain))
        };
        if self.is_encrypted || is_private_name(name) || allowed_hosts.iter().any(is_listed) {
            return Ok(());
        }
        Err(CrossSiteError::UnknownHost(truncate(name, NAME_BYTES_MAX).to_owned()))
    }

    fn is_form_or_websocket(&self) -> bool {
        let content_type = self.text(&CONTENT_TYPE).and_then(|text| text.split(';').next()).unwrap_or_default().trim();
        let is_form = FORM_TYPES.iter().any(|form| form.eq_ignore_ascii_case(content_type));
        self.method == Method::POST && is_form || self.headers.contains_key(UPGRADE)
    }

    fn is_read(&self) -> bool {
        self.method == Method::GET || self.method == Method::HEAD
    }

    fn has_https_origin(&self) -> bool {
        self.text(&ORIGIN).is_some_and(|origin| origin.starts_with("https://"))
    }

    /// Returns the host and port in `Origin`. An origin without them, such as `null`, matches no host.
    fn page_host(&self) -> Option<&str> {
        self.text(&ORIGIN).map(|origin| origin.split_once("://").map_or("\n", |(_, host)| host))
    }

    fn host(&self) -> &str {
        self.text(&HOST).unwrap_or_default()
    }

    fn has_port(&self) -> bool {
        self.host().rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']'))
    }

    /// Returns the value of a header. A non-ASCII value is replaced by an invalid host name, so that checks fail.
    fn text(&self, name: &HeaderName) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap_or("not-ascii.invalid"))
    }
}

/// Returns whether no public site can have `name`: an IP address, a name without a dot, or one in a private domain.
fn is_private_name(name: &str) -> bool {
    let relative = name.strip_suffix('.').unwrap_or(name);
    !name.contains('.')
        || name.parse::<IpAddr>().is_ok()
        || PRIVATE_DOMAINS.iter().any(|domain| ends_with(relative, domain))
}

fn ends_with(name: &str, domain: &str) -> bool {
    let ending = name.len().checked_sub(domain.len()).and_then(|start| name.get(start..));
    ending.is_some_and(|ending| ending.eq_ignore_ascii_case(domain))
}

fn strip_port(host: &str) -> &str {
    match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, _)) => address,
        None => host.split_once(':').map_or(host, |(name, _)| name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: &str = "127.0.0.1";
    const THERE: &str = "192.0.2.1";

    /// Calls `judge` with a request over plain HTTP. `head` is the method and the header lines, separated by `|`.
    fn with<T>(peer: &str, head: &str, judge: impl FnOnce(RequestSource<'_>) -> T) -> T {
        let mut lines = head.split('|');
        let method: Method = lines.next().unwrap().parse().unwrap();
        let pairs = lines.map(|line| line.split_once(": ").unwrap());
        let headers: HeaderMap = pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        judge(RequestSource { method: &method, headers: &headers, peer: peer.parse().unwrap(), is_encrypted: false })
    }

    fn passes(peer: &str, head: &str, audience: Audience, allowed: &[&str]) -> bool {
        let allowed: Vec<String> = allowed.iter().map(|name| (*name).to_owned()).collect();
        with(peer, head, |source| {
            let passes = source.check_anonymous(audience, &allowed).is_ok();
            assert!(passes || source.may_be_browser(), "{head}");
            passes
        })
    }

    #[test]
    fn remote_non_browser_clients_may_use_any_host_name() {
        for more in [
            "",
            "|user-agent: ESP32HTTPClient",
            "|user-agent: node|accept-language: *|sec-fetch-mode: cors",
            "|user-agent: Mozilla/5.0 (Windows NT 10.0) WindowsPowerShell/5.1",
        ] {
            for method in ["GET", "POST"] {
                let head = format!("{method}|host: gw.plant.example:8800{more}");
                assert!(passes(THERE, &head, Audience::Devices, &[]), "{head}");
            }
        }
        assert!(passes(HERE, "POST|host: gw.plant.example:8800|accept-language: en", Audience::Devices, &["a.b"]));
        assert!(passes(HERE, "GET|host: gw.plant.example:8800", Audience::Monitors, &["a.b"]));
    }

    #[test]
    fn browser_request_is_rejected_unless_host_header_is_private_or_allowed() {
        let browses = |host: &str, allowed: &[&str]| {
            let read = passes(THERE, &format!("GET|host: {host}|accept-language: "), Audience::Monitors, allowed);
            let post = passes(THERE, &format!("POST|host: {host}|origin: http://{host}"), Audience::Devices, allowed);
            assert_eq!(read, post, "{host}");
            read
        };
        for host in ["10.0.0.5:8800", "[::1]:8800", "[::1]", "localhost", "gw:8800", "GW.Local.:8800", "a.internal"] {
            assert!(browses(host, &[]), "{host}");
        }
        let listed = ["gw.example", "*.plant.example"];
        for host in ["GW.example:8800", "gw.example.", "a.b.plant.example"] {
            assert!(!browses(host, &[]) && browses(host, &listed), "{host}");
        }
        for host in ["other.", "a.gw.example", "otherplant.example", "10.0.0.5.other.example", "gw.local.example"] {
            assert!(!browses(host, &listed), "{host}");
        }
    }

    #[test]
    fn http_get_from_loopback_with_unlisted_host_header_is_rejected() {
        let (bare, proxied) = ("GET|host: gw.example:8800", "GET|host: gw.example:8800|x-forwarded-for: 10.0.0.9");
        assert!(!passes(HERE, bare, Audience::Devices, &[]));
        assert!(!passes(THERE, bare, Audience::Devices, &["a.example"]));
        assert!(passes(HERE, proxied, Audience::Devices, &[]));
        assert!(!passes(HERE, proxied, Audience::Operators, &[]));
        assert!(!passes(HERE, &format!("{proxied}|accept-language: en"), Audience::Devices, &[]));
    }

    #[test]
    fn same_origin_requests_pass_over_tls_and_behind_tls_proxy() {
        for head in [
            "GET|host: gw.example|sec-fetch-site: same-origin|accept-language: en",
            "POST|host: gw.example|origin: https://gw.example",
            "POST|host: 127.0.0.1:8800|origin: https://gw.example|sec-fetch-site: same-origin",
        ] {
            assert!(passes(HERE, head, Audience::Operators, &[]), "{head}");
        }
        let over_tls = |source: RequestSource<'_>| {
            RequestSource { is_encrypted: true, ..source }.check_anonymous(Audience::Operators, &[])
        };
        assert_eq!(with(HERE, "GET|host: gw.example:8843|sec-fetch-site: none", over_tls), Ok(()));
    }

    #[test]
    fn cross_site_request_needs_an_explicit_bearer_token() {
        for page in [
            "origin: http://other.example",
            "origin: https://other.example",
            "origin: http://10.0.0.5:80|sec-fetch-site: same-origin",
            "origin: http://10.0.0.5:8800.other.example",
            "origin: null|sec-fetch-site: same-origin",
            "sec-fetch-site: cross-site",
            "sec-fetch-site: same-site",
            "sec-fetch-site: cross-site|sec-fetch-mode: navigate|sec-fetch-dest: iframe",
        ] {
            for method in ["GET", "POST"] {
                let head = format!("{method}|host: 10.0.0.5:8800|{page}");
                let logs_in = |more: &str| with(THERE, &format!("{head}{more}"), |s| s.check_authenticated().is_ok());
                assert!(!passes(THERE, &head, Audience::Monitors, &[]), "{head}");
                assert!(
                    !logs_in("") && !logs_in("|authorization: Basic eA==|content-type: application/json"),
                    "{head}"
                );
                assert!(logs_in("|authorization: Bearer x|content-type: application/json"), "{head}");
                assert_eq!(logs_in("|authorization: Bearer x|content-type: Text/Plain; a=b"), method == "GET");
                assert!(!logs_in("|authorization: Bearer x|upgrade: websocket"), "{head}");
            }
        }
        let link = "host: localhost|sec-fetch-site: cross-site|sec-fetch-mode: navigate|sec-fetch-dest: document";
        assert!(passes(HERE, &format!("GET|{link}"), Audience::Operators, &[]));
        assert!(!passes(HERE, &format!("POST|{link}"), Audience::Operators, &[]));
        assert!(!passes(HERE, "GET|origin: http://cloud:8900", Audience::Operators, &[]));
    }

    #[test]
    fn websocket_origin_may_be_any_port_of_same_host() {
        let opens = |host: &str, origin: &str| {
            with(THERE, &format!("GET|host: {host}|origin: {origin}"), |source| source.check_websocket(&[]).is_ok())
        };
        assert!(with(HERE, "GET|host: gw.example:8083", |source| source.check_websocket(&[]).is_ok()), "a program");
        for (host, origin) in [
            ("192.168.1.5:8083", "http://192.168.1.5:3000"),
            ("[::1]:8083", "http://[::1]"),
            ("gateway.local:8083", "http://Gateway.local"),
            ("gw.plant.example:8084", "https://GW.plant.example"),
        ] {
            assert!(opens(host, origin), "{origin}");
        }
        for (host, origin) in [
            ("192.168.1.5:8083", "http://evil.example"),
            ("192.168.1.5:8083", "null"),
            ("evil.example:8083", "http://evil.example"),
            ("gateway.local.evil.example", "http://gateway.local.evil.example"),
            ("gateway.local:8083", "http://other.local"),
        ] {
            assert!(!opens(host, origin), "{origin}");
        }
    }

    #[test]
    fn http_request_with_proxy_header_is_never_treated_as_local() {
        let is_local = |peer, head: &str| with(peer, head, |source| source.is_local());
        assert!(is_local(HERE, "GET|host: localhost") && is_local("::ffff:127.0.0.1", "GET|host: [::1]"));
        assert!(!is_local(HERE, "GET|host: gw.example"));
        for name in &PROXY_HEADERS {
            let head = format!("GET|host: localhost|{name}: 127.0.0.1");
            assert!(!is_local(HERE, &head) && !is_local(THERE, &head), "{name}");
        }
    }
}
