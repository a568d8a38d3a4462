//! Knowledge with its age, so that nothing old looks current. `[pure]`

use serde::{Deserialize, Serialize};

/// A value that a gateway has reported, with the time at which it was true.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(inline))]
pub struct Dated<T> {
    pub value: T,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub at: String,
    /// Whether the gateway is online, and so reports changes. Otherwise the value may be anything by now.
    pub is_current: bool,
}
