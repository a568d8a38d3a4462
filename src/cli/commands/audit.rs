//! `tidegate audit`: checks that every event that gateways acknowledged was delivered or reported lost.

use std::time::{Duration, Instant};

use clap::{ArgGroup, Args};

use crate::client::cloud::{CloudArgs, CloudClient};
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use crate::terminal::table::table;
use crate::terminal::text::{ago, json_line, pluralize};
use tidegate_api::audit::{
    ActionRequest, ActionResult, AuditResponse, Counters, ForgedEvents, OfflineGateway, OfflineGateways, RunSummary,
    StreamView, Totals, UnheardGateway,
};
use tidegate_api::call::Call;
use tidegate_api::damage::REPAIR;
use tidegate_api::routes::Operation;
use tidegate_fleet::refused::REFUSED_LANE;

pub const AFTER: &str = "\
  tidegate audit
  tidegate audit press-7 --lane telemetry
  tidegate audit --sink postgres && echo complete
  tidegate audit press-7 --accept --reason 'card restored from a backup'
  tidegate audit 'test-*' --close --reason 'test gateways were removed'

A stream is one lane of one gateway. Each of its acknowledged events is in one of these columns:
  DELIVERED  stored in the sink
  LOST       discarded and reported by the gateway: full or thinned (lane.on_full),
             damaged (disk corruption), dead-letter (rejected by the broker)
  WAITING    still on the gateway's disk, by its latest report
  ACCEPTED   no longer expected, because an operator used --accept
  MISSING    none of these; for a moment, also an event in flight to the sink
  KEPT       a raw event, which stays on the gateway because of a [[summary]] table
  EXPIRED    a raw event that has yielded its space there before anybody fetched it

The lane _refused has the MQTT messages that a gateway has acknowledged and refused. WAITING ones are held until they are
allowed. LOST ones are evicted (by newer ones), too-large, invalid, bridged (rejected by a bridge) or damaged.

AS OF is the age of that report. The audit lacks the events that an offline gateway has accepted since then.

Every start of a gateway begins a run. After a crash, or the restore of a copy of a running gateway, the end of the run
before is unknown: it may have had more events. --json lists those runs. The audit cannot know of events whose every
copy and report was overwritten. After a restore of the server, it fails until each gateway has reported or is accepted.

Exit codes: 0 complete; 1 events are missing, damaged, unknown or not checked; 2 events still wait on gateways, a
gateway is offline, or no event is known yet; 64 unknown gateway, lane or sink; 75 the server is unreachable, or cannot
read events or reports.";

const EXIT_WAITING: u8 = 2;

const ACCEPT: &str = "`tidegate audit GATEWAY --accept --reason TEXT`";

/// Maximum number of gateways that are named as unheard. `--json` has all.
const UNHEARD_MAX: usize = 20;

/// Time that a cloud gets to start or to reconnect, before its audit counts as not current.
const RECONNECT_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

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
    /// Sink to audit [default: the first one in the server's configuration]
    #[arg(long)]
    sink: Option<String>,
    /// Stop expecting the events that are missing or held now, and reset the count of unchecked ones
    #[arg(long)]
    accept: bool,
    /// Stop expecting any events of the streams and remove them from the audit, until they get a new event
    #[arg(long)]
    close: bool,
    /// Why the gap is accepted or the stream is closed, for the operator log
    #[arg(long, requires = "action")]
    reason: Option<String>,
    /// Print the server's response as JSON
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
    // With a limit, the cloud returns the streams with the most missing events first.
    let cloud = args.at.client()?;
    let mut audit = fetch(&cloud, &Operation::GetAudit.with("limit", "1000").with_given(&filters))?;
    if args.json {
        print(&json_line(&audit));
    } else {
        // A cloud that has started without its broker knows only the IDs.
        let names = cloud.names().unwrap_or_default();
        let of_streams = audit.streams.iter_mut().map(|stream| &mut stream.gateway);
        let unheard = audit.unheard.iter_mut().map(|unheard| &mut unheard.gateway);
        let offline = audit.offline.items.iter_mut().map(|offline| &mut offline.gateway);
        for gateway in of_streams.chain(unheard).chain(offline) {
            *gateway = names.name_of(gateway);
        }
        print(&render(&audit));
        print(&audit.forged.iter().map(forgery_warning).collect::<String>());
        print(&audit.streams.iter().filter_map(drop_warning).collect::<String>());
    }
    if !audit.problems.is_empty() {
        let problems = audit.problems.join("\n  ");
        return Err(CliError::temporary(format!("the audit is not current, and may lack events:\n  {problems}")));
    }
    if !audit.damaged.is_empty() {
        let files = audit.damaged.join("\n  ");
        return Err(CliError::failed(format!("delivered events are damaged or missing; {REPAIR}\n  {files}")));
    }
    if !audit.unheard.is_empty() {
        return Err(CliError::failed(describe_unheard(&audit.unheard)));
    }
    if let Some(gateway) = &args.gateway
        && audit.totals.streams == 0
        && audit.totals.closed_streams == 0
        && audit.offline.count == 0
    {
        let message = format!("the audit knows no events of {gateway}; check its name with `tidegate gateways list`");
        return Err(CliError::usage(message));
    }
    verdict(&audit.totals.counters, held_messages(&audit))?;
    require_online(&audit.offline)?;
    require_events(&audit.totals)
}

/// Returns the audit once it is current, or else as it is after [`RECONNECT_WAIT`].
fn fetch(cloud: &CloudClient, call: &Call) -> Result<AuditResponse, CliError> {
    let started = Instant::now();
    loop {
        let audit: AuditResponse = cloud.get(call)?;
        if audit.problems.is_empty() || started.elapsed() >= RECONNECT_WAIT {
            return Ok(audit);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn request_action(args: &AuditArgs) -> Result<(), CliError> {
    // Both actions require a gateway and a reason on the command line.
    let request = ActionRequest {
        gateway: args.gateway.clone().unwrap_or_default(),
        lane: args.lane.clone(),
        sink: args.sink.clone(),
        reason: args.reason.clone().unwrap_or_default(),
    };
    let operation = if args.close { Operation::CloseStreams } else { Operation::AcceptGaps };
    let result: ActionResult = args.at.client()?.post_once(operation, &request)?;
    if args.json {
        print(&json_line(&result));
    } else {
        let done = if args.close { "closed" } else { "accepted the gaps of" };
        print(&format!("{done} {} stream(s), with {} missing or unchecked events\n", result.streams, result.events));
    }
    Ok(())
}

fn describe_unheard(unheard: &[UnheardGateway]) -> String {
    let line = |UnheardGateway { gateway, since }: &UnheardGateway| format!("\n  {gateway}, after {since}");
    let listed: String = unheard.iter().take(UNHEARD_MAX).map(line).collect();
    let more = if unheard.len() > UNHEARD_MAX { "\n  …" } else { "" };
    format!(
        "the later events of {} are unknown, because the machine has not reported since the server was restored, or \
         has had a clone or another ID since the backup; once all machines that still exist have returned, run \
         {ACCEPT}{listed}{more}",
        pluralize(unheard.len(), "gateway")
    )
}

fn held_messages(audit: &AuditResponse) -> u64 {
    let refused = audit.streams.iter().filter(|stream| stream.lane == REFUSED_LANE);
    refused.map(|stream| stream.counters.waiting).fold(0, u64::saturating_add)
}

/// `held` is the number of refused messages among the waiting events.
fn verdict(totals: &Counters, held: u64) -> Result<(), CliError> {
    let Counters { missing, unchecked, waiting, .. } = *totals;
    if missing > 0 {
        return Err(CliError::failed(format!(
            "{missing} events did not arrive, and no gateway has reported them lost; gateways that still have them \
             send them again, and if they are gone for good, run \
             {ACCEPT}"
        )));
    }
    if unchecked > 0 {
        return Err(CliError::failed(format!(
            "at least {unchecked} events were not checked, because the audit has too many streams, runs or gaps; \
             remove unused streams with --close, then run {ACCEPT}"
        )));
    }
    if held > 0 {
        let message = format!(
            "{held} acknowledged messages were refused, and are held on gateways; allow them with `tidegate devices \
             listen`, or if nobody needs them, run {ACCEPT}"
        );
        return Err(CliError { code: EXIT_WAITING, message });
    }
    if waiting > 0 {
        let message =
            format!("{waiting} events still wait on gateways; `tidegate gateways list` shows whether they are online");
        return Err(CliError { code: EXIT_WAITING, message });
    }
    Ok(())
}

/// Fails while a gateway is offline, because it may have accepted any number of events since its last report.
fn require_online(offline: &OfflineGateways) -> Result<(), CliError> {
    if offline.count == 0 {
        return Ok(());
    }
    let line = |OfflineGateway { gateway, last_seen_at }: &OfflineGateway| match last_seen_at {
        Some(time) => format!("\n  {gateway}, last report {}", ago(Some(time))),
        None => format!("\n  {gateway}, no report is known"),
    };
    let listed: String = offline.items.iter().map(line).collect();
    let more = if offline.count > offline.items.len() { "\n  …" } else { "" };
    let message = format!(
        "more events may wait on {}; if one is gone for good, run `tidegate gateways remove GATEWAY`{listed}{more}",
        pluralize(offline.count, "offline gateway")
    );
    Err(CliError { code: EXIT_WAITING, message })
}

/// Fails for an empty audit, which proves nothing: a gateway may hold events that it has not reported yet.
fn require_events(totals: &Totals) -> Result<(), CliError> {
    if totals.counters.acknowledged > 0 || totals.closed_streams > 0 || totals.without_stream.unwrap_or(0) > 0 {
        return Ok(());
    }
    let message = "the audit knows no events yet, but some may wait on gateways; try again in a minute".to_owned();
    Err(CliError { code: EXIT_WAITING, message })
}

fn render(audit: &AuditResponse) -> String {
    let closed = audit.totals.closed_streams;
    if audit.streams.is_empty() && closed == 0 {
        return "no matching events have arrived\n".to_owned();
    }
    let mut out = String::new();
    if !audit.streams.is_empty() {
        let has_raw = audit.streams.iter().any(|stream| stream.counters.kept > 0 || stream.counters.expired > 0);
        let mut head = vec!["GATEWAY", "LANE", "ACKNOWLEDGED", "DELIVERED", "LOST", "WAITING", "ACCEPTED", "MISSING"];
        if has_raw {
            head.extend(["KEPT", "EXPIRED"]);
        }
        head.extend(["AS OF", "NOTES"]);
        out += &table(&head, &audit.streams.iter().map(|stream| row(stream, has_raw)).collect::<Vec<_>>());
    }
    if let more @ 1.. = audit.streams_left_out {
        out += &format!("{more} more streams are not shown; none of them has more missing events than those above\n");
    }
    if closed > 0 {
        out += &format!("{closed} closed stream(s) not shown\n");
    }
    out
}

fn row(stream: &StreamView, has_raw: bool) -> Vec<String> {
    let counters = &stream.counters;
    let lost: Vec<String> = stream.lost.iter().map(|(reason, events)| format!("{events} {reason}")).collect();
    let mut notes: Vec<String> = stream.runs.iter().filter_map(gaps).collect();
    if counters.unchecked > 0 {
        notes.push(format!("{} unchecked", counters.unchecked));
    }
    notes.extend(stream.newest_sender.iter().map(|sender| format!("the newest is from {sender}")));
    // One run without an end is normal: the current one.
    if counters.unknown_ends > 1 {
        notes.push(format!("end of {} earlier run(s) unknown", counters.unknown_ends - 1));
    }
    let mut row = vec![
        stream.gateway.clone(),
        stream.lane.clone(),
        counters.acknowledged.to_string(),
        counters.delivered.to_string(),
        if lost.is_empty() { "0".to_owned() } else { lost.join(", ") },
        counters.waiting.to_string(),
        counters.accepted.to_string(),
        counters.missing.to_string(),
    ];
    if has_raw {
        row.extend([counters.kept.to_string(), counters.expired.to_string()]);
    }
    row.extend([report_age(stream), notes.join("; ")]);
    row
}

fn report_age(stream: &StreamView) -> String {
    let Some(backlog) = &stream.backlog else { return "unknown".to_owned() };
    let age = ago(Some(&backlog.at));
    if backlog.is_current { age } else { format!("{age}, now offline") }
}

/// Lists the first gaps in the sequence numbers of `run`, if it has any.
fn gaps(run: &RunSummary) -> Option<String> {
    if run.missing_ranges.is_empty() {
        return None;
    }
    let range = |(first, last): &(u64, u64)| if first == last { first.to_string() } else { format!("{first}-{last}") };
    let ranges = run.missing_ranges.iter().take(GAPS_MAX).map(range).collect::<Vec<_>>().join(",");
    let more = if run.missing_ranges.len() > GAPS_MAX { ",…" } else { "" };
    Some(format!("missing {ranges}{more} of run {}", run.run))
}

fn drop_warning(stream: &StreamView) -> Option<String> {
    let dropped = stream.counters.reported_lost;
    (stream.lane == REFUSED_LANE && dropped > 0).then(|| {
        format!("warning: {} has acknowledged {dropped} MQTT message(s) that it has then dropped\n", stream.gateway)
    })
}

fn forgery_warning(ForgedEvents { gateway, lane, reason, advice, events }: &ForgedEvents) -> String {
    let name = if gateway.is_empty() { String::new() } else { format!(" in the name of {gateway}") };
    format!("warning: {events} event(s) of lane {lane}{name} were dead-lettered ({}): {advice}\n", reason.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_table_shows_losses_gaps_and_unchecked_events() {
        let run = |id: &str, missing_ranges| RunSummary { run: id.into(), missing_ranges, ..RunSummary::default() };
        let stream = StreamView {
            gateway: "press-7".to_owned(),
            lane: "telemetry".to_owned(),
            counters: Counters {
                acknowledged: 100,
                delivered: 80,
                waiting: 4,
                accepted: 3,
                missing: 6,
                unchecked: 9,
                unknown_ends: 2,
                ..Counters::default()
            },
            lost: [("full".into(), 5), ("thinned".into(), 2)].into(),
            runs: vec![run("00ff", vec![(1, 1), (3, 4), (6, 6), (8, 8), (10, 10)]), run("0100", Vec::new())],
            ..StreamView::default()
        };
        let text = render(&AuditResponse { streams: vec![stream], streams_left_out: 3, ..AuditResponse::default() });
        let row: Vec<&str> = text.lines().nth(1).unwrap().split_whitespace().collect();
        let notes = "missing 1,3-4,6,8,… of run 00ff; 9 unchecked; end of 1 earlier run(s) unknown";
        assert_eq!(row.join(" "), format!("press-7 telemetry 100 80 5 full, 2 thinned 4 3 6 unknown {notes}"));
        assert!(text.contains("3 more streams"), "{text}");
        assert_eq!(render(&AuditResponse::default()), "no matching events have arrived\n");
    }

    #[test]
    fn audit_passes_only_if_everything_is_checked_and_stored() {
        let code = |missing, unchecked, waiting| {
            verdict(&Counters { missing, unchecked, waiting, ..Counters::default() }, 0).err().map(|e| e.code)
        };
        assert_eq!([code(0, 0, 0), code(1, 0, 5), code(0, 1, 5), code(0, 0, 5)], [None, Some(1), Some(1), Some(2)]);
    }
}
