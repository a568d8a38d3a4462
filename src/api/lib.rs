//! The requests and responses of the cloud's HTTP API.
