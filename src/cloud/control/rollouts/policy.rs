//! Evaluates a Rego policy that can veto a document before any gateway gets it, regardless of who signed it. `[pure]`
//!
//! A policy is a package `tidegate` with a set of messages named `deny`. A document passes if the set is empty. The
//! input is what the document sets (`config::settings::policy_input`), without any gateway data. Any evaluation error
//! counts as a veto.

use regorus::{Engine, Value};

use tidegate_config::overlay::OverlaidConfig;
use tidegate_config::settings::policy_input;

/// Maximum size of a policy, in bytes. Real policies have a few hundred lines. regorus itself limits their depth.
pub const POLICY_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of denial reasons returned for one document.
const REASONS_MAX: usize = 50;

/// Path of the Rego rule that lists the denial reasons.
const DENY: &str = "data.tidegate.deny";

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    #[error("{name}: the policy is {bytes} bytes, but the limit is {POLICY_BYTES_MAX}")]
    TooLarge { name: String, bytes: usize },
    #[error("{name}: invalid Rego policy: {reason}")]
    Syntax { name: String, reason: String },
    #[error(
        "{name}: the policy has no set \"deny\" in package tidegate; start with `package tidegate` and add rules \
         such as: deny contains \"why\" if {{ … }}"
    )]
    NoDeny { name: String },
    #[error("{name}: the policy cannot be evaluated, so the document is rejected: {reason}")]
    Failed { name: String, reason: String },
}

/// A parsed Rego policy for configuration documents.
pub struct DocumentPolicy {
    name: String,
    // Parsed once. Each evaluation uses a clone, so that no state carries over between documents.
    engine: Engine,
}

impl DocumentPolicy {
    /// Parses the policy in `text`. `name` identifies it in error messages.
    pub fn read(name: &str, text: &str) -> Result<Self, PolicyError> {
        let named = || name.to_owned();
        if text.len() > POLICY_BYTES_MAX {
            return Err(PolicyError::TooLarge { name: named(), bytes: text.len() });
        }
        let mut engine = Engine::new();
        let package = engine
            .add_policy(named(), text.to_owned())
            .map_err(|e| PolicyError::Syntax { name: named(), reason: e.to_string() })?;
        if package != "data.tidegate" {
            return Err(PolicyError::NoDeny { name: named() });
        }
        let policy = Self { name: named(), engine };
        // Check with an empty input that `deny` evaluates to a set.
        policy.evaluate(Value::new_object())?;
        Ok(policy)
    }

    /// Returns the reasons why the policy denies `document`. An empty list means that it passes.
    pub fn reasons(&self, document: &OverlaidConfig) -> Result<Vec<String>, PolicyError> {
        let input = Value::from_json_str(&policy_input(document).to_string())
            .map_err(|e| PolicyError::Failed { name: self.name.clone(), reason: e.to_string() })?;
        self.evaluate(input)
    }

    fn evaluate(&self, input: Value) -> Result<Vec<String>, PolicyError> {
        let mut engine = self.engine.clone();
        engine.set_input(input);
        // Without strict mode, a builtin with invalid arguments only makes its rule fail, and the document would pass.
        engine.set_strict_builtin_errors(true);
        let denied = engine.eval_rule(DENY.to_owned()).map_err(|error| {
            let name = self.name.clone();
            let reason = error.to_string();
            if reason == "not a valid rule path" {
                PolicyError::NoDeny { name }
            } else {
                PolicyError::Failed { name, reason }
            }
        })?;
        let Value::Set(reasons) = denied else { return Err(PolicyError::NoDeny { name: self.name.clone() }) };
        let reason = |value: &Value| match value {
            Value::String(text) => text.to_string(),
            other => other.to_string(),
        };
        Ok(reasons.iter().take(REASONS_MAX).map(reason).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use tidegate_config::overlay::{PushedDocument, check_alone};

    const EXAMPLE: &str = include_str!("../../../../config/policy.rego");

    fn reasons(policy: &str, text: &str) -> Vec<String> {
        let document = check_alone(PushedDocument { name: "p", text }).unwrap();
        DocumentPolicy::read("policy.rego", policy).unwrap().reasons(&document).unwrap()
    }

    #[test]
    fn example_rego_policy_rejects_unsafe_documents_and_accepts_safe_ones() {
        for good in [
            "",
            "[log]\nlevel = \"debug\"\n",
            "[uplink]\npulsar = [\"pulsar+ssl://broker.example.com\", \"pulsar+ssl://eu.example.com:7\"]\n",
            "http.listen = \"127.0.0.1:80\"\nmqtt.listen = \"off\"\n",
            "mqtt.tls_listen = \"0.0.0.0:8883\"\nidentity.mode = \"required\"\n",
            "[outbox]\nmax_bytes = \"100MiB\"\ndurability = \"disk\"\n",
            "[[bridge]]\nname = \"b\"\nurl = \"mqtts://b.example.com\"\nuser_name = \"u\"\npassword_file = \"/p\"\n",
        ] {
            assert_eq!(reasons(EXAMPLE, good), [""; 0], "{good}");
        }
        for (bad, words) in [
            (
                "[uplink]\npulsar = [\"pulsar+ssl://a.example.com\", \"pulsar://b.example.com\"]",
                "pulsar://b.example.com:6650 has no TLS",
            ),
            ("[uplink]\npulsar = [\"pulsar+ssl://evil.example\"]", "evil.example is not one of our hosts"),
            // A name that only looks like ours.
            ("[uplink]\npulsar = [\"pulsar+ssl://evilexample.com\"]", "evilexample.com is not one of our hosts"),
            (
                "[uplink]\nstandby = [\"w pulsar://w.example.com\"]",
                "uplink.standby: pulsar://w.example.com:6650 has no TLS",
            ),
            ("[[bridge]]\nname = \"b\"\nurl = \"mqtt://b.example.com\"", "has no TLS; write mqtts://"),
            ("mqtt.listen = \"0.0.0.0:1883\"\nidentity.mode = \"required\"", "mqtt.listen: 0.0.0.0:1883 has no TLS"),
            ("[outbox]\nmax_bytes = 104857599", "outbox.max_bytes is less than 100 MiB"),
            ("[outbox]\ndurability = \"os\"", "outbox.durability must stay \"disk\""),
            ("[identity]\nmode = \"open\"", "identity.mode must not be \"open\""),
            ("[tls]\nclient_certificates = \"off\"", "tls.client_certificates must not be \"off\""),
            ("[uplink]\ntoken = \"abc\"", "uplink.token: write the token into a file"),
        ] {
            let found = reasons(EXAMPLE, bad);
            assert!(found.len() == 1 && found[0].contains(words), "{bad}: {found:?}");
        }
    }

    #[test]
    fn policy_input_contains_the_settings_of_the_document() {
        let text = "[http]\nmax_body = \"8MiB\"\nbody_timeout = \"90s\"\n[uplink]\npulsar = [\"pulsar://a\"]\ntoken = \
            \"s3cret\"\n\
                    [mqtt]\nmax_connections = 7\n[[lane]]\nname = \"a\"\n[document]\nversion = 3\n";
        let document = check_alone(PushedDocument { name: "p", text }).unwrap();
        assert_eq!(
            policy_input(&document),
            serde_json::json!({
                "document": { "version": 3, "needs": [], "gateways": [], "remove": [], "lock_out": [] },
                "http": { "max_body": 8_388_608, "body_timeout": 90.0 },
                "uplink": { "pulsar": ["pulsar://a:6650"], "token": "(secret)" },
                "mqtt": { "max_connections": 7 },
                "lane": [{
                    "name": "a", "types": [], "mqtt": [], "priority": 5, "weight": 1, "quiet_hours": [],
                    "on_full": "refuse",
                }],
            })
        );
    }

    #[test]
    fn invalid_or_failing_policy_rejects_every_document() {
        let read =
            |text: &str| DocumentPolicy::read("policy.rego", text).err().map(|e| e.to_string()).unwrap_or_default();
        let no_deny = "policy.rego: the policy has no set \"deny\" in package tidegate";
        for (text, words) in [
            ("", "policy.rego: invalid Rego policy"),
            ("package tidegate\ndeny contains", "policy.rego: invalid Rego policy"),
            ("package other\ndeny contains \"x\" if { false }", no_deny),
            ("package tidegate\nallow := true", no_deny),
            ("package tidegate\ndeny := true", no_deny),
            ("package tidegate\ndeny contains \"x\" if { allow }\nallow if { deny[_] }", "cannot be evaluated"),
        ] {
            let error = read(text);
            assert!(error.contains(words), "{text}: {error}");
        }
        assert!(read(&" ".repeat(POLICY_BYTES_MAX + 1)).contains("is 65537 bytes"));
        let deep = |n: usize| {
            format!(
                "package tidegate\n\nx := {}1{}\ndeny contains \"x\" if {{ x == 2 }}\n",
                "(".repeat(n),
                ")".repeat(n)
            )
        };
        assert_eq!(read(&deep(20)), "");
        assert!(read(&deep(40)).contains("expression nesting too deep"), "{}", read(&deep(40)));
        // An error in a builtin is a veto.
        let policy = "package tidegate\ndeny contains \"x\" if { to_number(input.log.level) > 3 }";
        let document = check_alone(PushedDocument { name: "p", text: "[log]\nlevel = \"warn\"" }).unwrap();
        let failed = DocumentPolicy::read("p.rego", policy).unwrap().reasons(&document);
        assert_matches!(failed, Err(PolicyError::Failed { .. }));
    }

    /// The result for a document does not depend on earlier evaluations.
    #[test]
    fn rego_policy_gives_same_result_for_document_on_repeated_evaluation() {
        let policy = DocumentPolicy::read("policy.rego", EXAMPLE).unwrap();
        let read = |text| check_alone(PushedDocument { name: "p", text }).unwrap();
        let bad = read("[outbox]\nmax_bytes = \"16MiB\"");
        let good = read("[log]\nlevel = \"warn\"");
        for _ in 0..3 {
            assert_eq!(policy.reasons(&bad).unwrap().len(), 1);
            assert_eq!(policy.reasons(&good).unwrap().len(), 0);
        }
    }
}
