//! Overlays a pushed document on the local configuration and restricts which keys it may set. [pure]
//!
//! Each key in the document replaces the local value. Each array of tables, such as `[[lane]]`, is
//! replaced as a whole. All other keys keep the values from the local file and environment.
//!
//! A document must never cut the gateway off from further configuration. A [`Rule`] per section therefore protects the
//! gateway's identity, listeners, trusted keys and data directory, and an uplink without addresses is rejected. `confinement`
//! limits the files and servers that a document may name.

use std::collections::BTreeSet;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::confinement;
use super::document::Document;
use super::edge::EdgeConfig;
use super::env::Env;
use super::layers::{LAYERS_MAX, VARIABLES};
use super::problem::{ConfigErrors, Problem, Warning};
use super::reader::{ConfigReader, FileChecks, OtherMode, UNLESS_RESOLVED, bare};
use super::table::{Section, key, section, variable};
use super::value_types::{Count, Instant, List, Optional, Text};
use tidegate_common::event::time::Timestamp;

/// Maximum size of a configuration pushed from the cloud. After base64 encoding, it must fit into one 1 MiB Pulsar
/// message along with its signature and metadata.
pub const DOCUMENT_BYTES_MAX: usize = 512 * 1024;

/// Maximum version number of a pushed configuration: the largest integer that every JSON parser represents exactly (RFC
/// 8259 §6).
pub const VERSION_MAX: u64 = (1 << 53) - 1;

/// Maximum number of gateways that share one document as their own layer. More belong in a group.
const GATEWAYS_MAX: usize = 1024;

section! {
    /// `[document]`: metadata of a pushed document. `tidegate config sign` appends this section.
    "document" => Header {
        /// Version of the document, which increases with every change.
        version: Option<u64> = None, key(Optional(Count(1, VERSION_MAX))).example("12");
        /// Time after which gateways refuse to accept this configuration.
        expires: Option<Timestamp> = None, key(Optional(Instant)).example("2027-01-31T12:00:00Z");
        /// The group whose layer this document is. Without this key and `gateways`, it is the fleet layer.
        group: Option<String> = None, key(Optional(Text(64))).example("\"plant-7\"");
        /// The gateways whose own layer this document is.
        gateways: Vec<String> = Vec::new(), key(List(Text(64), GATEWAYS_MAX)).example("[\"press-7\"]");
        /// The layers without which a gateway rejects this document: "fleet" or "group:NAME".
        needs: Vec<String> = Vec::new(), key(List(Text(128), LAYERS_MAX)).example("[\"fleet\"]");
    }
}

/// Specifies which keys of a section can be overridden by configuration pushed from the cloud.
#[derive(Debug)]
enum Rule {
    All,
    Except(&'static [&'static str]),
    Never,
}

/// The keys that pushed configuration can override, for each section of `edge.toml`. A test checks that no section is
/// missing.
const RULES: [(&str, Rule); 19] = [
    // All delivery guarantees depend on the gateway's identity and data directory.
    ("gateway", Rule::Never),
    // Trusted keys change only through a trust bundle, which a root key signs.
    ("downlink", Rule::Never),
    // The cloud must not be able to run programs on a gateway or fill its disk.
    ("models", Rule::Never),
    ("model", Rule::Never),
    // Devices and local tools depend on these addresses.
    ("http", Rule::Except(&["listen", "tls_listen"])),
    ("mqtt", Rule::Except(&["listen", "tls_listen", "ws_listen", "wss_listen"])),
    ("tls", Rule::All),
    ("identity", Rule::All),
    ("mapping", Rule::All),
    ("bridge", Rule::All),
    ("modbus", Rule::All),
    // Inference only adds attributes and alarms, and the models have their own signatures.
    ("inference", Rule::All),
    ("commands", Rule::All),
    // These keys only set limits and do not touch the programs' data.
    ("state", Rule::All),
    // The encryption keys exist only on the gateway.
    ("outbox", Rule::Except(&["key_file"])),
    ("lane", Rule::All),
    // The inbox topic belongs to the tenant: with another tenant, the gateway would deliver events but never receive
    // configuration again. A proxy gets its password and sees all that has no TLS, including tokens.
    ("uplink", Rule::Except(&["tenant", "proxy", "proxy_user", "proxy_password_file"])),
    ("trace", Rule::All),
    // The log format must suit the site's log collector.
    ("log", Rule::Except(&["format"])),
];

/// Pairs of mutually exclusive keys, such as `token` and `token_file`. If a pushed configuration sets one, the local
/// value of the other is dropped.
const ALTERNATIVES: [(&str, [&str; 2]); 1] = [("uplink", ["token", "token_file"])];

/// The effective configuration after settings pushed from the cloud are merged into the local ones.
#[derive(Clone, Debug)]
pub struct OverlaidConfig {
    pub config: EdgeConfig,
    /// The document's version and expiry time.
    pub header: Header,
    /// The keys that the pushed configuration overrides, as `section.key`. Arrays of tables such as `[[lane]]` are
    /// listed by section only.
    pub sets: BTreeSet<String>,
    /// Problems that do not prevent the configuration from being used.
    pub warnings: Vec<Warning>,
}

/// The TOML text of a pushed document and the name used for it in error messages.
#[derive(Clone, Copy)]
pub struct PushedDocument<'t> {
    /// The file name or another description of the document's origin.
    pub name: &'t str,
    pub text: &'t str,
}

impl Header {
    /// Parses only the `[document]` section of `text`, ignoring all other sections.
    pub fn of(name: &str, text: &str) -> Result<Self, ConfigErrors> {
        let document = Document::new(name, text.to_owned());
        let mut root = document.parse().map_err(ConfigErrors::new)?;
        let mut header_entry = root.remove_entry(Self::NAME);
        if let Some((_, DeValue::Table(table))) = header_entry.as_mut().map(|(name, value)| (name, value.get_mut())) {
            table.remove(VARIABLES);
        }
        let root: DeTable<'_> = header_entry.into_iter().collect();
        // Environment variables must not override signed metadata.
        let env = Env::empty();
        let mut reader = ConfigReader::new(&document, &root, &env);
        let header = reader.section();
        let nothing_else = OtherMode { file: "", sections: &[], variables: Vec::new() };
        reader.finish(header, &nothing_else).map(|(header, _)| header)
    }
}

/// Validates a configuration before it is pushed, by overlaying it on the defaults instead of a gateway's local file.
/// Only warnings about the pushed configuration itself are returned.
pub fn check_alone(document: PushedDocument<'_>) -> Result<OverlaidConfig, ConfigErrors> {
    let nothing = Document::new("", String::new());
    let mut overlaid = read(nothing, document, &Env::empty(), FileChecks::Remote)?;
    overlaid.warnings.retain(|warning| warning.0.location.is_in(document.name));
    Ok(overlaid)
}

/// Overlays `document` on `base` and validates the result like a local configuration.
pub(super) fn read(
    base: Document,
    document: PushedDocument<'_>,
    env: &Env,
    file_checks: FileChecks,
) -> Result<OverlaidConfig, ConfigErrors> {
    if document.text.len() > DOCUMENT_BYTES_MAX {
        let text = format!(
            "has {} bytes; a document has at most {DOCUMENT_BYTES_MAX}, or it does not fit into the gateway's inbox",
            document.text.len()
        );
        let location = super::problem::SourceLocation::File(document.name.to_owned());
        return Err(ConfigErrors::new(vec![Problem { location, key: String::new(), text }]));
    }
    let both = base.with_overlay(document.name, document.text.to_owned());
    let MergedTables { root, sets, mut problems, warnings } = merge(&both, env)?;
    let header = Header::of(document.name, document.text).unwrap_or_else(|errors| {
        problems.extend_from_slice(errors.problems());
        Header::default()
    });
    let local_root = both.parse().map_err(ConfigErrors::new)?;
    let mut local = ConfigReader::new(&both, &local_root, env);
    let downlink = EdgeConfig::read_keys(&mut local).downlink;
    let mut reader = ConfigReader::new(&both, &root, env).with_problems(problems, warnings);
    let config = EdgeConfig::read_keys(&mut reader);
    let violations = confinement::violations(reader.references(), local.references(), &downlink);
    // Do not even open a forbidden file: the error would tell the cloud whether it exists.
    let is_refused = file_checks == FileChecks::Local && !violations.is_empty();
    for (key, text) in violations {
        match file_checks {
            FileChecks::Local => reader.error(key, text),
            FileChecks::Remote => reader.warn(key, format!("{UNLESS_RESOLVED}: {text}")),
        }
    }
    let reader = reader.files(if is_refused { FileChecks::Remote } else { file_checks });
    let (config, warnings) = config.validate(reader, env)?;
    Ok(OverlaidConfig { config, header, sets, warnings })
}

struct MergedTables<'d> {
    root: DeTable<'d>,
    sets: BTreeSet<String>,
    problems: Vec<Problem>,
    warnings: Vec<Warning>,
}

fn merge<'d>(both: &'d Document, env: &Env) -> Result<MergedTables<'d>, ConfigErrors> {
    let root = both.parse().map_err(ConfigErrors::new)?;
    let pushed = both.parse_pushed().map_err(ConfigErrors::new)?.unwrap_or_default();
    let mut merged = MergedTables { root, sets: BTreeSet::new(), problems: Vec::new(), warnings: Vec::new() };
    if let Some((header_key, _)) = merged.root.remove_entry(Header::NAME) {
        let text = "belongs in a pushed document; remove it from this file".to_owned();
        merged.problem(both, &header_key, Header::NAME.to_owned(), text);
    }
    for (name, value) in pushed {
        if name.get_ref() == Header::NAME {
            continue;
        }
        let rule = RULES.iter().find(|(section, _)| *section == name.get_ref());
        match (rule, into_parts(value)) {
            (Some((section, Rule::Never)), _) => merged.reject_local_only(both, &name, (*section).to_owned()),
            // Plain tables are merged key by key. Arrays of tables are replaced as a whole below.
            (Some((section, rule)), (span, DeValue::Table(table))) => {
                merged.section(both, env, (section, rule), Spanned::new(span, table), name);
            }
            // Arrays, unknown sections and wrong types are passed on, and the reader reports any errors with their
            // location.
            (_, (span, value)) => {
                merged.sets.insert(name.get_ref().to_string());
                merged.root.remove(name.get_ref().as_ref());
                merged.root.insert(name, Spanned::new(span, value));
            }
        }
    }
    Ok(merged)
}

fn into_parts<T>(spanned: Spanned<T>) -> (std::ops::Range<usize>, T) {
    (spanned.span(), spanned.into_inner())
}

type Key<'d> = Spanned<toml::de::DeString<'d>>;

impl<'d> MergedTables<'d> {
    fn section(
        &mut self,
        both: &Document,
        env: &Env,
        (section, rule): (&str, &Rule),
        pushed: Spanned<DeTable<'d>>,
        name: Key<'d>,
    ) {
        let (span, table) = into_parts(pushed);
        // Start from the local table. A local value of another type under this name is an error anyway.
        let mut local = match self.root.remove(section).map(into_parts) {
            Some((span, DeValue::Table(local_table))) => (span, local_table),
            _ => (span, DeTable::new()),
        };
        for (key, value) in table {
            let key_name: &str = key.get_ref();
            if !rule.allows(key_name) {
                self.reject_local_only(both, &key, format!("{section}.{}", bare(key_name)));
                continue;
            }
            if (section, key_name) == ("uplink", "pulsar")
                && value.get_ref().as_array().is_some_and(|urls| urls.is_empty())
            {
                let text = "is empty: the gateway could never be reached again; name at least one address".to_owned();
                self.problem(both, &value, "uplink.pulsar".to_owned(), text);
                continue;
            }
            let variable = variable(section, key_name);
            if env.get(&variable).is_some() {
                let text = format!("has no effect here: {variable} is set on this gateway and overrides it");
                let location = both.location(value.span().start);
                self.warnings.push(Warning(Problem { location, key: format!("{section}.{}", bare(key_name)), text }));
            }
            for other in others(section, key_name) {
                local.1.remove(other);
            }
            self.sets.insert(format!("{section}.{key_name}"));
            local.1.remove(key_name);
            local.1.insert(key, value);
        }
        self.root.insert(name, Spanned::new(local.0, DeValue::Table(local.1)));
    }

    fn reject_local_only(&mut self, both: &Document, at: &Key<'_>, key: String) {
        let text = "is a local setting that a pushed document cannot change; remove it, or change it in the gateway's local configuration";
        self.problem(both, at, key, text.to_owned());
    }

    fn problem<T>(&mut self, both: &Document, at: &Spanned<T>, key: String, text: String) {
        self.problems.push(Problem { location: both.location(at.span().start), key, text });
    }
}

pub(super) fn others(section: &str, key: &str) -> impl Iterator<Item = &'static str> {
    let pair = ALTERNATIVES.into_iter().find(|(of, pair)| *of == section && pair.contains(&key));
    pair.into_iter().flat_map(|(_, pair)| pair).filter(move |other| *other != key)
}

impl Rule {
    fn allows(&self, key: &str) -> bool {
        match self {
            Self::All => true,
            Self::Except(keys) => !keys.contains(&key),
            Self::Never => false,
        }
    }
}

#[cfg(test)]
#[path = "overlay_tests.rs"]
mod tests;
