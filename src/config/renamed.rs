//! Configuration keys that were renamed. [pure]
//!
//! The old name is still accepted, with a warning, in files, environment variables and pushed documents. Signed
//! documents that are stored on gateways cannot be edited, so an entry must stay as long as such documents may exist.

/// The renamed keys as (section, old name, new name).
pub(super) const RENAMED: [(&str, &str, &str); 11] = [
    ("identity", "max_events", "max_events_per_second"),
    ("identity", "max_bytes", "max_bytes_per_second"),
    ("identity", "total_events", "total_events_per_second"),
    ("identity", "total_bytes", "total_bytes_per_second"),
    ("outbox", "dead_letters", "max_dead_letter_bytes"),
    ("uplink", "repeat_last", "failover_resend"),
    ("downlink", "roots", "root_keys"),
    ("downlink", "artefact_keys", "artifact_keys"),
    ("downlink", "confirm", "trial_timeout"),
    ("control", "roots", "root_keys"),
    ("control", "artefact_keys", "artifact_keys"),
];

/// Returns the name that `key` had before it was renamed.
pub(super) fn old_name(section: &str, key: &str) -> Option<&'static str> {
    RENAMED.into_iter().find(|(of, _, new)| *of == section && *new == key).map(|(_, old, _)| old)
}

/// Returns the new name of `key` if it is an old name, and otherwise `key` itself.
pub(super) fn current_name<'k>(section: &str, key: &'k str) -> &'k str {
    RENAMED.into_iter().find(|(of, old, _)| *of == section && *old == key).map_or(key, |(_, _, new)| new)
}

/// Returns the current name of `key`, followed by its old name if it has one. `key` may be either of them.
pub(super) fn spellings<'k>(section: &str, key: &'k str) -> Vec<&'k str> {
    let current = current_name(section, key);
    match old_name(section, current) {
        Some(old) => vec![current, old],
        None => vec![current],
    }
}

/// Returns the warning text for a key that was renamed to `new` but is still set under its old name.
pub fn old_name_warning(new: &str) -> String {
    format!("was renamed to {new}; use the new name")
}

/// Returns the error text for a renamed key that is set under both its old and its new name.
pub fn both_names_error(new: &str) -> String {
    format!("is the old name of {new}, which is also set; remove the old one")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::diff::{documents, policy_input};
    use crate::document::Document;
    use crate::overlay::{self, FileChecks, OverlaidConfig, PushedDocument, check_alone};
    use crate::table::{Section, variable};
    use crate::{CloudConfig, ConfigErrors, EdgeConfig, Env, Warning, cloud, edge};

    /// Returns a valid value other than the default, as it is written in a variable and in TOML.
    fn sample(new: &str) -> (String, String) {
        let key = crate::key_text::format_public_key(&[2; 32]);
        match new {
            "root_keys" | "artifact_keys" => (key.clone(), format!("[{key:?}]")),
            "failover_resend" | "trial_timeout" => ("90s".to_owned(), "\"90s\"".to_owned()),
            _ => ("2097152".to_owned(), "2097152".to_owned()),
        }
    }

    fn lines(warnings: &[Warning]) -> Vec<String> {
        warnings.iter().map(ToString::to_string).collect()
    }

    /// Loads `text` in the mode that has `section`. Returns the non-default settings and the warnings.
    fn load(section: &str, text: &str, env: Env) -> Result<(Vec<String>, Vec<String>), ConfigErrors> {
        let (document, env) = (Document::new("f", text.to_owned()), env.on_host("press-7"));
        if section == cloud::Control::NAME {
            CloudConfig::read(&document, &env).map(|(config, warnings)| (config.effective(), lines(&warnings)))
        } else {
            EdgeConfig::read(&document, &env).map(|(config, warnings)| (config.effective(), lines(&warnings)))
        }
    }

    fn push(local: &str, text: &str, env: Env) -> Result<OverlaidConfig, ConfigErrors> {
        let base = Document::new("edge.toml", local.to_owned());
        overlay::read(base, PushedDocument { name: "p", text }, &env.on_host("press-7"), FileChecks::Local)
    }

    #[test]
    fn an_old_name_in_a_file_sets_the_new_key_with_one_warning() {
        for (section, old, new) in RENAMED {
            let (_, value) = sample(new);
            let file = |key: &str| format!("[{section}]\n{key} = {value}\n");
            let (expected, warnings) = load(section, &file(new), Env::empty()).unwrap();
            assert!(warnings.is_empty(), "{warnings:?}");
            assert!(expected.iter().any(|line| line.starts_with(&format!("{section}.{new} = "))), "{expected:?}");

            let column = old.len() + 4;
            let warning = format!("f:2:{column}: {section}.{old}: was renamed to {section}.{new}; use the new name");
            assert_eq!(load(section, &file(old), Env::empty()).unwrap(), (expected, vec![warning]));

            let both = format!("{}{new} = {value}\n", file(old));
            let error = load(section, &both, Env::empty()).unwrap_err().to_string();
            assert!(error.contains(&format!("{section}.{old}: is the old name of {section}.{new}")), "{error}");
        }
    }

    #[test]
    fn an_old_variable_sets_the_new_key_with_one_warning() {
        for (section, old, new) in RENAMED {
            let (value, _) = sample(new);
            let (old, new) = (variable(section, old), variable(section, new));
            let env = |names: &[&str]| Env::of(names.iter().map(|name| (*name, value.as_str())));
            let (expected, _) = load(section, "", env(&[new.as_str()])).unwrap();
            let warning = format!("{old}: was renamed to {new}; use the new name");
            assert_eq!(load(section, "", env(&[old.as_str()])).unwrap(), (expected, vec![warning]));

            let error = load(section, "", env(&[old.as_str(), new.as_str()])).unwrap_err().to_string();
            assert!(error.starts_with(&format!("{old}: is the old name of {new}")), "{error}");
        }
        // Like every variable of the other mode, it is ignored silently.
        let (_, warnings) = load(edge::Node::NAME, "", Env::of([("TIDEGATE_CONTROL_ROOTS", "x")])).unwrap();
        assert!(warnings.is_empty(), "{warnings:?}");
    }

    #[test]
    fn precedence_between_sources_does_not_depend_on_the_spelling() {
        let names = ["max_events", "max_events_per_second"];
        let set = |key: &str, value: u64| format!("[identity]\n{key} = {value}\n");
        for pushed in names {
            for other in names {
                let overlaid = push(&set(other, 1), &set(pushed, 2), Env::empty()).unwrap();
                assert_eq!(overlaid.config.identity.max_events_per_second, 2, "{pushed} over {other}");
                assert_eq!(overlaid.warnings.len(), usize::from(pushed == "max_events"), "{:?}", overlaid.warnings);

                let name = variable("identity", other);
                let overlaid = push("", &set(pushed, 2), Env::of([(name.as_str(), "3")])).unwrap();
                assert_eq!(overlaid.config.identity.max_events_per_second, 3, "{name} over {pushed}");
                let warnings = lines(&overlaid.warnings);
                assert!(warnings.iter().any(|line| line.contains(&format!("{name} is set on"))), "{warnings:?}");
            }
        }
        let both = "[identity]\nmax_events = 1\nmax_events_per_second = 2\n";
        let error = push("", both, Env::empty()).unwrap_err().to_string();
        assert!(error.starts_with("p:2:14: identity.max_events: is the old name of"), "{error}");
    }

    #[test]
    fn a_policy_sees_both_names_whichever_the_document_uses() {
        let old = check_alone(PushedDocument { name: "p", text: "[identity]\nmax_events = 5\n" }).unwrap();
        let new = check_alone(PushedDocument { name: "p", text: "[identity]\nmax_events_per_second = 5\n" }).unwrap();
        let expected = json!({ "identity": { "max_events": 5, "max_events_per_second": 5 } });
        assert_eq!(policy_input(&old), expected);
        assert_eq!(policy_input(&new), expected);
        assert_eq!(old.sets, new.sets);
        assert!(documents(&old, &new).is_empty());
    }
}
