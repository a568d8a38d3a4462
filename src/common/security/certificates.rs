//! Tracks certificate expiry, for warnings and metrics.

use std::path::{Path, PathBuf};
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::{self, PemObject as _};
use serde::Serialize;
use tokio::sync::watch;

use crate::observe::diagnosis::Diagnosis;
use crate::observe::metrics::Metrics;
use crate::sys::blocking::spawn_blocking;
use crate::sys::tasks::Tasks;

const DAY_S: i64 = 86_400;

/// Interval at which client certificate files are reread, so that an expiry alert clears soon after a renewal.
const READ_EVERY: Duration = Duration::from_secs(60);

/// Thresholds, in days before a certificate expires, at which a warning is logged. 21 days leave time to order a new
/// certificate.
const WARN_DAYS: [i64; 3] = [21, 7, 1];

/// Reads all certificates from a PEM file, in order.
pub fn read(file: &Path) -> Result<Vec<CertificateDer<'static>>, pem::Error> {
    CertificateDer::pem_file_iter(file)?.collect()
}

/// Finds where a certificate chain is broken: returns the 1-based position of the first certificate not issued by the
/// next one. Compares names only, not signatures.
pub fn broken_at(chain: &[CertificateDer<'_>]) -> Option<usize> {
    let parsed: Vec<_> = chain.iter().map_while(|der| x509_parser::parse_x509_certificate(der).ok()).collect();
    let broken = parsed.windows(2).position(|pair| pair[0].1.issuer() != pair[1].1.subject());
    broken.map(|index| index + 1)
}

/// The period in which all certificates of a file are valid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Expiry {
    pub file: PathBuf,
    /// The latest `notBefore` of the certificates, in seconds since the Unix epoch.
    pub not_before_s: i64,
    /// The earliest `notAfter` of the certificates, in seconds since the Unix epoch.
    pub not_after_s: i64,
}

impl Expiry {
    /// Computes the common validity period of `certificates`. Returns `None` if the list is empty or one of them cannot
    /// be parsed.
    pub fn of(file: &Path, certificates: &[CertificateDer<'_>]) -> Option<Self> {
        let mut all = certificates.iter().map(|der| {
            let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
            let validity = certificate.validity();
            Some((validity.not_before.timestamp(), validity.not_after.timestamp()))
        });
        let first = all.next()??;
        let (not_before_s, not_after_s) = all.try_fold(first, |(begin, end), next| {
            let (b, e) = next?;
            Some((begin.max(b), end.min(e)))
        })?;
        Some(Self { file: file.to_owned(), not_before_s, not_after_s })
    }

    /// Returns the whole days until expiry, or a negative number after expiry.
    pub fn days_left(&self, now_s: i64) -> i64 {
        (self.not_after_s - now_s).div_euclid(DAY_S)
    }

    /// Returns the problem if a certificate has expired or is not valid yet.
    pub fn validity_error(&self, now_s: i64) -> Option<Diagnosis> {
        let file = self.file.display();
        if now_s > self.not_after_s {
            let cause = format!("the certificate {file} has expired ({} days ago)", -self.days_left(now_s));
            return Some(Diagnosis::new(cause, "renew it"));
        }
        if now_s < self.not_before_s {
            let hours = (self.not_before_s - now_s) / 3600 + 1;
            let cause = format!("the certificate {file} is not valid yet (it becomes valid in {hours} h)");
            return Some(Diagnosis::new(cause, "check this machine's clock"));
        }
        None
    }

    /// Returns how urgent it is to renew the certificate, from 0 (not urgent) to 4 (expired).
    ///
    /// Each threshold in [`WARN_DAYS`] adds one level.
    pub fn urgency(&self, now_s: i64) -> usize {
        let passed = WARN_DAYS.iter().filter(|days| self.not_after_s - now_s <= **days * DAY_S).count();
        passed + usize::from(now_s > self.not_after_s)
    }
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub(super) struct FileLabel {
    file: String,
}

/// Certificate expiry times by file, in seconds since the Unix epoch.
pub(super) type ExpiryGauges = Family<FileLabel, Gauge>;

/// Replaces all series of the expiry metric with `expiries`.
pub(super) fn export(gauges: &ExpiryGauges, expiries: &[Expiry]) {
    gauges.clear();
    for expiry in expiries {
        let file = expiry.file.display().to_string();
        gauges.get_or_create(&FileLabel { file }).set(expiry.not_after_s);
    }
}

/// Exports the expiry times of the client certificates that this process presents to Pulsar and other servers.
#[derive(Debug)]
pub struct ClientCertificateMonitor {
    files: watch::Sender<Vec<PathBuf>>,
    expiries: watch::Receiver<Vec<Expiry>>,
}

impl ClientCertificateMonitor {
    /// Spawns the monitoring task with an empty file list. The task runs until `tasks` stops.
    pub fn start(tasks: &Tasks, metrics: &Metrics) -> Self {
        let gauges = ExpiryGauges::default();
        let help = "Unix time at which a client certificate for the uplink or a bridge expires";
        metrics.register(|r| r.register("client_certificate_expiry_timestamp_seconds", help, gauges.clone()));
        let (files, receiver) = watch::channel(Vec::new());
        let (found, expiries) = watch::channel(Vec::new());
        let stopping = tasks.stopping().clone();
        tasks.spawn_contained("client certificates", async move {
            stopping.run_until_cancelled(monitor(gauges, receiver, found)).await;
        });
        Self { files, expiries }
    }

    pub fn set(&self, files: Vec<PathBuf>) {
        self.files.send_replace(files);
    }

    pub fn expiries(&self) -> watch::Receiver<Vec<Expiry>> {
        self.expiries.clone()
    }
}

/// Rereads the certificate files periodically and when the list changes, and updates the expiry gauges.
async fn monitor(gauges: ExpiryGauges, mut paths: watch::Receiver<Vec<PathBuf>>, exported: watch::Sender<Vec<Expiry>>) {
    loop {
        let files = paths.borrow_and_update().clone();
        let expiry = |file: &PathBuf| Expiry::of(file, &read(file).ok()?);
        let found = spawn_blocking(move || files.iter().filter_map(expiry).collect::<Vec<_>>()).await;
        let found = found.unwrap_or_default();
        if found != *exported.borrow() {
            export(&gauges, &found);
            exported.send_replace(found);
        }
        let changed = tokio::time::timeout(READ_EVERY, paths.changed()).await;
        if matches!(changed, Ok(Err(_))) {
            return; // the monitor was dropped
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use rcgen::{Certificate, CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    fn issued(until: (i32, u8, u8)) -> Certificate {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        (params.not_before, params.not_after) = (date_time_ymd(2020, 1, 1), date_time_ymd(until.0, until.1, until.2));
        params.self_signed(&KeyPair::generate().unwrap()).unwrap()
    }

    fn certificate(until: (i32, u8, u8)) -> CertificateDer<'static> {
        issued(until).der().clone()
    }

    #[tokio::test(start_paused = true)]
    async fn client_certificate_expiry_metric_follows_certificate_replacement() {
        let dir = tempfile::tempdir().unwrap();
        let (file, tasks, metrics) = (dir.path().join("gateway.pem"), Tasks::new(), Metrics::default());
        let told = async |end: &str| {
            let begun = Instant::now();
            loop {
                let text = metrics.text().unwrap();
                let lines =
                    text.lines().filter(|line| line.starts_with("tidegate_client_certificate_expiry_timestamp_"));
                let ends: Vec<&str> = lines.filter_map(|line| line.split(' ').next_back()).collect();
                if ends.concat() == end {
                    return;
                }
                assert!(begun.elapsed() < Duration::from_secs(20), "{end:?} is not told: {text}");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        let shown = ClientCertificateMonitor::start(&tasks, &metrics);
        std::fs::write(&file, issued((2024, 1, 11)).pem()).unwrap();
        shown.set(vec![dir.path().join("none.pem"), file.clone()]);
        told("1704931200").await;
        std::fs::write(&file, issued((2034, 1, 11)).pem()).unwrap();
        told("2020550400").await;
        shown.set(Vec::new());
        told("").await;
    }

    #[test]
    fn certificate_warning_escalates_as_earliest_expiry_in_chain_approaches() {
        let chain = [certificate((2024, 1, 22)), certificate((2024, 1, 11))];
        let expiry = Expiry::of(Path::new("a.pem"), &chain).unwrap();
        assert_eq!(expiry.not_after_s, 1_704_931_200);
        let at = |day: i64| expiry.not_after_s - day * DAY_S;
        assert_eq!((expiry.days_left(at(30)), expiry.days_left(at(-2))), (30, -2));
        let urgencies = [30, 21, 8, 7, 2, 1, 0, -1].map(|day| expiry.urgency(at(day)));
        assert_eq!(urgencies, [0, 1, 1, 2, 2, 3, 3, 4]);
        assert_eq!(expiry.validity_error(at(1)), None);
        assert!(expiry.validity_error(at(-3)).unwrap().cause.contains("has expired (3 days ago)"));
        assert!(expiry.validity_error(0).unwrap().remedy.unwrap().contains("clock"));
        assert_eq!(Expiry::of(Path::new("a.pem"), &[]), None);
    }

    #[test]
    fn certificate_chain_check_locates_the_broken_link() {
        let named = |name: &str| {
            let mut params = CertificateParams::new(Vec::new()).unwrap();
            params.distinguished_name.push(rcgen::DnType::CommonName, name);
            params
        };
        let authority = rcgen::CertifiedIssuer::self_signed(named("authority"), KeyPair::generate().unwrap()).unwrap();
        let leaf = named("leaf").signed_by(&KeyPair::generate().unwrap(), &authority).unwrap();
        let [leaf, authority] = [leaf.der().clone(), authority.as_ref().der().clone()];
        assert_eq!(broken_at(&[leaf.clone(), authority.clone()]), None);
        assert_eq!(broken_at(&[authority, leaf.clone()]), Some(1));
        assert_eq!(broken_at(&[leaf]), None);
        assert!(read(Path::new("/no/such/file")).is_err());
    }
}
