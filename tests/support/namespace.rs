//! Runs a test in a network namespace of its own.

use std::process::Command;

use tidegate_common::testing::{CHILD_VARIABLE, child_argument};

/// A round trip on loopback takes microseconds, so Linux repeats a packet whenever its receiver waits for a processor
/// (tail loss probes, RFC 8985). Beside other tests, that has added 3% to the bytes of short connections. So the script
/// turns these probes off, and raises the priority of both ends.
const SETUP: &str = r#"
    ip link set lo mtu 1430 gso_max_segs 1 up || exit
    echo 0 >/proc/sys/net/ipv4/tcp_early_retrans
    exec nice -n -19 "$@"
"#;

/// Returns `true` in a network namespace whose only interface has the packet size of a cellular link. Anywhere else,
/// runs the current test in such a namespace and returns `false`.
pub fn is_in_namespace() -> bool {
    if child_argument().is_some() {
        return true;
    }
    let mut command = Command::new("unshare");
    command.args(["--net", "sh", "-c", SETUP, "sh"]);
    command.arg(std::env::current_exe().unwrap()).env(CHILD_VARIABLE, "namespace");
    // The test harness names the thread after the test.
    command.args([std::thread::current().name().unwrap(), "--exact", "--ignored", "--nocapture"]);
    let done = command.output().unwrap();
    let [out, err] = [&done.stdout, &done.stderr].map(|text| String::from_utf8_lossy(text));
    println!("{out}{err}");
    assert!(done.status.success() && out.contains("1 passed"));
    false
}
