//! Kills the broker and the gateway while devices post, and then looks for each acknowledged event in the server's
//! files.

use std::sync::Arc;

use super::freezers::{Freezers, PREFIX};
use super::readings::Readings;
use super::system::{System, stored_events};
use super::{Options, PATIENCE, confirm, say};
use tidegate_support::files::read_events;
use tidegate_support::http_devices::{HttpDevices, Plan};
use tidegate_support::oracle::judge;

pub fn show(
    system: &mut System,
    options: &Options,
    freezers: Freezers,
    recorded: Option<Readings>,
) -> Result<(), String> {
    let events_per_device = options.events.div_ceil(options.devices.into());
    let total = events_per_device * u64::from(options.devices);
    say(&format!("{} simulated freezers post {total} events over HTTP.", freezers.count));
    if let Some(recorded) = &recorded {
        say(&format!("The events carry the {} rows of your files.", recorded.len()));
    }
    let devices = HttpDevices::start(Plan {
        url: system.gateway.url(),
        devices: freezers.count,
        events_per_device,
        rate: options.rate,
        data: Arc::new(move |freezer, number| match &recorded {
            Some(recorded) => recorded.row(freezer as u64 * events_per_device + number - 1),
            None => freezers.reading(freezer).into_bytes(),
        }),
        prefix: PREFIX.into(),
    });
    say("acknowledged  on the server");

    wait_until_acknowledged(system, &devices, total / 4);
    system.broker.kill9()?;
    print_row(system, &devices, "kill -9 the broker: events now wait on the gateway's disk");

    wait_until_acknowledged(system, &devices, total / 2);
    system.gateway.kill9();
    print_row(system, &devices, "kill -9 the gateway too, and start it again");
    system.gateway.restart();

    wait_until_acknowledged(system, &devices, total * 3 / 4);
    print_row(system, &devices, "start the broker again");
    system.broker.restart()?;

    wait_until_acknowledged(system, &devices, total);
    system.gateway.wait_drained(PATIENCE);
    system.server.wait_for("to store all events", PATIENCE, |server| stored_events(server) >= Some(total));
    print_row(system, &devices, "compare the server's files with what the devices sent");

    let verdict = judge(&devices.stop(), read_events(&system.dir.join("events"))?);
    let counts = format!(
        "{} stored, {} missing, {} duplicated, {} altered, {} out of order",
        verdict.delivered, verdict.missing, verdict.duplicates, verdict.altered, verdict.order_violations
    );
    if !verdict.is_clean() || verdict.delivered != total {
        return Err(format!("{counts}\n{}", verdict.examples.join("\n")));
    }
    confirm(&counts);
    Ok(())
}

/// Waits for as long as the devices make progress, because the options can ask for a run of any length.
fn wait_until_acknowledged(system: &mut System, devices: &HttpDevices, events: u64) {
    loop {
        let so_far = devices.acknowledged();
        if so_far >= events {
            return;
        }
        system.gateway.wait_for("to acknowledge events", PATIENCE, |_| devices.acknowledged() > so_far);
    }
}

fn print_row(system: &System, devices: &HttpDevices, step: &str) {
    let stored = stored_events(&system.server).map_or_else(|| "unknown".to_owned(), |events| events.to_string());
    say(&format!("{:>12}  {stored:>13}   {step}", devices.acknowledged()));
}
