//! Compares the server's answers with those that the earlier release gave. An answer may only have gained fields.

use serde_json::Value;

use super::release::{FORMAT_1, Release};

/// The ends of the places that tell of the present moment. A `*` stands for each item of a list.
const OF_THE_MOMENT: &[&str] = &[
    "/complete_ms",
    "/firing",
    "/items/*/series/*/points",
    "/heartbeat_at",
    "/last_seen_at",
    "/decided/at",
    "/items/*/clock_offset_ms",
    "/uptime_s",
    "/health",
    "/link_usage",
];

/// The places that need the gateways' reports, which no backup has.
const OF_REPORTS: &[&str] = &[
    "/is_stale",
    "/is_gateway_offline",
    "/stale_since_ms",
    "/present",
    "/states/ok",
    "/states/stale",
    "/devices/*/state",
    "/unheard",
];

/// The corrections of data format 1, which the changelog lists.
const SINCE_FORMAT_1: &[&str] = &["/items/*/series/*/limits", "/items/*/problems", "/out_of_reach"];

const CHARTS: [&str; 4] = ["chart of hours", "chart of quarter hours", "chart of minutes", "chart of a meter"];

const ALERT_KEY: [&str; 6] = ["rule", "gateway", "device", "series", "state", "since_ms"];

struct Comparison {
    ignored: Vec<&'static str>,
    is_restored: bool,
}

pub fn wait_for_all(release: &mut Release) {
    let names = Vec::from_iter(release.recording.pages.keys().cloned());
    Comparison::of(release).wait_for(release, names.iter().map(String::as_str));
}

pub fn wait_for_all_after_restore(release: &mut Release) {
    let names = Vec::from_iter(release.recording.pages.keys().filter(|name| *name != "gateways").cloned());
    let mut comparison = Comparison { is_restored: true, ..Comparison::of(release) };
    comparison.ignored.extend(OF_REPORTS);
    comparison.wait_for(release, names.iter().map(String::as_str));
}

pub fn wait_for_history_and_alerts(release: &mut Release) {
    Comparison::of(release).wait_for(release, CHARTS.into_iter().chain(["alerts"]));
}

impl Comparison {
    fn of(release: &Release) -> Self {
        let corrections = if release.name == FORMAT_1 { SINCE_FORMAT_1 } else { &[] };
        Self { ignored: [OF_THE_MOMENT, corrections].concat(), is_restored: false }
    }

    fn wait_for<'n>(&self, release: &mut Release, names: impl IntoIterator<Item = &'n str>) {
        for name in names {
            let page = release.recording.pages[name].clone();
            let Ok(mut old) = serde_json::from_str::<Value>(&page.answer) else {
                release.wait_without(&page.path, |new| different_lines(&page.answer, new));
                continue;
            };
            if name == "chart of quarter hours" {
                correct_extremes(&mut old["series"][0], &release.recording.pages["readings"].answer);
            }
            if release.name == FORMAT_1 {
                correct_format_1(name, &mut old);
            }
            release.wait_without(&page.path, |new| {
                let mut found = Vec::new();
                self.compare(&old, &serde_json::from_str(new).unwrap_or_else(|_| new.into()), "", &mut found);
                found
            });
        }
    }

    fn compare(&self, old: &Value, new: &Value, place: &str, found: &mut Vec<String>) {
        match (old, new) {
            _ if old == new || self.ignored.iter().any(|end| place.ends_with(end)) => {}
            (Value::Object(fields), Value::Object(_)) => {
                for (name, value) in fields {
                    self.compare(value, &new[name], &format!("{place}/{name}"), found);
                }
            }
            // New alerts may have begun, such as that about a gateway that is too old.
            (Value::Array(old), Value::Array(new)) if old.first().is_some_and(is_alert) => {
                for alert in old {
                    let is_same = |other: &&Value| ALERT_KEY.iter().all(|field| alert[field] == other[field]);
                    self.compare(alert, new.iter().find(is_same).unwrap_or(&Value::Null), &format!("{place}/*"), found);
                }
            }
            (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
                for (old, new) in old.iter().zip(new) {
                    self.compare(old, new, &format!("{place}/*"), found);
                }
            }
            (Value::String(old), Value::String(new)) if without_age(old) == without_age(new) => {}
            _ if self.is_restored && old == "ok" && new == "stale" => {}
            _ => found.push(format!("{place} was {old}, and is {new}")),
        }
    }
}

fn is_alert(item: &Value) -> bool {
    item.get("acknowledged_by").is_some()
}

/// Gives each step the extremes of its own readings in the old export. Before 0.4.0, the value before it counted too.
fn correct_extremes(series: &mut Value, export: &str) {
    let mut readings = Vec::new();
    for line in export.lines().filter(|line| line.contains(",freezer-1,t,")) {
        let cells: Vec<&str> = line.split(',').collect();
        let at_ms = cells[0].parse::<jiff::Timestamp>().unwrap().as_millisecond();
        readings.push((at_ms, cells[4].parse::<f64>().unwrap()));
    }
    let step_ms = series["step_ms"].as_i64().unwrap();
    for point in series["points"].as_array_mut().unwrap() {
        let start_ms = point[0].as_i64().unwrap();
        let own = readings.iter().filter(|(at_ms, _)| (start_ms..start_ms + step_ms).contains(at_ms));
        let numbers = own.map(|(_, number)| *number);
        point[1] = numbers.clone().reduce(f64::min).unwrap().into();
        point[3] = numbers.reduce(f64::max).unwrap().into();
    }
}

/// Makes the corrections that the changelog lists, where their result is known.
fn correct_format_1(page: &str, old: &mut Value) {
    if page == "descriptions" {
        old["rules"].as_array_mut().unwrap().retain(|rule| rule["when"] != "disk-full");
        old.as_object_mut().unwrap().remove("version");
    }
    if page == "gateways" {
        for gateway in old["items"].as_array_mut().unwrap() {
            if let Some(label) = gateway["labels"].get("name") {
                gateway["name"] = label.clone();
            }
        }
    }
}

/// Cuts a sentence before it says how old a value or a report is.
fn without_age(text: &str) -> &str {
    let end = if text.ends_with(" ago)") { text.rfind(" (") } else { text.find("; its last report is ") };
    &text[..end.unwrap_or(text.len())]
}

fn different_lines(old: &str, new: &str) -> Vec<String> {
    if old == new {
        return Vec::new();
    }
    let first = old.lines().zip(new.lines()).find(|(old, new)| old != new);
    vec![format!("{} lines were {}, and the first difference is {first:?}", new.lines().count(), old.lines().count())]
}
