//! Checks an identity's current permissions by name alone, without its credentials.
//!
//! This is needed for messages that take effect later, possibly after a restart: wills, retained messages and queued
//! commands.

use std::convert::Infallible;
use std::sync::Arc;

use super::audit::Entry;
use super::devices_file::Role;
use super::gate::{Gate, State};
use super::may_publish;
use super::metrics::WILL;
use crate::downlink::commands::{Commands, Speaker};
use tidegate_common::sys::tasks::Tasks;
use tidegate_mqtt::broker::{Authority, Withheld};
use tidegate_mqtt::rules::Rights;

impl Gate {
    /// Cancels waiting commands whose sender is no longer an operator, now and after every identity change until
    /// `tasks` stops.
    ///
    /// Must be called before devices can fetch commands.
    pub fn withdraw_commands(&self, tasks: &Tasks, commands: &Commands) {
        let mut changes = self.0.changes.subscribe();
        commands.withdraw(|sender| self.may_command(sender));
        let (gate, commands, stopping) = (self.clone(), commands.clone(), tasks.stopping().clone());
        tasks.spawn("commands of revoked operators", async move {
            while let Some(Ok(())) = stopping.run_until_cancelled(changes.changed()).await {
                commands.withdraw(|sender| gate.may_command(sender));
            }
            Ok::<(), Infallible>(())
        });
    }

    /// Returns `true` if commands from `sender` may still be delivered.
    fn may_command(&self, sender: &str) -> bool {
        let state = self.state();
        match state.today(sender) {
            // Canceling is irreversible, so keep the commands. Devices cannot log in either until the file is readable.
            _ if state.lacks_devices() => true,
            Today::ShutOut => false,
            Today::Rights(_, is_operator) => is_operator,
            Today::ByToken => true,
        }
    }

    /// Counts and logs a will that was not published because its owner lost the permission.
    pub fn withheld(&self, withheld: &Withheld) {
        let Withheld { owner, client_id, topic } = withheld;
        self.count_refusal(WILL);
        let device = Some(&**owner).filter(|name| !name.is_empty());
        self.0.audit.note(&Entry { reason: WILL, device, what: Some(topic), ..Entry::default() });
        tracing::warn!(%owner, %client_id, %topic, "did not publish a client's will because its identity may no longer publish to the topic");
    }
}

impl Authority for Gate {
    fn may_publish(&self, owner: &str, topic: &str) -> bool {
        let state = self.state();
        match state.today(owner) {
            Today::ShutOut => false,
            // The JWT is not available, so apply the configured defaults, although the token may have allowed more. An
            // absent token never grants the operator role.
            Today::ByToken => may_publish(owner, &state.terms.defaults.open, false, (&self.0.topics, topic)),
            Today::Rights(rights, is_operator) => may_publish(owner, &rights, is_operator, (&self.0.topics, topic)),
        }
    }

    fn stands_by(&self, owner: &str, topic: &str) -> bool {
        // A JWT typically expires after an hour, but messages published with it are meant to outlive it.
        matches!(self.state().today(owner), Today::ByToken) || self.may_publish(owner, topic)
    }

    fn is_shut_out(&self, owner: &str) -> bool {
        matches!(self.state().today(owner), Today::ShutOut)
    }

    fn is_for_operators(&self, topic: &str) -> bool {
        self.0.topics.speaker(topic) == Speaker::Gateway
    }
}

/// An identity's current permissions, as far as they can be determined without credentials.
enum Today {
    /// The identity would be denied at login.
    ShutOut,
    /// The identity has these permissions. The flag is `true` for an operator.
    Rights(Arc<Rights>, bool),
    /// The permissions depend on the identity's JWT.
    ByToken,
}

impl State {
    /// Looks up the current permissions of `owner`. An empty name means an anonymous client.
    fn today(&self, owner: &str) -> Today {
        let (defaults, open) = (&self.terms.defaults, self.terms.open);
        let (listed, everybody_operates) = (self.directory.named(owner), self.terms.everybody_operates());
        let is_shut_out = match listed {
            _ if owner.is_empty() => !open,
            Some(listed) => listed.device.disabled,
            // If the devices file has been unreadable since startup, it might disable this name.
            None => self.lacks_devices() || self.directory.has_removed(owner),
        };
        // An anonymous owner can only have acted as an operator by using the local token.
        let is_operator =
            everybody_operates || owner.is_empty() || listed.is_some_and(|listed| listed.device.role == Role::Operator);
        match listed {
            _ if is_shut_out => Today::ShutOut,
            None if self.keys.is_some() && !is_operator => Today::ByToken,
            _ if open => Today::Rights(defaults.open.clone(), is_operator),
            Some(listed) => Today::Rights(defaults.rights_of(listed), is_operator),
            None => Today::Rights(defaults.guest.clone(), false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_config::edge::{Identity, IdentityMode};

    const COMMAND: &str = "devices/valve/commands/open";

    #[test]
    fn who_is_not_there_may_do_what_the_files_say_of_the_name() {
        let dir = tempfile::tempdir().unwrap();
        let (devices, key) = (dir.path().join("devices.toml"), dir.path().join("jwt.pem"));
        let wide = "publish = [\"devices/#\"]\nrole = \"operator\"";
        let entry = |name: &str, more: &str| format!("[[device]]\nname = \"{name}\"\n{more}\n");
        let write = |boss: &str| {
            std::fs::write(&devices, entry("press", "") + &entry("boss", boss) + &entry("out", "disabled = true"))
        };
        std::fs::write(&key, rcgen::KeyPair::generate().unwrap().public_key_pem()).unwrap();
        let mut config =
            Identity { mode: Some(IdentityMode::Required), devices_file: Some(devices.clone()), ..Identity::default() };
        let gate = Gate::open();
        std::fs::write(&devices, entry("gone", "")).unwrap();
        gate.set(&config).unwrap();
        write(wide).unwrap();
        gate.set(&config).unwrap();
        for (owner, own, command, is_shut_out) in [
            ("press", true, false, false),
            ("boss", true, true, false),
            ("out", false, false, true),
            ("gone", false, false, true),
            ("", false, false, true),
            ("never-listed", true, false, false),
        ] {
            let topic = format!("devices/{owner}/x");
            let may = [gate.may_publish(owner, &topic), gate.may_publish(owner, COMMAND), gate.may_command(owner)];
            assert_eq!(may, [own, command, command], "{owner:?}");
            assert_eq!((gate.stands_by(owner, COMMAND), gate.is_shut_out(owner)), (command, is_shut_out), "{owner:?}");
        }
        // An unlisted client may be an operator through its token, but only while it presents the token.
        config.jwt_key_file = Some(key);
        write("").unwrap();
        gate.set(&config).unwrap();
        assert!(gate.may_publish("signed", "lines/3") && !gate.may_publish("signed", COMMAND));
        assert!(gate.stands_by("signed", COMMAND) && gate.may_command("signed"));
        assert!(!gate.stands_by("boss", COMMAND) && !gate.may_command("boss"), "no operator any more");
        config.mode = Some(IdentityMode::Open);
        gate.set(&config).unwrap();
        assert!(gate.may_publish("", COMMAND) && gate.may_publish("press", COMMAND) && !gate.may_publish("out", "x"));
        // If no mode is set, only the local token grants operator rights.
        config.mode = None;
        gate.set(&config).unwrap();
        assert!(gate.may_command("") && gate.may_publish("press", "x") && !gate.may_publish("press", COMMAND));
    }
}
