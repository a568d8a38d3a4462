//! Tests the IDs that a gateway gives to events without one.

use std::fs;
use std::process::Command;

use crate::support::gateway::Gateway;
use crate::support::mqtt::Options;
use crate::support::web;

/// Sends events by HTTP and MQTT in turn, stops the gateway, and returns their IDs as numbers.
async fn ids_of_one_run(gateway: &mut Gateway) -> Vec<u128> {
    let mut client = gateway.client(Options::v311("oven")).await;
    for _ in 0..10 {
        web::post(format!("{}/v1/devices/oven/events", gateway.url())).send_json(21.5).unwrap();
        client.publish_and_wait("devices/oven/telemetry", "21.5").await;
    }
    let events = gateway.stop_and_read_events().await;
    assert!(events.is_sorted_by_key(|event| &event.id), "IDs sort as text");
    events.iter().map(|event| uuid::Uuid::parse_str(&event.id).unwrap().as_u128()).collect()
}

#[tokio::test]
async fn event_ids_count_up_and_do_not_repeat_on_a_restored_disk() {
    let mut gateway = Gateway::builder().mqtt("").start();
    gateway.stop();
    let image = gateway.path("image");
    assert!(Command::new("cp").arg("-a").arg(gateway.data_dir()).arg(&image).status().unwrap().success());
    gateway.start_again();
    let first = ids_of_one_run(&mut gateway).await;

    fs::remove_dir_all(gateway.data_dir()).unwrap();
    fs::rename(image, gateway.data_dir()).unwrap();
    gateway.start_again();
    let second = ids_of_one_run(&mut gateway).await;

    for ids in [&first, &second] {
        assert_eq!(*ids, Vec::from_iter(ids[0]..ids[0] + 20));
    }
    assert!(first[0].abs_diff(second[0]) >= 1 << 48, "the second run could reach the IDs of the first");
}
