//! Confines a pushed document to the files that the local configuration names, and keeps the gateway's secrets from
//! servers that the document chooses. `[pure]`
//!
//! The *overlaid* configuration is the local one with the document laid over it. A `Reference` is a file, secret or
//! server that one of its keys names. There are two rules:
//!
//! - A key may name a file only if the same key names it locally, or if it is in `downlink.allowed_files`.
//! - A secret of the gateway goes to the servers in the same TOML table. Each of them must get that secret in the local
//!   configuration too, or be in `downlink.allowed_servers`.
//!
//! The rules depend on value types (`ValueType::resources`), not on key names, so they also cover keys that are added
//! later.

use crate::edge::Downlink;
use crate::syntax::reader::{KeyPath, Reference};
use crate::syntax::urls::matches_server;
use crate::syntax::value_types::{Resource, quoted};

/// A key of the overlaid configuration that breaks one of the two rules.
pub(super) struct Violation {
    pub(super) key: KeyPath,
    pub(super) text: String,
}

/// Returns the references in `overlaid` that neither the `local` references nor the exceptions in `downlink` allow.
pub(super) fn violations(overlaid: &[Reference], local: &[Reference], downlink: &Downlink) -> Vec<Violation> {
    let mut found = Vec::new();
    for reference in overlaid {
        let key = reference.key;
        match &reference.resource {
            Resource::File(path) | Resource::SecretFile(path) => {
                let is_local = local.iter().any(|known| known.is_like(reference));
                if !is_local && !downlink.allowed_files.contains(path) {
                    let path = path.display().to_string();
                    let remedy = remedy("allowed_files", &path);
                    let text = format!("{path} is not named by the local configuration for this key; {remedy}");
                    found.push(Violation { key, text });
                }
            }
            Resource::Server(url) => {
                if downlink.allowed_servers.iter().any(|allowed| matches_server(allowed, url)) {
                    continue;
                }
                let mut secrets = overlaid.iter().filter(|other| other.key.is_beside(key) && other.is_local_secret());
                if let Some(secret) = secrets.find(|secret| !is_sent_locally(secret, url, local)) {
                    let remedy = remedy("allowed_servers", url);
                    let text = format!("{url} would receive the gateway's secret in {}; {remedy}", secret.key);
                    found.push(Violation { key, text });
                }
            }
            Resource::Secret => {}
        }
    }
    found
}

/// Returns whether the `local` configuration sends `secret` to `url`.
///
/// The local configuration may not use the secret at all, as with a new token file from `allowed_files`. Such a secret
/// may go to every local server of its section.
fn is_sent_locally(secret: &Reference, url: &str, local: &[Reference]) -> bool {
    let local_uses: Vec<&Reference> = local.iter().filter(|known| known.is_like(secret)).collect();
    let mut servers = local.iter().filter(|known| known.key.section == secret.key.section && known.is_server(url));
    if local_uses.is_empty() {
        return servers.next().is_some();
    }
    servers.any(|server| local_uses.iter().any(|known| known.key.is_beside(server.key)))
}

/// Returns the line to add. It is short, because a report to the cloud keeps only 256 bytes of the errors.
fn remedy(list: &str, item: &str) -> String {
    format!("add {list} = [{}] to [downlink] on the gateway", quoted(item))
}

impl Reference {
    /// Returns whether `other` has the same key and value. It may be in another table of an array.
    fn is_like(&self, other: &Self) -> bool {
        self.key.section == other.key.section && self.key.key == other.key.key && self.resource == other.resource
    }

    fn is_server(&self, url: &str) -> bool {
        matches!(&self.resource, Resource::Server(server) if server.eq_ignore_ascii_case(url))
    }

    /// Returns whether this is a secret that the document's author does not know.
    fn is_local_secret(&self) -> bool {
        match self.resource {
            Resource::SecretFile(_) => true,
            Resource::Secret => !self.is_pushed,
            Resource::File(_) | Resource::Server(_) => false,
        }
    }
}
