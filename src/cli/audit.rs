//! `tidegate audit`: checks that every event that gateways acknowledged was delivered or reported lost.

use clap::{ArgGroup, Args};
use serde_json::{Value, json};

use crate::shared::cloud_client::{CloudArgs, encode};
use crate::shared::error::{CliError, EXIT_FAILED};
use crate::shared::table::table;
use crate::shared::terminal::print;

pub const AFTER: &str = "\
  tidegate audit
  tidegate audit press-7 --lane telemetry
  tidegate audit --sink postgres && echo complete
  tidegate audit press-7 --accept --reason 'card restored from a backup'
  tidegate audit 'test-*' --close --reason 'test gateways were removed'

A stream is one lane of one gateway. Each of its acknowledged events is in one of these columns:
  DELIVERED  stored in the sink
  LOST       discarded and reported by the gateway: full or thinned (lane.on_full),
             damaged (disk corruption), dead-letter (rejected by Pulsar)
  WAITING    still on the gateway's disk, by its latest report
  ACCEPTED   no longer expected, because an operator used --accept
  MISSING    none of these; for a moment, also an event in flight to the sink

Every start of a gateway begins a run. After a crash, or the restore of a copy of a running gateway, the end of the run
before is unknown: it may have had more events. --json lists those runs. The audit cannot know of events whose every
copy and report was overwritten.

Exit codes: 0 complete; 1 events are missing or were not checked; 2 events still wait on gateways; 64 unknown gateway,
lane or sink; 75 the cloud is unreachable.";

const EXIT_WAITING: u8 = 2;

/// Maximum number of gaps in a gateway's sequence numbers that `tidegate audit` prints per run.
const GAPS_MAX: usize = 4;

#[derive(Args, Clone, Debug)]
#[command(group(ArgGroup::new("action").args(["accept", "close"]).requires_all(["gateway", "reason"])))]
pub struct AuditArgs {
    /// Audit only this gateway, or with NAME* those whose names start with NAME
    gateway: Option<String>,
    /// Audit only this lane
    #[arg(long)]
    lane: Option<String>,
    /// Sink to audit [default: the first one in the cloud's configuration]
    #[arg(long)]
    sink: Option<String>,
    /// Stop expecting the events that are missing now, and reset the count of unchecked ones
    #[arg(long)]
    accept: bool,
    /// Stop expecting any events of the streams and remove them from the audit, until they get a new event
    #[arg(long)]
    close: bool,
    /// Why the gap is accepted or the stream is closed, for the operator log
    #[arg(long, requires = "action")]
    reason: Option<String>,
    /// Print the cloud's response as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

/// Prints the audit. Fails unless every acknowledged event is accounted for.
pub fn run(args: &AuditArgs) -> Result<(), CliError> {
    if args.accept || args.close {
        return request_action(args);
    }
    let filters = [("gateway", &args.gateway), ("lane", &args.lane), ("sink", &args.sink)];
    let query: String =
        filters.into_iter().filter_map(|(key, value)| Some(format!("&{key}={}", encode(value.as_ref()?)))).collect();
    // With a limit, the cloud returns the streams with the most missing events first.
    let audit = args.at.client()?.get(&format!("/v1/audit?limit=1000{query}"))?;
    print(&if args.json { format!("{audit}\n") } else { render(&audit) + &render_forged(&audit) });
    let is_unknown = audit["totals"]["streams"] == 0 && audit["totals"]["closed_streams"] == 0;
    match args.gateway.as_ref().filter(|_| is_unknown) {
        Some(gateway) => Err(CliError::usage(format!("the audit knows no events of {gateway}"))),
        None => verdict(&audit["totals"]),
    }
}

fn request_action(args: &AuditArgs) -> Result<(), CliError> {
    let mut body = json!({"gateway": args.gateway, "lane": args.lane, "sink": args.sink, "reason": args.reason});
    body.as_object_mut().into_iter().for_each(|fields| fields.retain(|_, value| !value.is_null()));
    let (action, done) = if args.close { ("close", "closed") } else { ("accept", "accepted the gaps of") };
    let result = args.at.client()?.post_once(&format!("/v1/audit/{action}"), &body.to_string())?;
    let text =
        format!("{done} {} stream(s), with {} missing or unchecked events\n", result["streams"], result["events"]);
    print(&if args.json { format!("{result}\n") } else { text });
    Ok(())
}

fn verdict(totals: &Value) -> Result<(), CliError> {
    const ACCEPT: &str = "`tidegate audit GATEWAY --accept --reason TEXT`";
    let [Some(missing), Some(unchecked), Some(waiting)] =
        ["missing", "unchecked", "waiting"].map(|key| totals[key].as_u64())
    else {
        return Err(CliError::internal(
            "unexpected response: the server is not a Tidegate cloud, or runs another version",
        ));
    };
    let (code, message) = if missing > 0 {
        let what = format!("{missing} events did not arrive, and no gateway has reported them lost");
        (EXIT_FAILED, format!("{what}; if they are gone for good, run {ACCEPT}"))
    } else if unchecked > 0 {
        let what = format!(
            "at least {unchecked} events were not checked, because the audit has too many streams, runs or gaps"
        );
        (EXIT_FAILED, format!("{what}; remove unused streams with --close, then run {ACCEPT}"))
    } else if waiting > 0 {
        (
            EXIT_WAITING,
            format!("{waiting} events still wait on gateways; `tidegate gateways list` shows whether they are online"),
        )
    } else {
        return Ok(());
    };
    Err(CliError { code, message })
}

fn render(audit: &Value) -> String {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let streams = list(&audit["streams"]);
    let count = |value: &Value| value.as_u64().filter(|count| *count > 0);
    let closed =
        count(&audit["totals"]["closed_streams"]).map(|closed| format!("{closed} closed stream(s) not shown\n"));
    if streams.is_empty() {
        let hint =
            "no matching events have arrived; if you named a gateway, check its name with `tidegate gateways list`\n";
        return closed.unwrap_or_else(|| hint.to_owned());
    }
    let gaps = |run: &Value| {
        let gaps = list(&run["missing_ranges"]);
        let gap = |gap: &Value| if gap[0] == gap[1] { gap[0].to_string() } else { format!("{}-{}", gap[0], gap[1]) };
        let ranges = gaps.iter().take(GAPS_MAX).map(gap).collect::<Vec<_>>().join(",");
        let more = if gaps.len() > GAPS_MAX { ",…" } else { "" };
        (!gaps.is_empty()).then(|| format!("missing {ranges}{more} of run {}", run["run"].as_str().unwrap_or("-")))
    };
    let row = |stream: &Value| {
        let word = |key: &str| stream[key].as_str().unwrap_or("-").to_owned();
        let lost =
            stream["lost"].as_object().into_iter().flatten().map(|(reason, events)| format!("{events} {reason}"));
        let lost = Some(lost.collect::<Vec<_>>().join(", ")).filter(|lost| !lost.is_empty());
        let mut notes: Vec<String> = list(&stream["runs"]).iter().filter_map(gaps).collect();
        notes.extend(count(&stream["unchecked"]).map(|events| format!("{events} unchecked")));
        // One run without an end is normal: the current one.
        notes.extend(
            count(&stream["unknown_ends"])
                .filter(|runs| *runs > 1)
                .map(|runs| format!("end of {} earlier run(s) unknown", runs - 1)),
        );
        let [acknowledged, delivered, waiting, accepted, missing] =
            ["acknowledged", "delivered", "waiting", "accepted", "missing"].map(|key| stream[key].to_string());
        let lost = lost.unwrap_or_else(|| "0".to_owned());
        vec![word("gateway"), word("lane"), acknowledged, delivered, lost, waiting, accepted, missing, notes.join("; ")]
    };
    let head = ["GATEWAY", "LANE", "ACKNOWLEDGED", "DELIVERED", "LOST", "WAITING", "ACCEPTED", "MISSING", "NOTES"];
    let mut out = table(&head, &streams.iter().map(row).collect::<Vec<_>>());
    if let Some(more) = count(&audit["streams_left_out"]) {
        out += &format!("{more} more streams are not shown; none of them has more missing events than those above\n");
    }
    out + &closed.unwrap_or_default()
}

fn render_forged(audit: &Value) -> String {
    let line = |forged: &Value| {
        let [gateway, lane, reason, advice] =
            ["gateway", "lane", "reason", "advice"].map(|key| forged[key].as_str().unwrap_or("-"));
        let name = if gateway.is_empty() { String::new() } else { format!(" in the name of {gateway}") };
        format!("warning: {} event(s) of lane {lane}{name} were dead-lettered ({reason}): {advice}\n", forged["events"])
    };
    audit["forged"].as_array().into_iter().flatten().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_table_shows_losses_gaps_and_unchecked_events() {
        let ranges = json!([[1, 1], [3, 4], [6, 6], [8, 8], [10, 10]]);
        let stream = json!({
            "gateway": "press-7", "lane": "telemetry", "acknowledged": 100, "delivered": 80, "waiting": 4, "accepted": 3,
            "lost": { "full": 5, "thinned": 2 }, "missing": 6, "unchecked": 9, "unknown_ends": 2,
            "runs": [{"run": "00ff", "missing_ranges": ranges}, {"run": "0100", "missing_ranges": []}],
        });
        let text = render(&json!({"streams": [stream], "streams_left_out": 3}));
        let row: Vec<&str> = text.lines().nth(1).unwrap().split_whitespace().collect();
        let notes = "missing 1,3-4,6,8,… of run 00ff; 9 unchecked; end of 1 earlier run(s) unknown";
        assert_eq!(row.join(" "), format!("press-7 telemetry 100 80 5 full, 2 thinned 4 3 6 {notes}"));
        assert!(text.contains("3 more streams"), "{text}");
        assert_eq!(
            render(&json!({"streams": []})),
            "no matching events have arrived; if you named a gateway, check its name with `tidegate gateways list`\n"
        );
    }

    #[test]
    fn audit_passes_only_if_everything_is_checked_and_stored() {
        let code = |missing, unchecked, waiting| {
            verdict(&json!({"missing": missing, "unchecked": unchecked, "waiting": waiting})).err().map(|e| e.code)
        };
        assert_eq!([code(0, 0, 0), code(1, 0, 5), code(0, 1, 5), code(0, 0, 5)], [None, Some(1), Some(1), Some(2)]);
    }
}
