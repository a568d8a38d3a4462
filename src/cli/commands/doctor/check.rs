//! Runs checks concurrently, each with a timeout, so that a dead network or a hung disk affects only its own check.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::finding::Finding;
use tidegate_common::sys::tasks;

/// Timeout of one check. Checks run concurrently, so this also roughly bounds the total time.
const CHECK_MAX: Duration = Duration::from_secs(13);

const LINK_CHECK_MAX: Duration = Duration::from_secs(600);

/// A named diagnostic check. Blocking checks start when they are created, async checks when they are first polled.
pub struct Check {
    name: &'static str,
    limit: Duration,
    work: BoxFuture<'static, Vec<Finding>>,
}

impl Check {
    /// Creates an async check, typically one that waits for the network.
    pub fn new(name: &'static str, work: impl Future<Output = Vec<Finding>> + Send + 'static) -> Self {
        Self { name, limit: CHECK_MAX, work: work.boxed() }
    }

    /// Creates a check whose steps have their own time limits, which a slow link extends.
    pub fn over_link(name: &'static str, work: impl Future<Output = Vec<Finding>> + Send + 'static) -> Self {
        Self { limit: LINK_CHECK_MAX, ..Self::new(name, work) }
    }

    /// Runs a blocking check on its own thread, which is abandoned if the check times out.
    pub fn blocking(name: &'static str, check: impl FnOnce() -> Vec<Finding> + Send + 'static) -> Self {
        let (sender, receiver) = oneshot::channel();
        let thread = tasks::thread(name, move || {
            // The receiver is gone if the check has timed out.
            let _ = sender.send(check());
        });
        Self::new(name, async move {
            let gone = |what: String| {
                vec![Finding::error(
                    name,
                    what,
                    "the result of this check is unknown",
                    "report this as a bug, and include this output",
                )]
            };
            match (thread, receiver.await) {
                (Err(e), _) => gone(format!("cannot start a thread for this check: {e}")),
                (_, Err(_)) => gone("the check crashed because of a bug in Tidegate".to_owned()),
                (_, Ok(findings)) => findings,
            }
        })
    }

    /// Runs all checks and returns their findings in the order of `checks`.
    pub fn run_all(checks: Vec<Self>) -> Vec<Finding> {
        let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(e) => {
                let what = format!("cannot run any checks: {e}");
                return vec![Finding::error(
                    "system",
                    what,
                    "the limit on threads or open files is reached",
                    "ulimit -a",
                )];
            }
        };
        let bounded = checks.into_iter().map(|Self { name, limit, work }| async move {
            timeout(limit, work).await.unwrap_or_else(|_| vec![timed_out(name, limit)])
        });
        let found = runtime.block_on(join_all(bounded));
        // Do not wait for blocking tasks: an unresponsive DNS server blocks a thread for half a minute.
        runtime.shutdown_background();
        found.into_iter().flatten().collect()
    }
}

pub(super) fn timed_out(name: &'static str, limit: Duration) -> Finding {
    let what = format!("no response within {} s", limit.as_secs());
    let (why, remedy) = match name {
        "disk" => (
            "the disk is not responding, so no events can be stored",
            "check dmesg for disk errors, and replace the disk",
        ),
        _ => ("the remote side is very slow, or the network drops all packets", "check the network connection"),
    };
    Finding::error(name, what, why, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doctor_runs_checks_concurrently_and_reports_panics_as_findings() {
        let (meet, met) = std::sync::mpsc::channel();
        let (back, came) = std::sync::mpsc::channel();
        let checks = vec![
            // The two checks wait for each other, so they must run concurrently.
            Check::blocking("one", move || {
                meet.send(()).unwrap();
                came.recv().unwrap();
                vec![Finding::ok("one", "")]
            }),
            Check::blocking("other", move || {
                met.recv().unwrap();
                back.send(()).unwrap();
                vec![Finding::ok("other", "")]
            }),
            Check::blocking("broken", || panic!("planted")),
        ];
        let found = Check::run_all(checks);
        let names: Vec<_> = found.iter().map(|finding| &*finding.check).collect();
        assert_eq!(names, ["one", "other", "broken"]);
        assert!(found[2].what.contains("a bug in Tidegate"), "{found:?}");
    }
}
