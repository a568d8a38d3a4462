//! Describes each site as far as its gateway's reports tell. Alerts, devices and the state are added later. `[pure]`

use super::gateway_filter::has_failed;
use super::problems::problems;
use crate::state::membership::{Gateway, Standing};
use crate::state::rollout::GatewayName;
use crate::state::{ControlState, timestamp};
use tidegate_api::sites::{Site, SiteProblem};

pub(super) fn all(state: &ControlState, now_ms: u64, present_ms: u64) -> Vec<Site> {
    let mut sites = Vec::new();
    for (id, member) in state.members.after(None) {
        if member.needs_approval() || !matches!(member.standing, Standing::Free | Standing::Retired) {
            sites.push(site(state, id, member, now_ms, present_ms));
        }
    }
    sites
}

fn site(state: &ControlState, id: &GatewayName, member: &Gateway, now_ms: u64, present_ms: u64) -> Site {
    let reported = state.fleet.get(id);
    let online = reported.filter(|known| member.standing == Standing::Joined && known.is_online(now_ms, present_ms));
    let is_duplicate = member.clones() > 0 || reported.is_some_and(|known| known.has_duplicate_identity(now_ms));
    let mut listed = Vec::new();
    for problem in problems(state, id, now_ms, present_ms) {
        listed.push(SiteProblem { id: Some(problem.id()), summary: problem.summary });
    }
    for (applies, summary) in [
        (member.needs_approval(), "A machine waits for approval"),
        (is_duplicate, "Several machines use its identity"),
        (state.keys.conflict(id).is_some(), "Another key has signed reports in its name"),
        (state.ahead().is_ahead(id, now_ms), "It has changes that this server does not know"),
        (reported.is_some_and(has_failed), "It has reverted or refused an update"),
    ] {
        if applies {
            listed.push(SiteProblem { id: None, summary: summary.to_owned() });
        }
    }
    let has_fleet_rules = state.alert_rules().runs_any_rule(id);
    let alerts = reported.and_then(|known| known.alerts.as_ref());
    Site {
        gateway: id.to_string(),
        name: state.members.name_of(id).to_owned(),
        standing: member.standing,
        is_online: online.is_some(),
        last_seen_ms: reported.map(|known| timestamp(known.last_seen_ms).unix_ms()),
        has_health: online.is_some_and(|known| known.has_current_health(now_ms, present_ms)),
        has_rules: has_fleet_rules || alerts.is_some_and(|alerts| alerts.status.local_checksum.is_some()),
        problems: listed,
        ..Site::default()
    }
}
