//! Exports renamed metrics under their names of version 0.1 as well, until version 0.3.

use std::sync::Once;

/// Renamed metrics as (new, old), without the prefix `tidegate_`.
const METRICS: &[(&str, &str)] = &[
    ("bridge_dropped", "bridge_given_up"),
    ("bridge_remote_dropped", "bridge_left_out"),
    ("cloud_leader", "cloud_lead"),
    ("commands_used_bytes", "commands_held_bytes"),
    ("inference_latency_seconds", "inference_held_seconds"),
    ("journal_compactions", "journal_tidyings"),
    ("model_fetch_remaining_bytes", "model_lacking_bytes"),
    ("mqtt_session_state_bytes", "mqtt_held_bytes"),
    ("mqtt_queue_budget_used_bytes", "mqtt_pot_bytes"),
    ("outbox_discarded_events", "outbox_given_up_events"),
    ("state_used_bytes", "state_held_bytes"),
    ("uplink_paused", "uplink_held"),
    ("uplink_duplicate_identity", "uplink_twin"),
];

/// Returns OpenMetrics `text` with a copy of each renamed metric family under its old name.
pub fn with_old_metrics(text: &str) -> String {
    log_deprecation();
    let mut out = text.trim_end_matches("# EOF\n").to_owned();
    let mut renamed = None;
    for line in text.lines().filter(|line| *line != "# EOF") {
        if let Some(help) = line.strip_prefix("# HELP tidegate_") {
            renamed = METRICS.iter().find(|(new, _)| help.split(' ').next() == Some(new));
            out.extend(renamed.map(|(new, old)| format!("# HELP tidegate_{old} Deprecated name of tidegate_{new}.\n")));
        } else if let Some((new, old)) = renamed {
            out += &(line.replacen(new, old, 1) + "\n");
        }
    }
    out + "# EOF\n"
}

/// Logs once per process that responses still include deprecated names. The server cannot detect whether any client
/// uses them.
fn log_deprecation() {
    static LOGGED: Once = Once::new();
    LOGGED.call_once(|| {
        tracing::info!(
            "some metrics and JSON fields were renamed in version 0.2; their old names are deprecated and will be \
             removed in 0.3 (see CHANGELOG.md)"
        );
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renamed_metric_is_exported_under_both_names() {
        let renamed = "# HELP tidegate_bridge_dropped Dropped.\n# TYPE tidegate_bridge_dropped counter\n\
                       tidegate_bridge_dropped_total{bridge=\"bridge_dropped # HELP \"} 3\n";
        let old = "# HELP tidegate_bridge_given_up Deprecated name of tidegate_bridge_dropped.\n\
                   # TYPE tidegate_bridge_given_up counter\n\
                   tidegate_bridge_given_up_total{bridge=\"bridge_dropped # HELP \"} 3\n";
        let other = "# HELP tidegate_bridge_dropped_bytes Size.\n# TYPE tidegate_bridge_dropped_bytes gauge\n\
                     tidegate_bridge_dropped_bytes 1\n";
        assert_eq!(with_old_metrics(&format!("{renamed}{other}# EOF\n")), format!("{renamed}{other}{old}# EOF\n"));
    }
}
