//! End-to-end tests of configuration push with real clouds, a real broker and simulated gateways.

mod commands;
mod fleet;
mod forged;
mod inboxes;
mod keys;
mod numbers;
mod openapi;
mod orders;
mod real;
mod released;
mod rollouts;
mod site;
mod startup;
mod waits;
mod wire;
