//! Runs the commands of the README and of docs/tutorials/get-started.md, and compares their output with what the pages
//! show.
//!
//! The only changes are free ports, one more wait, and the built program in place of the steps that install it.

use std::fs;

use tidegate_support::standalone::Workspace;

use crate::pages::{code_blocks, missing_piece, run_script};
use crate::plant::wait;

const DEFAULT_PORTS: [u16; 4] = [8800, 1883, 6650, 8900];

/// Returns the code blocks of `page` in `language`, with the ports of `site`.
fn blocks(page: &str, language: &str, workspace: &Workspace) -> Vec<String> {
    let mut page = page.to_owned();
    for (default, port) in DEFAULT_PORTS.into_iter().zip(workspace.ports) {
        page = page.replace(&format!("127.0.0.1:{default}"), &format!("127.0.0.1:{port}"));
    }
    let all = code_blocks(&page).filter(|block| block.0 == language).map(|block| block.1);
    all.filter(|block| !block.contains("target/debug")).map(|block| block.trim().to_owned()).collect()
}

/// Asserts that `output` has the `samples` in order.
fn assert_shows(output: &str, samples: &[String]) {
    assert!(samples.len() >= 2, "the page has too few samples: is it written otherwise now?");
    assert_eq!(missing_piece(output, &samples.join("\n")), None, "missing or out of order in:\n{output}");
}

#[test]
fn standalone_charts_and_watches_its_first_events() {
    let mut workspace = Workspace::new();
    workspace.start("standalone");
    let console = format!("http://127.0.0.1:{}", workspace.ports[3]);
    let get = |path| ureq::get(format!("{console}{path}")).call().and_then(|page| page.into_body().read_to_string());
    assert!(get("/").unwrap().contains("<title>"));
    workspace.succeed("alerts set hot --series temperature --above 30");
    for temperature in [21, 31] {
        assert_eq!(workspace.post(temperature)["accepted"], 1);
        let chart = || get("/v1/series?device=sensor-1&name=temperature").unwrap_or_default();
        wait(chart, |chart| chart.contains(&format!(r#""text":"{temperature}""#)));
    }
    wait(|| workspace.run("alerts").1, |alerts| alerts.contains("temperature is 31, above 30"));
    assert_eq!(workspace.stop("-INT"), Some(0));
}

#[test]
#[ignore = "needs curl"]
fn readme_quick_start_delivers_its_first_event() {
    let readme = fs::read_to_string("README.md").unwrap();
    let section = readme.split("\n## ").find(|section| section.starts_with("See your first event")).unwrap();
    let mut workspace = Workspace::new();
    let [start, post] = &blocks(section, "sh", &workspace)[..] else { panic!("expected two commands") };
    workspace.start(start.strip_prefix("tidegate ").unwrap());
    let output = workspace.read("out") + &run_script(workspace.dir.path(), "", post).unwrap();
    assert_shows(&output, &blocks(section, "text", &workspace));
    workspace.wait_audited(1);
}

#[test]
#[ignore = "needs curl"]
fn get_started_guide_works_as_written() {
    let (page, workspace) = (fs::read_to_string("docs/tutorials/get-started.md").unwrap(), Workspace::new());
    let [http, mqtt, broker, console] = workspace.ports;
    let ports = format!(
        "export TIDEGATE_MQTT_LISTEN=127.0.0.1:{mqtt} TIDEGATE_BROKER_LISTEN=127.0.0.1:{broker}\n\
         case \"$*\" in *cloud.toml) port={console} ;; *) port={http} ;; esac\n\
         export TIDEGATE_HTTP_LISTEN=127.0.0.1:$port"
    );
    let script =
        blocks(&page, "sh", &workspace).join("\n").replace("mosquitto_pub ", &format!("mosquitto_pub -p {mqtt} "));
    // An export can have an event a moment before the audit counts it. No reader types that fast.
    let audit = r#"tidegate audit --config "$DIR/cloud.toml""#;
    let script = script.replace(audit, &format!("wait_until '{audit} | grep -E \"telemetry +5 +5 \"'\n{audit}"));
    assert_shows(&run_script(workspace.dir.path(), &ports, &script).unwrap(), &blocks(&page, "text", &workspace));
}
