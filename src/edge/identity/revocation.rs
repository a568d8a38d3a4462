//! Tells the connections that depend on a policy, a device entry or a login that it has been revoked.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio_util::sync::CancellationToken;

#[derive(Debug, Default)]
pub struct Revocation {
    token: CancellationToken,
    // Mirrors `token`, because checking the token takes a lock that many connections may share.
    is_revoked: AtomicBool,
}

impl Revocation {
    /// Creates a child whose cancellation token also fires when the parent is revoked.
    ///
    /// The child's [`Self::is_revoked`] stays `false` in that case, so callers must check the parent too.
    pub fn child(&self) -> Self {
        Self { token: self.token.child_token(), is_revoked: AtomicBool::new(false) }
    }

    pub fn token(&self) -> &CancellationToken {
        &self.token
    }

    pub fn is_revoked(&self) -> bool {
        self.is_revoked.load(Ordering::Acquire)
    }

    pub fn revoke(&self) {
        self.is_revoked.store(true, Ordering::Release);
        self.token.cancel();
    }
}
