//! Reads configuration sections from a TOML document and the environment, collecting all errors and warnings.
//!
//! A [`ConfigReader`] reads one configuration, and uses a [`TableReader`] for each table. An error does not stop them:
//! the key gets its default, so that one run finds all errors. In this file, `problems` are the errors.
//!
//! A key's value comes from its environment variable, or else from the file, or else from joining (`Fallbacks`).

use std::collections::BTreeMap;
use std::fmt;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::document::Document;
use super::env::{Env, PREFIX, Program};
use super::problem::{ConfigErrors, Diagnostic, SourceLocation, Warning};
use super::suggest::closest;
use super::table::{Section, Spec, variable};
use super::value_error::{ValueError, echo};
use super::value_types::{Resource, ValueType};

/// Maximum number of tables in an array such as `[[lane]]` or `[[sink]]`, because each one needs memory and
/// connections.
const TABLES_MAX: usize = 32;
/// Maximum number of `[[alert]]`, `[[mapping]]`, `[[modbus]]`, `[[notify]]` or `[[series]]` tables, which cost little.
const SMALL_TABLES_MAX: usize = 1000;

/// Maximum number of unknown keys reported per table, which bounds the work for a wrong file.
const UNKNOWN_MAX: usize = 1000;

/// The start of a warning about a document that is checked without the gateway's local configuration.
pub(crate) const UNLESS_RESOLVED: &str = "unless the gateway's local configuration resolves it";

/// Identifies a configuration key. For an array of tables it includes the table's index, which is not displayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyPath {
    pub section: &'static str,
    pub index: Option<usize>,
    pub key: &'static str,
}

impl KeyPath {
    pub fn of<S: Section>(key: &'static str) -> Self {
        Self { section: S::NAME, index: None, key }
    }

    pub fn in_table<S: Section>(index: usize, key: &'static str) -> Self {
        Self { section: S::NAME, index: Some(index), key }
    }

    /// Returns whether both keys are in the same table.
    pub(crate) fn is_beside(self, other: Self) -> bool {
        self.section == other.section && self.index == other.index
    }
}

impl fmt::Display for KeyPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.section, self.key)
    }
}

/// The sections and variables of the other configuration file. Used to detect a `cloud.toml` setting in `edge.toml`,
/// and vice versa.
#[derive(Debug)]
pub struct OtherMode {
    /// The other mode's file name, `cloud.toml` or `edge.toml`.
    pub file: &'static str,
    pub sections: &'static [&'static str],
    pub variables: Vec<String>,
}

/// A resource and the key that refers to it.
#[derive(Clone, Debug)]
pub(crate) struct Reference {
    pub(crate) key: KeyPath,
    pub(crate) resource: Resource,
    /// Whether the value comes from a pushed document, and no environment variable overrides it.
    pub(crate) is_pushed: bool,
}

/// Values that come from neither the file nor the environment, but from joining a fleet.
#[derive(Debug, Default)]
pub(crate) struct Fallbacks {
    /// The values for keys that are otherwise unset, in the syntax of variables.
    pub(crate) values: BTreeMap<KeyPath, String>,
    /// Keys whose values in the file and the environment are ignored. They get their entry in `values`, if any.
    pub(crate) replaced: Vec<KeyPath>,
}

/// Whether the files that a configuration names are on this machine and can be checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileChecks {
    /// The configuration is for this machine, so the files that it names must exist.
    Local,
    /// The configuration is for another machine, so its file paths and local settings cannot be checked.
    Remote,
}

/// Reads one configuration and accumulates its errors and warnings.
#[derive(Debug)]
pub struct ConfigReader<'d> {
    document: &'d Document,
    /// The parsed TOML. Its positions refer to the text in `document`.
    root: &'d DeTable<'d>,
    env: &'d Env,
    fallbacks: Fallbacks,
    files: FileChecks,
    problems: Vec<Diagnostic>,
    /// Number of `problems` caused by a referenced file that cannot be used right now, such as a missing CA file.
    unusable_files: usize,
    warnings: Vec<Warning>,
    /// The places of the keys that are set.
    locations: BTreeMap<KeyPath, SourceLocation>,
    /// The places of the tables, by section and index.
    headers: BTreeMap<(&'static str, Option<usize>), SourceLocation>,
    /// The sections and variables that were asked for. All others are unknown.
    sections: Vec<&'static str>,
    variables: Vec<String>,
    /// The files, secrets and servers that the keys name. They limit what a pushed document may set.
    references: Vec<Reference>,
}

impl<'d> ConfigReader<'d> {
    pub fn new(document: &'d Document, root: &'d DeTable<'d>, env: &'d Env) -> Self {
        Self {
            document,
            root,
            env,
            fallbacks: Fallbacks::default(),
            files: FileChecks::Local,
            problems: Vec::new(),
            unusable_files: 0,
            warnings: Vec::new(),
            locations: BTreeMap::new(),
            headers: BTreeMap::new(),
            sections: Vec::new(),
            variables: Vec::new(),
            references: Vec::new(),
        }
    }

    pub(crate) fn with_file_checks(self, files: FileChecks) -> Self {
        Self { files, ..self }
    }

    /// Starts with the errors of an earlier validation step, so that all are reported together.
    pub(crate) fn with_problems(self, problems: Vec<Diagnostic>) -> Self {
        Self { problems, ..self }
    }

    pub(crate) fn with_fallbacks(self, fallbacks: Fallbacks) -> Self {
        Self { fallbacks, ..self }
    }

    pub(crate) fn program(&self) -> &Program {
        self.env.program()
    }

    pub(crate) fn problem_count(&self) -> usize {
        self.problems.len()
    }

    /// Turns the errors that match `is_resolvable` into warnings, starting at index `first`.
    ///
    /// This is needed to check a pushed configuration without the gateway's local file, which might resolve those
    /// errors.
    pub(crate) fn downgrade_to_warnings(&mut self, first: usize, is_resolvable: impl Fn(&Self, &Diagnostic) -> bool) {
        for problem in self.problems.split_off(first) {
            if is_resolvable(self, &problem) {
                let text = format!("{UNLESS_RESOLVED}: {}", problem.text);
                self.warnings.push(Warning(Diagnostic { text, ..problem }));
            } else {
                self.problems.push(problem);
            }
        }
    }

    /// Returns whether the configuration is for this machine, so that the files that it names can be checked.
    pub(crate) fn checks_files(&self) -> bool {
        self.files != FileChecks::Remote
    }

    /// Returns the files, secrets and servers of all keys that were read so far.
    pub(crate) fn references(&self) -> &[Reference] {
        &self.references
    }

    /// Reads the section `S`. Missing keys, or a missing section, get their defaults.
    pub fn section<S: Section>(&mut self) -> S {
        let table = self.table(S::NAME);
        let mut fields = TableReader { reader: self, section: S::NAME, index: None, table, known: Vec::new() };
        let section = S::read(&mut fields);
        fields.finish();
        section
    }

    fn table(&mut self, name: &'static str) -> Option<&'d DeTable<'d>> {
        self.sections.push(name);
        let value = find(self.root, name)?;
        let location = self.document.location(value.span().start);
        let text = match value.get_ref() {
            DeValue::Table(table) => {
                self.headers.insert((name, None), location);
                return Some(table);
            }
            DeValue::Array(_) => format!("is not an array of tables; write [{name}] with single brackets"),
            _ => format!("is a section; write [{name}] and its keys below"),
        };
        self.problem_at(location, name.to_owned(), text);
        None
    }

    /// Reads each table of the array `S`.
    pub fn tables<S: Section>(&mut self) -> Vec<S> {
        self.tables_with(S::NAME, |fields| Some(S::read(fields)))
    }

    /// Reads each table of the array `name` with `read`. If that returns `None`, the table is left out, and its
    /// remaining keys are not reported.
    pub fn tables_with<T>(
        &mut self,
        name: &'static str,
        mut read: impl FnMut(&mut TableReader<'_, 'd>) -> Option<T>,
    ) -> Vec<T> {
        let mut tables = Vec::new();
        for (index, table) in self.array(name).unwrap_or_default() {
            let mut fields =
                TableReader { reader: self, section: name, index: Some(index), table: Some(table), known: Vec::new() };
            if let Some(parsed) = read(&mut fields) {
                fields.finish();
                tables.push(parsed);
            }
        }
        tables
    }

    /// Returns the tables of the array `name`, each with its index.
    fn array(&mut self, name: &'static str) -> Option<Vec<(usize, &'d DeTable<'d>)>> {
        self.sections.push(name);
        let value = find(self.root, name)?;
        let DeValue::Array(array) = value.get_ref() else {
            let text = format!("is an array of tables; write [[{name}]] with double brackets");
            self.problem_at(self.document.location(value.span().start), name.to_owned(), text);
            return None;
        };
        let is_small = matches!(name, "alert" | "mapping" | "modbus" | "notify" | "series");
        let max = if is_small { SMALL_TABLES_MAX } else { TABLES_MAX };
        let mut tables = Vec::new();
        for (index, item) in array.iter().enumerate() {
            let location = self.document.location(item.span().start);
            if index == max {
                let text = format!("occurs {} times; write at most {max}", array.len());
                self.problem_at(location, name.to_owned(), text);
                break;
            }
            let DeValue::Table(table) = item.get_ref() else {
                let text = format!("contains a value that is not a table; write [[{name}]] and its keys below");
                self.problem_at(location, name.to_owned(), text);
                continue;
            };
            self.headers.insert((name, Some(index)), location);
            tables.push((index, table));
        }
        Some(tables)
    }

    pub fn error(&mut self, path: KeyPath, text: impl Into<String>) {
        let location = self.location_of(path);
        self.problem_at(location, path.to_string(), text.into());
    }

    /// Records that the file named by the configuration key `path` cannot be used. The error counts as transient,
    /// because the file may appear later.
    pub(crate) fn unusable(&mut self, path: KeyPath, text: impl Into<String>) {
        self.error(path, text);
        self.unusable_files += 1;
    }

    pub fn warn(&mut self, path: KeyPath, text: impl Into<String>) {
        let location = self.location_of(path);
        self.warnings.push(Warning(Diagnostic { location, key: path.to_string(), text: text.into() }));
    }

    /// Reports a key that its own table makes useless. A pushed one is an error, and a local one prevents no start.
    pub(crate) fn report_no_effect(&mut self, path: KeyPath, text: &str) {
        if self.document.pushed_name().is_some_and(|name| self.location_of(path).is_in(name)) {
            self.error(path, text);
        } else {
            self.warn(path, text);
        }
    }

    /// Replaces the message for the unknown `key`, if the file has it. This is for a key that only other files
    /// may have.
    pub(crate) fn explain_unknown_key(&mut self, key: &str, text: &str) {
        for problem in self.problems.iter_mut().filter(|problem| problem.key == key) {
            text.clone_into(&mut problem.text);
        }
    }

    /// Returns whether `path` was set explicitly, in the file or in the environment.
    pub fn is_set(&self, path: KeyPath) -> bool {
        self.locations.contains_key(&path)
    }

    pub(crate) fn has_section<S: Section>(&self) -> bool {
        find(self.root, S::NAME).is_some()
    }

    /// Returns whether the key `path` already has an error. An invalid key falls back to its default, so checks that
    /// compare several keys should skip it.
    pub fn has_error(&self, path: KeyPath) -> bool {
        let name = path.to_string();
        self.problems.iter().any(|problem| problem.key == name)
    }

    /// Returns whether any key of the section `S` has an error.
    pub fn has_error_in<S: Section>(&self) -> bool {
        let in_section = |key: &str| key.split('.').next() == Some(S::NAME);
        self.problems.iter().any(|problem| in_section(&problem.key))
    }

    /// Reports unknown sections and variables, then returns `config` with the warnings, or all errors if there are any.
    pub fn finish<C>(mut self, config: C, other: &OtherMode) -> Result<(C, Vec<Warning>), ConfigErrors> {
        self.report_unknown_sections(other);
        self.report_unknown_variables(other);
        if !self.problems.is_empty() {
            let is_only_about_files = self.unusable_files == self.problems.len();
            let errors = ConfigErrors::new(self.problems);
            return Err(if is_only_about_files { errors.transient() } else { errors });
        }
        self.warnings.sort();
        Ok((config, self.warnings))
    }

    /// Returns the place of the key, or else of its table, or else the file as a whole.
    fn location_of(&self, path: KeyPath) -> SourceLocation {
        self.locations
            .get(&path)
            .or_else(|| self.headers.get(&(path.section, path.index)))
            .cloned()
            .unwrap_or_else(|| self.document.file_location())
    }

    fn problem_at(&mut self, location: SourceLocation, key: String, text: String) {
        self.problems.push(Diagnostic { location, key, text });
    }

    fn report_unknown_sections(&mut self, other: &OtherMode) {
        let unknown = self.root.iter().filter(|(key, _)| !self.sections.contains(&key.get_ref().as_ref()));
        for (key, value) in unknown.take(UNKNOWN_MAX) {
            let name: &str = key.get_ref();
            let is_table = matches!(value.get_ref(), DeValue::Table(_) | DeValue::Array(_));
            let text = if other.sections.contains(&name) {
                format!("belongs in {}; remove it from this file", other.file)
            } else if !is_table {
                format!("is outside of any section; put it below one of [{}]", self.sections.join("], ["))
            } else if let Some(near) = closest(name, self.sections.iter().copied()) {
                format!("there is no such section; did you mean [{near}]?")
            } else {
                format!("there is no such section; there are [{}]", self.sections.join("], ["))
            };
            self.problems.push(Diagnostic {
                location: self.document.location(key.span().start),
                key: bare(name),
                text,
            });
        }
    }

    fn report_unknown_variables(&mut self, other: &OtherMode) {
        for name in self.env.names() {
            if self.variables.iter().chain(&other.variables).any(|known| known == name) {
                continue;
            }
            let section = name.trim_start_matches(PREFIX).split('_').next().unwrap_or_default();
            let text = if ["LANE", "SINK", "CLUSTER"].contains(&section) {
                format!("has no effect: [[{}]] can only be set in the file", section.to_lowercase())
            } else if let Some(near) = closest(name, self.variables.iter().map(String::as_str)) {
                format!("has no effect: there is no such key; did you mean {near}?")
            } else {
                "has no effect: there is no such key; see config/*.toml for how variables are named".to_owned()
            };
            let location = SourceLocation::Variable(name.to_owned());
            self.warnings.push(Warning(Diagnostic { location, key: String::new(), text }));
        }
    }
}

/// Reads the keys of one TOML table and reports any that are left over.
pub struct TableReader<'r, 'd> {
    reader: &'r mut ConfigReader<'d>,
    section: &'static str,
    /// The table's position, if it is in an array of tables.
    index: Option<usize>,
    /// `None` if the file does not have the section. Variables and joining can still set its keys.
    table: Option<&'d DeTable<'d>>,
    /// The keys that were asked for. All others are unknown.
    known: Vec<&'static str>,
}

impl<'d> TableReader<'_, 'd> {
    /// Returns the value of `key` from the environment, or else from the table, or else from joining. Returns `None` if
    /// it is unset or invalid.
    pub fn take<K: ValueType>(&mut self, key: &'static str, spec: &Spec<K>) -> Option<K::Value> {
        if spec.required && !self.has(key) {
            self.report_missing(key, spec.example, spec.kind.expected());
        }
        let mut parser = TypedParser { kind: &spec.kind, value: None };
        if self.parse_key(key, &mut parser) { parser.value } else { None }
    }

    /// Gives `parser` the values of `key`, the one that counts last. Returns whether there is such a value.
    fn parse_key(&mut self, key: &'static str, parser: &mut dyn Parser) -> bool {
        self.known.push(key);
        // Parse both, so that an error in the file is reported even if a variable overrides the key.
        let is_in_file = self.parse_table_value(key, parser);
        let is_in_env = self.parse_variable(key, parser);
        let is_set = (is_in_file || is_in_env) && !self.reader.fallbacks.replaced.contains(&self.path(key));
        if !is_set && !self.parse_fallback(key, parser) {
            return false;
        }
        let is_pushed = is_set && !is_in_env && self.is_pushed(key);
        self.record_references(key, parser.resources(), is_pushed);
        true
    }

    /// Returns whether joining gave a valid value. An invalid one is only a warning, because nobody could correct it in
    /// a file.
    fn parse_fallback(&mut self, key: &'static str, parser: &mut dyn Parser) -> bool {
        let path = self.path(key);
        let Some(text) = self.reader.fallbacks.values.get(&path) else { return false };
        if let Err(error) = parser.parse_text(text) {
            let problem =
                Diagnostic { location: SourceLocation::Default, key: path.to_string(), text: error.to_string() };
            self.reader.warnings.push(Warning(problem));
            return false;
        }
        true
    }

    /// Returns whether the table has `key` from the pushed document.
    fn is_pushed(&self, key: &str) -> bool {
        let value = self.table.and_then(|table| find(table, key));
        value.is_some_and(|value| self.reader.document.is_pushed(value.span().start))
    }

    fn record_references(&mut self, key: &'static str, resources: Vec<Resource>, is_pushed: bool) {
        let key = self.path(key);
        self.reader.references.extend(resources.into_iter().map(|resource| Reference { key, resource, is_pushed }));
    }

    pub fn has(&self, key: &str) -> bool {
        self.table.is_some_and(|table| find(table, key).is_some())
    }

    fn path(&self, key: &'static str) -> KeyPath {
        KeyPath { section: self.section, index: self.index, key }
    }

    /// Returns whether the table has a valid value for `key`.
    fn parse_table_value(&mut self, key: &'static str, parser: &mut dyn Parser) -> bool {
        let Some(value) = self.locate(key) else { return false };
        // A string that starts with `$CONFIG_DIR` is parsed with that directory filled in.
        let expanded = value.get_ref().as_str().and_then(|text| self.reader.document.expand_config_dir(text));
        let expanded = expanded.map(|text| DeValue::String(text.into()));
        if let Err(errors) = parser.parse_toml(expanded.as_ref().unwrap_or(value.get_ref())) {
            self.report_value_errors(key, value, errors);
            return false;
        }
        true
    }

    /// Returns the value of `key` in the table, and records its place.
    fn locate(&mut self, key: &'static str) -> Option<&'d Spanned<DeValue<'d>>> {
        let value = find(self.table?, key)?;
        let location = self.reader.document.location(value.span().start);
        self.reader.locations.insert(self.path(key), location);
        Some(value)
    }

    fn report_missing(&mut self, key: &'static str, example: Option<&str>, expected: String) {
        let suggestion = example.map_or(expected, |example| format!("{key} = {example}"));
        self.reader.error(self.path(key), format!("is missing; write {suggestion}"));
    }

    fn report_value_errors(&mut self, key: &'static str, value: &Spanned<DeValue<'_>>, errors: Vec<ValueError>) {
        let path = self.path(key);
        for error in errors {
            let start = error.span.as_ref().map_or(value.span().start, |span| span.start);
            let location = self.reader.document.location(start);
            self.reader.problem_at(location, path.to_string(), error.to_string());
        }
    }

    /// Returns whether the environment has a valid value for `key`.
    fn parse_variable(&mut self, key: &'static str, parser: &mut dyn Parser) -> bool {
        let Some(name) = self.variable_of(key) else { return false };
        let Some(text) = self.reader.env.get(&name) else { return false };
        let path = self.path(key);
        let location = SourceLocation::Variable(name);
        if let Err(error) = text.and_then(|text| parser.parse_text(text)) {
            self.reader.problem_at(location, path.to_string(), error.to_string());
            return false;
        }
        self.reader.locations.insert(path, location);
        true
    }

    /// Returns the name of the variable for `key`, and records it as known. Keys in arrays of tables have none.
    fn variable_of(&mut self, key: &'static str) -> Option<String> {
        if self.index.is_some() {
            return None;
        }
        let name = self.reader.env.effective_name(variable(self.section, key));
        self.reader.variables.push(name.clone());
        Some(name)
    }

    /// Reports the keys of the table that were not read as unknown.
    fn finish(self) {
        let Some(table) = self.table else { return };
        let unknown = table.keys().filter(|key| !self.known.contains(&key.get_ref().as_ref()));
        for key in unknown.take(UNKNOWN_MAX) {
            let name: &str = key.get_ref();
            let location = self.reader.document.location(key.span().start);
            let text = match closest(name, self.known.iter().copied()) {
                Some(near) => format!("there is no such key; did you mean {near:?}?"),
                None => format!("there is no such key; [{}] has {}", self.section, self.known.join(", ")),
            };
            self.reader.problem_at(location, format!("{}.{}", self.section, bare(name)), text);
        }
    }
}

/// A parser that keeps the last valid value. It hides the value's type, so that [`TableReader`] is compiled only once.
trait Parser {
    fn parse_toml(&mut self, value: &DeValue<'_>) -> Result<(), Vec<ValueError>>;
    fn parse_text(&mut self, text: &str) -> Result<(), ValueError>;
    fn resources(&self) -> Vec<Resource>;
}

struct TypedParser<'k, K: ValueType> {
    kind: &'k K,
    value: Option<K::Value>,
}

impl<K: ValueType> Parser for TypedParser<'_, K> {
    fn parse_toml(&mut self, value: &DeValue<'_>) -> Result<(), Vec<ValueError>> {
        self.value = Some(self.kind.parse_toml(value)?);
        Ok(())
    }

    fn parse_text(&mut self, text: &str) -> Result<(), ValueError> {
        self.value = Some(self.kind.parse_text(text)?);
        Ok(())
    }

    fn resources(&self) -> Vec<Resource> {
        match &self.value {
            Some(value) => self.kind.resources(value),
            None => Vec::new(),
        }
    }
}

/// Formats a user-supplied key name for a message. Long names and names with special characters are truncated and
/// quoted.
pub(crate) fn bare(name: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    let start = tidegate_common::sys::text::truncate(name, 40);
    if start.len() < name.len() {
        return echo(&format!("{start}…"));
    }
    if !name.is_empty() && name.chars().all(plain) { name.to_owned() } else { echo(name) }
}

fn find<'d>(table: &'d DeTable<'d>, name: &str) -> Option<&'d Spanned<DeValue<'d>>> {
    table.iter().find(|(key, _)| key.get_ref() == name).map(|(_, value)| value)
}
