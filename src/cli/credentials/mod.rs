//! The server's keys, certificates and trust bundle, and the files that hold them.

pub mod authority;
#[cfg(feature = "cloud")]
pub mod bundle;
pub mod key_file;
#[cfg(feature = "cloud")]
pub mod new_key;
#[cfg(feature = "cloud")]
pub mod operators;
#[cfg(feature = "cloud")]
pub mod passphrase;
#[cfg(feature = "cloud")]
pub mod server_certificate;
pub mod server_files;
