//! The numbers that the MQTT standard assigns: packet types, property identifiers and reason codes. `[pure]`

/// All 16 packet types in the order of their numbers, including those that a client may not send (MQTT 5.0 §2.1.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "UPPERCASE")]
pub(super) enum PacketKind {
    #[strum(serialize = "packet")]
    Reserved,
    Connect,
    Connack,
    Publish,
    Puback,
    Pubrec,
    Pubrel,
    Pubcomp,
    Subscribe,
    Suback,
    Unsubscribe,
    Unsuback,
    Pingreq,
    Pingresp,
    Disconnect,
    Auth,
}

impl PacketKind {
    /// Returns the packet type for the upper four bits of a packet's first byte.
    pub(super) fn of(number: u8) -> Self {
        match number {
            1 => Self::Connect,
            2 => Self::Connack,
            3 => Self::Publish,
            4 => Self::Puback,
            5 => Self::Pubrec,
            6 => Self::Pubrel,
            7 => Self::Pubcomp,
            8 => Self::Subscribe,
            9 => Self::Suback,
            10 => Self::Unsubscribe,
            11 => Self::Unsuback,
            12 => Self::Pingreq,
            13 => Self::Pingresp,
            14 => Self::Disconnect,
            15 => Self::Auth,
            _ => Self::Reserved,
        }
    }

    /// Returns the first byte of such a packet: its type and its fixed flags (MQTT 5.0 §2.1.3).
    pub(super) fn first_byte(self) -> u8 {
        let flags = if matches!(self, Self::Pubrel | Self::Subscribe | Self::Unsubscribe) { 0b0010 } else { 0 };
        (self as u8) << 4 | flags
    }

    pub(super) fn name(self) -> &'static str {
        self.into()
    }
}

/// Defines [`PropertyId`] and its conversion from a byte with one list.
macro_rules! property_ids {
    ($($name:ident = $number:literal,)+) => {
        /// A property identifier (MQTT 5.0 §2.2.2.2). Those that we never use are listed too, so that an error can tell
        /// a misplaced property from an unknown one.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(super) enum PropertyId {
            $($name = $number,)+
        }

        impl PropertyId {
            pub(super) fn of(number: u8) -> Option<Self> {
                match number {
                    $($number => Some(Self::$name),)+
                    _ => None,
                }
            }
        }
    };
}

property_ids! {
    PayloadFormatIndicator = 0x01,
    MessageExpiryInterval = 0x02,
    ContentType = 0x03,
    ResponseTopic = 0x08,
    CorrelationData = 0x09,
    SubscriptionIdentifier = 0x0B,
    SessionExpiryInterval = 0x11,
    AssignedClientIdentifier = 0x12,
    ServerKeepAlive = 0x13,
    AuthenticationMethod = 0x15,
    AuthenticationData = 0x16,
    RequestProblemInformation = 0x17,
    WillDelayInterval = 0x18,
    RequestResponseInformation = 0x19,
    ResponseInformation = 0x1A,
    ServerReference = 0x1C,
    ReasonString = 0x1F,
    ReceiveMaximum = 0x21,
    TopicAliasMaximum = 0x22,
    TopicAlias = 0x23,
    MaximumQos = 0x24,
    RetainAvailable = 0x25,
    UserProperty = 0x26,
    MaximumPacketSize = 0x27,
    WildcardSubscriptionAvailable = 0x28,
    SubscriptionIdentifierAvailable = 0x29,
    SharedSubscriptionAvailable = 0x2A,
}

/// The reason codes of PUBACK and PUBREC (MQTT 5.0 §3.4.2.1, §3.5.2.1).
pub(super) const PUBACK_REASONS: &[u8] = &[0x00, 0x10, 0x80, 0x83, 0x87, 0x90, 0x91, 0x97, 0x99];

/// The reason codes of PUBREL and PUBCOMP (MQTT 5.0 §3.6.2.1, §3.7.2.1).
pub(super) const PUBREL_REASONS: &[u8] = &[0x00, 0x92];

/// The reason codes of DISCONNECT, from either side (MQTT 5.0 §3.14.2.1).
pub(super) const DISCONNECT_REASONS: &[u8] = &[
    0x00, 0x04, 0x80, 0x81, 0x82, 0x83, 0x87, 0x89, 0x8B, 0x8D, 0x8E, 0x8F, 0x90, 0x93, 0x94, 0x95, 0x96, 0x97, 0x98,
    0x99, 0x9A, 0x9B, 0x9C, 0x9D, 0x9E, 0x9F, 0xA0, 0xA1, 0xA2,
];

/// The reason codes of AUTH (MQTT 5.0 §3.15.2.1).
pub(super) const AUTH_REASONS: &[u8] = &[0x00, 0x18, 0x19];
