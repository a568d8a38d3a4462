//! Checks the messages about lanes with a reserved name, or whose types can never match.

use super::edge;

#[test]
fn unreachable_lane_type_pattern_is_reported() {
    let lane = |name: &str, types: &str| format!("[[lane]]\nname = \"{name}\"\ntypes = [{types}]\n");
    let rest = "[[lane]]\nname = \"rest\"\n";
    let (_, warnings) = edge(&(lane("a", "\"*.x\"") + &lane("b", "\"y.x\", \"z\"") + rest)).unwrap();
    assert_eq!(
        warnings,
        ["edge.toml:6:9: lane.types: \"y.x\" can never match: the earlier lane \"a\" matches all of its events"]
    );
    let errors =
        edge(&(lane("a", "\"x\"") + &lane("b", "\"y\"") + &lane("c", "\"y\", \"x\"") + rest)).unwrap_err().messages();
    assert_eq!(
        errors,
        ["edge.toml:9:9: lane.types: can never match: the earlier lane \"b\" matches its events, together with \
             other lanes; move this [[lane]] before that one"]
    );
}

#[test]
fn lane_with_mqtt_filters_and_unreachable_types_is_only_warned_of() {
    let first = "[[lane]]\nname = \"a\"\ntypes = [\"*.x\"]\n";
    let second = "[[lane]]\nname = \"b\"\ntypes = [\"y.x\"]\nmqtt = [\"+/alarm\"]\n";
    let (_, warnings) = edge(&format!("{first}{second}[[lane]]\nname = \"rest\"\n")).unwrap();
    assert_eq!(
        warnings,
        ["edge.toml:6:9: lane.types: \"y.x\" can never match: the earlier lane \"a\" matches all of its events"]
    );
}

#[test]
fn lane_that_a_mapping_names_is_only_warned_of() {
    let lanes = "[[lane]]\nname = \"a\"\n[[lane]]\nname = \"b\"\ntypes = [\"x\"]\n";
    let (_, warnings) = edge(&format!("{lanes}[[mapping]]\ntopic = \"t\"\nlane = \"b\"\n")).unwrap();
    assert_eq!(
        warnings,
        ["edge.toml:5:9: lane.types: \"x\" can never match: the earlier lane \"a\" matches all of its events"]
    );
}
