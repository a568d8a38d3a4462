//! Reports the sources whose silence gives no error: a bridge that has never had a message, and a Modbus device that
//! sleeps for too long.
//!
//! Both outlast a restart. Otherwise each start would warn of a bridge with rare messages, and a gateway that starts
//! every morning would never warn of a dead inverter.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::bridge::BridgeStatus;
use crate::modbus::ModbusStatus;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::state_file::StateFormat;

/// The file in the data directory.
const FILE: &str = "silences";
const FORMAT: StateFormat = StateFormat::new("silences", 1, 1 << 20);

/// Running time for which a device with `may_sleep` may give no value. One that wakes every day never reaches it.
pub const SLEEP_MAX: Duration = Duration::from_hours(25);
/// A sleep is saved in steps of this many seconds, to spare the flash.
const SLEEP_STEP_S: u64 = 15 * 60;

/// What is known of the sources, also from earlier runs. Cheap to clone. The default saves nothing.
#[derive(Clone, Default)]
pub struct Silences {
    path: Option<PathBuf>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The file at the start, without the devices that have answered since, and with the bridges that have had a message.
    known: SavedSilences,
    saved: SavedSilences,
    is_saving: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SavedSilences {
    /// The subscription on which each bridge has had a message.
    heard_bridges: BTreeMap<String, String>,
    /// For how long each device with `may_sleep` has given no value, in seconds.
    slept_s: BTreeMap<String, u64>,
}

impl Silences {
    /// Blocks on disk I/O.
    pub fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let saved: SavedSilences = FORMAT.load(&path).unwrap_or_default();
        let state = State { known: saved.clone(), saved, is_saving: false };
        Self { path: Some(path), state: Arc::new(Mutex::new(state)) }
    }

    /// Learns from the current statuses, and saves any news in the background.
    pub fn update(&self, bridges: &BTreeMap<String, BridgeStatus>, devices: &BTreeMap<String, ModbusStatus>) {
        let mut state = self.state.lock();
        let mut current = SavedSilences::default();
        for (name, bridge) in bridges {
            if bridge.messages > 0 {
                state.known.heard_bridges.insert(name.clone(), bridge.subscription.clone().unwrap_or_default());
            }
            if let Some(subscription) = state.known.heard_bridges.get(name) {
                current.heard_bridges.insert(name.clone(), subscription.clone());
            }
        }
        for (name, device) in devices {
            if device.reads > 0 {
                state.known.slept_s.remove(name);
            }
            let steps = state.sleep(name, device).as_secs() / SLEEP_STEP_S;
            if steps > 0 {
                current.slept_s.insert(name.clone(), steps * SLEEP_STEP_S);
            }
        }
        if current != state.saved && !state.is_saving {
            self.save(&mut state, current);
        }
    }

    /// Returns the subscription of a bridge that has never had a message on it.
    pub fn unheard_subscription<'b>(&self, name: &str, bridge: &'b BridgeStatus) -> Option<&'b String> {
        let state = self.state.lock();
        bridge.subscription.as_ref().filter(|subscription| state.known.heard_bridges.get(name) != Some(subscription))
    }

    pub fn has_overslept(&self, name: &str, device: &ModbusStatus) -> bool {
        self.state.lock().sleep(name, device) >= SLEEP_MAX
    }

    /// A disk that hangs must not hold up the check of health, which reports it.
    fn save(&self, state: &mut State, content: SavedSilences) {
        let Some(path) = self.path.clone() else { return };
        state.is_saving = true;
        let state = self.state.clone();
        drop(spawn_blocking(move || {
            let written = FORMAT.write_in_place(&path, &content);
            let mut state = state.lock();
            state.is_saving = false;
            match written {
                Ok(()) => state.saved = content,
                Err(error) => tracing::debug!(%error, "cannot save which sources are silent; retrying"),
            }
        }));
    }
}

impl State {
    fn sleep(&self, name: &str, device: &ModbusStatus) -> Duration {
        let earlier = Duration::from_secs(self.known.slept_s.get(name).copied().unwrap_or(0));
        earlier.saturating_add(device.sleep_start.map_or(Duration::ZERO, |start| start.elapsed()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn silences_keep_their_format() {
        Sample::named("silences.json").check_state_file::<SavedSilences>(FORMAT, Unknown::Ignored);
    }
}
