//! Configuration errors and warnings, each with a location, a key, a message and a remedy.

use std::fmt;

/// Maximum number of errors displayed. More than that usually means that the wrong file was given.
const SHOWN_MAX: usize = 50;

/// Where a configuration value came from, such as a line in a file or an environment variable. Errors are sorted by
/// this location.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SourceLocation {
    /// A position in a file. Line and column start at 1, and columns count characters.
    At {
        file: String,
        line: usize,
        column: usize,
    },
    /// A file as a whole.
    File(String),
    Variable(String),
    /// A built-in default value.
    Default,
}

impl SourceLocation {
    pub fn is_in(&self, file: &str) -> bool {
        matches!(self, Self::At { file: at, .. } | Self::File(at) if at == file)
    }
}

impl fmt::Display for SourceLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::At { file, line, column } => write!(f, "{file}:{line}:{column}"),
            Self::File(file) => f.write_str(file),
            Self::Variable(name) => f.write_str(name),
            Self::Default => f.write_str("defaults"),
        }
    }
}

/// One error or warning.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Diagnostic {
    pub location: SourceLocation,
    /// The affected key as `section.key`, or empty if the problem is not about one key.
    pub key: String,
    /// The description of the problem, followed by the remedy.
    pub text: String,
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.location)?;
        if !self.key.is_empty() {
            write!(f, "{}: ", self.key)?;
        }
        f.write_str(&self.text)
    }
}

/// A problem that is reported but does not prevent the configuration from being used.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Warning(pub Diagnostic);

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// All errors of a configuration in file order, displayed one per line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigErrors {
    problems: Vec<Diagnostic>,
    is_transient: bool,
}

impl ConfigErrors {
    pub fn new(mut problems: Vec<Diagnostic>) -> Self {
        problems.sort();
        problems.dedup();
        Self { problems, is_transient: false }
    }

    /// Creates a single error that has no line in `file`. `key` may be empty.
    pub(crate) fn in_file(file: &str, key: &str, text: String) -> Self {
        Self::new(vec![Diagnostic { location: SourceLocation::File(file.to_owned()), key: key.to_owned(), text }])
    }

    /// Marks the errors as ones that may go away on a retry, such as a missing or unreadable CA file.
    pub(crate) fn transient(self) -> Self {
        Self { is_transient: true, ..self }
    }

    /// Returns whether the errors may disappear without a configuration change, for example once a disk is mounted or a
    /// file is fully written.
    pub fn is_transient(&self) -> bool {
        self.is_transient
    }

    pub fn problems(&self) -> &[Diagnostic] {
        &self.problems
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn messages(&self) -> Vec<String> {
        self.problems.iter().map(ToString::to_string).collect()
    }
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, problem) in self.problems.iter().take(SHOWN_MAX).enumerate() {
            if i > 0 {
                f.write_str("\n")?;
            }
            problem.fmt(f)?;
        }
        match self.problems.len().saturating_sub(SHOWN_MAX) {
            0 => Ok(()),
            more => write!(f, "\n… and {more} more errors"),
        }
    }
}

impl std::error::Error for ConfigErrors {}
