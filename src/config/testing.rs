//! Checks that the tests of `edge.toml` and `cloud.toml` share.

#![allow(clippy::unwrap_used)] // only for tests

use std::path::PathBuf;

use crate::syntax::problem::ConfigErrors;
use crate::syntax::table::Section;
use crate::syntax::value_types::ValueType;

/// Asserts that the file `name` in `config/` has the `generated` text, after rewriting it if that was asked for.
pub fn compare(name: &str, generated: &str) {
    let path = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../config")).join(name);
    if std::env::var_os("TIDEGATE_REWRITE_CONFIG").is_some() {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, generated).unwrap();
    }
    let file = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        file == generated,
        "config/{name} is not what the keys generate; rewrite it: TIDEGATE_REWRITE_CONFIG=1 cargo test --lib \
             config"
    );
}

/// Uncomments each setting in turn and checks that the file loads and that a default value changes nothing.
pub fn each_setting_loads(text: &str, load: impl Fn(&str) -> Result<Vec<String>, ConfigErrors>, default: &[String]) {
    let lines: Vec<&str> = text.lines().collect();
    let mut tried = 0;
    for (i, line) in lines.iter().enumerate() {
        let Some(setting) = line.strip_prefix('#').filter(|l| l.starts_with(|c: char| c.is_ascii_lowercase())) else {
            continue;
        };
        // Skip examples that name a missing file or need another key. The lines after `#[[` depend on each other.
        let together = [
            "ca_file",
            "tls_listen",
            "wss_listen",
            "certificate_file",
            "key_file",
            "password_file",
            "secret_key_file",
            "controller_key ",
            "policy ",
            "operators_file",
            "bundle_file",
            "secret_file",
            "token_key_file",
            "preset ",
            "base_topic",
        ];
        if together.iter().any(|key| setting.starts_with(key)) || text[..text.find(line).unwrap()].ends_with("]]\n") {
            continue;
        }
        let mut changed = lines.clone();
        changed[i] = setting;
        let effective = load(&changed.join("\n"));
        assert!(effective.is_ok(), "{setting}: {effective:?}");
        let example = lines[i - 1].contains("example") || lines[i - 1].contains("Default:");
        assert!(example || effective.as_deref() == Ok(default), "{setting}: {effective:?}");
        tried += 1;
    }
    assert!(tried > 10, "{tried}");
}

/// Returns the keys of `S` that the error for a URL with credentials mentions.
pub fn keys_named<S: Section>(url: &impl ValueType, text: &str) -> Vec<&'static str> {
    let refusal = url.parse_text(text).err().unwrap().to_string();
    assert!(refusal.starts_with("contains credentials") && !refusal.contains("s3cret"), "{refusal}");
    let is_named = |name: &&str| refusal.split([' ', ',']).any(|word| word == *name);
    S::keys().into_iter().map(|key| key.name).filter(is_named).collect()
}
