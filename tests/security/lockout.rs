//! Tests that a client with a wrong credential locks out nobody else at its address.

use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tidegate_common::security::jwt::issuer::sign_es256;
use tidegate_identity::secrets;

use crate::security::identity::harness::{Http, SOON, bearer, device, start_gateway, with_password};
use crate::support::gateway::Gateway;
use crate::support::mqtt::Options;

const BAD_CREDENTIAL: u8 = 0x86;
const LOCKED_OUT: u8 = 0x9F;

/// Starts a gateway with a token for `press` and the password "right" for `meter` and `pump`. The key signs its JWTs.
fn gateway_with_jwt() -> (Gateway, rcgen::KeyPair, tempfile::TempDir) {
    let (key, dir) =
        (rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), tempfile::tempdir().unwrap());
    let public = dir.path().join("jwt.pem");
    std::fs::write(&public, key.public_key_pem()).unwrap();
    let entry = |name| {
        let hash = secrets::password_hash(b"right").unwrap();
        format!("[[device]]\nname = \"{name}\"\npassword = \"{hash}\"\n\n")
    };
    let devices = [device("press", ""), entry("meter"), entry("pump")].concat();
    let identity = format!("mode = \"required\"\njwt_key_file = {public:?}\nlockout_after = 1");
    (start_gateway(&identity, &devices, ""), key, dir)
}

fn jwt(key: &rcgen::KeyPair) -> String {
    let key = key.serialize_der();
    sign_es256(&key, &json!({ "sub": "signed", "exp": 4_000_000_000_u64 }))
}

async fn login(gateway: &Gateway, user: &str, password: &str) -> u8 {
    gateway.connack(with_password(Options::new(user), user, password)).await
}

/// Repeats a wrong login until it is locked out.
async fn lock_out(gateway: &Gateway, user: &str, password: &str) {
    let started = Instant::now();
    while login(gateway, user, password).await != LOCKED_OUT {
        assert!(started.elapsed() < SOON, "{user} is never locked out");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_password_locks_out_no_other_credential_at_same_address() {
    let (gateway, key, _dir) = gateway_with_jwt();
    let certificate = gateway.certificate("shown");
    let basic = format!("authorization: Basic {}\r\n", STANDARD.encode("pump:right"));
    let signed = format!("authorization: Bearer {}\r\n", jwt(&key));
    for (name, credential) in [("signed", signed), ("pump", basic), ("press", bearer("press"))] {
        lock_out(&gateway, "meter", "wrong").await;
        assert_eq!(gateway.post(name, &credential).await.status, 202, "{name}");
    }
    for (user, password) in [("pump", "right"), ("meter", jwt(&key).as_str())] {
        lock_out(&gateway, "meter", "wrong").await;
        assert_eq!(login(&gateway, user, password).await, 0, "{user}");
    }
    lock_out(&gateway, "meter", "wrong").await;
    let mut https = Http::over(gateway.tls(gateway.https, Some(&certificate)).await);
    assert_eq!(https.call("POST /v1/devices/shown/events", "", "{}").await.status, 202);
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_jwt_locks_out_neither_valid_jwts_nor_passwords() {
    let (gateway, key, _dir) = gateway_with_jwt();
    let (forged, valid) = (jwt(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()), jwt(&key));
    for password in [valid.as_str(), "right"] {
        lock_out(&gateway, "pump", &forged).await;
        assert_eq!(login(&gateway, "pump", password).await, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn login_attempts_with_unknown_user_names_trigger_few_password_hashes() {
    let (gateway, _, _dir) = gateway_with_jwt();
    let started = Instant::now();
    for n in 0..24 {
        assert_eq!(login(&gateway, &format!("name-{n}"), "guess").await, BAD_CREDENTIAL);
    }
    let hashed = gateway.process.metric("tidegate_identity_passwords_hashed_total");
    // Eight hashes measure the duration, and one more every ten seconds keeps it current.
    assert!((1.0..=8.0 + started.elapsed().as_secs_f64() / 10.0).contains(&hashed), "{hashed}");
    assert_eq!(login(&gateway, "pump", "right").await, 0);
    // The lockout does not reveal that a name is unknown.
    lock_out(&gateway, "name-0", "guess").await;
}
