//! Tests the state's transitions, the files, and what an impostor gets to see.

use std::assert_matches;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use rustls_pki_types::PrivatePkcs8KeyDer;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::contact::Contact;
use super::state::{Applicant, NameChoice, Outcome, State};
use super::store::{self, Store, new_key};
use super::{JoinError, JoinOptions, join, prepare, store_token};
use tidegate_common::security::tls::crypto_provider;
use tidegate_config::joined::{FILES, LocalNames};
use tidegate_config::{Env, LocalConfig};
use tidegate_fleet::artifact::{BrokerAccess, BundleChain, CaCertificate, SecretKey, TrustBundle};
use tidegate_fleet::join::{
    Credentials, Fingerprint, Greeting, JoinRefusal, JoinReply, JoinRequest, JoinToken, SharedSecret, TokenKind,
};

fn root(number: u8) -> SecretKey {
    SecretKey::from_seed(&[number; 32]).unwrap()
}

fn token(number: u8) -> JoinToken {
    JoinToken {
        kind: TokenKind::Gateway,
        address: "first:443".to_owned(),
        ca: Fingerprint::of(b"ca"),
        root: Fingerprint::of_key(root(1).public()),
        secret: SharedSecret::new([number; 32]),
        gateway: None,
    }
}

fn bundle(version: u64, address: &str) -> TrustBundle {
    let keys = |numbers: &[u8]| numbers.iter().map(|number| root(*number).public().clone()).collect();
    let (pulsar, name) = (vec![format!("pulsar+ssl://{address}")], "t".to_owned());
    TrustBundle {
        version,
        spare_version: 0,
        spare_addresses: vec!["first:443".to_owned()],
        epoch: 0,
        revoked: Vec::new(),
        addresses: vec![address.to_owned()],
        cas: vec![CaCertificate(b"ca".to_vec())],
        former_cas: Vec::new(),
        broker: BrokerAccess { pulsar, tenant: name.clone(), cluster: name, standby: Vec::new(), cas: Vec::new() },
        root_keys: keys(&[1, 2]),
        artifact_keys: keys(&[8]),
        controller_keys: keys(&[9]),
        release_keys: Vec::new(),
        kept_manifests: Vec::new(),
    }
}

fn signed(bundle: &TrustBundle, signer: u8) -> BundleChain {
    vec![bundle.to_envelope().signed_by(&root(signer))].into()
}

fn apply(before: Option<State>, token: &JoinToken, name: NameChoice) -> State {
    let names = LocalNames { host: Some("pi".to_owned()), ..LocalNames::default() };
    let applicant = Applicant { name, names: &names, hardware: "a", delivered_as: None, new_key: new_key() };
    State::apply(before, token, applicant)
}

fn granted(gateway: &str, secret: u8) -> JoinReply {
    let (gateway, tag_secret, receipt) = (gateway.to_owned(), SharedSecret::new([secret; 32]), "receipt".to_owned());
    let (shard, retry_min_ms) = (7, u64::MAX);
    JoinReply::Granted(Credentials {
        gateway,
        token: None,
        tag_secret,
        tag_generation: "first".to_owned(),
        receipt,
        renew_in_s: 60,
        is_clone: false,
        shard,
        retry_min_ms,
        is_metered: false,
    })
}

fn refused(reason: JoinRefusal) -> JoinReply {
    JoinReply::Refused { reason, detail: "no".to_owned() }
}

fn joined() -> State {
    let mut state = apply(None, &token(1), NameChoice::Fixed("a".to_owned()));
    state.accept_bundles(&signed(&bundle(1, "first:443"), 1), Some("first:443")).unwrap();
    assert_eq!(state.handle(granted("a", 1), new_key()), Some(Outcome::Granted(Duration::from_secs(60))));
    state
}

fn request(state: &State) -> JoinRequest {
    JoinRequest::verify(state.request("c".to_owned(), "a").unwrap().as_bytes()).unwrap()
}

fn local(dir: &std::path::Path, hardware: &str) -> LocalConfig {
    let variables = [("TIDEGATE_GATEWAY_DATA_DIR", dir.to_str().unwrap()), ("TIDEGATE_GATEWAY_HARDWARE_ID", hardware)];
    LocalConfig::load(None, Env::of(variables).on_host("pi")).unwrap()
}

#[test]
fn gateway_keeps_asking_the_addresses_of_the_spare_root() {
    let mut state = joined();
    assert_eq!(state.spare_addresses("first:443"), [""; 0]);
    for version in 2..10 {
        state.accept_bundles(&signed(&bundle(version, &format!("thief-{version}:443")), 1), None).unwrap();
    }
    assert_eq!(state.addresses()[..3], ["thief-9:443", "first:443", "thief-8:443"]);
    assert_eq!(state.spare_addresses("thief-9:443"), ["first:443"]);
    let mut unusable = bundle(10, "x:1");
    unusable.broker.tenant = "a/b".to_owned();
    assert!(state.accept_bundles(&signed(&unusable, 1), None).is_err() && state.bundle_version().starts_with("9-"));
    state.accept_bundles(&signed(&TrustBundle { spare_version: 1, ..bundle(9, "first:443") }, 2), None).unwrap();
    assert!(state.bundle_version().starts_with("1.9-"));
    assert_eq!(state.addresses()[0], "first:443");
}

#[test]
fn new_generation_of_tag_secrets_ends_those_of_former_names() {
    let mut state = joined();
    let moved = JoinReply::Moved { gateway: "b".to_owned(), secret: SharedSecret::new([5; 32]), retires_key: true };
    state.handle(moved, new_key());
    state.handle(granted("b", 2), new_key());
    let before = state.settings();
    let JoinReply::Granted(credentials) = granted("b", 3) else { unreachable!() };
    state.handle(JoinReply::Granted(Credentials { tag_generation: "second".to_owned(), ..credentials }), new_key());
    assert_eq!((before.tag_secrets.len(), state.settings().tag_secrets.len()), (2, 1));
    assert!(!before.has_identity_of(&state.settings()), "only a restart renames the backlog");
}

#[test]
fn taken_name_is_replaced_only_if_nobody_chose_it() {
    let mut fixed = apply(None, &token(1), NameChoice::Fixed("a".to_owned()));
    assert!(fixed.handle(refused(JoinRefusal::NameTaken), new_key()).is_some() && fixed.is_refused());
    let mut preferred = apply(None, &token(1), NameChoice::Preferred("pi".to_owned()));
    let key = request(&preferred).key;
    assert_eq!(preferred.handle(refused(JoinRefusal::NameTaken), new_key()), None);
    assert_eq!(
        (request(&preferred).gateway, request(&preferred).key),
        (format!("pi-{:.8}", key.id().to_string()), key)
    );
}

#[test]
fn moved_gateway_keeps_its_identity_until_the_new_one_is_granted() {
    let (mut state, secret) = (joined(), SharedSecret::new([5; 32]));
    let (old, moved) =
        (request(&state), JoinReply::Moved { gateway: "b".to_owned(), secret: secret.clone(), retires_key: false });
    assert_eq!((&old.secret, old.receipt.as_deref()), (&None, Some("receipt")));
    state.handle(moved.clone(), new_key());
    state.handle(refused(JoinRefusal::Token), new_key());
    assert!(request(&state) == old && state.status("a", None).state == "refused");
    state.handle(granted("a", 1), new_key());
    assert!(state.settings().is_admitted);
    assert_eq!(state.handle(moved, new_key()), None);
    let new = request(&state);
    assert!(new.key != old.key && new.secret == Some(secret) && state.settings().gateway == "a");
    state.handle(granted("b", 2), new_key());
    assert_eq!((request(&state).key, state.settings().tag_secrets.len()), (new.key, 2));
    state.forget_former(|_| false);
    assert_eq!(state.settings().tag_secrets.into_keys().collect::<Vec<_>>(), ["b"]);
}

fn move_to(state: &mut State, gateway: &str) {
    let secret = SharedSecret::new([5; 32]);
    state.handle(JoinReply::Moved { gateway: gateway.to_owned(), secret, retires_key: true }, new_key());
    state.handle(granted(gateway, 2), new_key());
}

/// Returns the names that ask in one contact with a cloud that knows no key.
fn askers(state: &mut State) -> Vec<String> {
    let mut names = vec![request(state).gateway];
    while state.handle(refused(JoinRefusal::UnknownKey), new_key()).is_none() {
        names.push(request(state).gateway);
    }
    names
}

#[test]
fn no_number_of_moves_makes_a_gateway_forget_its_first_key() {
    let mut state = joined();
    let first = request(&state);
    for number in 1..=9 {
        move_to(&mut state, &format!("thief-{number}"));
    }
    assert_eq!(askers(&mut state), ["thief-9", "thief-3", "thief-2", "thief-1", "a"]);
    while request(&state) != first {
        assert_eq!(state.handle(refused(JoinRefusal::UnknownKey), new_key()), None);
    }
    state.handle(granted("a", 1), new_key());
    assert_eq!(state.settings().tag_secrets.into_keys().collect::<Vec<_>>(), ["a"], "the owner knows no other ID");
    assert_eq!(Vec::from_iter(state.settings().forgotten_ids), ["thief-1", "thief-2", "thief-3", "thief-9"]);
    assert_eq!((request(&state), askers(&mut state)), (first, vec!["a".to_owned()]));
}

#[test]
fn backlog_keeps_no_name_that_a_thief_gave_without_a_move() {
    let mut state = joined();
    state.handle(granted("loot", 2), new_key());
    state.handle(granted("a", 1), new_key());
    assert_eq!(state.settings().tag_secrets.into_keys().collect::<Vec<_>>(), ["a"]);
}

#[test]
fn former_key_neither_undoes_a_revocation_nor_outlasts_a_new_ca() {
    let mut state = joined();
    move_to(&mut state, "b");
    assert!(state.handle(refused(JoinRefusal::Revoked), new_key()).is_some());
    assert_eq!(askers(&mut state), ["b", "a"]);
    state.fleet.as_mut().unwrap().bundle.cas = vec![CaCertificate(b"new".to_vec())];
    state.handle(granted("b", 2), new_key());
    assert_eq!(askers(&mut state), ["b"]);
}

#[tokio::test]
async fn token_without_a_ca_is_never_sent_over_the_network() {
    let dir = tempfile::tempdir().unwrap();
    for address in ["192.0.2.1:80", "localhost:80"] {
        let token = JoinToken { address: address.to_owned(), ca: Fingerprint::NO_CA, ..token(1) };
        let result = join(&local(dir.path(), "a"), &token, JoinOptions::default()).await;
        assert_matches!(&result, Err(JoinError::Refused(text)) if text.contains("has no CA"));
    }
}

#[test]
fn backup_finds_the_same_new_key_only_if_no_other_machine_keeps_the_old_one() {
    let key = |mut state: State, secret, retires_key| {
        let (gateway, secret) = ("b".to_owned(), SharedSecret::new([secret; 32]));
        state.handle(JoinReply::Moved { gateway, secret, retires_key }, new_key());
        request(&state).key
    };
    let backup = joined();
    let first = key(backup.clone(), 5, true);
    assert_eq!(key(backup.clone(), 5, true), first);
    assert!(key(backup.clone(), 6, true) != first && key(joined(), 5, true) != first);
    assert_ne!(key(backup.clone(), 5, false), key(backup, 5, false));
}

#[test]
fn token_of_a_replaced_root_leads_to_the_newest_bundle() {
    let mut state = apply(None, &token(1), NameChoice::Generated);
    let root_keys = vec![root(3).public().clone(), root(2).public().clone()];
    let newer = TrustBundle { root_keys, spare_version: 1, ..bundle(2, "first:443") };
    let mut chain = signed(&bundle(1, "first:443"), 1);
    chain.push(newer.to_envelope().signed_by(&root(2)));
    state.accept_bundles(&chain, None).unwrap();
    assert_eq!(state.fleet.unwrap().bundle, newer);
}

#[test]
fn known_bundle_without_the_ca_of_a_new_token_vouches_for_nobody() {
    let token = JoinToken { ca: Fingerprint::of(b"new"), ..token(2) };
    let mut state = apply(Some(joined()), &token, NameChoice::Generated);
    assert!(state.trusted_cas("first:443").unwrap_err().to_string().contains("does not have the CA"));
    let newer = TrustBundle { cas: vec![CaCertificate(b"new".to_vec())], ..bundle(2, "first:443") };
    state.accept_bundles(&signed(&newer, 1), Some("first:443")).unwrap();
    assert_eq!(state.trusted_cas("first:443").unwrap(), newer.cas);
}

#[test]
fn key_made_without_a_hardware_id_stays_once_the_cloud_may_know_it() {
    let names = LocalNames { host: Some("a-partition".to_owned()), ..LocalNames::default() };
    let (name, new) = (NameChoice::Generated, new_key());
    let applicant = Applicant { name, names: &names, hardware: "", delivered_as: None, new_key: new };
    let mut state = State::apply(None, &token(1), applicant);
    let (key, mut image) = (request(&state).key, state.clone());
    state.ask();
    state.move_to("a", new_key());
    image.move_to("a", new_key());
    assert!(request(&state).key == key && request(&image).key != key);
    state.move_to("b", new_key());
    assert_ne!(request(&state).key, key);
}

#[test]
fn revoked_gateway_joins_again_only_with_a_new_token_and_a_new_key() {
    let mut state = joined();
    assert!(!state.needs(&token(2)));
    state.handle(refused(JoinRefusal::Revoked), new_key());
    assert!(!state.settings().is_admitted && !state.needs(&token(1)) && state.needs(&token(2)));
    let again = apply(Some(state.clone()), &token(2), NameChoice::Generated);
    assert_ne!(request(&again).key, request(&state).key);
    assert_eq!(request(&apply(Some(again.clone()), &token(3), NameChoice::Generated)).key, request(&again).key);
}

#[test]
fn image_taken_after_a_first_start_gets_its_own_key_and_name() {
    let dir = tempfile::tempdir().unwrap();
    let start = |hardware| {
        assert!(prepare(&local(dir.path(), hardware)));
        local(dir.path(), hardware).config().joined.clone().unwrap()
    };
    assert!(!prepare(&local(dir.path(), "a")) && fs::read_dir(dir.path()).unwrap().count() == 0);
    store_token(&local(dir.path(), "a").config().gateway, &token(1)).unwrap();
    let (first, again, other) = (start("a"), start("a"), start("b"));
    assert!(first == again && first.gateway != other.gateway && first.key != other.key && !other.is_admitted);
}

#[test]
fn start_repairs_one_damaged_file_and_otherwise_writes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let state = joined();
    Store::lock(dir.path(), Duration::ZERO).unwrap().save(&state).unwrap();
    let (names, config) = ([FILES[0], FILES[1]], local(dir.path(), "b"));
    prepare(&config);
    let inodes =
        || names.map(|name| std::os::unix::fs::MetadataExt::ino(&fs::metadata(dir.path().join(name)).unwrap()));
    let (contents, before) = (names.map(|name| fs::read(dir.path().join(name)).unwrap()), inodes());
    prepare(&config);
    assert_eq!(inodes(), before);
    for (name, content) in names.iter().zip(&contents) {
        fs::write(dir.path().join(name), [0; 100]).unwrap();
        prepare(&config);
        assert_eq!(fs::read(dir.path().join(name)).unwrap(), *content, "{name}");
    }
    FILES.iter().for_each(|name| fs::write(dir.path().join(name), "x").unwrap());
    assert!(store::load(dir.path(), false).err().unwrap().to_string().contains("are damaged"));
}

#[test]
#[ignore = "needs root and mounts"]
fn renewal_is_saved_on_a_full_disk() {
    let disk = tidegate_storage::testing::Mount::tmpfs(256 << 10);
    let (store, mut state) = (Store::lock(disk.path(), Duration::ZERO).unwrap(), joined());
    store.save(&state).and_then(|()| store.save_broker_token("a-longer-token")).unwrap();
    fs::write(disk.path().join("filler"), vec![0; 256 << 10]).unwrap_err();
    state.handle(granted("a", 2), new_key());
    store.save(&state).and_then(|()| store.save_broker_token("short")).unwrap();
    assert!(store::load(disk.path(), false).unwrap() == Some(state));
    assert_eq!(fs::read_to_string(disk.path().join("broker.token")).unwrap().trim(), "short");
}

/// Anybody can fetch the real bundle and pass it on.
#[tokio::test]
async fn server_with_the_right_bundle_and_another_certificate_gets_no_secret() {
    let [real, impostors] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap());
    let key = PrivatePkcs8KeyDer::from(impostors.signing_key.serialize_der());
    let tls = rustls::ServerConfig::builder_with_provider(Arc::new(crypto_provider()));
    let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let tls = Arc::new(tls.with_single_cert(vec![impostors.cert.der().clone()], key.into()).unwrap());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, ca) = (listener.local_addr().unwrap().to_string(), CaCertificate(real.cert.der().to_vec()));
    let token = JoinToken { address: address.clone(), ca: ca.fingerprint(), ..token(1) };
    let bundle = Some(signed(&TrustBundle { cas: vec![ca], ..bundle(1, &address) }, 1).encode());
    let greeting = serde_json::to_string(&Greeting { challenge: "c".to_owned(), bundle, time: None }).unwrap();
    let impostor = async || {
        let mut stream =
            tokio_rustls::TlsAcceptor::from(tls.clone()).accept(listener.accept().await.unwrap().0).await.unwrap();
        let mut seen = Vec::new();
        while !seen.ends_with(b"\r\n\r\n") {
            seen.push(stream.read_u8().await.unwrap());
        }
        let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{greeting}", greeting.len());
        stream.write_all(response.as_bytes()).await.unwrap();
        stream.read_u8().await.ok()
    };
    let dir = tempfile::tempdir().unwrap();
    let local = local(dir.path(), "a");
    let (result, more) = tokio::join!(join(&local, &token, JoinOptions::default()), impostor());
    assert_matches!(&result, Err(JoinError::Refused(text)) if text.contains("does not vouch"));
    assert_eq!((more, fs::read_dir(dir.path()).unwrap().count()), (None, 0));

    let store = Arc::new(Store::lock(dir.path(), Duration::ZERO).unwrap());
    let (config, traffic) = (local.config(), &Default::default());
    let mut contact = Contact {
        store: &store,
        config,
        hardware: "a",
        traffic,
        gateway: None,
        own_cloud: None,
        has_sent: false,
        has_time: false,
    };
    let mut state = apply(None, &token, NameChoice::Generated);
    assert!(tokio::join!(contact.run(&mut state), impostor()).0.unwrap_err().is_untrusted);
    assert!(state.fleet.is_none(), "the task saves the state also after an error");
}

#[test]
fn cloud_sets_the_shard_and_a_valid_spread() {
    let settings = joined().settings();
    assert_eq!((settings.shard, settings.retry_min_ms), (7, 300_000));
    assert_eq!(settings.check(), Ok(()));
}
