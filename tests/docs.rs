//! Checks that everything the documentation quotes or links to exists.

#![allow(clippy::unwrap_used)] // a test

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Minimum length of a quoted fragment between two `…`; shorter ones match anywhere.
const PIECE_MIN: usize = 6;

fn files(dir: &str, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut left = vec![PathBuf::from(dir)];
    while let Some(dir) = left.pop() {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            match path.is_dir() {
                true => left.push(path),
                false if path.extension().is_some_and(|e| e == extension) => found.push(path),
                false => {}
            }
        }
    }
    found
}

/// Returns all source text, with backslash continuations joined and `\"` unescaped.
fn source() -> String {
    let mut all = String::new();
    for path in files("src", "rs") {
        let text = fs::read_to_string(path).unwrap();
        let mut parts = text.split("\\\n");
        all += parts.next().unwrap();
        parts.for_each(|part| all += part.trim_start());
    }
    all.replace("\\\"", "\"")
}

/// Returns the Markdown code spans in `cell`, delimited by one or two backticks.
fn quoted(cell: &str) -> Vec<&str> {
    let mut found = Vec::new();
    let mut rest = cell;
    while let Some(start) = rest.find('`') {
        let after = &rest[start..];
        let fence = if after.starts_with("``") { "``" } else { "`" };
        let text = &after[fence.len()..];
        let Some(end) = text.find(fence) else { break };
        found.push(text[..end].trim());
        rest = &text[end + fence.len()..];
    }
    found
}

#[test]
fn messages_quoted_in_troubleshooting_guide_exist_in_source() {
    let (source, page) = (source(), fs::read_to_string("docs/how-to/troubleshooting.md").unwrap());
    let mut messages = 0;
    for row in page.lines().filter(|line| line.starts_with("| ")) {
        for message in quoted(row.split(" | ").next().unwrap()) {
            // These come from the system journal and the audit, not from our messages.
            if ["oom-kill", "missing"].contains(&message) {
                continue;
            }
            messages += 1;
            for piece in message.split('…').map(str::trim).filter(|piece| piece.len() >= PIECE_MIN) {
                assert!(
                    source.contains(piece),
                    "docs/how-to/troubleshooting.md quotes {message:?}, and no source has {piece:?}"
                );
            }
        }
    }
    assert!(messages > 30, "only {messages} messages were found: is the page written otherwise now?");
}

#[test]
fn documentation_links_resolve() {
    let pages = files("docs", "md").into_iter().chain(["README.md", "ARCHITECTURE.md"].map(PathBuf::from));
    for page in pages.chain(files("deploy", "md")) {
        let text = fs::read_to_string(&page).unwrap();
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let path = link.split('#').next().unwrap();
            if path.is_empty() || link.contains("://") {
                continue;
            }
            let to = page.parent().unwrap_or(Path::new("")).join(path);
            assert!(to.exists(), "{} links to {link}, which is not there", page.display());
        }
    }
}

/// Returns the code spans in the last column of the four-column tables of `page`, each the name of a test or a path.
/// Panics if one of them does not exist.
fn existing_proofs(page: &str) -> Vec<String> {
    let all = ["src", "tests"].into_iter().flat_map(|dir| files(dir, "rs"));
    let code: String = all.map(|path| fs::read_to_string(path).unwrap()).collect();
    let text = fs::read_to_string(page).unwrap();
    let rows = text.lines().map(|row| row.trim_matches('|').split('|').collect::<Vec<_>>());
    let proofs = rows.filter(|row| row.len() == 4).flat_map(|row| quoted(row[3]));
    let proofs: Vec<String> = proofs.map(String::from).collect();
    for proof in &proofs {
        let there = match proof.contains('/') {
            true => Path::new(proof).exists(),
            false => code.contains(&format!("fn {proof}(")),
        };
        assert!(there, "{page} names {proof}, which is not there");
    }
    proofs
}

#[test]
fn tests_cited_in_guarantees_page_exist() {
    let proofs = existing_proofs("docs/explanation/guarantees.md").len();
    assert!(proofs > 15, "only {proofs} proofs were found: is the page written otherwise now?");
}

#[test]
fn every_documented_client_has_a_result_and_existing_test() {
    let proofs = existing_proofs("docs/reference/clients.md");
    let page = fs::read_to_string("docs/reference/clients.md").unwrap();
    let tables = page.split("\n\n").filter(|block| block.starts_with("| Client |"));
    let rows: Vec<&str> = tables.flat_map(|table| table.lines().skip(2)).collect();
    assert!(rows.len() >= 20, "only {} clients were found: is the page written otherwise now?", rows.len());
    for row in rows {
        let cells: Vec<&str> = row.trim_matches('|').split('|').map(str::trim).collect();
        let [_, _, result, shown_by] = cells[..] else { panic!("not four columns: {row}") };
        let results = ["**Works", "**Needs", "**Does not work"];
        assert!(
            results.iter().any(|start| result.starts_with(start)),
            "the result starts with none of {results:?}: {row}"
        );
        assert!(!quoted(shown_by).is_empty(), "no test or script: {row}");
    }
    // pulsar.sh runs brokers, which docs/reference/pulsar.md lists.
    let is_client = |script: &&PathBuf| !script.ends_with("lib.sh") && !script.ends_with("pulsar.sh");
    for script in files("tests/clients", "sh").iter().filter(is_client) {
        assert!(
            proofs.iter().any(|proof| Path::new(proof) == script),
            "docs/reference/clients.md has no row for {}",
            script.display()
        );
    }
}

/// promtool runs these tests: deploy/check-observability.sh.
#[test]
fn every_alert_is_documented_and_has_a_firing_test() {
    let read = |path: &str| fs::read_to_string(path).unwrap();
    let (rules, tests) = (read("deploy/prometheus/rules.yml"), read("deploy/prometheus/rules_test.yml"));
    let alerts: BTreeSet<&str> = rules.split("- alert: ").skip(1).filter_map(|rule| rule.lines().next()).collect();
    assert!(alerts.len() > 30, "only {} alerts were found: are they written otherwise now?", alerts.len());
    let page = read("docs/reference/observability.md");
    let rows = page.lines().filter(|line| line.starts_with("| `Tidegate"));
    let told: BTreeSet<&str> = rows.flat_map(|row| quoted(row.split(" | ").next().unwrap())).collect();
    assert_eq!(told, alerts, "on the left: those that docs/reference/observability.md tells of");
    let goes_out = tests.split("alertname: ").skip(1).filter(|test| !test.contains("exp_alerts: []"));
    let tried: BTreeSet<&str> = goes_out.filter_map(|test| test.split([',', '\n']).next()).collect();
    assert_eq!(tried, alerts, "on the left: those that go out in rules_test.yml");
}
