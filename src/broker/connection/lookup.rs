//! Answers questions about topics: their broker, partitions and schemas, and the topics of a namespace.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use prost::Message as _;
use pulsar::message::proto::{
    CommandGetOrCreateSchema, CommandGetOrCreateSchemaResponse, CommandGetSchema, CommandGetSchemaResponse,
    CommandGetTopicsOfNamespace, CommandGetTopicsOfNamespaceResponse, CommandLookupTopic, CommandLookupTopicResponse,
    CommandPartitionedTopicMetadataResponse, Schema, ServerError, base_command::Type,
    command_get_topics_of_namespace::Mode, command_lookup_topic_response::LookupType,
    command_partitioned_topic_metadata_response::LookupType as MetadataType, schema,
};

use super::newer::PartitionsRequest;
use super::session::{Later, Session};
use crate::catalog::Kind;
use crate::frame;
use crate::name::TopicName;
use crate::refusal::Refusal;
use crate::store::lock;
use crate::topic::Action;

const ANY_ACTION: &[Action] = &[Action::Produce, Action::Consume];

/// Maximum number of schema versions of a topic, and maximum size of each in bytes.
const SCHEMAS_MAX: usize = 100;
const SCHEMA_BYTES_MAX: usize = 64 << 10;

/// Held while a schema gets its version number.
static NUMBERING: Mutex<()> = Mutex::new(());

impl Session<'_> {
    pub(super) fn lookup(&self, lookup: &CommandLookupTopic) {
        let mut response = CommandLookupTopicResponse { request_id: lookup.request_id, ..Default::default() };
        if let Err(refusal) = self.authorize(&lookup.topic, ANY_ACTION) {
            response.set_response(LookupType::Failed);
            (response.error, response.message) = refusal.into_fields();
            return self.peer.send(Type::LookupResponse, &response);
        }
        let scheme = if self.client.is_tls { "pulsar+ssl://" } else { "pulsar://" };
        let advertised = self.broker.settings.advertise.clone().filter(|url| url.starts_with(scheme));
        // The broker does not know its public address. If it answers as a proxy, the client keeps the address it used.
        response.proxy_through_service_url = Some(advertised.is_none());
        let url = advertised.unwrap_or_else(|| format!("{scheme}{}", self.client.local));
        response.broker_service_url_tls = self.client.is_tls.then(|| url.clone());
        response.broker_service_url = Some(url);
        response.authoritative = Some(true);
        response.set_response(LookupType::Connect);
        self.peer.send(Type::LookupResponse, &response);
    }

    /// Reports no partitions for a missing topic that would be created, and an error for any other missing topic.
    pub(super) fn partitions(&self, request: &PartitionsRequest) {
        let partitions = self.authorize(&request.topic, ANY_ACTION).and_then(|name| {
            match self.broker.find(&name) {
                Ok(_) => {}
                Err(_) if request.may_create() => self.broker.check_auto_creation(&name)?,
                Err(refusal) => return Err(refusal),
            }
            Ok(self.broker.partitions(&name).unwrap_or(0))
        });
        let mut response =
            CommandPartitionedTopicMetadataResponse { request_id: request.request_id, ..Default::default() };
        response.set_response(if partitions.is_ok() { MetadataType::Success } else { MetadataType::Failed });
        match partitions {
            Ok(partitions) => response.partitions = Some(partitions),
            Err(refusal) => (response.error, response.message) = refusal.into_fields(),
        }
        self.peer.send(Type::PartitionedMetadataResponse, &response);
    }

    /// Lists all topics of a namespace. The client applies its pattern, because the response says it is unfiltered.
    pub(super) fn list_topics(&self, request: &CommandGetTopicsOfNamespace) {
        let role = &self.peer.role;
        let namespace = &request.namespace;
        let request_id = request.request_id;
        if !self.broker.is_admin(role, namespace) && !self.broker.is_granted(role, namespace, &[Action::Consume]) {
            let message = format!("the role {role} is not authorized to list the topics of this namespace");
            return self.respond(request_id, Err(Refusal::new(ServerError::AuthorizationError, message)));
        }
        let topics = match request.mode() {
            Mode::NonPersistent => Vec::new(),
            _ => self.broker.topics(&format!("{namespace}/")).iter().map(|topic| topic.name.to_string()).collect(),
        };
        let response = CommandGetTopicsOfNamespaceResponse { request_id, topics, ..Default::default() };
        self.peer.send(Type::GetTopicsOfNamespaceResponse, &response);
    }

    pub(super) fn get_schema(&self, request: &CommandGetSchema) {
        let found = self.authorize(&request.topic, ANY_ACTION).and_then(|name| {
            let wanted = request.schema_version();
            let found = self.schemas(&name).into_iter().rfind(|(version, _)| wanted.is_empty() || version == wanted);
            found.ok_or_else(|| Refusal::not_found("Topic not found or no-schema"))
        });
        let mut response = CommandGetSchemaResponse { request_id: request.request_id, ..Default::default() };
        match found {
            Ok((version, schema)) => {
                response.schema_version = Some(version);
                response.schema = Some(schema);
            }
            Err(refusal) => (response.error_code, response.error_message) = refusal.into_fields(),
        }
        self.peer.send(Type::GetSchemaResponse, &response);
    }

    pub(super) fn get_or_create_schema(&self, request: CommandGetOrCreateSchema) -> Later<'_> {
        self.respond_later(request.request_id, async move {
            let registered = async {
                let name = self.authorize(&request.topic, &[Action::Produce])?;
                self.broker.find(&name)?;
                self.register_schema(&name, Some(&request.schema)).await
            };
            let mut response =
                CommandGetOrCreateSchemaResponse { request_id: request.request_id, ..Default::default() };
            match registered.await {
                Ok(version) => response.schema_version = Some(version),
                Err(refusal) => (response.error_code, response.error_message) = refusal.into_fields(),
            }
            Ok(frame::encode(Type::GetOrCreateSchemaResponse, &response))
        })
    }

    /// Returns the version of a producer's schema, which is empty without one. Any new schema becomes the next version.
    pub(super) async fn register_schema(&self, name: &TopicName, schema: Option<&Schema>) -> Result<Vec<u8>, Refusal> {
        let Some(schema) = schema.filter(|schema| schema.r#type != schema::Type::None as i32) else {
            return Ok(Vec::new());
        };
        let version = self.number_schema(name, schema)?;
        self.broker.store.catalog.settle().await?;
        Ok(version)
    }

    fn number_schema(&self, name: &TopicName, schema: &Schema) -> Result<Vec<u8>, Refusal> {
        let _numbering = lock(&NUMBERING);
        let known = self.schemas(name);
        let is_same = |other: &Schema| other.r#type == schema.r#type && other.schema_data == schema.schema_data;
        if let Some((version, _)) = known.iter().find(|(_, other)| is_same(other)) {
            return Ok(version.clone());
        }
        if known.len() >= SCHEMAS_MAX || schema.encoded_len() > SCHEMA_BYTES_MAX {
            let message = format!("a topic may have {SCHEMAS_MAX} schemas of up to {SCHEMA_BYTES_MAX} bytes each");
            return Err(Refusal::new(ServerError::IncompatibleSchema, message));
        }
        let version = known.len() as u64;
        let key = Kind::Schema.item(name.base(), &format!("{version:04}"));
        let text = STANDARD.encode(schema.encode_to_vec());
        self.broker.charge(&self.peer.role, name.base().len() + text.len())?;
        self.broker.store.catalog.create(vec![key.set(&text)])?;
        Ok(version.to_be_bytes().into())
    }

    /// Returns the versions and schemas of a topic, oldest first.
    fn schemas(&self, name: &TopicName) -> Vec<(Vec<u8>, Schema)> {
        let decode = |(version, text): (String, String)| {
            let schema = Schema::decode(&STANDARD.decode(text).ok()?[..]).ok()?;
            Some((version.parse::<u64>().ok()?.to_be_bytes().into(), schema))
        };
        self.broker.store.catalog.items(Kind::Schema, name.base()).into_iter().filter_map(decode).collect()
    }
}
