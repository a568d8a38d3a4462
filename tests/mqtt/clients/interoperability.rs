//! Runs Eclipse Paho's interoperability suites if TIDEGATE_TEST_PAHO names a checkout of eclipse/paho.mqtt.testing.
//!
//! They are optional because they have a different license, are in no package registry that we know of, and take
//! minutes.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use super::harness::{ClientProcess, open_gateway};
use crate::support::gateway::Gateway;

/// One suite sleeps for two and a half minutes in all.
const SUITE_MAX: Duration = Duration::from_secs(600);

fn start(gateway: &Gateway, suite: &str, checkout: &std::path::Path) -> ClientProcess {
    let mut command = Command::new("python3");
    command.arg("tests/mqtt/clients/paho_suites.py").arg(checkout).args([suite, &gateway.mqtt.port().to_string()]);
    ClientProcess::start(&mut command, gateway.dir(), suite)
}

#[test]
#[ignore = "takes three minutes and a checkout of eclipse/paho.mqtt.testing in TIDEGATE_TEST_PAHO"]
fn eclipse_paho_interoperability_suites_pass() {
    let checkout = std::env::var_os("TIDEGATE_TEST_PAHO").map(PathBuf::from);
    let checkout = checkout.expect("TIDEGATE_TEST_PAHO names a checkout of eclipse/paho.mqtt.testing");
    // One gateway each: they use the same topics and client ids.
    let deny = "deny_subscribe = [\"test/nosubscribe\"]";
    let (old, new) = (open_gateway(deny), open_gateway(deny));
    let (first, second) = (start(&old, "client_test", &checkout), start(&new, "client_test5", &checkout));
    let last = |said: &str| said.lines().last().unwrap_or_default().to_owned();
    let (_, said) = first.ends(SUITE_MAX);
    assert_eq!(last(&said), "11 run, not passed: none", "{said}");
    let (_, said) = second.ends(SUITE_MAX);
    assert_eq!(last(&said), "27 run, not passed: none", "{said}");
}
