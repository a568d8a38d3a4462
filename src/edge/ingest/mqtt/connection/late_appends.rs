//! Handles outbox appends that are still in flight when a connection closes.

use std::sync::Arc;

use super::appends::InFlightAppends;
use super::closing::FINISH_MAX;
use super::replies::count_outcome;
use crate::mqtt::MqttServerState;
use crate::mqtt::shared_broker::ConnectionHandle;
use tidegate_common::sys::tasks::Tasks;
use tidegate_identity::Identity;
use tidegate_mqtt::packet::PacketId;
use tidegate_storage::journal::Journal;
use tidegate_storage::outbox::PendingAppend;

/// Detaches a closed connection from the broker, and tracks its unfinished QoS 2 writes in the background.
///
/// The spawned task tells the broker which messages reached the outbox. It has no timeout, because the client may
/// resend them after the outbox's deduplication window has passed. The outbox's queue limit bounds the number of such
/// writes.
pub fn leave(handle: ConnectionHandle, appends: InFlightAppends, tasks: &Tasks) {
    let unanswered = appends.into_pending_qos2();
    if unanswered.is_empty() {
        return;
    }
    handle.leave();
    let stopping = tasks.stopping().clone();
    tasks.spawn_contained("mqtt late receipts", async move {
        tokio::select! {
            // On shutdown, stop waiting. The next startup looks the messages up in the outbox.
            () = stopping.cancelled() => {}
            () = report(handle, unanswered) => {}
        }
    });
}

/// Counts the outcomes of a closed connection's QoS 0 messages in the background. A shutdown waits for them.
pub fn count_deferred(shared: &Arc<MqttServerState>, client: Identity, mut appends: InFlightAppends, journal: Journal) {
    let server = shared.clone();
    let count = async move {
        while !appends.is_empty() {
            let outcome = std::future::poll_fn(|cx| appends.poll(cx, &journal)).await;
            count_outcome(&server, &client, &outcome);
        }
    };
    shared.tasks.spawn_contained("mqtt deferred appends", async move {
        let _ = tokio::time::timeout(FINISH_MAX, count).await;
    });
}

async fn report(handle: ConnectionHandle, unanswered: Vec<(Vec<PacketId>, PendingAppend)>) {
    for (ids, receipt) in unanswered {
        if receipt.await.is_ok() {
            let results: Vec<_> = ids.into_iter().map(|id| (id, Ok(()))).collect();
            handle.with_guard(|guard| guard.stored(&results));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::task::Context;
    use std::time::Duration;

    use bytes::Bytes;
    use futures_util::task::noop_waker;
    use prometheus_client::metrics::gauge::Gauge;
    use tokio::time::Instant;

    use super::super::appends::AppendBatch;
    use super::*;
    use crate::memory_budget::MemoryBudget;
    use crate::mqtt::shared_broker::SharedBroker;
    use tidegate_common::event::testing::sample;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_common::sys::clock::Clock;
    use tidegate_identity::Authenticator;
    use tidegate_mqtt::broker::PublishOutcome;
    use tidegate_mqtt::packet::{Connect, Publish, QoS};
    use tidegate_mqtt::testing::{anonymous, connect};
    use tidegate_storage::journal::JournalMetricsFamily;
    use tidegate_storage::outbox::testing::{self, HungLane};

    fn enter(hub: &SharedBroker) -> ConnectionHandle {
        let seat = hub.register_connection();
        let connect = Connect { clean_start: false, session_expiry_s: Some(86_400), ..connect("press/7") };
        seat.with_guard(|turn| turn.connect(connect, anonymous()));
        seat
    }

    /// Publishes the same QoS 2 message on every call.
    fn publish(seat: &ConnectionHandle) -> PublishOutcome {
        let qos = QoS::ExactlyOnce;
        let topic = "devices/d/x".into();
        let packet_id = PacketId::new(7);
        let publish = Publish { qos, topic, packet_id, payload: Bytes::from_static(b"1"), ..Publish::default() };
        seat.with_guard(|turn| turn.publish(publish)).0
    }

    /// Returns the message's event as a pending outbox write.
    fn under_way(hub: &SharedBroker, hung: &HungLane) -> InFlightAppends {
        let mut load = AppendBatch::new(hung.writer().batch());
        load.batch.push(&sample("x")).unwrap();
        load.add_message(QoS::ExactlyOnce, PacketId::new(7));
        let mut flights = InFlightAppends::default();
        flights.push(load, Instant::now(), MemoryBudget::new(u64::MAX, Gauge::default()).reserve());
        assert!(flights.poll(&mut Context::from_waker(&noop_waker()), hub.journal()).is_pending());
        flights
    }

    /// The client may reconnect after the deduplication window, when the outbox would store the message again.
    #[tokio::test]
    async fn qos_2_message_stored_after_disconnect_is_not_stored_again() {
        let (_dir, config) = testing::config(&["telemetry"]);
        let hub = SharedBroker::open(
            &config,
            &Clock::system(),
            &JournalMetricsFamily::new(&Metrics::default()),
            &Authenticator::open(),
        )
        .unwrap();
        let hung = HungLane::new("telemetry");
        let tasks = Tasks::new();
        let seat = enter(&hub);
        assert_matches!(publish(&seat), PublishOutcome::New { .. });
        leave(seat, under_way(&hub, &hung), &tasks);
        assert_eq!(hub.counts().connections, 0);
        assert_eq!(hung.complete_appends(), [1]);
        let reported = async {
            while !hub.is_empty() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), reported).await.unwrap();
        assert_matches!(publish(&enter(&hub)), PublishOutcome::Answered);
        hub.close().await;
    }

    #[tokio::test]
    async fn mqtt_shutdown_does_not_wait_for_hanging_disk() {
        let (_dir, config) = testing::config(&["telemetry"]);
        let hub = SharedBroker::open(
            &config,
            &Clock::system(),
            &JournalMetricsFamily::new(&Metrics::default()),
            &Authenticator::open(),
        )
        .unwrap();
        let hung = HungLane::new("telemetry");
        let tasks = Tasks::new();
        leave(enter(&hub), under_way(&hub, &hung), &tasks);
        assert!(!hub.is_empty());
        assert!(tasks.stop(Duration::from_secs(20)).await && hub.is_empty());
        hub.close().await;
    }
}
