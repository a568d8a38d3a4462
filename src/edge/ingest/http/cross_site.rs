//! Protects state-changing requests against cross-site request forgery and DNS rebinding.
//!
//! Any web page can make a visitor's browser send requests to the gateway, from localhost or from a closed network
//! without authentication. The page cannot hide this, because browsers add `Origin` and `Sec-Fetch-Site`.
//!
//! With DNS rebinding the page appears to be same-origin, but the attacker's domain shows in `Host`. A browser request
//! without credentials must therefore go to an IP address, to localhost or to a `.local` name, or use HTTPS, where the
//! certificate proves the name.

use std::net::IpAddr;

use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HOST, ORIGIN};

use crate::ingest::rejection::{Rejection, RejectionKind};

/// Rejects a request that a page of another site may have sent. Non-browser clients send neither `Origin` nor
/// `Sec-Fetch-Site` and always pass.
pub fn check(headers: &HeaderMap) -> Result<(), Rejection> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let (origin, site, host) = (text(ORIGIN.as_str()), text("sec-fetch-site"), text(HOST.as_str()).unwrap_or_default());
    if origin.is_none() && site.is_none() {
        return Ok(());
    }
    let refuse =
        |why| Err(Rejection::new(RejectionKind::Forbidden, format!("this request was sent by a browser {why}")));
    let (scheme, from) = origin.and_then(|origin| origin.split_once("://")).unwrap_or_default();
    let is_same_host = origin.is_none() || from.eq_ignore_ascii_case(host);
    if !is_same_host || site.is_some_and(|site| !["same-origin", "none"].contains(&site)) {
        return refuse("for a page of another site; use curl or tidegate command");
    }
    if headers.contains_key(AUTHORIZATION) || scheme == "https" || is_address(host) {
        return Ok(());
    }
    refuse("to a host name that is open to DNS rebinding; use the gateway's IP address, HTTPS, or credentials")
}

/// Returns `true` if a WebSocket handshake comes from a page on another host. Ports are ignored, because the MQTT port
/// serves no pages.
pub fn is_foreign_page(headers: &HeaderMap) -> bool {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let Some(origin) = text(ORIGIN.as_str()) else { return false };
    let host = text(HOST.as_str()).unwrap_or_default();
    let (scheme, from) = origin.split_once("://").unwrap_or_default();
    !strip_port(from).eq_ignore_ascii_case(strip_port(host)) || scheme != "https" && !is_address(host)
}

/// Returns `true` if `host` (with optional port) is safe from DNS rebinding: an IP address, localhost or a `.local`
/// name.
///
/// `.local` names are resolved only on the local link (RFC 6762 §3).
fn is_address(host: &str) -> bool {
    let name = strip_port(host).to_ascii_lowercase();
    name == "localhost" || name.ends_with(".local") || name.parse::<IpAddr>().is_ok()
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

    fn is_taken(headers: &[(&'static str, &'static str)]) -> bool {
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        check(&headers.collect()).is_ok()
    }

    #[test]
    fn a_websocket_is_a_programs_a_page_of_this_machine_s_or_foreign() {
        let is_foreign = |host: &str, origin: &str| {
            let headers = [(HOST, host.parse().unwrap()), (ORIGIN, origin.parse().unwrap())];
            is_foreign_page(&headers.into_iter().collect())
        };
        assert!(!is_foreign_page(&HeaderMap::new()), "a program");
        for (host, origin) in [
            ("192.168.1.5:8083", "http://192.168.1.5:3000"),
            ("[::1]:8083", "http://[::1]"),
            ("gateway.local:8083", "http://Gateway.local"),
            ("gw.plant.example:8084", "https://GW.plant.example"),
        ] {
            assert!(!is_foreign(host, origin), "{origin}");
        }
        for (host, origin) in [
            ("192.168.1.5:8083", "http://evil.example"),
            ("192.168.1.5:8083", "null"),
            ("evil.example:8083", "http://evil.example"),
            ("gateway.local.evil.example", "http://gateway.local.evil.example"),
            ("gateway.local:8083", "http://other.local"),
        ] {
            assert!(is_foreign(host, origin), "{origin}");
        }
    }

    #[test]
    fn programs_and_own_pages_give_orders_and_pages_of_others_do_not() {
        assert!(is_taken(&[("host", "gw.plant.example:8800")]), "a program");
        let own = |host, origin| is_taken(&[("host", host), ("origin", origin), ("sec-fetch-site", "same-origin")]);
        assert!(own("192.168.1.5:8800", "http://192.168.1.5:8800"));
        assert!(own("localhost:8800", "http://localhost:8800"));
        assert!(own("[::1]:8800", "http://[::1]:8800"));
        assert!(own("gw.plant.example", "https://gw.plant.example"));
        assert!(!own("evil.example:8800", "http://evil.example:8800"), "a name that was made to lead here");
        assert!(!own("192.168.1.5:8800", "http://192.168.1.5:80"));
        assert!(!own("192.168.1.5:8800", "null"));
        let named = [("host", "gw:8800"), ("origin", "http://gw:8800"), ("authorization", "Bearer x")];
        assert!(is_taken(&named), "who knows a credential is no stranger");
        for site in ["cross-site", "same-site"] {
            assert!(!is_taken(&[("host", "localhost:8800"), ("sec-fetch-site", site)]));
            assert!(!is_taken(&[("host", "localhost"), ("sec-fetch-site", site), ("authorization", "Basic eA==")]));
        }
    }
}
