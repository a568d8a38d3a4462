//! A change that ends a watch, or takes away its last receiver, lists these and asks first.

use serde_json::json;

use crate::plant::Plant;

const TO_GROUP: &str = "--group plant-7 --waves 100% --soak 0s --wait";

/// Asserts that each command lists `loss`, and is refused.
#[track_caller]
fn assert_asks(plant: &Plant, loss: &str, lines: &[&str]) {
    for line in lines {
        let output = plant.fails(line, loss);
        assert!(output.contains("confirm it, or pass --yes"), "{output}");
    }
}

#[test]
fn change_that_ends_a_watch_asks_first() {
    let mut plant = Plant::start();
    let _phone = plant.receiver("phone", "text --severity warning --label place=Bonn");
    plant.ok("gateways set press-7 --label place=Bonn");
    plant.ok("devices set freezer-2 --gateway press-7 --label kind=freezer");
    plant.ok("alerts set warm --series temp --above -15 --group plant-7 --label kind=freezer");
    plant.ok("alerts set fire --series temp --above 60");
    plant.ok("alerts set door --series door --equals open");
    plant.post("freezer-2", json!({ "temp": -20, "door": "closed" }));
    plant.wait_chart("freezer-2", "temp", "-20");
    let descriptions = plant.server.get("/v1/descriptions").unwrap();

    let unwatched = "the rule warm no longer watches temp of freezer-2 at press-7";
    let narrowing = [
        "gateways set press-7 --group north",
        "gateways remove press-7",
        "devices set freezer-2 --label kind=frezer",
        "alerts set warm --series tmep",
        "alerts set warm --enabled false",
        "alerts remove warm",
    ];
    assert_asks(&plant, unwatched, &narrowing);
    assert_asks(&plant, "the rule door no longer watches", &["devices series set door --no-value open"]);
    let removals = ["devices remove f* --gateway press-7", "devices remove freezer-2 --group plant-7"];
    assert_asks(&plant, "the rule warm no longer watches freezer-2 at press-7", &removals);
    let rerouting = [
        "gateways set press-7 --label place=Bnon",
        "alerts set warm --severity info",
        "alerts receivers set phone --label group=colds",
        "alerts receivers remove phone",
    ];
    assert_asks(&plant, "the rule warm has no receiver for temp of freezer-2 at press-7", &rerouting);
    assert_eq!(plant.server.get("/v1/descriptions").unwrap(), descriptions);

    plant.ok("alerts set warm --above -16");
    plant.ok("gateways set press-7 --group plant-7 --group north");
    let (code, output) = plant.run("gateways set press-7 --group north --yes");
    assert!(code == 0 && output.contains(unwatched), "{output}");
    plant.ok("alerts remove warm");

    // Nothing may hold up the answer to a theft.
    let (code, output) = plant.run("gateways revoke press-7");
    assert!(code == 0 && output.contains("the rule fire no longer watches temp of freezer-2"), "{output}");
}

#[test]
fn change_of_layers_that_ends_a_local_watch_asks_first() {
    let siren = "[[alert]]\nname = 'siren'\nseries = 'temp'\nabove = -15\ntopic = 'cmnd/siren/POWER'\n";
    let mut plant = Plant::start();
    plant.push(siren);
    plant.post("freezer-2", json!({ "temp": -20 }));
    plant.wait_chart("freezer-2", "temp", "-20");

    let mistyped = plant.file("mistyped.toml", siren.replace("temp", "tmep"));
    let push = format!("config push {mistyped} {TO_GROUP}");
    let rollback = format!("config rollback --to none {TO_GROUP}");
    let unwatched = "the local rule siren no longer watches temp of freezer-2 at press-7";
    assert_asks(&plant, unwatched, &[&push, &rollback, "gateways set press-7 --group north"]);
    plant.ok(&format!("{rollback} --yes"));
}

#[test]
fn siren_never_lacks_a_marker_that_the_fleet_knows() {
    let siren = "[[alert]]\nname = 'siren'\nseries = 'temp'\nabove = -15\ntopic = 'cmnd/siren/POWER'\n";
    let plant = Plant::start();
    plant.push(siren);
    let mark = "devices series set temp --device freezer-* --no-value -127 --yes";
    let table = r#"[[series]] device = "freezer-*", series = "temp", no_value = [-127]"#;
    plant.fails(mark, table);

    plant.push(&format!("{siren}[[series]]\nseries = 'temp'\nno_value = [-127]\n"));
    plant.ok(mark);
    let unmarked = plant.file("unmarked.toml", siren);
    plant.fails(&format!("config push {unmarked} {TO_GROUP} --yes"), table);
    plant.fails(&format!("config rollback {TO_GROUP} --yes"), table);
    plant.fails(&mark.replace("-127", "-127,85"), "no_value = [-127, 85]");
}
