//! One connection of rumqttc's client, with a clean session.
//!
//! The protocol is MQTT 5.0, because a 3.1.1 broker may acknowledge a message that it refuses. A connection is never
//! used after an error: rumqttc 0.25.1 would connect again, and silently drop the messages in flight.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use rumqttc::v5::mqttbytes::v5::{DisconnectReasonCode, Packet, PubAckReason};
use rumqttc::v5::mqttbytes::{Error as PacketError, QoS};
use rumqttc::v5::{AsyncClient, ConnectionError, Event, EventLoop, MqttOptions, StateError};
use rumqttc::{NetworkOptions, TlsConfiguration, Transport};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use tidegate_cloud_config::MqttSink;
use tidegate_common::security::tls::{self, TlsError};
use tidegate_common::sys::{files, random};

/// Maximum number of messages that wait for their acknowledgment. The broker can ask for fewer.
pub const IN_FLIGHT_MAX: u16 = 100;

/// Time limit for connecting, and for each acknowledgment.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// What remains of that limit once the process is stopping.
const STOPPING_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which an idle connection reads its socket, and sends a ping if one is due.
const IDLE_POLL: Duration = Duration::from_millis(10);

/// The most bytes that a PUBLISH packet has besides its topic and payload.
const HEADER_BYTES_MAX: usize = 10;
/// The reason code "Packet too large". Mosquitto 2.0.11 puts it into a PUBACK, where MQTT does not allow it.
const PACKET_TOO_LARGE: u8 = 0x95;

pub struct Message {
    pub topic: String,
    pub payload: Bytes,
}

pub struct Connection {
    client: AsyncClient,
    events: EventLoop,
    packet_bytes_max: Option<u32>,
    stopping: CancellationToken,
}

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("cannot read password_file {}: {reason}", path.display())]
    Password { path: PathBuf, reason: String },
    #[error(transparent)]
    Trust(#[from] Box<TlsError>),
    #[error(transparent)]
    Connection(Box<ConnectionError>),
    #[error("no response in time")]
    Timeout,
    #[error("the topic is invalid")]
    InvalidTopic,
    #[error("the message is too large")]
    TooLarge,
    #[error("the broker answered {0:?}")]
    Refused(PubAckReason),
}

impl ClientError {
    /// Returns whether a message is at fault, so that every further attempt would fail too.
    pub fn is_about_content(&self) -> bool {
        matches!(self, Self::InvalidTopic | Self::TooLarge | Self::Refused(PubAckReason::PayloadFormatInvalid))
    }
}

impl From<ConnectionError> for ClientError {
    fn from(error: ConnectionError) -> Self {
        match error {
            ConnectionError::MqttState(
                StateError::Deserialization(PacketError::InvalidConnectReturnCode(PACKET_TOO_LARGE))
                | StateError::ServerDisconnect { reason_code: DisconnectReasonCode::PacketTooLarge, .. },
            ) => Self::TooLarge,
            ConnectionError::MqttState(StateError::ServerDisconnect {
                reason_code: DisconnectReasonCode::TopicNameInvalid,
                ..
            }) => Self::InvalidTopic,
            other => Self::Connection(Box::new(other)),
        }
    }
}

impl Connection {
    /// Reads the password and the certificates on every call, so that rotated files take effect.
    pub async fn open(config: &MqttSink, stopping: &CancellationToken) -> Result<Self, ClientError> {
        let (client, events) = AsyncClient::new(options(config)?, IN_FLIGHT_MAX.into());
        let mut connection = Self { client, events, packet_bytes_max: None, stopping: stopping.clone() };
        let accepted = connection
            .wait_for(|packet| if let Packet::ConnAck(accepted) = packet { Some(accepted) } else { None })
            .await?;
        connection.packet_bytes_max = accepted.properties.and_then(|properties| properties.max_packet_size);
        Ok(connection)
    }

    /// Returns whether `message` is within the limit that the broker has announced.
    pub fn can_carry(&self, message: &Message) -> bool {
        let bytes = HEADER_BYTES_MAX + message.topic.len() + message.payload.len();
        self.packet_bytes_max.is_none_or(|bytes_max| bytes <= bytes_max as usize)
    }

    /// Publishes up to [`IN_FLIGHT_MAX`] messages with QoS 1, and waits until the broker has accepted all of them.
    pub async fn publish(&mut self, messages: &[Message]) -> Result<(), ClientError> {
        for Message { topic, payload } in messages {
            // The queue is empty and large enough, so only the topic can be at fault.
            let queued = self.client.try_publish(topic.as_str(), QoS::AtLeastOnce, false, payload.clone());
            queued.map_err(|_| ClientError::InvalidTopic)?;
        }
        for _ in messages {
            let reason = self.wait_for(ack_reason).await?;
            if let Some(refusal) = refusal_of(reason) {
                return Err(refusal);
            }
        }
        Ok(())
    }

    /// Fails if the broker has closed the connection, or has not answered the last ping.
    pub async fn keep_alive(&mut self) -> Result<(), ClientError> {
        match timeout(IDLE_POLL, self.wait_for(|_| None::<()>)).await {
            Ok(result) => result,
            Err(_) => Ok(()),
        }
    }

    /// Runs the event loop until `select` returns something for an incoming packet.
    async fn wait_for<T>(&mut self, select: impl Fn(Packet) -> Option<T>) -> Result<T, ClientError> {
        let receive = async {
            loop {
                let event = match self.events.poll().await {
                    Ok(event) => event,
                    Err(error) => return Err(take_refusal(&mut self.events).unwrap_or_else(|| error.into())),
                };
                if let Event::Incoming(packet) = event
                    && let Some(selected) = select(packet)
                {
                    return Ok::<T, ClientError>(selected);
                }
            }
        };
        let stop = async {
            self.stopping.cancelled().await;
            tokio::time::sleep(STOPPING_TIMEOUT).await;
        };
        tokio::select! {
            received = timeout(RESPONSE_TIMEOUT, receive) => received.unwrap_or(Err(ClientError::Timeout)),
            () = stop => Err(ClientError::Timeout),
        }
    }
}

fn ack_reason(packet: Packet) -> Option<PubAckReason> {
    if let Packet::PubAck(ack) = packet { Some(ack.reason) } else { None }
}

fn refusal_of(reason: PubAckReason) -> Option<ClientError> {
    match reason {
        PubAckReason::Success | PubAckReason::NoMatchingSubscribers => None,
        PubAckReason::TopicNameInvalid => Some(ClientError::InvalidTopic),
        reason => Some(ClientError::Refused(reason)),
    }
}

/// Returns a refusal that was read just before the connection ended. Mosquitto 2.0.11 disconnects after one, and
/// rumqttc then reports only that end.
fn take_refusal(events: &mut EventLoop) -> Option<ClientError> {
    events.state.events.drain(..).find_map(|event| match event {
        Event::Incoming(packet) => refusal_of(ack_reason(packet)?),
        Event::Outgoing(_) => None,
    })
}

fn options(config: &MqttSink) -> Result<MqttOptions, ClientError> {
    // The configuration's reader has made it `scheme://host:port`.
    let (scheme, authority) = config.url.split_once("://").unwrap_or_default();
    let (host, port) = authority.rsplit_once(':').unwrap_or_default();
    let is_tls = scheme == "mqtts";
    // rumqttc takes the host as the name in the certificate, where an IPv6 address has no brackets.
    let host = if is_tls { host.trim_matches(['[', ']']) } else { host };
    let mut options = MqttOptions::new(format!("tidegate-{}", random::hex16()), host, port.parse().unwrap_or_default());
    let mut network = NetworkOptions::new();
    network.set_tcp_nodelay(true);
    options.set_network_options(network);
    options.set_connection_timeout(RESPONSE_TIMEOUT.as_secs());
    options.set_outgoing_inflight_upper_limit(IN_FLIGHT_MAX);
    if let Some(user_name) = &config.user_name {
        let read = |path: &PathBuf| {
            files::secret(path).map_err(|error| ClientError::Password { path: path.clone(), reason: error.to_string() })
        };
        options.set_credentials(user_name, config.password_file.as_ref().map(read).transpose()?.unwrap_or_default());
    }
    if is_tls {
        let identity = config.certificate_file.as_deref().zip(config.key_file.as_deref());
        let tls = tls::client_as(config.ca_file.as_deref(), identity).map_err(Box::new)?;
        options.set_transport(Transport::Tls(TlsConfiguration::Rustls(tls)));
    }
    Ok(options)
}
