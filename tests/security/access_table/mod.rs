//! Reads the tables "Who can reach what" from `docs/reference/security.md`, and tries every cell on a running gateway
//! and cloud.

mod actor;
mod installation;
mod joining;
mod probes;
mod topics;

use std::collections::BTreeMap;
use std::path::Path;

use actor::Actor;
use installation::{Installation, Setup};

use crate::support::broker::Broker;

/// Returns the text below a second-level heading of the security reference.
fn section(heading: &str) -> String {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/security.md")).unwrap();
    let found = page.split("\n## ").find_map(|section| section.strip_prefix(heading)?.strip_prefix('\n'));
    found.unwrap_or_else(|| panic!("docs/reference/security.md has no section {heading:?}")).to_owned()
}

/// An action, and whether the documentation says that each actor can do it.
struct Row {
    action: String,
    cells: Vec<(String, bool)>,
}

fn rows(setup: Setup) -> Vec<Row> {
    let text = section("Who can reach what");
    let split = |line: &str| -> Vec<String> {
        line.trim_matches('|').split('|').map(|cell| cell.trim().replace("**", "")).collect()
    };
    let is_allowed = |cell: &str| {
        let (default, production) = cell.split_once(" / ").unwrap_or_else(|| panic!("{cell:?} needs two answers"));
        match if setup == Setup::Default { default } else { production } {
            "yes" => true,
            "no" => false,
            other => panic!("{other:?} is neither yes nor no"),
        }
    };
    let mut rows = Vec::new();
    for table in text.split("\n\n").filter(|block| block.starts_with('|')) {
        let actors = split(table.lines().next().unwrap());
        for row in table.lines().skip(2).map(split) {
            assert_eq!(row.len(), actors.len(), "{row:?}");
            let cells = actors.iter().zip(&row).skip(1).map(|(actor, cell)| (actor.clone(), is_allowed(cell)));
            rows.push(Row { action: row[0].clone(), cells: cells.collect() });
        }
    }
    rows
}

async fn check(installation: &Installation) {
    let rows = rows(installation.setup);
    let actions: Vec<&str> = rows.iter().map(|row| row.action.as_str()).collect();
    assert_eq!(actions, probes::ROWS.map(|(action, _)| action), "each row needs its probes");
    let mut wrong = Vec::new();
    for (Row { action, cells }, (_, probes)) in rows.iter().zip(probes::ROWS) {
        let mut successes = BTreeMap::<usize, usize>::new();
        for (name, is_allowed) in cells {
            let actor = Actor::named(name, installation);
            let mut worked = Vec::new();
            for (index, probe) in probes.iter().enumerate() {
                if probe.succeeds(installation, &actor).await {
                    *successes.entry(index).or_default() += 1;
                    worked.push(probe);
                }
            }
            if worked.is_empty() == *is_allowed {
                wrong.push(format!("{action}, {name}: the table says {is_allowed}, and these worked: {worked:?}"));
            }
        }
        // A probe that works for nobody may be broken, and would then confirm every "no".
        if installation.setup == Setup::Default && !successes.is_empty() && successes.len() < probes.len() {
            wrong.push(format!("{action}: only the probes {:?} worked for anyone", successes.keys()));
        }
    }
    assert!(wrong.is_empty(), "{:?}:\n{}", installation.setup, wrong.join("\n"));
}

/// Checks the second answer of each cell. `tests/security/pulsar_roles.rs` calls this, because it has a broker with authorization.
pub async fn check_production(broker: &Broker, ca: &Path) {
    check(&Installation::production(broker, ca).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a network interface and Python"]
async fn default_configuration_grants_exactly_the_documented_access_rights() {
    let broker = Broker::shared();
    check(&Installation::by_default(&broker).await).await;
}
