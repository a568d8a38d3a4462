//! Checks source rules that the compiler cannot: pure files, file length, `unsafe` and dependencies between modules.
//! Dependencies between crates are set in their `Cargo.toml`.

#![allow(clippy::unwrap_used)] // a test

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Modules, and what each of them must not use.
const MAY_NOT_USE: &[(&str, &[&str])] = &[
    ("src/common/sys", &["crate::event", "crate::observe", "crate::security", "crate::websocket"]),
    ("src/common/event", &["crate::observe", "crate::security", "crate::websocket"]),
    ("src/common/observe", &["crate::security", "crate::websocket"]),
    ("src/common/security", &["crate::websocket"]),
    ("src/storage/outbox", &["crate::journal", "crate::state"]),
    ("src/storage/journal", &["crate::outbox", "crate::state", "tidegate_config"]),
    ("src/storage/state", &["crate::outbox"]),
    ("src/edge/app/agents", &["crate::run"]),
    ("src/edge/analytics", &["tidegate_uplink", "tidegate_models", "tidegate_pulsar"]),
    ("src/edge/decode", &["tidegate_identity", "tidegate_storage::outbox::Outbox", "tokio::net"]),
    ("src/edge/ingest", &["tidegate_uplink", "tidegate_models", "tidegate_pulsar"]),
    ("src/edge/ingest/bridge", &["crate::http::"]),
    ("src/edge/ingest/mqtt", &["crate::bridge", "crate::http::"]),
];

/// A crate whose modules are rooms.
struct House {
    folder: &'static str,
    /// The rooms from the bottom up. Each may import only those before it, and nothing from the top file.
    rooms: &'static [&'static str],
    /// The rooms that are one file. All others are folders.
    single_files: &'static [&'static str],
    /// Whether the crate's `lib.rs` may do more than declare the rooms.
    has_top_code: bool,
}

const CLOUD: House = House {
    folder: "src/cloud/app",
    rooms: &["monitoring", "scrub", "problems", "record", "stream", "export", "replay", "migrate", "api", "run"],
    single_files: &["run"],
    has_top_code: false,
};

const CONFIG: House = House {
    folder: "src/config",
    rooms: &["syntax", "testing", "shared", "edge", "load", "documents", "mode", "generate", "descriptions", "tests"],
    single_files: &["load", "mode", "generate", "descriptions", "testing"],
    has_top_code: true,
};

const CONTROL: House = House {
    folder: "src/cloud/control",
    rooms: &["state", "coverage", "topics", "joining", "rollouts", "requests", "models", "views"],
    single_files: &[],
    has_top_code: true,
};

const READINGS: House = House {
    folder: "src/readings",
    rooms: &["pace", "series", "steps", "summaries", "rules", "windows", "testing"],
    single_files: &["pace", "testing"],
    has_top_code: false,
};

const CLI: House = House {
    folder: "src/cli",
    rooms: &["terminal", "installation", "credentials", "client", "server", "commands"],
    single_files: &[],
    has_top_code: true,
};

const HOUSES: &[House] = &[READINGS, CONFIG, CLOUD, CONTROL, CLI];

/// Strings that a pure file must not contain outside its tests.
const IMPURE: &[&str] = &[
    ".await",
    "std::fs",
    "TcpStream",
    "TcpListener",
    "ToSocketAddrs",
    "UdpSocket",
    "UnixListener",
    "UnixStream",
    "std::thread",
    "Instant::now",
    "tokio::",
    "sys::random",
    "Clock",
    "tracing::",
];

const FILE_LINES_MAX: usize = 700;

fn sources(dir: &Path) -> Vec<PathBuf> {
    files_of_type(dir, "rs")
}

fn files_of_type(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display())) {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files_of_type(&path, extension));
        } else if path.extension().is_some_and(|e| e == extension) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// The file without its `#[cfg(test)]` tail and without comments.
fn code(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap();
    let code = text.split("#[cfg(test)]\nmod ").next().unwrap_or_default();
    code.lines().map(|l| l.split("//").next().unwrap_or_default()).collect::<Vec<_>>().join("\n")
}

/// Returns the calls in Rust or JavaScript that search or edit a sentence. It knows a sentence by the name of its
/// variable, or by the words that the call looks for.
fn sentence_searches(code: &str) -> Vec<String> {
    const METHODS: &str = "contains starts_with ends_with strip_prefix strip_suffix split rsplit split_once \
        rsplit_once find rfind match_indices replace replacen trim_start_matches trim_end_matches \
        includes startsWith endsWith indexOf match matchAll replaceAll";
    const SENTENCES: &str = "cause condition detail finding message reason remedy summary warning what why";
    const ERRORS: &str = "e error problem rejection self 0";
    let is_among = |list: &str, word: &str| list.split(' ').any(|listed| listed == word);
    // A chain of calls may have a line for each call.
    let code = code.lines().map(str::trim).collect::<Vec<_>>().join("\n").replace("\n.", ".").replace("(\n", "(");
    let mut found = Vec::new();
    for line in code.lines() {
        for (at, _) in line.match_indices('(') {
            let Some((before, _)) = line[..at].rsplit_once('.').filter(|(_, name)| is_among(METHODS, name)) else {
                continue;
            };
            let is_sentence = match tokens(before).collect::<Vec<_>>()[..] {
                [.., name, ".", "to_string", "(", ")"] if is_among(ERRORS, name) => true,
                [.., name, ".", _, "(", ")"] | [.., name, "?"] | [.., name] => is_among(SENTENCES, name),
                [] => false,
            };
            let argument = line[at + 1..].trim_start_matches("&format!(");
            let literal =
                ['"', '\'', '`', '/'].iter().find_map(|&quote| argument.strip_prefix(quote)?.split(quote).next());
            let has_words = |text: &str| text == "; " || (text.contains(' ') && text.contains(char::is_lowercase));
            if is_sentence || literal.is_some_and(has_words) {
                found.push(line.to_owned());
            }
        }
    }
    found
}

#[test]
fn no_code_searches_or_edits_our_own_sentences() {
    /// Files that read a format, or the texts of other software.
    const EXEMPT: &[(&str, &str)] = &[
        ("cli/commands/help.rs", "command lines"),
        ("cli/commands/tail.rs", "server-sent events"),
        ("cloud/alerts/receiver.rs", "ureq and Teams"),
        ("cloud/app/api/descriptions.rs", "serde"),
        ("cloud/migrations/alerts.rs", "the sentences that data format 1 has stored"),
        ("cloud/migrations/rollouts.rs", "the authors that data format 1 has stored"),
        ("cloud/store/sinks/clickhouse/mod.rs", "ClickHouse"),
        ("cloud/store/sinks/http.rs", "HTTP"),
        ("common/formats/coverage.rs", "serde"),
        ("common/sys/limits.rs", "/proc"),
        ("common/sys/machine.rs", "/proc"),
        ("config/syntax/document.rs", "toml"),
        ("console/cloud/events.js", "server-sent events"),
        ("edge/app/agents/models/control_socket.rs", "the socket's requests"),
        ("edge/decode/request/json.rs", "serde"),
        ("edge/identity/devices_file.rs", "serde"),
        ("edge/uplink/refusal.rs", "Pulsar"),
        ("migrations/episode.rs", "the sentences that data format 1 has stored"),
        ("pulsar/admin_error.rs", "Pulsar and the resolver"),
        ("pulsar/wire/error.rs", "Pulsar"),
        ("readings/series/formats.rs", "Sparkplug"),
        ("storage/outbox/segment.rs", "sled"),
    ];
    let mut wrong = Vec::new();
    for path in product_sources("src").into_iter().chain(files_of_type(Path::new("src/console"), "js")) {
        let text = fs::read_to_string(&path).unwrap();
        // `code` would end at the declaration of a test module, which may be at the top.
        let searches = sentence_searches(text.split("mod tests {").next().unwrap());
        if EXEMPT.iter().any(|(file, _)| path.ends_with(file)) {
            assert!(!searches.is_empty(), "{} needs no exemption", path.display());
        } else {
            wrong.extend(searches.iter().map(|line| format!("{}: {line}", path.display())));
        }
    }
    assert!(wrong.is_empty(), "use a field, a variant or a Diagnosis:\n{}", wrong.join("\n"));
}

#[test]
fn sentence_check_finds_searches_but_not_formats() {
    for (code, searches) in [
        ("report.reason.starts_with(OLDER)", 1),
        ("error\n    .to_string()\n    .replace(old, new)", 1),
        (r#"text.split_once("; ")"#, 1),
        (r#"line.by.startsWith("controller ")"#, 1),
        (r#"text.replace(/^rule \d+: /, "")"#, 1),
        (r#"name.strip_prefix("ce-")"#, 0),
        ("time.to_string().replace(':', \"-\")", 0),
    ] {
        assert_eq!(sentence_searches(code).len(), searches, "{code}");
    }
}

#[test]
fn gateway_is_never_called_a_node() {
    /// Files in which it is the word of ONNX, Sparkplug, OPC UA, Node.js, QEMU or restic.
    const EXEMPT: [&str; 14] = [
        "cloud/backup/repository",
        "edge/decode/payload",
        "edge/analytics/inference/graph.rs",
        "edge/analytics/inference/leaf_folding.rs",
        "edge/analytics/inference/ml_operators.rs",
        "edge/analytics/inference/model_file.rs",
        "edge/analytics/inference/onnx.rs",
        "edge/analytics/inference/standard_operators.rs",
        "edge/analytics/inference/trees.rs",
        "mqtt/broker",
        "readings/series/description.rs",
        "readings/series/formats.rs",
        "readings/series/tests/lists.rs",
        "storage/testing",
    ];
    let src = Path::new("src");
    let has_word = |path: &PathBuf| {
        let code = code(path);
        let mut words = code.split(|c: char| !c.is_ascii_alphabetic());
        words.any(|word| ["node", "nodes"].contains(&word.to_lowercase().as_str()) || word.contains("Node"))
    };
    let is_checked = |path: &PathBuf| !EXEMPT.iter().any(|exempt| path.starts_with(src.join(exempt)));
    let wrong: Vec<PathBuf> = sources(src).into_iter().filter(is_checked).filter(has_word).collect();
    assert!(wrong.is_empty(), "write \"gateway\" in {wrong:?}");
}

#[test]
fn module_dependencies_point_one_way() {
    let mut wrong = Vec::new();
    for (module, forbidden) in MAY_NOT_USE {
        let files = sources(Path::new(module));
        assert!(!files.is_empty(), "{module}");
        for path in files {
            let code = code(&path);
            wrong.extend(
                forbidden.iter().filter(|f| code.contains(**f)).map(|f| format!("{} uses {f}", path.display())),
            );
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Splits a line into words and single punctuation marks, without its comment.
fn tokens(line: &str) -> impl Iterator<Item = &str> {
    let is_mark = |c: char| !c.is_alphanumeric() && c != '_';
    let pieces = line.split("//").next().unwrap_or_default().split_inclusive(is_mark);
    let split = pieces.map(move |piece| piece.split_at(piece.find(is_mark).unwrap_or(piece.len())));
    split.flat_map(<[&str; 2]>::from).filter(|token| !token.trim().is_empty())
}

/// Returns the paths in `text` that start with `crate` or `super`, each from the root of the crate. The text is the
/// formatted file of `module`.
fn imported_paths<'t>(text: &'t str, module: &[&'t str]) -> Vec<Vec<&'t str>> {
    let mut paths = Vec::new();
    // The name and the last line of each open `mod name {`.
    let mut inline_modules: Vec<(&str, String)> = Vec::new();
    // The path that is being read, and the same for each open `::{`.
    let mut path: Option<Vec<&str>> = None;
    let mut groups: Vec<Option<Vec<&str>>> = Vec::new();
    for line in text.lines() {
        inline_modules.pop_if(|(_, end)| end == line);
        let tokens: Vec<&str> = tokens(line).collect();
        if let [.., "mod", name, "{"] = tokens[..] {
            let indentation = &line[..line.len() - line.trim_start().len()];
            inline_modules.push((name, format!("{indentation}}}")));
        }
        for (at, &token) in tokens.iter().enumerate() {
            let is_continued = tokens[at + 1..].starts_with(&[":", ":"]);
            match token {
                "crate" if is_continued => path = Some(Vec::new()),
                "super" if is_continued => {
                    let here = module.iter().copied().chain(inline_modules.iter().map(|(name, _)| *name));
                    path.get_or_insert_with(|| here.collect()).pop();
                }
                ":" => {}
                "{" if tokens[..at].ends_with(&[":", ":"]) => groups.push(path.clone()),
                "," => path = groups.last().cloned().flatten(),
                "}" => {
                    groups.pop();
                    path = None;
                }
                name => {
                    if let Some(path) = &mut path {
                        path.push(name);
                    }
                    if !is_continued {
                        paths.extend(path.take());
                    }
                }
            }
        }
    }
    paths
}

impl House {
    /// Returns how a file breaks the order of the rooms. `file` is relative to the folder.
    fn violations(&self, file: &Path, text: &str) -> Vec<String> {
        let shown = format!("{}/{}", self.folder, file.display());
        let stem = file.with_extension("");
        let parts: Vec<&str> = stem.iter().map(|part| part.to_str().unwrap()).collect();
        if let ["lib"] = parts[..] {
            let is_code = |line: &&str| !matches!(tokens(line).collect::<Vec<_>>()[..], [] | [.., "mod", _, ";"]);
            let forbidden = text.lines().filter(|line| !self.has_top_code && is_code(line));
            return forbidden.map(|line| format!("{shown} may only declare modules: {line}")).collect();
        }
        let is_in_place = parts.len() > 1 || self.single_files.contains(&parts[0]);
        let Some(level) = self.rooms.iter().position(|room| *room == parts[0]).filter(|_| is_in_place) else {
            return vec![format!("{shown} is not in the folder of a room")];
        };
        let module: Vec<&str> = parts.iter().copied().filter(|part| *part != "mod").collect();
        let paths = imported_paths(text, &module);
        let names = paths.iter().filter_map(|path| path.first());
        let upward = names.filter(|name| !self.rooms[..=level].contains(name));
        upward.map(|name| format!("{shown} imports {name}, which is not below it")).collect()
    }
}

#[test]
fn rooms_never_import_from_a_higher_room() {
    let mut wrong = Vec::new();
    for house in HOUSES {
        let root = Path::new(house.folder);
        let files = sources(root);
        for room in house.rooms {
            assert!(files.iter().any(|file| file.with_extension("").starts_with(root.join(room))), "no room {room}");
        }
        for path in &files {
            wrong.extend(house.violations(path.strip_prefix(root).unwrap(), &fs::read_to_string(path).unwrap()));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn module_layering_check_rejects_upward_imports_and_files_outside_any_layer() {
    for (file, text, violations) in [
        ("stream/lane.rs", "use crate::api::ApiError;", 1),
        ("stream/lane.rs", "let problem = crate::api::ApiError::new();", 1),
        ("stream/lane.rs", "use crate::{\n    monitoring::{run, api},\n    replay::Control,\n    migrate,\n};", 2),
        ("stream/lane.rs", "use super::super::api;", 1),
        ("stream/lane.rs", "use super::{metrics, super::{monitoring, api}};", 1),
        ("stream/lane.rs", "use crate::*;", 1),
        ("stream/mod.rs", "use super::api;", 1),
        ("stream/mod.rs", "mod tests {\n    use super::super::api;\n}\nuse super::replay;", 2),
        ("stream/mod.rs", "mod tests {\n    use super::*;\n}", 0),
        ("stream/sinks/files.rs", "use super::super::lane;", 0),
        ("stream/lane.rs", "pub(crate) use crate::{monitoring, stream}; // not crate::api", 0),
        ("stream.rs", "", 1),
        ("loose.rs", "", 1),
        ("unknown/mod.rs", "", 1),
        ("lib.rs", "//! About.\n\npub mod api;\npub use api::bind;", 1),
    ] {
        let found = CLOUD.violations(Path::new(file), text);
        assert_eq!(found.len(), violations, "{file}: {text}: {found:?}");
    }
}

#[test]
fn room_check_rejects_higher_rooms_and_the_top_file() {
    for (file, text, violations) in [
        ("topics/log.rs", "use crate::views::Views;", 1),
        ("topics/log.rs", "use crate::{Control, state::ControlState, joining::{seal, Joining}};", 3),
        ("topics/mod.rs", "use super::{models, state};", 1),
        ("state/mod.rs", "use tidegate_topics::EntryId;", 0),
        ("state/reports/mod.rs", "use super::super::topics;", 1),
        ("lib.rs", "use self::views::Views;", 0),
        ("loose.rs", "", 1),
    ] {
        let found = CONTROL.violations(Path::new(file), text);
        assert_eq!(found.len(), violations, "{file}: {text}: {found:?}");
    }
}

/// The `pulsar` crate's client decompresses without a limit and stalls on malformed messages; `tidegate_pulsar::wire`
/// replaces it.
#[test]
fn source_code_imports_only_message_types_from_third_party_pulsar_crate() {
    let mut wrong = Vec::new();
    for path in sources(Path::new("src")) {
        let code = code(&path);
        for (at, _) in code.match_indices("pulsar::") {
            let is_ours = code[..at].ends_with("tidegate_");
            if !is_ours && !code[at..].starts_with("pulsar::message::") {
                let used: String = code[at..].chars().take_while(|c| *c != '\n').collect();
                wrong.push(format!("{}: {used}", path.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Returns whether the first paragraph of the file's comment ends with `[pure]`.
fn is_marked_pure(path: &Path) -> bool {
    let text = fs::read_to_string(path).unwrap();
    let about = text.lines().map_while(|line| line.strip_prefix("//! "));
    about.last().is_some_and(|last| last.ends_with("`[pure]`"))
}

#[test]
fn source_files_declared_free_of_io_use_no_io_apis() {
    let pure: Vec<PathBuf> = sources(Path::new("src")).into_iter().filter(|path| is_marked_pure(path)).collect();
    assert!(pure.len() > 200, "{} files are marked pure", pure.len());
    let uses = |path: &PathBuf| {
        // These two are the codes of problems.
        let code = code(path).replace("ClockWrong", "").replace("ClockJumped", "");
        IMPURE.iter().filter(|word| code.contains(**word)).map(|word| format!("{}: {word}", path.display())).collect()
    };
    let wrong: Vec<String> = pure.iter().flat_map(|path| -> Vec<String> { uses(path) }).collect();
    assert!(wrong.is_empty(), "these files are marked pure:\n{}", wrong.join("\n"));
}

#[test]
fn source_files_are_short_and_start_with_module_comment() {
    let mut wrong = Vec::new();
    for path in sources(Path::new("src")).into_iter().chain(sources(Path::new("tests"))) {
        let text = fs::read_to_string(&path).unwrap();
        if !text.starts_with("//!") {
            wrong.push(format!("{} does not start with what it is about (//!)", path.display()));
        }
        let lines = text.lines().count();
        if lines > FILE_LINES_MAX {
            wrong.push(format!("{} has {lines} lines; look for the second thing in it", path.display()));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn module_with_a_folder_starts_in_its_mod_file() {
    let files = sources(Path::new("src")).into_iter().chain(sources(Path::new("tests")));
    let wrong: Vec<PathBuf> = files.filter(|path| path.with_extension("").is_dir()).collect();
    assert!(wrong.is_empty(), "move each of {wrong:?} into its folder, as mod.rs");
}

/// The compiler allows such a dependency, but a change in the cloud would then rebuild the gateway.
#[test]
fn gateway_and_shared_crates_depend_on_no_cloud_crate() {
    let manifest = |dir: &Path| fs::read_to_string(dir.join("Cargo.toml")).unwrap().parse::<toml::Table>().unwrap();
    let may_use_cloud = |dir: &Path| ["src/cloud", "src/broker", "src/cli"].iter().any(|top| dir.starts_with(top));
    let workspace = manifest(Path::new("."));
    let crates: BTreeMap<&String, &Path> = workspace["workspace"]["dependencies"]
        .as_table()
        .unwrap()
        .iter()
        .filter_map(|(name, entry)| Some((name, Path::new(entry.get("path")?.as_str()?))))
        .collect();
    for dir in crates.values().filter(|dir| dir.starts_with("src") && !may_use_cloud(dir)) {
        let manifest = manifest(dir);
        let tables = ["dependencies", "dev-dependencies"].iter().filter_map(|kind| manifest.get(*kind)?.as_table());
        for used in tables.flat_map(toml::Table::keys).filter_map(|name| crates.get(name)) {
            assert!(used.starts_with("src") && !may_use_cloud(used), "{} uses {}", dir.display(), used.display());
        }
    }
}

#[test]
fn no_crate_lies_inside_another() {
    let files = sources(Path::new("src"));
    let crates: BTreeSet<&Path> =
        files.iter().map(|path| crate_of(path)).filter(|dir| dir.starts_with("src")).collect();
    let wrong: Vec<_> =
        crates.iter().filter(|dir| dir.ancestors().skip(1).any(|outer| crates.contains(outer))).collect();
    assert!(wrong.is_empty(), "{wrong:?}");
}

#[test]
fn unsafe_code_is_confined_to_three_files() {
    let unsafe_files: Vec<_> =
        sources(Path::new("src")).into_iter().filter(|p| code(p).split_whitespace().any(|w| w == "unsafe")).collect();
    let allowed =
        ["src/storage/native.rs", "src/common/net/tcp_info.rs", "src/common/sys/kernel_clock.rs"].map(PathBuf::from);
    assert!(unsafe_files.iter().all(|p| allowed.contains(p)), "{unsafe_files:?}");
}

#[test]
fn architecture_tours_are_short_and_name_existing_files() {
    let page = fs::read_to_string("ARCHITECTURE.md").unwrap();
    for (tour, files_max) in [("### An event,", 40), ("### A configuration,", 60)] {
        let (_, tour) = page.split_once(tour).unwrap();
        let steps = tour.split("\n### ").next().unwrap().lines().filter(|line| line.starts_with("| "));
        let mut files = Vec::new();
        for groups in steps.filter_map(|step| step.split(" | ").nth(1)) {
            for group in groups.split(';') {
                let names = group.split('`').skip(1).step_by(2);
                let dir = names.clone().next().filter(|name| name.ends_with('/')).unwrap_or_default();
                files.extend(names.filter(|name| !name.ends_with('/')).map(|name| format!("src/{dir}{name}")));
            }
        }
        let missing: Vec<_> = files.iter().filter(|file| !Path::new(file).is_file()).collect();
        assert!(missing.is_empty(), "the tour names {missing:?}");
        assert!((1..=files_max).contains(&files.len()), "{} files; at most {files_max}", files.len());
    }
}

/// Returns the files of `dir` that are not tests or their helpers.
fn product_sources(dir: &str) -> Vec<PathBuf> {
    let is_test = |part: &std::ffi::OsStr| {
        let part = part.to_str().unwrap().trim_end_matches(".rs");
        part == "testing" || part.ends_with("tests")
    };
    sources(Path::new(dir)).into_iter().filter(|path| !path.iter().any(is_test)).collect()
}

/// Returns the name of the type that a line starts an `impl` block for.
fn implemented_type(line: &str) -> Option<&str> {
    let mut depth = 0;
    let mut outside_generics = Vec::new();
    for token in tokens(line.strip_prefix("impl").filter(|rest| rest.starts_with([' ', '<']))?) {
        match token {
            "<" => depth += 1,
            ">" => depth -= 1,
            "{" | "where" => break,
            _ if depth == 0 => outside_generics.push(token),
            _ => {}
        }
    }
    outside_generics.pop()
}

/// Returns the folder of the crate that has the file.
fn crate_of(path: &Path) -> &Path {
    path.ancestors().find(|dir| dir.join("Cargo.toml").is_file()).unwrap()
}

#[test]
fn no_type_has_impl_blocks_in_more_than_three_files() {
    // Several types of a crate can have one name. Each file that defines one may extend it in two more files.
    let mut extending: BTreeMap<(PathBuf, String), BTreeSet<PathBuf>> = BTreeMap::new();
    for path in product_sources("src") {
        let code = code(&path);
        let definitions = code.lines().filter(|line| line.contains("struct ") || line.contains("enum "));
        let words: Vec<&str> = definitions.flat_map(tokens).collect();
        let defines = |name: &str| words.windows(2).any(|pair| pair == ["struct", name] || pair == ["enum", name]);
        for name in code.lines().filter_map(implemented_type).filter(|name| *name != "String" && !defines(name)) {
            extending.entry((crate_of(&path).to_owned(), name.to_owned())).or_default().insert(path.clone());
        }
    }
    assert!(extending.len() > 10, "{extending:?}");
    extending.retain(|_, files| files.len() > 2);
    assert!(extending.is_empty(), "give these parts an owner of their own: {extending:#?}");
}

/// Returns whether `code` has a `Result` whose error is a `String`.
fn has_string_error(code: &str) -> bool {
    let words: Vec<&str> = code.lines().flat_map(tokens).collect();
    // For each open `<`, whether it belongs to a `Result`.
    let mut open = Vec::new();
    for (at, word) in words.iter().enumerate().skip(1) {
        match *word {
            "<" => open.push(words[at - 1] == "Result"),
            ">" if words[at - 1] != "-" => {
                let is_result = open.pop() == Some(true);
                if is_result && words[..at].ends_with(&[",", "String"]) {
                    return true;
                }
            }
            _ => {}
        }
    }
    false
}

#[test]
fn errors_are_never_strings() {
    let wrong: Vec<PathBuf> = product_sources("src").into_iter().filter(|path| has_string_error(&code(path))).collect();
    assert!(wrong.is_empty(), "give the errors a type in {wrong:#?}");
}

#[test]
fn source_checks_find_impl_blocks_and_string_errors() {
    assert_eq!(implemented_type("impl<T: Into<u8>> fmt::Display for state::Slot<'_, T> {"), Some("Slot"));
    assert_eq!(implemented_type("implicit = 1;"), None);
    assert!(has_string_error("fn read() -> Result<Vec<(u8, u8)>, String> {"));
    assert!(!has_string_error("fn read() -> Result<BTreeMap<u8, String>, ReadError> {"));
}

/// Returns whether `line` builds or matches a path of an API. A sentence or an example for people may name one.
fn spells_route(line: &str) -> bool {
    const PATHS: [&str; 6] = ["/v1/", "/trigger/", "/healthz\"", "/readyz\"", "/metrics\"", "/openapi.json\""];
    const BEFORE: [&str; 6] = ["\"", "}", "\"GET ", "\"POST ", "\"PUT ", "\"DELETE "];
    let mut found = PATHS.iter().flat_map(|path| line.match_indices(path));
    line.contains("\"v1\" /") || found.any(|(at, _)| BEFORE.iter().any(|before| line[..at].ends_with(before)))
}

#[test]
fn only_the_route_tables_spell_paths() {
    let tables =
        ["src/api/routes.rs", "src/edge/ingest/http/paths.rs", "src/fleet/join/messages.rs"].map(PathBuf::from);
    let mut wrong = Vec::new();
    for path in product_sources("src").iter().filter(|path| !tables.contains(path)) {
        // `code` would cut a URL at its `//`.
        let text = fs::read_to_string(path).unwrap();
        let lines = text.lines().take_while(|line| *line != "mod tests {").map(str::trim);
        for line in lines.filter(|line| !line.starts_with("//") && spells_route(line)) {
            wrong.push(format!("{}: {line}", path.display()));
        }
    }
    assert!(wrong.is_empty(), "use an Operation of the server, or one of the gateway's paths:\n{}", wrong.join("\n"));
}

#[test]
fn route_check_finds_paths_but_not_sentences() {
    assert!(spells_route(r#"cloud.get("/v1/status")"#));
    assert!(spells_route(r#"format!("http://{address}/healthz")"#));
    assert!(spells_route(r#"route: "POST /v1/events","#));
    assert!(spells_route(r#"path!("v1" / "events")"#));
    assert!(!spells_route(r#""see /v1/status for the reason""#));
}
