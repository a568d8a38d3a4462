//! Opens a lane's producer on its saved route, and repairs what a copy or a restored broker has left behind.

use std::time::{Duration, Instant};

use super::LaneTask;
use crate::bulk::SHARED_BACKLOG_MAX;
use crate::error::LaneError;
use crate::open::{Destination, Producer};
use crate::resume::Resume;
use crate::route::{Routes, SequenceIds};
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::random;
use tidegate_pulsar::wire::Address;
use tidegate_storage::outbox::{OutboxReader, Seq};

/// How long a joined gateway's lane waits for a renewal before it sends to a broker that has lost events.
const RENEWAL_WAIT_MAX: Duration = Duration::from_secs(10);

/// The state that a lane keeps from one connection to the next.
pub struct Router<'a> {
    lane: &'a LaneTask,
    pub core: Resume,
    /// The producer name and the successor cluster whose sequence IDs `core` tracks.
    core_of: (String, Option<Address>),
    routes: Routes,
    saved: Routes,
    /// Start of the current series of attempts that found the producer name in use.
    busy_since: Option<Instant>,
    /// The first unconfirmed event at the last rewind. A lane with nothing to send again rewinds at every connection.
    rewound_at: Seq,
}

impl<'a> Router<'a> {
    pub async fn load(lane: &'a LaneTask, reader: &OutboxReader) -> Self {
        let file = lane.routes.clone();
        let routes: Routes = spawn_blocking(move || file.read()).await.unwrap_or_default();
        let core = Resume::new(reader.read_start() - 1, lane.limits);
        Self { lane, core, core_of: Default::default(), saved: routes.clone(), routes, busy_since: None, rewound_at: 0 }
    }

    /// Opens the producer at `url` and starts a session of `core`. If a copy of this outbox has used the
    /// producer name, this call fails and the next one uses a new name.
    pub async fn open(
        &mut self,
        reader: &OutboxReader,
        url: &str,
        (cluster, successor): (&str, &Option<Address>),
    ) -> Result<(Producer, SequenceIds), LaneError> {
        let lane = self.lane;
        let next = reader.first_unconfirmed();
        let ids = SequenceIds::new(reader.runs(), reader.last_durable());
        let name = ids.name(&lane.incarnation, &lane.name, cluster);
        let gateway = &ids.runs().current().gateway;
        let route = self.routes.select(&name, next);
        route.is_dedup_off = self.core.deduplicates().map_or(route.is_dedup_off, |on| !on);
        if reader.last_durable() >= next + SHARED_BACKLOG_MAX {
            lane.bulk.record(Instant::now());
        }
        let is_bulk = lane.bulk.is_recent(Instant::now());
        let opened = async {
            let producer = Destination { connector: &lane.connector, url, topic: &lane.topic, gateway, is_bulk };
            let producer = producer.open(&name, route).await?;
            Ok((producer.last_id.map(|id| ids.verify(id)).transpose()?, producer))
        };
        let opened: Result<_, LaneError> = opened.await;
        let is_busy = opened.as_ref().is_err_and(LaneError::is_name_busy);
        self.busy_since = is_busy.then(|| self.busy_since.unwrap_or_else(Instant::now));
        let is_held = self.busy_since.take_if(|since| since.elapsed() >= lane.busy_timeout).is_some();
        if is_held {
            lane.set_duplicate_identity(true);
        }
        if is_held || matches!(opened, Err(LaneError::Copy(_))) {
            route.rename(random::bits(), next);
        }
        let (last, producer) = opened?;
        let core_of = (producer.name.clone(), successor.clone());
        if self.core_of != core_of {
            self.core = Resume::new(reader.read_start() - 1, lane.limits);
            self.core_of = core_of;
        }
        // Pulsar forgets a producer that was idle for six hours. That is no reason to send a week again.
        let earliest = if last.is_some() { 0 } else { reader.recent_start() };
        let first_absent = route.first_absent(last).map(|from| from.max(earliest));
        if let Some(from) = first_absent.filter(|from| reader.rewind_to(*from)) {
            self.core.rewind(from);
            lane.resends.update(&lane.name, |resend| resend.drop_from(from));
            tracing::warn!(
                lane = lane.name,
                from,
                "the broker no longer knows events that it confirmed; sending those again that are still on disk"
            );
            // A cloud that has lost the registration sets the events aside until it has seen the receipt.
            if !lane.tag_secrets.is_empty() && std::mem::replace(&mut self.rewound_at, next) != next {
                let _ = tokio::time::timeout(RENEWAL_WAIT_MAX, lane.links.renew_after_rewind()).await;
            }
        }
        self.core.opened(last);
        self.save().await;
        Ok((producer, ids))
    }

    /// Opens a further producer beside the one that was opened last. Its name ends in `suffix`.
    pub async fn open_beside(
        &self,
        reader: &OutboxReader,
        url: &str,
        suffix: &str,
    ) -> Result<(Producer, SequenceIds), LaneError> {
        let lane = self.lane;
        let ids = SequenceIds::new(reader.runs(), reader.last_durable());
        let (name, mut route) = self.routes.current();
        let gateway = &ids.runs().current().gateway;
        let is_bulk = lane.bulk.is_recent(Instant::now());
        let destination = Destination { connector: &lane.connector, url, topic: &lane.topic, gateway, is_bulk };
        let producer = destination.open(&format!("{name}{suffix}"), &mut route).await?;
        Ok((producer, ids))
    }

    /// Saves the routes if they have changed. Delivery continues after a failure, because a full disk must drain. A
    /// route that is lost costs duplicates in the topic, never an event.
    async fn save(&mut self) {
        if self.routes == self.saved {
            return;
        }
        let file = self.lane.routes.clone();
        let routes = self.routes.clone();
        let written = spawn_blocking(move || file.write(&routes).map(|()| routes)).await;
        match written.map_err(std::io::Error::other).flatten() {
            Ok(routes) => self.saved = routes,
            Err(error) => {
                tracing::warn!(lane = self.lane.name, %error, "cannot save the lane's partition and producer name")
            }
        }
    }
}
