//! Tests that any kind of hook failure restores the previous version and is reported with its cause.

use tidegate_fleet::artifact::Mode;
use tidegate_fleet::report::ModelOutcome;

use super::site::{active, start_site};
use crate::support::models::noise;

#[tokio::test(flavor = "multi_thread")]
async fn gateway_reverts_model_when_its_activation_script_crashes_or_hangs() {
    // Model name, hook behavior for even versions, and the expected report.
    let cases = [
        ("exits", "echo no such tensor >&2; exit 3", "/bin/sh failed with exit status: 3: no such tensor"),
        ("dies", "kill -SEGV $$", "/bin/sh failed with signal: 11 (SIGSEGV)"),
        ("hangs", "sleep 300", "/bin/sh did not exit within 5s (model.health_timeout)"),
    ];
    let hooks = cases.map(|(name, does, _)| {
        let script = format!("case $TIDEGATE_MODEL_VERSION in *[02468]) {does};; esac");
        let timeout = if name == "hangs" { "5s" } else { "60s" };
        format!("[[model]]\nname = {name:?}\nhook = [\"/bin/sh\", \"-c\", {script:?}]\nhealth_timeout = {timeout:?}\n")
    });
    let mut site = start_site("models-hooks", &hooks.concat()).await;
    let (mut well, mut ill) = (Vec::new(), Vec::new());
    for (n, (name, _, _)) in (1..).zip(&cases) {
        well.push(site.version(name, 10 * n + 1, noise(300 + n, 64 << 10), &[]));
        ill.push(site.version(name, 10 * n + 2, noise(310 + n, 64 << 10), &[]));
    }
    for version in well.iter().chain(&ill) {
        site.publish(version).await;
    }
    let number = site.assign(well.iter().map(|version| version.assigned(Mode::Active)).collect()).await;
    for version in &well {
        assert_eq!(site.model_outcome(number, version.version).await, active(), "{}", version.name);
    }
    let number = site.assign(ill.iter().map(|version| version.assigned(Mode::Active)).collect()).await;
    for ((version, before), (name, _, detail)) in ill.iter().zip(&well).zip(&cases) {
        assert_eq!(
            site.model_outcome(number, version.version).await,
            (ModelOutcome::Reverted, "hook-failed".to_owned()),
            "{name}"
        );
        let told = site.model_reports(number, version.version);
        assert_eq!(told.last().map(|(_, _, detail)| detail.as_str()), Some(*detail), "{name}");
        assert!(site.current_model(name).as_ref() == Some(&before.file), "{name}");
    }
}
