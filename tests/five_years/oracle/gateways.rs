//! Checks the state of each gateway: in the API, in `tidegate gateways list`, and on the machine itself.

use serde::Deserialize;
use serde_json::Value;
use tidegate_api::gateways::GatewayView;
use tidegate_fleet::problem::ProblemCode;

use super::{Verdict, require};
use crate::five_years::truth::{GatewayState, MINUTE_MS, ServerState, Truth, max_batch_of, name_of, version_of};
use crate::five_years::world::World;

/// A gateway counts as online for two heartbeat intervals of five minutes. Its last report may have been in flight.
const ONLINE_MS_MAX: i64 = 11 * MINUTE_MS;

#[derive(Deserialize)]
struct GatewayPage {
    items: Vec<GatewayView>,
}

/// Returns the view of each member, with its machine.
pub fn read_views(world: &World, truth: &Truth) -> Result<Vec<(usize, GatewayView)>, String> {
    let now_ms = world.now_ms();
    let mut views = world.get::<GatewayPage>("/v1/gateways")?.items;
    let mut members = Vec::new();
    for machine in truth.plant.members() {
        let name = name_of(machine);
        let index = views.iter().position(|view| view.gateway == name).ok_or(format!("{name} is not listed"))?;
        let view = views.remove(index);
        let away_ms = truth.absences.lasted_ms(machine, now_ms).unwrap_or(0);
        assert!(
            !view.present || away_ms <= ONLINE_MS_MAX,
            "false ok: {name} is shown as online, but has been away for {} minutes",
            away_ms / MINUTE_MS
        );
        members.push((machine, view));
    }
    require(views.is_empty(), || format!("a gateway is listed that is no member: {views:?}"))?;
    Ok(members)
}

pub fn check_views(world: &World, truth: &Truth) -> Verdict {
    let plant = &truth.plant;
    for (machine, view) in read_views(world, truth)? {
        let name = &view.gateway;
        let gateway = &plant.gateways[machine];
        if gateway.is_away() {
            require(!view.present, || format!("false ok: {name} is shown as online, but is away"))?;
        } else if gateway.is_disk_full {
            let is_flagged = !view.present || has_problem(&view, &ProblemCode::DiskFull);
            require(is_flagged, || format!("false ok: the disk of {name} is full, but it has {:?}", view.problems))?;
        } else {
            require(view.present, || format!("{name} is stranded: {view:?}"))?;
            let is_right = are_problems_of(gateway, view.problems.iter().map(|problem| problem.code.clone()));
            require(is_right, || format!("{name} is {gateway:?}, but has {:?}", view.problems))?;
            let version = plant.good_release.map_or_else(|| env!("CARGO_PKG_VERSION").to_owned(), version_of);
            let is_current = view.software.as_ref() == Some(&version) && view.trial.is_none();
            require(is_current && view.rollout.is_none(), || format!("{name} should just run {version}: {view:?}"))?;
        }
    }
    check_rollout(world, truth)
}

pub fn check_rollout(world: &World, truth: &Truth) -> Verdict {
    let Some(rollout) = &truth.last_rollout else { return Ok(()) };
    let view: Value = world.get(&format!("/v1/rollouts/{}", rollout.id))?;
    let is_completed = view["stage"] == "completed";
    let is_aborted = view["stage"]["aborted"].is_object();
    assert!(rollout.is_good || !is_completed, "false ok: a bad change is shown as completed: {view}");
    assert!(!rollout.is_good || !is_aborted, "a good change was aborted: {view}");
    require(is_completed || is_aborted, || format!("the rollout does not end: {view}"))
}

/// Checks that the server knows of at least `count` gateways on which the last rollout has succeeded.
pub fn has_successes(world: &World, truth: &Truth, count: usize) -> Verdict {
    let Some(rollout) = &truth.last_rollout else { return Ok(()) };
    let view: Value = world.get(&format!("/v1/rollouts/{}", rollout.id))?;
    require(view["succeeded"].as_u64() >= Some(count as u64), || format!("{count} gateways should succeed: {view}"))
}

/// Checks that the list says "ok" about exactly those gateways that are.
pub fn check_list(world: &World, truth: &Truth) -> Verdict {
    let list = world.try_command("gateways list")?;
    for machine in truth.plant.members() {
        let is_shown_as_ok = row_of(&list, machine)?.ends_with("  ok");
        let name = name_of(machine);
        if truth.plant.delivers(machine) && !truth.plant.gateways[machine].has_wrong_clock() {
            require(is_shown_as_ok, || format!("{name} is healthy, but is not ok in\n{list}"))?;
        } else {
            require(!is_shown_as_ok, || {
                format!("false ok: {name} is {:?}, but\n{list}", truth.plant.gateways[machine])
            })?;
        }
    }
    Ok(())
}

/// Checks what each machine really runs, and what its own status page says.
pub fn check_machines(world: &World, truth: &Truth) -> Verdict {
    let plant = &truth.plant;
    for index in plant.members().filter(|index| plant.gateways[*index].is_on) {
        let name = name_of(index);
        let machine = &world.machines[index];
        let status = machine.status().ok_or(format!("{name} has no status page"))?;
        let gateway = &plant.gateways[index];
        let mut codes = status["problems"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|problem| ProblemCode::from(problem["code"].as_str().unwrap()));
        if plant.delivers(index) {
            require(are_problems_of(gateway, codes), || {
                format!("{name} is {gateway:?}, but its page has {}", status["problems"])
            })?;
            let max_batch = &status["limits"]["batch_events_max"];
            let is_pushed = *max_batch == max_batch_of(plant.documents);
            require(is_pushed, || format!("false ok: {name} runs a wrong document, with max_batch = {max_batch}"))?;
            let release = machine.running_release();
            let is_upgraded = release == plant.good_release.map(version_of);
            require(is_upgraded, || format!("false ok: {name} really runs the release {release:?}"))?;
            let model = machine.model_version();
            require(model == plant.models, || format!("false ok: {name} really has version {model} of the model"))?;
        } else if gateway.is_disk_full || !gateway.has_link || plant.server == ServerState::Off {
            let has_problems = codes.any(|code| code != ProblemCode::ClockWrong);
            require(has_problems, || format!("false ok: {name} is {gateway:?}, but its page has no problem"))?;
        }
    }
    Ok(())
}

pub fn shows_wrong_clock(world: &World, machine: usize) -> Verdict {
    let view: GatewayView = world.get(&format!("/v1/gateways/{}", name_of(machine)))?;
    require(has_problem(&view, &ProblemCode::ClockWrong), || {
        format!("false ok: the wrong clock is not shown: {view:?}")
    })
}

pub fn shows_trust_bundle(world: &World, machine: usize) -> Verdict {
    let view: GatewayView = world.get(&format!("/v1/gateways/{}", name_of(machine)))?;
    require(!view.lacks_trust_bundle, || format!("the new trust bundle is not reported: {view:?}"))
}

pub fn shows_clone(world: &World, original: usize) -> Verdict {
    let list = world.try_command("gateways list")?;
    let is_shown = row_of(&list, original)?.contains("2 machines use this ID");
    require(is_shown, || format!("false ok: {} has a clone, but\n{list}", name_of(original)))
}

/// Returns whether `codes` are exactly the problems of `gateway`, which delivers.
fn are_problems_of(gateway: &GatewayState, codes: impl Iterator<Item = ProblemCode>) -> bool {
    codes.eq(gateway.has_wrong_clock().then_some(ProblemCode::ClockWrong))
}

fn has_problem(view: &GatewayView, code: &ProblemCode) -> bool {
    view.problems.iter().any(|problem| problem.code == *code)
}

fn row_of(list: &str, machine: usize) -> Result<&str, String> {
    let start = format!("{} ", name_of(machine));
    list.lines().find(|line| line.starts_with(&start)).ok_or_else(|| format!("{start}is not in\n{list}"))
}
