//! Tracks the control link: its settings, whether it is connected, and which assignment it has read.

use super::gateway::Reconfigurable;
use tidegate_config::EdgeConfig;
use tidegate_downlink::link::{InboxState, Link, Settings};
use tidegate_downlink::trial::AssignmentNumber;
use tidegate_uplink::LinkUser;

pub(super) struct ControlLink {
    link: Link,
    /// `None` for a gateway on its own.
    settings: Option<Settings>,
    /// The number that the link's events carry. An event with another one comes from an outdated connection.
    generation: u64,
    /// The generation in which the settings last changed.
    settings_since: u64,
    state: ConnectionState,
    /// The highest number of a verified assignment that was read since the inbox was opened.
    highest_seen: AssignmentNumber,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ConnectionState {
    Down,
    /// The link is connected, but possibly to the wrong cluster.
    Unconfirmed,
    /// The trial's state machine knows that the link works.
    Confirmed,
}

impl ControlLink {
    pub fn new(link: Link) -> Self {
        Self {
            link,
            settings: None,
            generation: 0,
            settings_since: 0,
            state: ConnectionState::Down,
            highest_seen: AssignmentNumber::default(),
        }
    }

    pub fn link(&self) -> &Link {
        &self.link
    }

    pub fn settings(&self) -> Option<&Settings> {
        self.settings.as_ref()
    }

    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns whether an event of `generation` comes from a connection with the current settings.
    pub fn has_settings_of(&self, generation: u64) -> bool {
        generation >= self.settings_since
    }

    /// Connects with `settings`, or turns the link off.
    pub fn set(&mut self, settings: Option<Settings>, generation: u64) {
        self.generation = generation;
        self.state = ConnectionState::Down;
        if self.settings != settings {
            self.settings_since = generation;
            self.highest_seen = AssignmentNumber::default();
            self.settings.clone_from(&settings);
        }
        self.link.set(settings, generation);
    }

    pub fn note_connected(&mut self) {
        if self.state == ConnectionState::Down {
            self.state = ConnectionState::Unconfirmed;
        }
    }

    /// An inbox that stays open does not deliver its assignment again, so that one still counts.
    pub fn note_disconnected(&mut self, inbox: InboxState) {
        self.state = ConnectionState::Down;
        if inbox == InboxState::Closed {
            self.highest_seen = AssignmentNumber::default();
        }
    }

    pub fn note_assignment(&mut self, number: AssignmentNumber) {
        self.highest_seen = self.highest_seen.max(number);
    }

    /// Returns whether this connection has read the assignment `number`, or a newer one.
    pub fn has_seen(&self, number: AssignmentNumber) -> bool {
        self.highest_seen >= number
    }

    pub fn needs_confirmation(&self) -> bool {
        self.state == ConnectionState::Unconfirmed
    }

    pub fn is_confirmed(&self) -> bool {
        self.state == ConnectionState::Confirmed
    }

    pub fn confirm(&mut self) {
        self.state = ConnectionState::Confirmed;
    }
}

/// Returns the settings that the control link has with `config`. A gateway on its own has none.
pub(super) fn settings_of(edge: &impl Reconfigurable, config: &EdgeConfig) -> Option<Settings> {
    if !config.joined.as_ref()?.is_managed() {
        return None;
    }
    // The check of the configuration has already parsed the addresses.
    let mut settings = Settings::of(config, edge.cluster_of(config)).unwrap_or_default()?;
    settings.connector.traffic = edge.counter(LinkUser::Control);
    Some(settings)
}
