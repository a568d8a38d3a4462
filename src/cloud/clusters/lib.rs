//! Keeps the cloud working through the loss of a Pulsar cluster.
//!
//! ```text
//!            control cluster (east)                        standby (west)
//!  cloud ──► rollouts/*, models/pack-*  ─── mirror ──────► a copy, in the same order
//!            rollouts/terms             ─── mirror, last ► "term 0: east"
//!  gateways ► lanes, reports, inboxes  ◄── Pulsar's geo-replication ──► the same messages, in another order
//! ```
//! The *fleet's topics* are logs whose order decides, so they are written in one cluster only, the *control cluster*.
//! A *term* names it. The cloud copies them itself, because Pulsar's replication gives each cluster another order, and
//! gives a rebuilt cluster nothing from before.
//!
//! A process works with one cluster at a time, its *placement*, and restarts when that has to change. On a standby it
//! stores events and reads the fleet's state, but changes none of it until an operator starts a new term.
//!
//! | file | job |
//! |---|---|
//! | `term` | Chooses the placement from what each cluster holds. Pure. |
//! | `sites` | Reads and writes the terms in all clusters. |
//! | `mirror`, `changes` | Copy the fleet's topics, and describe the changes that only a standby has. |
//! | `replication` | Proves and watches Pulsar's replication. |
//! | `promote` | Starts a new term. |
//! | `monitor` | Runs all of that in a cloud process. |
//!
//! Architecture invariants:
//! - A cluster gets a term only after its copy of the fleet's topics is complete. So a rebuilt cluster is never taken
//!   for the control cluster, whatever its name.
//! - A copy is replaced only if that loses no operator's change, or if an operator has said so.

mod changes;
mod mirror;
mod monitor;
mod promote;
mod replication;
mod sites;
mod term;

pub use self::mirror::{CopyState, Mirror, MirrorError, Surplus};
pub use self::monitor::{ClusterMonitor, KeysCopies, place};
pub use self::promote::{PromoteError, Promotion, promote, sync_patiently};
pub use self::replication::{Cure, ReplicationError, prove};
pub use self::sites::{Site, Sites, Survey};
pub use self::term::Term;
