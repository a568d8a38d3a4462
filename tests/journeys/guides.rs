//! Follows the how-to pages of the daily jobs, with the commands that it reads from them.
//!
//! The only changes are addresses, paths, waiting times and the year.

use std::fs;

use jiff::Timestamp;
use jiff::tz::Offset;
use serde_json::json;
use tidegate_support::mqtt::Options;
use tidegate_support::python::{python, read_sheets};
use tidegate_support::receiver::Receiver;

use crate::pages::{code_blocks, missing_piece, run_script};
use crate::plant::{Plant, wait};

#[tokio::test]
#[ignore = "needs curl"]
async fn alarms_guide_works_as_written() {
    let plant = Plant::start();
    let phone = Receiver::answering(|_| "200 OK");
    let page = read_guide(&plant, "alarms")
        .replace("https://ntfy.example/plant-7", &phone.url)
        .replace("https://watchdog.example/ping", &phone.url)
        .replace("for = \"10min\"", "for = \"0s\"");
    let (first_alert, rest) = page.split_once("\n## Answer an alert").unwrap();
    follow(&plant, first_alert);
    phone.wait_line("freezer-warm: freezer-2");
    follow(&plant, rest);

    plant.post("freezer-3", json!({ "temperature": -5 }));
    phone.wait_line("siren: freezer-3");
    let mut siren = plant.gateway.client(Options::new("siren")).await;
    siren.subscribe("cmnd/siren/POWER", 0).await;
    while siren.next().await.payload() != b"ON" {}

    // The probe breaks. The alert of another freezer shows that the gateway has judged this reading.
    plant.post("freezer-3", json!({ "temperature": -127 }));
    plant.post("freezer-4", json!({ "temperature": -5 }));
    phone.wait_line("siren: freezer-4");
    assert_eq!(phone.lines("RESOLVED siren: freezer-3"), [""; 0]);
}

#[test]
fn changes_guide_works_as_written() {
    let plant = Plant::start();
    follow(&plant, &read_guide(&plant, "changes"));
}

#[test]
#[ignore = "needs curl and Python"]
fn import_record_and_pandas_guides_work_as_written() {
    let plant = Plant::start();
    follow(&plant, &read_guide(&plant, "import"));
    follow(&plant, &read_guide(&plant, "pandas"));
    follow(&plant, &read_guide(&plant, "record"));

    let sheets = read_sheets(&plant.server.path("record.xlsx"));
    assert!(sheets["Values"].to_string().contains("-01-31 13:00:00"), "{}", sheets["Values"]);
    assert!(sheets["Minimum"].to_string().contains("-18.5"), "{}", sheets["Summary"]);
}

/// Returns a how-to page as it reads for `plant`. Its dates move to last year, which history still keeps.
fn read_guide(plant: &Plant, name: &str) -> String {
    let last_year = Offset::UTC.to_datetime(Timestamp::now()).year() - 1;
    fs::read_to_string(format!("docs/how-to/{name}.md"))
        .unwrap()
        .replace("2026", &last_year.to_string())
        .replace("http://127.0.0.1:8800", &plant.gateway.url())
        .replace("cloud.example:8900", &format!("localhost:{}", plant.server.api_port))
        .replace("/etc/tidegate", &plant.server.dir().display().to_string())
}

/// Runs each block of shell or Python in the server's directory. If a sample follows the block, repeats it until it
/// prints that, as a reader would.
fn follow(plant: &Plant, page: &str) {
    assert!(page.contains("```sh\n"), "the page has no commands: is it written otherwise now?");
    let prelude = format!("export TIDEGATE_CONFIG={:?}", plant.server.path("cloud.toml"));
    let mut blocks = code_blocks(page).peekable();
    while let Some((language, code)) = blocks.next() {
        let script = match language {
            "sh" => code.to_owned(),
            "python" => format!("{:?} {:?}", python(), plant.file("example.py", code)),
            _ => panic!("this block is neither a command nor its output:\n{code}"),
        };
        eprintln!("{code}");
        let run = || run_script(plant.server.dir(), &prelude, &script);
        if let Some((_, sample)) = blocks.next_if(|block| block.0 == "text") {
            wait(run, |result| result.as_ref().is_ok_and(|output| missing_piece(output, sample).is_none())).unwrap();
        } else {
            run().unwrap();
        }
    }
}
