//! Reads the notice with which a broker sends its clients to another cluster (blue/green migration, PIP-188). `[pure]`
//!
//! The `pulsar` crate's message types end at protocol version 19, so they lack this command, `CommandTopicMigrated`.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::address::Address;
use super::error::LinkError;

/// The command's type, which is also its field number in `BaseCommand` (PulsarApi.proto).
pub(super) const TOPIC_MIGRATED: u32 = 68;

/// Field numbers of `brokerServiceUrl` and `brokerServiceUrlTls` in the command.
const URL: u32 = 3;
const URL_TLS: u32 = 4;

/// The service URLs of the cluster that a topic has migrated to.
#[derive(Debug)]
pub struct MigrationNotice {
    url: Option<String>,
    url_tls: Option<String>,
}

impl MigrationNotice {
    /// Reads the notice from an encoded `BaseCommand`. An unreadable URL counts as missing.
    pub(super) fn decode(command: &[u8]) -> Self {
        let notice = field(command, TOPIC_MIGRATED).unwrap_or_default();
        let url = |number| String::from_utf8(field(notice, number)?.to_vec()).ok();
        Self { url: url(URL), url_tls: url(URL_TLS) }
    }

    /// Converts a broker's topic migration notice into an error that holds the new cluster's address.
    ///
    /// With `needs_tls`, that is never a plaintext address.
    pub fn into_error(self, broker: &str, needs_tls: bool) -> LinkError {
        // A service URL may list several hosts.
        let first_host = |url: Option<String>| Address::parse(url?.split(',').next()?).ok();
        let secure = first_host(self.url_tls).map(|address| Address { tls: true, ..address });
        let broker = broker.to_owned();
        match first_host(self.url).filter(|address| address.tls == needs_tls).or(secure) {
            Some(to) => LinkError::Migrated { broker, to },
            None => LinkError::MigratedWithoutAddress { broker },
        }
    }
}

/// Returns the ID of the producer or consumer that an encoded `BaseCommand` sends to another cluster, if it does.
pub(super) fn resource_id(command: &[u8]) -> Option<u64> {
    let mut notice = field(command, TOPIC_MIGRATED)?;
    // It is the first field.
    decode_key(&mut notice).ok().filter(|key| *key == (1, WireType::Varint))?;
    decode_varint(&mut notice).ok()
}

/// Returns the content of the length-delimited field `number` of a protobuf message.
fn field(mut message: &[u8], number: u32) -> Option<&[u8]> {
    loop {
        let (found, kind) = decode_key(&mut message).ok()?;
        if (found, kind) == (number, WireType::LengthDelimited) {
            let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
            return message.get(..length);
        }
        skip_field(kind, found, &mut message, DecodeContext::default()).ok()?;
    }
}

#[cfg(test)]
mod tests {
    use prost::encoding::{bytes, string, uint64};

    use super::*;

    /// Returns the address that a client gets from a notice with these URLs.
    fn successor(url: &str, url_tls: &str, is_tls: bool) -> Option<String> {
        let (mut notice, mut command) = (Vec::new(), Vec::new());
        uint64::encode(1, &7, &mut notice);
        string::encode(URL, &url.to_owned(), &mut notice);
        string::encode(URL_TLS, &url_tls.to_owned(), &mut notice);
        uint64::encode(1, &u64::from(TOPIC_MIGRATED), &mut command);
        bytes::encode(TOPIC_MIGRATED, &notice, &mut command);
        match MigrationNotice::decode(&command).into_error("blue:6650", is_tls) {
            LinkError::Migrated { to, .. } => Some(to.to_string()),
            _ => None,
        }
    }

    #[test]
    fn cluster_migration_never_downgrades_from_tls() {
        for (url, url_tls, is_tls, expected) in [
            ("pulsar://green", "pulsar+ssl://green", false, Some("pulsar://green:6650")),
            ("pulsar://green", "pulsar+ssl://green", true, Some("pulsar+ssl://green:6651")),
            ("pulsar://green", "pulsar://green:7000", true, Some("pulsar+ssl://green:7000")),
            ("pulsar://green", "", true, None),
            ("pulsar://a:7000,b:7000", "", false, Some("pulsar://a:7000")),
            ("http://green", "", false, None),
        ] {
            assert_eq!(successor(url, url_tls, is_tls).as_deref(), expected, "{url} {url_tls}");
        }
    }
}
