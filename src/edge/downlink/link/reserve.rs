//! Decides when a data limit pauses the control link.
//!
//! Once a limit is used up, the link lives on a small reserve that becomes available bit by bit. If that is too little
//! to stay connected, the link makes short contacts.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use tidegate_common::net::ByteCounter;
use tidegate_common::sys::BoxError;

/// Bytes that must be available before the link connects: about the cost of TLS, three channels and a report.
const CONTACT_BYTES: u64 = 8 << 10;

/// Time for which a contact may overdraw the reserve, which delays the next one. Otherwise a large document or a long
/// certificate chain would end every contact before the inbox is read.
const CONTACT_MIN: Duration = Duration::from_secs(30);

pub struct Reserve {
    traffic: ByteCounter,
    pub changes: watch::Receiver<()>,
    /// Start of the current contact, unless something has failed since.
    contact: Option<Instant>,
}

impl Reserve {
    pub fn new(traffic: ByteCounter) -> Self {
        Self { changes: traffic.limit_changes(), traffic, contact: None }
    }

    pub fn bytes(&self) -> u64 {
        self.traffic.bytes()
    }

    /// Starts a contact, or returns why the link must not connect.
    pub fn start_contact(&mut self, now: Instant) -> Result<(), BoxError> {
        self.traffic.available(CONTACT_BYTES)?;
        self.contact = Some(now);
        Ok(())
    }

    pub fn record_failure(&mut self) {
        self.contact = None;
    }

    /// Returns why the link must disconnect, if it must.
    pub fn pause_reason(&self, now: Instant) -> Option<String> {
        let is_new = self.contact.is_some_and(|start| now < start + CONTACT_MIN);
        if is_new {
            return None;
        }
        self.traffic.available(1).err().map(|reason| reason.to_string())
    }
}
