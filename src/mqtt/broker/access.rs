//! What the broker asks about the permissions of clients. `[pure]`

use std::sync::Arc;

/// The topics that a client's identity may publish and subscribe to.
pub trait TopicPermissions: Send + Sync + std::fmt::Debug {
    fn may_publish(&self, topic: &str) -> bool;
    /// Returns `true` if the client may receive every topic that `filter` can match.
    ///
    /// `filter` has no `$share/group/` prefix. Topics in [`super::Limits::deny_subscribe`] are ignored, because the
    /// broker never delivers them.
    fn may_subscribe(&self, filter: &str) -> bool;
    /// Returns `true` if the client may join the shared subscription `$share/group/filter`.
    fn may_join(&self, _group: &str, filter: &str) -> bool {
        self.may_subscribe(filter)
    }
    /// Returns `true` if the client may receive the topics of `filter`, as a member of `group` if there is one.
    fn may_receive(&self, group: Option<&str>, filter: &str) -> bool {
        group.map_or_else(|| self.may_subscribe(filter), |group| self.may_join(group, filter))
    }
    /// Returns `false` once the client's credential has been changed, disabled or removed, or has expired.
    fn is_current(&self) -> bool {
        true
    }
}

/// Looks up the current permissions of an identity by name, for wills and messages that take effect after their client
/// is gone.
pub trait Authority: Send + Sync + std::fmt::Debug {
    /// Returns `true` if `owner` may publish to `topic`. An empty owner is anonymous.
    fn may_publish(&self, owner: &str, topic: &str) -> bool;
    /// Returns `true` if a stored message that `owner` published on `topic` may still be delivered, since permissions
    /// may have changed in the meantime.
    fn is_still_valid(&self, owner: &str, topic: &str) -> bool;
    /// Returns `true` if `owner` would be denied a connection now.
    fn is_blocked(&self, owner: &str) -> bool;
    /// Returns `true` if `owner` may still be a member of the shared subscription `$share/group/filter`.
    fn may_join(&self, owner: &str, _group: &str, _filter: &str) -> bool {
        !self.is_blocked(owner)
    }
    /// Returns `true` if `topic` carries commands or configuration for devices, which only operators may publish.
    fn is_operator_topic(&self, topic: &str) -> bool;
}

/// The authenticated identity of a connection, with its permissions.
#[derive(Clone, Debug)]
pub struct ClientIdentity {
    /// Name of the identity, empty if anonymous. Client IDs and sessions are scoped per identity.
    pub owner: Arc<str>,
    pub rules: Arc<dyn TopicPermissions>,
}
