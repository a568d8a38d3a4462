//! Finds the broker that owns a topic, following Pulsar's lookup redirects. `[pure]`

use pulsar::message::proto::{
    BaseCommand, CommandLookupTopic, base_command::Type, command_lookup_topic_response::LookupType,
};

use super::address::Address;
use super::error::{LinkError, refused};
use super::requests::unexpected;

/// Maximum number of redirects per lookup (the Java client's default).
const REDIRECTS_MAX: usize = 20;

/// The address to connect to and, if that is a proxy, the `host:port` of the broker behind it.
pub type BrokerAddress = (Address, Option<String>);

#[derive(Clone, Debug)]
pub struct Lookup {
    topic: String,
    service: BrokerAddress,
    next: BrokerAddress,
    /// The protocol's `authoritative` flag from the last redirect.
    authoritative: bool,
    redirects: usize,
}

impl Lookup {
    pub fn new(service: &BrokerAddress, topic: &str) -> Self {
        let (service, next) = (service.clone(), service.clone());
        Self { topic: topic.to_owned(), service, next, authoritative: false, redirects: 0 }
    }

    pub fn service(&self) -> &BrokerAddress {
        &self.service
    }

    /// Returns the broker that the next lookup request must be sent to.
    pub fn next(&self) -> &BrokerAddress {
        &self.next
    }

    pub fn request(&self, request_id: u64) -> BaseCommand {
        BaseCommand {
            r#type: Type::Lookup as i32,
            lookup_topic: Some(CommandLookupTopic {
                topic: self.topic.clone(),
                request_id,
                authoritative: Some(self.authoritative),
                ..CommandLookupTopic::default()
            }),
            ..BaseCommand::default()
        }
    }

    /// Handles the response from `broker`. Returns the topic's owner, or `None` if the lookup was redirected.
    pub fn handle_response(&mut self, broker: &str, answer: BaseCommand) -> Result<Option<BrokerAddress>, LinkError> {
        let service = &self.service;
        let topic = &self.topic;
        let what = || format!("the lookup of {topic}");
        if let Some(error) = answer.error {
            return Err(refused(broker, what(), error.error, error.message));
        }
        let Some(answer) = answer.lookup_topic_response else { return Err(unexpected(broker)) };
        if answer.response() == LookupType::Failed {
            return Err(refused(broker, what(), answer.error.unwrap_or(0), answer.message.unwrap_or_default()));
        }
        // A lookup must never downgrade TLS to plaintext, whatever scheme the returned URL has.
        let url = if service.0.tls { &answer.broker_service_url_tls } else { &answer.broker_service_url };
        let Some(url) = url.as_deref().filter(|u| !u.is_empty()) else {
            let reason = "the lookup response has no broker URL for our transport (TLS or plaintext)".to_owned();
            return Err(LinkError::Protocol { broker: broker.to_owned(), reason });
        };
        let mut owner = Address::parse(url)?;
        owner.tls |= service.0.tls;
        let address = if answer.proxy_through_service_url.unwrap_or(false) {
            (service.0.clone(), Some(owner.authority()))
        } else if owner == service.0 {
            service.clone()
        } else {
            (owner, None)
        };
        if answer.response() != LookupType::Redirect {
            return Ok(Some(address));
        }
        if self.redirects == REDIRECTS_MAX {
            return Err(LinkError::Redirects { topic: topic.clone(), limit: REDIRECTS_MAX });
        }
        self.next = address;
        self.authoritative = answer.authoritative.unwrap_or(false);
        self.redirects += 1;
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use pulsar::message::proto::CommandLookupTopicResponse;

    use super::*;

    /// Returns the topic's broker URL when a lookup at `service` yields these addresses.
    fn found(service: &str, plain: &str, tls: &str) -> Option<String> {
        let answer = CommandLookupTopicResponse {
            broker_service_url: Some(plain.to_owned()),
            broker_service_url_tls: Some(tls.to_owned()),
            response: Some(LookupType::Connect as i32),
            ..CommandLookupTopicResponse::default()
        };
        let answer = BaseCommand { lookup_topic_response: Some(answer), ..BaseCommand::default() };
        match Lookup::new(&(Address::parse(service).unwrap(), None), "topic").handle_response("broker", answer) {
            Ok(Some((address, None))) => Some(address.to_string()),
            _ => None,
        }
    }

    #[test]
    fn lookup_never_downgrades_from_tls() {
        let url = |url: &str| Some(url.to_owned());
        assert_eq!(found("pulsar://a", "pulsar://b", "pulsar+ssl://b"), url("pulsar://b:6650"));
        assert_eq!(found("pulsar+ssl://a", "pulsar://b", "pulsar+ssl://b"), url("pulsar+ssl://b:6651"));
        assert_eq!(found("pulsar+ssl://a", "pulsar://b", "pulsar://b:7000"), url("pulsar+ssl://b:7000"));
        assert_eq!(found("pulsar+ssl://a", "pulsar://b", ""), None);
    }
}
