//! Devices with random readings and unruly times, and their requests.

use std::assert_matches;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use serde_json::{Value, json};

use super::oracle::Sent;
use crate::support::mqtt::{Options, PATIENCE, Reply, packet, parse, split, text};
use crate::support::random::Random;
use crate::support::web;
use tidegate_common::event::Timestamp;

/// The time at which the slow clocks start. It is years behind.
const SLOW_START_MS: i64 = 1_600_000_000_000;

pub struct Devices {
    random: Random,
    events: u64,
    slow_ms: i64,
    kwh: u64,
}

/// Events that are sent together.
#[derive(Clone)]
pub struct Request {
    pub events: Vec<Sent>,
    is_mqtt: bool,
}

impl Devices {
    pub fn new(seed: u64) -> Self {
        Self { random: Random::seeded(seed), events: 0, slow_ms: SLOW_START_MS, kwh: 0 }
    }

    /// Returns the next request to a gateway whose table has windows of `every_s`.
    pub fn request(&mut self, every_s: Option<i64>, now_ms: i64) -> Request {
        let is_mqtt = self.random.below(3) == 0;
        let count = if is_mqtt { 1 } else { 1 + self.random.below(8) };
        Request { events: (0..count).map(|_| self.event(every_s, now_ms)).collect(), is_mqtt }
    }

    /// Returns a time of the slow clocks that lies up to `within_ms` back. Many such times are equal.
    pub fn past_ms(&mut self, within_ms: u64) -> i64 {
        self.slow_ms - 250 * self.random.below(within_ms / 250).cast_signed()
    }

    fn event(&mut self, every_s: Option<i64>, now_ms: i64) -> Sent {
        self.events += 1;
        self.slow_ms += 250 * self.random.below(2).cast_signed();
        let (device, time_ms, data) = match self.random.below(12) {
            0..=2 => ("pump-without-clock", None, self.fields()),
            3..=4 => ("pump-on-time", Some(now_ms - self.random.below(1500).cast_signed()), self.fields()),
            5..=6 => ("pump-slow", Some(self.past_ms(2000)), self.fields()),
            7 => ("pump-slow", Some(self.past_ms(60_000)), self.fields()),
            8 => ("pump-with-packs", Some(self.slow_ms), self.pack()),
            9 => ("door", None, self.fields()),
            10 => ("pump-slow", None, json!("serviced")),
            _ => ("pump-slow", None, Value::Null),
        };
        let window_s = every_s.filter(|_| device != "door" && (data.is_object() || data.is_array()));
        let id = format!("event-{}", self.events);
        let mut event = json!({ "specversion": "1.0", "id": id, "source": "/", "type": "reading", "subject": device });
        if let Some(time_ms) = time_ms {
            event["time"] = Timestamp::from_unix_ms(time_ms).to_string().into();
        }
        if data.is_null() {
            event["datacontenttype"] = "image/jpeg".into();
            event["data_base64"] = "/9j/4AAQ".into();
        } else {
            event["data"] = data;
        }
        Sent { event, window_s }
    }

    fn fields(&mut self) -> Value {
        self.kwh = if self.random.below(15) == 0 { 0 } else { self.kwh + self.random.below(5) };
        let number = self.random.below(400) as f64 / 4.0 - 20.125;
        let mut fields = json!({ "t": self.pick(&json!([number, number, number, -127, null])) });
        for (name, choices) in [
            ("kwh", json!([self.kwh])),
            ("running", json!([true, false])),
            ("mode", json!(["idle", "fill", "drain", 7, null])),
        ] {
            if self.random.below(4) > 0 {
                fields[name] = self.pick(&choices);
            }
        }
        fields
    }

    /// Returns SenML whose readings can lie in several windows.
    fn pack(&mut self) -> Value {
        let mut records: Vec<Value> = Vec::new();
        for _ in 0..3 {
            let record = json!({ "n": "level", "t": self.past_ms(6000) / 1000, "v": self.random.below(100) });
            // A second value of the same time would get a series of its own.
            if records.iter().all(|earlier| earlier["t"] != record["t"]) {
                records.push(record);
            }
        }
        records.into()
    }

    fn pick(&mut self, choices: &Value) -> Value {
        choices[self.random.below(choices.as_array().unwrap().len() as u64) as usize].clone()
    }
}

impl Request {
    /// Returns whether the gateway has acknowledged the events.
    pub fn send(&self, url: &str, mqtt: SocketAddr) -> bool {
        if self.is_mqtt {
            return publish(mqtt, &self.events[0].event).is_ok();
        }
        let batch: Value = self.events.iter().map(|sent| sent.event.clone()).collect();
        let request = web::post(format!("{url}/v1/events")).content_type("application/cloudevents-batch+json");
        request.send(batch.to_string()).is_ok()
    }
}

fn publish(address: SocketAddr, event: &Value) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    exchange(&mut stream, &Options::new("device").bytes())?;
    let topic = text(&format!("devices/{}/telemetry", event["subject"].as_str().unwrap()));
    let content_type = [vec![0x03], text("application/cloudevents+json")].concat();
    let id_and_length = vec![0, 1, u8::try_from(content_type.len()).unwrap()];
    let body = [topic, id_and_length, content_type, event.to_string().into_bytes()].concat();
    let reply = exchange(&mut stream, &packet(0x32, &body))?;
    assert_matches!(reply, Reply::Puback { reason: 0 | 0x10, .. });
    Ok(())
}

fn exchange(stream: &mut TcpStream, request: &[u8]) -> std::io::Result<Reply> {
    stream.write_all(request)?;
    let mut read = Vec::new();
    loop {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        read.extend(byte);
        if let Some((first, body, _)) = split(&read) {
            return Ok(parse(first, &body, true));
        }
    }
}
