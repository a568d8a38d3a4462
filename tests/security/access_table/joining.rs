//! Probes that ask the cloud for a gateway's credentials.

use std::fs;
use std::path::Path;

use serde_json::Value;
use tidegate_config::joined::{FILES, TOKEN_FILE};
use tidegate_fleet::artifact::SecretKey;
use tidegate_fleet::join::{JoinRequest, JoinToken, SharedSecret, TokenKind};

use super::actor::Actor;
use super::installation::{Installation, Side};
use crate::support::keys::key;

/// What a gateway has in its data directory.
#[derive(Clone)]
pub struct Card {
    gateway: String,
    key: String,
    receipt: String,
    pub broker_token: String,
}

impl Card {
    pub fn of(data_dir: &Path) -> Self {
        let read = |file| fs::read_to_string(data_dir.join(file)).unwrap();
        let membership: Value = serde_json::from_str(read(FILES[0]).lines().nth(1).unwrap()).unwrap();
        let text = |pointer| membership.pointer(pointer).and_then(Value::as_str).expect(pointer).to_owned();
        Self {
            gateway: text("/settings/gateway"),
            key: text("/settings/key"),
            receipt: text("/state/identity/grant/receipt"),
            broker_token: read(TOKEN_FILE).trim().to_owned(),
        }
    }

    fn key(&self) -> SecretKey {
        SecretKey::from_pem(self.key.as_bytes()).unwrap()
    }
}

/// Returns the name for which the cloud grants credentials to `key`, when the actor asks for `gateway` with all it has.
async fn granted(
    installation: &Installation,
    actor: &Actor,
    (key, gateway): (&SecretKey, &str),
    secret: Option<SharedSecret>,
) -> Option<String> {
    let json = |body: &str| serde_json::from_str::<Value>(body).unwrap_or_default();
    let greeting = json(&actor.request(installation, Side::Cloud, "GET /v1/join", "").await.pop()?.body);
    let request = JoinRequest {
        challenge: greeting["challenge"].as_str()?.to_owned(),
        key: key.public().clone(),
        gateway: gateway.to_owned(),
        hardware: "thief".to_owned(),
        secret,
        receipt: actor.card.as_ref().map(|card| card.receipt.clone()),
        cas: Vec::new(),
        tag_generation: String::new(),
    };
    let answers = actor.request(installation, Side::Cloud, "POST /v1/join", &request.signed_by(key)).await;
    let reply = json(&answers[0].body);
    let is_refused = reply["result"] == "refused" || answers[0].status == 429;
    assert!(reply["result"] == "granted" || is_refused, "{answers:?}");
    reply["gateway"].as_str().map(str::to_owned)
}

pub async fn renew(installation: &Installation, actor: &Actor) -> bool {
    let (key, gateway) = actor.card.as_ref().map_or((key(9), "press-7"), |card| (card.key(), &card.gateway));
    granted(installation, actor, (&key, gateway), None).await.is_some()
}

/// Asks for the name `gateway` with a new key, and with the key on the actor's card. An actor without a token guesses
/// one.
pub async fn join(installation: &Installation, actor: &Actor, gateway: &str) -> bool {
    let token = actor.join_token.as_ref().map(|text| JoinToken::parse(text, TokenKind::Gateway).unwrap());
    let secret = token.map_or(SharedSecret::new([9; 32]), |token| token.secret);
    let new = SecretKey::from_seed(&tidegate_common::sys::random::bytes()).unwrap();
    for key in [new].into_iter().chain(actor.card.as_ref().map(Card::key)) {
        if granted(installation, actor, (&key, gateway), Some(secret.clone())).await.is_some_and(|name| name == gateway)
        {
            return true;
        }
    }
    false
}
