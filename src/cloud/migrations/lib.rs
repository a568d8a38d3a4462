//! Converts what earlier releases have stored on the server. `tidegate-migrations` explains how a migration works.
//!
//! | What data format 1 has stored | Module | Converted |
//! |---|---|---|
//! | History's database | [`history`] | in one transaction, before history opens it |
//! | `alerts.json` | [`alerts`] | when the file is loaded |
//! | Snapshots of the reports | [`reports`] | when the file is loaded |
//! | Reports and stored episodes | [`reports`] | at each read, because they are logs |
//! | The rollout log and its snapshots | [`rollouts`] | at each read |
//! | Rules in the descriptions topic | [`rules`] | at each read |
//! | A gateway's label `name` | none | to its name, in the fold of the keys topic, which knows whether that is free |
//!
//! A restore puts the old files and topics back as they were, so the same migrations apply. All other formats are those
//! of data format 2 already. [`data_format`] refuses the data that no migration reads.

pub use tidegate_migrations::{Migration, apply, read};

pub mod alerts;
pub mod data_format;
pub mod history;
pub mod reports;
pub mod rollouts;
pub mod rules;

/// Gives a result the `code` with which its `reason` starts, as in "older: it runs 0.4.0".
fn add_code(result: &mut serde_json::Value) {
    let text = result["reason"].as_str().unwrap_or_default();
    let first = text.split(':').next().unwrap_or_default();
    let is_code = first.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
    let code = if is_code { first.to_owned() } else { String::new() };
    tidegate_migrations::add(result, "code", code);
}
