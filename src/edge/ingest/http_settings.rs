//! Shares the `[http]` settings between the HTTP server and MQTT over WebSocket.

use std::sync::Arc;

use parking_lot::RwLock;
use tidegate_config::edge;

/// The current `[http]` settings, which can change at runtime. Cheap to clone, and all clones see updates.
#[derive(Clone, Debug)]
pub struct Settings(Arc<RwLock<Arc<edge::Http>>>);

impl Settings {
    pub fn new(http: &edge::Http) -> Self {
        Self(Arc::new(RwLock::new(Arc::new(http.clone()))))
    }

    pub fn current(&self) -> Arc<edge::Http> {
        self.0.read().clone()
    }

    /// Replaces the settings. The connection limit and the memory budget keep their startup values.
    pub fn set(&self, http: &edge::Http) {
        *self.0.write() = Arc::new(http.clone());
    }
}
