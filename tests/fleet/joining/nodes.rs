//! Join tokens, and what operators do with joined gateways.
