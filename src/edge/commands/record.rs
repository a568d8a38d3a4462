//! Binary format of the command journal's records. Replaying them in order restores the state. `[pure]`
//!
//! ```text
//! record  version u8 · kind u8 · fields
//! text    length u16 · UTF-8        (an absent content type is encoded as empty)
//! bytes   length u32 · bytes
//! ```
//! All numbers are little-endian. The journal's frames carry the checksum.

use std::sync::Arc;

use bytes::Bytes;
use strum::VariantArray as _;

use super::command::{Command, CommandHash, Config, FinishedCommand, Millis, Outcome, Status};
use tidegate_common::sys::fields::{FieldReader, FieldWriter};
use tidegate_storage::journal::timeline::{SAMPLE_LEN, TimeSample};

/// Format version of the records. Readers reject any other version.
pub const VERSION: u8 = 1;

/// One change to the commands or device configurations, as stored in the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandRecord {
    /// A command was queued for a device. Journal compaction rewrites this record for every command that is still
    /// pending.
    Added(Arc<Command>),
    /// A command finished with the given outcome.
    Ended {
        device: Arc<str>,
        id: Arc<str>,
        outcome: Outcome,
        closed: Millis,
        /// Whether the result event has been stored in the outbox.
        reported: bool,
    },
    /// The result event of an expired or canceled command was stored in the outbox.
    Reported {
        device: Arc<str>,
        id: Arc<str>,
    },
    /// The full state of a finished command. Written only by compaction.
    Closed(Arc<FinishedCommand>),
    Config(Arc<Config>),
    NoConfig {
        device: Arc<str>,
    },
    /// A periodic clock reading, saved so that commands still expire if the wall clock resets at a restart.
    Time(TimeSample),
    /// A pending command was published over MQTT, so it need not be sent to subscribers again after a restart.
    Published {
        device: Arc<str>,
        id: Arc<str>,
    },
    /// A version of a device's configuration was published over MQTT.
    ConfigPublished {
        device: Arc<str>,
        version: u64,
    },
    /// A device has fetched a version of its configuration.
    ConfigFetched {
        device: Arc<str>,
        version: u64,
    },
    /// The sender of a waiting command, written after its `Added` record. Absent for commands from the cloud.
    Sender {
        device: Arc<str>,
        id: Arc<str>,
        /// The operator's name, or empty for an anonymous sender.
        sender: Arc<str>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    #[error("the command record has version {0}, but this Tidegate reads only version {VERSION}")]
    Version(u8),
    #[error("malformed record in the command journal")]
    Malformed,
}

const ADDED: u8 = 1;
const ENDED: u8 = 2;
const REPORTED: u8 = 3;
const CLOSED: u8 = 4;
const CONFIG: u8 = 5;
const NO_CONFIG: u8 = 6;
const TIME: u8 = 7;
const PUBLISHED: u8 = 8;
const CONFIG_PUBLISHED: u8 = 9;
const SENDER: u8 = 10;
const CONFIG_FETCHED: u8 = 11;

impl CommandRecord {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = FieldWriter(vec![VERSION]);
        match self {
            Self::Added(c) => {
                out.u8(ADDED);
                texts(&mut out, &[&c.device, &c.id, &c.name, c.content_type.as_deref().unwrap_or_default()]);
                u64s(&mut out, &[c.seq, c.created, c.expires]);
                out.bytes(&c.payload);
            }
            Self::Ended { device, id, outcome, closed, reported } => {
                out.u8(ENDED);
                texts(&mut out, &[device, id]);
                put_outcome(&mut out, outcome, *reported);
                u64s(&mut out, &[*closed]);
            }
            Self::Reported { device, id } => {
                out.u8(REPORTED);
                texts(&mut out, &[device, id]);
            }
            Self::Closed(c) => {
                out.u8(CLOSED);
                texts(&mut out, &[&c.device, &c.id, &c.name]);
                put_outcome(&mut out, &c.outcome, c.reported);
                u64s(&mut out, &[c.seq, c.created, c.expires, c.closed]);
                out.0.extend_from_slice(&c.digest.0.to_le_bytes());
            }
            Self::Config(c) => {
                out.u8(CONFIG);
                texts(&mut out, &[&c.device, c.content_type.as_deref().unwrap_or_default()]);
                u64s(&mut out, &[c.version, c.updated]);
                out.bytes(&c.payload);
            }
            Self::NoConfig { device } => {
                out.u8(NO_CONFIG);
                texts(&mut out, &[device]);
            }
            Self::Time(reading) => {
                out.u8(TIME);
                out.0.extend_from_slice(&reading.encode());
            }
            Self::Published { device, id } => {
                out.u8(PUBLISHED);
                texts(&mut out, &[device, id]);
            }
            Self::Sender { device, id, sender } => {
                out.u8(SENDER);
                texts(&mut out, &[device, id, sender]);
            }
            Self::ConfigFetched { device, version } => {
                out.u8(CONFIG_FETCHED);
                texts(&mut out, &[device]);
                u64s(&mut out, &[*version]);
            }
            Self::ConfigPublished { device, version } => {
                out.u8(CONFIG_PUBLISHED);
                texts(&mut out, &[device]);
                u64s(&mut out, &[*version]);
            }
        }
        out.0
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut from = FieldReader(bytes);
        if let Some(version) = from.u8().filter(|version| *version != VERSION) {
            return Err(RecordError::Version(version));
        }
        read(&mut from).filter(|_| from.0.is_empty()).ok_or(RecordError::Malformed)
    }
}

/// Writes each string with a 16-bit length prefix. The limits in the `command` module keep all strings far below 64
/// KiB.
fn texts(out: &mut FieldWriter, texts: &[&str]) {
    texts.iter().for_each(|text| out.text(text));
}

fn u64s(out: &mut FieldWriter, numbers: &[u64]) {
    numbers.iter().for_each(|n| out.u64(*n));
}

fn put_outcome(out: &mut FieldWriter, outcome: &Outcome, reported: bool) {
    out.u8(match outcome.status {
        Status::Done => 0,
        Status::Failed => 1,
        Status::Rejected => 2,
        Status::Expired => 3,
        Status::Cancelled => 4,
    });
    out.u8(u8::from(reported));
    out.bytes(&outcome.detail);
}

fn read(from: &mut FieldReader<'_>) -> Option<CommandRecord> {
    Some(match from.u8()? {
        ADDED => CommandRecord::Added(Arc::new(Command {
            device: from.text()?.into(),
            id: from.text()?.into(),
            name: from.text()?.to_owned(),
            content_type: optional(from)?,
            seq: from.u64()?,
            created: from.u64()?,
            expires: from.u64()?,
            payload: bytes(from)?,
        })),
        ENDED => {
            let device = from.text()?.into();
            let id = from.text()?.into();
            let (outcome, reported) = outcome(from)?;
            CommandRecord::Ended { device, id, outcome, reported, closed: from.u64()? }
        }
        REPORTED => CommandRecord::Reported { device: from.text()?.into(), id: from.text()?.into() },
        CLOSED => CommandRecord::Closed(Arc::new(closed(from)?)),
        CONFIG => CommandRecord::Config(Arc::new(Config {
            device: from.text()?.into(),
            content_type: optional(from)?,
            version: from.u64()?,
            updated: from.u64()?,
            payload: bytes(from)?,
        })),
        NO_CONFIG => CommandRecord::NoConfig { device: from.text()?.into() },
        TIME => CommandRecord::Time(TimeSample::decode(from.take(SAMPLE_LEN)?)?),
        PUBLISHED => CommandRecord::Published { device: from.text()?.into(), id: from.text()?.into() },
        SENDER => {
            CommandRecord::Sender { device: from.text()?.into(), id: from.text()?.into(), sender: from.text()?.into() }
        }
        CONFIG_PUBLISHED => CommandRecord::ConfigPublished { device: from.text()?.into(), version: from.u64()? },
        CONFIG_FETCHED => CommandRecord::ConfigFetched { device: from.text()?.into(), version: from.u64()? },
        _ => return None,
    })
}

fn optional(from: &mut FieldReader<'_>) -> Option<Option<String>> {
    from.text().map(|text| (!text.is_empty()).then(|| text.to_owned()))
}

fn bytes(from: &mut FieldReader<'_>) -> Option<Bytes> {
    from.bytes().map(Bytes::copy_from_slice)
}

fn outcome(from: &mut FieldReader<'_>) -> Option<(Outcome, bool)> {
    let status = *Status::VARIANTS.get(usize::from(from.u8()?))?;
    let reported = from.bool()?;
    Some((Outcome { status, detail: bytes(from)? }, reported))
}

fn closed(from: &mut FieldReader<'_>) -> Option<FinishedCommand> {
    let device = from.text()?.into();
    let id = from.text()?.into();
    let name = from.text()?.to_owned();
    let (outcome, reported) = outcome(from)?;
    Some(FinishedCommand {
        device,
        id,
        name,
        outcome,
        reported,
        seq: from.u64()?,
        created: from.u64()?,
        expires: from.u64()?,
        closed: from.u64()?,
        digest: CommandHash(u128::from_le_bytes(from.array()?)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidegate_common::formats::Sample;

    fn command() -> Arc<Command> {
        Arc::new(Command {
            device: "dev-1".into(),
            id: "c1".into(),
            seq: 7,
            name: "open".into(),
            content_type: Some("text/plain".into()),
            payload: Bytes::from_static(b"50 %"),
            created: 1,
            expires: 2,
        })
    }

    fn every() -> Vec<CommandRecord> {
        let (device, id): (Arc<str>, Arc<str>) = ("dev-1".into(), "c1".into());
        let outcome = Outcome { status: Status::Failed, detail: Bytes::from_static(b"\"stuck\"") };
        let closed = FinishedCommand {
            device: device.clone(),
            id: id.clone(),
            seq: 7,
            name: "open".into(),
            digest: CommandHash(0x0102_0304),
            created: 1,
            expires: 2,
            outcome: outcome.clone(),
            closed: 3,
            reported: true,
        };
        let config = Config {
            device: device.clone(),
            version: 4,
            content_type: None,
            payload: Bytes::from_static(b"{}"),
            updated: 5,
        };
        let mut records = vec![
            CommandRecord::Added(command()),
            CommandRecord::Ended { device: device.clone(), id: id.clone(), outcome, closed: 3, reported: false },
            CommandRecord::Reported { device: device.clone(), id: id.clone() },
            CommandRecord::Closed(Arc::new(closed)),
            CommandRecord::Config(Arc::new(config)),
            CommandRecord::NoConfig { device: device.clone() },
            CommandRecord::Time(TimeSample { line_ms: 9, wall_ms: -1 }),
            CommandRecord::Published { device: device.clone(), id: id.clone() },
            CommandRecord::ConfigPublished { device: device.clone(), version: 4 },
            CommandRecord::Sender { device: device.clone(), id: id.clone(), sender: "boss".into() },
            CommandRecord::ConfigFetched { device: device.clone(), version: 4 },
        ];
        let ended = Status::VARIANTS.iter().map(|&status| CommandRecord::Ended {
            device: device.clone(),
            id: id.clone(),
            outcome: Outcome::plain(status),
            closed: 3,
            reported: true,
        });
        records.extend(ended);
        records
    }

    #[test]
    fn command_records_round_trip_and_reject_wrong_lengths() {
        for record in every() {
            let bytes = record.encode();
            assert_eq!(CommandRecord::decode(&bytes), Ok(record.clone()));
            for end in 0..bytes.len() {
                assert!(CommandRecord::decode(&bytes[..end]).is_err(), "{record:?} cut at {end}");
            }
            assert!(CommandRecord::decode(&[&bytes[..], &[0]].concat()).is_err());
        }
        assert_eq!(CommandRecord::decode(&[2, ADDED]), Err(RecordError::Version(2)));
    }

    /// Written by version 1; every later version must read it.
    #[test]
    fn golden_command_records_round_trip() {
        let records: Vec<Vec<u8>> = every().iter().map(CommandRecord::encode).collect();
        Sample::named("command-records.hex").check_records(&records);
        for (record, bytes) in every().into_iter().zip(&records) {
            assert_eq!(CommandRecord::decode(bytes), Ok(record));
        }
        assert_eq!(CommandRecord::decode(&[VERSION, 99]), Err(RecordError::Malformed), "an unknown kind is skipped");
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn command_record_decoder_never_panics_on_random_bytes(
            noise in proptest::collection::vec(any::<u8>(), 0..80),
            kind in 0..12_u8
        ) {
            let _ = CommandRecord::decode(&noise);
            let _ = CommandRecord::decode(&[&[VERSION, kind], &noise[..]].concat());
        }
    }
}
