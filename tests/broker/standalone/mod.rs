//! `tidegate standalone`, and `tidegate cloud` with the embedded broker. These tests never use a real Pulsar.

mod server;

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt as _, chown};

use serde_json::{Value, json};

use crate::support::files::read_events;
use crate::support::ports::free_ports;
use crate::support::standalone::{LISTEN, PATIENCE, Workspace, temporary_dir};
use crate::support::{binary, web};
use tidegate_storage::testing::Mount;

fn post(url: &str, body: Value) -> Value {
    web::post(url).send_json(body).unwrap().body_mut().read_json().unwrap()
}

fn get(url: &str) -> Value {
    web::get(url).call().unwrap().body_mut().read_json().unwrap()
}

#[test]
fn cli_commands_work_against_running_standalone_without_any_options() {
    let mut workspace = Workspace::new();
    workspace.start("standalone");
    let [http, _, broker, console] = workspace.ports;
    workspace.post(21);
    workspace.wait_audited(1);
    assert_eq!(read_events(&workspace.path("tidegate-data/events")).unwrap().len(), 1);

    workspace.wait("the gateway's report", |workspace| workspace.succeed("gateways list").contains(" local "));
    workspace.succeed("audit");
    assert!(workspace.succeed("outbox status").contains("running"));
    let id = workspace.succeed("devices command send sensor-1 reboot");
    assert!(workspace.succeed("devices command list sensor-1").contains(id.lines().next().unwrap()));
    assert!(workspace.succeed("broker provision").contains("nothing to do"));
    // Other findings depend on the machine.
    let (_, doctor) = workspace.run("doctor");
    assert!(doctor.contains("server: deduplication, retention, topics and subscriptions are set up"), "{doctor}");
    assert!(!doctor.contains("no uplink is configured"), "{doctor}");

    assert_eq!(workspace.stop("-INT"), Some(0));
    let lines = format!(
        "Post:  curl -H 'content-type: application/json' -d '{{\"temperature\":21.5}}' \
         http://127.0.0.1:{http}/v1/devices/sensor-1/events\n\
         Look:  http://127.0.0.1:{console}/#/devices\nData:  ./tidegate-data\n\
         Token: tidegate broker access token admin --config ./tidegate-data/cloud.toml  \
         # for your own clients of pulsar://127.0.0.1:{broker}\nStop:  Ctrl-C\n"
    );
    assert_eq!((workspace.read("out"), workspace.read("err")), (lines, String::new()));
    let mut created: Vec<_> =
        fs::read_dir(workspace.dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    created.sort();
    assert_eq!(created, ["err", "out", "tidegate-data"]);
}

#[test]
fn embedded_broker_writes_zeros_ahead_of_lone_events() {
    let mut workspace = Workspace::new();
    workspace.start("standalone");
    let has_zeros_ahead = |file: fs::DirEntry| fs::read(file.path()).is_ok_and(|bytes| bytes.ends_with(&[0; 4096]));
    workspace.wait("a page of zeros in a segment", |workspace| {
        for temperature in 0..10 {
            workspace.post(temperature);
        }
        fs::read_dir(workspace.path("tidegate-data/broker/segments")).unwrap().flatten().any(has_zeros_ahead)
    });
}

#[test]
fn standalone_accepts_pushes_models_and_commands_without_any_setup() {
    let mut workspace = Workspace::new();
    // A login for another cloud must not take over the commands in this directory.
    fs::create_dir(workspace.path("tidegate")).unwrap();
    fs::write(workspace.path("tidegate/login.json"), "not a login").unwrap();
    workspace.env.push(("TIDEGATE_GATEWAY_ID", "press-7".into()));
    fs::write(workspace.path("push.toml"), "[log]\nlevel = \"error\"\n").unwrap();
    workspace.start("standalone");
    workspace.wait("the gateway's report", |workspace| workspace.succeed("gateways list").contains(" local "));
    workspace.succeed("config push push.toml --gateway press-7 --wait --timeout 60s");

    workspace.stop("-INT");
    let files =
        |workspace: &Workspace| ["edge", "cloud"].map(|side| workspace.read(&format!("tidegate-data/{side}.toml")));
    let before = files(&workspace);
    // The trust bundle has the old ports.
    workspace.ports = free_ports();
    workspace.env.extend(LISTEN.into_iter().zip(workspace.ports.map(|port| format!("127.0.0.1:{port}"))));
    workspace.start("standalone");
    assert_eq!(files(&workspace), before);
    workspace.wait("the fleet's state", |workspace| workspace.run("gateways list").1.contains("version 1"));
    let status = format!("http://127.0.0.1:{}/v1/status", workspace.ports[0]);
    workspace.wait("the renewal", |_| get(&status)["membership"]["state"] == "joined");
    workspace.succeed("model publish anomaly push.toml");
    workspace.succeed("devices command send sensor-1 reboot --gateway press-7");
    workspace.wait("the command", |workspace| workspace.succeed("devices command list sensor-1").contains("reboot"));
}

#[test]
fn standalone_broker_requires_the_printed_token() {
    let mut workspace = Workspace::new();
    workspace.start("standalone");
    let url = format!("http://127.0.0.1:{}/admin/v2/persistent/tidegate/telemetry/telemetry-dead", workspace.ports[2]);
    let is_denied = |response| matches!(response, Err(ureq::Error::StatusCode(401)));
    assert!(is_denied(ureq::delete(&url).call()));
    assert_eq!(fs::metadata(workspace.path("tidegate-data/broker.secret")).unwrap().mode() & 0o077, 0);

    let out = workspace.read("out");
    let command = out.split_once("Token: tidegate ").unwrap().1.split_once("  #").unwrap().0;
    let token = String::from_utf8(workspace.command(command).output().unwrap().stdout).unwrap();
    let stats = || web::get(format!("{url}/stats")).header("authorization", format!("Bearer {}", token.trim())).call();
    stats().unwrap();

    workspace.stop("-INT");
    fs::remove_file(workspace.path("tidegate-data/broker.secret")).unwrap();
    workspace.start("standalone");
    assert!(is_denied(stats()));
}

#[test]
#[ignore = "needs mounts"]
fn standalone_delivers_on_a_small_disk() {
    let (disk, mut workspace) = (Mount::tmpfs(120 << 20), Workspace::new());
    workspace.dir = tempfile::tempdir_in(disk.path()).unwrap();
    workspace.start("standalone");
    workspace.post(21);
    workspace.wait_audited(1);
}

#[test]
#[ignore = "needs root"]
fn standalone_never_reads_configuration_of_another_user() {
    let workspace = Workspace::new();
    fs::create_dir(workspace.path("tidegate-data")).unwrap();
    fs::write(workspace.path("tidegate-data/edge.toml"), "not TOML").unwrap();
    chown(workspace.path("tidegate-data/edge.toml"), Some(10_001), None).unwrap();
    let output = workspace.command("standalone").output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(64) && error.contains("belongs to user"), "{error}");
}

#[test]
fn standalone_stores_every_acknowledged_event_once_after_kill() {
    let mut workspace = Workspace::new();
    for round in 0..3 {
        workspace.start("standalone");
        for n in 0..20 {
            workspace.post(20 * round + n);
        }
        workspace.stop("-KILL");
    }
    workspace.start("standalone");
    workspace.wait_audited(60);
    workspace.wait("an audit that passes", |workspace| workspace.run("audit").0 == 0);
    let stored: Vec<u32> =
        read_events(&workspace.path("tidegate-data/events")).unwrap().iter().map(|e| e.crc).collect();
    let posted = (0..60).map(|n| crc32fast::hash(json!({ "temperature": n }).to_string().as_bytes()));
    assert_eq!(stored, posted.collect::<Vec<_>>());
}

#[test]
fn standalone_applies_both_config_files_and_environment_overrides() {
    let mut workspace = Workspace::new();
    let [http, _, broker, console] = workspace.ports;
    workspace.env = vec![("TIDEGATE_GATEWAY_ID", "press-7".into()), ("TIDEGATE_PULSAR_TENANT", "plant".into())];
    let edge = format!(
        "[gateway]\nid = \"other\"\ndata_dir = \"gateway\"\n[http]\nlisten = \"127.0.0.1:{http}\"\n\
         [mqtt]\nlisten = \"off\"\n[[lane]]\nname = \"readings\"\n"
    );
    let cloud = format!(
        "[broker]\nlisten = \"127.0.0.1:{broker}\"\ndir = \"queue\"\nsecret_file = \"secret\"\n\
         [http]\nlisten = \"127.0.0.1:{console}\"\n[[sink]]\nkind = \"files\"\ndir = \"archive\"\n"
    );
    fs::write(workspace.path("secret"), [7; 32]).unwrap();
    fs::write(workspace.path("e.toml"), edge).unwrap();
    fs::write(workspace.path("c.toml"), &cloud).unwrap();
    let line = "standalone --edge-config e.toml --cloud-config c.toml";
    let (code, output) = workspace.run(line);
    assert!(code == 64 && output.contains("the lane \"readings\", but c.toml does not"), "{code}: {output}");

    fs::write(workspace.path("c.toml"), cloud + "[[lane]]\nname = \"readings\"\n").unwrap();
    workspace.start(line);
    assert!(workspace.read("out").contains("\nData:  gateway, archive, queue\n"), "{}", workspace.read("out"));
    assert_eq!(workspace.post(21)["lane"], "readings");
    workspace.wait_audited(1);
    assert_eq!(get(&format!("http://127.0.0.1:{console}/v1/audit"))["streams"][0]["gateway"], "press-7");
    assert_eq!(read_events(&workspace.path("archive/readings")).unwrap().len(), 1);
}

#[test]
fn standalone_renews_after_a_restart_with_the_users_own_files() {
    let mut workspace = Workspace::new();
    let metrics = format!("http://127.0.0.1:{}/metrics", workspace.ports[0]);
    let run_until_renewed = |workspace: &mut Workspace, line: &str, events: u64| {
        workspace.start(line);
        workspace.wait("the renewal", |workspace| {
            let log = workspace.read("err");
            assert!(!log.contains("responded with 404"), "{log}");
            web::get(&metrics).call().unwrap().body_mut().read_to_string().unwrap().contains("credentials_renewed 1\n")
        });
        workspace.post(21);
        workspace.wait_audited(events);
        workspace.stop("-INT");
    };
    run_until_renewed(&mut workspace, "standalone", 1);
    let secret = fs::read(workspace.path("tidegate-data/join.secret")).unwrap();

    // The user's file lacks the keys that the first start has added.
    let generated = workspace.read("tidegate-data/cloud.toml");
    let own = generated.split_once("[control]").unwrap().0.replace("$CONFIG_DIR", "tidegate-data");
    fs::write(workspace.path("own.toml"), &own).unwrap();
    run_until_renewed(&mut workspace, "standalone --cloud-config own.toml", 2);
    assert_eq!(workspace.read("own.toml"), own);

    fs::write(workspace.path("tidegate-data/cloud.toml"), &own).unwrap();
    run_until_renewed(&mut workspace, "standalone", 3);
    assert_eq!(fs::read(workspace.path("tidegate-data/join.secret")).unwrap(), secret);
}

#[test]
fn standalone_explains_busy_port_and_second_instance() {
    let mut workspace = Workspace::new();
    let keys = [("edge", "http"), ("edge", "mqtt"), ("cloud", "broker"), ("cloud", "http")];
    for (port, (file, section)) in workspace.ports.into_iter().zip(keys) {
        let _other_program = TcpListener::bind(("127.0.0.1", port)).unwrap();
        let (code, output) = workspace.run("standalone");
        assert_eq!((code, output.lines().count()), (75, 1), "{output}");
        for part in [format!("tidegate-data/{file}.toml"), format!(":{port}"), format!("change {section}.listen")] {
            assert!(output.contains(&part), "no {part:?} in {output}");
        }
    }
    workspace.start("standalone");
    let (code, output) = workspace.run("standalone");
    assert!(code == 75 && output.contains("is already running with the data in ./tidegate-data"), "{code}: {output}");
}

#[test]
fn standalone_data_directory_is_movable_and_either_config_file_works() {
    let mut workspace = Workspace::new();
    workspace.start("standalone");
    workspace.post(1);
    workspace.wait_audited(1);
    workspace.stop("-INT");
    fs::rename(workspace.path("tidegate-data"), workspace.path("moved")).unwrap();
    workspace.env.push(("TIDEGATE_GATEWAY_DATA_DIR", workspace.path("moved").display().to_string()));
    workspace.start("standalone");
    workspace.env.pop();
    workspace.post(2);
    workspace.wait_audited(2);
    workspace.wait("an audit that passes", |workspace| workspace.run("audit --config moved/cloud.toml").0 == 0);

    for file in ["moved/edge.toml", "moved/cloud.toml"] {
        assert!(workspace.succeed(&format!("outbox status --config {file}")).contains("running"));
        assert!(workspace.succeed(&format!("audit --config {file}")).contains("telemetry"));
        let (_, doctor) = workspace.run(&format!("doctor --config {file}"));
        assert!(doctor.contains("running for 0 h") && doctor.contains("subscriptions are set up"), "{doctor}");
        assert!(!doctor.contains("no uplink is configured"), "{doctor}");
    }
    let options = ["--edge-config moved/edge.toml", "--cloud-config moved/cloud.toml"];
    for (events, options) in (3..).zip([options[0], options[1], &options.join(" ")]) {
        workspace.stop("-INT");
        workspace.start(&format!("standalone {options}"));
        workspace.post(events);
        workspace.wait_audited(events.into());
    }
    assert_eq!(read_events(&workspace.path("moved/events")).unwrap().len(), 5);
    assert!(!workspace.path("tidegate-data").exists());

    fs::copy(workspace.path("moved/edge.toml"), workspace.path("lone.toml")).unwrap();
    let (code, output) = workspace.run("audit --config lone.toml");
    assert!(code == 64 && output.contains("this command needs cloud.toml"), "{code}: {output}");
}

#[test]
fn doctor_advises_starting_standalone_when_it_is_not_running() {
    let mut workspace = Workspace::new();
    fs::write(workspace.path("secret"), [7; 32]).unwrap();
    workspace.env.push(("TIDEGATE_BROKER_SECRET_FILE", "secret".into()));
    let other_program = TcpListener::bind(("127.0.0.1", workspace.ports[3])).unwrap();
    assert_eq!(workspace.run("standalone").0, 75);
    drop(other_program);
    let (_, doctor) = workspace.run("doctor");
    for wrong in ["cannot write and sync", "the token expires", "the broker is running", "is the broker running"] {
        assert!(!doctor.contains(wrong), "{doctor}");
    }
    for output in [doctor, workspace.run("audit").1, workspace.run("tail").1] {
        assert!(output.contains("`tidegate standalone`"), "{output}");
    }
}
