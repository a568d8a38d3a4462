//! `tidegate audit`: checks that every event that gateways acknowledged was delivered or reported lost.

use clap::Args;
use serde_json::Value;

use super::cloud_client::{CloudArgs, EXIT_FAILED, encode, table};
use super::{CliError, print};

pub const AFTER: &str = "\
  tidegate audit
  tidegate audit press-7 --lane telemetry
  tidegate audit --sink postgres && echo complete

For each stream, acknowledged = delivered + lost + missing. LOST counts the events that a gateway discarded and
reported, by reason: full (lane.on_full = \"drop-oldest\"), thinned (\"thin\"), damaged (disk corruption), dead-letter
(rejected by Pulsar). MISSING counts the events that neither arrived nor were reported lost. An event that is still in
flight counts as missing if later events have already arrived.

Exit codes: 0 nothing is missing; 1 events are missing; 64 unknown lane or sink; 75 the cloud is unreachable.";

/// Maximum number of gaps in a gateway's sequence numbers that `tidegate audit` prints per event stream.
const GAPS_MAX: usize = 4;

#[derive(Args, Clone, Debug)]
pub struct AuditArgs {
    /// Audit only this gateway
    node: Option<String>,
    /// Audit only this lane
    #[arg(long)]
    lane: Option<String>,
    /// Sink to audit [default: the first one in the cloud's configuration]
    #[arg(long)]
    sink: Option<String>,
    /// Print the cloud's response as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

/// Prints the audit. Fails if any events are missing.
pub fn run(args: &AuditArgs) -> Result<(), CliError> {
    let filters = [("node", &args.node), ("lane", &args.lane), ("sink", &args.sink)];
    let query: String =
        filters.into_iter().filter_map(|(key, value)| Some(format!("&{key}={}", encode(value.as_ref()?)))).collect();
    // With a limit, the cloud returns the streams with the most missing events first.
    let audit = args.at.client()?.get(&format!("/v1/audit?limit=1000{query}"))?;
    print(&if args.json { format!("{audit}\n") } else { render(&audit) });
    match audit["totals"]["missing"].as_u64() {
        Some(0) => Ok(()),
        Some(missing) => {
            let message = format!("{missing} events did not arrive, and no gateway has reported them lost");
            Err(CliError { code: EXIT_FAILED, message })
        }
        None => {
            Err(CliError::internal("unexpected response: the server is not a Tidegate cloud, or runs another version"))
        }
    }
}

fn render(audit: &Value) -> String {
    let streams = audit["streams"].as_array().map(Vec::as_slice).unwrap_or_default();
    if streams.is_empty() {
        return "no matching events have arrived; if you named a gateway, check its name with `tidegate nodes`\n"
            .to_owned();
    }
    let row = |stream: &Value| {
        let word = |key: &str| stream[key].as_str().unwrap_or("-").to_owned();
        let number = |key: &str| stream[key].to_string();
        let lost =
            stream["lost"].as_object().into_iter().flatten().map(|(reason, events)| format!("{events} {reason}"));
        let lost = lost.collect::<Vec<_>>().join(", ");
        let lost = if lost.is_empty() { "0".to_owned() } else { lost };
        let gaps = stream["missing_ranges"].as_array().map(Vec::as_slice).unwrap_or_default();
        let gap = |gap: &Value| if gap[0] == gap[1] { gap[0].to_string() } else { format!("{}-{}", gap[0], gap[1]) };
        let mut ranges = gaps.iter().take(GAPS_MAX).map(gap).collect::<Vec<_>>().join(",");
        ranges += if gaps.len() > GAPS_MAX { ",…" } else { "" };
        let (node, lane, incarnation) = (word("node"), word("lane"), word("incarnation"));
        vec![node, lane, incarnation, number("acknowledged"), number("delivered"), lost, number("missing"), ranges]
    };
    let head = ["NODE", "LANE", "OUTBOX", "ACKNOWLEDGED", "DELIVERED", "LOST", "MISSING", "MISSING RANGES"];
    let mut out = table(&head, &streams.iter().map(row).collect::<Vec<_>>());
    if let Some(more) = audit["streams_left_out"].as_u64().filter(|more| *more > 0) {
        out += &format!("{more} more streams are not shown; none of them has more missing events than those above\n");
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_stream_is_one_line_with_what_it_lost_and_misses() {
        let stream = json!({
            "node": "press-7", "lane": "telemetry", "incarnation": "00ff", "acknowledged": 20, "delivered": 12,
            "lost": { "full": 5, "thinned": 2 }, "missing": 6, "missing_ranges": [[1, 1], [3, 4], [6, 6], [8, 8], [10, 10]],
        });
        let out = render(&json!({ "streams": [stream], "streams_left_out": 0 }));
        let line: Vec<&str> = out.lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(
            line,
            ["press-7", "telemetry", "00ff", "20", "12", "5", "full,", "2", "thinned", "6", "1,3-4,6,8,…"]
        );
        assert_eq!(
            render(&json!({ "streams": [] })),
            "no matching events have arrived; if you named a gateway, check its name with `tidegate nodes`\n"
        );
    }
}
