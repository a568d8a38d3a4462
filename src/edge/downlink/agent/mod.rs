//! Building blocks for pushed configuration on a gateway: storage, startup, verification and status. The loop that uses
//! them is `app::config_agent`, which controls the running gateway through a narrow trait.
//!
//! ```text
//! inbox ─► Inbox (signature, number) ─► accepted (on disk) ─► valid with the local file? ─► trial::Machine ─► slots
//! commands ─► CommandReceiver (signature, expiry) ─► command journal ─► acknowledged
//! ```

pub mod command_receiver;
pub mod health;
pub mod inbox;
pub mod metrics;
pub mod report_key;
pub mod startup;
pub mod status;
pub mod store;

use tidegate_common::event::time::Timestamp;
use tidegate_common::sys::clock::Clock;

pub use inbox::Inbox;
pub use startup::{StartupConfig, choose_startup_config, inbox as open_inbox};
pub use status::Status;
pub use store::ConfigStore;

/// 2026-01-01T00:00:00Z. An earlier time predates this program, so the clock must be wrong, for example after a boot
/// without an RTC battery.
const CLOCK_WRONG_BEFORE_MS: i64 = 1_767_225_600_000;

/// Returns the current time, or `None` if the clock is obviously wrong.
///
/// A clock that is merely behind accepts expired messages for longer. Superseded messages are still rejected by their
/// number.
pub fn trusted_now(clock: &Clock) -> Option<Timestamp> {
    let now_ms = clock.unix_ms();
    (now_ms >= CLOCK_WRONG_BEFORE_MS).then(|| Timestamp::from_unix_ms(now_ms))
}
