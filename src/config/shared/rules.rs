//! Validation rules shared by `edge.toml` and `cloud.toml`: duplicate names, tokens and files.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::secret::Secret;
use crate::syntax::table::Section;
use crate::syntax::urls::is_loopback;
use tidegate_common::sys::files;

/// Read limit for a CA file. The bundle of all public CAs is about 220 KiB.
const CA_BYTES_MAX: u64 = 1 << 20;

const PLAIN_SCHEME: &str = "pulsar://";
const TLS_SCHEME: &str = "pulsar+ssl://";

/// The token and CA settings of a section that connects to Pulsar, for validation.
pub struct Credentials<'c> {
    pub token: Option<&'c Secret>,
    pub token_file: Option<&'c Path>,
    pub ca_file: Option<&'c Path>,
    /// The server URLs that these credentials are used for.
    pub urls: Vec<&'c str>,
}

/// Why a file cannot serve as a CA file. The message follows the file's path.
#[derive(Debug, thiserror::Error)]
enum CaFileError {
    #[error("cannot be read: {0}; give the path of a PEM file with the CA certificate")]
    Unreadable(#[from] std::io::Error),
    #[error("holds no certificate in PEM form; it must have a line -----BEGIN CERTIFICATE-----")]
    NoCertificate,
}

impl Credentials<'_> {
    /// Checks the keys `token`, `token_file` and `ca_file` of the section `S`.
    pub fn check<S: Section>(&self, reader: &mut ConfigReader<'_>) {
        let key = KeyPath::of::<S>;
        if self.token.is_some() && self.token_file.is_some() {
            reader.error(key("token"), "is set, and token_file too; keep one of them (better token_file)");
        }
        if let Some(path) = self.token_file
            && reader.checks_files()
        {
            check_token_file(key("token_file"), path, "nothing is delivered", reader);
        }
        if let Some(path) = self.ca_file {
            self.check_ca(key("ca_file"), path, reader);
        }
        if self.token.is_some() {
            self.warn_if_unencrypted(key("token"), reader);
        } else if self.token_file.is_some() {
            self.warn_if_unencrypted(key("token_file"), reader);
        }
    }

    fn check_ca(&self, key: KeyPath, path: &Path, reader: &mut ConfigReader<'_>) {
        if reader.checks_files()
            && let Err(error) = check_ca_file(path)
        {
            reader.unusable(key, format!("{} {error}", path.display()));
        }
        if !self.urls.is_empty() && self.urls.iter().all(|url| !url.starts_with(TLS_SCHEME)) {
            reader.warn(key, format!("is not used: no address is {TLS_SCHEME}; write {TLS_SCHEME} to use TLS"));
        }
    }

    /// Warns if the token in `key` goes to another machine without TLS.
    fn warn_if_unencrypted(&self, key: KeyPath, reader: &mut ConfigReader<'_>) {
        if let Some(url) = self.urls.iter().find(|url| url.starts_with(PLAIN_SCHEME) && !is_loopback(url)) {
            reader.warn(key, format!("goes to {url} unencrypted; write {TLS_SCHEME} to use TLS"));
        }
    }
}

/// Warns if the token file is empty or unreadable. This is not an error, because the file may be mounted after startup
/// and is read for every connection.
pub(crate) fn check_token_file(key: KeyPath, path: &Path, consequence: &str, reader: &mut ConfigReader<'_>) {
    let file = path.display();
    let mut first_byte = [0_u8; 1];
    match File::open(path).and_then(|mut file| file.read(&mut first_byte)) {
        Ok(0) => reader.warn(key, format!("{file} is empty; {consequence} until it holds a token")),
        Ok(_) => {}
        Err(e) => reader.warn(key, format!("{file} cannot be read now: {e}; {consequence} until it can")),
    }
}

fn check_ca_file(path: &Path) -> Result<(), CaFileError> {
    let pem = files::read_prefix(path, CA_BYTES_MAX)?;
    let marker = b"-----BEGIN CERTIFICATE-----";
    if pem.windows(marker.len()).any(|window| window == marker) { Ok(()) } else { Err(CaFileError::NoCertificate) }
}

/// Reports duplicate `name` values among the tables of `S`. Skipped if the section has errors, because invalid names
/// were replaced by defaults.
pub fn check_unique_names<'n, S: Section>(names: impl IntoIterator<Item = &'n str>, reader: &mut ConfigReader<'_>) {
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

/// Reports an error unless `key` names a file that this process can open.
pub fn check_readable(key: KeyPath, path: Option<&Path>, reader: &mut ConfigReader<'_>) {
    let Some(path) = path else { return };
    if !reader.checks_files() {
        return;
    }
    let fault = match File::open(path) {
        Err(e) => format!("cannot be read: {e}"),
        // Opening a directory succeeds, and only reading it fails.
        Ok(_) if path.is_dir() => "is a directory".to_owned(),
        Ok(_) => return,
    };
    reader.error(key, format!("{} {fault}; name a file that this process can read", path.display()));
}

/// Reports an error if the program of `command` has no absolute path.
pub(crate) fn check_program(key: KeyPath, command: &[String], reader: &mut ConfigReader<'_>) {
    if let Some(program) = command.first()
        && !program.starts_with('/')
    {
        let text = format!("{program:?} is not an absolute path; write the program's full path, starting with /");
        reader.error(key, text);
    }
}

/// Returns the first item that equals an earlier one.
pub fn first_duplicate(items: &[String]) -> Option<&String> {
    items.iter().enumerate().find(|(index, item)| items[..*index].contains(item)).map(|(_, item)| item)
}
