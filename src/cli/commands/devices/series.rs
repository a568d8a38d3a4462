//! `tidegate devices series`: lists and changes the cloud's `[[series]]` tables, one by one or from a file.

#![allow(rustdoc::broken_intra_doc_links)] // the help texts name TOML tables in brackets

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use crate::client::cloud::{CloudArgs, CloudClient, ConfirmArgs, print_cloud_warnings};
use crate::client::descriptions::{differences, read_file, refuse_unasked_removal};
use crate::terminal::error::{CliError, config_error};
use crate::terminal::output::print;
use tidegate_api::descriptions::{ChangedDescriptions, DescriptionsChange, DescriptionsView};
use tidegate_api::gateways::Names;
use tidegate_api::routes::Operation;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::duration::signed_millis;
use tidegate_config::descriptions::{DescriptionsFile, device_line};
use tidegate_config::labels::{self, DeviceLabels, Labels};
use tidegate_config::series::{assignments, marker};
use tidegate_config::units::parse_duration;
use tidegate_readings::series::{SeriesTable, SeriesTables};

pub const AFTER: &str = "\
A table says what a payload does not. It changes charts, exports and alerts without a restart, also for the past, but
never the stored events. For each key, the last table that matches a series and sets the key counts.

  tidegate devices series set t --device 'freezer-*' --unit °C --no-value -127,85
  tidegate devices series set energy --counter --scale 0.001 --unit kWh
  tidegate devices series set rssi --hidden
  tidegate devices series list > series.toml
  tidegate devices series apply series.toml

Exit codes: 0 success; 64 rejected; 75 the server is unreachable.";

#[derive(Subcommand, Clone, Debug)]
pub enum SeriesCommand {
    /// Print all tables and the labels of devices, as a file for `apply`
    List(CloudArgs),
    /// Change the table that has these patterns, or add it as the last
    Set(Box<SetArgs>),
    /// Remove the table that has these patterns
    Remove(Target),
    /// Replace all tables with those in a file, and all labels if it has [labels]
    Apply {
        /// TOML file, as `list` prints it
        file: PathBuf,
        /// Also change or remove what the server has, even if that ends a watch; without it, the command only adds
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        at: CloudArgs,
    },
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
    /// Values, before scaling, that mean "no value", separated by commas
    #[arg(long, value_name = "VALUES", value_delimiter = ',', allow_hyphen_values = true)]
    no_value: Option<Vec<String>>,
    /// The series counts up, and is reset now and then; =false overrides an earlier table
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    counter: Option<bool>,
    /// Time without a reading of the device after which a value no longer holds, from 1h [default: 25h]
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
    #[value(alias = "no_value")]
    NoValue,
    Counter,
    #[value(alias = "silent_after")]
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
        SeriesCommand::Apply { file, yes, at } => apply(file, *yes, at),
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
    store(&cloud, &old, tables, DeviceLabels::new(), confirm.yes)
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

fn apply(path: &Path, yes: bool, at: &CloudArgs) -> Result<(), CliError> {
    let name = path.display().to_string();
    let mut file = DescriptionsFile::parse(&name, read_file(path)?).map_err(config_error)?;
    let cloud = at.client()?;
    let old: DescriptionsView = cloud.get(Operation::GetDescriptions)?;
    let names = cloud.names()?;
    for table in &mut file.tables.0 {
        table.gateway = names.id_of(&table.gateway);
    }
    let labels = file.labels.map(|new| label_changes(&old.labels, &by_id(new, &names))).unwrap_or_default();

    let mut differences = table_differences(&old.series, &file.tables);
    differences.extend(label_differences(&old.labels, &labels));
    print(&differences.concat());
    if !yes {
        refuse_unasked_removal(&name, &differences)?;
    }
    store(&cloud, &old, file.tables, labels, yes)
}

/// Fails if another operator has changed something since `old` was read.
fn store(
    cloud: &CloudClient,
    old: &DescriptionsView,
    new: SeriesTables,
    labels: DeviceLabels,
    yes: bool,
) -> Result<(), CliError> {
    let has_new_markers = markers(&old.series) != markers(&new);
    let has_new_tables = old.series != new;
    let change = DescriptionsChange {
        version: Some(old.version),
        series: has_new_tables.then_some(new),
        labels,
        ..DescriptionsChange::default()
    };
    let changed: ChangedDescriptions = cloud.post_asking(Operation::ChangeDescriptions, &change, yes)?;
    print_cloud_warnings(&changed.warnings);
    if !has_new_tables && change.labels.is_empty() {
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

fn table_differences(old: &SeriesTables, new: &SeriesTables) -> Vec<String> {
    differences(&old.0, &new.0, |table| assignments(table).join(", "))
}

fn by_id(labels: DeviceLabels, names: &Names) -> DeviceLabels {
    let mut resolved = DeviceLabels::new();
    for (gateway, devices) in labels {
        resolved.entry(names.id_of(&gateway)).or_default().extend(devices);
    }
    resolved
}

/// Returns the changes that turn `old` into `new`. An empty value deletes a label.
fn label_changes(old: &DeviceLabels, new: &DeviceLabels) -> DeviceLabels {
    let mut changes = DeviceLabels::new();
    for (gateway, device, _) in labels::devices(old).chain(labels::devices(new)) {
        let before = labels::of_device(old, gateway, device);
        let after = labels::of_device(new, gateway, device);
        let names = before.keys().chain(after.keys()).filter(|name| before.get(*name) != after.get(*name));
        let changed: Labels = names.map(|name| (name.clone(), after.get(name).cloned().unwrap_or_default())).collect();
        if !changed.is_empty() {
            changes.entry(gateway.clone()).or_default().insert(device.clone(), changed);
        }
    }
    changes
}

/// Like [`table_differences`], for the labels that `changes` replaces and sets.
fn label_differences(old: &DeviceLabels, changes: &DeviceLabels) -> Vec<String> {
    let mut lines = Vec::new();
    for (gateway, device, changed) in labels::devices(changes) {
        let mut going = labels::of_device(old, gateway, device).clone();
        going.retain(|name, _| changed.contains_key(name));
        let coming = labels::changed(&Labels::new(), changed);
        for (sign, labels) in [('-', going), ('+', coming)] {
            if !labels.is_empty() {
                lines.push(format!("{sign} {gateway}: {}\n", device_line(device, &labels)));
            }
        }
    }
    lines
}
