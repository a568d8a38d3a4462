//! Authenticates operators by a token or certificate listed in the operators file, or by the local token if there is no
//! such file. Operators that were added through the API come on top, and removals there apply to the file too.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq as _;

use crate::scrub::config_files;
use tidegate_api::operators::is_name;
pub use tidegate_api::operators::{Operator, Role};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::security::local_token::{self, LocalToken};
use tidegate_common::sys::files;
use tidegate_common::sys::hex::parse_hex;
use tidegate_control::state::operators::{Roster, SealedOperator, credential_id};
use tidegate_fleet::artifact::Sha256Digest;

/// Maximum size of the operators file, in bytes. An entry is only a name and a hash.
const FILE_BYTES_MAX: u64 = 256 << 10;

/// Maximum length of a bearer token, in bytes. Longer tokens are ignored without being hashed.
const TOKEN_BYTES_MAX: usize = 1024;

/// Where API credentials are looked up: in the configured operators file, or else in a token file on this machine.
pub enum Operators {
    /// The path from `control.operators_file`.
    File(PathBuf),
    /// A token stored on disk that only root and the service user can read. Used when no operators file is configured.
    Local { hash: Option<Sha256Digest>, hint: String },
}

impl Operators {
    /// Selects the credential source from `config`. Does blocking file I/O.
    pub fn of(config: &CloudConfig) -> Self {
        match &config.control.operators_file {
            Some(path) => Self::File(path.clone()),
            None => Self::local(&config.cloud.data_dir),
        }
    }

    fn local(data_dir: &Path) -> Self {
        // This creates the token, and logs a failure.
        let hint = LocalToken::load(data_dir).hint();
        let token = local_token::read(data_dir).ok().flatten();
        Self::Local { hash: token.map(|token| Sha256Digest::of(token.as_bytes())), hint }
    }

    pub fn file(&self) -> Option<&Path> {
        if let Self::File(path) = self { Some(path) } else { None }
    }
}

/// The credentials that a client sent with a request.
#[derive(Clone, Copy, Debug, Default)]
pub struct PresentedCredentials<'r> {
    pub authorization: Option<&'r str>,
    /// SHA-256 of the client certificate, which the TLS handshake has verified.
    pub certificate: Option<[u8; 32]>,
    /// The name that the client claims, unverified.
    pub claimed: Option<&'r str>,
}

/// The hash by which the cloud knows an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Credential {
    Token(Sha256Digest),
    Certificate(Sha256Digest),
}

impl Credential {
    pub fn of_token(token: &str) -> Self {
        Self::Token(Sha256Digest::of(token.as_bytes()))
    }
}

impl PresentedCredentials<'_> {
    pub fn token(&self) -> Option<&str> {
        // The scheme is case-insensitive (RFC 9110 §11.1).
        let bearer = self.authorization.and_then(|text| text.split_once(' '));
        let token = bearer.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")).map(|(_, token)| token.trim());
        token.filter(|token| !token.is_empty() && token.len() <= TOKEN_BYTES_MAX)
    }

    /// Returns the token's hash, or else that of the connection's certificate.
    pub fn credential(&self) -> Option<Credential> {
        let certificate = self.certificate.map(Sha256Digest::from_bytes).map(Credential::Certificate);
        self.token().map(Credential::of_token).or(certificate)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum AuthError {
    #[error(
        "this request needs a token; send the header \"authorization: Bearer …\" with a token from \
         \"tidegate operators add\""
    )]
    NoToken,
    #[error("the token matches no operator; ask your administrator for access")]
    UnknownToken,
    #[error("the client certificate matches no operator in control.operators_file; ask your administrator for access")]
    UnknownCertificate,
    #[error("the session has ended; sign in again")]
    SessionEnded,
    #[error("control.operators_file is not set, so this request requires the local token: {hint}")]
    NotLocal { hint: String },
    #[error("cannot use control.operators_file: {}: {error}; {FILE_CONSEQUENCE}", path.display())]
    File { path: PathBuf, error: FileError },
}

pub const FILE_CONSEQUENCE: &str = "its operators cannot log in until it is fixed";

/// What is wrong with the operators file. Each text continues a sentence about the file.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("cannot be read: {0}")]
    Io(#[from] io::Error),
    #[error("exceeds the size limit of {FILE_BYTES_MAX} bytes")]
    TooLarge,
    #[error(
        "cannot be read: {}; write lines such as anna = \"<SHA-256 of the token>\", or ben = {{ role = \"viewer\", \
         token = \"…\" }}",
        .0.message()
    )]
    Syntax(Box<toml::de::Error>),
    #[error("contains the invalid operator name {name:?}; use only letters, digits and -_.@+")]
    Name { name: String },
    #[error(
        "has an invalid hash for operator {name}: write the 64 hexadecimal digits from printf %s TOKEN | sha256sum, or \
         from openssl x509 -in FILE -noout -fingerprint -sha256"
    )]
    Hash { name: String },
    #[error("has neither a token nor a certificate for operator {name}, so {name} cannot log in")]
    NoCredential { name: String },
}

/// Returns the operator who owns the presented token or certificate.
///
/// The local token file belongs to no operator. With that token, the client's claimed name is used and marked as
/// unverified.
///
/// `is_valid` checks the seal of an operator in `roster`.
pub fn authenticate(
    operators: &Operators,
    roster: &Roster,
    is_valid: impl Fn(&SealedOperator) -> bool,
    credential: Option<Credential>,
    claimed: Option<&str>,
) -> Result<Operator, AuthError> {
    let token = if let Some(Credential::Token(hash)) = credential { Some(hash.bytes()) } else { None };
    if let Some(hash) = token {
        let has_token = |sealed: &&SealedOperator| bool::from(sealed.operator.token.bytes().ct_eq(&hash));
        if let Some(SealedOperator { operator, .. }) = roster.added.iter().filter(has_token).find(|it| is_valid(it)) {
            return Ok(Operator { name: operator.name.clone(), role: operator.role });
        }
    }
    let path = match operators {
        Operators::File(path) => path,
        Operators::Local { hash: Some(hash), .. } if token.is_some_and(|token| token.ct_eq(&hash.bytes()).into()) => {
            let name = claimed.filter(|name| is_name(name)).unwrap_or("somebody");
            return Ok(Operator { name: format!("{name} (unverified)"), role: Role::Admin });
        }
        Operators::Local { hint, .. } => return Err(AuthError::NotLocal { hint: hint.clone() }),
    };
    let (hash, unknown) = match credential {
        Some(Credential::Token(hash)) => (hash.bytes(), AuthError::UnknownToken),
        Some(Credential::Certificate(hash)) => (hash.bytes(), AuthError::UnknownCertificate),
        None => return Err(AuthError::NoToken),
    };
    let known = read(path).map_err(|error| AuthError::File { path: path.clone(), error })?;
    // Compare all entries, so that timing does not reveal the position of the match.
    let mut found = None;
    for entry in known {
        let expected = if token.is_some() { entry.token } else { entry.certificate };
        if expected.is_some_and(|expected| expected.ct_eq(&hash).into()) {
            found = Some(entry.operator);
        }
    }
    let hash = Sha256Digest::from_bytes(hash);
    found.filter(|operator| !roster.removed.contains(&credential_id(&operator.name, hash))).ok_or(unknown)
}

/// Returns the entries of the operators file that have a credential which was not removed, with the IDs of those.
pub fn listed(path: &Path, roster: &Roster) -> Result<Vec<(Operator, Vec<Sha256Digest>)>, AuthError> {
    let mut listed = Vec::new();
    for entry in read(path).map_err(|error| AuthError::File { path: path.to_owned(), error })? {
        let hashes = entry.token.into_iter().chain(entry.certificate).map(Sha256Digest::from_bytes);
        let ids = hashes.map(|hash| credential_id(&entry.operator.name, hash));
        let ids: Vec<_> = ids.filter(|id| !roster.removed.contains(id)).collect();
        if !ids.is_empty() {
            listed.push((entry.operator, ids));
        }
    }
    Ok(listed)
}

/// An entry of the operators file: `anna = "…"` or `ben = { role = "viewer", token = "…" }`.
#[derive(Deserialize)]
#[serde(untagged)]
enum OperatorEntry {
    Token(String),
    Whole(OperatorTable),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OperatorTable {
    role: Role,
    token: Option<String>,
    certificate: Option<String>,
}

struct KnownOperator {
    operator: Operator,
    token: Option<[u8; 32]>,
    certificate: Option<[u8; 32]>,
}

fn read(path: &Path) -> Result<Vec<KnownOperator>, FileError> {
    let text = match config_files::content_if_damaged(path) {
        Some(good) => String::from_utf8_lossy(&good).into_owned(),
        None => files::read_text_prefix(path, FILE_BYTES_MAX + 1)?,
    };
    if text.len() as u64 > FILE_BYTES_MAX {
        return Err(FileError::TooLarge);
    }
    let entries: BTreeMap<String, OperatorEntry> =
        toml::from_str(&text).map_err(|error| FileError::Syntax(Box::new(error)))?;
    entries.into_iter().map(|(name, entry)| parse_entry(name, entry)).collect()
}

fn parse_entry(name: String, entry: OperatorEntry) -> Result<KnownOperator, FileError> {
    if !is_name(&name) {
        return Err(FileError::Name { name });
    }
    let OperatorTable { role, token, certificate } = match entry {
        OperatorEntry::Token(token) => OperatorTable { role: Role::Admin, token: Some(token), certificate: None },
        OperatorEntry::Whole(table) => table,
    };
    let parse_hash = |text: String| {
        // Also accept the colon-separated format that openssl prints.
        let digits = text.trim().replace(':', "").to_ascii_lowercase();
        parse_hex::<32>(&digits).ok_or_else(|| FileError::Hash { name: name.clone() })
    };
    let token = token.map(parse_hash).transpose()?;
    let certificate = certificate.map(parse_hash).transpose()?;
    if token.is_none() && certificate.is_none() {
        return Err(FileError::NoCredential { name });
    }
    Ok(KnownOperator { operator: Operator { name, role }, token, certificate })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use tidegate_control::state::operators::{AddedOperator, OperatorRecord};

    fn authenticate(operators: &Operators, shown: PresentedCredentials<'_>) -> Result<Operator, AuthError> {
        super::authenticate(operators, &Roster::default(), |_| true, shown.credential(), shown.claimed)
    }

    #[test]
    fn operators_file_keeps_its_format() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("operators.toml");
        std::fs::write(&path, tidegate_common::formats::Sample::named("operators.toml").bytes()).unwrap();
        let operators = read(&path).unwrap();
        let found: Vec<_> =
            operators.iter().map(|known| (known.operator.role, known.token.is_some(), known.certificate)).collect();
        let expected =
            [(Role::Admin, true, None), (Role::Viewer, true, None), (Role::Operator, false, Some([0xab; 32]))];
        assert_eq!(found, expected);
    }

    #[test]
    fn added_operator_needs_a_valid_seal_and_stays_removed_in_any_order() {
        let dir = tempfile::tempdir().unwrap();
        let operators = Operators::local(dir.path());
        let token = Sha256Digest::of(b"t");
        let operator = AddedOperator { name: "anna".into(), role: Role::Viewer, token, by: "ben".into(), at_ms: 1 };
        let removed = OperatorRecord::Removed(operator.credential_id());
        let added = OperatorRecord::Added(SealedOperator { operator, seal: token });
        let is_admitted = |records: &[&OperatorRecord], is_valid: bool| {
            let mut roster = Roster::default();
            for record in records {
                roster.apply(record);
            }
            let shown = PresentedCredentials { authorization: Some("Bearer t"), ..Default::default() };
            super::authenticate(&operators, &roster, |_| is_valid, shown.credential(), None).is_ok()
        };
        assert!(is_admitted(&[&added], true) && !is_admitted(&[&added], false));
        assert!(!is_admitted(&[&added, &removed], true) && !is_admitted(&[&removed, &added], true));
    }

    #[test]
    fn cloud_api_grants_admin_to_local_token_if_no_operators_are_configured() {
        let dir = tempfile::tempdir().unwrap();
        let operators = Operators::local(dir.path());
        let token = tidegate_common::security::local_token::read(dir.path()).unwrap().unwrap();
        let right = format!("Bearer {token}");
        let ask = |authorization, claimed| {
            authenticate(&operators, PresentedCredentials { claimed, authorization, certificate: Some([1; 32]) })
        };
        let named = |name: &str| Operator { name: format!("{name} (unverified)"), role: Role::Admin };
        assert_eq!(ask(Some(&right), Some("anna")).unwrap(), named("anna"));
        assert_eq!(ask(Some(&right), None).unwrap(), named("somebody"));
        assert_eq!(ask(Some(&right), Some("a\nb")).unwrap(), named("somebody"));
        for wrong in [None, Some("Bearer x"), Some("Bearer "), Some(&*token)] {
            let Err(AuthError::NotLocal { hint }) = ask(wrong, Some("anna")) else { panic!("{wrong:?}") };
            assert!(hint.contains(dir.path().to_str().unwrap()), "{hint}");
        }
    }

    fn hash_of(token: &str) -> String {
        let hash = ring::digest::digest(&ring::digest::SHA256, token.as_bytes());
        tidegate_common::sys::hex::to_hex(hash.as_ref())
    }

    #[test]
    fn operators_file_maps_token_or_certificate_to_name_and_role() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("operators.toml");
        let operators = Operators::File(path.clone());
        let ask = |shown| authenticate(&operators, shown);
        let with = |token| ask(PresentedCredentials { authorization: token, claimed: Some("eve"), certificate: None });
        let cannot_read = |asked, words: &str| match asked {
            Err(error @ AuthError::File { .. }) => error.to_string().contains(words),
            _ => false,
        };
        assert!(cannot_read(with(Some("Bearer t")), "cannot be read"));
        let (first, second, colons) = (hash_of("t1"), hash_of("t2").to_uppercase(), ["AB"; 32].join(":"));
        let file = format!(
            "anna = \"{first}\"\nben = {{ role = \"viewer\", token = \"{second}\" }}\n\
             carl = {{ role = \"operator\", certificate = \"{colons}\" }}\n"
        );
        std::fs::write(&path, file).unwrap();
        let known = |name: &str, role| Operator { name: name.to_owned(), role };
        assert_eq!(with(Some("Bearer t1")).unwrap(), known("anna", Role::Admin));
        assert_eq!(with(Some("Bearer t2")).unwrap(), known("ben", Role::Viewer));
        assert_eq!(with(Some("bearer t2")).unwrap(), known("ben", Role::Viewer));
        assert_matches!(with(Some("Bearer t3")), Err(AuthError::UnknownToken));
        for none in [None, Some(""), Some("Bearer "), Some("Basic t1")] {
            assert_matches!(with(none), Err(AuthError::NoToken));
        }
        let certificate = |byte, authorization| {
            ask(PresentedCredentials { certificate: Some([byte; 32]), authorization, claimed: None })
        };
        assert_eq!(certificate(0xab, None).unwrap(), known("carl", Role::Operator));
        assert_eq!(certificate(0xab, Some("Bearer t2")).unwrap(), known("ben", Role::Viewer), "what is sent wins");
        assert_matches!(certificate(1, None), Err(AuthError::UnknownCertificate));
        for (text, words) in [
            ("anna = \"x\"", "64 hexadecimal"),
            ("anna = 1", "cannot be read"),
            ("\"a b\" = \"\"", "invalid operator name"),
            ("anna = { role = \"guest\" }", "cannot be read"),
            ("anna = { role = \"admin\" }", "neither"),
        ] {
            std::fs::write(&path, text).unwrap();
            assert!(cannot_read(with(Some("Bearer t1")), words), "{text}");
        }
    }
}
