//! Decides which configuration the edge starts with, before any other component starts.

use std::sync::Arc;

use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::keeper::gateway::Gateway;
use super::keeper::{self, Keeper, Parts, proven};
use super::models::{Models, only_prove, when_possible};
use super::{AppError, Source};
use crate::downlink::commands::{Commands, Publisher};
use crate::downlink::keeper::key::report_key;
use crate::downlink::keeper::meters::Meters;
use crate::downlink::keeper::store::StoreError;
use crate::downlink::keeper::{Begun, Inbox, Status, Store, begin, open_inbox};
use crate::downlink::link::{Heard, Link};
use crate::downlink::trial::{Found, Machine, Place, Policy};
use crate::inference::Inference;
use crate::uplink::{Allowed, Uplink};
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::{EdgeConfig, OwnFile};
use tidegate_fleet::artefact::Digest;

/// The parts of the running gateway that the config agent uses.
pub struct Kept<G> {
    pub live: G,
    /// The task group in which the config agent runs.
    pub tasks: Tasks,
    /// The control link. It may outlive `tasks`, so that the final `Leaving` report can be sent.
    pub link: (Link, mpsc::Receiver<Heard>),
    pub status: Status,
    pub clock: Clock,
    pub commands: Commands,
    pub inference: Inference,
    /// Publishes to the gateway's embedded MQTT broker.
    pub publisher: Arc<dyn Publisher>,
}

/// The configuration that the edge starts with, and the store for pushed documents.
pub struct Choice {
    pub begun: Begun,
    /// `None` with `--ignore-pushed`, or if the store could not be opened or read.
    pub store: Option<Arc<Store>>,
    /// Whether the edge was started with `--ignore-pushed`.
    pub local_only: bool,
    /// Zero point of the trial state machine's time.
    pub origin: Instant,
}

/// Log message for the case that the store for pushed configuration is unusable.
const ALONE: &str =
    "running with the local configuration and ignoring pushed configuration until its files are usable (retried \
     every minute)";

impl Choice {
    /// Reads the stored trial state and chooses the startup configuration.
    pub fn make(source: &Source) -> Result<Self, AppError> {
        let own = &source.own;
        let (policy, origin) = (keeper::policy(own.alone()), Instant::now());
        if source.local_only {
            tracing::warn!(
                "started with --ignore-pushed; running with the local configuration, and ignoring stored and newly \
                 pushed documents until the next start without this option"
            );
            return Ok(Self::alone(source, policy, origin));
        }
        // A gateway with a full disk must still start, or it could never deliver the events that fill the disk.
        let store = match Store::open(&own.alone().node.data_dir) {
            Ok(store) => store,
            Err(e @ StoreError::InUse(_)) => return Err(AppError::Unavailable(e.to_string())),
            Err(error) => {
                tracing::error!(%error, "cannot open the store for pushed configuration; {ALONE}");
                return Ok(Self::alone(source, policy, origin));
            }
        };
        // Invalid `[identity]` files do not prevent the start: they only lock out the devices they list
        // (`Gate::start`). Falling back to the local configuration could admit every client, or send events to a
        // different Pulsar cluster.
        let can_start = |config: &EdgeConfig| Uplink::check(&config.uplink).map_err(|e| e.to_string());
        match begin(own, &store, policy, can_start) {
            Ok(begun) => Ok(Self { begun, store: Some(Arc::new(store)), local_only: false, origin }),
            Err(error) => {
                tracing::error!(%error, dir = %store.dir().display(), "cannot determine which configuration to run; {ALONE}");
                Ok(Self::alone(source, policy, origin))
            }
        }
    }

    /// Returns a plan that uses only the local configuration and has no store for pushed documents.
    fn alone(source: &Source, policy: Policy, origin: Instant) -> Self {
        let nothing = Found { record: Ok(None), slots: [None, None] };
        let (machine, _) = Machine::start(policy, &nothing, 0);
        Self { begun: Begun::local(machine, &source.own), store: None, local_only: source.local_only, origin }
    }

    /// Returns the addresses that may receive events at startup, based on where the assignment was found earlier.
    pub fn allowed(&self, own: &OwnFile) -> Allowed {
        let document = self.begun.machine.record().committed.place.digest().map(Digest::from_bytes);
        let found = self.store.as_ref().zip(document).map(|(store, document)| store.proven(document));
        proven::allowed(own.alone(), &self.begun.config, &found.unwrap_or_default())
    }

    /// Starts the model agent and the config agent in the ingest task group.
    pub fn keep<G: Gateway>(
        self,
        source: Source,
        kept: Kept<G>,
        metrics: &Metrics,
        hang_up: Signal,
    ) -> Result<(), AppError> {
        let inbox = self.inbox(&source.own)?;
        let Kept { live, tasks, link: (link, heard), status, clock, commands, inference, publisher } = kept;
        let Source { own, again, .. } = source;
        let Self { begun, store, local_only, origin } = self;
        let meters = Meters::new(metrics);
        if let Some(key) = report_key(&own.alone().node.data_dir) {
            link.sign_with(key);
        }
        let (trust, trusted) = watch::channel(Arc::new(inbox.trust().clone()));
        let (part, config, metrics) = (tasks.clone(), own.alone().clone(), metrics.clone());
        // Active models are verified and reported even if nothing was pushed. With `--ignore-pushed` they are verified
        // but never changed.
        let models = when_possible(&tasks, move || match local_only {
            true => only_prove(&part, &config, trusted.borrow().clone(), &inference).map(|()| None),
            false => {
                let users = (inference.clone(), publisher.clone());
                Models::start(&part, &config, trusted.clone(), users, &metrics).map(Some)
            }
        });
        let parts = Parts {
            live,
            tasks: tasks.clone(),
            own,
            again,
            begun,
            store,
            local_only,
            inbox,
            trust,
            models,
            link,
            status,
            meters,
            clock,
            commands,
            origin,
        };
        let (keeper, ears) = Keeper::new(parts);
        tasks.spawn("configuration", keeper.run(hang_up, heard, ears));
        Ok(())
    }

    fn inbox(&self, own: &OwnFile) -> Result<Inbox, AppError> {
        let settled = self.begun.machine.record().settled;
        open_inbox(own.alone(), self.store.as_deref(), settled).map_err(|e| AppError::Setup(format!("downlink: {e}")))
    }

    pub fn say(&self) {
        self.begun.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        let record = self.begun.machine.record();
        let number = record.committed.number.to_string();
        match (self.begun.place, &record.candidate) {
            (Place::Slot { .. }, Some(candidate)) if candidate.config.place == self.begun.place => {
                tracing::warn!(number = %candidate.config.number, "started with a pushed document that is still on trial");
            }
            (Place::Slot { .. }, _) => tracing::info!(number, "started with a pushed document applied on top of the local configuration"),
            (Place::Local, _) if record.committed.place != Place::Local => {
                tracing::error!(number, "the committed document is unusable; running with the local configuration only");
            }
            (Place::Local, _) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::downlink::trial::{Config, Number, Record, Slot};
    use tidegate_config::Env;

    #[test]
    fn what_is_committed_is_started_also_with_a_devices_file_that_a_power_cut_has_ruined() {
        let dir = tempfile::tempdir().unwrap();
        let [own, devices] = ["edge.toml", "devices.toml"].map(|name| dir.path().join(name));
        std::fs::write(&own, format!("[node]\nid = \"press-7\"\ndata_dir = {:?}\n", dir.path())).unwrap();
        std::fs::write(&devices, "[[devi").unwrap();
        let document = format!("[identity]\nmode = \"required\"\ndevices_file = {devices:?}\n");
        let (number, digest) = (Number::from(3), Digest::of(document.as_bytes()).bytes());
        let committed = Config { number, place: Place::Slot { slot: Slot::A, digest } };
        let store = Store::open(dir.path()).unwrap();
        store.write_slot(Slot::A, number, digest, document.as_bytes()).unwrap();
        store.persist(&Record { committed, settled: number, ..Record::default() }).unwrap();
        drop(store);

        let own = OwnFile::load(Some(&own), Env::empty()).unwrap();
        let again = own.clone();
        let source = Source { own, again: Box::new(move || Ok(again.clone())), local_only: false };
        let begun = Choice::make(&source).unwrap().begun;
        assert_eq!((begun.place, begun.config.identity.devices_file), (committed.place, Some(devices)));
    }
}
