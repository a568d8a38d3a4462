//! Replaces the gateway's program with a signed release, without touching the installed one.
//!
//! ```text
//! service manager ─► installed program (launcher) ─┬─ no release ─► runs the gateway itself
//!                                                  ├─ committed ──► executes programs/HASH
//!                                                  └─ candidate ──► verifies and watches it (supervisor)
//! ```
//! The running gateway downloads a release like a model, and asks for its trial (`agents::models::upgrade`). The
//! launcher and the gateway share only the file with the [`state`], and the variables in `sys::run`. Every later
//! release must keep both readable for the program that was installed first.
//!
//! Architecture invariants:
//! - A program is on disk and synced before the state names it, and the state is replaced atomically.
//! - Whatever is missing or damaged, the installed program runs.
//! - A release starts only while its release key or its manifest is trusted, and `downlink.upgrades` is on.
//! - Only the installed program commits a trial.

mod child_output;
pub mod launcher;
pub mod programs;
pub mod state;
mod supervisor;

use tidegate_common::sys::run::RELEASE_VARIABLE;
use tidegate_fleet::release::{Build, Version};

/// Returns the build of the release that this process was started as.
pub fn running_build() -> Build {
    let Ok(text) = std::env::var(RELEASE_VARIABLE) else { return own_build() };
    Build::parse(&text).unwrap_or_else(|_| own_build())
}

fn own_build() -> Build {
    Build { version: Version::own(), has_inference: cfg!(feature = "inference") }
}
