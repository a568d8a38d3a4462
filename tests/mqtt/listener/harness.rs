//! Test harness: an in-process MQTT server with an outbox.

use std::net::SocketAddr;
use std::sync::Arc;

use tempfile::TempDir;
use tidegate_commands::Commands;
use tidegate_common::event::Event;
use tidegate_common::listen::BoundListener;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::observe::status::Links;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::EdgeConfig;
use tidegate_identity::Authenticator as Identities;
use tidegate_ingest::Router;
use tidegate_ingest::mqtt::event_forwarder::EventForwarder;
use tidegate_ingest::mqtt::refused::RefusedMessages;
use tidegate_ingest::mqtt::transport::TransportKind;
use tidegate_ingest::mqtt::{self, MqttContext, SharedBroker};
use tidegate_ingest::port::Port;
use tidegate_storage::journal::JournalMetricsFamily;
use tidegate_storage::outbox::Outbox;

use crate::support::mqtt::{Client, Options};
use crate::support::outbox::events;

pub struct MqttServer {
    pub tasks: Tasks,
    pub hub: SharedBroker,
    pub outbox: Outbox,
    pub metrics: Metrics,
    addresses: Vec<(TransportKind, SocketAddr)>,
    _dir: TempDir,
}

impl MqttServer {
    /// Starts a server with the default configuration, modified by `change`. Needs a runtime.
    pub fn start(change: impl FnOnce(&mut EdgeConfig)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = EdgeConfig::default();
        config.gateway.id = "press-7".into();
        config.gateway.data_dir = dir.path().into();
        let free = SocketAddr::from(([127, 0, 0, 1], 0));
        (config.mqtt.listen, config.mqtt.ws_listen) = (Some(free), Some(free));
        change(&mut config);
        let (clock, metrics, links, tasks) = (Clock::system(), Metrics::default(), Links::default(), Tasks::new());
        let outbox = Outbox::open(&config, &clock, &metrics).unwrap();
        let (journals, router) = (JournalMetricsFamily::new(&metrics), Router::new(&config.lanes, &outbox).unwrap());
        let authenticator = Identities::open();
        let hub = SharedBroker::open(&config, &clock, &journals, &authenticator).unwrap();
        let results = Arc::new(router.clone());
        let commands = Commands::open(&config, &clock, &metrics, journals.of("commands"), results).unwrap();
        commands.publish_to(&tasks, Arc::new(hub.clone()));
        let around = MqttContext {
            config: &config,
            broker: hub.clone(),
            refused: RefusedMessages::open(&config, outbox.codec(), &clock, journals.of("refused")),
            forwarder: EventForwarder::new(&config, &router, clock),
            commands,
            outbox: outbox.clone(),
            links,
            authenticator,
            tls: None,
            http: tidegate_ingest::http_settings::Settings::new(&config.http),
        };
        let server = mqtt::MqttServer::start(&tasks, around, &metrics, 0);
        let mut addresses = Vec::new();
        for (kind, address) in [(TransportKind::Tcp, config.mqtt.listen), (TransportKind::Ws, config.mqtt.ws_listen)] {
            let Some(address) = address else { continue };
            let socket = BoundListener::bind("MQTT", "its address", address).unwrap();
            addresses.push((kind, socket.local_addr()));
            server.serve(kind, socket, &Port::new(&tasks));
        }
        Self { tasks, hub, outbox, metrics, addresses, _dir: dir }
    }

    pub fn address(&self, kind: TransportKind) -> SocketAddr {
        self.addresses.iter().find(|(k, _)| *k == kind).unwrap().1
    }

    pub async fn connect(&self, options: Options) -> Client {
        Client::connect(self.address(TransportKind::Tcp), options).await
    }

    /// The last sequence on disk.
    pub fn last(&self, lane: &str) -> u64 {
        self.outbox.status().into_iter().find(|s| s.lane == lane).unwrap().last
    }

    pub async fn stored(&self, lane: &str) -> Vec<Event> {
        events(&self.outbox, lane).await
    }

    /// Returns the value of the metrics line that starts with `line`.
    pub fn metric(&self, line: &str) -> f64 {
        let text = self.metrics.text().unwrap();
        let found = text.lines().find_map(|l| l.strip_prefix(line)?.strip_prefix(' ')?.parse().ok());
        found.unwrap_or_else(|| panic!("no line {line:?} in\n{text}"))
    }
}
