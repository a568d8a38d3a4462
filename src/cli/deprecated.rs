//! Accepts the old spellings of renamed commands and options for one release.
//!
//! The arguments are rewritten before clap parses them, so old spellings never appear in help, completions or manual
//! pages. To end support for a spelling, delete its row from [`RENAMED`].

use std::ffi::OsString;

/// Deprecated subcommands, options and option values that are still accepted, as (command, old name, new name).
const RENAMED: &[(&str, &str, &str)] = &[
    ("", "orders", "operator-log"),
    ("rollout", "pass", "promote"),
    ("rollout", "retire", "close"),
    ("rollout", "raise", "raise-numbers"),
    ("outbox", "dead", "dead-letters"),
    ("config push", "--approve", "--require-approval"),
    ("config rollback", "--approve", "--require-approval"),
    ("config rollback", "--to own", "--to local"),
    ("config keyring", "--artefact-key", "--artifact-key"),
    ("model rollout", "--approve", "--require-approval"),
    ("model rollout", "--gate-held", "--gate-latency"),
    ("model rollout", "--gate-disagreed", "--gate-disagreement"),
    ("devices rotate", "--finish", "--revoke-old"),
    ("keys signing", "--role artefact", "--role artifact"),
    #[cfg(feature = "edge")]
    ("edge", "--local", "--ignore-pushed"),
];

/// Replaces deprecated subcommands and options in `args` with their current names, and returns a warning for each.
/// `args` starts with the program name.
pub fn rewrite(args: &mut [OsString]) -> Vec<String> {
    let mut warnings = Vec::new();
    for &(command, old, new) in RENAMED {
        let Some(rest) = arguments_of(command, args) else { continue };
        let mut found = false;
        for index in 0..rest.len() {
            let respelled = respell(rest[..index].last(), &rest[index], old, new);
            if let Some(word) = respelled {
                rest[index] = word.into();
                found = true;
            }
        }
        if found {
            let prefix = format!("tidegate {command}");
            let prefix = prefix.trim_end();
            warnings.push(format!(
                "`{prefix} {old}` is deprecated and will be removed in the next release; use `{prefix} {new}`"
            ));
        }
    }
    warnings
}

/// Returns the arguments between `command` and `--`, or `None` if `args` invokes another command.
fn arguments_of<'a>(command: &str, args: &'a mut [OsString]) -> Option<&'a mut [OsString]> {
    let start = 1 + command.split_whitespace().count();
    let is_invoked = args.get(1..start)?.iter().map(|word| word.to_str()).eq(command.split_whitespace().map(Some));
    let end = args.iter().position(|word| word.to_str() == Some("--")).unwrap_or(args.len());
    if is_invoked { args.get_mut(start..end) } else { None }
}

/// Returns the replacement for a deprecated command-line argument, or `None` if `word` does not match `old`.
///
/// `previous` is the preceding argument, or `None` if `word` directly follows the command.
fn respell(previous: Option<&OsString>, word: &OsString, old: &str, new: &str) -> Option<String> {
    let word = word.to_str()?;
    if let (Some((option, old_value)), Some((_, new_value))) = (old.split_once(' '), new.split_once(' ')) {
        if word.split_once('=') == Some((option, old_value)) {
            return Some(format!("{option}={new_value}"));
        }
        let follows_option = previous.and_then(|previous| previous.to_str()) == Some(option);
        return (follows_option && word == old_value).then(|| new_value.to_owned());
    }
    if old.starts_with("--") {
        let value = word.strip_prefix(old)?;
        return (value.is_empty() || value.starts_with('=')).then(|| format!("{new}{value}"));
    }
    (previous.is_none() && word == old).then(|| new.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the rewritten command line, without the program name, and the warnings.
    fn rewritten(line: &str) -> (String, Vec<String>) {
        let words = std::iter::once("tidegate").chain(line.split_whitespace());
        let mut args: Vec<OsString> = words.map(OsString::from).collect();
        let warnings = rewrite(&mut args);
        let words: Vec<&str> = args[1..].iter().map(|word| word.to_str().unwrap()).collect();
        (words.join(" "), warnings)
    }

    #[test]
    fn every_old_spelling_is_replaced_with_one_warning() {
        for &(command, old, new) in RENAMED {
            let (line, warnings) = rewritten(&format!("{command} {old}"));
            assert_eq!(line, format!("{command} {new}").trim());
            assert_eq!(warnings.len(), 1, "{warnings:?}");
            assert!(warnings[0].ends_with(&format!("use `tidegate {line}`")), "{warnings:?}");
            assert_eq!(rewritten(&line), (line.clone(), Vec::new()));
        }
    }

    #[test]
    fn old_spellings_are_found_among_other_arguments() {
        for (old, new) in [
            ("outbox dead retry --all", "outbox dead-letters retry --all"),
            ("config rollback --all --to=own --wait", "config rollback --all --to=local --wait"),
            ("keys signing a.key --role artefact", "keys signing a.key --role artifact"),
            ("model rollout m 2 --all --gate-held=5ms", "model rollout m 2 --all --gate-latency=5ms"),
            (
                "config keyring --version 1 --key k --artefact-key a --artefact-key b",
                "config keyring --version 1 --key k --artifact-key a --artifact-key b",
            ),
        ] {
            let (line, warnings) = rewritten(old);
            assert_eq!((line.as_str(), warnings.len()), (new, 1));
            crate::help::command().try_get_matches_from(format!("tidegate {line}").split(' ')).unwrap();
        }
    }

    #[test]
    fn values_that_resemble_old_spellings_are_kept() {
        for line in [
            "",
            "nodes orders",
            "rollout show pass",
            "outbox peek dead",
            "config rollback --node own --reason=--approve",
            "replay read --to own",
            "keys signing artefact",
            "devices rotate -- --finish",
            "devices rotate a --finished",
        ] {
            assert_eq!(rewritten(line), (line.to_owned(), Vec::new()));
        }
    }

    #[test]
    fn clap_knows_the_new_names_and_not_the_old_ones() {
        let top = crate::help::command();
        for &(path, old, new) in RENAMED {
            let command = path.split_whitespace().fold(&top, |parent, name| parent.find_subcommand(name).unwrap());
            let exists = |name: &str| match name.strip_prefix("--") {
                Some(long) => command.get_arguments().any(|arg| arg.get_long() == Some(long)),
                None => command.find_subcommand(name).is_some(),
            };
            match new.split_once(' ') {
                Some((option, _)) => assert!(exists(option), "{path} {option}"),
                None => assert!(exists(new) && !exists(old), "{path}: {old} was renamed to {new}"),
            }
        }
    }
}
