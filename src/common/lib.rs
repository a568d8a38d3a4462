//! Code shared by all Tidegate crates: events, clocks, tasks, sockets, files, logging, metrics, TLS and
//! WebSocket framing.

pub mod event;
#[cfg(any(test, feature = "testing"))]
pub mod formats;
pub mod json;
pub mod listen;
pub mod net;
pub mod observe;
#[cfg(feature = "testing")]
pub mod openapi;
pub mod security;
pub mod sys;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod websocket;
