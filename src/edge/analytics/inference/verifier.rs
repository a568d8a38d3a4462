//! Interface through which inference checks model files before it runs them. No model runs until a verifier is
//! installed.

use std::sync::{Arc, OnceLock};

use tidegate_fleet::manifest::{Manifest, VerifyError};

/// Confirms that model files match their signed manifests.
pub trait ModelVerifier: Send + Sync {
    /// Returns whether this process has read the model version in full and verified it against its signed manifest.
    fn is_verified(&self, model: &str, version: u64) -> bool;

    /// Checks that `bytes` match the model version's signed manifest and that the model is meant for scoring.
    /// Returns the manifest.
    fn check(&self, model: &str, version: u64, bytes: &[u8]) -> Result<Manifest, VerifyError>;
}

/// Shared slot for the [`ModelVerifier`], empty until one is installed.
pub type VerifierSlot = Arc<OnceLock<Arc<dyn ModelVerifier>>>;
