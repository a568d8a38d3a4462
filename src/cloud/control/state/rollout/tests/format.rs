//! Tests the stored form of the log's events.

use crate::state::ControlState;
use crate::state::rollout::{Event, EventKind, Revision, TargetDigest};
use tidegate_common::formats::{Sample, Unknown};

/// Everything in an event's `by` and `what`, where no reader may skip a field.
const STRICT: &str = "controller operator begun moved created enrolled started advanced approved passed paused resumed \
    soaking aborted retired completed reported absent departed assigned labeled model-assigned Audience Gates \
    GatewayVerdict ModelAssignment RolloutPlan Stack VerdictModel Wave";

#[test]
fn events_of_data_format_1_are_converted() {
    let convert = |event: &serde_json::Value| -> Event {
        let json =
            tidegate_cloud_migrations::apply(event.to_string().as_bytes(), tidegate_cloud_migrations::rollouts::event);
        serde_json::from_slice(&json.unwrap()).unwrap()
    };
    let events: Vec<Event> = Sample::named("format-1/rollout-log.json").values().iter().map(convert).collect();
    let revision = |event: &Event| match &event.what {
        EventKind::Created { revision, .. } => Some(revision.clone()),
        _ => None,
    };
    let revisions: Vec<Revision> = events.iter().filter_map(revision).collect();
    let of_group = Revision::Layer(serde_json::from_str(r#""group:north""#).unwrap(), Some(TargetDigest([2; 32])));
    assert_eq!(revisions[..3], [Some(TargetDigest([1; 32])).into(), Revision::default(), of_group]);
    let has_code =
        |event: &Event| matches!(&event.what, EventKind::Reported { reports } if reports[0].code == "unhealthy");
    assert!(events.iter().any(has_code));
}

#[test]
fn rollout_log_matches_its_sample() {
    let strict: Vec<String> = STRICT.split(' ').map(|name| format!("{name} refuses unknown fields")).collect();
    let strict: Vec<&str> = strict.iter().map(String::as_str).collect();
    Sample::named("rollout-log.json").except(&strict).check_json::<Event>(Unknown::FieldsIgnored);
    assert!(TargetDigest::try_from("xx".repeat(32)).is_err());
}

#[test]
fn unknown_field_stops_a_process_only_inside_an_event() {
    let mut state = ControlState::default();
    state.apply_event(Some(br#"{"at_ms":1,"by":{"operator":{"name":"a"}},"what":{"begun":{"id":"x"}},"later":1}"#));
    assert_eq!((state.unknown_event, state.rollouts.log()), (None, Some("x")));
    state.apply_event(Some(br#"{"at_ms":1,"by":{"operator":{"name":"a"}},"what":{"moved":{"term":1,"later":1}}}"#));
    assert_eq!(state.unknown_event, Some(2));
}
