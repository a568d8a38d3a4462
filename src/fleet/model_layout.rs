//! File and directory names that a gateway's model store writes, and that inference and other programs read.

/// Subdirectory of the data directory that holds the models.
pub const DIR: &str = "models";
/// Name of the model file inside the directory of a fully downloaded version.
pub const MODEL: &str = "model";
/// Name of the symlink to the active version, which other programs follow.
pub const CURRENT: &str = "current";
/// Name of the symlink to the shadow version, a model version that is evaluated alongside the active one.
pub const SHADOW: &str = "shadow";
