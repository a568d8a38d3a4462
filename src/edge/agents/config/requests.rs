//! Carries out the requests that operators send from the center, and sends their answers in reports.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::ConfigAgent;
use super::gateway::Reconfigurable;
use crate::blocking::run_blocking;
use crate::command_json;
use tidegate_commands::{CommandState, Commands};
use tidegate_common::event::Timestamp;
use tidegate_common::observe::logs::archive::Archive;
use tidegate_config::edge::EdgeConfig;
use tidegate_config::{diff, layers};
use tidegate_downlink::link::Link;
use tidegate_downlink::trial::ConfigSource;
use tidegate_fleet::artifact::device_list::{ListOwner, ListVersion};
use tidegate_fleet::artifact::request::{ANSWER_BYTES_MAX, AnswerPart, PART_BYTES_MAX};
use tidegate_fleet::artifact::{Action, DeviceList, Envelope, GatewayRequest};
use tidegate_fleet::report::{GatewayReport, ReportBody};
use tidegate_identity::device_lists::{ListId, NewList};

/// Maximum number of requests in progress. Further ones are answered with an error, or dropped beyond twice as many.
const REQUESTS_MAX: usize = 32;
/// Time for which a part of an answer is sent again while the link is down.
const SEND_MAX: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Time for which a restart waits for its answer to be sent.
const RESTART_WAIT_MAX: Duration = Duration::from_secs(5);
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// The diagnosis that the command line implements. All methods block.
pub trait Diagnostics: Send + Sync {
    /// Returns the JSON of `tidegate doctor`, without secrets.
    fn doctor(&self, running: &EdgeConfig) -> Result<Vec<u8>, String>;
    /// Returns the archive of `tidegate doctor support-bundle`, within [`ANSWER_BYTES_MAX`].
    fn support_bundle(&self, running: &EdgeConfig) -> Result<Vec<u8>, String>;
    /// Removes the secrets of `running`, and whatever looks like one, from `text`.
    fn redact(&self, running: &EdgeConfig, text: &str) -> String;
}

#[derive(Clone)]
pub(super) struct Requests {
    commands: Commands,
    diagnostics: Option<Arc<dyn Diagnostics>>,
    places: Arc<Semaphore>,
    /// Lets one request at a time read logs or run checks.
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// The answer to one request.
struct Answer {
    link: Link,
    id: String,
    report: GatewayReport,
    index: u32,
}

impl Requests {
    pub(super) fn new(commands: Commands, diagnostics: Option<Arc<dyn Diagnostics>>) -> Self {
        Self { commands, diagnostics, places: Arc::new(Semaphore::new(2 * REQUESTS_MAX)), turn: Arc::default() }
    }

    async fn diagnose<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Diagnostics) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let diagnostics = self.diagnostics.clone().ok_or("this program has no diagnosis")?;
        let _turn = self.turn.lock().await;
        run_blocking(move || work(&*diagnostics)).await
    }

    /// Sends the log's lines from `start` until `follow` has passed. Returns the last ones.
    async fn logs(
        &self,
        (log, config): (Archive, Arc<EdgeConfig>),
        mut start: LogStart,
        follow: Duration,
        answer: &mut Answer,
    ) -> Result<Vec<u8>, String> {
        let (until, mut room) = (Instant::now() + follow, ANSWER_BYTES_MAX);
        loop {
            let (log, config, from) = (log.clone(), config.clone(), start.clone());
            let read = move |diagnostics: &dyn Diagnostics| {
                Ok(newest(&diagnostics.redact(&config, from.select(&log.read())), room).to_owned())
            };
            let lines = self.diagnose(read).await?;
            room -= lines.len();
            if Instant::now() >= until || room < PART_BYTES_MAX {
                return Ok(lines.into_bytes());
            }
            if let Some(last) = lines.lines().last() {
                start = LogStart::After(time_of(last).to_owned());
                answer.send(lines.as_bytes(), false).await;
            }
            sleep(FOLLOW_INTERVAL).await;
        }
    }

    async fn waiting_commands(&self, device: &str) -> Result<Vec<u8>, String> {
        let waiting = self.commands.waiting(device, 0, ANSWER_BYTES_MAX / 2).await.map_err(|e| e.to_string())?;
        let lines = waiting.iter().map(|command| command_json::waiting(&|at| self.commands.to_timestamp(at), command));
        Ok(lines.flat_map(|line| line.into_iter().chain(*b"\n")).collect())
    }

    /// Returns the state of a command once it has ended or `wait` has passed.
    async fn command_state(&self, device: &str, id: &str, wait: Duration) -> Result<Vec<u8>, String> {
        let (until, mut watcher) = (Instant::now() + wait, self.commands.subscribe(device));
        loop {
            match self.commands.state(device, id).await.map_err(|e| e.to_string())? {
                Some(CommandState::Waiting(_)) if Instant::now() < until => {
                    let _ = tokio::time::timeout_at(until, watcher.changed()).await;
                }
                Some(state) => return Ok(command_json::state(&|at| self.commands.to_timestamp(at), &state)),
                None => {
                    let unknown = || format!("device {device:?} has no command {id:?}, or it ended too long ago");
                    let (subject, outcome) = self.commands.unqueued(device, id).ok_or_else(unknown)?;
                    let (name, state) = (subject.name, outcome.status.text());
                    let detail: Option<serde_json::Value> = serde_json::from_slice(&outcome.detail).ok();
                    let ended =
                        serde_json::json!({"id": id, "device": device, "name": name, "state": state, "detail": detail});
                    return Ok(ended.to_string().into_bytes());
                }
            }
        }
    }
}

impl<G: Reconfigurable> ConfigAgent<G> {
    pub(super) async fn handle_request(&mut self, GatewayRequest { id, action, by, .. }: GatewayRequest) {
        if let Action::DeviceLists { owners, list } = &action {
            return match self.set_device_lists(owners, list.as_deref()).await {
                Ok(()) => self.reporter.request_presence(),
                Err(detail) => self.reject(list.as_deref().unwrap_or_default().as_bytes(), "device-list", detail),
            };
        }
        let Ok(place) = self.requests.places.clone().try_acquire_owned() else { return };
        if !matches!(action, Action::Logs { after: Some(_), .. } | Action::CommandState { .. }) {
            tracing::info!(by, request = action.describe(), "an operator sent a request from the center");
        }
        let mut answer = Answer { link: self.link.clone(), id, report: self.report(ReportBody::Leaving), index: 0 };
        let known = match action {
            _ if self.requests.places.available_permits() < REQUESTS_MAX => {
                Some(Err(format!("{REQUESTS_MAX} requests are in progress on the gateway; try again later")))
            }
            Action::Configuration => Some(self.effective_configuration().await),
            Action::Restart => match self.may_restart(answer.id.clone()).await {
                Ok(true) => {
                    let membership = self.membership.clone();
                    return self.tasks.spawn_contained("restart", async move {
                        let _ = timeout(RESTART_WAIT_MAX, answer.send(&[], true)).await;
                        membership.request_restart();
                    });
                }
                other => Some(other.map(|_| Vec::new())),
            },
            _ => None,
        };
        self.answer_in_background(action, known, answer, place);
    }

    /// Carries `action` out, unless its result is `known`, and sends the answer.
    fn answer_in_background(
        &self,
        action: Action,
        known: Option<Result<Vec<u8>, String>>,
        mut answer: Answer,
        place: OwnedSemaphorePermit,
    ) {
        let modbus = match &action {
            Action::ModbusRead { device, unit, span } => Some(self.edge.read_modbus(device, *unit, *span)),
            _ => None,
        };
        let (requests, log, config) =
            (self.requests.clone(), self.edge.log(), Arc::new(self.edge.desired_config().clone()));
        let (stopping, now_ms) = (self.tasks.stopping().clone(), self.clock.unix_ms());
        let work = async move {
            let result = match (known, action) {
                (Some(known), _) => known,
                (_, Action::Logs { since_s, after, follow_s }) => {
                    let since_ms = now_ms.saturating_sub_unsigned(since_s.saturating_mul(1000)).max(0);
                    let start = after.map_or(LogStart::Since(Timestamp::from_unix_ms(since_ms)), LogStart::After);
                    requests.logs((log, config), start, Duration::from_secs(follow_s.into()), &mut answer).await
                }
                (_, Action::Doctor) => requests.diagnose(move |tools| tools.doctor(&config)).await,
                (_, Action::SupportBundle) => {
                    let bundle = move |tools: &dyn Diagnostics| {
                        log.flush();
                        tools.support_bundle(&config)
                    };
                    requests.diagnose(bundle).await
                }
                (_, Action::Commands { device }) => requests.waiting_commands(&device).await,
                (_, Action::CommandState { device, id, wait_s }) => {
                    requests.command_state(&device, &id, Duration::from_secs(wait_s.into())).await
                }
                (_, Action::CancelCommand { device, id }) => match requests.commands.cancel(&device, &id).await {
                    Ok(_) => requests.command_state(&device, &id, Duration::ZERO).await,
                    Err(error) => Err(error.to_string()),
                },
                _ => {
                    let Some(read) = modbus else { return };
                    read.await.map(|registers| serde_json::Value::from(registers).to_string().into_bytes())
                }
            };
            answer.finish(result).await;
            drop(place);
        };
        self.tasks.spawn_contained("request", async move {
            stopping.run_until_cancelled(work).await;
        });
    }

    async fn set_device_lists(&self, owners: &[ListOwner], list: Option<&str>) -> Result<(), String> {
        let Some(authenticator) = self.edge.authenticator() else { return Ok(()) };
        let own = ListOwner::Gateway(self.local.config().gateway.id.clone());
        // The cloud decides the groups, but not whether the gateway's own list applies.
        let groups = owners.iter().filter(|owner| matches!(owner, ListOwner::Group(_)));
        let owners: Vec<String> = groups.chain([&own]).map(ToString::to_string).collect();
        let verify = |text: &str| {
            let envelope = Envelope::decode(text.as_bytes()).map_err(|e| e.to_string())?;
            let list = DeviceList::verify(envelope, self.inbox.trust()).map_err(|e| e.to_string())?;
            let ListVersion { epoch, version, digest } = list.list_version();
            let id = ListId { epoch, version, digest };
            Ok::<_, String>(NewList { owner: list.owner.to_string(), id, devices: list.devices })
        };
        let new = list.map(verify).transpose()?;
        run_blocking(move || authenticator.set_device_lists(&owners, new)).await
    }

    /// Returns whether to restart for the request `id`, which is not the case if that has happened already.
    async fn may_restart(&self, id: String) -> Result<bool, String> {
        if let Err(errors) = (self.reload)() {
            return Err(format!("it would not start again, because its local configuration is invalid: {errors}"));
        }
        let store = self.store.clone().ok_or("it cannot write to its data directory")?;
        run_blocking(move || store.note_restart(&id)).await
    }

    /// Returns a JSON array with the key, the value and the source of each setting.
    async fn effective_configuration(&self) -> Result<Vec<u8>, String> {
        let document = match (self.store.clone(), self.running.source) {
            (Some(store), ConfigSource::Slot { slot, digest }) => {
                let text = run_blocking(move || store.slots().read(slot, &digest)).await?;
                layers::parse_merged(&String::from_utf8_lossy(&text))
            }
            _ => None,
        };
        let row = |(key, value): (String, String)| {
            let (local, pushed) = (self.local.source_of(&key), document.as_ref().and_then(|own| own.source_of(&key)));
            [key, value, pushed.filter(|_| local != "variable").unwrap_or_else(|| local.to_owned())]
        };
        let rows: Vec<_> = diff::values(self.edge.desired_config()).into_iter().map(row).collect();
        serde_json::to_vec(&rows).map_err(|e| e.to_string())
    }
}

impl Answer {
    async fn finish(&mut self, result: Result<Vec<u8>, String>) {
        let error = match result {
            Ok(content) if content.len() <= ANSWER_BYTES_MAX => return self.send(&content, true).await,
            Ok(content) => format!("the answer has {} bytes, the limit is {ANSWER_BYTES_MAX}", content.len()),
            Err(error) => tidegate_common::sys::text::shorten(&error, 2048).into_owned(),
        };
        self.send_part(AnswerPart { error: Some(error), ..AnswerPart::new(self.index, true, &[]) }).await;
    }

    async fn send(&mut self, content: &[u8], is_last: bool) {
        let count = content.len().div_ceil(PART_BYTES_MAX).max(1);
        for (n, piece) in content.chunks(PART_BYTES_MAX).chain([&[][..]]).take(count).enumerate() {
            self.send_part(AnswerPart::new(self.index, is_last && n + 1 == count, piece)).await;
        }
    }

    async fn send_part(&mut self, part: AnswerPart) {
        (self.report.what, self.index) = (ReportBody::Answer { id: self.id.clone(), part }, self.index + 1);
        let until = Instant::now() + SEND_MAX;
        while self.link.report(&self.report).await.is_err() && Instant::now() < until {
            sleep(RETRY_DELAY).await;
        }
    }
}

/// The first line of the log that an operator wants.
#[derive(Clone)]
enum LogStart {
    Since(Timestamp),
    /// The line after the last one with this timestamp.
    After(String),
}

impl LogStart {
    /// Returns the end of `log` from that line on, including later lines with an earlier time: the clock may have been
    /// set back.
    fn select<'l>(&self, log: &'l str) -> &'l str {
        let lines =
            || log.split_inclusive('\n').scan(0, |at, line| Some((std::mem::replace(at, *at + line.len()), line)));
        let since = |since: Timestamp| {
            let is_recent = |line| Timestamp::parse(time_of(line)).is_ok_and(|time| time >= since);
            lines().find(|(_, line)| is_recent(line)).map_or(log.len(), |(at, _)| at)
        };
        let start = match self {
            Self::Since(time) => since(*time),
            Self::After(time) => match lines().filter(|(_, line)| time_of(line) == time).last() {
                Some((at, line)) => at + line.len(),
                None => Timestamp::parse(time).map_or(0, since),
            },
        };
        &log[start..]
    }
}

fn time_of(line: &str) -> &str {
    line.split(' ').next().unwrap_or_default()
}

/// Returns as many of the last lines as fit `bytes_max`.
fn newest(lines: &str, bytes_max: usize) -> &str {
    let Some(excess) = lines.len().checked_sub(bytes_max + 1) else { return lines };
    let end = memchr::memchr(b'\n', &lines.as_bytes()[excess..]);
    end.map_or("", |end| &lines[excess + end + 1..])
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str =
        "2026-01-01T10:00:00.000001Z old\n2026-01-01T12:00:00.000001Z new\n1970-01-01T00:00:09.000001Z boot\n";

    #[test]
    fn a_selection_keeps_the_lines_of_a_boot_without_a_clock() {
        let since = LogStart::Since(Timestamp::parse("2026-01-01T11:00:00Z").unwrap());
        assert_eq!(since.select(LOG), &LOG[32..]);
        assert_eq!(LogStart::After("2026-01-01T12:00:00.000001Z".into()).select(LOG), &LOG[64..]);
        assert_eq!(LogStart::After("1970-01-01T00:00:09.000001Z".into()).select(LOG), "");
    }

    #[test]
    fn a_long_log_loses_its_oldest_whole_lines() {
        assert_eq!(
            [9, 8, 6, 5, 2].map(|max| newest("ab\ncd\nef\n", max)),
            ["ab\ncd\nef\n", "cd\nef\n", "cd\nef\n", "ef\n", ""]
        );
    }
}
