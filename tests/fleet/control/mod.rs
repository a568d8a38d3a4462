//! End-to-end tests of configuration push with real clouds, a real broker and simulated gateways.

mod assignment_numbers;
mod commands;
mod fake_gateways;
mod forged_reports;
mod inboxes;
mod keys;
mod openapi;
mod operator_requests;
mod real_gateway;
mod removed_gateways;
mod rollouts;
mod site;
mod startup;
mod topics;
mod wait_option;
