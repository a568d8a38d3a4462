//! The task that wakes the worker: for new events, at the end of a window, and for a request.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::selector::Selector;
use super::worker::{NextStep, WorkError, Worker};
use super::{Request, SummariesContext, lock};
use tidegate_common::observe::status::{LinkState, Links};
use tidegate_common::sys::blocking::run_blocking;
use tidegate_common::sys::clock::Clock;
use tidegate_storage::outbox::RawLane;

/// New events are indexed together after this time, or after the shortest window.
const INDEX_DELAY_MAX: Duration = Duration::from_secs(5);
/// Time after which a failed step is tried again.
const RETRY: Duration = Duration::from_secs(5);
/// While the task waits for the uplink, it looks again after a tenth of the time so far, within these bounds.
const POLL_DIVISOR: u32 = 10;
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);

pub struct Task {
    raw: RawLane,
    selector: Arc<Selector>,
    links: Links,
    clock: Clock,
    /// Since when it has only waited for the uplink.
    waiting_since: Option<Instant>,
}

impl Task {
    pub fn new(context: &SummariesContext, raw: RawLane, selector: Arc<Selector>) -> Self {
        Self { raw, selector, links: context.links.clone(), clock: context.clock.clone(), waiting_since: None }
    }

    /// Runs until `stopping` is canceled. The next start continues with the open windows.
    pub async fn run(mut self, worker: Worker, mut requests: mpsc::Receiver<Request>, stopping: CancellationToken) {
        let work = async {
            // This must not wait for the clock, because the lane must still have what was appended before a crash.
            let (mut worker, _) = on_thread(worker, Worker::resume).await?;
            loop {
                let next;
                (worker, next) = self.step(worker).await?;
                if let Some(Request { range_ms, action, reply }) = self.wait(&worker, next, &mut requests).await {
                    let answer;
                    (worker, answer) = on_thread(worker, move |worker| worker.answer(&range_ms, action)).await?;
                    // The requester may have stopped waiting.
                    let _ = reply.send(answer);
                }
            }
        };
        let _: Option<Option<Infallible>> = stopping.run_until_cancelled(work).await;
    }

    /// Returns `None` if the worker has panicked.
    async fn step(&self, worker: Worker) -> Option<(Worker, Result<NextStep, WorkError>)> {
        if self.awaits_link(&worker) {
            return Some((worker, Ok(NextStep::AfterDelivery)));
        }
        self.raw.wait_for_true_time(worker.indexed()).await;
        let (worker, next) = on_thread(worker, Worker::step).await?;
        let error = next.as_ref().err().map(ToString::to_string);
        let shared = worker.shared();
        let former_error = std::mem::replace(&mut lock(&shared).error, error.clone());
        if let Some(error) = error.filter(|_| former_error.is_none()) {
            tracing::warn!(error, "cannot make summaries; the raw events stay on disk");
        }
        Some((worker, next))
    }

    /// Returns whether new events should wait, because the link may yet bring the true time. No summary could leave now.
    fn awaits_link(&self, worker: &Worker) -> bool {
        let is_down = |state: LinkState| matches!(state, LinkState::Connecting | LinkState::Down);
        let is_offline = self.links.snapshot().values().all(|link| is_down(link.state));
        let has_new_events = self.raw.reader().last_durable() > worker.indexed();
        is_offline && has_new_events && self.raw.is_correctable() && !self.raw.is_crowded()
    }

    /// Waits until the next step is due, or for a request.
    async fn wait(
        &mut self,
        worker: &Worker,
        next: Result<NextStep, WorkError>,
        requests: &mut mpsc::Receiver<Request>,
    ) -> Option<Request> {
        let waiting_since = self.waiting_since.take().unwrap_or_else(Instant::now);
        let pause = match next {
            Err(_) => Some(RETRY),
            Ok(NextStep::Now) => Some(Duration::ZERO),
            Ok(NextStep::AfterDelivery) => {
                self.waiting_since = Some(waiting_since);
                Some((waiting_since.elapsed() / POLL_DIVISOR).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX))
            }
            Ok(NextStep::AtDeadline) => {
                let left_ms = worker.next_due_ms().map(|due_ms| due_ms - self.clock.running_ms());
                left_ms.map(|left_ms| Duration::from_millis(left_ms.try_into().unwrap_or(0)))
            }
        };
        let new_events = async {
            self.raw.wait_for_event_after(worker.indexed()).await;
            sleep(self.selector.shortest_window().map_or(INDEX_DELAY_MAX, |window| window.min(INDEX_DELAY_MAX))).await;
        };
        tokio::select! {
            biased;
            Some(request) = requests.recv() => return Some(request),
            Some(()) = OptionFuture::from(pause.map(|pause| sleep_until(Instant::now() + pause))) => {}
            () = new_events, if next.is_ok() => {}
        }
        None
    }
}

/// Returns `None` if `work` has panicked.
async fn on_thread<T: Send + 'static>(
    mut worker: Worker,
    work: impl FnOnce(&mut Worker) -> T + Send + 'static,
) -> Option<(Worker, T)> {
    let work = move || {
        let result = work(&mut worker);
        Ok::<_, Infallible>((worker, result))
    };
    run_blocking(work).await.inspect_err(|error| tracing::error!(%error, "summaries have stopped")).ok()
}
