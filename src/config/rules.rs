//! Validation rules shared by `edge.toml` and `cloud.toml`: duplicate names, tokens and CA files.

use std::fs::File;
use std::io::Read;
use std::net::SocketAddr;
use std::path::Path;

use super::reader::{ConfigReader, KeyPath};
use super::secret::Secret;
use super::table::Section;
use super::urls::is_loopback;
use tidegate_common::sys::files;

/// Read limit for a CA file. The bundle of all public CAs is about 220 KiB.
const CA_BYTES_MAX: u64 = 1 << 20;

/// The token and CA settings of a section that connects to a server, for validation.
pub(super) struct Credentials<'c> {
    pub(super) token: Option<&'c Secret>,
    pub(super) token_file: Option<&'c Path>,
    pub(super) ca_file: Option<&'c Path>,
    /// The server URLs that these credentials are used for.
    pub(super) urls: Vec<&'c str>,
    /// The URL schemes without and with TLS.
    pub(super) schemes: [&'static str; 2],
    /// The consequence to mention when warning about an unusable token file, such as "nothing is delivered".
    pub(super) without_token: &'static str,
    /// Whether an unreadable CA file is only a warning, because the process starts without it and reads it later.
    pub(super) are_optional: bool,
}

/// Pulsar's URL schemes without and with TLS.
pub(super) const PULSAR_SCHEMES: [&str; 2] = ["pulsar://", "pulsar+ssl://"];

impl Credentials<'_> {
    pub(super) fn check<S: Section>(&self, reader: &mut ConfigReader<'_>) {
        let [plain, tls] = self.schemes;
        if self.token.is_some() && self.token_file.is_some() {
            reader.error(KeyPath::of::<S>("token"), "is set, and token_file too; keep one of them (better token_file)");
        }
        if let Some(path) = self.token_file
            && reader.checks_files()
        {
            check_token_file(KeyPath::of::<S>("token_file"), path, self.without_token, reader);
        }
        let ca_key = KeyPath::of::<S>("ca_file");
        if let Some(path) = self.ca_file {
            if let Some(why) = reader.checks_files().then(|| read_ca(path).err()).flatten() {
                let text = format!("{} {why}", path.display());
                match self.are_optional {
                    true => reader.warn(ca_key, text),
                    false => reader.unusable(ca_key, text),
                }
            }
            if !self.urls.is_empty() && self.urls.iter().all(|url| !url.starts_with(tls)) {
                reader.warn(ca_key, format!("is not used: no address is {tls}; write {tls} to use TLS"));
            }
        }
        let is_unencrypted = |url: &&&str| url.starts_with(plain) && !is_loopback(url);
        if (self.token.is_some() || self.token_file.is_some())
            && let Some(url) = self.urls.iter().find(is_unencrypted)
        {
            let key = if self.token.is_some() { "token" } else { "token_file" };
            reader.warn(KeyPath::of::<S>(key), format!("goes to {url} unencrypted; write {tls} to use TLS"));
        }
    }
}

/// Warns if the token file is empty or unreadable. This is not an error, because the file may be mounted after startup
/// and is read for every connection.
pub(super) fn check_token_file(key: KeyPath, path: &Path, without: &str, reader: &mut ConfigReader<'_>) {
    let (mut first, file) = ([0_u8; 1], path.display());
    match File::open(path).and_then(|mut file| file.read(&mut first)) {
        Ok(0) => reader.warn(key, format!("{file} is empty; {without} until it holds a token")),
        Ok(_) => {}
        Err(e) => reader.warn(key, format!("{file} cannot be read now: {e}; {without} until it can")),
    }
}

fn read_ca(path: &Path) -> Result<(), String> {
    let pem = files::read_prefix(path, CA_BYTES_MAX)
        .map_err(|e| format!("cannot be read: {e}; give the path of a PEM file with the CA certificate"))?;
    let marker = b"-----BEGIN CERTIFICATE-----";
    if pem.windows(marker.len()).any(|window| window == marker) {
        return Ok(());
    }
    Err("holds no certificate in PEM form; it must have a line -----BEGIN CERTIFICATE-----".to_owned())
}

/// Reports duplicate `name` values among the tables of `S`. Skipped if the section has errors, because invalid names
/// were replaced by defaults.
pub(super) fn check_unique_names<'n, S: Section>(
    names: impl IntoIterator<Item = &'n str>,
    reader: &mut ConfigReader<'_>,
) {
    if reader.has_error_in::<S>() {
        return;
    }
    let mut seen: Vec<&str> = Vec::new();
    for (index, name) in names.into_iter().enumerate() {
        let path = KeyPath::in_table::<S>(index, "name");
        if seen.contains(&name) {
            reader.error(path, format!("{name:?} is the name of an earlier [[{}]]; choose another", S::NAME));
        }
        seen.push(name);
    }
}

/// Returns whether two listen addresses conflict. Port 0 never conflicts, because the OS picks a free port.
pub(super) fn collide(a: SocketAddr, b: SocketAddr) -> bool {
    let same_address = a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() != 0 && a.port() == b.port() && same_address
}
