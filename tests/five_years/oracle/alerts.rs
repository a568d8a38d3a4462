//! Checks the alerts that the server lists, and the notifications that it has sent.

use serde_json::Value;
use tidegate_api::alerts::{Alert, AlertsView, State};
use tidegate_common::event::Timestamp;

use super::{CLOCK_WRONG, Verdict, require};
use crate::five_years::truth::{Device, MINUTE_MS, Reading, Truth, name_of};
use crate::five_years::world::World;

const WARM: &str = "warm";
const OFFLINE: &str = "gateway-offline";
const UNHEALTHY: &str = "unhealthy";
/// The freezers send nothing while time is skipped, so their rule rightly warns that it cannot judge them.
const UNJUDGED_LABEL: &str = "tidegate_unjudged";
/// A report from just before a fault may still end an alert within this time.
const IN_FLIGHT_MS_MAX: i64 = 2 * MINUTE_MS;

/// The alerts that fire or are pending.
#[derive(Debug)]
pub struct OpenAlerts(Vec<Alert>);

/// One alert in a message to the webhook.
#[derive(Debug)]
struct Notification {
    /// The number of earlier messages.
    message: usize,
    rule: String,
    gateway: String,
    series: String,
    is_resolved: bool,
    since_ms: i64,
    until_ms: Option<i64>,
}

impl OpenAlerts {
    fn read(world: &World) -> Result<Self, String> {
        let alerts = world.get::<AlertsView>("/v1/alerts")?.items.into_iter().map(|open| open.alert);
        Ok(Self(alerts.filter(|alert| !alert.labels.contains_key(UNJUDGED_LABEL)).collect()))
    }

    pub fn find(&self, rule: &str, machine: usize) -> Option<&Alert> {
        self.0.iter().find(|alert| alert.key.rule == rule && alert.key.gateway == name_of(machine))
    }

    pub fn is_warm(&self, machine: usize) -> bool {
        self.find(WARM, machine).is_some()
    }

    fn problems_of(&self, machine: usize) -> impl Iterator<Item = &Alert> {
        let firing = self.0.iter().filter(|alert| alert.key.rule == UNHEALTHY && alert.state == State::Firing);
        firing.filter(move |alert| alert.key.gateway == name_of(machine))
    }

    fn is_firing(&self, rule: &str, machine: usize) -> bool {
        self.find(rule, machine).is_some_and(|alert| alert.state == State::Firing)
    }
}

pub fn check_full_server(world: &World) -> Verdict {
    let alerts = OpenAlerts::read(world)?;
    let is_raised =
        alerts.0.iter().any(|alert| alert.key.series.starts_with("not-storing") && alert.state == State::Firing);
    require(is_raised, || format!("false ok: the server's disk is full, but it has only {alerts:?}"))
}

pub fn check_open_alerts(world: &World, truth: &Truth, begun_ms: i64) -> Result<OpenAlerts, String> {
    let alerts = OpenAlerts::read(world)?;
    for alert in &alerts.0 {
        let machine = truth.plant.members().find(|machine| name_of(*machine) == alert.key.gateway);
        let may_be_open = machine.is_some_and(|machine| match alert.key.rule.as_str() {
            UNHEALTHY if is_about_clock(alert) && truth.plant.gateways[machine].has_wrong_clock() => true,
            OFFLINE | UNHEALTHY => !truth.plant.delivers(machine),
            // These have checks of their own.
            WARM | "audit-gap" => true,
            _ => false,
        });
        let is_clock_warning = alert.key.series == "clock-jumped" && !truth.plant.clock_warning_left.is_zero();
        require(may_be_open || is_clock_warning, || format!("an alert has no cause: {alert:?}"))?;
    }
    for machine in truth.plant.members() {
        let name = name_of(machine);
        let gateway = &truth.plant.gateways[machine];
        let is_offline = alerts.is_firing(OFFLINE, machine);
        if gateway.is_away() {
            require(is_offline, || format!("false ok: {name} is away, but no alert fires"))?;
            let seems_current = alerts.find(WARM, machine).is_some_and(|alert| alert.stale_since_ms.is_none());
            require(!seems_current, || format!("{name} is away, but its alert does not show its age"))?;
        } else if gateway.is_disk_full {
            let is_raised = is_offline || alerts.problems_of(machine).any(|alert| !is_about_clock(alert));
            require(is_raised, || format!("false ok: the disk of {name} is full, but no alert fires"))?;
        } else if gateway.has_wrong_clock() {
            let is_raised = alerts.problems_of(machine).any(is_about_clock);
            require(is_raised, || format!("false ok: the clock of {name} is wrong, but no alert fires"))?;
        }
        check_freezer(truth, machine, begun_ms, alerts.is_warm(machine))?;
    }
    Ok(alerts)
}

fn is_about_clock(alert: &Alert) -> bool {
    alert.key.series.starts_with(CLOCK_WRONG)
}

/// The alert must agree with the last reading that is due, or with a later one.
fn check_freezer(truth: &Truth, machine: usize, begun_ms: i64, is_firing: bool) -> Verdict {
    let readings: Vec<&Reading> = truth.readings_of(machine, Device::Freezer).collect();
    let last_due = readings.iter().rposition(|reading| truth.is_due(reading, begun_ms)).unwrap_or(0);
    let due_ms = readings.get(last_due).map_or(i64::MIN, |reading| reading.time_ms);
    let refused = truth.refused_of(machine, Device::Freezer).filter(|reading| reading.time_ms >= due_ms);
    let agrees = readings[last_due..].iter().copied().chain(refused).any(|reading| reading.is_warm() == is_firing);
    let name = name_of(machine);
    if is_firing {
        require(agrees, || format!("the freezer of {name} is cold, but its alert fires"))
    } else {
        require(agrees, || format!("false ok: the freezer of {name} is warm, but no alert fires"))
    }
}

/// Checks that the receiver has heard of each episode, and that its last word on each alert agrees with the server.
pub fn check_notifications(world: &World, truth: &Truth, begun_ms: i64, alerts: &OpenAlerts) -> Verdict {
    let notifications = read_notifications(world);
    for machine in 0..truth.plant.gateways.len() {
        let name = name_of(machine);
        let about = |rule: &str| -> Vec<&Notification> {
            notifications.iter().filter(|sent| sent.rule == rule && sent.gateway == name).collect()
        };
        let of_freezer = about(WARM);
        for start in changes(truth, machine).filter(|change| change.is_warm() && truth.is_due(change, begun_ms)) {
            // Episodes that follow each other closely, or that arrive together, share their notifications.
            let last_before = of_freezer.iter().rposition(|sent| sent.message < start.notifications_before);
            let is_notified = of_freezer[last_before.unwrap_or(0)..].iter().any(|sent| {
                let has_begun = sent.since_ms <= start.acknowledged_ms || start.is_at(sent.since_ms);
                has_begun && sent.until_ms.is_none_or(|until_ms| until_ms >= start.time_ms - start.error_ms_max())
            });
            require(is_notified, || format!("false ok: nobody was told of the episode that began with {start:?}"))?;
        }
        if alerts.is_firing(OFFLINE, machine) {
            let last = about(OFFLINE).pop();
            let is_told = last.is_some_and(|sent| sent.until_ms.is_none());
            require(is_told, || format!("false ok: {name} is offline, but the last notification is {last:?}"))?;
        }
        let last = of_freezer.last();
        let is_told = last.is_some_and(|sent| sent.until_ms.is_none()) == alerts.is_warm(machine);
        require(is_told, || format!("the last notification about the freezer of {name} is outdated: {last:?}"))?;
    }
    Ok(())
}

/// Asserts that no episode was invented, and that no alert was resolved while its condition held.
pub fn assert_notifications_are_true(world: &World, truth: &Truth) {
    for sent in read_notifications(world) {
        let Some(machine) = (0..truth.plant.gateways.len()).find(|machine| name_of(*machine) == sent.gateway) else {
            continue;
        };
        let change_at = |time_ms: i64, is_warm: bool| {
            let uncertain = possible_changes(truth, machine).filter(|reading| reading.is_warm() == is_warm);
            changes(truth, machine).chain(uncertain).find(|change| {
                change.is_at(time_ms) || (change.time_ms - 1000..change.acknowledged_ms + 1000).contains(&time_ms)
            })
        };
        if sent.rule == WARM {
            assert!(change_at(sent.since_ms, true).is_some(), "no freezer became warm at the start of {sent:?}");
        }
        let Some(until_ms) = sent.until_ms.filter(|_| sent.is_resolved) else { continue };
        let has_ended = match sent.rule.as_str() {
            WARM => change_at(until_ms, false).is_some(),
            OFFLINE => truth.absences.lasted_ms(machine, until_ms) < Some(IN_FLIGHT_MS_MAX),
            UNHEALTHY if sent.series.starts_with("disk-full") => {
                truth.full_disks.lasted_ms(machine, until_ms) < Some(IN_FLIGHT_MS_MAX)
            }
            _ => true,
        };
        assert!(has_ended, "false ok: an alert was resolved while its condition held: {sent:?}");
    }
}

/// Returns the readings with which a freezer has become warm or cold.
fn changes(truth: &Truth, machine: usize) -> impl Iterator<Item = &Reading> {
    let mut is_warm = false;
    truth
        .readings_of(machine, Device::Freezer)
        .filter(move |reading| std::mem::replace(&mut is_warm, reading.is_warm()) != reading.is_warm())
}

/// Returns the refused readings of a freezer, and the next acknowledged one after each. Any of them can start or end an
/// episode, because a gateway cannot save what it has concluded while its disk is full.
fn possible_changes(truth: &Truth, machine: usize) -> impl Iterator<Item = &Reading> {
    truth.refused_of(machine, Device::Freezer).flat_map(move |refused| {
        let next = truth.readings_of(machine, Device::Freezer).find(|reading| reading.time_ms > refused.time_ms);
        std::iter::once(refused).chain(next)
    })
}

fn read_notifications(world: &World) -> Vec<Notification> {
    let mut notifications = Vec::new();
    for (message, body) in world.receiver.bodies().iter().enumerate() {
        let body: Value = serde_json::from_str(body).unwrap();
        for alert in body["alerts"].as_array().unwrap().iter().filter(|alert| alert["labels"][UNJUDGED_LABEL].is_null())
        {
            let label = |name: &str| alert["labels"][name].as_str().unwrap_or_default().to_owned();
            let time_ms = |name: &str| Timestamp::parse(alert[name].as_str().unwrap()).unwrap().unix_ms();
            notifications.push(Notification {
                message,
                rule: label("alertname"),
                gateway: label("gateway"),
                series: label("series"),
                is_resolved: alert["status"] == "resolved",
                since_ms: time_ms("startsAt"),
                until_ms: (alert["status"] != "firing").then(|| time_ms("endsAt")),
            });
        }
    }
    notifications
}
