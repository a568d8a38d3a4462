//! Changes of single keys, the question before a removal, the history, and the waves of a small fleet.

use super::Site;
use crate::support::binary;
use crate::support::process::{run, run_with_env};

const OWN_LAYER: &str = "# For the old press\n[http]\nmax_batch = 5\n[[mapping]]\ntopic = \"old/#\"\n";

#[test]
fn change_of_one_key_keeps_the_others_and_no_push_removes_unasked() {
    let site = Site::start(1, "");
    let push = |text: &str, to: &str| format!("config push {} {to} --wait", site.file("document.toml", text));
    site.ok(&push(OWN_LAYER, "--gateway gw-0"));
    let level = push("[log]\nlevel = \"warn\"\n", "--gateway gw-0");
    let said = site.fails(&level, 64, "  - http.max_batch = 5  (removed)\n  + log.level = \"warn\"\n");
    assert!(said.contains("mapping.old/#.topic") && said.contains("--yes"), "{said}");
    assert_eq!(site.server.get("/v1/documents").unwrap()["version_max"], 1);

    let difference = "gateway layer: changed for gw-0\n  + log.level = \"warn\"\nstored as version 2";
    site.fails("config set log.level=warn --gateway gw-0 --wait", 0, difference);
    assert_eq!(site.setting("gw-0", "http.max_batch"), "5 from gateway layer, version 2");
    site.fails("config set log.levl=warn --gateway gw-0", 64, "did you mean \"level\"");
    let stranger = site.server.path("stranger.key").display().to_string();
    run(binary(), &["keys", "signing", &stranger]);
    site.fails(&format!("config set log.level=info --gateway gw-0 --sign {stranger}"), 64, "--trust");

    // The editor finds the comment of the first version.
    let editor = [("VISUAL", "sed -i '/For the old press/,$s/= 5/= 6/'")];
    let edit = ["config", "edit", "--gateway", "gw-0", "--wait", "--config", site.server.config()];
    let (code, out, err) = run_with_env(binary(), &editor, &edit);
    assert!(code == 0 && err.contains("  - http.max_batch = 5\n  + http.max_batch = 6\n"), "{out}{err}");

    site.ok("config unset log.level --gateway gw-0 --wait");
    assert!(site.setting("gw-0", "log.level").ends_with("from default"));
    assert_eq!(site.setting("gw-0", "http.max_batch"), "6 from gateway layer, version 4");

    for history in [site.ok("config history"), site.ok("config history --gateway gw-0")] {
        for change in [
            "gateway layer of gw-0\n  + http.max_batch = 5\n",
            "compared with version 1\n  + log.level = \"warn\"\n",
            "compared with version 2\n  - http.max_batch = 5\n  + http.max_batch = 6\n",
            "compared with version 3\n  - log.level = \"warn\"  (removed)\n",
        ] {
            assert!(history.contains(change), "no {change:?} in\n{history}");
        }
    }
}

#[test]
fn default_push_to_two_gateways_soaks_only_twice() {
    let mut site = Site::start(2, "");
    site.ok(&format!("config push {} --all --id two", site.file("fleet.toml", "[[mapping]]\ntopic = \"a/#\"\n")));
    // Each promotion stands for the ten minutes of one soak.
    for (wave, succeeded) in [(0, 1), (3, 2)] {
        let soaking = site.server.wait_until("/v1/rollouts/two", |rollout| rollout["succeeded"] == succeeded);
        assert_eq!((&soaking["wave"], &soaking["stage"]), (&wave.into(), &"running".into()), "{soaking:#}");
        site.ok("rollout promote two");
    }
    site.server.wait_until("/v1/rollouts/two", |rollout| rollout["stage"] == "completed");

    // A gateway's own layer would remove a table of the fleet.
    let own_layer = site.file("own.toml", "[[mapping]]\ntopic = \"b/#\"\n[document]\nremove = \"mapping.a/#\"\n");
    site.fails(&format!("config push {own_layer} --gateway gw-0"), 64, "- mapping.a/#.topic = \"a/#\"  (removed)");
    let difference = "fleet layer: changed for 2 gateways\n  + log.level = \"warn\"\nstored";
    site.fails("config set log.level=warn --all", 0, difference);
}
