//! Gives a lane's checkpoint to the processes of one Pulsar cluster, because a position means other events in another.
//!
//! The lease is a row, because a session lock does not work through a pooler. It only keeps two clusters from taking
//! turns. The versions of the checkpoint's rows keep the events exact, also if the database's clock is wrong.

use std::time::Duration;

use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error};

use super::session::{Parameter, query};
use tidegate_cloud_config::{PostgresSink, Pulsar};

/// Time by which a lease outlasts the sink's `commit_after`. An idle writer renews it every 5 seconds, and a busy one
/// after a commit.
const MARGIN: Duration = Duration::from_secs(20);

/// No lease is this long. One that ends later was taken before the database's clock was set back, and has expired.
const LENGTH_MAX: Duration = Duration::from_secs(120);

pub struct Lease {
    statement: String,
    subscription: String,
    lane: String,
    service: String,
}

impl Lease {
    pub fn new(config: &PostgresSink, pulsar: &Pulsar, lane: &str) -> Self {
        let table = &config.table;
        let seconds = (config.commit_after + MARGIN).as_secs();
        let seconds_max = LENGTH_MAX.as_secs();
        let statement = format!(
            "insert into \"{table}_leases\" as lease values ($1, $2, $3, clock_timestamp() + interval '{seconds} s') \
             on conflict (subscription, lane) \
             do update set service = excluded.service, expires_at = excluded.expires_at \
             where lease.service = excluded.service \
               or lease.expires_at not between clock_timestamp() and clock_timestamp() + interval '{seconds_max} s' \
             returning 1"
        );
        Self {
            statement,
            subscription: pulsar.subscription.clone(),
            lane: lane.to_owned(),
            service: pulsar.service.clone(),
        }
    }

    /// Takes or renews the lease. Returns `false` if the processes of another cluster have it.
    pub async fn acquire(&self, client: &Client) -> Result<bool, Error> {
        let parameters: [Parameter<'_>; 3] =
            [(&self.subscription, Type::TEXT), (&self.lane, Type::TEXT), (&self.service, Type::TEXT)];
        let written = query(client, &self.statement, &parameters).await?;
        Ok(!written.is_empty())
    }
}
