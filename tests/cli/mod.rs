//! Tests the commands of the built binary, its configuration reloads and its systemd notifications.

mod config;
mod doctor;
mod doctor_pulsar;
mod man_pages;
mod outage_estimate;
mod outbox;
mod quarantine;
mod reload;
mod service_manager;
mod support_bundle;

use std::path::Path;

use crate::support::binary;
use crate::support::process::run;
use serde_json::Value;

/// Exit code and findings of `tidegate doctor`.
struct DoctorOutput {
    code: i32,
    findings: Vec<Value>,
}

impl DoctorOutput {
    /// Returns the finding of `check` and `level` whose text or remedy contains `words`. Panics if there is none.
    fn has(&self, check: &str, level: &str, words: &str) -> &Value {
        let of = |f: &&Value| f["check"] == check && f["level"] == level;
        let text = |f: &Value| format!("{} / {} / {}", f["what"], f["why"], f["do"]);
        let found = self.findings.iter().filter(of).find(|f| text(f).contains(words));
        found.unwrap_or_else(|| panic!("no {level} of {check} with {words:?} in {:#?}", self.findings))
    }

    /// Asserts that there are no errors.
    fn is_fine(&self) {
        let errors: Vec<_> = self.findings.iter().filter(|f| f["level"] == "error").collect();
        assert!(errors.is_empty() && self.code == 0, "exit code {}: {errors:#?}", self.code);
    }
}

/// `tidegate doctor --json` on `config`, written to `dir/NAME.toml`.
fn examined(dir: &Path, name: &str, config: &str) -> DoctorOutput {
    let file = dir.join(format!("{name}.toml"));
    std::fs::write(&file, config).unwrap();
    let (code, out, err) = run(binary(), &["doctor", "--json", "--config", file.to_str().unwrap()]);
    let mut report: Value = serde_json::from_str(&out).unwrap_or_else(|e| panic!("{e}: {out}{err}"));
    assert_eq!(report["healthy"], code == 0, "{report:#}");
    let Value::Array(findings) = report["findings"].take() else { panic!("{report:#}") };
    DoctorOutput { code, findings }
}
