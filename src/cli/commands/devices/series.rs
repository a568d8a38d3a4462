//! `tidegate devices series`: lists and changes the cloud's `[[series]]` tables.

#![allow(rustdoc::broken_intra_doc_links)] // the help texts name TOML tables in brackets

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use crate::client::cloud::{CloudArgs, CloudClient, ConfirmArgs, print_cloud_warnings};
use crate::client::descriptions::table_differences;
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use tidegate_api::descriptions::{ChangedDescriptions, DescriptionsChange, DescriptionsView};
use tidegate_api::routes::Operation;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::duration::signed_millis;
use tidegate_config::descriptions::DescriptionsFile;
use tidegate_config::series::marker;
use tidegate_config::units::parse_duration;
use tidegate_readings::series::{SeriesTable, SeriesTables};

pub const AFTER: &str = "\
A table says what a payload does not. It changes charts, exports and alerts without a restart, also for the past, but
never the stored events. For each key, the last table that matches a series and sets the key counts.

  tidegate devices series set t --device 'freezer-*' --unit °C --no-value -127,85
  tidegate devices series set energy --counter --scale 0.001 --unit kWh
  tidegate devices series set pressure --scale 0.625 --offset -2.5 --unit bar
  tidegate devices series set rssi --hidden

To keep the tables in a file, see \"tidegate config apply --help\".

Exit codes: 0 success; 64 rejected; 75 the server is unreachable.";

#[derive(Subcommand, Clone, Debug)]
pub enum SeriesCommand {
    /// Print all tables and the labels of devices, as a fleet's series.toml has them
    List(CloudArgs),
    /// Change the table that has these patterns, or add it as the last
    Set(Box<SetArgs>),
    /// Remove the table that has these patterns
    Remove(Target),
}

#[derive(Args, Clone, Debug)]
pub struct Target {
    /// Name of the series; * matches any characters
    series: String,
    /// Name or pattern of their devices
    #[arg(long, default_value = "*")]
    device: String,
    /// Name of their gateway, or a pattern for IDs
    #[arg(long, default_value = "*")]
    gateway: String,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Args, Clone, Debug)]
pub struct SetArgs {
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    target: Target,
}

#[derive(Args, Clone, Debug)]
#[group(required = true, multiple = true)]
struct KeyArgs {
    /// Name that people see
    #[arg(long)]
    label: Option<String>,
    /// Unit after scaling
    #[arg(long)]
    unit: Option<String>,
    /// Factor by which each number is multiplied
    #[arg(long, value_name = "FACTOR", allow_negative_numbers = true)]
    scale: Option<f64>,
    /// Number that is added after the scale, as for a sensor with 4 to 20 mA
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    offset: Option<f64>,
    /// Values, before scaling, that mean "no value", separated by commas
    #[arg(long, value_name = "VALUES", value_delimiter = ',', allow_hyphen_values = true)]
    no_value: Option<Vec<String>>,
    /// The series counts up, and is reset now and then; =false overrides an earlier table
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    counter: Option<bool>,
    /// Time without a reading of the device after which a value no longer holds, from 1h [default: the series' pace,
    /// or 25h]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    silent_after: Option<Duration>,
    /// Leave it out of lists and charts while no alert of it fires; =false overrides an earlier table
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    hidden: Option<bool>,
    /// Take this key out of the table; can be repeated
    #[arg(long, value_name = "KEY")]
    unset: Vec<Key>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Key {
    Label,
    Unit,
    Scale,
    Offset,
    NoValue,
    Counter,
    SilentAfter,
    Hidden,
}

pub fn run(command: &SeriesCommand) -> Result<(), CliError> {
    match command {
        SeriesCommand::List(at) => {
            let DescriptionsView { series, labels, .. } = at.client()?.get(Operation::GetDescriptions)?;
            print(&DescriptionsFile { tables: series, labels: Some(labels) }.to_toml());
            Ok(())
        }
        SeriesCommand::Set(args) => edit(&args.target, |tables, patterns| set(tables, patterns, &args.keys)),
        SeriesCommand::Remove(target) => edit(target, remove),
    }
}

/// `change` gets all tables, and a table that has only the patterns of `target`.
fn edit(
    target: &Target,
    change: impl FnOnce(&mut Vec<SeriesTable>, SeriesTable) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let Target { series, device, gateway, confirm, at } = target.clone();
    let cloud = at.client()?;
    let old: DescriptionsView = cloud.get(Operation::GetDescriptions)?;
    let gateway = cloud.names()?.id_of(&gateway);
    let mut tables = old.series.clone();
    change(&mut tables.0, SeriesTable { gateway, device, series, ..SeriesTable::default() })?;
    print(&table_differences(&old.series, &tables).concat());
    store(&cloud, &old, tables, confirm.yes)
}

fn set(tables: &mut Vec<SeriesTable>, patterns: SeriesTable, keys: &KeyArgs) -> Result<(), CliError> {
    let position = tables.iter().rposition(|table| table.has_same_patterns(&patterns)).unwrap_or(tables.len());
    if position == tables.len() {
        if !keys.unset.is_empty() {
            return Err(no_such_table());
        }
        tables.push(patterns);
    }
    let table = &mut tables[position];
    for key in &keys.unset {
        match key {
            Key::Label => table.label = None,
            Key::Unit => table.unit = None,
            Key::Scale => table.scale = None,
            Key::Offset => table.offset = None,
            Key::NoValue => table.no_value = None,
            Key::Counter => table.counter = None,
            Key::SilentAfter => table.silent_after_ms = None,
            Key::Hidden => table.hidden = None,
        }
    }
    let markers = keys.no_value.as_ref().map(|texts| texts.iter().map(|text| marker(text.trim())).collect());
    table.label = keys.label.clone().or(table.label.take());
    table.unit = keys.unit.clone().or(table.unit.take());
    table.scale = keys.scale.or(table.scale);
    table.offset = keys.offset.or(table.offset);
    table.no_value = markers.or(table.no_value.take());
    table.counter = keys.counter.or(table.counter);
    table.silent_after_ms = keys.silent_after.map(signed_millis).or(table.silent_after_ms);
    table.hidden = keys.hidden.or(table.hidden);
    table.check().map_err(|error| CliError::usage(format!("{} {error}", error.key())))
}

fn remove(tables: &mut Vec<SeriesTable>, patterns: SeriesTable) -> Result<(), CliError> {
    if !tables.iter().any(|table| table.has_same_patterns(&patterns)) {
        return Err(no_such_table());
    }
    tables.retain(|table| !table.has_same_patterns(&patterns));
    Ok(())
}

fn no_such_table() -> CliError {
    CliError::usage("no table has exactly these patterns; `tidegate devices series list` shows them")
}

/// Fails if another operator has changed something since `old` was read.
fn store(cloud: &CloudClient, old: &DescriptionsView, new: SeriesTables, yes: bool) -> Result<(), CliError> {
    let has_new_markers = markers(&old.series) != markers(&new);
    let has_new_tables = old.series != new;
    let change = DescriptionsChange {
        version: Some(old.version),
        series: has_new_tables.then_some(new),
        ..DescriptionsChange::default()
    };
    let changed: ChangedDescriptions = cloud.post_asking(Operation::ChangeDescriptions, &change, yes)?;
    print_cloud_warnings(&changed.warnings);
    if !has_new_tables {
        print("nothing has changed\n");
        return Ok(());
    }
    print(&format!("stored version {}, which also applies to the past\n", changed.version));
    if has_new_markers {
        let since = changed.stored_from_ms.map(|ms| format!(", since {}", Timestamp::from_unix_ms(ms / 1000 * 1000)));
        print(&format!(
            "no_value applies as far back as the events are still stored{}; earlier steps that it would change are \
             marked as approximate\n",
            since.unwrap_or_default()
        ));
    }
    Ok(())
}

/// Returns the parts of the tables that decide which values mean "no value".
fn markers(tables: &SeriesTables) -> Vec<impl PartialEq> {
    let with_markers = tables.0.iter().filter(|table| table.no_value.is_some());
    with_markers.map(|table| (&table.gateway, &table.device, &table.series, &table.no_value)).collect()
}
