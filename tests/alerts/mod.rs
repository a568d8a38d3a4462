//! Tests alerts, from a reading on a gateway to a notification at its receiver.

mod crashes;
mod delivery;
pub mod notified;
mod on_site;
mod presence;
mod site;
