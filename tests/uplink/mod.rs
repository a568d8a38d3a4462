//! Tests delivery from a gateway's outbox to Pulsar, under faults of the gateway, the link and the cluster.

mod cards;
mod carriers;
mod cluster_chaos;
mod cluster_loss;
mod connections;
mod data_limits;
mod deduplication;
mod delivery;
mod drain_rate;
mod error_messages;
mod failover;
mod faults;
mod geo_replication;
mod key_shared;
mod kill_nine;
mod link_chaos;
mod not_delivering;
mod proxy;
mod scheduling;
mod tls;
