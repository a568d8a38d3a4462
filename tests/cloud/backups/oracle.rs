//! Judges the sink and the audit against the events that gateways have acknowledged.

use std::collections::BTreeSet;

use serde_json::Value;

use super::require;

/// A set of events, by their payloads.
pub type Events = BTreeSet<usize>;

/// The name under which a gateway accepted an event.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Identity {
    pub gateway: String,
    pub run: String,
    pub seq: u64,
}

/// The sink's committed events, and its audit at that time.
pub struct Snapshot {
    pub stored: Events,
    pub audit: Value,
}

/// The facts that the steps of a run have established.
#[derive(Default)]
pub struct Expectation {
    /// Events of which no step can have destroyed the last deliverable copy.
    pub stored: Events,
    /// Events whose acceptance a running gateway remembers, so that it can report them.
    pub reported: Events,
    /// Events that wait in a saved copy of a gateway's directory.
    pub waiting: Events,
}

/// The number of events with each fate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fates {
    pub stored: usize,
    pub missing: usize,
    /// Events that a gateway reported as damaged, because an older segment was laid over them.
    pub lost: usize,
    pub waiting: usize,
    /// Events whose every copy and report was overwritten.
    pub exempt: usize,
}

/// Checks that a number names one event, and that each stored event is stored once and under that name.
pub fn check_stored(acknowledged: &[Identity], stored: &[(usize, Identity)]) -> Result<(), String> {
    let (mut events, mut identities) = (BTreeSet::new(), BTreeSet::new());
    for (event, identity) in stored {
        require(events.insert(event), || format!("event {event} is stored twice"))?;
        require(identities.insert(identity), || format!("two stored events are {identity:?}"))?;
        let accepted = &acknowledged[*event];
        require(accepted == identity, || format!("event {event} was accepted as {accepted:?}, not {identity:?}"))?;
    }
    Ok(())
}

/// Finds the fate of every acknowledged event. Fails if one has none, or if the audit names a gap that is not there.
pub fn judge(acknowledged: &[Identity], expected: &Expectation, snapshot: &Snapshot) -> Result<Fates, String> {
    let Snapshot { stored, audit } = snapshot;
    let mut fates = Fates { stored: stored.len(), ..Fates::default() };
    for (event, identity) in acknowledged.iter().enumerate().filter(|(event, _)| !stored.contains(event)) {
        let fault = |why: &str| format!("event {event}, {identity:?}, is not stored, {why}: {audit}");
        require(!expected.stored.contains(&event), || fault("but no step has destroyed it"))?;
        let run = listed_run(audit, identity);
        if run.is_some_and(|run| is_named_missing(run, identity.seq)) {
            fates.missing += 1;
            continue;
        }
        let is_of_run = |other: &usize| acknowledged[*other].run == identity.run;
        let is_beyond_audit = match run {
            Some(run) => run["end_known"] == false && run["last"].as_u64() < Some(identity.seq),
            None => !stored.iter().any(is_of_run),
        };
        // The audit lists no ranges of lost events, so only their total is compared.
        if audit["totals"]["reported_lost"] != 0 && (!is_beyond_audit || expected.reported.contains(&event)) {
            fates.lost += 1;
            continue;
        }
        require(!expected.reported.contains(&event), || fault("and not missing, but a running gateway knows of it"))?;
        if expected.waiting.contains(&event) {
            fates.waiting += 1;
            continue;
        }
        require(is_beyond_audit, || fault("and the audit takes its run for complete"))?;
        fates.exempt += 1;
    }
    let totals = &audit["totals"];
    let is_exact =
        totals["missing"] == fates.missing && totals["reported_lost"] == fates.lost && totals["unchecked"] == 0;
    require(is_exact, || format!("the audit differs from {fates:?}: {audit}"))?;
    Ok(fates)
}

/// Returns the audit's entry for the event's run. Only runs with missing events or an unknown end have one.
fn listed_run<'a>(audit: &'a Value, event: &Identity) -> Option<&'a Value> {
    let stream = audit["streams"].as_array()?.iter().find(|stream| stream["gateway"] == *event.gateway)?;
    stream["runs"].as_array()?.iter().find(|run| run["run"] == *event.run)
}

fn is_named_missing(run: &Value, seq: u64) -> bool {
    let ranges: Vec<(u64, u64)> = serde_json::from_value(run["missing_ranges"].clone()).unwrap();
    ranges.into_iter().any(|(first, last)| (first..=last).contains(&seq))
}

#[test]
fn backup_test_checker_fails_when_an_event_is_absent_without_explanation() {
    use serde_json::json;

    let acknowledged = [1, 2].map(|seq| Identity { gateway: "a".into(), run: "r".into(), seq });
    let passes = |expected: &Expectation, missing: u64, runs: Value| {
        let totals = json!({"missing": missing, "reported_lost": 0, "unchecked": 0});
        let audit = json!({"totals": totals, "streams": [{"gateway": "a", "runs": runs}]});
        judge(&acknowledged, expected, &Snapshot { stored: [0].into(), audit }).is_ok()
    };
    let named = || json!([{"run": "r", "last": 2, "end_known": true, "missing_ranges": [[2, 2]]}]);
    let open = || json!([{"run": "r", "last": 1, "end_known": false, "missing_ranges": []}]);
    let nothing = Expectation::default();
    assert!(passes(&nothing, 1, named()) && passes(&nothing, 0, open()));
    assert!(!passes(&nothing, 0, json!([])) && !passes(&nothing, 2, named()));
    assert!(passes(&Expectation { waiting: [1].into(), ..Expectation::default() }, 0, json!([])));
    assert!(!passes(&Expectation { stored: [1].into(), ..Expectation::default() }, 1, named()));
    assert!(!passes(&Expectation { reported: [1].into(), ..Expectation::default() }, 0, open()));
    let line = |event: usize, identity: usize| (event, acknowledged[identity].clone());
    assert!(check_stored(&acknowledged, &[line(0, 0), line(1, 1)]).is_ok());
    assert!(check_stored(&acknowledged, &[line(0, 0), line(0, 0)]).is_err());
    assert!(check_stored(&acknowledged, &[line(0, 1)]).is_err());
}
