//! Checks the server's certificates and its token, which stop working at a date, and the TLS files that it reads
//! again while it runs. Otherwise a fault in them shows only once every gateway is locked out.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::survey::{Onset, Survey};
use tidegate_cloud_config::{CloudConfig, Sink};
use tidegate_common::security::certificates::{self, Expiry};
use tidegate_common::security::server::{self, Tls};
use tidegate_common::sys::clock::Clock;
use tidegate_fleet::problem::{Problem, ProblemCode, Severity};
use tidegate_pulsar::credentials::{Credentials, expires_at_s};

const DAY_S: i64 = 86_400;
/// Time before its end from which a certificate or token is a warning. It leaves time to order a new one.
const WARNING_S: i64 = 21 * DAY_S;
/// Time before its end from which it is critical.
const CRITICAL_S: i64 = 2 * DAY_S;

const TOKEN_SUBJECT: &str = "pulsar";

pub struct CredentialChecks {
    /// The files of each port with TLS, by the name of its section.
    ports: Vec<(&'static str, Tls)>,
    /// The certificates that this process shows to others.
    own_files: BTreeSet<PathBuf>,
    ca_files: BTreeSet<PathBuf>,
    token: Credentials,
    /// `None` until the first check has ended.
    found: Mutex<Option<Vec<Problem>>>,
}

impl CredentialChecks {
    pub fn new(config: &CloudConfig) -> Self {
        let mut ports = vec![("tls", Tls::from(&config.tls))];
        if config.is_embedded && config.broker.tls_listen.is_some() {
            let broker = Tls {
                certificate_file: config.broker.certificate_file.clone(),
                key_file: config.broker.key_file.clone(),
                client_ca_file: config.broker.client_ca_file.clone(),
                ..Tls::default()
            };
            ports.push(("broker", broker));
        }
        ports.retain(|(_, tls)| tls.certificate_file.is_some());
        ports.dedup_by(|(_, one), (_, other)| one.certificate_file == other.certificate_file);
        let mut own_files: BTreeSet<_> = ports.iter().filter_map(|(_, tls)| tls.certificate_file.clone()).collect();
        let mut ca_files: BTreeSet<_> = ports.iter().filter_map(|(_, tls)| tls.client_ca_file.clone()).collect();
        ca_files.extend(config.pulsar.ca_file.clone());
        ca_files.extend(config.backup.ca_file.clone());
        for sink in &config.sinks {
            ca_files.extend(match sink {
                Sink::Files(files) => files.ca_file.clone(),
                Sink::Postgres(table) => table.ca_file.clone(),
                Sink::ClickHouse(table) => table.ca_file.clone(),
                Sink::Mqtt(broker) => broker.ca_file.clone(),
            });
            if let Sink::Mqtt(broker) = sink {
                own_files.extend(broker.certificate_file.clone());
            }
        }
        Self {
            ports,
            ca_files: &ca_files - &own_files,
            own_files,
            // The embedded broker's token is made at each start.
            token: if config.is_embedded { Credentials::None } else { Credentials::from(&config.pulsar) },
            found: Mutex::default(),
        }
    }

    /// Blocks on disk I/O.
    pub fn update(&self, clock: &Clock) {
        let now_s = clock.unix_ms() / 1000;
        let mut found = Vec::new();
        for file in &self.own_files {
            // A chain ends with its first link.
            found.extend(ends_s(file).into_iter().min().and_then(|end_s| certificate_problem(file, end_s - now_s)));
        }
        for file in &self.ca_files {
            // A list of CA certificates often keeps some that are no longer used.
            found.extend(ends_s(file).into_iter().max().and_then(|end_s| certificate_problem(file, end_s - now_s)));
        }
        found.extend(self.token_problem(now_s));
        for (section, tls) in &self.ports {
            if let Err(error) = server::check(tls.clone(), clock) {
                let summary = "new TLS files cannot be used, and would stop the next start";
                found.push(
                    Problem::warning(ProblemCode::FileNotApplied, summary, error.describe(section)).about(*section),
                );
            }
        }
        *self.found.lock() = Some(found);
    }

    pub fn add_to(&self, survey: &mut Survey) {
        let Some(found) = self.found.lock().clone() else { return self.add_unknowns(survey) };
        for problem in found {
            // The server renews its own certificate soon after its clock was set.
            let onset = if problem.severity == Severity::Warning { Onset::AtOnce } else { Onset::Growing };
            survey.add(problem, onset);
        }
    }

    fn add_unknowns(&self, survey: &mut Survey) {
        for file in self.own_files.union(&self.ca_files) {
            survey.add_unknown(&ProblemCode::CertificateExpiry, &file.display().to_string());
        }
        survey.add_unknown(&ProblemCode::TokenExpiry, TOKEN_SUBJECT);
        for (section, _) in &self.ports {
            survey.add_unknown(&ProblemCode::FileNotApplied, section);
        }
    }

    fn token_problem(&self, now_s: i64) -> Option<Problem> {
        let end_s = expires_at_s(&self.token.token_blocking().ok()??)?;
        let remedy = "get a new one from the broker's administrator, and write it to pulsar.token_file";
        Some(expiry_problem(ProblemCode::TokenExpiry, "the broker token", end_s - now_s, remedy)?.about(TOKEN_SUBJECT))
    }
}

/// Returns when each certificate in `file` ends, in Unix seconds. The part that uses an unreadable file reports that.
fn ends_s(file: &Path) -> Vec<i64> {
    let certificates = certificates::read(file).unwrap_or_default();
    certificates.chunks(1).filter_map(|one| Some(Expiry::of(file, one)?.not_after_s)).collect()
}

fn certificate_problem(file: &Path, left_s: i64) -> Option<Problem> {
    let file = file.display().to_string();
    let remedy = "connections fail without it; replace the file, as docs/how-to/operations.md shows";
    Some(
        expiry_problem(ProblemCode::CertificateExpiry, &format!("the certificate {file}"), left_s, remedy)?.about(file),
    )
}

fn expiry_problem(code: ProblemCode, name: &str, left_s: i64, remedy: &str) -> Option<Problem> {
    match left_s {
        ..0 => Some(Problem::error(code, format!("{name} has expired"), remedy)),
        0..CRITICAL_S => Some(Problem::error(code, format!("{name} expires within two days"), remedy)),
        CRITICAL_S..WARNING_S => {
            Some(Problem::warning(code, format!("{name} expires in {} days", left_s / DAY_S), remedy))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// An unsigned JWT with `{"exp":1800000000}`.
    const TOKEN: &str = "e30.eyJleHAiOjE4MDAwMDAwMDB9.c2ln";

    #[test]
    fn ending_token_and_invalid_files_are_problems() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).unwrap();
            Some(dir.path().join(name))
        };
        let ids = |config: &CloudConfig, days_left: i64| {
            let checks = CredentialChecks::new(config);
            checks.update(&Clock::set_to((1_800_000_000 - days_left * DAY_S) * 1000).0);
            let mut survey = Survey::default();
            checks.add_to(&mut survey);
            let problems = survey.finish(&mut BTreeMap::new(), 0).problems;
            Vec::from_iter(problems.iter().map(|problem| format!("{} {}", problem.severity.text(), problem.id())))
        };
        let mut config = CloudConfig::default();
        config.pulsar.token_file = file("token", TOKEN);
        assert_eq!(ids(&config, 21), [""; 0]);
        assert_eq!(ids(&config, 20), ["warning token-expiry: pulsar"]);
        assert_eq!(ids(&config, 1), ["error token-expiry: pulsar"]);

        config.tls.certificate_file = file("server.pem", "half a file");
        config.tls.key_file = file("server.key", "");
        assert_eq!(ids(&config, 21), ["warning file-not-applied: tls"]);
    }
}
