//! Tests that a server with a wrong clock deletes nothing early, says so, and deletes again later.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};

use crate::support::broker::Broker;
use crate::support::files::{event_files, is_parquet, read_lines};
use crate::support::postgres::Postgres;
use crate::support::running_time::RunningTime;
use crate::support::site::{CloudOptions, PATIENCE, Site};
use crate::support::web;

const DAY: Duration = Duration::from_secs(86_400);
const DAY_MS: i64 = 86_400_000;
const WARNING: &str = "the clock has jumped";

/// A cloud whose clocks the test controls, and a gateway whose clock is right.
struct TimedSite {
    site: Site,
    time: RunningTime,
    events: u64,
}

impl TimedSite {
    /// `more` has further sections of the cloud's configuration.
    fn start(tenant: &str, more: &str) -> Self {
        let sink = &format!("commit_after = \"50ms\"\nrotate_after = \"1s\"\nkeep_for = \"365d\"\n{more}");
        let mut site = Site::with_cloud(Broker::shared(), tenant, CloudOptions { sink, ..CloudOptions::default() });
        site.add_gateway("press-7", "20s", "");
        let time = RunningTime::build();
        site.clouds[0].env.extend(time.env());
        let mut timed = Self { site, time, events: 0 };
        timed.restart_with_error(0);
        timed
    }

    fn set_error(&mut self, days: i64) {
        self.time.set_clock(self.time.true_ms() + days * DAY_MS);
    }

    fn restart_with_error(&mut self, days: i64) {
        self.site.clouds[0].kill9();
        self.set_error(days);
        self.site.clouds[0].restart();
        self.site.wait(0, "/v1/status", |status| status["ready"] == true);
    }

    /// Stores an event, and waits until it is in a Parquet file.
    fn store_event(&mut self) {
        let events_before = self.stored_events();
        self.deliver_event();
        self.site.wait(0, "/v1/status", |_| self.stored_events() > events_before);
        self.wait_until_converted();
    }

    fn deliver_event(&mut self) {
        self.events += 1;
        let url = format!("{}/v1/devices/oven/events", self.site.gateways[0].url());
        web::post(url).send_json(json!({ "heat": self.events })).unwrap();
        self.site.wait(0, "/v1/audit", |audit| audit["totals"]["delivered"] == self.events);
    }

    fn wait_until_converted(&self) {
        let is_converted = || event_files(&self.lane()).is_ok_and(|files| files.iter().all(|file| is_parquet(file)));
        self.site.wait(0, "/v1/status", |_| is_converted());
    }

    fn lane(&self) -> PathBuf {
        self.site.path("cloud-0/events/telemetry")
    }

    fn stored_events(&self) -> usize {
        read_lines(&self.lane()).unwrap().len()
    }

    /// Lets eleven minutes pass, and again each second until `is_done`.
    fn run_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        let begun = Instant::now();
        let mut skips = 0;
        while !is_done(self) {
            assert!(begun.elapsed() < PATIENCE, "still waiting for {what}");
            if begun.elapsed().as_secs() >= skips {
                self.time.skip(Duration::from_secs(11 * 60));
                skips += 1;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Lets time pass until the sink has deleted what it takes for old. The second file shows that a round has ended.
    fn run_retention(&mut self) {
        let lane = self.site.path("cloud-0/events/former-lane");
        fs::create_dir_all(&lane).unwrap();
        let old_file = lane.join("2020-01-01T00-00-00Z-000001.ndjson.zst");
        for _ in 0..2 {
            File::create(&old_file).unwrap().set_modified(SystemTime::now() - 2000 * DAY).unwrap();
            self.run_until("the deletion of an old file", |_| !old_file.exists());
        }
    }

    fn wait_warning(&self, is_expected: bool) {
        let is_as_expected = |part: &Value| part.to_string().contains(WARNING) == is_expected;
        self.site.wait(0, "/v1/status", |status| is_as_expected(&status["lanes"][0]["problems"]));
        self.site.wait(0, "/v1/alerts", |alerts| alerts["items"].is_array() && is_as_expected(&alerts["items"]));
    }
}

#[test]
fn server_clock_that_is_ahead_deletes_nothing_for_a_week() {
    let mut timed = TimedSite::start("clock-ahead", "");
    timed.store_event();
    let first_ms = timed.time.true_ms();
    timed.site.wait(0, "/v1/devices", |page| page["total"] == 1);

    timed.set_error(400);
    timed.run_retention();
    assert_eq!(timed.stored_events(), 1);
    timed.wait_warning(true);
    assert!(timed.site.clouds[0].log().contains(WARNING));
    timed.set_error(0);
    timed.wait_warning(false);

    timed.restart_with_error(6 * 365);
    assert!(timed.site.cli(0, &["doctor"]).1.contains(WARNING));
    timed.run_retention();
    assert_eq!(timed.stored_events(), 1);
    timed.set_error(0);
    timed.wait_warning(false);
    let from = tidegate_common::event::Timestamp::from_unix_ms(first_ms - DAY_MS);
    let chart = format!("/v1/series?device=oven&name=heat&from={from}");
    timed.site.wait(0, &chart, |chart| chart["series"][0]["points"][0].is_array());

    timed.restart_with_error(6 * 365);
    timed.time.skip(7 * DAY);
    timed.run_until("the deletion after a week", |timed| timed.stored_events() == 0);
    timed.wait_warning(false);
}

#[test]
fn files_from_a_wrong_clock_expire_by_their_true_age() {
    let mut timed = TimedSite::start("clock-stamps", "");
    timed.set_error(6 * 365);
    timed.wait_warning(true);
    timed.store_event();
    timed.restart_with_error(-500);
    timed.store_event();
    timed.set_error(0);
    timed.run_retention();

    timed.time.skip(360 * DAY);
    timed.run_retention();
    assert_eq!(timed.stored_events(), 2);
    timed.time.skip(6 * DAY);
    timed.run_until("the deletion after a year", |timed| timed.stored_events() == 0);
}

#[test]
fn events_from_just_between_a_jump_back_and_a_kill_are_kept() {
    let mut timed = TimedSite::start("clock-kill", "");
    for days in [-500, -600, -700] {
        timed.set_error(days);
        timed.deliver_event();
        timed.restart_with_error(0);
        timed.run_retention();
        timed.wait_until_converted();
        assert_eq!(timed.stored_events() as u64, timed.events);
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn rows_expire_by_their_true_age_whichever_clock_is_wrong() {
    let database = Postgres::start();
    let mut timed = TimedSite::start("clock-rows", &(database.sink() + "keep_for = \"365d\"\n"));
    let insert = |name: &str, days_ago: i64| {
        let time = format!("now() - interval '{days_ago} days'");
        database.sql(&format!(
            "insert into events (gateway, run, lane, seq, time, received_at) \
             values ('{name}', 'a', 'b', 1, {time}, {time})"
        ));
    };
    let names = || database.sql("select string_agg(gateway, ' ' order by gateway) from events").trim().to_owned();

    // The database's clock is 500 days ahead of the server's. Or both were behind when the row arrived.
    timed.restart_with_error(-500);
    insert("new", 500);
    insert("old", 900);
    timed.run_until("the deletion of an old row", |_| !names().contains("old"));
    assert_eq!(names(), "new");

    timed.set_error(0);
    insert("old", 400);
    timed.run_until("the deletion of another old row", |_| !names().contains("old"));
    assert_eq!(names(), "new");
}
