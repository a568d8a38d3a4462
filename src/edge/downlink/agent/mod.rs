//! Building blocks for pushed configuration on a gateway: storage, startup, verification and status. The loop that uses
//! them is `agents::config`, which controls the running gateway through a narrow trait.
//!
//! ```text
//! inbox ─► Inbox (signature, number) ─► accepted (on disk) ─► valid with the local file? ─► trial::Machine ─► slots
//! commands ─► CommandReceiver (signature, expiry) ─► command journal ─► acknowledged
//! ```

pub mod command_receiver;
pub mod inbox;
pub mod metrics;
pub mod startup;
pub mod status;
pub mod store;

use tidegate_common::event::time::Timestamp;
use tidegate_common::sys::clock::Clock;

pub use inbox::Inbox;
pub use startup::{StartupConfig, choose_startup_config, inbox as open_inbox};
pub use status::Status;
pub use store::ConfigStore;

/// Returns the time against which signed messages expire.
///
/// A clock that is behind accepts expired messages for longer. Superseded messages are still rejected by their number.
pub fn expiry_now(clock: &Clock) -> Timestamp {
    Timestamp::from_unix_ms(clock.expiry_ms())
}
