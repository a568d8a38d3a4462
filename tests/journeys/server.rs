//! The server exports, streams, erases and backs up the stored events.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};

use parquet::file::reader::SerializedFileReader;
use serde_json::json;
use tidegate_common::sys::clock::Clock;
use tidegate_support::binary;
use tidegate_support::files::read_lines;
use tidegate_support::process::run_with_env;
use tidegate_support::server::Server;

use crate::plant::Plant;

#[test]
fn export_gives_csv_ndjson_parquet_and_excel() {
    let mut plant = Plant::start();
    plant.post("freezer-2", json!({ "temp": -18.25 }));
    plant.wait_chart("freezer-2", "temp", "-18.25");
    let export = |name| {
        let file = plant.server.path(name);
        plant.ok(&format!("export --device freezer-* --from 30d --out {}", file.display()));
        file
    };
    assert!(fs::read_to_string(export("freezers.csv")).unwrap().contains("press-7,freezer-2,temp,-18.25"));
    assert!(fs::read_to_string(export("freezers.ndjson")).unwrap().contains(r#""data":{"temp":-18.25}"#));

    let rows = SerializedFileReader::new(File::open(export("freezers.parquet")).unwrap()).unwrap();
    let rows: Vec<String> = rows.into_iter().map(|row| row.unwrap().to_string()).collect();
    assert!(rows.len() == 1 && rows[0].contains("value: -1.825E1"), "{rows:?}");

    // A workbook is a ZIP file, in which the deflated bytes of an entry follow its name.
    let workbook = fs::read(export("freezers.xlsx")).unwrap();
    let name = b"xl/worksheets/sheet1.xml";
    let start = workbook.windows(name.len()).position(|window| window == name).unwrap() + name.len();
    let sheet = std::io::read_to_string(flate2::read::DeflateDecoder::new(&workbook[start..])).unwrap();
    assert!(sheet.contains("<v>-18.25</v>"), "{sheet}");
}

#[test]
fn program_follows_the_live_stream() {
    let plant = Plant::start();
    let response = plant.server.agent().get(format!("{}/v1/stream?device=oven", plant.server.url()));
    let body = response.header("authorization", plant.server.bearer()).call().unwrap().into_body();
    let mut lines = BufReader::new(body.into_reader()).lines().map(Result::unwrap);
    lines.find(|line| line.contains("listening")).unwrap();
    plant.post("freezer-2", json!({ "temp": -18 }));
    plant.post("oven", json!({ "temp": 180 }));
    let event = lines.find(|line| line.starts_with("data:")).unwrap();
    assert!(event.contains(r#""data":{"temp":180}"#), "{event}");
}

#[test]
fn erased_device_leaves_the_files_and_the_console() {
    let mut plant = Plant::start();
    plant.post("meter-3", json!({ "kwh": 1 }));
    plant.post("meter-4", json!({ "kwh": 2 }));
    plant.wait_chart("meter-4", "kwh", "2");
    plant.ok("devices erase meter-3 --reason request-41 --yes");

    let devices = plant.server.wait_until("/v1/devices", |page| page["total"] == 1).to_string();
    assert!(devices.contains("meter-4"), "{devices}");
    plant.ok("audit");
    plant.server.stop();
    let stored = read_lines(&plant.server.events("telemetry")).unwrap().concat();
    assert!(stored.contains("meter-4") && !stored.contains("meter-3"), "{stored}");
}

#[test]
fn restore_is_rehearsed_beside_the_running_server() {
    let backup = tempfile::tempdir().unwrap();
    let server = Server::init_with(&[("backup.dir", &format!("{:?}", backup.path())), ("backup.interval", "'1s'")]);
    let mut plant = Plant::on(server, "");
    let _phone = plant.receiver("phone", "text");
    plant.ok("alerts set too-warm --series temperature --above 30");
    plant.post_numbers(0..5);
    plant.assert_stored(0..5);
    wait_backup(&mut plant);

    let (code, said) = plant.run("backup rehearse");
    let content = ["gateways: 1\n", "too-warm", "receivers: 1 (phone)", "events: 5 ", "history: 1 device"];
    for text in ["Starting the copy …", "The rehearsal has succeeded"].into_iter().chain(content) {
        assert!(code == 0 && said.contains(text), "{text}: exit code {code}\n{said}");
    }
    plant.post_numbers(5..10);
    plant.assert_stored(0..10);
    wait_backup(&mut plant);
}

fn wait_backup(plant: &mut Plant) {
    let now_ms = Clock::system().unix_ms();
    plant.server.wait_until("/v1/status", |status| status["backup"]["complete_ms"].as_i64() > Some(now_ms));
}

#[test]
fn lost_server_is_restored_and_gateways_send_what_the_backup_lacks() {
    let backup = tempfile::tempdir().unwrap();
    let dir = backup.path().to_str().unwrap();
    let server = Server::init_with(&[("backup.dir", &format!("{dir:?}")), ("backup.interval", "'1s'")]);
    let mut plant = Plant::on(server, "");
    plant.ok("alerts set too-warm --series temperature --above 30");
    plant.post_numbers(0..5);
    plant.assert_stored(0..5);
    wait_backup(&mut plant);
    plant.ok("backup verify");

    // The next events do not reach this backup.
    plant.server.stop();
    plant.server.set("backup.dir", "'/mnt/not-mounted'");
    plant.server.restart();
    plant.post_numbers(5..10);
    plant.assert_stored(0..10);
    plant.server.kill9();
    fs::remove_dir_all(plant.server.dir()).unwrap();

    let line = ["restore", dir, "--dir", plant.server.dir().to_str().unwrap()];
    let restore = |passphrase| run_with_env(binary(), &[("TIDEGATE_PASSPHRASE", passphrase)], &line);
    assert_ne!(restore("a wrong guess").0, 0);
    let (code, out, err) = restore(plant.server.passphrase());
    assert_eq!(code, 0, "{out}{err}");
    plant.server.restart();
    plant.assert_stored(0..10);
    plant.wait_output("audit", "press-7 telemetry 10 10 0 0 0 0");
    plant.wait_output("alerts rules", "too-warm");
}
