//! Checks an identity's current permissions by name alone, without its credentials.
//!
//! This is needed for messages that take effect later, possibly after a restart: wills, retained messages and queued
//! commands.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use tokio::sync::watch;

use super::audit_log::Entry;
use super::authenticator::{AuthSnapshot, Authenticator};
use super::devices_file::Role;
use super::may_publish;
use super::metrics::WILL;
use super::recent_refusals::RecentRefusals;
use tidegate_commands::{Commands, TopicOwner};
use tidegate_common::sys::tasks::Tasks;
use tidegate_fleet::traffic::{ListedDevice, Refusal, TopicPermissions};
use tidegate_mqtt::broker::{Authority, WithheldWill};
use tidegate_mqtt::permissions::Permissions;

impl Authenticator {
    /// Returns the table of refusals. Those that the authenticator learns of are in it.
    pub fn refusals(&self) -> &RecentRefusals {
        &self.0.refusals
    }

    /// Returns the refusals, without those of topics that their device has been granted since.
    pub fn standing_refusals(&self) -> Vec<Refusal> {
        let state = self.state();
        let is_granted = |refusal: &Refusal| {
            let Some((listed, topic)) = state.directory.named(&refusal.device).zip(refusal.topic.as_ref()) else {
                return false;
            };
            let permissions = state.policy.defaults.device_permissions(listed);
            if refusal.reason == Refusal::SUBSCRIBE {
                permissions.may_subscribe(&refusal.device, topic)
            } else {
                may_publish(&refusal.device, &permissions, false, &self.0.topics, topic)
            }
        };
        let mut all = self.0.refusals.all();
        all.retain(|refusal| !is_granted(refusal));
        all
    }

    /// Returns the listed devices that may connect and are no operators, sorted by name, and the default permissions.
    pub fn device_permissions(&self) -> (Vec<ListedDevice>, TopicPermissions) {
        let state = self.state();
        let config = &state.policy.config;
        let mut devices = Vec::new();
        for device in state.directory.all().map(|listed| &listed.device) {
            if device.disabled || device.role == Role::Operator {
                continue;
            }
            let has_own = device.publish.is_some() || device.subscribe.is_some() || !device.speaks_for.is_empty();
            let permissions = has_own.then(|| TopicPermissions {
                publish: device.publish.as_deref().unwrap_or(&config.publish).to_vec(),
                subscribe: device.subscribe.as_deref().unwrap_or(&config.subscribe).to_vec(),
                speaks_for: device.speaks_for.clone(),
            });
            devices.push(ListedDevice { name: device.name.clone(), permissions });
        }
        devices.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        let publish = config.publish.clone();
        (devices, TopicPermissions { publish, subscribe: config.subscribe.clone(), speaks_for: Vec::new() })
    }

    /// Cancels queued device commands whose sender has lost the operator role. Runs immediately, and again whenever
    /// permissions change, until `tasks` stops.
    ///
    /// Must be called before devices can fetch commands.
    pub fn withdraw_commands(&self, tasks: &Tasks, commands: &Commands) {
        let mut changes = self.0.changes.subscribe();
        commands.withdraw(|sender| self.may_command(sender));
        let authenticator = self.clone();
        let commands = commands.clone();
        let stopping = tasks.stopping().clone();
        tasks.spawn("commands of revoked operators", async move {
            while let Some(Ok(())) = stopping.run_until_cancelled(changes.changed()).await {
                commands.withdraw(|sender| authenticator.may_command(sender));
            }
            Ok::<(), Infallible>(())
        });
    }

    /// Returns `true` if commands from `sender` may still be delivered.
    fn may_command(&self, sender: &str) -> bool {
        let state = self.state();
        match state.current_access(sender) {
            // Canceling is irreversible, so keep the commands. Devices cannot log in either until the file is readable.
            _ if state.lacks_devices() => true,
            CurrentAccess::Denied => false,
            CurrentAccess::Granted(_, is_operator) => is_operator,
            CurrentAccess::ByToken => true,
        }
    }

    /// Returns `true` if the device `owner` is currently allowed to send events with the CloudEvents subject `subject`.
    pub fn may_speak_for(&self, owner: &str, subject: &str) -> bool {
        let state = self.state();
        match state.current_access(owner) {
            CurrentAccess::Denied => false,
            CurrentAccess::ByToken => state.policy.open,
            CurrentAccess::Granted(rights, _) => rights.may_use_subject(owner, subject),
        }
    }

    /// Returns `true` if a message that `owner` was not allowed to publish on `topic` may be stored now.
    ///
    /// The permissions of an unlisted device with a JWT are unknown without its token, so it must be listed first.
    pub fn may_release(&self, owner: &str, topic: &str) -> bool {
        match self.state().current_access(owner) {
            CurrentAccess::Denied | CurrentAccess::ByToken => false,
            CurrentAccess::Granted(rights, _) => may_publish(owner, &rights, false, &self.0.topics, topic),
        }
    }

    /// Returns the names of all listed devices, or `None` while the devices file cannot be read.
    pub fn listed_devices(&self) -> Option<BTreeSet<String>> {
        let state = self.state();
        (!state.lacks_devices()).then(|| state.directory.all().map(|listed| listed.device.name.to_string()).collect())
    }

    /// Returns a receiver that changes whenever the listed devices or their permissions may have.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.0.changes.subscribe()
    }

    /// Returns `true` if the devices file lists a device called `name`.
    pub fn is_listed(&self, name: &str) -> bool {
        self.state().directory.named(name).is_some()
    }

    /// Counts and logs an MQTT will message that was discarded because its client may no longer publish to the topic.
    pub fn record_withheld(&self, withheld: &WithheldWill) {
        let WithheldWill { owner, client_id, topic } = withheld;
        self.record_denial_metrics(WILL);
        let device = Some(&**owner).filter(|name| !name.is_empty());
        self.0.audit.record(&Entry { reason: WILL, device, what: Some(topic), ..Entry::default() });
        tracing::warn!(%owner, %client_id, %topic, "dropped an MQTT will message because the client is no longer \
             allowed to publish to the topic");
    }
}

impl Authority for Authenticator {
    fn may_publish(&self, owner: &str, topic: &str) -> bool {
        let state = self.state();
        match state.current_access(owner) {
            CurrentAccess::Denied => false,
            // The JWT is not available, so apply the configured defaults, although the token may have allowed more. An
            // absent token never grants the operator role.
            CurrentAccess::ByToken => may_publish(owner, &state.policy.defaults.open, false, &self.0.topics, topic),
            CurrentAccess::Granted(rights, is_operator) => {
                may_publish(owner, &rights, is_operator, &self.0.topics, topic)
            }
        }
    }

    fn is_still_valid(&self, owner: &str, topic: &str) -> bool {
        // A JWT typically expires after an hour, but messages published with it are meant to outlive it.
        matches!(self.state().current_access(owner), CurrentAccess::ByToken) || self.may_publish(owner, topic)
    }

    fn is_blocked(&self, owner: &str) -> bool {
        matches!(self.state().current_access(owner), CurrentAccess::Denied)
    }

    fn may_join(&self, owner: &str, group: &str, filter: &str) -> bool {
        match self.state().current_access(owner) {
            CurrentAccess::Denied => false,
            CurrentAccess::ByToken => true,
            CurrentAccess::Granted(rights, _) => rights.may_join(owner, group, filter),
        }
    }

    fn is_operator_topic(&self, topic: &str) -> bool {
        self.0.topics.owner(topic) == TopicOwner::Gateway
    }
}

/// The result of looking up a client's current permissions by name, without checking its credentials.
enum CurrentAccess {
    /// The client is not allowed to log in.
    Denied,
    /// The identity has these permissions. The flag is `true` for an operator.
    Granted(Arc<Permissions>, bool),
    /// The permissions depend on the identity's JWT.
    ByToken,
}

impl AuthSnapshot {
    /// Looks up the current permissions of `owner`. An empty name means an anonymous client.
    fn current_access(&self, owner: &str) -> CurrentAccess {
        let defaults = &self.policy.defaults;
        let open = self.policy.open;
        let listed = self.directory.named(owner);
        let all_are_operators = self.policy.everyone_is_operator();
        let is_denied = match listed {
            _ if owner.is_empty() => !open,
            Some(listed) => listed.device.disabled,
            // If the devices file has been unreadable since startup, it might disable this name.
            None => self.lacks_devices() || self.directory.has_removed(owner),
        };
        // An anonymous owner can only have acted as an operator by using the local token.
        let is_operator =
            all_are_operators || owner.is_empty() || listed.is_some_and(|listed| listed.device.role == Role::Operator);
        match listed {
            _ if is_denied => CurrentAccess::Denied,
            None if self.keys.is_some() && !is_operator => CurrentAccess::ByToken,
            _ if open => CurrentAccess::Granted(defaults.open.clone(), is_operator),
            Some(listed) => CurrentAccess::Granted(defaults.device_permissions(listed), is_operator),
            None => CurrentAccess::Granted(defaults.standard.clone(), false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_config::edge::{Identity, IdentityMode};

    const COMMAND: &str = "devices/valve/commands/open";

    #[test]
    fn disconnected_client_has_the_permissions_currently_configured_for_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let (devices, key) = (dir.path().join("devices.toml"), dir.path().join("jwt.pem"));
        let wide = "publish = [\"devices/#\"]\nrole = \"operator\"";
        let entry = |name: &str, more: &str| format!("[[device]]\nname = \"{name}\"\n{more}\n");
        let write = |boss: &str| {
            std::fs::write(&devices, entry("press", "") + &entry("boss", boss) + &entry("out", "disabled = true"))
        };
        std::fs::write(&key, rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap().public_key_pem())
            .unwrap();
        let mut config =
            Identity { mode: Some(IdentityMode::Required), devices_file: Some(devices.clone()), ..Identity::default() };
        let gate = Authenticator::open();
        std::fs::write(&devices, entry("gone", "")).unwrap();
        gate.set(&config).unwrap();
        write(wide).unwrap();
        gate.set(&config).unwrap();
        for (owner, on_its_topic, command, is_shut_out) in [
            ("press", true, false, false),
            ("boss", true, true, false),
            ("out", false, false, true),
            ("gone", false, false, true),
            ("", false, false, true),
            ("never-listed", true, false, false),
        ] {
            let topic = format!("devices/{owner}/x");
            let may = [gate.may_publish(owner, &topic), gate.may_publish(owner, COMMAND), gate.may_command(owner)];
            assert_eq!(may, [on_its_topic, command, command], "{owner:?}");
            assert_eq!(
                (gate.is_still_valid(owner, COMMAND), gate.is_blocked(owner)),
                (command, is_shut_out),
                "{owner:?}"
            );
        }
        // An unlisted client may be an operator through its token, but only while it presents the token.
        config.jwt_key_file = Some(key);
        write("").unwrap();
        gate.set(&config).unwrap();
        assert!(gate.may_publish("signed", "lines/3") && !gate.may_publish("signed", COMMAND));
        assert!(!gate.may_release("signed", "lines/3"), "its token may have been the reason for the refusal");
        assert!(gate.may_release("press", "devices/press/x") && !gate.may_release("press", "lines/3"));
        assert!(gate.is_still_valid("signed", COMMAND) && gate.may_command("signed"));
        assert!(!gate.is_still_valid("boss", COMMAND) && !gate.may_command("boss"), "no operator any more");
        config.mode = Some(IdentityMode::Open);
        gate.set(&config).unwrap();
        assert!(gate.may_publish("", COMMAND) && gate.may_publish("press", COMMAND) && !gate.may_publish("out", "x"));
        // If no mode is set, only the local token grants operator rights.
        config.mode = None;
        gate.set(&config).unwrap();
        assert!(gate.may_command("") && gate.may_publish("press", "x") && !gate.may_publish("press", COMMAND));
    }
}
