//! Writes the first two sheets of a record, `Summary` and `Alarms`, and gives things the names that people see.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use rust_xlsxwriter::{Format, FormatAlign, FormatBorder, Workbook, Worksheet};

use super::spreadsheet::{add_sheet, cut, heading_format, number_format, set_lines, wrap, write_time};
use super::values::{is_boolean, round_increase, round_mean, round_reading};
use super::{Calendar, Column, RecordError, Scope, Source, StepReader, missing_in};
use tidegate_api::alerts::{EpisodeList, EpisodeView, State};
use tidegate_api::gateways::Names;
use tidegate_api::history::{DeviceView, Progress, SeriesView, StepLength};
use tidegate_common::event::pattern::matches;
use tidegate_config::units::format_duration;

/// The titles of the columns, with their widths in characters.
const SUMMARY_COLUMNS: [(&str, u8); 14] = [
    ("Site", 20),
    ("Device", 20),
    ("Series", 14),
    ("Unit", 7),
    ("Minimum", 12),
    ("Mean", 12),
    ("Maximum", 12),
    ("Increase, or time true", 12),
    ("Readings", 10),
    ("Steps without a reading", 14),
    ("Alarms", 8),
    ("Today's alarm limits", 14),
    ("Recorded since", 17),
    ("ID", 28),
];
const ALARM_COLUMNS: [(&str, u8); 12] = [
    ("Site", 18),
    ("Device", 18),
    ("Rule", 14),
    ("Severity", 9),
    ("Finding", 32),
    ("Worst value", 9),
    ("Start", 17),
    ("End", 17),
    ("Minutes", 9),
    ("Outcome", 18),
    ("Acknowledged by", 18),
    ("Acknowledged at", 17),
];
/// A note is broken into lines that fit on a printed page.
const NOTE_CHARACTERS_MAX: usize = 160;
const HOUR_MS: i64 = 3_600_000;

pub struct Lists<'r> {
    pub range_ms: Range<i64>,
    /// History has all events that were stored before this time.
    pub known_ms: i64,
    /// The number of steps that have begun by then.
    pub steps: usize,
    pub episodes: EpisodeList,
    calendar: &'r Calendar,
    scope: &'r Scope,
    devices: &'r [DeviceView],
    progress: &'r Progress,
    names: Names,
    totals: BTreeMap<Column, Total>,
    /// The labels of the series that are left out.
    hidden: BTreeSet<String>,
}

/// One series over the whole range.
#[derive(Default)]
pub struct Total {
    label: String,
    limits: String,
    first_ms: i64,
    pub min: Option<f64>,
    /// The mean of the steps that have one, which together last `measured_ms`.
    pub mean: Option<f64>,
    pub measured_ms: i64,
    pub max: Option<f64>,
    pub increase: Option<f64>,
    pub readings: i64,
    /// The number of steps without a reading.
    pub gaps: usize,
}

enum Field<'f> {
    Text(&'f str),
    Number(Option<f64>),
    Count(Option<i64>),
    Time(Option<i64>),
}

impl<'r> Lists<'r> {
    pub fn new<S: Source>(reader: &'r StepReader<'r, S>, range_ms: &Range<i64>) -> Result<Self, S::Error> {
        let StepReader { source, scope, calendar, devices, progress } = reader;
        let mut episodes =
            if range_ms.is_empty() { EpisodeList::default() } else { source.episodes(scope, range_ms)? };
        episodes.items.retain(|episode| episode.key.series.is_empty() || matches(&scope.series, &episode.key.series));
        Ok(Self {
            range_ms: range_ms.clone(),
            known_ms: progress.complete_ms.unwrap_or(range_ms.end),
            steps: 0,
            episodes,
            calendar,
            scope,
            devices,
            progress,
            names: source.names()?,
            totals: BTreeMap::new(),
            hidden: BTreeSet::new(),
        })
    }

    pub fn title(&self) -> String {
        match (&self.scope.group, self.only_gateway()) {
            (_, Some(gateway)) => format!("Record of {}", self.names.name_of(gateway)),
            (Some(group), None) => format!("Record of the group {group}"),
            (None, None) => "Record of several sites".to_owned(),
        }
    }

    pub fn column(&self, device: &DeviceView, series: &SeriesView) -> Column {
        let mut name = format!("{} / {}", self.device_name(&device.gateway, &device.device), label_of(series));
        if self.only_gateway().is_none() && !device.gateway.is_empty() {
            name = format!("{} / {name}", self.names.name_of(&device.gateway));
        }
        Column {
            name,
            gateway: device.gateway.clone(),
            device: device.device.clone(),
            series: series.name.clone(),
            unit: if is_boolean(series) { "h".to_owned() } else { series.unit.clone().unwrap_or_default() },
            is_counter: series.is_counter,
            is_boolean: is_boolean(series),
        }
    }

    pub fn total(&mut self, column: &Column, series: &SeriesView) -> &mut Total {
        let new = || Total {
            label: label_of(series).to_owned(),
            limits: describe_limits(series),
            first_ms: series.first_ms,
            ..Total::default()
        };
        self.totals.entry(column.clone()).or_insert_with(new)
    }

    /// Returns whether the series is left out. A hidden one stays if it was asked for, or had an alarm.
    pub fn leave_out_if_hidden(&mut self, device: &DeviceView, series: &SeriesView) -> bool {
        if !series.is_hidden || self.scope.series != "*" {
            return false;
        }
        let episodes = self.episodes_of(&device.gateway, &device.device, &series.name);
        if episodes.iter().any(|episode| episode.key.series == series.name) {
            return false;
        }
        self.hidden.insert(label_of(series).to_owned());
        true
    }

    /// Returns the times in which a series had an alarm.
    pub fn alarms_ms(&self, device: &DeviceView, series: &str) -> Vec<Range<i64>> {
        let time_of = |episode: &EpisodeView| match episode.state {
            State::Firing => episode.since_ms..i64::MAX,
            _ => episode.since_ms..episode.until_ms.unwrap_or_default().max(episode.since_ms + 1),
        };
        self.episodes_of(&device.gateway, &device.device, series).into_iter().map(time_of).collect()
    }

    pub fn write(&self, workbook: &mut Workbook) -> Result<(), RecordError> {
        self.write_summary(add_sheet(workbook, "Summary", &self.title())?)?;
        self.write_alarms(add_sheet(workbook, "Alarms", &self.title())?)
    }

    /// Includes the episodes that are about the whole device.
    fn episodes_of(&self, gateway: &str, device: &str, series: &str) -> Vec<&EpisodeView> {
        let is_about = |EpisodeView { key, .. }: &&EpisodeView| {
            key.device == device && key.gateway == gateway && (key.series.is_empty() || key.series == series)
        };
        self.episodes.items.iter().filter(is_about).collect()
    }

    fn only_gateway(&self) -> Option<&str> {
        let first = self.devices.first()?.gateway.as_str();
        (first == self.devices.last()?.gateway).then_some(first)
    }

    fn device_name<'n>(&'n self, gateway: &str, device: &'n str) -> &'n str {
        let found = self.devices.binary_search_by(|view| (&*view.gateway, &*view.device).cmp(&(gateway, device)));
        found.ok().and_then(|index| self.devices[index].labels.get("name")).map_or(device, String::as_str)
    }

    /// Says what the record covers, and how to read it.
    fn introduction(&self) -> Result<Vec<String>, RecordError> {
        let from = self.calendar.text(self.range_ms.start)?;
        let to = self.calendar.text(self.range_ms.end - 1)?;
        let step = match self.scope.step {
            StepLength::Month => "month".to_owned(),
            StepLength::Millis(HOUR_MS) => "hour".to_owned(),
            StepLength::Millis(step_ms) => format_duration(Duration::from_millis(step_ms.unsigned_abs())),
        };
        let acknowledged = self.episodes.items.iter().filter(|episode| episode.acknowledgment.is_some()).count();
        let mut lines = vec![
            format!("From {from} to {to}. All times are local times of {}.", self.calendar.name),
            format!("Made by Tidegate from the readings that had arrived by {}.", self.calendar.text(self.known_ms)?),
            format!(
                "Alarms: {}, acknowledged: {acknowledged}. The sheet Alarms lists them.",
                self.episodes.items.len()
            ),
            format!(
                "The sheet Values has one step per {step}, with the mean, a meter's increase, the hours true, or the states."
            ),
            "Gray cells had no reading, and red cells had an alarm. In a mean, each reading counts until the next one."
                .to_owned(),
        ];
        if self.scope.devices != "*" || self.scope.series != "*" {
            lines.push(format!("Only the devices {} and the series {}.", self.scope.devices, self.scope.series));
        }
        if !self.hidden.is_empty() {
            let labels = Vec::from_iter(self.hidden.iter().map(String::as_str)).join(", ");
            lines.push(format!("Hidden series that are left out: {labels}."));
        }
        Ok(lines)
    }

    /// Says what the record may lack.
    fn warnings(&self) -> Result<Vec<String>, RecordError> {
        let mut lines = Vec::new();
        if self.known_ms < self.range_ms.end {
            lines.push("The period was not over when this record was made.".to_owned());
        }
        let gaps = Vec::from_iter(self.totals.values().map(|total| total.gaps).filter(|gaps| *gaps > 0));
        if let Some(most) = gaps.iter().max() {
            let steps = if self.scope.step == StepLength::Millis(HOUR_MS) { "hours" } else { "steps" };
            let series = format!("{} of {} series", gaps.len(), self.totals.len());
            lines.push(format!("Readings are missing for {series}, in up to {most} of {} {steps}.", self.steps));
        }
        let is_behind = |view: &&DeviceView| view.is_gateway_offline && view.reading_ms < self.range_ms.end;
        for gateway in BTreeSet::from_iter(self.devices.iter().filter(is_behind).map(|view| &view.gateway)) {
            lines.push(format!("{} is offline, so readings and alarms may still arrive.", self.names.name_of(gateway)));
        }
        for missing in missing_in(self.progress).iter().chain(&self.episodes.missing) {
            lines.push(format!("This record may lack {missing}."));
        }
        // A file is begun a little after its first reading.
        let first_ms = self.totals.values().map(|total| total.first_ms.saturating_add(HOUR_MS)).min();
        if let Some((stored_ms, first_ms)) = self.progress.stored_from_ms.zip(first_ms)
            && stored_ms > first_ms.max(self.range_ms.start)
        {
            let time = self.calendar.text(stored_ms)?;
            lines
                .push(format!("Alarms before {time} may be missing: the server has no events that it stored earlier."));
        }
        if !self.episodes.has_all_acknowledgments {
            lines.push("Acknowledgments may be missing: the server does not have its whole operator log.".to_owned());
        }
        lines.extend(self.progress.cuts.iter().cloned());
        Ok(lines)
    }

    fn write_summary(&self, sheet: &mut Worksheet) -> Result<(), RecordError> {
        sheet.write_string_with_format(0, 0, cut(&self.title()), &Format::new().set_bold().set_font_size(16))?;
        set_lines(sheet, 0, 2)?;
        let mut row = 1;
        for (notes, format) in [(self.introduction()?, Format::new()), (self.warnings()?, Format::new().set_bold())] {
            for line in notes.iter().flat_map(|note| wrap(note, NOTE_CHARACTERS_MAX)) {
                sheet.write_string_with_format(row, 0, cut(line.trim_end()), &format)?;
                row += 1;
            }
        }
        write_heading(sheet, row + 1, &SUMMARY_COLUMNS)?;
        for (row, (column, total)) in (row + 2..).zip(&self.totals) {
            let Column { gateway, device, series, unit, .. } = column;
            let site = self.names.name_of(gateway);
            let id = format!("{gateway} / {device} / {series}");
            let mean = total.mean.map(|mean| round_mean(mean, total.min.unwrap_or(mean), total.max.unwrap_or(mean)));
            let fields = [
                Field::Text(&site),
                Field::Text(self.device_name(gateway, device)),
                Field::Text(&total.label),
                Field::Text(unit),
                Field::Number(total.min.map(round_reading)),
                Field::Number(mean),
                Field::Number(total.max.map(round_reading)),
                Field::Number(total.increase.map(round_increase)),
                Field::Count(Some(total.readings)),
                Field::Count(Some(total.gaps as i64)),
                Field::Count(Some(self.episodes_of(gateway, device, series).len() as i64)),
                Field::Text(&total.limits),
                Field::Time(Some(total.first_ms)),
                Field::Text(&id),
            ];
            self.write_row(sheet, row, &SUMMARY_COLUMNS, &fields)?;
        }
        Ok(())
    }

    fn write_alarms(&self, sheet: &mut Worksheet) -> Result<(), RecordError> {
        write_heading(sheet, 0, &ALARM_COLUMNS)?;
        sheet.set_freeze_panes(1, 0)?;
        if self.episodes.items.is_empty() {
            sheet.write_string(1, 0, "No alarm is on record for this period.")?;
        }
        let mut labels = BTreeMap::new();
        for (column, total) in &self.totals {
            labels.insert([&column.gateway, &column.device, &column.series], &total.label);
        }
        let nobody = if self.episodes.has_all_acknowledgments { "not acknowledged" } else { "unknown" };
        for (row, episode) in (1..).zip(&self.episodes.items) {
            let EpisodeView { key, observation, acknowledgment, .. } = episode;
            let site = self.names.name_of(&key.gateway);
            let label = labels.get(&[&key.gateway, &key.device, &key.series]);
            let finding = observation.describe(&key.series, label.map(|label| label.as_str()));
            let fields = [
                Field::Text(&site),
                Field::Text(self.device_name(&key.gateway, &key.device)),
                Field::Text(&key.rule),
                Field::Text(episode.severity.name()),
                Field::Text(&finding),
                Field::Number(episode.worst.map(round_reading)),
                Field::Time(Some(episode.since_ms)),
                Field::Time(episode.until_ms),
                Field::Count(episode.until_ms.map(|until_ms| (until_ms - episode.since_ms + 30_000) / 60_000)),
                Field::Text(outcome_of(episode)),
                Field::Text(acknowledgment.as_ref().map_or(nobody, |given| &given.by)),
                Field::Time(acknowledgment.as_ref().and_then(|given| given.at_ms)),
            ];
            self.write_row(sheet, row, &ALARM_COLUMNS, &fields)?;
        }
        Ok(())
    }

    fn write_row(
        &self,
        sheet: &mut Worksheet,
        row: u32,
        columns: &[(&str, u8)],
        fields: &[Field<'_>],
    ) -> Result<(), RecordError> {
        let top = || Format::new().set_align(FormatAlign::Top).set_border(FormatBorder::Thin);
        let mut lines = 1;
        for (column, field) in (0..).zip(fields) {
            match *field {
                Field::Text(text) => {
                    lines = lines.max(wrap(text, columns[usize::from(column)].1.into()).len());
                    sheet.write_string_with_format(row, column, cut(text), &top().set_text_wrap())?;
                }
                Field::Number(Some(number)) => {
                    sheet.write_number_with_format(row, column, number, &number_format(top(), number))?;
                }
                Field::Count(Some(count)) => {
                    sheet.write_number_with_format(row, column, count as f64, &top())?;
                }
                Field::Time(Some(at_ms)) => {
                    let format = top().set_num_format("yyyy-mm-dd hh:mm");
                    write_time(sheet, row, column, &self.calendar.local(at_ms)?, &format)?;
                }
                Field::Number(None) | Field::Count(None) | Field::Time(None) => {
                    sheet.write_blank(row, column, &top())?;
                }
            }
        }
        Ok(set_lines(sheet, row, lines)?)
    }
}

fn write_heading(sheet: &mut Worksheet, row: u32, columns: &[(&str, u8)]) -> Result<(), RecordError> {
    set_lines(sheet, row, 2)?;
    sheet.set_print_fit_to_pages(1, 0).set_repeat_rows(row, row)?;
    for (column, (title, width)) in (0..).zip(columns) {
        sheet.set_column_width(column, *width)?.write_string_with_format(row, column, *title, &heading_format())?;
    }
    Ok(())
}

fn label_of(series: &SeriesView) -> &str {
    series.label.as_deref().filter(|label| !label.is_empty()).unwrap_or(&series.name)
}

fn outcome_of(episode: &EpisodeView) -> &'static str {
    match episode.state {
        _ if episode.is_late => "found afterward, in readings that came late",
        State::Firing | State::Pending => "still active",
        State::Resolved => "back to normal",
        State::Unwatched if episode.until_ms.is_some() => "rule or device changed; not seen to end",
        State::Unwatched => "end unknown",
    }
}

/// Shows whether "no alarm" means anything, with a text such as "above 8, below 2 while running is true".
fn describe_limits(series: &SeriesView) -> String {
    let mut parts = Vec::new();
    for limit in &series.limits {
        let condition = limit.condition.as_ref().map(|condition| format!(" while {condition}")).unwrap_or_default();
        parts.extend(limit.above.map(|number| format!("above {number}{condition}")));
        parts.extend(limit.below.map(|number| format!("below {number}{condition}")));
    }
    parts.join(", ")
}
