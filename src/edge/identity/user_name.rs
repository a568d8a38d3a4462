//! Recognizes credentials in user names, as ThingsBoard devices send them, and in client IDs. Keeps them out of logs.

use super::authenticator::AuthSnapshot;
use super::{PresentedCredentials, jwt};
use tidegate_common::sys::text::TOKEN_PREFIX;

/// Minimum length at which a secret is recognized as a part of a client ID. A shorter one may be there by chance.
pub(super) const EMBEDDED_BYTES_MIN: usize = 16;

impl<'a> PresentedCredentials<'a> {
    /// Returns the bearer token or the password, unless it is empty.
    pub(super) fn given_secret(&self) -> Option<&'a [u8]> {
        self.bearer.map(str::as_bytes).or(self.secret).filter(|secret| !secret.is_empty())
    }

    /// Treats the user name as the password if it is a token and the client sent no password.
    ///
    /// Other user names are left unchanged. Many clients send one along with a certificate, or to a gateway in open
    /// mode.
    pub(super) fn with_user_as_token(self, state: &AuthSnapshot) -> Self {
        let is_token = |user: &&str| {
            state.directory.with_token(user.as_bytes()).is_some()
                || self.certificate.is_none() && state.directory.named(user).is_none() && looks_like_token(user)
        };
        match self.user.filter(|_| self.given_secret().is_none()).filter(is_token) {
            Some(token) => Self { user: None, secret: Some(token.as_bytes()), bearer: None, ..self },
            None => self,
        }
    }

    /// Returns the user name for the audit log, or `None` if it may be a token.
    ///
    /// A token that another system issued can have any form, so an unknown name without a password is never logged.
    pub(super) fn loggable_user(&self, state: &AuthSnapshot) -> Option<&'a str> {
        let may_be_token = |user: &str| {
            self.given_secret().is_none_or(|secret| secret == user.as_bytes())
                || looks_like_token(user)
                || state.directory.with_token(user.as_bytes()).is_some()
        };
        self.user.filter(|user| state.directory.named(user).is_some() || !may_be_token(user))
    }
}

fn looks_like_token(text: &str) -> bool {
    // Every JWT header starts with `{"`, which tells it from a host name such as eye.plant.example.
    text.starts_with(TOKEN_PREFIX) || text.starts_with("eyJ") && jwt::looks_like_jwt(text)
}
