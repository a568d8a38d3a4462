//! Replaces all tag secrets when the join secret or the key for broker tokens changes. `[pure]`
//!
//! A batch with a replaced secret may come from a thief, or from a gateway that has not renewed yet. So the secret ends
//! only when no honest gateway can use it any more:
//! - at once, if both have changed, as after a theft. The broker then refuses the old tokens, and a gateway takes a new
//!   token only after its new secret.
//! - otherwise when its gateway says that it uses the new one.
//!
//! A secret ends at a *cut*, the end of all lanes at that moment. It stays valid for the events before the cut.

use std::sync::Arc;

use super::record::Generation;
use super::{Members, Registration, Standing};
use tidegate_fleet::artifact::PublicKey;
use tidegate_store::senders::SenderKey;
use tidegate_topics::Cut;

/// Number of hexadecimal digits in the ID of a generation.
const ID_DIGITS: usize = 16;

impl Generation {
    pub fn id(&self) -> String {
        self.seed.digest().to_string().chars().take(ID_DIGITS).collect()
    }

    /// Returns whether a gateway of the `earlier` generation must renew before it can deliver. A new token key alone
    /// does not prove that, because Pulsar can accept two during a routine rotation.
    fn locks_out(&self, earlier: &Self) -> bool {
        let has_new_token_key = self.token_key.zip(earlier.token_key).is_some_and(|(new, old)| new != old);
        has_new_token_key && self.join_secret != earlier.join_secret
    }
}

impl Registration {
    /// Returns whether the replaced tag secrets can end once a machine uses the new one. A clone may still need them.
    pub fn can_end_replaced_secrets(&self) -> bool {
        !self.replaced.is_empty() && self.machines.len() <= 1
    }
}

impl Members {
    /// Returns the ID of the current generation, or an empty string before the first.
    pub fn tag_generation(&self) -> String {
        self.generations.last().map(Generation::id).unwrap_or_default()
    }

    /// Returns whether `generation` is the current one or an earlier one. A process that still has the earlier files
    /// must not bring stolen secrets back.
    pub fn has_generation(&self, generation: &Generation) -> bool {
        self.generations.contains(generation)
    }

    /// Like [`Self::has_generation`], whatever the key for broker tokens was.
    pub fn has_join_secret_of(&self, generation: &Generation) -> bool {
        self.generations.iter().any(|known| known.join_secret == generation.join_secret)
    }

    pub(super) fn begin_generation(&mut self, generation: Generation, cut: Cut) {
        if self.has_generation(&generation) {
            return;
        }
        if let Some(last) = self.generations.len().checked_sub(1) {
            if self.generations[last].join_secret != generation.join_secret {
                // The thief of a server may have seen the join tokens too.
                self.revoke_tokens(|_| true);
            }
            self.replace_tag_secrets(last, &generation, &Arc::new(cut));
        }
        self.generations.push(generation);
    }

    /// Gives every registered key its secret of the `new` generation. `last` is the index of the generation before.
    fn replace_tag_secrets(&mut self, last: usize, new: &Generation, cut: &Arc<Cut>) {
        for (name, gateway) in &mut self.gateways {
            // A claim has an old secret. It comes again if its receipt is still valid.
            gateway.claim = None;
            let Some(registration) = &mut gateway.registration else { continue };
            let secret = new.seed.derive(&registration.key.to_string());
            let old = std::mem::replace(&mut registration.tag_secret, secret);
            // A pending key has never received its secret.
            if gateway.standing != Standing::Pending {
                registration.replaced.push((last, old));
            }
            let ended = registration.replaced.extract_if(.., |(index, _)| new.locks_out(&self.generations[*index]));
            gateway.former_keys.extend(ended.map(|(_, secret)| SenderKey { secret, until: Some(cut.clone()) }));
            self.effects.changed.push(name.clone());
        }
    }

    /// Ends the earlier secrets of `key`, whose gateway now uses that of the generation with the ID `generation`.
    pub(super) fn end_replaced_tag_secrets(&mut self, key: &PublicKey, generation: &str, cut: Cut) {
        if generation != self.tag_generation() {
            return;
        }
        let Some(name) = self.ids_by_key.get(key).cloned() else { return };
        let gateway = self.edit(&name);
        let Some(registration) =
            gateway.registration.as_mut().filter(|registration| registration.can_end_replaced_secrets())
        else {
            return;
        };
        let until = Some(Arc::new(cut));
        let ended = registration.replaced.drain(..).map(|(_, secret)| SenderKey { secret, until: until.clone() });
        gateway.former_keys.extend(ended);
    }
}
