//! Sends commands, requests, parts and trust bundles to single gateways, and asks them for missing events.

pub(super) mod bundles;
pub mod commands;
pub(super) mod device_lists;
pub(super) mod missing_events;
pub(super) mod parts;

use std::time::Duration;

/// Delay before the same bundle or part is sent again. It doubles, as the gateway may keep rejecting it.
const RESEND_DELAY: Duration = Duration::from_secs(30);
const RESEND_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);

/// Maximum number of gateways that get a bundle or parts at the same time.
const WINDOW: usize = 32;
