//! Checks certificates, keys and tokens: that they are readable, match each other, form a chain and have not expired.

use std::path::Path;

use super::finding::Finding;
use crate::installation::identity_files::check_identity_files;
use tidegate_common::security::certificates::{self, Expiry};
use tidegate_common::security::server;
use tidegate_common::sys::clock::Clock;
use tidegate_config::EdgeConfig;
use tidegate_pulsar::credentials::{self, Credentials};

const DAY_S: i64 = 86_400;

/// `tidegate doctor` warns if the Pulsar token expires within this many days.
const TOKEN_DAYS: i64 = 14;

/// Checks the files of `[tls]` and `[identity]`, which device connections depend on.
pub fn devices(config: &EdgeConfig, clock: &Clock) -> Vec<Finding> {
    let name = "devices";
    let tls = &config.tls;
    let mut files = check_identity_files(config);
    if tls.certificate_file.is_some() {
        // Expired certificates are reported below.
        files.errors.extend(server::check(tls, clock).err().map(|e| e.to_string()));
    }
    let why = "devices cannot connect as configured";
    let mut findings: Vec<Finding> = files
        .errors
        .iter()
        .map(|wrong| Finding::from_error(name, wrong, why, "tidegate config check --config FILE"))
        .collect();
    for warning in files.warnings {
        findings.push(Finding::from_diagnosis(name, warning, "no device can authenticate", "").downgrade());
    }
    let shown = [("tls.certificate_file", &tls.certificate_file), ("tls.client_ca_file", &tls.client_ca_file)];
    for (key, file) in shown {
        let Some(file) = file else { continue };
        findings.extend(certificate(key, file, clock));
    }
    findings
}

/// Checks the chain order and expiry of a certificate file. Unreadable files are reported by other checks.
pub fn certificate(key: &str, file: &Path, clock: &Clock) -> Vec<Finding> {
    let name = "certificates";
    let Ok(chain) = certificates::read(file) else { return Vec::new() };
    let Some(expiry) = Expiry::of(file, &chain) else { return Vec::new() };
    let now_s = clock.unix_ms() / 1000;
    let path = file.display();
    let renew = match key {
        "tls.certificate_file" | "broker.certificate_file" => {
            "replace the certificate (see `tidegate keys server --help`); no restart is needed"
        }
        "uplink.certificate_file" => "replace the certificate; no restart is needed",
        _ => "replace it with the new CA certificate; no restart is needed",
    };
    let mut findings = Vec::new();
    if let Some(place) = certificates::broken_at(&chain).filter(|_| key == "tls.certificate_file") {
        let what = format!("{key} {path}: certificate {place} is not signed by the next one in the file");
        let remedy = "put the gateway's certificate first, followed by its issuer, and so on";
        findings.push(Finding::warning(name, what, "some devices cannot verify the chain", remedy));
    }
    let days_left = expiry.days_left(now_s);
    let finding = if let Some(problem) = expiry.validity_error(now_s) {
        let why = "peers that verify the certificate refuse the connection";
        Finding::error(name, format!("{key}: {}", problem.cause), why, renew)
    } else if expiry.urgency(now_s) == 0 {
        Finding::ok(name, format!("{key} {path}: {days_left} days left"))
    } else {
        let what = format!("{key} {path} expires in {days_left} days");
        Finding::warning(name, what, "connections will be refused after it expires", renew)
    };
    findings.push(finding);
    findings
}

/// Checks that the Pulsar token is readable and has not expired. `section` is the configuration section that sets it.
pub fn token(credentials: &Credentials, section: &str, clock: &Clock) -> Option<Finding> {
    let name = "token";
    let shown = match credentials.token_blocking() {
        Ok(shown) => shown?,
        Err(e) => {
            let why = "the broker denies connections without a token, unless authentication is off";
            let remedy = format!("provide the token, or correct {section}.{}", e.key());
            return Some(Finding::error(name, e.to_string(), why, remedy));
        }
    };
    let Some(end_s) = credentials::expires_at_s(&shown) else {
        return Some(Finding::ok(name, "present, without an expiry date"));
    };
    let left = (end_s - clock.unix_ms() / 1000).div_euclid(DAY_S);
    let renew = format!(
        "get a new token from the broker's administrator and write it to {section}.token_file; no restart is \
             needed"
    );
    Some(match left {
        ..0 => Finding::error(
            name,
            format!("the token expired {} days ago", -left),
            "the broker rejects expired tokens",
            renew,
        ),
        0..TOKEN_DAYS => Finding::warning(
            name,
            format!("the token expires in {left} days"),
            "the broker rejects expired tokens",
            renew,
        ),
        _ => Finding::ok(name, format!("{left} days left")),
    })
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    use super::super::finding::Level;
    use super::*;
    use tidegate_config::edge::Secret;

    #[test]
    fn doctor_reports_expired_and_expiring_tokens() {
        let (clock, _) = Clock::set_to(1_000 * DAY_S * 1000);
        let with = |claims: String| {
            let token = format!("e30.{}.c2ln", URL_SAFE_NO_PAD.encode(claims));
            token_of(&token, &clock)
        };
        fn token_of(text: &str, clock: &Clock) -> Finding {
            token(&Credentials::Token(Secret::new(text)), "uplink", clock).unwrap()
        }
        let at = |day: i64| with(format!("{{\"exp\":{}}}", day * DAY_S));
        assert_eq!([998, 1003, 1100].map(|day| at(day).level), [Level::Error, Level::Warning, Level::Ok]);
        assert!(at(998).what.contains("expired 2 days ago") && at(998).remedy.contains("uplink.token_file"));
        assert_eq!(token_of("plain", &clock).level, Level::Ok);
        assert_eq!(token(&Credentials::None, "uplink", &clock), None);
        let missing = token(&Credentials::File("/no/token".into()), "pulsar", &clock).unwrap();
        assert!(missing.remedy.contains("pulsar.token_file"), "{missing:?}");
    }
}
