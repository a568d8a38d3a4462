//! Tests HTTP ingest over real sockets: requests, responses and the resulting outbox contents.

mod connections;
mod dapr;
mod formats;
mod harness;
mod openapi;
mod rejections;
mod status;
