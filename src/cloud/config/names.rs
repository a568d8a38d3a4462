//! Naming rules for the values that only `cloud.toml` has. `[pure]`

use tidegate_config::syntax::names::NameRule;

/// Naming rule for SQL tables. Names need no quoting and leave room for suffixes within PostgreSQL's limit of 63 bytes.
pub(crate) const TABLE_NAME: NameRule = NameRule {
    max_len: 48,
    allowed: |c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_',
    rule: "1 to 48 lower-case letters, digits or _",
    reserved: |name| name.starts_with(|c: char| c.is_ascii_digit()).then_some("starts with a digit"),
};

pub(crate) const REGION: NameRule = NameRule {
    max_len: 64,
    allowed: |c| c.is_ascii_alphanumeric() || c == '-',
    rule: "1 to 64 letters, digits or -",
    reserved: |_| None,
};

/// Naming rule for the access key IDs of S3 and compatible servers.
pub(crate) const ACCESS_KEY: NameRule = NameRule {
    max_len: 128,
    allowed: |c| c.is_ascii_graphic() && !matches!(c, '"' | '\\'),
    rule: "1 to 128 printable characters",
    reserved: |_| None,
};
