//! `tidegate keys list`: lists the certificates in a directory with their expiry dates.

use std::fs;
use std::path::Path;

use jiff::SignedDuration;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use crate::terminal::error::CliError;
use tidegate_common::event::time::UNIX_START;
use tidegate_common::security::certificates::Expiry;

/// Formats a table with one row per `.pem` certificate in `dir`, sorted by file name.
pub fn list(dir: &Path, now_s: i64) -> Result<String, CliError> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(|e| CliError::cannot_read(dir, &e))? {
        names.push(entry.map_err(|e| CliError::cannot_read(dir, &e))?.file_name());
    }
    names.sort();
    let rows: Vec<Row> = names
        .iter()
        .map(Path::new)
        .filter(|name| name.extension().is_some_and(|e| e == "pem"))
        .filter_map(|name| row(&dir.join(name), name, now_s))
        .collect();
    if rows.is_empty() {
        let dir = dir.display();
        return Err(CliError::usage(format!(
            "no certificates in {dir}; create one with `tidegate keys server --dir {dir} --name HOST`"
        )));
    }
    let width = rows.iter().map(|row| row.file.chars().count()).max().unwrap_or(0).max(4);
    let mut out = format!("{:width$}  {:9}  {:10}  {:>9}  subject", "file", "kind", "until", "days left");
    for Row { file, kind, until, days, subject } in rows {
        out.push_str(&format!("\n{file:width$}  {kind:9}  {until:10}  {days:>9}  {subject}"));
    }
    Ok(out)
}

struct Row {
    file: String,
    kind: &'static str,
    until: String,
    days: i64,
    subject: String,
}

fn row(path: &Path, name: &Path, now_s: i64) -> Option<Row> {
    let der = CertificateDer::from_pem_file(path).ok()?;
    let expiry = Expiry::of(path, std::slice::from_ref(&der))?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
    let usage = certificate.extended_key_usage().ok().flatten();
    let kind = match usage {
        _ if certificate.is_ca() => "CA",
        Some(usage) if usage.value.server_auth => "server",
        Some(usage) if usage.value.client_auth => "device",
        _ => "other",
    };
    // A certificate that never expires has the last second of the year 9999 (RFC 5280 §4.1.2.5).
    let until = UNIX_START.checked_add(SignedDuration::from_secs(expiry.not_after_s)).ok()?;
    Some(Row {
        file: name.display().to_string(),
        kind,
        until: until.date().to_string(),
        days: expiry.days_left(now_s),
        // A third-party certificate may contain control characters, which must not reach the terminal.
        subject: certificate.subject().to_string().replace(char::is_control, "?"),
    })
}
