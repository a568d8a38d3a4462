//! Derives the authenticator's policy and default permissions from the `[identity]` configuration.

use std::sync::Arc;

use super::directory::DeviceEntry;
use super::jwt::GrantedPermissions;
use super::quota::Rates;
use super::revocation::Revocation;
use tidegate_config::edge::{self, IdentityMode};
use tidegate_mqtt::permissions::{Patterns, Permissions, Subjects};

/// A snapshot of the `[identity]` configuration. Replacing it revokes all logins that were authenticated under it.
#[derive(Debug)]
pub struct IdentityPolicy {
    pub config: edge::Identity,
    /// Whether clients without credentials are accepted.
    pub open: bool,
    pub defaults: Defaults,
    /// Triggered when the `[identity]` configuration changes, which forces all clients to authenticate again.
    pub revocation: Revocation,
}

impl Default for IdentityPolicy {
    fn default() -> Self {
        Self::new(&edge::Identity::default())
    }
}

impl IdentityPolicy {
    pub fn new(config: &edge::Identity) -> Self {
        let standard = Permissions {
            publish: config.publish.as_slice().into(),
            subscribe: config.subscribe.as_slice().into(),
            deny_subscribe: config.deny_subscribe.as_slice().into(),
            subjects: Subjects::Own(Patterns::default()),
            join_any_group: config.join_any_group,
        };
        let defaults = Defaults {
            open: Arc::new(Permissions::open(standard.deny_subscribe.clone())),
            standard: Arc::new(standard),
            rates: Rates { events: config.max_events_per_second, bytes: config.max_bytes_per_second },
        };
        let open = config.mode != Some(IdentityMode::Required);
        Self { config: config.clone(), open, defaults, revocation: Revocation::default() }
    }

    /// Returns `true` if every client is an operator, which requires an explicit `identity.mode = "open"`.
    ///
    /// Listening only on localhost is not enough, because a local proxy may forward requests from anywhere.
    pub fn everyone_is_operator(&self) -> bool {
        self.config.mode == Some(IdentityMode::Open)
    }

    /// Returns `true` if the local token grants operator access, which is the case when `identity.mode` is not set.
    pub fn accepts_local_token(&self) -> bool {
        self.config.mode.is_none()
    }
}

/// Default permissions and quotas, used where neither the devices file nor a JWT overrides them.
#[derive(Debug)]
pub struct Defaults {
    pub open: Arc<Permissions>,
    /// Permissions of an identity for which neither the devices file nor a JWT specifies any.
    pub standard: Arc<Permissions>,
    pub rates: Rates,
}

impl Defaults {
    /// Returns the permissions of a device in the devices file.
    pub fn device_permissions(&self, listed: &DeviceEntry) -> Arc<Permissions> {
        let device = &listed.device;
        self.overridden(device.publish.clone(), device.subscribe.clone(), &device.speaks_for)
    }

    /// Returns the permissions of a client that is not in the devices file: the defaults, overridden by those in its
    /// JWT.
    pub fn jwt_permissions(&self, granted: GrantedPermissions) -> Arc<Permissions> {
        self.overridden(granted.publish.map(Into::into), granted.subscribe.map(Into::into), &granted.speaks_for)
    }

    fn overridden(
        &self,
        publish: Option<Patterns>,
        subscribe: Option<Patterns>,
        speaks_for: &[String],
    ) -> Arc<Permissions> {
        if publish.is_none() && subscribe.is_none() && speaks_for.is_empty() {
            return self.standard.clone();
        }
        Arc::new(Permissions {
            publish: publish.unwrap_or_else(|| self.standard.publish.clone()),
            subscribe: subscribe.unwrap_or_else(|| self.standard.subscribe.clone()),
            deny_subscribe: self.standard.deny_subscribe.clone(),
            subjects: Subjects::Own(speaks_for.into()),
            join_any_group: self.standard.join_any_group,
        })
    }
}
