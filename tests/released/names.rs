//! Lists the names that users rely on today: commands, options, keys, routes, metrics and columns.
//!
//! Commands and options come from the program. The other names come from their declarations, or from files that other
//! tests compare with those.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use serde_json::Value;

use super::columns;
use crate::{files, quoted};

type Lister = fn() -> Vec<String>;

pub const KINDS: [(&str, Lister); 6] = [
    ("command", commands),
    ("option", options),
    ("key", keys),
    ("route", routes),
    ("metric", metrics),
    ("column", columns::all),
];

/// The keys that `config/` does not list: how their names begin, their source file, and the start of their declaration.
const DECLARED_KEYS: [(&str, &str, &str); 6] = [
    ("alerts.toml alert.", "src/config/shared/fleet_rules.rs", "\"alert\" => FleetAlert {"),
    ("alerts.toml alert.while.", "src/readings/rules/precondition.rs", "struct Precondition {"),
    ("alerts.toml notify.", "src/config/shared/receivers.rs", "\"notify\" => Notify {"),
    ("edge.toml document.", "src/config/documents/overlay/mod.rs", "\"document\" => Header {"),
    ("edge.toml modbus.values.", "src/config/edge/modbus.rs", "struct Value {"),
    ("gateways.toml ", "src/cli/commands/config/directory/inventory.rs", "struct Entry {"),
];

/// Returns each name after its kind, such as `option tidegate export --out`.
pub fn current() -> BTreeSet<String> {
    KINDS.iter().flat_map(|(kind, list)| list().into_iter().map(move |name| format!("{kind} {name}"))).collect()
}

/// Returns the text of the file at `path` from after `start` until before `end`.
pub fn declaration(path: &str, start: &str, end: &str) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let found = text.split_once(start).and_then(|(_, rest)| rest.split_once(end));
    found.unwrap_or_else(|| panic!("{path} has no {start:?}; tell tests/released where it is now")).0.to_owned()
}

/// Returns the usage of each command without its formatting, such as `tidegate export [-c|--config] [--out] <FILE>`.
fn usages() -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    let status = Command::new(tidegate_support::binary()).arg("--man").arg(dir.path()).status().unwrap();
    assert!(status.success(), "tidegate --man: {status}");
    let usage = |page: &str| {
        let synopsis = declaration(page, ".SH SYNOPSIS\n", "\n.SH ");
        ["\\fB", "\\fI", "\\fR", "\\"].iter().fold(synopsis, |text, markup| text.replace(markup, ""))
    };
    files(dir.path().to_str().unwrap(), "1").iter().map(|page| usage(page.to_str().unwrap())).collect()
}

fn command_of(usage: &str) -> &str {
    usage.split(['[', '<']).next().unwrap().trim()
}

fn commands() -> Vec<String> {
    usages().iter().map(|usage| command_of(usage).to_owned()).collect()
}

fn options() -> Vec<String> {
    let mut found = Vec::new();
    for usage in usages() {
        let words = usage.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
        let options = words.filter(|word| word.starts_with('-') && !["-h", "--help"].contains(word));
        found.extend(options.map(|option| format!("{} {option}", command_of(&usage))));
    }
    found
}

fn is_key(word: &str) -> bool {
    !word.is_empty() && word.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
}

fn keys() -> Vec<String> {
    let mut found: Vec<String> = ["cloud.toml", "devices.toml", "edge.toml"].into_iter().flat_map(keys_in).collect();
    for (prefix, path, start) in DECLARED_KEYS {
        let fields = declaration(path, start, "\n}");
        let names = fields.lines().filter_map(|line| line.split_once(": ")).map(|(name, _)| name.trim());
        let names = names.map(|name| name.trim_start_matches("pub ").trim_start_matches("r#"));
        found.extend(names.filter(|name| is_key(name)).map(|name| format!("{prefix}{name}")));
    }
    found
}

/// Returns the keys of a reference file. A sink's keys have its kind, as in `cloud.toml sink(postgres).url`.
fn keys_in(file: &str) -> Vec<String> {
    let text = fs::read_to_string(format!("config/{file}")).unwrap();
    let mut found = Vec::new();
    let mut section = String::new();
    for line in text.lines().map(|line| line.trim_start_matches('#')) {
        if line.starts_with('[') {
            section = line.replace(['[', ']'], "");
        } else if let Some((key, value)) = line.split_once(" = ")
            && is_key(key)
        {
            if section == "sink" && key == "kind" {
                section = format!("sink({})", value.trim_matches('"'));
            }
            found.push(format!("{file} {section}.{key}"));
        }
    }
    found
}

fn routes() -> Vec<String> {
    let mut found = Vec::new();
    for (side, folder) in [("server", "src/cloud/app/api"), ("gateway", "src/edge/ingest/http")] {
        let document: Value = serde_json::from_slice(&fs::read(format!("{folder}/openapi.json")).unwrap()).unwrap();
        for (path, operations) in document["paths"].as_object().unwrap() {
            let methods = operations.as_object().unwrap().keys();
            found.extend(methods.map(|method| format!("{side} {} {path}", method.to_uppercase())));
        }
    }
    // The gateway's document leaves out the APIs of Dapr and InfluxDB. Only these tables list their paths.
    for page in ["docs/reference/dapr.md", "docs/reference/http.md"] {
        let text = fs::read_to_string(page).unwrap();
        let cells = text.lines().filter(|line| line.starts_with("| ")).filter_map(|row| row.split(" | ").next());
        let paths = cells.flat_map(quoted).filter_map(|route| route.rsplit(' ').next());
        let is_foreign = |path: &&str| path.ends_with("/write") || (path.starts_with("/v1.0") && path.is_ascii());
        found.extend(paths.filter(is_foreign).map(|path| format!("gateway {path}")));
    }
    found
}

/// The names lack the endings that OpenMetrics adds, such as `_total`.
fn metrics() -> Vec<String> {
    crate::metrics().iter().map(|name| format!("tidegate_{name}")).collect()
}
