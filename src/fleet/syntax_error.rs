//! The error for a text that is not the value that it should be. `[pure]`

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxError {
    #[error("a SHA-256 digest must have 64 hexadecimal digits")]
    Sha256Digest,
    #[error("a BLAKE3 hash must have 64 hexadecimal digits")]
    Blake3Hash,
    #[error("a fingerprint has 32 hexadecimal digits")]
    Fingerprint,
    #[error("a secret has 64 hexadecimal digits")]
    Secret,
    #[error("a model name must have 1 to 64 lower-case letters, digits or -")]
    ModelName,
    #[error("expected a version such as 0.3.1")]
    Version,
}
