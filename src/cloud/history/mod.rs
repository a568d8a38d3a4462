//! Keeps the last hour of each device's values in memory, for `/v1/readings` and the console's page Devices.
//!
//! ```text
//! lane writer ─► store: which events to parse ─► fields: values and their history ─► api ─► console
//! ```
//! docs/reference/console.md describes the behavior and the limits.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

pub use self::store::Selection;
use self::store::{ReadingsView, Sample, Store};
use crate::store::observer::{ObservedEvent, Observer};
use tidegate_common::sys::clock::Clock;

mod fields;
pub mod store;
#[cfg(test)]
mod tests;

/// Time after a request during which a process on standby keeps collecting values.
const WATCHED_MS: u64 = 60_000;

/// The recent values of all devices. Cheap to clone.
#[derive(Clone)]
pub struct Readings(Arc<Inner>);

struct Inner {
    store: Mutex<Store>,
    requested_ms: AtomicI64,
    clock: Clock,
}

impl Readings {
    pub fn new(clock: Clock) -> Self {
        Self(Arc::new(Inner { store: Mutex::default(), requested_ms: AtomicI64::new(i64::MIN), clock }))
    }

    /// Returns a copy of the selected values, so that the lane writers do not wait while it is serialized.
    pub fn view(&self, selection: &Selection<'_>) -> ReadingsView {
        let now_ms = self.0.clock.unix_ms();
        self.0.requested_ms.store(now_ms, Ordering::Relaxed);
        self.store().view(selection, now_ms)
    }

    fn store(&self) -> MutexGuard<'_, Store> {
        self.0.store.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Observer for Readings {
    fn is_watched(&self) -> bool {
        self.0.clock.unix_ms().abs_diff(self.0.requested_ms.load(Ordering::Relaxed)) < WATCHED_MS
    }

    fn needs_lines(&self) -> bool {
        false
    }

    fn observe(&self, &ObservedEvent { stream, attributes, payload, .. }: &ObservedEvent<'_>) {
        let device = attributes.device(payload);
        let sample = Sample {
            device: device.as_deref().or(attributes.source).unwrap_or_default(),
            node: stream.and_then(|stream| stream.split('.').next()).unwrap_or_default(),
            ty: attributes.ty.unwrap_or("value"),
            time: attributes.time.unwrap_or_default(),
            is_late: attributes.late,
            content_type: attributes.content_type.unwrap_or_default(),
            data: if payload.is_opaque() { &[] } else { &payload.data },
        };
        let now_ms = self.0.clock.unix_ms();
        self.store().record(&sample, now_ms);
    }
}
