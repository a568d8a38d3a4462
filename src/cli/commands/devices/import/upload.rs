//! Sends the events of a file to the server, in parts that can be repeated.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use super::preview::{DATA_BYTES_MAX, Preview};
use super::source::Source;
use crate::client::cloud::CloudClient;
use crate::terminal::error::CliError;
use crate::terminal::output::print_error;
use crate::terminal::progress::ProgressGuard;
use tidegate_api::history::EventPage;
use tidegate_api::imports::{BODY_BYTES_MAX, EVENTS_MAX, ImportReceipt, ImportRequest, ImportedDevice, ImportedEvent};
use tidegate_api::routes::Operation;
use tidegate_common::event::Timestamp;

/// Leaves room for one more event, and for the names. Escaping can double the size of data.
const PART_BYTES: usize = BODY_BYTES_MAX / 4 - DATA_BYTES_MAX / 2;
/// Time for which an import waits until the sink has its last event.
const STORE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub fn send(cloud: &CloudClient, gateway: &str, source: &Source, preview: &Preview) -> Result<(), CliError> {
    let mut last_event = None;
    let mut post = |part: BTreeMap<String, Vec<ImportedEvent>>| {
        let mut request = ImportRequest::default();
        for (device, events) in part {
            let known = preview.devices.get(&device);
            let known = known.ok_or_else(|| CliError::usage("the file has changed meanwhile; import a copy of it"))?;
            last_event = events.last().map(|event| (device.clone(), event.time.clone()));
            request.devices.push(ImportedDevice { device, digest: known.digest(), events });
        }
        cloud.post::<ImportReceipt>(Operation::ImportEvents.at(&[gateway]), &request).map_err(|error| CliError {
            message: format!(
                "{error}\nThe import is incomplete. Repeat it with the same options; no row is stored twice."
            ),
            ..error
        })
    };
    let mut numbers: HashMap<String, u32> = HashMap::new();
    let mut part: BTreeMap<String, Vec<ImportedEvent>> = BTreeMap::new();
    let mut events = 0;
    let mut bytes = 0;
    source.read("storing", &mut |event| {
        let number = numbers.entry(event.device.clone()).or_default();
        *number += 1;
        if !preview.range_ms.contains(&event.time.unix_ms()) {
            return Ok(());
        }
        events += 1;
        bytes += event.data.len();
        let imported = ImportedEvent { number: *number, time: event.time.to_string(), data: event.data };
        part.entry(event.device).or_default().push(imported);
        if events == EVENTS_MAX || bytes >= PART_BYTES {
            post(std::mem::take(&mut part))?;
            events = 0;
            bytes = 0;
        }
        Ok(())
    })?;
    if events > 0 {
        post(part)?;
    }
    if let Some((device, time)) = last_event {
        wait_until_stored(cloud, gateway, &device, &time);
    }
    Ok(())
}

/// Waits until an export can find the last event. The broker has all events by now, so nothing here fails the import.
fn wait_until_stored(cloud: &CloudClient, gateway: &str, device: &str, time: &str) {
    let Ok(at_ms) = Timestamp::parse(time).map(Timestamp::unix_ms) else { return };
    let [from, to] = [at_ms, at_ms + 1].map(|time_ms| Timestamp::from_unix_ms(time_ms).to_string());
    let call =
        Operation::ListEvents.with("gateway", gateway).with("device", device).with("from", &from).with("to", &to);
    let is_awaited = |page: EventPage| page.items.is_empty() && page.too_large.is_empty() && !page.is_cut_short;
    let _progress = ProgressGuard::start("waiting for the server to store the events");
    let started = Instant::now();
    // A server without history cannot tell.
    while cloud.get::<EventPage>(&call).is_ok_and(is_awaited) {
        if started.elapsed() > STORE_TIMEOUT {
            print_error("tidegate: warning: the server is still storing the events, so an export may lack some\n");
            return;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
