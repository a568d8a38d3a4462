//! A device that connects over MQTT for each message.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;

use serde_json::Value;

use super::PATIENCE;
use crate::support::mqtt::{Options, Reply, packet, parse, publish_bytes, split, text, variable};

const PUBLISH_QOS_1: u8 = 0x32;
const CONTENT_TYPE: u8 = 0x03;
const USER_PROPERTY: u8 = 0x26;
/// Reason codes from this one on are refusals.
const FIRST_REFUSAL: u8 = 0x80;

/// Publishes the CloudEvent `event` in binary mode, and returns whether it was acknowledged.
pub fn publish(port: u16, event: &Value) -> io::Result<bool> {
    let device = event["subject"].as_str().unwrap();
    let mut properties = [vec![CONTENT_TYPE], text("application/json")].concat();
    for (name, value) in event.as_object().unwrap().iter().filter(|(name, _)| *name != "data") {
        properties.extend([vec![USER_PROPERTY], text(name), text(value.as_str().unwrap())].concat());
    }
    let topic = text(&format!("devices/{device}/reading"));
    let packet_id = vec![0, 1];
    let body = [topic, packet_id, variable(properties.len()), properties, event["data"].to_string().into_bytes()];

    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let publish = packet(PUBLISH_QOS_1, &body.concat());
    Ok(ask(&mut stream, &Options::new(device).bytes(), true)? && ask(&mut stream, &publish, true)?)
}

/// Publishes a number with MQTT 3.1.1, and returns whether it was acknowledged.
pub fn publish_v311(port: u16, topic: &str) -> io::Result<bool> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let publish = publish_bytes(false, topic, b"1", 1, 1);
    Ok(ask(&mut stream, &Options::v311("plug").bytes(), false)? && ask(&mut stream, &publish, false)?)
}

/// Sends a packet, and returns whether the gateway has accepted it.
fn ask(stream: &mut TcpStream, request: &[u8], is_v5: bool) -> io::Result<bool> {
    stream.write_all(request)?;
    let mut received = Vec::new();
    loop {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        received.extend(byte);
        let Some((first, body, _)) = split(&received) else { continue };
        return match parse(first, &body, is_v5) {
            Reply::Connack { reason, .. } | Reply::Puback { reason, .. } => Ok(reason < FIRST_REFUSAL),
            other => Err(io::Error::other(format!("{other:?}"))),
        };
    }
}
