//! Signs device commands and requests for a gateway, and publishes them to its command topic. The cloud keeps no state
//! about either: a device's result arrives as a `tidegate.command.result` event, and an answer in the reports.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::state::membership::Standing;
use crate::state::rollout::GatewayName;
use crate::topics::{ControlTopics, Replica, RequestError, Topic, Trust};
use tidegate_api::requests::{CommandRequest, GatewayActionRequest};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::duration::signed_millis;
use tidegate_common::sys::random;
use tidegate_config::units::parse_duration;
use tidegate_fleet::artifact::request::AnswerPart;
use tidegate_fleet::artifact::{Action, Command, Envelope, GatewayRequest, PayloadKind, SecretKey, TrustStore};
use tidegate_topics::{FanoutWriter, OutgoingMessage};

/// Number of locks that serialize the writes. Gateways are hashed onto them, so a stuck write blocks only 1 in 64.
const QUEUE_LOCKS: usize = 64;

/// Default lifetime of a command, the same as on a gateway.
const EXPIRES_IN: Duration = Duration::from_secs(24 * 3600);

/// Default lifetime of a request for raw events. Unlike a restart, it does no harm after a long absence.
const FETCH_EXPIRES_IN: &str = "90d";

const EXPIRES_IN_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// The service that writes to the gateways' queues of commands.
pub struct GatewayRequests {
    replica: Arc<Replica>,
    trust: Arc<Trust>,
    writer: FanoutWriter,
    /// Allow one write at a time per gateway.
    locks: [tokio::sync::Mutex<()>; QUEUE_LOCKS],
}

impl GatewayRequests {
    pub fn new(topics: &ControlTopics, writer: FanoutWriter) -> Self {
        Self {
            replica: topics.replica.clone(),
            trust: topics.trust.clone(),
            writer,
            locks: [const { tokio::sync::Mutex::const_new(()) }; QUEUE_LOCKS],
        }
    }

    /// Signs a command and publishes it to the gateway's command topic. Returns its ID and expiry time.
    pub async fn command(
        &self,
        gateway: &str,
        device: &str,
        request: CommandRequest,
        by: &str,
    ) -> Result<(String, Timestamp), RequestError> {
        let key = self.signing_key_for(gateway)?;
        let (issued_at, expires_at) = self.lifetime(request.expires_in.as_deref())?;
        let (payload, content_type) = match (request.data, request.data_base64) {
            (Some(_), Some(_)) => {
                return Err(RequestError::invalid("the command has both data and data_base64; send only one of them"));
            }
            (Some(json), None) => (
                json.get().as_bytes().to_vec(),
                request.datacontenttype.or_else(|| Some("application/json".to_owned())),
            ),
            (None, Some(text)) => match STANDARD.decode(text) {
                Ok(bytes) => (bytes, request.datacontenttype),
                Err(_) => return Err(RequestError::invalid("data_base64 is not valid Base64")),
            },
            (None, None) => (Vec::new(), None),
        };
        let command = Command {
            gateway: gateway.to_owned(),
            device: device.to_owned(),
            id: request.id.unwrap_or_else(random::uuid_v7),
            name: request.name,
            content_type,
            payload,
            issued_at,
            expires_at,
            by: by.to_owned(),
        };
        let envelope = command.to_envelope().signed_by(&key);
        // Validate the command as a gateway that trusts this key would.
        let verified = TrustStore::of_controller(key.public()).verify(envelope.clone(), PayloadKind::Command);
        verified.and_then(|verified| Command::of(&verified)).map_err(RequestError::invalid)?;
        self.enqueue(gateway, &envelope).await?;
        Ok((command.id, command.expires_at))
    }

    /// Signs an operator's request and publishes it to the gateway's command topic. Returns its ID and expiry time.
    pub async fn request(
        &self,
        gateway: &str,
        request: GatewayActionRequest,
        by: &str,
    ) -> Result<(String, Timestamp), RequestError> {
        if matches!(request.action, Action::Set(_)) {
            let text = "the server sends parts by itself; use /v1/descriptions, /v1/device-configs or /v1/device-lists";
            return Err(RequestError::invalid(text));
        }
        if matches!(request.action, Action::Resend { .. }) {
            return Err(RequestError::Invalid("the server asks for missing events by itself".to_owned()));
        }
        request.action.check().map_err(RequestError::invalid)?;
        let default_lifetime = matches!(request.action, Action::FetchRaw { .. }).then_some(FETCH_EXPIRES_IN);
        self.send_request(gateway, request.action, request.expires_in.as_deref().or(default_lifetime), by).await
    }

    pub(super) async fn send_request(
        &self,
        gateway: &str,
        action: Action,
        expires_in: Option<&str>,
        by: &str,
    ) -> Result<(String, Timestamp), RequestError> {
        let key = self.signing_key_for(gateway)?;
        let (issued_at, expires_at) = self.lifetime(expires_in)?;
        let gateway = gateway.to_owned();
        let by = by.to_owned();
        let request = GatewayRequest { gateway, id: random::hex16(), action, issued_at, expires_at, by };
        self.enqueue(&request.gateway, &request.to_envelope().signed_by(&key)).await?;
        Ok((request.id, expires_at))
    }

    /// Returns the parts of an answer that have arrived, starting at the index `from`.
    pub fn answer_parts(&self, gateway: &str, id: &str, from: usize) -> Vec<AnswerPart> {
        self.replica
            .with(|state| state.answers.get(&GatewayName::from(gateway), id).into_iter().skip(from).cloned().collect())
    }

    /// Returns the controller key, if there is one and `gateway` can ever read what it signs.
    fn signing_key_for(&self, gateway_name: &str) -> Result<Arc<SecretKey>, RequestError> {
        self.trust.follow_bundle();
        let Some(key) = self.trust.controller_key() else {
            let text = "the server cannot sign commands because control.controller_key is not set; set it";
            return Err(RequestError::Unavailable(text.to_owned()));
        };
        self.trust.check_controller_key().map_err(RequestError::unavailable)?;
        self.replica.require_read(Topic::Reports)?;
        let name = GatewayName::from(gateway_name);
        self.replica.with(|state| {
            if !state.is_known(&name) {
                let text = format!("there is no gateway {name}; \"tidegate gateways list\" lists them");
                return Err(RequestError::NotFound(text));
            }
            if state.members.get(&name).is_some_and(|gateway| gateway.standing == Standing::Revoked) {
                let text =
                    format!("{name} is revoked and receives nothing; run \"tidegate gateways replace {name}\" first");
                return Err(RequestError::Conflict(text));
            }
            Ok(key)
        })
    }

    /// Returns the current time, and the time that is `expires_in` later.
    fn lifetime(&self, expires_in: Option<&str>) -> Result<(Timestamp, Timestamp), RequestError> {
        let expires_in = match expires_in.map(parse_duration) {
            None => EXPIRES_IN,
            Some(Ok(time)) if !time.is_zero() && time <= EXPIRES_IN_MAX => time,
            Some(Ok(_)) => return Err(RequestError::invalid("expires_in must be greater than zero and at most 365d")),
            Some(Err(e)) => return Err(RequestError::Invalid(format!("invalid expires_in: {e}"))),
        };
        let now_ms = self.replica.clock.unix_ms();
        Ok((Timestamp::from_unix_ms(now_ms), Timestamp::from_unix_ms(now_ms.saturating_add(signed_millis(expires_in)))))
    }

    pub(super) async fn enqueue(&self, gateway: &str, envelope: &Envelope) -> Result<(), RequestError> {
        let message =
            OutgoingMessage { key: gateway.to_owned(), properties: Vec::new(), payload: envelope.encode().into() };
        let shard = self.replica.with(|state| state.members.shard(&gateway.into()));
        let topic = shard.commands_topic(&self.replica.tenant, gateway);
        let hash = gateway.bytes().fold(0_usize, |hash, byte| hash.wrapping_mul(31).wrapping_add(usize::from(byte)));
        let _guard = self.locks[hash % QUEUE_LOCKS].lock().await;
        // Unlike an assignment, a command is not outdated by a later one.
        let is_still_due = || true;
        self.writer.send(&topic, &message, is_still_due).await.map_err(RequestError::unavailable)
    }
}
