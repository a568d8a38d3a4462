//! Tests a push from a real cloud through a real broker to a real gateway.

use super::site::start_site;

#[tokio::test(flavor = "multi_thread")]
async fn config_push_commits_good_document_and_reverts_bad_one_on_gateway_process() {
    let mut site = start_site("real", "");
    site.wait_ready(0);
    site.add_gateway("press-7", "20s", "");
    let heard = site.wait(0, "/v1/gateways/press-7", |gateway| gateway["present"] == true);
    assert_eq!(heard["groups"][0], "plant-7", "{heard:#}");
    let sign = site.path("anna.key").display().to_string();
    let push = |name: &str, text: &str| {
        let file = site.file(name, text).display().to_string();
        site.cli(
            0,
            &[
                "config", "push", &file, "--sign", &sign, "--group", "plant-7", "--waves", "100%", "--soak", "0s",
                "--yes", "--wait",
            ],
        )
    };
    let (code, out, err) = push("good.toml", "[http]\nmax_batch = 5\n");
    assert_eq!(code, 0, "{out}{err}");
    let (code, out, err) = push("bad.toml", "[uplink]\npulsar = [\"pulsar://127.0.0.1:1\"]\n");
    assert!(code == 1 && err.contains("failed: press-7"), "{out}{err}");
    let gateway = site.wait(0, "/v1/gateways/press-7", |gateway| gateway["assignment"]["outstanding"] == false);
    assert_eq!(gateway["committed"]["version"], 1, "{gateway:#}");
}
