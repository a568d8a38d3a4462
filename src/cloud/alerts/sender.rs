//! Sends the queued notifications to one receiver, and retries until it accepts them.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::engine::Engine;
use super::queue::Delivery;
use super::receiver::{self, PostError};
use super::{lock, message};
use tidegate_api::alerts::{Alert, ReceiverView};
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;
use tidegate_config::history::{NotifyFormat, Receiver};

/// Time between two looks at an empty queue.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Alertmanager resolves an alert that is not posted again, so it gets all firing alerts this often.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

pub struct Sender {
    receiver: Receiver,
    /// The last error, while the receiver is failing.
    error: Mutex<Option<String>>,
}

impl Sender {
    pub fn new(receiver: Receiver) -> Self {
        Self { receiver, error: Mutex::default() }
    }

    pub fn view(&self, engine: &Engine) -> ReceiverView {
        let name = self.receiver.name.clone();
        ReceiverView { waiting: engine.queue().count_waiting(&name), error: lock(&self.error).clone(), name }
    }

    /// Never completes.
    pub async fn run(&self, engine: &Mutex<Engine>, clock: &Clock) {
        let mut backoff = Backoff::default();
        let mut repeated_at = None;
        loop {
            let delivery = self.next_delivery(&lock(engine), &mut repeated_at);
            if delivery.alerts.is_empty() {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            match receiver::post(&self.receiver, &delivery.alerts, clock.unix_ms()).await {
                Ok(()) => {
                    lock(engine).set_cursor(&self.receiver.name, delivery.next_cursor);
                    *lock(&self.error) = None;
                    backoff.reset();
                }
                Err(error) => {
                    if error.is_permanent() {
                        // Skip these notifications, or they would hold up all later ones.
                        lock(engine).set_cursor(&self.receiver.name, delivery.next_cursor);
                    }
                    self.record_failure(&error);
                    sleep(backoff.after_failure(random::bits())).await;
                }
            }
        }
    }

    /// Returns the next notifications. If there are none, it returns the firing alerts when these must be repeated.
    fn next_delivery(&self, engine: &Engine, repeated_at: &mut Option<Instant>) -> Delivery {
        let limit = message::alerts_per_message(self.receiver.format);
        let mut delivery = engine.queue().next_delivery(&self.receiver.name, limit);
        let is_repeat_due = self.receiver.format == NotifyFormat::Alertmanager
            && repeated_at.is_none_or(|at| at.elapsed() > REPEAT_INTERVAL);
        if delivery.alerts.is_empty() && is_repeat_due {
            delivery.alerts = alerts_to_repeat(engine);
            *repeated_at = Some(Instant::now());
        }
        delivery
    }

    /// Logs only the first of consecutive failures.
    fn record_failure(&self, error: &PostError) {
        let reason = error.to_string();
        let previous_error = lock(&self.error).replace(reason.clone());
        if previous_error.is_none() {
            tracing::warn!(receiver = self.receiver.name, reason, "cannot deliver alerts; retrying");
        }
    }
}

fn alerts_to_repeat(engine: &Engine) -> Vec<Alert> {
    engine.open_alerts().filter(|alert| alert.is_notified && !engine.is_silenced(&alert.key)).cloned().collect()
}
