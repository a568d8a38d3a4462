//! Loads `uplink.profile`, with variables and pushed documents.

use crate::documents::overlay;
use crate::documents::overlay::PushedDocument;
use crate::edge::EdgeConfig;
use crate::load::EdgeSource;
use crate::syntax::document::Document;
use crate::syntax::env::Env;
use crate::syntax::reader::FileChecks;

fn overlaid(local: &str, text: &str, env: Env) -> (EdgeConfig, Vec<String>) {
    let local = EdgeSource::new(Document::new("edge.toml", local.to_owned()));
    let document = PushedDocument { name: "pushed", text };
    let overlaid = overlay::read(local, document, &env.on_host("press-7"), FileChecks::Local).unwrap();
    (overlaid.config, overlaid.warnings.iter().map(ToString::to_string).collect())
}

#[test]
fn pushed_profile_sets_only_the_keys_that_nobody_has_set() {
    let env = Env::of([("TIDEGATE_UPLINK_KEEP_ALIVE", "10s")]);
    let pushed = "[uplink]\nprofile = \"metered\"\nheartbeat_interval = \"2min\"\n";
    let uplink = overlaid("[uplink]\nretry_max = \"5min\"\n", pushed, env).0.uplink;
    let set = [uplink.keep_alive, uplink.heartbeat_interval, uplink.retry_max];
    assert_eq!(set.map(|time| time.as_secs()), [10, 120, 300]);
    assert_eq!([uplink.linger, uplink.progress_interval()].map(|time| time.as_secs()), [60, 1800]);
}

#[test]
fn lane_lingers_by_its_own_key_or_the_uplinks_but_never_with_priority_1() {
    let lanes = "[[lane]]\nname = \"a\"\ntypes = [\"a\"]\npriority = 1\nlinger = \"5s\"\n\
                 [[lane]]\nname = \"b\"\ntypes = [\"b\"]\nlinger = \"0s\"\n[[lane]]\nname = \"c\"\n";
    let (config, warnings) = overlaid(lanes, "[uplink]\nprofile = \"metered\"\n", Env::empty());
    assert!(overlay::check_alone(PushedDocument { name: "pushed", text: lanes }).is_err());
    let lingers: Vec<u64> = config.lanes.iter().map(|lane| config.uplink.linger_of(lane).as_secs()).collect();
    assert_eq!(lingers, [0, 0, 60]);
    assert!(warnings.len() == 1 && warnings[0].contains("lane.linger: has no effect"), "{warnings:?}");
}
