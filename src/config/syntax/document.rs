//! Reads a configuration file, parses it into a TOML table with source positions, and reports syntax errors.

use std::io;
use std::ops::Range;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::problem::{ConfigErrors, Diagnostic, SourceLocation};
use super::units::format_size;
use tidegate_common::sys::files;

/// Maximum size of a configuration file. Real files have a few KiB; the limit protects against a wrong path.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// At the start of a path, this stands for the directory of the configuration file.
pub const CONFIG_DIR: &str = "$CONFIG_DIR";

/// Maximum number of syntax errors reported, because later ones usually follow from the first.
const SYNTAX_ERRORS_MAX: usize = 5;

/// Maximum length of a source line that is quoted in an error message.
const EXCERPT_MAX: usize = 120;

/// Length above which a word in the file is treated as a possible secret. Error messages do not quote lines with such
/// words.
const WORD_MAX: usize = 40;

/// The text of a local configuration file and, optionally, of a pushed document that overlays it.
#[derive(Clone, Debug)]
pub struct Document {
    /// The local file.
    base: Source,
    /// The configuration pushed from the cloud, if any.
    ///
    /// Its byte offsets continue after the end of the local file, so an offset identifies the source.
    pushed: Option<Source>,
}

/// TOML text and the file name used for it in error messages.
#[derive(Clone, Debug)]
struct Source {
    /// The file name, or `None` if there is no configuration file and only the defaults apply.
    name: Option<String>,
    text: String,
}

impl Document {
    pub fn new(name: &str, text: String) -> Self {
        Self { base: Source { name: Some(name.to_owned()), text }, pushed: None }
    }

    pub(crate) fn with_overlay(self, name: &str, text: String) -> Self {
        Self { pushed: Some(Source { name: Some(name.to_owned()), text }), ..self }
    }

    /// Reads the file at `path`. Without a path, returns an empty document in which every key has its default.
    pub fn load(path: Option<&Path>) -> Result<Self, ConfigErrors> {
        match path {
            Some(path) => Self::open(path),
            None => Ok(Self { base: Source { name: None, text: String::new() }, pushed: None }),
        }
    }

    /// Reads a file and checks that it is UTF-8, not empty and at most `FILE_BYTES_MAX` long.
    fn open(path: &Path) -> Result<Self, ConfigErrors> {
        let name = path.display().to_string();
        let error = |text: String| ConfigErrors::in_file(&name, "", text);
        let bytes = files::read_prefix(path, FILE_BYTES_MAX + 1).map_err(|e| error(unreadable(&e)).transient())?;
        if bytes.len() as u64 > FILE_BYTES_MAX {
            let limit = format_size(FILE_BYTES_MAX);
            return Err(error(format!("has more than {limit}; a configuration file is a few KiB of TOML")));
        }
        // Do not fall back to the defaults silently: they admit every local program and deliver no events. /dev/null
        // selects them on purpose.
        if bytes.is_empty() && path.is_file() {
            let text = "is empty, possibly after a power cut; restore the file, or add a comment to it if you want the \
                        defaults";
            return Err(error(text.to_owned()));
        }
        match String::from_utf8(bytes) {
            Ok(text) => Ok(Self::new(&name, text)),
            Err(e) => {
                let valid = &e.as_bytes()[..e.utf8_error().valid_up_to()];
                let line = 1 + valid.iter().filter(|byte| **byte == b'\n').count();
                Err(error(format!("line {line} is not UTF-8; save the file as UTF-8 text")))
            }
        }
    }

    /// Replaces [`CONFIG_DIR`] at the start of `path`. Returns `None` if it is not there.
    pub(crate) fn expand_config_dir(&self, path: &str) -> Option<String> {
        let rest = path.strip_prefix(CONFIG_DIR).filter(|rest| rest.is_empty() || rest.starts_with('/'))?;
        let dir = self.base.name.as_deref()?.rsplit_once('/').map_or(".", |(dir, _)| dir);
        // The directory of a file such as `/edge.toml` has lost its only slash above.
        if dir.is_empty() && rest.is_empty() {
            return Some("/".to_owned());
        }
        Some(format!("{dir}{rest}"))
    }

    /// Converts a byte offset into a file name, line and column.
    pub(crate) fn location(&self, offset: usize) -> SourceLocation {
        match &self.pushed {
            Some(pushed) if self.is_pushed(offset) => pushed.location(offset - self.pushed_start()),
            _ => self.base.location(offset),
        }
    }

    pub(crate) fn pushed_name(&self) -> Option<&str> {
        self.pushed.as_ref()?.name.as_deref()
    }

    /// Returns whether a byte offset is in the pushed document.
    pub(crate) fn is_pushed(&self, offset: usize) -> bool {
        offset >= self.pushed_start()
    }

    /// Returns the error location for a problem that concerns the whole configuration file rather than one line.
    pub(crate) fn file_location(&self) -> SourceLocation {
        self.base.name.clone().map_or(SourceLocation::Default, SourceLocation::File)
    }

    /// Parses the configuration file as TOML, without any overlay pushed from the cloud.
    pub fn parse(&self) -> Result<DeTable<'_>, Vec<Diagnostic>> {
        self.base.parse()
    }

    pub(crate) fn parse_pushed(&self) -> Result<Option<DeTable<'_>>, Vec<Diagnostic>> {
        let Some(pushed) = &self.pushed else { return Ok(None) };
        pushed.parse().map(|table| Some(shift_table(table, self.pushed_start())))
    }

    /// Returns the byte offset at which the pushed configuration begins, as if it were appended to the local file.
    ///
    /// There is a gap of one byte, so that an error at the very end of the local file is attributed to that file.
    fn pushed_start(&self) -> usize {
        self.base.text.len() + 1
    }
}

/// Moves the positions of all keys and values in `table` by `offset` bytes.
fn shift_table(table: DeTable<'_>, offset: usize) -> DeTable<'_> {
    let mut shifted = DeTable::new();
    for (key, value) in table {
        let key = Spanned::new(shift_span(key.span(), offset), key.into_inner());
        shifted.insert(key, shift_value(value, offset));
    }
    shifted
}

fn shift_value(value: Spanned<DeValue<'_>>, offset: usize) -> Spanned<DeValue<'_>> {
    let span = shift_span(value.span(), offset);
    let value = match value.into_inner() {
        DeValue::Array(array) => DeValue::Array(array.into_iter().map(|item| shift_value(item, offset)).collect()),
        DeValue::Table(table) => DeValue::Table(shift_table(table, offset)),
        plain => plain,
    };
    Spanned::new(span, value)
}

fn shift_span(span: Range<usize>, offset: usize) -> Range<usize> {
    span.start + offset..span.end + offset
}

impl Source {
    fn location(&self, offset: usize) -> SourceLocation {
        let before = self.text.get(..offset.min(self.text.len())).unwrap_or_default();
        let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
        match &self.name {
            Some(file) => SourceLocation::At {
                file: file.clone(),
                line: 1 + before.matches('\n').count(),
                column: 1 + before[line_start..].chars().count(),
            },
            None => SourceLocation::Default,
        }
    }

    fn parse(&self) -> Result<DeTable<'_>, Vec<Diagnostic>> {
        let (table, errors) = DeTable::parse_recoverable(&self.text);
        if errors.is_empty() {
            return Ok(table.into_inner());
        }
        Err(errors.iter().take(SYNTAX_ERRORS_MAX).map(|error| self.syntax_problem(error)).collect())
    }

    fn syntax_problem(&self, error: &toml::de::Error) -> Diagnostic {
        let span = error.span().unwrap_or_default();
        let text = format!("is not valid TOML: {}\n{}", reason(error.message(), &span), self.excerpt(&span));
        Diagnostic { location: self.location(span.start), key: String::new(), text }
    }

    /// Formats the source line at `span` with carets under the error, unless it may contain a secret.
    fn excerpt(&self, span: &Range<usize>) -> String {
        let start = span.start.min(self.text.len());
        let before = self.text.get(..start).unwrap_or_default();
        let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
        let line = self.text[line_start..].lines().next().unwrap_or_default();
        let number = (1 + before.matches('\n').count()).to_string();
        let gutter = " ".repeat(number.len());
        if may_hold_a_secret(line) || line.chars().count() > EXCERPT_MAX {
            return format!("{gutter} |\n{number} | (not shown)\n{gutter} |");
        }
        let column = before[line_start..].chars().count();
        let marked = self.text.get(start..span.end).unwrap_or_default().lines().next().unwrap_or_default();
        let carets = "^".repeat(marked.chars().count().clamp(1, EXCERPT_MAX));
        format!("{gutter} |\n{number} | {line}\n{gutter} | {}{carets}", " ".repeat(column))
    }
}

/// Returns the parser's error message, reworded where it is misleading or lacks a remedy (as of toml 1.2.1).
fn reason<'m>(message: &'m str, span: &Range<usize>) -> &'m str {
    match message {
        "duplicate key" => "the same key is written twice; keep one of them",
        "string values must be quoted, expected literal string" if span.is_empty() => "the value after = is missing",
        "string values must be quoted, expected literal string" => "strings must be quoted",
        other => other.trim_end_matches(", expected nothing"),
    }
}

/// Returns whether `line` might contain a secret. Such lines are not quoted in errors, which end up in terminals and
/// logs.
fn may_hold_a_secret(line: &str) -> bool {
    // The key `token_file` holds only a path.
    let lower = line.to_ascii_lowercase().replace("token_file", "");
    let names_a_secret = ["token", "secret", "password"].iter().any(|word| lower.contains(word));
    let is_word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | '+' | '=');
    names_a_secret || line.split(|c| !is_word(c)).any(|word| word.len() > WORD_MAX)
}

/// Formats the error and remedy for a file that cannot be read.
fn unreadable(error: &io::Error) -> String {
    let remedy = match error.kind() {
        io::ErrorKind::PermissionDenied => "run this with sudo, or let this user read it",
        _ => "give the path of a readable TOML file",
    };
    format!("cannot be read: {error}; {remedy}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_config_file_has_different_remedy_than_missing_file() {
        let said = |kind: io::ErrorKind| unreadable(&kind.into());
        assert!(said(io::ErrorKind::PermissionDenied).ends_with("; run this with sudo, or let this user read it"));
        assert!(said(io::ErrorKind::NotFound).ends_with("; give the path of a readable TOML file"));
    }

    fn errors(text: &str) -> Vec<String> {
        let document = Document::new("edge.toml", text.to_owned());
        document.parse().unwrap_err().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn config_syntax_error_shows_its_line_with_a_caret() {
        let got = errors("[http]\nlisten =\nmax_batch = 1\nmax_batch = 2\nbody_timeout = 30s\n");
        assert_eq!(
            got,
            [
                "edge.toml:2:9: is not valid TOML: the value after = is missing\n  |\n2 | listen =\n  |         ^",
                "edge.toml:4:1: is not valid TOML: the same key is written twice; keep one of them\n  |\n4 | max_batch \
                 = 2\n  | ^^^^^^^^^",
                "edge.toml:5:16: is not valid TOML: strings must be quoted\n  |\n\
                 5 | body_timeout = 30s\n  |                ^^^",
            ]
        );
    }

    #[test]
    fn config_error_does_not_quote_line_containing_token() {
        for line in ["token = \"s3cret", "x = \"eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJlZGdlIn0.s3cret"] {
            let got = errors(&format!("[uplink]\n{line}\n")).join("\n");
            assert!(got.contains("edge.toml:2:"), "{got}");
            assert!(!got.contains("s3cret"), "{got}");
        }
    }

    #[test]
    fn config_error_columns_count_characters_not_bytes() {
        let document = Document::new("f", "a = 1\nä = ü2".to_owned());
        let at = |line, column| SourceLocation::At { file: "f".into(), line, column };
        assert_eq!(document.location(0), at(1, 1));
        assert_eq!(document.location("a = 1\nä = ".len()), at(2, 5));
        assert_eq!(document.location(999), at(2, 7));
    }

    #[test]
    fn missing_empty_binary_or_huge_config_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("edge.toml");
        let refused = || Document::open(&path).unwrap_err().problems()[0].text.clone();
        assert!(refused().starts_with("cannot be read: No such file"), "{}", refused());
        std::fs::write(&path, "").unwrap();
        assert!(refused().starts_with("is empty, possibly after a power cut"), "{}", refused());
        std::fs::write(&path, b"a = 1\nb = \"\xff\"").unwrap();
        assert_eq!(refused(), "line 2 is not UTF-8; save the file as UTF-8 text");
        std::fs::write(&path, vec![b' '; (1 << 20) + 1]).unwrap();
        assert_eq!(refused(), "has more than 1MiB; a configuration file is a few KiB of TOML");
    }
}
