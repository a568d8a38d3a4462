//! The receivers of a fleet's notifications. [pure]

use serde::{Deserialize, Serialize};

use tidegate_readings::rules::{Labels, Severity};

/// One `[[notify]]` table.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Receiver {
    pub name: String,
    /// `http://`, `https://`, or for e-mail `smtp://` or `smtps://`. All but its scheme, host and port is a secret.
    pub url: String,
    pub format: NotifyFormat,
    /// A bearer token, a complete `Authorization` value such as `Basic …`, or the password for SMTP.
    pub token: Option<String>,
    /// The CA certificates that verify the receiver, as PEM. Without them, the system's CAs are trusted.
    pub ca: Option<String>,
    /// The sender's address for e-mail.
    pub from: Option<String>,
    /// The recipients' addresses for e-mail.
    pub to: Vec<String>,
    /// The labels that an alert must have. In their values, `*` matches any characters.
    pub labels: Labels,
    /// The lowest severity that the receiver gets.
    pub severity: Severity,
    /// The time after which an alert that nobody has acknowledged is sent again, or a heartbeat's interval.
    pub repeat_ms: Option<i64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NotifyFormat {
    Webhook,
    Alertmanager,
    Text,
    Chat,
    Email,
    /// No alerts, but a request at each `repeat_ms` while the cloud can raise and send them.
    Heartbeat,
}

impl Default for Receiver {
    fn default() -> Self {
        Self {
            name: String::new(),
            url: String::new(),
            format: NotifyFormat::Webhook,
            token: None,
            ca: None,
            from: None,
            to: Vec::new(),
            labels: Labels::new(),
            severity: Severity::Info,
            repeat_ms: None,
        }
    }
}

impl std::fmt::Debug for Receiver {
    /// Leaves out the secrets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Receiver").field("name", &self.name).field("format", &self.format).finish_non_exhaustive()
    }
}
