//! Says what changed `[[summary]]` tables would save per month, from a sample of the gateways' stored events.

mod estimate;
mod sample;

use std::collections::BTreeMap;
use std::time::Duration;

use self::estimate::{Estimate, Traffic};
use self::sample::Sample;
use super::layers_of;
use super::preview::Documents;
use crate::client::cloud::CloudClient;
use crate::terminal::error::CliError;
use crate::terminal::table::table;
use crate::terminal::text::{pluralize, rough_duration};
use tidegate_api::gateways::GatewayView;
use tidegate_config::EdgeConfig;
use tidegate_config::layers::{Layer, LayerDocument, merge};
use tidegate_config::overlay::{PushedDocument, check_alone};
use tidegate_config::units::format_duration;

/// Maximum number of gateways whose events are read.
const SAMPLED_MAX: usize = 5;
/// Two defaults of the profile `metered`. A gateway reports only the first.
const METERED_HEARTBEAT_S: u64 = 1800;
const METERED_LINGER: Duration = Duration::from_secs(60);

type Layers = BTreeMap<Layer, LayerDocument>;

/// Describes the effect of `change` on the layers of `gateways`. The text is empty unless their tables change.
pub(super) fn describe(
    cloud: &CloudClient,
    gateways: &[GatewayView],
    change: impl Fn(&GatewayView, &mut Layers),
) -> Result<String, CliError> {
    let mut documents = Documents::new(cloud);
    let mut assigned = |gateway| -> Result<Layers, CliError> {
        layers_of(gateway).into_iter().map(|(layer, sha256)| Ok((layer, documents.get(sha256)?.clone()))).collect()
    };
    let tables = |layers: &Layers| {
        let mut tables: Vec<toml::Value> = Vec::new();
        for layer in layers.values() {
            tables.retain(|table| !layer.displaces("summary", table));
            tables.extend(layer.tables().filter(|(section, _)| *section == "summary").map(|(_, table)| table.clone()));
        }
        tables
    };
    let mut changed = Vec::new();
    for gateway in gateways {
        let mut layers = assigned(gateway)?;
        let before = tables(&layers);
        change(gateway, &mut layers);
        if tables(&layers) != before {
            changed.push(gateway);
        }
    }
    if changed.is_empty() {
        return Ok(String::new());
    }
    let mut total = Estimate::default();
    let mut bases = String::new();
    let mut estimated = 0;
    for gateway in changed.iter().copied().step_by(changed.len().div_ceil(SAMPLED_MAX)) {
        let name = &gateway.gateway;
        let mut layers = assigned(gateway)?;
        change(gateway, &mut layers);
        let config = config_of(gateway, &layers)?;
        match Sample::read(cloud, name) {
            Ok(sample) => {
                total.add_gateway(name, &sample, &config);
                estimated += 1;
                let events = pluralize(sample.events.len(), "stored event");
                let span = rough_duration(sample.span_ms().unsigned_abs() / 1000);
                let linger = format_duration(config.uplink.linger);
                bases += &format!("  {name}: {events} of the last {span}, sent with uplink.linger = {linger}\n");
            }
            Err(error) => bases += &format!("  {name}: nothing, because {error}\n"),
        }
    }
    if estimated == 0 {
        return Ok(format!("\nthere is no estimate for the [[summary]] tables:\n{bases}"));
    }
    let scope = format!("{estimated} of {}", pluralize(changed.len(), "gateway"));
    Ok(format!(
        "\nestimate for the [[summary]] tables, per month, for {scope}:\n{}it rests on:\n{bases}the idle link comes on \
         top (8 to 27 MB per gateway), and lanes or a linger in a local configuration are not known here\n",
        describe_estimate(&total)
    ))
}

/// Returns the configuration of `gateway` with `layers`, as far as the cloud knows it.
fn config_of(gateway: &GatewayView, layers: &Layers) -> Result<EdgeConfig, CliError> {
    let text = merge(&layers.values().collect::<Vec<_>>(), &gateway.gateway, &gateway.labels);
    let text = text.map_err(CliError::usage)?;
    let mut overlaid = check_alone(PushedDocument { name: "merged layers", text: &text }).map_err(CliError::usage)?;
    let is_linger_pushed = ["uplink.profile", "uplink.linger"].iter().any(|key| overlaid.sets.contains(*key));
    if !is_linger_pushed && gateway.heartbeat_interval_s == Some(METERED_HEARTBEAT_S) {
        overlaid.config.uplink.linger = METERED_LINGER;
    }
    Ok(overlaid.config)
}

fn describe_estimate(estimate: &Estimate) -> String {
    let row = |name: String, [devices, series]: [String; 2], before: Traffic, after: Traffic| {
        let [events_before, events_after] = [before, after].map(|traffic| format!("{:.0}", traffic.events));
        let [mb_before, mb_after] = [before, after].map(|traffic| format!("{:.1}", traffic.bytes / 1e6));
        vec![name, devices, series, events_before, events_after, mb_before, mb_after]
    };
    let mut rows = Vec::new();
    let mut notes = String::new();
    let mut before = estimate.others_before;
    let mut after = estimate.others_after;
    for effect in &estimate.tables {
        let name = format!("{} every {}", effect.table.device, format_duration(effect.table.every));
        let counts = [effect.devices, effect.series].map(|count| count.to_string());
        rows.push(row(name, counts, effect.before, effect.after));
        before.add(effect.before, 1.0);
        after.add(effect.after, 1.0);
        if effect.devices == 0 {
            notes += &format!("the table for {:?} matches nothing in these events\n", effect.table.device);
        }
    }
    rows.push(row("other events".to_owned(), Default::default(), estimate.others_before, estimate.others_after));
    rows.push(row("total".to_owned(), Default::default(), before, after));
    if estimate.released_events > 0.0 {
        notes += &format!(
            "devices that lose their table add {:.0} events, whose size their summaries do not tell\n",
            estimate.released_events
        );
    }
    let head = ["TABLE", "DEVICES", "SERIES", "EVENTS NOW", "EVENTS THEN", "MB NOW", "MB THEN"];
    table(&head, &rows) + &notes
}
