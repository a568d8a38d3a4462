//! Commands for a device and requests to a gateway, which the cloud signs and passes on. `[pure]`

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use tidegate_fleet::artifact::Action;
use tidegate_fleet::artifact::request::AnswerPart;

/// Request body of `POST /v1/gateways/{gateway}/devices/{device}/commands`, in the same format as on a gateway.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CommandRequest {
    pub name: String,
    /// Idempotency key, unique per device. Defaults to a random UUID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Time from now until the command expires, as a duration string.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_in: Option<String>,
    /// The command's parameters as JSON.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<Box<RawValue>>,
    /// The command's parameters as Base64-encoded bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_base64: Option<String>,
    /// Media type of the parameters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datacontenttype: Option<String>,
}

/// Request body of `POST /v1/gateways/{gateway}/requests`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct GatewayActionRequest {
    pub action: Action,
    /// Time for which the request waits for a gateway that is offline, as a duration string. The default is 24h, or 90d
    /// for `fetch-raw`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_in: Option<String>,
}

/// Response to a command or a request.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct SentCommand {
    pub id: String,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub expires: String,
}

/// Response of `GET /v1/gateways/{gateway}/requests/{request}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Answer {
    /// The parts that have arrived.
    pub parts: Vec<AnswerPart>,
}

/// Response of `GET /v1/gateways/{gateway}/requests/{request}/text`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct AnswerText {
    /// Null until the answer is complete.
    pub text: Option<String>,
    /// Why the gateway did not carry the request out.
    pub error: Option<String>,
}
