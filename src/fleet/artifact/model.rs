//! The model entries of an assignment: which version of a model a gateway runs, and in which mode. `[pure]`

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::digest::Sha256Digest;
use crate::syntax_error::SyntaxError;
use tidegate_config::overlay::VERSION_MAX;

/// Maximum number of models per gateway. Each uses disk space and adds an entry to every report.
pub const MODELS_MAX: usize = 16;

/// The highest version of a model, release or document that may force later ones above it. A thief who signs a higher
/// one takes only that number, and one who signs this one leaves half of all numbers.
pub const COUNTED_VERSION_MAX: u64 = VERSION_MAX / 2;

/// Maximum length of a model name in bytes. The name appears in topic and directory names.
pub const NAME_BYTES_MAX: usize = 64;

/// A model name: 1 to 64 lowercase letters, digits or hyphens. It must not start or end with a hyphen, or be `lock`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct ModelName(String);

impl ModelName {
    pub fn parse(text: &str) -> Option<Self> {
        let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
        let is_well_formed = (1..=NAME_BYTES_MAX).contains(&text.len())
            && text.bytes().all(is_allowed)
            && !text.starts_with('-')
            && !text.ends_with('-');
        // Pulsar reserves `-partition-`, and the model store has a file named `lock` in the models directory.
        let is_reserved = text.split('-').any(|word| word == "partition") || text == "lock";
        (is_well_formed && !is_reserved).then(|| Self(text.to_owned()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ModelName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for ModelName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TryFrom<String> for ModelName {
    type Error = SyntaxError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or(SyntaxError::ModelName)
    }
}

impl From<ModelName> for String {
    fn from(name: ModelName) -> Self {
        name.0
    }
}

/// How a gateway runs an assigned model version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::IntoStaticStr)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "ModelMode"))]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "kebab-case")]
pub enum Mode {
    /// The gateway uses this version of the model.
    Active,
    /// The model version scores events alongside the active one for comparison, but raises no alarms.
    Shadow,
    /// No version of the model is in use.
    Off,
}

impl Mode {
    /// Returns the mode's serialized name.
    pub fn text(self) -> &'static str {
        self.into()
    }
}

/// A model version assigned to a gateway. Unknown fields are rejected, because ignoring them could skip a restriction
/// added by a newer release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ModelAssignment {
    pub name: ModelName,
    /// The version to run. Assigning an older version rolls the model back.
    pub version: u64,
    /// SHA-256 digest of the manifest's signed payload.
    pub digest: Sha256Digest,
    pub mode: Mode,
}

/// The reason why the models of an assignment are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ModelListError {
    #[error("it has {count} models, the limit is {MODELS_MAX}")]
    TooMany { count: usize },
    #[error("the version of model {name} is not between 1 and {VERSION_MAX}")]
    Version { name: ModelName },
    #[error("it lists the model {name} twice")]
    Duplicate { name: ModelName },
}

/// Checks the number of models, their version ranges, and that none is listed twice.
pub fn check(models: &[ModelAssignment]) -> Result<(), ModelListError> {
    if models.len() > MODELS_MAX {
        return Err(ModelListError::TooMany { count: models.len() });
    }
    if let Some(model) = models.iter().find(|model| !(1..=VERSION_MAX).contains(&model.version)) {
        return Err(ModelListError::Version { name: model.name.clone() });
    }
    // A model may appear twice only if exactly one of the entries is a shadow.
    let mut seen = BTreeSet::new();
    match models.iter().find(|model| !seen.insert((&model.name, model.mode == Mode::Shadow))) {
        Some(twice) => Err(ModelListError::Duplicate { name: twice.name.clone() }),
        None => Ok(()),
    }
}
