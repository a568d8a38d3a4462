//! Tests that pack downloads respect the rate limit and the data limits, and work across ledger boundaries.

use std::time::{Duration, Instant};

use pulsar::producer::Message;
use tidegate_fleet::artifact::Mode;
use tidegate_fleet::pack::PIECE_BYTES_MAX;

use super::site::{MIB, active, start_site};
use crate::support::gateway::zone_far_from_midnight;
use crate::support::models::{messages_out, noise};
use crate::support::pulsar_client::client;

const RATE: u64 = 512 << 10;

#[tokio::test(flavor = "multi_thread")]
async fn model_download_stays_within_configured_rate_limit() {
    let mut site = start_site("models-rate", "[models]\nrate = \"512KiB\"\n").await;
    let name = site.gateways[0].name.clone();
    // The broker closes a topic's ledger when the topic moves, and begins another.
    let one = site.version("anomaly", 1, noise(500, MIB), &[]);
    let topic = one.topic(&name);
    site.broker.admin("PUT", &topic.replace("persistent://", "persistent/"), "");
    let (first, second) = one.messages.split_at(one.messages.len() / 2);
    for (n, half) in [first, second].into_iter().enumerate() {
        let client = client(&site.broker.service_url()).await;
        let producer = client.producer().with_topic(&topic).with_name(format!("half-{n}"));
        let mut producer = producer.build().await.unwrap();
        for payload in half {
            let message = Message { payload: payload.clone(), ..Message::default() };
            producer.send_non_blocking(message).await.unwrap().await.unwrap();
        }
        producer.close().await.unwrap();
        site.broker.unload(topic.trim_start_matches("persistent://"));
    }
    let ledgers = site.broker.admin("GET", &format!("{}/internalStats", topic.replace("://", "/")), "");
    let ledgers: serde_json::Value = serde_json::from_str(&ledgers).unwrap();
    let used = ledgers["ledgers"].as_array().unwrap().iter().filter(|ledger| ledger["entries"] != 0).count();
    assert_eq!(used, 2, "{ledgers}");
    let number = site.assign(vec![one.assigned(Mode::Active)]).await;
    assert_eq!(site.model_outcome(number, one.version).await, active());
    assert!(site.current_model("anomaly").as_ref() == Some(&one.file));
    // The second message's position is unknown, so the header is read again and skipped.
    let (out, places) = (messages_out(&site.broker, &topic), one.messages.len() as u64);
    assert!(out <= places + 1, "{out} messages for {places}");

    // Sample the broker's sent bytes until the fetch ends.
    let two = site.version("anomaly", 2, noise(501, 7 * MIB / 2), &[]);
    site.publish(&two).await;
    let (number, begun) = (site.assign(vec![two.assigned(Mode::Active)]).await, Instant::now());
    let path = format!("{}/stats", two.topic(&name).replace("://", "/"));
    // Each count was taken at some moment within its range of time.
    let mut sent = vec![(Duration::ZERO..Duration::ZERO, 0)];
    let mut ended = false;
    while !ended {
        tokio::time::sleep(Duration::from_millis(100)).await;
        ended = site.fake_cloud().model(&name, number, 2).last().is_some_and(|last| *last == active());
        let (broker, path) = (site.broker.clone(), path.clone());
        let asked = begun.elapsed();
        let stats = tokio::task::spawn_blocking(move || broker.admin("GET", &path, "")).await.unwrap();
        let stats: serde_json::Value = serde_json::from_str(&stats).unwrap();
        // Pulsar 4.0.7 sometimes reports a lower count than before.
        let bytes = stats["bytesOutCounter"].as_u64().unwrap().max(sent.last().unwrap().1);
        sent.push((asked..begun.elapsed(), bytes));
        assert!(begun.elapsed() < Duration::from_secs(60), "{}", site.gateways[0].assert_running());
    }
    // The burst is one second's worth, and the broker may count requested messages slightly later.
    let slack = RATE + PIECE_BYTES_MAX as u64 + (PIECE_BYTES_MAX as u64 / 4);
    for (n, (from, before)) in sent.iter().enumerate() {
        for (to, after) in &sent[n..] {
            let time = to.end - from.start;
            let most = slack + (RATE as f64 * time.as_secs_f64()) as u64;
            assert!(after - before <= most, "{} bytes in {time:?}, at most {most}", after - before);
        }
    }
    let (took, bytes) = (begun.elapsed().as_secs_f64(), sent.last().unwrap().1);
    println!("{bytes} bytes in {took:.1} s at {RATE} bytes/s");
    assert!(took >= 5.0, "{took} s");
}

/// Each model is a single message, which alone would fit in the burst.
#[tokio::test(flavor = "multi_thread")]
async fn consecutive_model_downloads_share_one_rate_limit() {
    let mut site = start_site("models-together", "[models]\nrate = \"32KiB\"\n").await;
    let bytes = PIECE_BYTES_MAX * 7 / 8;
    let [one, two] =
        [("press", 1), ("pump", 2)].map(|(name, version)| site.version(name, version, noise(version, bytes), &[]));
    site.publish(&one).await;
    site.publish(&two).await;
    let begun = Instant::now();
    let number = site.assign(vec![one.assigned(Mode::Active), two.assigned(Mode::Active)]).await;
    for model in [&one, &two] {
        assert_eq!(site.model_outcome(number, model.version).await, active());
    }
    // The largest message, with its head, is a burst.
    let least = (2 * bytes - PIECE_BYTES_MAX - (8 << 10)) as f64 / f64::from(32 << 10);
    assert!(begun.elapsed().as_secs_f64() >= least, "{:?}, at least {least} s", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn model_download_pauses_at_data_limit_until_it_is_raised() {
    let mut site = start_site("models-limit", "").await;
    let gateway = &mut site.gateways[0];
    gateway.stop();
    gateway.edit_config("[uplink]\n", "[uplink]\nmax_per_day = \"1MiB\"\n");
    gateway.env.push(("TZ", zone_far_from_midnight()));
    gateway.start_again();
    let one = site.version("anomaly", 1, noise(501, 2 * MIB), &[]);
    site.publish(&one).await;
    let number = site.assign(vec![one.assigned(Mode::Active)]).await;

    let gateway = &mut site.gateways[0];
    gateway.wait_status("to pause", |status| status["downlink"]["models_wait_for"].to_string().contains("max_per_day"));
    let used = gateway.status()["traffic"]["wire_bytes_today"].as_u64().unwrap();
    assert!((MIB / 2..MIB).contains(&(used as usize)), "{used}");
    gateway.edit_config("max_per_day = \"1MiB\"", "max_per_day = \"10MiB\"");
    gateway.reload("configuration reloaded");
    assert_eq!(site.model_outcome(number, one.version).await, active());
}
