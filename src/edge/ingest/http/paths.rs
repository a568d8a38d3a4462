//! Spells each path of the gateway's own API once, for routing, `openapi.json` and the commands.

use warp::{Filter, Rejection};

/// Declares a template such as `/v1/devices/{device}/events` for each path, and the warp filter that matches it.
///
/// A path is written as for [`warp::path!`], with a name in braces after each parameter.
macro_rules! paths {
    (@segment $text:literal) => { $text };
    (@segment String $name:ident) => { concat!("{", stringify!($name), "}") };
    (@type_of $name:ident) => { String };
    ($($template:ident, $filter:ident = $($segment:tt $({ $name:ident })?)/+;)*) => { $(
        pub const $template: &str = concat!($("/", paths!(@segment $segment $($name)?)),+);

        pub(super) fn $filter() -> impl Filter<Extract = ($($(paths!(@type_of $name),)?)+), Error = Rejection> + Copy {
            warp::path!($($segment)/+)
        }
    )* };
}

paths! {
    EVENTS, events = "v1" / "events";
    DEVICE_EVENTS, device_events = "v1" / "devices" / String {device} / "events";
    COMMANDS, commands = "v1" / "devices" / String {device} / "commands";
    COMMAND, command = "v1" / "devices" / String {device} / "commands" / String {id};
    COMMAND_RESULT, command_result = "v1" / "devices" / String {device} / "commands" / String {id} / "result";
    CONFIG, config = "v1" / "devices" / String {device} / "config";
    DEVICES, devices = "v1" / "devices";
    STATUS, status = "v1" / "status";
    HISTORY, history = "v1" / "status" / "history";
    METRICS, metrics = "metrics";
    LIVENESS, liveness = "healthz";
    READINESS, readiness = "readyz";
    OPENAPI, openapi = "openapi.json";
}
