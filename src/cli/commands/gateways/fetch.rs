//! `tidegate gateways fetch`: lets a gateway deliver the raw events of a range of time.

use std::ops::Range;
use std::time::{Duration, Instant};

use super::list::size;
use crate::client::cloud::{CloudArgs, CloudClient};
use crate::client::remote::Request;
use crate::terminal::args::Bound;
use crate::terminal::error::CliError;
use crate::terminal::output::{confirm, print, print_error};
use crate::terminal::text::ago;
use tidegate_api::gateways::GatewayView;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_config::units::parse_duration;
use tidegate_fleet::artifact::Action;
use tidegate_fleet::raw::{FetchState, RawRange, RawStatus};

pub const AFTER: &str = "\
A gateway with a [[summary]] table keeps the raw events on its disk. This command shows the size of those in a range of
time, and asks before they cross the link. It fetches whole windows of all devices, and no event twice. The request
waits 90 days for a gateway that is offline.

  tidegate gateways fetch press-7 --from 2h
  tidegate gateways fetch press-7 --from \"2026-12-22 08:00\" --to \"2026-12-22 09:00\" --yes

Exit codes: 0 the events are delivered, or the request waits for an offline gateway; 1 the gateway has no such events;
64 unknown gateway, no permission, or not confirmed; 75 not delivered in time (the fetch goes on).";

/// Time without an answer after which a gateway counts as offline. On a metered link, the cloud notices that much later.
const MEASURE_WAIT: Duration = Duration::from_secs(60);
/// Each question about the progress crosses the link, so the pause between two doubles within these bounds.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(30);

#[derive(clap::Args, Clone, Debug)]
pub struct FetchArgs {
    /// Name of the gateway
    gateway: String,
    /// Start, such as 24h, 2026-12-22 or "2026-12-22 08:00"
    #[arg(long, value_name = "TIME", value_parser = Bound::start)]
    from: Bound,
    /// End, in the same forms [default: now]
    #[arg(long, value_name = "TIME", value_parser = Bound::end)]
    to: Option<Bound>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Stop showing the progress after this time
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    at: CloudArgs,
}

struct Fetch<'a> {
    args: &'a FetchArgs,
    cloud: CloudClient,
    range_ms: Range<i64>,
}

pub fn run(args: &FetchArgs) -> Result<(), CliError> {
    let unix_ms = |bound: Bound| bound.in_local_zone().unix_ms();
    let now_ms = Clock::system().unix_ms();
    let range_ms = unix_ms(args.from)..args.to.map_or(now_ms, unix_ms);
    if range_ms.is_empty() {
        return Err(CliError::usage("the range of time is empty; let --from be before --to, and in the past"));
    }
    let fetch = Fetch { args, cloud: args.at.client()?, range_ms };
    let gateway = fetch.cloud.gateway(&args.gateway)?;
    let measured = if gateway.present { fetch.measure(MEASURE_WAIT)? } else { None };
    match measured {
        Some(range) => fetch.run_online(&gateway, range),
        None => fetch.run_offline(&gateway, now_ms),
    }
}

impl Fetch<'_> {
    fn run_online(&self, gateway: &GatewayView, range: RawRange) -> Result<(), CliError> {
        let name = &gateway.name;
        let times = self.describe_range();
        let reach = describe_reach(range.since_ms);
        if range.events == 0 {
            let has_expired = reported_raw(gateway).is_some_and(|raw| raw.expired > 0);
            let cause = if has_expired { ", and older ones have expired" } else { "" };
            return Err(CliError::failed(format!("{name} has no raw events {times}; {reach}{cause}")));
        }
        if range.state == FetchState::Delivered {
            print(&format!("the raw events of {name} {times} were fetched already\n"));
            return Ok(());
        }
        print(&format!(
            "{name} has about {} raw events {times}, or {} before compression; {reach}\n",
            range.events,
            size(range.bytes)
        ));
        let mut request = self.confirm_and_send()?;
        let started = Instant::now();
        let left = || self.args.timeout.saturating_sub(started.elapsed());
        let mut answer = self.wait(&mut request, left())?;
        let mut pause = PAUSE_MIN;
        while let Some(progress) = answer {
            // `Kept` means that newer events have reached the gateway since the request.
            if progress.state != FetchState::Sending {
                print(&format!("{name} has delivered the raw events\n"));
                return Ok(());
            }
            if left().is_zero() {
                break;
            }
            print_error(&format!("sending: up to {} events to go\n", progress.unsent.min(range.events)));
            std::thread::sleep(pause.min(left()));
            pause = (2 * pause).min(PAUSE_MAX);
            answer = self.measure(left())?;
        }
        Err(CliError::temporary(format!(
            "{name} has not delivered all raw events yet; the fetch goes on, and the same command shows its progress"
        )))
    }

    fn run_offline(&self, gateway: &GatewayView, now_ms: i64) -> Result<(), CliError> {
        let name = &gateway.name;
        let raw = reported_raw(gateway);
        if raw.is_none() && gateway.health.is_some() {
            return Err(CliError::failed(format!(
                "{name} keeps no raw events, because it had no [[summary]] table at its last report"
            )));
        }
        let state = if gateway.present { "does not answer" } else { "is offline" };
        print(&format!("{name} {state} (last seen: {})\n", ago(gateway.last_seen_at.as_deref())));
        let reported_at = gateway.heartbeat_at.as_deref().and_then(|time| Timestamp::parse(time).ok());
        let asked_ms = self.range_ms.start..self.range_ms.end.min(now_ms);
        let times = self.describe_range();
        match raw.zip(reported_at).and_then(|(raw, at)| Some((raw, estimate(&raw, at.unix_ms(), &asked_ms)?))) {
            Some((raw, (events, bytes))) => print(&format!(
                "estimate from its last report: {events} raw events {times}, or {} on its disk; {}\n",
                size(bytes),
                describe_reach(raw.since_ms)
            )),
            None => print(&format!("the size of its raw events {times} is unknown, because it has reported none\n")),
        }
        let request = self.confirm_and_send()?;
        let until = request.expires().unwrap_or_default();
        print(&format!("{name} delivers the raw events when it returns; the request waits until {until}\n"));
        Ok(())
    }

    fn confirm_and_send(&self) -> Result<Request, CliError> {
        if !self.args.yes && !confirm("Fetch those that were not fetched before?")? {
            return Err(CliError::usage("nothing was fetched; confirm, or pass --yes"));
        }
        let action = Action::FetchRaw { from_ms: self.range_ms.start, to_ms: self.range_ms.end };
        Request::send(&self.cloud, &self.args.gateway, &action)
    }

    /// Returns `None` if the gateway has not answered `within` that time.
    fn measure(&self, within: Duration) -> Result<Option<RawRange>, CliError> {
        let action = Action::MeasureRaw { from_ms: self.range_ms.start, to_ms: self.range_ms.end };
        self.wait(&mut Request::send(&self.cloud, &self.args.gateway, &action)?, within)
    }

    fn wait(&self, request: &mut Request, within: Duration) -> Result<Option<RawRange>, CliError> {
        let Some(answer) = request.wait(&self.cloud, within)? else { return Ok(None) };
        let unreadable = |e| CliError::failed(format!("{}: its answer is unreadable: {e}", self.args.gateway));
        serde_json::from_slice(&answer).map(Some).map_err(unreadable)
    }

    fn describe_range(&self) -> String {
        let [from, to] = [self.range_ms.start, self.range_ms.end].map(Timestamp::from_unix_ms);
        format!("from {from} to {to}")
    }
}

pub(super) fn reported_raw(gateway: &GatewayView) -> Option<RawStatus> {
    gateway.health.as_ref()?.raw
}

pub(super) fn describe_reach(since_ms: Option<i64>) -> String {
    match since_ms {
        Some(since_ms) => format!("its oldest raw event arrived at {}", Timestamp::from_unix_ms(since_ms)),
        None => "it has no raw event on its disk".to_owned(),
    }
}

/// Returns the number of events in `range_ms` and their size on disk, if they have arrived at a steady rate.
fn estimate(raw: &RawStatus, reported_ms: i64, range_ms: &Range<i64>) -> Option<(u64, u64)> {
    let since_ms = raw.since_ms.filter(|since_ms| *since_ms < reported_ms)?;
    let overlap_ms = range_ms.end.saturating_sub(range_ms.start.max(since_ms)).max(0);
    let share = overlap_ms as f64 / reported_ms.saturating_sub(since_ms) as f64;
    Some(((share * raw.kept as f64).ceil() as u64, (share * raw.bytes as f64).ceil() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_continues_the_reported_rate_and_omits_expired_time() {
        let raw = RawStatus { kept: 100, bytes: 4000, since_ms: Some(1000), ..RawStatus::default() };
        let estimates = [0..500, 0..1500, 2000..4000].map(|range_ms| estimate(&raw, 2000, &range_ms));
        assert_eq!(estimates, [Some((0, 0)), Some((50, 2000)), Some((200, 8000))]);
        assert_eq!(estimate(&RawStatus::default(), 2000, &(0..1)), None);
    }
}
