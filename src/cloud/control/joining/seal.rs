//! Makes the values that the cloud can verify with `join.secret_file` alone. `[pure]`
//!
//! To *seal* a value is to append its HMAC, which does not hide it. Challenges and receipts are sealed. Secrets for
//! moves and for generations of tag secrets are derived with the same key.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::state::membership::record::{Generation, Profile};
use crate::state::operators::AddedOperator;
use crate::state::rollout::GatewayName;
use tidegate_fleet::artifact::{PublicKey, Sha256Digest};
use tidegate_fleet::join::{Fingerprint, SharedSecret};

/// Time for which a challenge is valid, in milliseconds. It also covers the difference between two servers' clocks.
const CHALLENGE_MS: u64 = 300_000;

/// The purposes of the HMAC, with the versions of their formats. No value of one kind passes as another.
const CHALLENGE: &str = "challenge1";
const RECEIPT: &str = "receipt1";
const MOVE: &str = "move1";
const GENERATION: &str = "generation1";
const OPERATOR: &str = "operator1";

pub struct Seal(hmac::Key);

/// A gateway's registration, which it keeps for a cloud that is restored from an older backup. The gateway can read
/// it, but not change it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    pub gateway: GatewayName,
    pub key: PublicKey,
    pub profile: Profile,
    pub tag_secret: SharedSecret,
    /// The gateway's first machine, also in the receipt of a clone.
    pub hardware: String,
    /// Unix milliseconds.
    pub joined_ms: u64,
    /// The join token with which the gateway came.
    pub token: Option<Sha256Digest>,
    /// Whether the machine had another ID before.
    #[serde(default)]
    pub has_moved: bool,
}

impl Seal {
    pub fn new(secret: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    pub fn challenge(&self, now_ms: u64) -> String {
        self.seal(CHALLENGE, &now_ms.to_be_bytes())
    }

    pub fn is_fresh(&self, challenge: &str, now_ms: u64) -> bool {
        let made_ms = self.open(CHALLENGE, challenge).and_then(|bytes| bytes.try_into().ok()).map(u64::from_be_bytes);
        made_ms.is_some_and(|made_ms| made_ms.abs_diff(now_ms) <= CHALLENGE_MS)
    }

    pub fn seal_receipt(&self, receipt: &Receipt) -> String {
        // Serializing strings and numbers cannot fail.
        self.seal(RECEIPT, &serde_json::to_vec(receipt).unwrap_or_default())
    }

    /// Returns the receipt in `text` if this fleet made it for `key`.
    pub fn open_receipt(&self, text: &str, key: &PublicKey) -> Option<Receipt> {
        serde_json::from_slice(&self.open(RECEIPT, text)?).ok().filter(|receipt: &Receipt| receipt.key == *key)
    }

    /// Returns the secret of the token with which a machine takes another ID.
    pub fn move_secret(&self, nonce: &str) -> SharedSecret {
        self.secret(MOVE, nonce)
    }

    /// Returns the generation of tag secrets for this join secret and the key that signs broker tokens.
    pub fn generation(&self, token_key: Option<Fingerprint>) -> Generation {
        let join_secret = Fingerprint::of(self.secret(GENERATION, "fingerprint").reveal().as_bytes());
        let seed = self.secret(GENERATION, &token_key.map(String::from).unwrap_or_default());
        Generation { join_secret, token_key, seed }
    }

    /// Returns the proof that this cloud has added `operator`.
    pub fn of_operator(&self, operator: &AddedOperator) -> Sha256Digest {
        self.proof(OPERATOR, operator)
    }

    fn proof(&self, purpose: &str, content: &impl Serialize) -> Sha256Digest {
        // Serializing strings and numbers cannot fail.
        self.secret(purpose, &serde_json::to_string(content).unwrap_or_default()).digest()
    }

    fn secret(&self, purpose: &str, label: &str) -> SharedSecret {
        let mac = hmac::sign(&self.0, format!("{purpose}.{label}").as_bytes());
        SharedSecret::new(std::array::from_fn(|index| mac.as_ref()[index]))
    }

    fn seal(&self, purpose: &str, content: &[u8]) -> String {
        let signed = format!("{purpose}.{}", URL_SAFE_NO_PAD.encode(content));
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(hmac::sign(&self.0, signed.as_bytes())))
    }

    fn open(&self, purpose: &str, text: &str) -> Option<Vec<u8>> {
        let (signed, mac) = text.rsplit_once('.')?;
        hmac::verify(&self.0, signed.as_bytes(), &URL_SAFE_NO_PAD.decode(mac).ok()?).ok()?;
        URL_SAFE_NO_PAD.decode(signed.strip_prefix(purpose)?.strip_prefix('.')?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::operators::Role;
    use tidegate_common::formats::{Sample, Unknown};
    use tidegate_fleet::artifact::SecretKey;

    #[test]
    fn challenge_is_valid_for_minutes_in_every_process_with_the_secret() {
        let challenge = Seal::new(b"ours").challenge(1_000_000);
        let is_fresh = |secret: &[u8], now_ms| Seal::new(secret).is_fresh(&challenge, now_ms);
        assert!(is_fresh(b"ours", 999_000) && is_fresh(b"ours", 1_000_000 + CHALLENGE_MS));
        assert!(!is_fresh(b"ours", 1_000_001 + CHALLENGE_MS) && !is_fresh(b"theirs", 1_000_000));
    }

    #[test]
    fn receipt_opens_only_unchanged_and_for_its_key() {
        let [key, other] = [1, 2].map(|n| SecretKey::from_seed(&[n; 32]).unwrap().public().clone());
        let receipt = Receipt {
            gateway: "press-7".into(),
            key: key.clone(),
            profile: Profile::default(),
            tag_secret: SharedSecret::new([7; 32]),
            hardware: "a".into(),
            joined_ms: 5,
            token: None,
            has_moved: false,
        };
        let seal = Seal::new(b"ours");
        let text = seal.seal_receipt(&receipt);
        assert_eq!(seal.open_receipt(&text, &key), Some(receipt.clone()));
        assert_eq!((seal.open_receipt(&text, &other), Seal::new(b"theirs").open_receipt(&text, &key)), (None, None));
        let wish = seal.seal_receipt(&Receipt { joined_ms: 6, ..receipt });
        let forged = [wish.rsplit_once('.').unwrap().0, text.rsplit_once('.').unwrap().1].join(".");
        assert_eq!(seal.open_receipt(&forged, &key), None);
        assert!(!seal.is_fresh(&text, 5));
    }

    /// Gateways, topics and files keep these values, and each depends on the exact JSON of what it covers.
    #[test]
    fn sealed_values_match_their_sample() {
        let seal = Seal::new(b"sample");
        let receipt = Sample::named("receipt.json").check_json::<Receipt>(Unknown::FieldsIgnored).remove(0);
        let token = Sha256Digest::from_bytes([1; 32]);
        let operator = AddedOperator { name: "ben".into(), role: Role::Viewer, token, by: "ada".into(), at_ms: 5 };
        let generation = seal.generation(Some(Fingerprint::of(b"token key")));
        let values = [
            seal.seal_receipt(&receipt),
            seal.challenge(5),
            seal.move_secret("nonce").reveal(),
            generation.join_secret.into(),
            generation.seed.reveal(),
            operator.credential_id().to_string(),
            seal.of_operator(&operator).to_string(),
        ];
        Sample::named("seals.txt").check_bytes(values.join("\n") + "\n");
        assert_eq!(seal.open_receipt(&values[0], &receipt.key), Some(receipt));
    }
}
