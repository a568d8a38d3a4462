//! Tests model rollouts to real gateways: waves, rollbacks, late joiners and, with inference, gates.

use std::time::{Duration, Instant};

use serde_json::Value;
use tidegate_fleet::artifact::{Assignment, InboxMessage};
use tidegate_fleet::inputs::ModelInputs;
use tidegate_fleet::manifest::{Format, Manifest};

use super::site::{manifest, start_site, weights};
use crate::support::binary;
use crate::support::keys::ARTIFACT;
use crate::support::keys::key;
use crate::support::site::PATIENCE;
use crate::support::site::Site;

struct ModelRollouts {
    site: Site,
    more: String,
}

fn name(n: usize) -> String {
    format!("press-{n}")
}

impl ModelRollouts {
    /// Starts gateways in the group `plant-7`, with `more` added to their local configuration.
    fn start(tenant: &str, gateways: usize, more: &str) -> Self {
        let mut rollouts = Self { site: start_site(tenant, ""), more: more.to_owned() };
        (0..gateways).for_each(|_| rollouts.add());
        (0..gateways).for_each(|n| rollouts.wait(n, "there", |gateway| gateway["present"] == true));
        rollouts
    }

    fn add(&mut self) {
        self.site.add_gateway(&name(self.site.gateways.len()), "20s", &self.more);
    }

    fn wait(&self, n: usize, what: &str, is_so: impl Fn(&Value) -> bool) {
        self.site.wait_gateway(&name(n), what, is_so);
    }

    /// Waits until the gateway reports `outcome` for this version under its newest assignment.
    fn wait_reported(&self, n: usize, version: u64, outcome: &str) {
        self.wait(n, outcome, |gateway| {
            let told = gateway["models"]["reported"].as_array().cloned().unwrap_or_default();
            let is_it = |told: &Value| {
                told["version"] == version
                    && told["outcome"] == outcome
                    && told["number"] == gateway["assignment"]["number"]
            };
            told.iter().any(is_it)
        });
    }

    fn publish(&self, version: u64, format: Format, file: &[u8]) {
        let inputs = (format == Format::Onnx).then(|| ModelInputs::of(&["a", "b"]));
        let manifest = Manifest { format, inputs, ..manifest("press", version, file) };
        let signed = manifest.sign(&key(ARTIFACT)).unwrap().encode();
        assert_eq!(self.site.upload("press", &signed, file).0, 201);
    }

    /// Rolls out to the group, waits, and returns the exit code and output.
    fn roll_out(&self, args: &[&str]) -> (i32, String) {
        let to = ["--group", "plant-7", "--soak", "0s", "--wait", "--timeout", "100s"];
        let (code, out, err) = self.site.model_cli(&[&["rollout", "press"], args, &to].concat());
        (code, out + &err)
    }

    /// Returns the model file behind the symlink `link`.
    fn link(&self, n: usize, link: &str) -> Option<Vec<u8>> {
        std::fs::read(self.site.gateways[n].models_dir().join("press").join(link).join("model")).ok()
    }

    /// Returns whether this version was ever assigned to the gateway.
    fn was_sent(&self, n: usize, version: u64) -> bool {
        self.site.inbox(&name(n)).into_iter().filter_map(|entry| entry.payload).any(|payload| {
            let message = InboxMessage::decode(&payload).unwrap();
            let assignment: Assignment = serde_json::from_slice(message.assignment.unverified_payload()).unwrap();
            assignment.models.iter().any(|model| model.version == version)
        })
    }

    /// The gateways in the order in which a rollout reaches them.
    fn line(&self, id: &str) -> Vec<usize> {
        let mut line: Vec<usize> = (0..self.site.gateways.len()).collect();
        line.sort_by_key(|n| *blake3::hash(format!("{id}\0{}", name(*n)).as_bytes()).as_bytes());
        line
    }
}

#[test]
fn good_model_rolls_out_and_unhealthy_model_is_reverted() {
    let dir = tempfile::tempdir().unwrap();
    let sick = dir.path().join("sick");
    // The health check fails for versions containing TRIED on gateways named in the file.
    let script = format!("! {{ grep -q TRIED $TIDEGATE_MODEL_PATH && grep -q $GATEWAY {}; }}", sick.display());
    let health = |gateway: &str| script.replace("$GATEWAY", gateway);
    std::fs::write(&sick, "nobody\n").unwrap();
    let model = format!(
        "[[model]]\nname = \"press\"\nhealth = [\"/bin/sh\", \"-c\", {:?}]\nhealth_timeout = \"5s\"\n",
        health("$(basename $(dirname $(dirname $(dirname $(dirname $(dirname $TIDEGATE_MODEL_PATH))))))")
    );
    let mut rollouts = ModelRollouts::start("models-rollouts", 3, &model);
    let one = weights(300_000, 1);
    rollouts.publish(1, Format::Opaque, &one);
    let (code, said) = rollouts.roll_out(&["1", "--waves", "30%,100%"]);
    assert!(code == 0 && said.contains("press version 1, completed: 3 of 3"), "{code} {said}");
    rollouts.add();
    rollouts.wait_reported(3, 1, "active");
    assert!((0..4).all(|n| rollouts.link(n, "current").as_ref() == Some(&one)));

    // Half of the gateways get the version. It is unhealthy on the first and healthy on the second.
    let two = [&one[..200_000], b"TRIED"].concat();
    rollouts.publish(2, Format::Opaque, &two);
    let line = rollouts.line("second");
    std::fs::write(&sick, name(line[0])).unwrap();
    let (code, said) = rollouts.roll_out(&["2", "--waves", "50%,100%", "--id", "second"]);
    assert!(code == 1 && said.contains(&format!("failed: {}: unhealthy", name(line[0]))), "{code} {said}");
    assert!(said.contains("press version 2, aborted in wave 1 of 2: 2 of 4 gateways received it"), "{said}");
    line[..2].iter().for_each(|n| rollouts.wait_reported(*n, 1, "active"));
    assert!((0..4).all(|n| rollouts.link(n, "current").as_ref() == Some(&one)));
    let sent: Vec<bool> = line.iter().map(|n| rollouts.was_sent(*n, 2)).collect();
    assert_eq!(sent, [true, true, false, false]);

    // When an operator rolls back a shadow version, only the active one remains.
    let to = ["--group", "plant-7", "--waves", "30%,100%", "--soak", "0s", "--require-approval", "--id", "third"];
    let (code, out, err) = rollouts.site.model_cli(&[&["rollout", "press", "2", "--shadow"], &to[..]].concat());
    let said = out + &err;
    assert!(code == 0 && said.contains("press version 2 as shadow"), "{code} {said}");
    let first: Vec<usize> = (0..2).map(|n| rollouts.line("third")[n]).collect();
    first.iter().for_each(|n| rollouts.wait_reported(*n, 2, "shadowing"));
    assert!(first.iter().all(|n| rollouts.link(*n, "shadow").as_ref() == Some(&two)));
    let config = rollouts.site.clouds[0].config();
    let run = |args: &[&str]| crate::support::process::run(binary(), args);
    let (code, listed, _) = run(&["rollout", "list", "--config", config]);
    assert!(
        code == 0 && listed.contains("press version 2 as shadow") && listed.contains("press version 1"),
        "{listed}"
    );
    assert_eq!(run(&["rollout", "abort", "third", "--config", config]).0, 0);
    for n in first {
        rollouts.wait_reported(n, 1, "active");
        let begun = Instant::now();
        while rollouts.link(n, "shadow").is_some() {
            assert!(begun.elapsed() < PATIENCE, "{}", rollouts.site.gateways[n].log_tail());
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(rollouts.link(n, "current").as_ref() == Some(&one));
    }
    for (args, words) in [
        (&["9"][..], "never published"),
        (&["2", "--gate-disagreement", "1%"], "shadow"),
        (&["off", "--gate-alarms", "1%"], "removes a model version"),
    ] {
        let (code, said) = rollouts.roll_out(args);
        assert!(code == 64 && said.contains(words), "{args:?}: {code} {said}");
    }
}

#[cfg(feature = "inference")]
#[test]
fn rollout_gate_stops_model_that_alarms_too_often_or_disagrees_with_active_one() {
    use std::sync::atomic::{AtomicBool, Ordering};

    let scoring = "[[inference]]\nmodel = \"press\"\nalarm_above = 10\n\
                   alarm_type = \"press.alarm\"\nlatency_max = \"5s\"\n";
    let rollouts = ModelRollouts::start("models-gates", 3, scoring);
    let onnx = |name: &str| std::fs::read(format!("tests/data/models/{name}")).unwrap();
    // Each event scores 21 with the sum model and about 3 with the logarithm model.
    let (sum, log) = (onnx("sum.onnx"), onnx("log.onnx"));
    for (version, file) in [(1, &log), (2, &sum), (3, &log)] {
        rollouts.publish(version, Format::Onnx, file);
    }
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for edge in &rollouts.site.gateways {
            let (url, stop) = (format!("{}/v1/events", edge.url()), &stop);
            scope.spawn(move || {
                for n in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let body = format!(
                        "{{\"specversion\":\"1.0\",\"id\":\"{n}\",\"source\":\"urn:test\",\"type\":\"press.telemetry\",\
                         \"data\":{{\"a\":20,\"b\":1}}}}"
                    );
                    let kind = "application/cloudevents+json";
                    crate::support::web::post(&url).header("content-type", kind).send(body).unwrap();
                    std::thread::sleep(Duration::from_millis(60));
                }
            });
        }
        let story = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            let (code, said) =
                rollouts.roll_out(&["1", "--waves", "100%", "--gate-alarms", "5%", "--gate-errors", "1%"]);
            assert!(code == 0 && said.contains("completed: 3 of 3"), "{code} {said}");
            let waves = ["--waves", "30%,100%", "--gate-events", "20"];
            let shadow = ["2", "--shadow", "--gate-disagreement", "2%", "--id", "beside"];
            let (code, said) = rollouts.roll_out(&[&shadow[..], &waves].concat());
            let gate = "disagreement: 100 % of ";
            assert!(code == 1 && said.contains(gate) && said.contains("the gate is 2 %"), "{code} {said}");
            let alarming = ["2", "--gate-alarms", "5%", "--id", "used"];
            let (code, said) = rollouts.roll_out(&[&alarming[..], &waves].concat());
            assert!(code == 1 && said.contains("alarms: 100 % of "), "{code} {said}");
            // The same scores under another number.
            let same = ["3", "--shadow", "--gate-disagreement", "0%", "--gate-errors", "0%", "--id", "same"];
            let (code, said) = rollouts.roll_out(&[&same[..], &waves].concat());
            assert!(code == 0 && said.contains("completed: 3 of 3"), "{code} {said}");
            let scored =
                |gateway: &Value| gateway["models"]["present"][0]["scores"]["active"]["scored"].as_u64() > Some(100);
            (0..3).for_each(|n| rollouts.wait(n, "scores of more events", scored));
        }));
        stop.store(true, Ordering::Relaxed);
        story.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
    for n in 0..3 {
        rollouts.wait_reported(n, 1, "active");
        assert!(
            rollouts.link(n, "current").as_ref() == Some(&log) && rollouts.link(n, "shadow").as_ref() == Some(&log)
        );
        let was_exposed = |id: &str| rollouts.line(id)[0] == n;
        assert_eq!(rollouts.was_sent(n, 2), was_exposed("beside") || was_exposed("used"), "{n}");
        let gateway = rollouts.site.clouds[0].get(&format!("/v1/gateways/{}", name(n))).unwrap();
        let scores = &gateway["models"]["present"][0]["scores"];
        assert!(scores["active"]["scored"].as_u64() > Some(100) && scores["disagreed"].is_null(), "{scores:#}");
    }
    let (code, out, _) = rollouts.site.model_cli(&["list", "press", "--gateways"]);
    assert!(code == 0 && out.contains("press-1") && out.contains("SCORED") && out.contains(" ago"), "{out}");
}

#[cfg(feature = "inference")]
#[test]
fn failed_self_test_blocks_model_publication_and_rollout() {
    let scoring = "[[inference]]\nmodel = \"press\"\n";
    let rollouts = ModelRollouts::start("models-self-test", 1, scoring);
    let read = |name: &str| std::fs::read(format!("tests/data/models/{name}")).unwrap();
    let anna = rollouts.site.path("anna.key").display().to_string();
    let publish = |file| {
        rollouts.site.model_cli(&[
            "publish",
            "press",
            file,
            "--sign",
            &anna,
            "--inputs",
            "tests/data/models/inputs.json",
            "--self-test",
            "tests/data/models/gaps.json",
        ])
    };
    let mismatch = "for 2 of 8 rows: row 2, output \"probabilities\", column 0: expected 0.9529946, got 0.";
    assert_eq!(publish("tests/data/models/gaps-kept.onnx").0, 0);
    let (code, _, err) = publish("tests/data/models/gaps-dropped.onnx");
    assert!(code == 64 && err.contains(mismatch), "{code} {err}");
    assert_eq!(rollouts.site.versions("press"), [1]);
    assert!(rollouts.site.model_cli(&["list", "press"]).1.contains("8 rows"));
    let (code, said) = rollouts.roll_out(&["1", "--waves", "100%"]);
    assert_eq!(code, 0, "{said}");

    // A pipeline that publishes over HTTP runs no self-test, so the gateway is the first to run it.
    let dropped = read("gaps-dropped.onnx");
    let self_test =
        serde_json::from_str(&String::from_utf8(read("gaps.json")).unwrap().replace("NaN", "null")).unwrap();
    let inputs = serde_json::from_slice(&read("inputs.json")).unwrap();
    let manifest = Manifest { format: Format::Onnx, inputs, self_test, ..manifest("press", 2, &dropped) };
    let signed = manifest.sign(&key(ARTIFACT)).unwrap().encode();
    let file = rollouts.site.file("two.signed", signed.as_bytes()).display().to_string();
    let (code, _, err) =
        rollouts.site.model_cli(&["publish", "press", "tests/data/models/gaps-dropped.onnx", "--manifest", &file]);
    assert!(code == 64 && err.contains(mismatch), "{code} {err}");
    assert_eq!(rollouts.site.upload("press", &signed, &dropped).0, 201);
    for mode in [&[][..], &["--shadow"]] {
        let (code, said) = rollouts.roll_out(&[&["2", "--waves", "100%"], mode].concat());
        assert!(code == 1 && said.contains("failed: press-0: self-test") && said.contains(mismatch), "{code} {said}");
        rollouts.wait_reported(0, 1, "active");
        assert_eq!((rollouts.link(0, "current"), rollouts.link(0, "shadow")), (Some(read("gaps-kept.onnx")), None));
    }
}
