//! Reads configuration sections from a TOML document and the environment, collecting all errors and warnings.

use std::collections::BTreeMap;
use std::fmt;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::document::Document;
use super::env::Env;
use super::joined::Joined;
use super::problem::{ConfigErrors, Problem, SourceLocation, Warning};
use super::suggest::closest;
use super::table::{Section, Spec, variable};
use super::value_types::{Resource, ValueError, ValueType, echo};

/// Maximum number of tables in an array such as `[[lane]]` or `[[sink]]`, because each one needs memory and
/// connections.
const TABLES_MAX: usize = 32;
/// The same for `[[alert]]` and `[[modbus]]`, whose tables cost little.
const SMALL_TABLES_MAX: usize = 1000;

/// Maximum number of unknown keys reported per table, which bounds the work for a wrong file.
const UNKNOWN_MAX: usize = 1000;

/// The start of a warning about a document that is checked without the gateway's local configuration.
pub(super) const UNLESS_RESOLVED: &str = "unless the gateway's local configuration resolves it";

/// Identifies a configuration key. For an array of tables it includes the table's index, which is not displayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyPath {
    pub(super) section: &'static str,
    pub(super) index: Option<usize>,
    pub(super) key: &'static str,
}

impl KeyPath {
    pub(super) fn of<S: Section>(key: &'static str) -> Self {
        Self { section: S::NAME, index: None, key }
    }

    pub(super) fn in_table<S: Section>(index: usize, key: &'static str) -> Self {
        Self { section: S::NAME, index: Some(index), key }
    }

    /// Returns whether both keys are in the same table.
    pub(super) fn is_beside(self, other: Self) -> bool {
        (self.section, self.index) == (other.section, other.index)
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
pub(super) struct OtherMode {
    /// The other mode's file name, `cloud.toml` or `edge.toml`.
    pub(super) file: &'static str,
    pub(super) sections: &'static [&'static str],
    pub(super) variables: Vec<String>,
}

/// A resource and the key that refers to it.
#[derive(Clone, Debug)]
pub(super) struct Reference {
    pub(super) key: KeyPath,
    pub(super) resource: Resource,
    /// Whether the value comes from the document, and no environment variable overrides it.
    pub(super) is_pushed: bool,
}

/// Whether the files that a configuration names are on this machine and can be checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileChecks {
    /// The configuration is for this machine, so the files that it names must exist.
    Local,
    /// The configuration is for another machine, so its file paths and local settings cannot be checked.
    Remote,
}

/// Reads one configuration and accumulates its errors and warnings.
#[derive(Debug)]
pub(super) struct ConfigReader<'d> {
    document: &'d Document,
    root: &'d DeTable<'d>,
    env: &'d Env,
    files: FileChecks,
    problems: Vec<Problem>,
    /// Number of `problems` caused by a referenced file that cannot be used right now, such as a missing CA file.
    unusable_files: usize,
    warnings: Vec<Warning>,
    locations: BTreeMap<KeyPath, SourceLocation>,
    headers: BTreeMap<(&'static str, Option<usize>), SourceLocation>,
    sections: Vec<&'static str>,
    variables: Vec<String>,
    references: Vec<Reference>,
}

impl<'d> ConfigReader<'d> {
    pub(super) fn new(document: &'d Document, root: &'d DeTable<'d>, env: &'d Env) -> Self {
        Self {
            document,
            root,
            env,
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

    pub(super) fn files(self, files: FileChecks) -> Self {
        Self { files, ..self }
    }

    /// Replaces the reader's errors and warnings with those from an earlier validation step. Later problems are added
    /// to them, so that all are reported together.
    pub(super) fn with_problems(self, problems: Vec<Problem>, warnings: Vec<Warning>) -> Self {
        Self { problems, warnings, ..self }
    }

    pub(super) fn joined(&self) -> Option<&'d Joined> {
        self.document.joined.as_ref().map(|(joined, _)| joined)
    }

    pub(super) fn problem_count(&self) -> usize {
        self.problems.len()
    }

    /// Turns the errors that match `is_resolvable` into warnings, starting at index `first`.
    ///
    /// This is needed to check a pushed configuration without the gateway's local file, which might resolve those
    /// errors.
    pub(super) fn downgrade_to_warnings(&mut self, first: usize, is_resolvable: impl Fn(&Self, &Problem) -> bool) {
        let (softer, problems) =
            self.problems.split_off(first).into_iter().partition(|problem| is_resolvable(self, problem));
        self.problems.extend::<Vec<_>>(problems);
        let soften = |problem: Problem| {
            let text = format!("{UNLESS_RESOLVED}: {}", problem.text);
            Warning(Problem { text, ..problem })
        };
        self.warnings.extend(Vec::into_iter(softer).map(soften));
    }

    /// Returns whether the files that the configuration names are on this machine.
    pub(super) fn checks_files(&self) -> bool {
        self.files != FileChecks::Remote
    }

    /// Returns the files, secrets and servers of all keys that were read so far.
    pub(super) fn references(&self) -> &[Reference] {
        &self.references
    }

    /// Reads the section `S`. Missing keys, or a missing section, get their defaults.
    pub(super) fn section<S: Section>(&mut self) -> S {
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

    /// Reads each table of the array `name` with `read`. Returns `None` if the document has no such array.
    pub(super) fn tables<T>(
        &mut self,
        name: &'static str,
        mut read: impl FnMut(&mut TableReader<'_, 'd>) -> Option<T>,
    ) -> Option<Vec<T>> {
        let mut tables = Vec::new();
        for (index, table) in self.array(name)? {
            let mut fields =
                TableReader { reader: self, section: name, index: Some(index), table: Some(table), known: Vec::new() };
            let read = read(&mut fields);
            if read.is_some() {
                fields.finish();
            }
            tables.extend(read);
        }
        Some(tables)
    }

    fn array(&mut self, name: &'static str) -> Option<Vec<(usize, &'d DeTable<'d>)>> {
        self.sections.push(name);
        let value = find(self.root, name)?;
        let DeValue::Array(array) = value.get_ref() else {
            let text = format!("is an array of tables; write [[{name}]] with double brackets");
            self.problem_at(self.document.location(value.span().start), name.to_owned(), text);
            return None;
        };
        let (mut tables, max) =
            (Vec::new(), if matches!(name, "alert" | "modbus") { SMALL_TABLES_MAX } else { TABLES_MAX });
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

    pub(super) fn error(&mut self, path: KeyPath, text: impl Into<String>) {
        let location = self.location_of(path);
        self.problem_at(location, path.to_string(), text.into());
    }

    /// Records that the file named by the configuration key `path` cannot be used. The error counts as transient,
    /// because the file may appear later.
    pub(super) fn unusable(&mut self, path: KeyPath, text: impl Into<String>) {
        self.error(path, text);
        self.unusable_files += 1;
    }

    pub(super) fn warn(&mut self, path: KeyPath, text: impl Into<String>) {
        let location = self.location_of(path);
        self.warnings.push(Warning(Problem { location, key: path.to_string(), text: text.into() }));
    }

    /// Returns whether `path` was set explicitly, in the file or in the environment.
    pub(super) fn is_set(&self, path: KeyPath) -> bool {
        self.locations.contains_key(&path)
    }

    pub(super) fn has_section<S: Section>(&self) -> bool {
        find(self.root, S::NAME).is_some()
    }

    /// Returns whether the key `path` already has an error. An invalid key falls back to its default, so checks that
    /// compare several keys should skip it.
    pub(super) fn has_error(&self, path: KeyPath) -> bool {
        let name = path.to_string();
        self.problems.iter().any(|problem| problem.key == name)
    }

    /// Returns whether any key of the section `S` has an error.
    pub(super) fn has_error_in<S: Section>(&self) -> bool {
        let in_section = |key: &str| key.split('.').next() == Some(S::NAME);
        self.problems.iter().any(|problem| in_section(&problem.key))
    }

    /// Reports unknown sections and variables, then returns `config` with the warnings, or all errors if there are any.
    pub(super) fn finish<C>(mut self, config: C, other: &OtherMode) -> Result<(C, Vec<Warning>), ConfigErrors> {
        self.unknown_sections(other);
        self.unknown_variables(other);
        if !self.problems.is_empty() {
            let only_files = self.unusable_files == self.problems.len();
            return Err(if only_files {
                ConfigErrors::transient(self.problems)
            } else {
                ConfigErrors::new(self.problems)
            });
        }
        self.warnings.sort();
        Ok((config, self.warnings))
    }

    fn location_of(&self, path: KeyPath) -> SourceLocation {
        self.locations
            .get(&path)
            .or_else(|| self.headers.get(&(path.section, path.index)))
            .cloned()
            .unwrap_or_else(|| self.document.file_location())
    }

    fn problem_at(&mut self, location: SourceLocation, key: String, text: String) {
        self.problems.push(Problem { location, key, text });
    }

    fn unknown_sections(&mut self, other: &OtherMode) {
        let unknown = self.root.iter().filter(|(key, _)| !self.sections.contains(&key.get_ref().as_ref()));
        for (key, value) in unknown.take(UNKNOWN_MAX) {
            let name: &str = key.get_ref();
            let is_table = matches!(value.get_ref(), DeValue::Table(_) | DeValue::Array(_));
            let near = closest(name, self.sections.iter().copied());
            let text = match near {
                _ if other.sections.contains(&name) => format!("belongs in {}; remove it from this file", other.file),
                Some(near) if is_table => format!("there is no such section; did you mean [{near}]?"),
                _ if is_table => format!("there is no such section; there are [{}]", self.sections.join("], [")),
                _ => format!("is outside of any section; put it below one of [{}]", self.sections.join("], [")),
            };
            self.problems.push(Problem { location: self.document.location(key.span().start), key: bare(name), text });
        }
    }

    fn unknown_variables(&mut self, other: &OtherMode) {
        for name in self.env.names() {
            if self.variables.iter().chain(&other.variables).any(|known| known == name) {
                continue;
            }
            let arrays = ["LANE", "SINK", "CLUSTER"];
            let section = name.trim_start_matches(super::env::PREFIX).split('_').next().unwrap_or_default();
            let text = match closest(name, self.variables.iter().map(String::as_str)) {
                _ if arrays.contains(&section) => {
                    format!("has no effect: [[{}]] can only be set in the file", section.to_lowercase())
                }
                Some(near) => format!("has no effect: there is no such key; did you mean {near}?"),
                None => "has no effect: there is no such key; see config/*.toml for how variables are named".to_owned(),
            };
            let location = SourceLocation::Variable(name.to_owned());
            self.warnings.push(Warning(Problem { location, key: String::new(), text }));
        }
    }
}

/// Reads the keys of one TOML table and reports any that are left over.
///
/// Code that does not depend on the value type is kept in non-generic methods, so that it is compiled only once.
pub(super) struct TableReader<'r, 'd> {
    reader: &'r mut ConfigReader<'d>,
    section: &'static str,
    index: Option<usize>,
    table: Option<&'d DeTable<'d>>,
    known: Vec<&'static str>,
}

impl<'d> TableReader<'_, 'd> {
    /// Returns the value of `key` from the environment, or else from the table, or else from joining. Returns `None` if
    /// it is unset or invalid.
    pub(super) fn take<K: ValueType>(&mut self, key: &'static str, spec: &Spec<K>) -> Option<K::Value> {
        self.known.push(key);
        // Parse both, so that an error in the file is reported even if a variable overrides the key.
        let of_file = self.table_value(key, spec);
        let of_env = self.env_value(key, spec);
        // The broker accepts a joined gateway's name only with the role in its own token.
        let is_replaced = self.section == "uplink"
            && matches!(key, "token" | "token_file")
            && self.reader.joined().is_some_and(|joined| joined.has_token);
        let is_overridden = of_env.is_some() || is_replaced;
        let value = of_env.or(of_file).filter(|_| !is_replaced).or_else(|| self.joined_value(key, spec))?;
        self.record_references(key, spec.kind.resources(&value), is_overridden);
        Some(value)
    }

    /// An invalid value is only a warning, because nobody could correct it in a file.
    fn joined_value<K: ValueType>(&mut self, key: &'static str, spec: &Spec<K>) -> Option<K::Value> {
        let (path, (joined, data_dir)) = (self.path(key), self.reader.document.joined.as_ref()?);
        let parsed = spec.kind.parse_text(&joined.value(data_dir, (self.section, key))?);
        let warning = |text| Warning(Problem { location: SourceLocation::Default, key: path.to_string(), text });
        parsed.map_err(|text| self.reader.warnings.push(warning(text))).ok()
    }

    fn record_references(&mut self, key: &'static str, resources: Vec<Resource>, is_overridden: bool) {
        let written = self.table.and_then(|table| find(table, key)).filter(|_| !is_overridden);
        let is_pushed = written.is_some_and(|value| self.reader.document.is_pushed(value.span().start));
        let key = self.path(key);
        self.reader.references.extend(resources.into_iter().map(|resource| Reference { key, resource, is_pushed }));
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.table.is_some_and(|table| find(table, key).is_some())
    }

    fn path(&self, key: &'static str) -> KeyPath {
        KeyPath { section: self.section, index: self.index, key }
    }

    fn table_value<K: ValueType>(&mut self, key: &'static str, spec: &Spec<K>) -> Option<K::Value> {
        let Some(value) = self.in_table(key) else {
            if spec.required {
                self.missing(key, spec.example, spec.kind.expected());
            }
            return None;
        };
        let expanded = value.get_ref().as_str().and_then(|text| self.reader.document.expand_config_dir(text));
        let expanded = expanded.map(|text| DeValue::String(text.into()));
        let parsed = spec.kind.parse_toml(expanded.as_ref().unwrap_or(value.get_ref()));
        parsed.map_err(|faults| self.report_value_errors(key, value, faults)).ok()
    }

    fn in_table(&mut self, key: &'static str) -> Option<&'d Spanned<DeValue<'d>>> {
        let value = find(self.table?, key)?;
        let (path, location) = (self.path(key), self.reader.document.location(value.span().start));
        self.reader.locations.insert(path, location);
        Some(value)
    }

    fn missing(&mut self, key: &'static str, example: Option<&str>, expected: String) {
        let (path, write) = (self.path(key), example.map_or(expected, |example| format!("{key} = {example}")));
        self.reader.error(path, format!("is missing; write {write}"));
    }

    fn report_value_errors(&mut self, key: &'static str, value: &Spanned<DeValue<'_>>, errors: Vec<ValueError>) {
        let path = self.path(key);
        for error in errors {
            let start = error.span.map_or(value.span().start, |span| span.start);
            let location = self.reader.document.location(start);
            self.reader.problem_at(location, path.to_string(), error.text);
        }
    }

    fn env_value<K: ValueType>(&mut self, key: &'static str, spec: &Spec<K>) -> Option<K::Value> {
        let (name, given) = self.in_env(key)?;
        let read = given.map_err(str::to_owned).and_then(|text| spec.kind.parse_text(text));
        self.record_env_result(key, name, read.as_ref().err());
        read.ok()
    }

    /// Returns the name and value of the variable that sets `key`.
    fn in_env(&mut self, key: &'static str) -> Option<(String, Result<&'d str, &'static str>)> {
        if self.index.is_some() {
            return None;
        }
        let env = self.reader.env;
        let name = env.own_name(variable(self.section, key));
        self.reader.variables.push(name.clone());
        env.get(&name).map(|value| (name.clone(), value))
    }

    fn record_env_result(&mut self, key: &'static str, name: String, problem: Option<&String>) {
        let (path, location) = (self.path(key), SourceLocation::Variable(name));
        match problem {
            Some(text) => self.reader.problem_at(location, path.to_string(), text.clone()),
            None => _ = self.reader.locations.insert(path, location),
        }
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

/// Formats a user-supplied key name for a message. Long names and names with special characters are truncated and
/// quoted.
pub(super) fn bare(name: &str) -> String {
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
