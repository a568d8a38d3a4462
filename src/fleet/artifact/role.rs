//! The roles of signing keys, and what each may sign. `[pure]`

use super::envelope::PayloadKind;

/// The role of a key, which determines what it may sign.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::VariantArray)]
pub enum Role {
    /// A root key signs the trust bundle, which lists and revokes the other keys.
    Root,
    /// An artifact key signs configuration documents, device lists and model manifests.
    Artifact,
    /// A controller key signs device commands, requests for diagnosis, and the assignments of each gateway.
    Controller,
    /// A release key signs the programs of a Tidegate release.
    Release,
}

impl Role {
    /// Returns the role whose keys may sign payloads of `kind`.
    pub fn of(kind: PayloadKind) -> Self {
        match kind {
            PayloadKind::Config | PayloadKind::DeviceList => Self::Artifact,
            PayloadKind::Assignment | PayloadKind::Command | PayloadKind::Request => Self::Controller,
            PayloadKind::TrustBundle => Self::Root,
        }
    }

    /// Returns where the keys of this role are listed, for error messages.
    pub fn key(self) -> &'static str {
        match self {
            Self::Root => "the trust bundle's root_keys",
            Self::Artifact => "the trust bundle's artifact_keys",
            Self::Controller => "the trust bundle's controller_keys",
            Self::Release => "the trust bundle's release_keys",
        }
    }

    /// Returns the role as a phrase for error messages, such as "a root key".
    pub(super) fn article(self) -> &'static str {
        match self {
            Self::Root => "a root key",
            Self::Artifact => "an artifact key",
            Self::Controller => "a controller key",
            Self::Release => "a release key",
        }
    }
}
