//! Loads the configuration of a gateway that has joined.

use std::path::Path;

use crate::documents::local_config::LocalConfig;
use crate::documents::overlay::PushedDocument;
use crate::edge::joined::FILES;
use crate::edge::joined::{FORMAT, Joined, TOKEN_FILE};
use crate::syntax::document::Document;
use crate::syntax::env::Env;
use std::fs;

fn joined() -> Joined {
    Joined {
        gateway: "press-7".to_owned(),
        is_admitted: true,
        pulsar: vec!["pulsar+ssl://fleet:443".to_owned()],
        tenant: "plant".to_owned(),
        has_token: true,
        broker_cas: vec!["00".to_owned()],
        ..Joined::default()
    }
}

fn save(dir: &Path, name: &str, joined: &Joined) {
    FORMAT.write(&dir.join(name), &serde_json::json!({ "settings": joined })).unwrap();
}

fn load(dir: &Path, text: &str) -> LocalConfig {
    let env = Env::of([("TIDEGATE_GATEWAY_DATA_DIR", dir)]).on_host("raspberrypi");
    LocalConfig::of(Document::new("edge.toml", text.to_owned()), env).unwrap()
}

#[test]
fn joined_settings_fill_unset_keys_and_override_only_name_and_token() {
    let dir = tempfile::tempdir().unwrap();
    save(dir.path(), FILES[0], &joined());
    let plain = load(dir.path(), "");
    let (gateway, uplink) = (&plain.config().gateway, &plain.config().uplink);
    assert_eq!((&*gateway.id, &*uplink.tenant, &uplink.pulsar), ("press-7", "plant", &joined().pulsar));
    assert_eq!(uplink.token_file, Some(dir.path().join(TOKEN_FILE)));
    assert_eq!(plain.warnings(), [], "a missing token or CA file is left to the renewal");
    let configured = load(dir.path(), "[gateway]\nid = \"mine\"\n[uplink]\ntenant = \"own\"\ntoken = \"t\"");
    let (gateway, uplink) = (&configured.config().gateway, &configured.config().uplink);
    assert_eq!((&*gateway.id, &*uplink.tenant, &uplink.token), ("press-7", "own", &None));
    assert_eq!(uplink.token_file, Some(dir.path().join(TOKEN_FILE)));
    assert_eq!(configured.names().configured.as_deref(), Some("mine"));
}

#[test]
fn joined_profile_gives_way_to_a_local_or_pushed_one() {
    let dir = tempfile::tempdir().unwrap();
    save(dir.path(), FILES[0], &Joined { is_metered: true, ..joined() });
    let linger_s = |local: &str, text: &str| {
        let overlaid = load(dir.path(), local).with(PushedDocument { name: "p", text }).unwrap();
        overlaid.config.uplink.linger.as_secs()
    };
    assert_eq!(linger_s("", "uplink.batch_events = 7"), 60);
    assert_eq!(linger_s("", "uplink.profile = 'default'"), 0);
    assert_eq!(linger_s("uplink.profile = 'default'", "uplink.batch_events = 7"), 0);
}

#[test]
fn pushed_document_cannot_send_the_joined_token_elsewhere() {
    let dir = tempfile::tempdir().unwrap();
    save(dir.path(), FILES[0], &joined());
    let push = |text| load(dir.path(), "").with(PushedDocument { name: "p", text });
    assert_eq!(push("uplink.batch_events = 7").unwrap().config.uplink.pulsar, joined().pulsar);
    for text in [
        "uplink.pulsar = [\"pulsar+ssl://other\"]",
        "uplink = { pulsar = [\"pulsar+ssl://other\"], token = \"t\" }",
        "uplink = { pulsar = [\"pulsar+ssl://other\"], token_file = \"/t\" }",
    ] {
        let refused = push(text).unwrap_err().to_string();
        assert!(refused.contains("would receive the gateway's secret in uplink.token_file"), "{refused}");
    }
}

#[test]
fn gateway_that_is_not_admitted_has_no_uplink() {
    let dir = tempfile::tempdir().unwrap();
    save(dir.path(), FILES[0], &Joined { is_admitted: false, ..joined() });
    assert_eq!(load(dir.path(), "uplink.pulsar = [\"pulsar://own\"]").config().uplink.pulsar, [""; 0]);
}

#[test]
fn membership_file_is_read_from_its_copy_but_never_through_a_link() {
    let dir = tempfile::tempdir().unwrap();
    save(dir.path(), FILES[1], &joined());
    let text = fs::read_to_string(dir.path().join(FILES[1])).unwrap();
    fs::write(dir.path().join(FILES[0]), text.replace("press-7", "press-8")).unwrap();
    assert_eq!(load(dir.path(), "").config().gateway.id, "press-7");
    fs::rename(dir.path().join(FILES[1]), dir.path().join("other")).unwrap();
    std::os::unix::fs::symlink("other", dir.path().join(FILES[1])).unwrap();
    assert_eq!(load(dir.path(), "").config().joined, None);
}

#[test]
fn invalid_joined_setting_fails_the_check_but_not_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let wrong = Joined { pulsar: vec!["http://x".to_owned()], ..joined() };
    assert_eq!(joined().check(), Ok(()));
    assert!(wrong.check().unwrap_err().to_string().starts_with("uplink.pulsar"));
    save(dir.path(), FILES[0], &wrong);
    assert_eq!(load(dir.path(), "").warnings().len(), 1);
}
