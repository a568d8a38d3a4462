//! Tests configuration changes during authentication, and the rights that a signed token grants.

use std::assert_matches;
use std::sync::atomic::Ordering;

use argon2::password_hash::PasswordHasher;
use argon2::{Argon2, Params};
use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::json;
use tidegate_common::security::jwt::issuer::sign_es256;

use super::super::devices_file::Device;
use super::super::devices_file_guard::{LoadedDevices, Names};
use super::*;
use tidegate_config::edge::IdentityMode;

fn device(name: &str, password: &str) -> Device {
    let password = Some(secrets::password_hash(password.as_bytes()).unwrap());
    Device { name: name.into(), password, ..Device::default() }
}

/// Returns a device whose password takes no time to hash and to verify.
fn cheap_device(name: &str, password: &str) -> Device {
    let hasher = Argon2::from(Params::new(Params::MIN_M_COST, 1, 1, None).unwrap());
    let hash = hasher.hash_password_with_salt(password.as_bytes(), &[7; 16]).unwrap();
    Device { name: name.into(), password: Some(hash.to_string()), ..Device::default() }
}

fn file(devices: Vec<Device>) -> LoadedDevices {
    LoadedDevices { devices, removed: Names::new() }
}

fn gate(devices: Vec<Device>) -> Authenticator {
    let mut config = EdgeConfig::default();
    config.identity.mode = Some(IdentityMode::Required);
    let policy = Arc::new(IdentityPolicy::new(&config.identity));
    let state = AuthSnapshot { directory: Directory::default().next(file(devices)).0, keys: None, policy };
    Authenticator::new(
        &config,
        Clock::system(),
        IdentityMetrics::new(&Metrics::default()),
        state,
        DevicesFileGuard::default(),
        LocalToken::default(),
        AuditLog::disabled(),
    )
    .unwrap()
}

fn shown<'a>(user: &'a str, password: &'a str) -> PresentedCredentials<'a> {
    let (peer, secret) = ([10, 0, 0, 1].into(), Some(password.as_bytes()));
    PresentedCredentials {
        peer,
        local_address: None,
        certificate: None,
        user: Some(user),
        secret,
        bearer: None,
        foreign_page: false,
    }
}

/// Replaces the devices file and revokes the devices that changed.
fn change(gate: &Authenticator, devices: Vec<Device>) {
    let mut state = gate.0.state.write();
    let (directory, over) = state.directory.next(file(devices));
    *state = Arc::new(AuthSnapshot { directory, keys: None, policy: state.policy.clone() });
    drop(state);
    over.iter().for_each(|listed| listed.revocation.revoke());
}

/// Authenticates device "a" and replaces the devices file while another thread verifies the password.
async fn while_it_is_judged(gate: &Authenticator, password: &str, devices: Vec<Device>) -> Result<Identity, Denied> {
    tokio::join!(gate.authenticate(shown("a", password)), async { change(gate, devices) }).0
}

#[tokio::test]
async fn unchanged_device_stays_logged_in_when_others_change() {
    let a = device("a", "right");
    let gate = gate(vec![a.clone()]);
    let identity = while_it_is_judged(&gate, "right", vec![a, cheap_device("b", "x")]).await.unwrap();
    assert!(!identity.is_revoked() && !identity.revoked().is_cancelled());
}

#[tokio::test]
async fn login_during_devices_file_change_uses_the_new_file() {
    let a = device("a", "right");
    let disabled = Device { disabled: true, ..a.clone() };
    for (after, denied) in [
        (vec![cheap_device("a", "new")], Denied::BadCredential),
        (vec![], Denied::BadCredential),
        (vec![disabled], Denied::Disabled),
    ] {
        let gate = gate(vec![a.clone()]);
        assert_eq!(while_it_is_judged(&gate, "right", after).await.unwrap_err(), denied);
    }
    // If only the rights changed, the device is admitted with the new rights.
    let gate = gate(vec![a.clone()]);
    let may = Device { publish: Some(["site/#".to_owned()].into()), ..a };
    let identity = while_it_is_judged(&gate, "right", vec![may]).await.unwrap();
    assert!(identity.may_publish("site/x") && !identity.is_revoked());
}

#[tokio::test]
async fn login_user_name_is_treated_as_token_only_if_known_or_token_prefixed() {
    let tokens = vec![secrets::token_hash(b"imported")];
    let gate = gate(vec![Device { name: "a".into(), tokens, ..Device::default() }]);
    assert_eq!(gate.authenticate(shown("imported", "")).await.unwrap().name(), "a");
    for (user, denied) in [("a", Denied::NoCredential), ("tgd_old", Denied::BadCredential)] {
        assert_eq!(gate.authenticate(shown(user, "")).await.unwrap_err(), denied);
    }
    // Next to a certificate, an unknown user name must not become a failed login.
    let with_certificate = PresentedCredentials { certificate: Some(b"der"), ..shown("tgd_old", "") };
    assert_eq!(with_certificate.with_user_as_token(&gate.state()).given_secret(), None);
}

#[tokio::test]
async fn password_guesser_is_locked_out_despite_valid_logins_to_own_account() {
    let gate = gate(vec![cheap_device("mine", "right"), cheap_device("other", "secret")]);
    let after = gate.state().policy.config.lockout_after;
    for _ in 0..after {
        gate.authenticate(shown("mine", "right")).await.unwrap();
        assert_eq!(gate.authenticate(shown("other", "guess")).await.unwrap_err(), Denied::BadCredential);
    }
    let denied = gate.authenticate(shown("other", "guess")).await.unwrap_err();
    assert_matches!(denied, Denied::LockedOut { .. });
}

#[tokio::test]
async fn changing_authentication_settings_revokes_existing_logins() {
    let gate = Authenticator::open();
    let nobody = PresentedCredentials { user: None, secret: None, ..shown("", "") };
    let before = gate.authenticate(nobody).await.unwrap();
    assert!(gate.everyone_is_operator() && !before.is_rate_limited());
    let mut terms = edge::Identity { mode: Some(IdentityMode::Required), ..edge::Identity::default() };
    gate.set(&terms).unwrap();
    assert!(before.is_revoked() && before.revoked().is_cancelled());
    assert_eq!(gate.authenticate(nobody).await.unwrap_err(), Denied::NoCredential);
    terms.mode = Some(IdentityMode::Open);
    terms.total_events_per_second = 1;
    gate.set(&terms).unwrap();
    let after = gate.authenticate(nobody).await.unwrap();
    assert!(after.is_rate_limited() && !after.is_revoked() && before.is_revoked());
    // A missing file leaves the settings unchanged.
    terms.devices_file = Some("/nowhere/devices.toml".into());
    assert!(Authenticator::check(&terms).is_err() && gate.set(&terms).is_err());
    assert!(!after.is_revoked());
    // The watcher follows the files named in the current settings.
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("devices.toml");
    std::fs::write(&file, "").unwrap();
    terms.devices_file = Some(file);
    gate.set(&terms).unwrap();
    assert!(after.is_revoked() && gate.authenticate(nobody).await.is_ok());
}

/// The gateway was not explicitly configured as open. It listens on loopback only, but a proxy may forward traffic from
/// anywhere.
#[tokio::test]
async fn by_default_only_clients_with_the_local_access_token_are_operators() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = EdgeConfig::default();
    config.gateway.data_dir = dir.path().to_owned();
    let gate = Authenticator::start(&Tasks::new(), &config, Clock::system(), &Metrics::default()).unwrap();
    let token = tidegate_common::security::local_token::read(dir.path()).unwrap().unwrap();
    let nobody = PresentedCredentials { peer: [127, 0, 0, 1].into(), user: None, secret: None, ..shown("", "") };
    let by_mqtt = PresentedCredentials { user: Some("anna"), secret: Some(token.as_bytes()), ..nobody };
    let by_http = PresentedCredentials { bearer: Some(&token), ..nobody };
    let command = "devices/press-7/commands/1";
    for presented in [nobody, PresentedCredentials { bearer: Some("wrong"), ..nobody }] {
        let device = gate.authenticate(presented).await.unwrap();
        assert!(!device.is_operator() && !device.may_publish(command));
        assert!(device.may_publish("devices/press-7/commands/1/result") && device.may_speak_for("press-7"));
    }
    for presented in [by_mqtt, by_http] {
        let operator = gate.authenticate(presented).await.unwrap();
        assert!(operator.is_operator() && operator.may_publish(command));
    }
    // An explicit mode takes precedence.
    let mut said = edge::Identity { mode: Some(IdentityMode::Open), ..edge::Identity::default() };
    gate.set(&said).unwrap();
    assert!(gate.authenticate(nobody).await.unwrap().is_operator());
    said.mode = Some(IdentityMode::Required);
    gate.set(&said).unwrap();
    assert_eq!(gate.authenticate(by_http).await.unwrap_err(), Denied::BadCredential);
}

/// A power loss can leave a recently written file empty.
#[tokio::test]
async fn disabled_device_stays_rejected_after_devices_file_becomes_empty() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("devices.toml");
    let mut config = EdgeConfig::default();
    config.gateway.data_dir = dir.path().join("data");
    config.identity.mode = Some(IdentityMode::Required);
    config.identity.devices_file = Some(file.clone());
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.distinguished_name.push(DnType::CommonName, "a");
    let der =
        params.self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()).unwrap().der().to_vec();
    let start = || Authenticator::start(&Tasks::new(), &config, Clock::system(), &Metrics::default()).unwrap();
    let comes = async |gate: &Authenticator| {
        let presented = PresentedCredentials { certificate: Some(&der), user: None, secret: None, ..shown("", "") };
        gate.authenticate(presented).await.map(drop)
    };
    std::fs::write(&file, "").unwrap();
    assert_eq!(comes(&start()).await, Ok(()), "it has never named anybody");
    std::fs::write(&file, "[[device]]\nname = \"a\"\ndisabled = true\n").unwrap();
    let gate = start();
    assert_eq!(comes(&gate).await, Err(Denied::Disabled));
    std::fs::write(&file, "").unwrap();
    gate.check_files(&mut reload::watched(&config.identity), ReloadTrigger::Requested);
    assert_eq!(comes(&gate).await, Err(Denied::Disabled), "while it runs");
    let after = comes(&start()).await;
    assert_matches!(after, Err(Denied::NotReady { .. }), "after a start: {after:?}");
    std::fs::write(&file, "# nobody\n").unwrap();
    assert_eq!(comes(&start()).await, Err(Denied::Disabled), "taken out, it is not like one that was never listed");
    std::fs::write(&file, "[[device]]\nname = \"a\"\n").unwrap();
    assert_eq!(comes(&start()).await, Ok(()));
}

#[tokio::test]
async fn jwt_grants_exactly_the_permissions_in_its_claims() {
    let (dir, pair) =
        (tempfile::tempdir().unwrap(), rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let file = dir.path().join("jwt.pem");
    std::fs::write(&file, pair.public_key_pem()).unwrap();
    let (mode, jwt_key_file) = (Some(IdentityMode::Required), Some(file));
    let gate = Authenticator::open();
    gate.set(&edge::Identity { mode, jwt_key_file, ..edge::Identity::default() }).unwrap();
    let key = pair.serialize_der();
    let comes = async |rights: serde_json::Value| {
        let claims = json!({ "sub": "a", "exp": 4_000_000_000_u64, "tidegate": rights });
        let token = sign_es256(&key, &claims);
        gate.authenticate(PresentedCredentials { user: None, secret: None, bearer: Some(&token), ..shown("", "") })
            .await
            .unwrap()
    };
    let a = comes(json!({ "publish": ["out/#"], "subscribe": ["in/#"], "speaks_for": ["a-*"] })).await;
    assert!(a.may_publish("out/x") && !a.may_publish("in/x") && !a.may_publish("devices/a/x"));
    assert!(a.may_subscribe("in/x") && !a.may_subscribe("out/x") && !a.may_subscribe("devices/a/x"));
    assert!(a.may_speak_for("a") && a.may_speak_for("a-1") && !a.may_speak_for("b") && !a.is_operator());
    let boss = comes(json!({ "role": "operator" })).await;
    assert!(boss.is_operator() && boss.may_publish("devices/a/x") && !boss.may_publish("out/x"));
}

#[tokio::test]
async fn expired_jwt_stays_expired_when_clock_resets_to_1970() {
    let (dir, pair) = (tempfile::tempdir().unwrap(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let file = dir.path().join("jwt.pem");
    std::fs::write(&file, pair.public_key_pem()).unwrap();
    let ((clock, hand), mut gate) = (Clock::set_to(1_800_000_000_000), Authenticator::open());
    Arc::get_mut(&mut gate.0).unwrap().clock = clock;
    let (mode, jwt_key_file) = (Some(IdentityMode::Required), Some(file));
    gate.set(&edge::Identity { mode, jwt_key_file, ..edge::Identity::default() }).unwrap();
    let key = pair.serialize_der();
    let is_accepted = async |expires_s: u64| {
        let token = sign_es256(&key, &json!({ "sub": "a", "exp": expires_s }));
        let presented = PresentedCredentials { user: None, secret: None, bearer: Some(&token), ..shown("", "") };
        gate.authenticate(presented).await.is_ok()
    };
    for wall_ms in [1_800_000_000_000, 0] {
        hand.store(wall_ms, Ordering::Relaxed);
        assert_eq!([is_accepted(1_799_990_000).await, is_accepted(1_800_010_000).await], [false, true], "{wall_ms}");
    }
}
