//! Sends commands, requests, device lists and trust bundles to single gateways.

pub(super) mod bundles;
pub(crate) mod commands;
pub(super) mod device_lists;

use std::time::Duration;

/// Delay before the same bundle or lists are sent again. It doubles, because the gateway may keep rejecting them.
const RESEND_DELAY: Duration = Duration::from_secs(30);
const RESEND_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);

/// Maximum number of gateways that get a bundle, or their lists, at the same time.
const WINDOW: usize = 32;
