//! Operators, their roles and the log of their requests: `/v1/operator`, `/v1/operators` and `/v1/operator-log`.
//! `[pure]`

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Maximum length of an operator's name, in bytes.
const NAME_BYTES_MAX: usize = 64;

/// Returns whether `name` is a valid operator name: one ASCII word that renders the same everywhere.
pub fn is_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.@+".contains(c);
    // Clients drop `.` and `..` from a path.
    name.len() <= NAME_BYTES_MAX && name.chars().all(plain) && !matches!(name, "" | "." | "..")
}

/// Response of `GET /v1/operator`, and request of `POST /v1/operators`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Operator {
    /// Name under which the operator's changes appear in the operator log.
    pub name: String,
    pub role: Role,
}

/// One operator in the response of `GET /v1/operators`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "ListedOperator"))]
pub struct OperatorView {
    pub name: String,
    pub role: Role,
    /// Null for an entry of `control.operators_file`.
    pub added_by: Option<String>,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub added_at: Option<String>,
    /// False if the token has ended with the join secret, as in `tidegate keys recover`.
    pub is_valid: bool,
}

/// Response of `POST /v1/operators`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct OperatorToken {
    /// For `tidegate operators login`, and as a bearer token. The cloud keeps only its hash.
    pub token: String,
    /// Null if the cloud could not save a link.
    pub link: Option<SignInLink>,
}

/// A link that signs one browser in to the console. Response of `POST /v1/sign-in-links`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct SignInLink {
    pub url: String,
    /// The last part of the URL. The cloud keeps only its hash.
    pub secret: String,
    pub valid_seconds: i64,
    /// The rows of the URL's QR code, with `1` for dark and `0` for light. Empty unless a session has made the link.
    pub qr_code: Vec<String>,
}

/// Request of `POST /v1/session`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SignInRequest {
    /// The secret of a sign-in link.
    pub secret: String,
}

/// Response of `DELETE /v1/operators/{name}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct OperatorRemoval {
    pub warnings: Vec<String>,
}

/// An API client's access level. From lowest to highest: guest, viewer, operator and admin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "kebab-case")]
pub enum Role {
    /// An unauthenticated client, which may use only public routes.
    #[serde(skip_deserializing)]
    #[cfg_attr(feature = "testing", schemars(skip))]
    Guest,
    /// May read the state of the cloud and the fleet.
    Viewer,
    /// Has read access and may make changes, such as starting a rollout.
    Operator,
    /// Has full access, including control over which keys and gateways the cloud trusts.
    Admin,
}

impl Role {
    /// Returns the role's name as written in the operators file.
    pub fn text(self) -> &'static str {
        self.into()
    }
}

/// Response body of `/v1/operator-log`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "OperatorLog"))]
pub struct OperatorLogView {
    pub items: Vec<OperatorLogEntry>,
    /// Whether the log has older entries that are no longer cached in memory and can be read only from its topic in
    /// the broker.
    pub truncated: bool,
    /// Whether the broker has lost entries of the log.
    #[serde(default)]
    pub has_lost_entries: bool,
}

/// A change that an operator has requested. The log's topic stores it in this form.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct OperatorLogEntry {
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub at: String,
    pub by: String,
    pub from: IpAddr,
    /// The method and the path.
    pub request: String,
    /// The HTTP status of the response.
    pub status: u16,
    /// Details of the requested change, or the reason why the request was rejected.
    pub what: String,
}
