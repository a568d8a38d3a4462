//! Overlays a pushed document on the local configuration and restricts which keys it may set. `[pure]`
//!
//! Each key in the document replaces the local value, and `tables` merges the arrays of tables. All other keys keep the
//! values from the local file and environment.
//!
//! A document must never cut the gateway off from further configuration. A [`Rule`] per section therefore protects the
//! gateway's identity, trusted keys and data directory, and an uplink without addresses is rejected. `confinement`
//! limits the files and servers that a document may name, and `edge::listeners` the listeners that it may open.

use std::collections::BTreeSet;
use std::path::Path;

use super::{confinement, settings};
use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue};

use super::confinement::Violation;
use super::layers::{LAYERS_MAX, VARIABLES};
use super::tables::TableArray;
use crate::edge::inference::CHANGE_PROGRAM;
use crate::edge::{EdgeConfig, IdentityMode, listeners};
use crate::load::EdgeSource;
use crate::syntax::document::Document;
use crate::syntax::env::{Env, Program};
use crate::syntax::problem::{ConfigErrors, Diagnostic, SourceLocation, Warning};
use crate::syntax::reader::{ConfigReader, FileChecks, KeyPath, OtherMode, UNLESS_RESOLVED, bare};
use crate::syntax::table::{Section, key, section, variable};
use crate::syntax::value_types::{Count, Instant, List, OneOrList, Optional, Text};
use tidegate_common::event::time::Timestamp;

/// Maximum size of a configuration pushed from the cloud. After base64 encoding, it must fit into one 1 MiB Pulsar
/// message along with its signature and metadata.
pub const DOCUMENT_BYTES_MAX: usize = 512 * 1024;

/// Maximum version number of a pushed configuration: the largest integer that every JSON parser represents exactly (RFC
/// 8259 §6).
pub const VERSION_MAX: u64 = (1 << 53) - 1;

/// Maximum number of gateways that share one document as their own layer. More belong in a group.
const GATEWAYS_MAX: usize = 1024;

/// Maximum number of items in `document.remove` and in `document.lock_out`.
const NAMES_MAX: usize = 1024;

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
        /// The tables of lower layers and of the local file that no longer apply: "SECTION.NAME", or "SECTION" for all.
        remove: Vec<String> = Vec::new(), key(OneOrList(List(Text(1024), NAMES_MAX))).example("[\"alert.siren\"]");
        /// The working devices that this change may lock out. `*` matches any characters.
        lock_out: Vec<String> = Vec::new(), key(OneOrList(List(Text(256), NAMES_MAX))).example("[\"old-meter\"]");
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
const RULES: [(&str, Rule); 21] = [
    // All delivery guarantees depend on the gateway's identity and data directory.
    ("gateway", Rule::Never),
    // Trusted keys change only through a trust bundle, which a root key signs.
    ("downlink", Rule::Never),
    // The cloud must not be able to run programs on a gateway or fill its disk.
    ("models", Rule::Never),
    ("model", Rule::Never),
    ("http", Rule::All),
    ("mqtt", Rule::All),
    ("tls", Rule::All),
    ("identity", Rule::All),
    ("mapping", Rule::All),
    ("bridge", Rule::All),
    ("modbus", Rule::All),
    // Inference only adds attributes and alarms, and the models have their own signatures.
    ("inference", Rule::All),
    ("series", Rule::All),
    // An operator signs a document, so it may switch a relay. The fleet's rules, which the server signs, may not.
    ("alert", Rule::All),
    ("summary", Rule::All),
    ("commands", Rule::All),
    // These keys only set limits and do not touch the programs' data.
    ("state", Rule::All),
    // The encryption keys exist only on the gateway.
    ("outbox", Rule::Except(&["key_file"])),
    ("lane", Rule::All),
    // The inbox topic belongs to the tenant: with another tenant, the gateway would deliver events but never receive
    // configuration again. A proxy gets its password and sees all that has no TLS, including tokens.
    ("uplink", Rule::Except(&["tenant", "proxy", "proxy_password_file"])),
    // The log format must suit the site's log collector.
    ("log", Rule::Except(&["format"])),
];

const LOCAL_ONLY: &str = "is a local setting that a pushed document cannot change; remove it, or change it in the \
                          gateway's local configuration";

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
    /// The warnings about pushed keys that are not in effect.
    pub(super) overridden: Vec<Diagnostic>,
}

/// The TOML text of a pushed document and the name used for it in error messages.
#[derive(Clone, Copy)]
pub struct PushedDocument<'t> {
    /// The file name or another description of the document's origin.
    pub name: &'t str,
    pub text: &'t str,
}

impl OverlaidConfig {
    /// Fails if a pushed key is not in effect. A new document must pass this check. A committed one need not, or a
    /// variable that is set later would take all its other keys away.
    pub fn check_in_effect(&self) -> Result<(), ConfigErrors> {
        if self.overridden.is_empty() { Ok(()) } else { Err(ConfigErrors::new(self.overridden.clone())) }
    }

    /// Loads `path` and overlays the pushed `document`. The result is validated like a local file, and the document may
    /// not set local-only keys.
    pub fn load(path: &Path, document: PushedDocument<'_>, env: &Env) -> Result<Self, ConfigErrors> {
        let local = EdgeSource::new(Document::load(Some(path))?).with_membership(env);
        read(local, document, env, FileChecks::Local)
    }
}

impl Header {
    /// Parses only the `[document]` section of `text`, ignoring all other sections.
    pub fn of(name: &str, text: &str) -> Result<Self, ConfigErrors> {
        let document = Document::new(name, text.to_owned());
        let mut root = document.parse().map_err(ConfigErrors::new)?;
        let mut header_entry = root.remove_entry(Self::NAME);
        // `layers` reads the variables, which have no fixed keys.
        if let Some((_, value)) = &mut header_entry
            && let DeValue::Table(table) = value.get_mut()
        {
            table.remove(VARIABLES);
        }
        let root: DeTable<'_> = header_entry.into_iter().collect();
        // Environment variables must not override signed metadata.
        let env = Env::empty();
        let mut reader = ConfigReader::new(&document, &root, &env);
        let header: Self = reader.section();
        for item in header.remove.iter().filter(|item| TableArray::of_removal(item).is_none()) {
            let text = format!("{item:?} names no table that can be removed; write one such as \"alert.siren\"");
            reader.error(KeyPath::of::<Self>("remove"), text);
        }
        // `root` has only this section, so none can belong in another file.
        let nothing_else = OtherMode { file: "", sections: &[], variables: Vec::new() };
        reader.finish(header, &nothing_else).map(|(header, _)| header)
    }
}

/// Validates a configuration before it is pushed, by overlaying it on the defaults instead of a gateway's local file.
/// Only warnings about the pushed configuration itself are returned.
pub fn check_alone(document: PushedDocument<'_>) -> Result<OverlaidConfig, ConfigErrors> {
    let nothing = EdgeSource::new(Document::new("", String::new()));
    let mut overlaid = read(nothing, document, &Env::empty(), FileChecks::Remote)?;
    overlaid.warnings.retain(|warning| warning.0.location.is_in(document.name));
    Ok(overlaid)
}

/// Overlays `document` on the local `source` and validates the result like a local configuration.
pub(crate) fn read(
    mut source: EdgeSource,
    document: PushedDocument<'_>,
    env: &Env,
    file_checks: FileChecks,
) -> Result<OverlaidConfig, ConfigErrors> {
    if document.text.len() > DOCUMENT_BYTES_MAX {
        let text = format!(
            "has {} bytes; a document has at most {DOCUMENT_BYTES_MAX}, or it does not fit into the gateway's inbox",
            document.text.len()
        );
        return Err(ConfigErrors::in_file(document.name, "", text));
    }
    source.document = source.document.with_overlay(document.name, document.text.to_owned());
    let (header, problems) = match Header::of(document.name, document.text) {
        Ok(header) => (header, Vec::new()),
        Err(errors) => (Header::default(), errors.problems().to_vec()),
    };
    let MergedTables { root, sets, problems, .. } = merge(&source.document, &header.remove, problems)?;

    // Read the local configuration alone and with the document, to compare the files and servers that they name.
    let local_root = source.document.parse().map_err(ConfigErrors::new)?;
    let mut local_reader = source.reader(&local_root, env);
    let local = EdgeConfig::read_keys(&mut local_reader, source.joined());
    // A gateway that falls back to a program without inference must keep the other keys of its committed document.
    let with_inference = env.clone().in_program(Program { lacks_inference: false, ..env.program().clone() });
    let mut reader = source.reader(&root, &with_inference).with_problems(problems);
    let mut config = EdgeConfig::read_keys(&mut reader, source.joined());
    config.lock_out.clone_from(&header.lock_out);
    let written = EdgeConfig::read_keys(&mut ConfigReader::new(&source.document, &root, &Env::empty()), None);
    let changes = settings::overridden_values(&written, &config).into_iter().filter(|(key, _)| sets.contains(key));
    let mut overridden: Vec<Diagnostic> =
        changes.map(|(key, value)| overridden_key(document.name, key, &value, env)).collect();
    config.overridden = overridden.iter().map(|problem| format!("{} {}", problem.key, problem.text)).collect();
    if env.program().lacks_inference && file_checks == FileChecks::Local && !config.inferences.is_empty() {
        let location = SourceLocation::File(document.name.to_owned());
        let text = format!("this gateway's program cannot run models; {CHANGE_PROGRAM}");
        overridden.push(Diagnostic { location, key: "inference".to_owned(), text });
    }
    let is_opened_by_variable =
        env.get(&variable("identity", "mode")).is_some() && config.identity.mode == Some(IdentityMode::Open);
    let has_pushed_mode = sets.contains("identity.mode") && !is_opened_by_variable;
    listeners::check_pushed(&config, &local, has_pushed_mode, &mut reader);
    config.kept_listeners = listeners::kept(&config, &local, &mut reader);
    let violations = confinement::violations(reader.references(), local_reader.references(), &local.downlink);
    let has_violations = !violations.is_empty();
    for Violation { key, text } in violations {
        match file_checks {
            FileChecks::Local => reader.error(key, text),
            // The real local configuration is unknown here, and may allow it.
            FileChecks::Remote => reader.warn(key, format!("{UNLESS_RESOLVED}: {text}")),
        }
    }

    // After a violation, open no file: the error about a forbidden one would tell the cloud whether it exists.
    let reader = reader.with_file_checks(if has_violations { FileChecks::Remote } else { file_checks });
    let (config, mut warnings) = config.validate(reader, env)?;
    warnings.extend(overridden.iter().cloned().map(Warning));
    Ok(OverlaidConfig { config, header, sets, warnings, overridden })
}

/// Explains why `key` has `value`, and not the one in the document `name`.
fn overridden_key(name: &str, key: String, value: &str, env: &Env) -> Diagnostic {
    let variable = key.split_once('.').map(|(section, key)| variable(section, key));
    let text = match variable.filter(|variable| env.get(variable).is_some()) {
        Some(variable) => format!(
            "has no effect, because {variable} sets it to {value} on this gateway; remove the variable or the key, or \
             set that value in the gateway's own layer"
        ),
        None => "has no effect, because this gateway has got the value by joining; remove the key".to_owned(),
    };
    Diagnostic { location: SourceLocation::File(name.to_owned()), key, text }
}

/// The TOML of the local file, while the keys of a pushed document are laid over it.
struct MergedTables<'d> {
    /// The texts of the local file and the pushed document, to find the line of a problem.
    document: &'d Document,
    root: DeTable<'d>,
    /// See [`OverlaidConfig::sets`].
    sets: BTreeSet<String>,
    problems: Vec<Diagnostic>,
}

/// The name of a section or key, with its position in the text.
type Name<'d> = Spanned<toml::de::DeString<'d>>;

/// Lays the pushed part of `document` over its local part. Keys that may not be pushed become problems.
fn merge<'d>(
    document: &'d Document,
    remove: &[String],
    problems: Vec<Diagnostic>,
) -> Result<MergedTables<'d>, ConfigErrors> {
    let mut root = document.parse().map_err(ConfigErrors::new)?;
    for (section, value) in root.iter_mut() {
        if let (Some(array), DeValue::Array(tables)) = (TableArray::of(section.get_ref()), value.get_mut()) {
            *tables = tables.iter().filter(|table| !array.is_removed(*table, remove)).cloned().collect();
        }
    }
    let pushed = document.parse_pushed().map_err(ConfigErrors::new)?.unwrap_or_default();
    let mut merged = MergedTables { document, root, sets: BTreeSet::new(), problems };
    if let Some((name, _)) = merged.root.remove_entry(Header::NAME) {
        merged.reject(&name, Header::NAME.to_owned(), "belongs in a pushed document; remove it from this file");
    }
    for (name, value) in pushed {
        if name.get_ref() != Header::NAME {
            merged.add_section(name, value);
        }
    }
    Ok(merged)
}

impl<'d> MergedTables<'d> {
    fn add_section(&mut self, name: Name<'d>, value: Spanned<DeValue<'d>>) {
        let section = name.get_ref().to_string();
        let rule = RULES.iter().find(|(known, _)| *known == section).map(|(_, rule)| rule);
        let mut span = value.span();
        let merged = match (rule, value.into_inner()) {
            (Some(Rule::Never), _) => {
                self.reject(&name, section, LOCAL_ONLY);
                return;
            }
            // Plain tables are merged key by key.
            (Some(rule), DeValue::Table(pushed)) => {
                let mut table = DeTable::new();
                // A local value of another type under this name is an error anyway.
                if let Some(local) = self.root.remove(section.as_str())
                    && let DeValue::Table(local_table) = local.get_ref()
                {
                    span = local.span();
                    table = local_table.clone();
                }
                self.add_keys(&section, rule, pushed, &mut table);
                DeValue::Table(table)
            }
            (_, DeValue::Array(pushed)) => DeValue::Array(self.add_tables(&name, pushed)),
            // Unknown sections and wrong types are passed on, and the reader reports them with their location.
            (_, pushed) => {
                self.root.remove(section.as_str());
                self.sets.insert(section);
                pushed
            }
        };
        self.root.insert(name, Spanned::new(span, merged));
    }

    /// Takes the local tables of the array `name`, and returns them merged with the `pushed` ones.
    fn add_tables(&mut self, name: &Name<'d>, pushed: DeArray<'d>) -> DeArray<'d> {
        let section: &str = name.get_ref();
        self.sets.insert(section.to_owned());
        let local = match self.root.remove(section).map(Spanned::into_inner) {
            Some(DeValue::Array(tables)) => tables.to_vec(),
            _ => Vec::new(),
        };
        let Some(array) = TableArray::of(section) else { return pushed };
        if pushed.is_empty() {
            let text = format!("has no effect, because tables add up; write remove = [{section:?}] in [document]");
            self.reject(name, section.to_owned(), &text);
        }
        array.merge(local, pushed.to_vec()).into_iter().collect()
    }

    /// Copies the keys of `pushed` that `rule` allows into `table`.
    fn add_keys(&mut self, section: &str, rule: &Rule, pushed: DeTable<'d>, table: &mut DeTable<'d>) {
        for (name, value) in pushed {
            let key: &str = name.get_ref();
            let shown_key = format!("{section}.{}", bare(key));
            if !rule.allows(key) {
                self.reject(&name, shown_key, LOCAL_ONLY);
                continue;
            }
            if shown_key == "uplink.pulsar" && value.get_ref().as_array().is_some_and(|urls| urls.is_empty()) {
                let text = "is empty: the gateway could never be reached again; name at least one address";
                self.reject(&value, shown_key, text);
                continue;
            }
            if let Some(alternative) = alternative_to(section, key) {
                table.remove(alternative);
            }
            self.sets.insert(format!("{section}.{key}"));
            // Without this, the entry would keep the position of the local key.
            table.remove(key);
            table.insert(name, value);
        }
    }

    fn reject<T>(&mut self, at: &Spanned<T>, key: String, text: &str) {
        let location = self.document.location(at.span().start);
        self.problems.push(Diagnostic { location, key, text: text.to_owned() });
    }
}

/// Returns the key that `key` excludes. A document that sets one of the two drops the value of the other.
pub(super) fn alternative_to(section: &str, key: &str) -> Option<&'static str> {
    match (section, key) {
        ("uplink", "token") => Some("token_file"),
        ("uplink", "token_file") => Some("token"),
        _ => None,
    }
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
mod tests;
