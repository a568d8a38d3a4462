//! Provisions Pulsar for Tidegate: derives the `desired` state from the configuration, runs `observe` on the clusters,
//! and computes a `plan` to `apply`, until nothing is left to do.
//!
//! Existing settings are treated as follows:
//! - Missing items are added and weak settings are raised (shorter retention, fewer partitions, deduplication off).
//!   That includes the policies of a lane's own topic, which win over those of its namespace.
//! - Settings stronger than configured are kept and noted (longer retention, more allowed or replication clusters,
//!   other subscriptions and topics, permissions). Use Pulsar's own tools to lower a setting.
//! - Configuring fewer partitions than exist fails before anything is changed, because Pulsar cannot remove partitions.
//! - A cluster that was provisioned for a large fleet keeps that size, which its namespaces show.
//! - Nothing is ever deleted.
//!
//! The token of a tenant's admin is enough. A step that needs more has a command for the cluster's `superuser`.
//!
//! The `access` module is separate, and manages the permissions of one gateway's role.
//!
//! Architecture invariant: `plan` works only on values, and is the only place that decides whether to change something.

pub mod access;
pub mod apply;
pub mod broker;
mod capacity;
pub mod conflict;
pub mod desired;
pub mod observe;
pub mod plan;
mod superuser;
pub mod topic_policies;

pub use apply::{Progress, ProvisionError, Summary, provision};
pub use conflict::Conflict;
pub use desired::DesiredSetup;
pub use observe::Observed;
pub use plan::{ProvisionPlan, Step, plan};
