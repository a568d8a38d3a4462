//! Sends commands, requests, device lists, devices' configurations, alert rules and trust bundles to single gateways,
//! and asks them for missing events.

pub(super) mod alert_rules;
pub(super) mod bundles;
pub mod commands;
pub(super) mod device_configs;
pub(super) mod device_lists;
pub(super) mod missing_events;
mod resender;

use std::time::Duration;

/// Delay before the same bundle, lists or rules are sent again. It doubles, as the gateway may keep rejecting them.
const RESEND_DELAY: Duration = Duration::from_secs(30);
const RESEND_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);

/// Maximum number of gateways that get a bundle, their lists or their rules at the same time.
const WINDOW: usize = 32;
