//! Renews the cloud's certificates, and replaces their CA. Both need `ca.pem` and `ca.key` beside the certificate.
//!
//! The listeners notice the new files by themselves. A new CA changes four files, so they are prepared in a directory
//! of their own. Its rename commits the change, and the cloud finishes an interrupted one before it reads them.

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use x509_parser::extensions::GeneralName;

use super::authority::{
    self, CA_FILE, CA_KEY_FILE, CertificateAuthority, CertificateFiles, DAYS_DEFAULT, DAYS_MAX, server_params,
};
use super::server_files::{first_certificate, issuer_of};
use crate::terminal::error::CliError;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::security::certificates::Expiry;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::clock_steps::ClockSteps;
use tidegate_common::sys::file_watch::{self, FileWatcher, ReloadTrigger};
use tidegate_common::sys::files;
use tidegate_common::sys::tasks::Tasks;
use tidegate_fleet::artifact::CaCertificate;

const PREPARED_DIR: &str = "next-ca.new";
const COMMITTED_DIR: &str = "next-ca";

/// Interval at which unchanged certificates are checked, and a failed renewal is retried.
const CHECK_EVERY: Duration = Duration::from_secs(3600);

/// Minimum validity of a renewed certificate. Validity counts in whole days, so a shorter one could be due at once.
const DAYS_MIN: i64 = 3;

const DAY_S: i64 = 86_400;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerCertificate {
    pub files: CertificateFiles,
}

impl ServerCertificate {
    /// Returns the certificates of the API and the embedded broker. Usually they share one.
    pub fn all_of(config: &CloudConfig) -> Vec<Self> {
        let of = |certificate: &Option<PathBuf>, key: &Option<PathBuf>| {
            Some(Self { files: CertificateFiles { certificate: certificate.clone()?, key: key.clone()? } })
        };
        let broker = of(&config.broker.certificate_file, &config.broker.key_file).filter(|_| config.is_embedded);
        let mut all: Vec<Self> = of(&config.tls.certificate_file, &config.tls.key_file).into_iter().collect();
        all.extend(broker);
        all.dedup();
        all
    }

    pub fn dir(&self) -> &Path {
        self.files.certificate.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
    }

    pub fn can_be_renewed(&self) -> bool {
        self.dir().join(CA_KEY_FILE).exists() && self.issuer().is_some()
    }

    /// Returns the CA in the certificate's directory, if that has issued it.
    pub fn issuer(&self) -> Option<CaCertificate> {
        issuer_of(&self.files.certificate)
    }

    /// Returns the host names and IP addresses in the certificate.
    pub fn hosts(&self) -> Vec<String> {
        let host = |name: &GeneralName<'_>| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                Some(v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok()?.to_string())
            }
            _ => None,
        };
        let hosts = first_certificate(&self.files.certificate).and_then(|der| {
            let (_, parsed) = x509_parser::parse_x509_certificate(&der).ok()?;
            Some(parsed.subject_alternative_name().ok()??.value.general_names.iter().filter_map(host).collect())
        });
        hosts.unwrap_or_default()
    }

    /// Issues the certificate again, for `hosts` and with the same key.
    pub fn reissue(&self, hosts: &[String], now: Timestamp) -> Result<(), CliError> {
        let _lock = self.lock()?;
        self.sign(hosts, DAYS_DEFAULT, now).map(drop)
    }

    /// Renews the certificate for as long as before, once two thirds of that time are over. Returns its new expiry.
    fn renew_if_due(&self, clock: &Clock) -> Result<Option<String>, CliError> {
        if !self.dir().join(CA_KEY_FILE).exists() {
            return Ok(None);
        }
        let _lock = self.lock()?;
        self.finish_new_ca()?;
        let Some(current) = expiry_of(&self.files.certificate) else { return Ok(None) };
        let Some(authority) = expiry_of(&self.dir().join(CA_FILE)) else { return Ok(None) };
        if !self.can_be_renewed() {
            return Ok(None);
        }
        let now = authority::now(clock)?;
        let lifetime_s = current.not_after_s - current.not_before_s;
        let left_s = current.not_after_s - now.as_second();
        // A certificate cannot outlive its CA.
        let can_extend = authority.not_after_s - current.not_after_s > DAY_S;
        // Such a certificate was issued while the clock was wrong.
        let is_from_future = left_s > lifetime_s;
        let is_due = (left_s < lifetime_s / 3 && can_extend) || is_from_future;
        if !is_due {
            return Ok(None);
        }
        // Validity starts a day early.
        let days = (lifetime_s / DAY_S - 1).clamp(DAYS_MIN, DAYS_MAX);
        self.sign(&self.hosts(), days, now).map(Some)
    }

    fn sign(&self, hosts: &[String], days: i64, now: Timestamp) -> Result<String, CliError> {
        let missing = || CliError::usage(format!("{} has no {CA_FILE}; restore it", self.dir().display()));
        let authority = CertificateAuthority::load(self.dir())?.ok_or_else(missing)?;
        authority.sign(&self.files, server_params(hosts)?, days, false, now)
    }

    /// Creates a CA, and a certificate with a new key. Nothing uses them until [`Self::commit_new_ca`].
    pub fn prepare_new_ca(&self, hosts: &[String], now: Timestamp) -> Result<CaCertificate, CliError> {
        let dir = self.dir().join(PREPARED_DIR);
        let prepared = CertificateFiles::named(&dir, "server");
        CertificateAuthority::create(&dir, now)?.sign(&prepared, server_params(hosts)?, DAYS_DEFAULT, true, now)?;
        issuer_of(&prepared.certificate).ok_or_else(|| CliError::internal("cannot read the CA that was just created"))
    }

    pub fn commit_new_ca(&self) -> Result<(), CliError> {
        let _lock = self.lock()?;
        self.finish_new_ca()?;
        let dir = self.dir();
        let committed = fs::rename(dir.join(PREPARED_DIR), dir.join(COMMITTED_DIR)).and_then(|()| files::sync_dir(dir));
        committed.map_err(|e| CliError::cannot_write(dir, &e))?;
        self.finish_new_ca()
    }

    /// Moves the files of a committed CA into place, if there are any.
    pub fn finish_new_ca(&self) -> Result<(), CliError> {
        let committed = self.dir().join(COMMITTED_DIR);
        if !committed.exists() {
            return Ok(());
        }
        self.move_files_from(&committed).map_err(|e| CliError::cannot_write(self.dir(), &e))
    }

    /// An interrupted call has already moved some of the files.
    fn move_files_from(&self, committed: &Path) -> io::Result<()> {
        let new = CertificateFiles::named(committed, "server");
        let moves = [
            (committed.join(CA_KEY_FILE), self.dir().join(CA_KEY_FILE)),
            (committed.join(CA_FILE), self.dir().join(CA_FILE)),
            (new.key, self.files.key.clone()),
            (new.certificate, self.files.certificate.clone()),
        ];
        for (from, to) in moves {
            if from.exists() {
                fs::rename(from, to)?;
            }
        }
        files::sync_dir(self.dir())?;
        fs::remove_dir(committed)
    }

    /// Keeps the cloud and a command from changing the files at the same time.
    fn lock(&self) -> Result<File, CliError> {
        files::lock_dir(self.dir()).map_err(|e| CliError::cannot_read(self.dir(), &e))
    }
}

fn expiry_of(file: &Path) -> Option<Expiry> {
    Expiry::of(file, &[first_certificate(file)?])
}

/// Renews the certificates of a cloud process. A failure is only logged, because it has months to be fixed.
pub struct Renewal {
    certificates: Vec<ServerCertificate>,
    files: FileWatcher,
    checked: Instant,
    clock_steps: ClockSteps,
}

impl Renewal {
    /// Renews what is due. Call this before the listeners load their certificates. It blocks.
    pub fn at_start(config: &CloudConfig) -> Self {
        let certificates = ServerCertificate::all_of(config);
        let files = FileWatcher::new(certificates.iter().map(|server| server.files.certificate.clone()));
        let clock_steps = ClockSteps::new(Clock::system());
        let mut renewal = Self { certificates, files, checked: Instant::now(), clock_steps };
        renewal.check();
        renewal
    }

    /// Keeps checking until `tasks` stops: every hour, when a certificate changes, on SIGHUP, and when the clock is
    /// set to a date at which a certificate is not valid. That certificate may have been issued by the wrong clock.
    pub fn watch(mut self, tasks: &Tasks) -> io::Result<()> {
        if self.certificates.is_empty() {
            return Ok(());
        }
        file_watch::start(tasks, "certificate renewal", move |trigger| {
            let is_outdated = self.clock_steps.take_ms().is_some() && !self.are_all_valid();
            let is_due = trigger == ReloadTrigger::Requested || self.checked.elapsed() >= CHECK_EVERY;
            if self.files.changed() || is_outdated || is_due {
                self.check();
            }
        })
    }

    fn are_all_valid(&self) -> bool {
        let now_s = Clock::system().unix_ms() / 1000;
        let mut expiries = self.certificates.iter().filter_map(|server| expiry_of(&server.files.certificate));
        expiries.all(|expiry| expiry.validity_error(now_s).is_none())
    }

    fn check(&mut self) {
        self.checked = Instant::now();
        for certificate in &self.certificates {
            let file = certificate.files.certificate.display();
            match certificate.renew_if_due(&Clock::system()) {
                Ok(None) => {}
                Ok(Some(until)) => tracing::info!(%file, until, "renewed the server's certificate"),
                Err(e) => tracing::warn!(%file, reason = e.message, "cannot renew the server's certificate"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: i64 = 1_800_000_000_000;

    fn on_day(day: i64) -> Clock {
        Clock::set_to(START_MS + day * DAY_S * 1000).0
    }

    fn hosts() -> [String; 3] {
        ["cloud.example", "192.0.2.1", "::1"].map(String::from)
    }

    fn issued(dir: &Path, days: i64) -> ServerCertificate {
        let server = ServerCertificate { files: CertificateFiles::named(dir, "server") };
        let now = authority::now(&on_day(0)).unwrap();
        CertificateAuthority::create(dir, now).unwrap();
        server.sign(&hosts(), days, now).unwrap();
        server
    }

    #[test]
    fn server_certificate_is_renewed_in_its_last_third_and_after_years() {
        let dir = tempfile::tempdir().unwrap();
        let server = issued(dir.path(), 90);
        let key = fs::read(&server.files.key).unwrap();
        let renewed = |day| server.renew_if_due(&on_day(day)).unwrap();
        assert_eq!(renewed(55), None);
        assert!(renewed(65).unwrap().ends_with("(90 days)"));
        assert_eq!(renewed(66), None);
        assert!(renewed(3000).is_some(), "after years without power");
        assert!(renewed(100).is_some(), "after the clock was corrected");
        assert_eq!((server.hosts(), fs::read(&server.files.key).unwrap()), (hosts().to_vec(), key));
        assert!(renewed(authority::CA_DAYS - 10).is_some());
        assert_eq!(renewed(authority::CA_DAYS - 2), None, "the CA's own end is near");
    }

    #[test]
    fn server_certificate_of_another_ca_or_without_ca_key_is_left_alone() {
        let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (server, foreign) = (issued(dir.path(), 90), issued(other.path(), 90));
        fs::copy(&foreign.files.certificate, &server.files.certificate).unwrap();
        fs::remove_file(other.path().join(CA_KEY_FILE)).unwrap();
        for certificate in [server, foreign] {
            assert_eq!(certificate.renew_if_due(&on_day(89)).unwrap(), None);
        }
    }

    #[test]
    fn interrupted_ca_replacement_is_finished_at_the_next_start() {
        let names = [CA_KEY_FILE, CA_FILE, "server.key", "server.pem"];
        for moved in 0..=names.len() {
            let dir = tempfile::tempdir().unwrap();
            let (server, at) = (issued(dir.path(), 90), |name: &str| dir.path().join(name));
            let old_key = fs::read(&server.files.key).unwrap();
            let new = server.prepare_new_ca(&hosts(), authority::now(&on_day(0)).unwrap()).unwrap();
            server.renew_if_due(&on_day(1)).unwrap();
            assert_ne!(issuer_of(&server.files.certificate).unwrap(), new, "not committed");
            fs::rename(at(PREPARED_DIR), at(COMMITTED_DIR)).unwrap();
            names[..moved].iter().for_each(|name| fs::rename(at(COMMITTED_DIR).join(name), at(name)).unwrap());
            server.renew_if_due(&on_day(1)).unwrap();
            assert_eq!(issuer_of(&server.files.certificate), Some(new));
            assert_ne!(fs::read(&server.files.key).unwrap(), old_key);
            assert!(server.renew_if_due(&on_day(800)).unwrap().is_some(), "all four files match");
        }
    }
}
