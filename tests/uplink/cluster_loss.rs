//! Tests the permanent loss of one of two replicating clusters while it holds confirmed, unreplicated events. Every
//! acknowledged event must be in the database once.

use std::time::Duration;

use crate::support::binary;
use crate::support::broker::{Broker, Options};
use crate::support::cloud::Cloud;
use crate::support::eventually;
use crate::support::postgres::Postgres;
use crate::support::setup;
use crate::support::uplink::{InProcessUplink, config};
use tidegate_config::edge::Standby;

const WITHIN: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and Pulsar"]
async fn failover_resends_unreplicated_events_so_database_stores_each_once() {
    let dir = tempfile::tempdir().unwrap();
    let east = std::thread::spawn(Broker::pulsar);
    // Replication comes through the proxy as well.
    let west = Broker::pulsar_with(Options { proxied: true, ..Options::default() });
    let east = east.join().unwrap();
    setup::provision_replicated(binary(), dir.path(), [&east, &west], 2);
    let database = Postgres::start();
    let service = format!("service = \"{}\"", west.service_url());
    let mut cloud = Cloud::start_at(&service, "tidegate", &["telemetry"], &dir.path().join("cloud"), &database.sink());

    let mut config = config(&east.service_url(), "tidegate");
    config.uplink.cluster = "east".to_owned();
    config.uplink.standby = vec![Standby { cluster: "west".to_owned(), url: west.service_url() }];
    config.uplink.fail_over_after = Duration::from_secs(3);
    let mut edge = InProcessUplink::start(config);
    edge.append(3000, 10, 100).await;
    eventually("all is at the first", WITHIN, || edge.confirmed(), |confirmed| *confirmed == 3000).await;
    let replicated = cloud.wait_delivered(3000);
    assert_eq!(replicated["totals"]["duplicates_removed"], 0, "{replicated:#}");

    west.proxy().close();
    edge.append(2000, 10, 100).await;
    eventually("the first has confirmed more", WITHIN, || edge.confirmed(), |confirmed| *confirmed == 5000).await;
    edge.append(1000, 10, 100).await;
    east.kill9();
    edge.append(1000, 10, 100).await;
    west.proxy().open();
    eventually("the second takes over", WITHIN, || edge.confirmed(), |confirmed| *confirmed == 7000).await;

    let audit = cloud.wait_delivered(7000);
    let totals = &audit["totals"];
    assert_eq!((&totals["missing"], &totals["order_violations"]), (&0.into(), &0.into()), "{audit:#}");
    assert_eq!(
        database.sql("select count(*), count(distinct seq), min(seq), max(seq) from events"),
        "7000|7000|1|7000"
    );
    edge.disconnect().await;
}
