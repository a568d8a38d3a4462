//! Checks that everything the documentation quotes or links to exists, and that no documented name goes in silence.

#![allow(clippy::unwrap_used)] // a test

mod released;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use tidegate_common::sys::hex::to_hex;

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

/// Like `str::contains`, which takes seconds for all source text in a build that is not optimized.
fn has(text: &str, piece: &str) -> bool {
    memchr::memmem::find(text.as_bytes(), piece.as_bytes()).is_some()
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
    let source = source();
    let pages = ["docs/how-to/troubleshooting.md", "docs/how-to/troubleshooting-pulsar.md"];
    let page = pages.map(|path| fs::read_to_string(path).unwrap()).concat();
    let mut messages = 0;
    for row in page.lines().filter(|line| line.starts_with("| ")) {
        for message in quoted(row.split(" | ").next().unwrap()) {
            // These come from the system journal and the audit, not from our messages.
            if ["oom-kill", "missing"].contains(&message) {
                continue;
            }
            messages += 1;
            for piece in message.split('…').map(str::trim).filter(|piece| piece.len() >= PIECE_MIN) {
                assert!(has(&source, piece), "a troubleshooting page quotes {message:?}, and no source has {piece:?}");
            }
        }
    }
    assert!(messages > 30, "only {messages} messages were found: is the page written otherwise now?");
}

/// Returns whether `page` has a heading to which GitHub gives this anchor.
fn has_anchor(page: &Path, anchor: &str) -> bool {
    let text = fs::read_to_string(page).unwrap();
    let prose = text.split("```").step_by(2).flat_map(str::lines);
    prose.filter(|line| line.starts_with('#')).any(|heading| {
        let words = heading.replace(|c: char| !c.is_alphanumeric() && !" -_".contains(c), "");
        words.trim_start().to_lowercase().replace(' ', "-") == anchor
    })
}

#[test]
fn documentation_links_resolve() {
    let top = ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"].map(PathBuf::from);
    for page in ["docs", "deploy", "examples", "scripts"].into_iter().flat_map(|dir| files(dir, "md")).chain(top) {
        let text = fs::read_to_string(&page).unwrap();
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let to = if path.is_empty() { page.clone() } else { page.parent().unwrap().join(path) };
            let is_there = to.exists() && (anchor.is_empty() || has_anchor(&to, anchor));
            assert!(is_there, "{} links to {link}, which is not there", page.display());
        }
    }
}

#[test]
fn path_for_one_server_needs_no_term_of_large_fleets() {
    let terms =
        ["region", "shard", "worker", "tag", "epoch", "namespace", "tenant", "provision", "standby", "superuser"];
    let contents = fs::read_to_string("docs/README.md").unwrap();
    let section = contents.split("\n## ").find(|section| section.starts_with("One server")).unwrap();
    let pages: Vec<&str> = section.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next()).collect();
    assert!(pages.len() > 10, "only {} pages were found: is the list written otherwise now?", pages.len());
    for page in pages {
        let text = fs::read_to_string(Path::new("docs").join(page)).unwrap().to_lowercase();
        for word in text.split(|c: char| !c.is_alphabetic()) {
            let mut stems = ["", "s", "ed", "ing"].into_iter().filter_map(|ending| word.strip_suffix(ending));
            assert!(
                !stems.any(|stem| terms.contains(&stem)),
                "docs/{page} says {word:?}; move that to \"Large fleets\""
            );
        }
    }
}

/// Returns the text of all Rust files in `src` and `tests`.
fn source_and_tests() -> String {
    let all = ["src", "tests"].into_iter().flat_map(|dir| files(dir, "rs"));
    all.map(|path| fs::read_to_string(path).unwrap()).collect()
}

/// nextest accepts a filter that matches nothing, so a renamed test would silently leave its profile.
#[test]
fn tests_named_in_nextest_filters_exist() {
    let code = source_and_tests();
    let declarations =
        code.lines().map(|line| line.trim_start().trim_start_matches("pub ").trim_start_matches("async "));
    let declared: String = declarations.filter(|line| line.starts_with("fn ") || line.starts_with("mod ")).collect();
    let mut names = 0;
    for file in [".config/nextest.toml", "scripts/tiers/long.sh"] {
        for filter in fs::read_to_string(file).unwrap().split("test(/").skip(1) {
            let regex = filter.split('/').next().unwrap();
            for name in regex.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|name| !name.is_empty()) {
                names += 1;
                assert!(has(&declared, name), "{file} names {name}, which is in the name of no test or module");
            }
        }
    }
    assert!(names > 10, "only {names} names were found: is the file written otherwise now?");
}

/// Returns the code spans in the last column of the four-column tables of `page`, each the name of a test or a path.
/// Panics if one of them does not exist.
fn existing_proofs(page: &str) -> Vec<String> {
    let code = source_and_tests();
    let text = fs::read_to_string(page).unwrap();
    let rows = text.lines().map(|row| row.trim_matches('|').split('|').collect::<Vec<_>>());
    let proofs = rows.filter(|row| row.len() == 4).flat_map(|row| quoted(row[3]));
    let proofs: Vec<String> = proofs.map(String::from).collect();
    for proof in &proofs {
        let there = if proof.contains('/') { Path::new(proof).exists() } else { has(&code, &format!("fn {proof}(")) };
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

#[test]
fn formats_page_and_samples_list_each_other() {
    let page = fs::read_to_string("docs/reference/formats.md").unwrap();
    let rows = page.lines().filter(|line| line.starts_with("| "));
    let cells = rows.filter_map(|row| row.trim_end_matches('|').rsplit('|').next());
    let listed: BTreeSet<&str> = cells.flat_map(quoted).map(|name| name.trim_end_matches('/')).collect();
    let entries = fs::read_dir("tests/data/formats").unwrap();
    let names: Vec<String> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    assert_eq!(listed, names.iter().map(String::as_str).collect(), "on the left: the samples on the page");
    let source = source();
    for name in names {
        let is_used = has(&source, &format!("\"{name}\"")) || has(&source, &format!("\"{name}/"));
        assert!(is_used, "no test reads the sample {name}");
    }
}

#[test]
fn every_kind_of_state_file_has_a_sample() {
    let mut samples = String::new();
    for entry in fs::read_dir("tests/data/formats").unwrap() {
        let bytes = fs::read(entry.unwrap().path()).unwrap_or_default();
        samples += &String::from_utf8_lossy(&bytes).replace(' ', "");
    }
    let mut kinds = 0;
    for path in files("src", "rs").iter().filter(|path| !path.to_str().unwrap().contains("tests")) {
        let text = fs::read_to_string(path).unwrap();
        let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        for kind in product.split("StateFormat::new(\"").skip(1).filter_map(|rest| rest.split('"').next()) {
            kinds += 1;
            let header = format!("\"tidegate\":\"{kind}\"");
            let hex = to_hex(header.as_bytes());
            assert!(samples.contains(&header) || samples.contains(&hex), "no sample has a state file of kind {kind}");
        }
    }
    assert!(kinds > 30, "only {kinds} kinds were found: are they declared otherwise now?");
}

/// promtool runs these tests: scripts/checks/observability.sh.
#[test]
fn every_alert_is_documented_and_has_a_firing_test() {
    let read = |path: &str| fs::read_to_string(path).unwrap();
    let rules = read("deploy/prometheus/rules.yml");
    let tests = read("deploy/prometheus/rules_test.yml") + read("deploy/prometheus/rules_days_test.yml").as_str();
    let alerts: BTreeSet<&str> = rules.split("- alert: ").skip(1).filter_map(|rule| rule.lines().next()).collect();
    assert!(alerts.len() > 15, "only {} alerts were found: are they written otherwise now?", alerts.len());
    let page = read("docs/reference/observability.md");
    let rows = page.lines().filter(|line| line.starts_with("| `Tidegate"));
    let told: BTreeSet<&str> = rows.flat_map(|row| quoted(row.split(" | ").next().unwrap())).collect();
    assert_eq!(told, alerts, "on the left: those that docs/reference/observability.md tells of");
    let goes_out = tests.split("alertname: ").skip(1).filter(|test| !test.contains("exp_alerts: []"));
    let tried: BTreeSet<&str> = goes_out.filter_map(|test| test.split([',', '\n']).next()).collect();
    assert_eq!(tried, alerts, "on the left: those that go out in rules_test.yml");
}

#[test]
fn every_problem_is_documented() {
    let page = fs::read_to_string("docs/reference/observability.md").unwrap();
    let told: BTreeSet<&str> = page.lines().filter_map(|row| row.split(" | ").next()).flat_map(quoted).collect();
    let codes = tidegate_fleet::problem::ProblemCode::all().map(|code| code.to_string());
    let missing: Vec<String> = codes.filter(|code| !told.contains(code.as_str())).collect();
    assert!(missing.is_empty(), "docs/reference/observability.md has no row for {missing:?}");
}

/// Returns the metrics that `code` declares: each name in quotes that a help text follows.
fn declared_metrics(code: &str) -> Vec<&str> {
    let is_name = |text: &str| text.contains('_') && text.chars().all(|c| c.is_ascii_lowercase() || c == '_');
    // The empty piece lets the last string of a file be a name.
    let pieces: Vec<&str> = code.split('"').chain([""]).collect();
    let has_help = |rest: &[&str]| rest[0].starts_with(", help") || (rest[0].trim() == "," && rest[1].contains(' '));
    pieces.windows(3).filter(|next| is_name(next[0]) && has_help(&next[1..])).map(|next| next[0]).collect()
}

/// Returns the names of all metrics, without `tidegate_`.
fn metrics() -> Vec<String> {
    let mut metrics = Vec::new();
    for path in files("src", "rs") {
        let code = fs::read_to_string(path).unwrap();
        if has(&code, "prometheus_client") {
            let product = code.split("#[cfg(test)]\nmod tests {").next().unwrap();
            metrics.extend(declared_metrics(product).into_iter().map(str::to_owned));
        }
    }
    assert!(metrics.len() > 100, "only {} metrics were found: are they declared otherwise now?", metrics.len());
    metrics
}

#[test]
fn every_metric_has_a_use() {
    let places = [
        ("docs", "md"),
        ("config", "toml"),
        ("deploy", "json"),
        ("deploy", "yml"),
        ("tests", "rs"),
        ("benches", "rs"),
        ("benches", "py"),
    ];
    let problems = ["src/edge/ingest/http/health.rs", "src/edge/ingest/losses/kinds.rs"].map(PathBuf::from);
    let users = places.into_iter().flat_map(|(dir, extension)| files(dir, extension)).chain(problems);
    let text: String = users.map(|path| fs::read_to_string(path).unwrap()).collect();
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| word.contains('_'));
    let used: BTreeSet<&str> = words.map(|word| word.split_once("tidegate_").map_or(word, |(_, name)| name)).collect();
    let is_used = |name: &str| {
        ["", "_total", "_bucket", "_count", "_sum"].iter().any(|end| used.contains(format!("{name}{end}").as_str()))
    };

    let mut metrics = metrics();
    metrics.retain(|name| !is_used(name));
    assert!(metrics.is_empty(), "no page, dashboard, rule, problem or end-to-end test names {metrics:?}; delete them");
}
