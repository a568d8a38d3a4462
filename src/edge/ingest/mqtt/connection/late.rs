//! Handles outbox appends that are still in flight when a connection closes.

use super::flights::Flights;
use crate::ingest::mqtt::hub::Seat;
use tidegate_common::sys::tasks::Tasks;
use tidegate_mqtt::packet::PacketId;
use tidegate_storage::outbox::Receipt;

/// Detaches a connection from the broker, but keeps reporting which of its QoS 2 messages get stored, however long that
/// takes.
///
/// The client will resend them, possibly after the outbox's deduplication window has passed. The outbox's queue limit
/// bounds the number of such appends.
pub fn leave(seat: Seat, flights: Flights, tasks: &Tasks) {
    let unanswered = flights.unanswered();
    if unanswered.is_empty() {
        return;
    }
    seat.leave();
    let stopping = tasks.stopping().clone();
    tasks.spawn_contained("mqtt late receipts", async move {
        tokio::select! {
            // On shutdown, stop waiting. The next startup looks the messages up in the outbox.
            () = stopping.cancelled() => {}
            () = report(seat, unanswered) => {}
        }
    });
}

async fn report(seat: Seat, unanswered: Vec<(Vec<PacketId>, Receipt)>) {
    for (ids, receipt) in unanswered {
        if receipt.await.is_ok() {
            let results: Vec<_> = ids.into_iter().map(|id| (id, Ok(()))).collect();
            seat.turn(|turn| turn.stored(&results));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Context;
    use std::time::Duration;

    use bytes::Bytes;
    use futures_util::task::noop_waker;
    use prometheus_client::metrics::gauge::Gauge;
    use tokio::time::Instant;

    use super::super::flights::Load;
    use super::*;
    use crate::ingest::http::budget::Budget;
    use crate::ingest::identity::Gate;
    use crate::ingest::mqtt::hub::Hub;
    use tidegate_common::event::testing::sample;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_common::sys::clock::Clock;
    use tidegate_mqtt::broker::Published;
    use tidegate_mqtt::packet::{Connect, Publish, QoS};
    use tidegate_mqtt::testing::{anybody, connect};
    use tidegate_storage::journal::Meters;
    use tidegate_storage::outbox::testing::{self, Hung};

    fn enter(hub: &Hub) -> Seat {
        let seat = hub.enter();
        let connect = Connect { clean_start: false, session_expiry_s: Some(86_400), ..connect("press/7") };
        seat.turn(|turn| turn.connect(connect, anybody()));
        seat
    }

    /// Publishes the same QoS 2 message on every call.
    fn publish(seat: &Seat) -> Published {
        let (qos, topic, packet_id) = (QoS::ExactlyOnce, "devices/d/x".into(), PacketId::new(7));
        let publish = Publish { qos, topic, packet_id, payload: Bytes::from_static(b"1"), ..Publish::default() };
        seat.turn(|turn| turn.publish(publish)).0
    }

    /// Returns the message's event as a pending outbox write.
    fn under_way(hub: &Hub, hung: &Hung) -> Flights {
        let mut load = Load::new(hung.writer().batch());
        load.batch.push(&sample("x")).unwrap();
        load.carries(QoS::ExactlyOnce, PacketId::new(7));
        let mut flights = Flights::default();
        flights.push(load, Instant::now(), Budget::new(u64::MAX, Gauge::default()).lease());
        assert!(flights.poll(&mut Context::from_waker(&noop_waker()), hub.journal()).is_pending());
        flights
    }

    /// The client may reconnect after the deduplication window, when the outbox would store the message again.
    #[tokio::test]
    async fn a_qos_2_message_that_is_stored_after_the_end_of_its_connection_is_known() {
        let (_dir, config) = testing::config(&["telemetry"]);
        let hub = Hub::open(&config, &Clock::system(), &Meters::new(&Metrics::default()), &Gate::open()).unwrap();
        let (hung, tasks, seat) = (Hung::new("telemetry"), Tasks::new(), enter(&hub));
        assert!(matches!(publish(&seat), Published::New { .. }));
        leave(seat, under_way(&hub, &hung), &tasks);
        assert_eq!(hub.counts().connections, 0);
        assert_eq!(hung.answer(), [1]);
        let reported = async {
            while !hub.is_empty() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), reported).await.unwrap();
        assert!(matches!(publish(&enter(&hub)), Published::Answered));
        hub.close().await;
    }

    #[tokio::test]
    async fn a_gateway_that_stops_does_not_wait_for_a_disk_that_hangs() {
        let (_dir, config) = testing::config(&["telemetry"]);
        let hub = Hub::open(&config, &Clock::system(), &Meters::new(&Metrics::default()), &Gate::open()).unwrap();
        let (hung, tasks) = (Hung::new("telemetry"), Tasks::new());
        leave(enter(&hub), under_way(&hub, &hung), &tasks);
        assert!(!hub.is_empty());
        assert!(tasks.stop(Duration::from_secs(20)).await && hub.is_empty());
        hub.close().await;
    }
}
