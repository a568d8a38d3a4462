//! Applies `uplink.profile`, which chooses the defaults of the keys that decide what a link costs. [pure]

use std::time::Duration;

use super::edge::{Profile, Uplink};
use super::reader::{ConfigReader, KeyPath};

/// Gives the profile's values to the keys that no file, document or variable sets.
pub(super) fn apply(uplink: &mut Uplink, reader: &ConfigReader<'_>) {
    if uplink.profile == Profile::Metered {
        for (key, value, seconds) in [
            ("linger", &mut uplink.linger, 60),
            // Carriers forget an idle TCP connection after four minutes or more.
            ("keep_alive", &mut uplink.keep_alive, 200),
            ("retry_max", &mut uplink.retry_max, 900),
            ("heartbeat_interval", &mut uplink.heartbeat_interval, 1800),
            ("progress_interval", &mut uplink.progress_interval, 1800),
        ] {
            if !reader.is_set(KeyPath::of::<Uplink>(key)) {
                *value = Duration::from_secs(seconds);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::document::Document;
    use crate::overlay::{self, PushedDocument};
    use crate::reader::FileChecks;
    use crate::{EdgeConfig, Env};

    fn overlaid(local: &str, text: &str, env: Env) -> (EdgeConfig, Vec<String>) {
        let (local, document) = (Document::new("edge.toml", local.to_owned()), PushedDocument { name: "pushed", text });
        let overlaid = overlay::read(local, document, &env.on_host("press-7"), FileChecks::Local).unwrap();
        (overlaid.config, overlaid.warnings.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn pushed_profile_sets_only_the_keys_that_nobody_has_set() {
        let env = Env::of([("TIDEGATE_UPLINK_KEEP_ALIVE", "10s")]);
        let pushed = "[uplink]\nprofile = \"metered\"\nprogress_interval = \"2min\"\n";
        let uplink = overlaid("[uplink]\nretry_max = \"5min\"\n", pushed, env).0.uplink;
        let set = [uplink.keep_alive, uplink.progress_interval, uplink.retry_max];
        assert_eq!(set.map(|time| time.as_secs()), [10, 120, 300]);
        assert_eq!([uplink.linger, uplink.heartbeat_interval].map(|time| time.as_secs()), [60, 1800]);
    }

    #[test]
    fn lane_lingers_by_its_own_key_or_the_uplinks_but_never_with_priority_1() {
        let lanes = "[[lane]]\nname = \"a\"\ntypes = [\"a\"]\npriority = 1\nlinger = \"5s\"\n\
                     [[lane]]\nname = \"b\"\ntypes = [\"b\"]\nlinger = \"0s\"\n[[lane]]\nname = \"c\"\n";
        let (config, warnings) = overlaid("[uplink]\nprofile = \"metered\"\n", lanes, Env::empty());
        let lingers: Vec<u64> = config.lanes.iter().map(|lane| config.uplink.linger_of(lane).as_secs()).collect();
        assert_eq!(lingers, [0, 0, 60]);
        assert!(warnings.len() == 1 && warnings[0].contains("lane.linger: has no effect"), "{warnings:?}");
    }
}
