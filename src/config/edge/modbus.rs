//! The `[[modbus]]` section of `edge.toml`, and its rules.
//!
//! A Modbus device has four [`Table`]s of numbered addresses. Two hold 16-bit *registers*, and two hold single bits.
//! Each [`Value`] says where one quantity is stored, and how to decode it.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use toml::Spanned;
use toml::de::{DeValue, ValueDeserializer};

use crate::shared::rules::check_unique_names;
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::table::{key, section};
use crate::syntax::units::{DAY, format_duration};
use crate::syntax::urls::is_host;
use crate::syntax::value_error::{ValueError, echo};
use crate::syntax::value_types::{Count, Flag, List, Resource, Text, Time, ValueType, quoted, wrong_type};

/// Maximum number of registers in one read (Modbus Application Protocol 1.1b3, §6.3).
pub const REGISTERS_MAX: u16 = 125;

/// Maximum number of coils or discrete inputs in one read (Modbus Application Protocol 1.1b3, §6.1).
const BITS_MAX: u16 = 2000;

/// Maximum number of values of one device.
const VALUES_MAX: usize = 2000;
const NAME_BYTES_MAX: usize = 128;
/// Maximum length of a unit of measure.
const UNIT_BYTES_MAX: usize = 24;
/// Maximum number of codes in `no_value`.
const CODES_MAX: usize = 8;
const PORT_DEFAULT: u16 = 502;

section! {
    /// `[[modbus]]`: a device that the gateway polls over Modbus TCP or RTU. It only reads. Each poll becomes one
    /// event.
    /// See docs/reference/modbus.md.
    "modbus" => Modbus {
        /// Unique name of the device. It is the subject of its events.
        name: String = "device".into(), key(Text(NAME_BYTES_MAX)).required().example("\"press-7\"");
        /// Where the device is: `tcp://host:port`, `rtu:///dev/ttyUSB0` for a serial port, or `rtu+tcp://host:port` for
        /// a converter that passes RTU frames through. The default port is 502.
        url: Endpoint = Endpoint::Tcp("127.0.0.1:502".into()),
            key(Url).required().example("\"tcp://192.168.1.20:502\"");
        /// Unit identifier, also called slave address.
        unit: u8 = 1, key(Count(0, 255));
        /// The values to read. Each has a `name` and an `address`, which counts from 0 as on the wire. Optional:
        /// `table`, `type`, `order`, `bit`, `byte`, `length`, `no_value`, `scale_register`, `scale`, `offset`, `unit`
        /// (of measure) and `deadband`. See "Values" in docs/reference/modbus.md.
        values: Vec<Value> = Vec::new(), key(List(ValueTable, VALUES_MAX)).required()
            .example("[{ name = \"temperature\", address = 100, type = \"i16\", scale = 0.1 }]");
        /// Time from one poll to the next.
        interval: Duration = Duration::from_secs(1), key(Time(Duration::from_millis(10), DAY));
        /// Maximum time to wait for a connection, and for each reply.
        timeout: Duration = Duration::from_secs(1), key(Time(Duration::from_millis(10), Duration::from_secs(60)));
        /// Type of the events. It selects their lane.
        r#type: String = "modbus.reading".into(), key(Text(256));
        /// Whether a poll is stored only if a value has changed by more than its `deadband` since the last event.
        on_change: bool = false, key(Flag);
        /// Maximum time between events while nothing changes, or while nothing can be read.
        heartbeat: Duration = Duration::from_secs(600), key(Time(Duration::from_millis(10), DAY));
        /// Whether the device may be switched off, as an inverter is at night. While it does not answer, it has no
        /// values, and that is a problem only after 25 hours.
        may_sleep: bool = false, key(Flag);
        /// Number of unused addresses between two values that one read may include. Many devices refuse to read an
        /// address that they do not have.
        max_gap: u16 = 0, key(Count(0, REGISTERS_MAX));
        /// Maximum number of registers in one read.
        max_registers: u16 = REGISTERS_MAX, key(Count(1, REGISTERS_MAX));
        /// Pause before each request, for devices that need time between them.
        delay: Duration = Duration::ZERO, key(Time(Duration::ZERO, Duration::from_secs(10)));
        /// Pause between connecting and the first request. Huawei's inverters ignore the first second of a connection.
        connect_delay: Duration = Duration::ZERO, key(Time(Duration::ZERO, Duration::from_secs(10)));
        /// Whether the device takes turns on one connection with the others at its `tcp://` address. Turn it off only
        /// if that address answers several requests at once, which a converter to RTU cannot.
        share_connection: bool = true, key(Flag);
        /// Settings of the serial port: the speed in bits per second, then 8 data bits, the parity (N, E or O) and 1 or
        /// 2 stop bits.
        serial: SerialSettings = SerialSettings { baud: 9600, parity: Parity::None, stop_bits: 1 }, key(SerialText);
    }
}

impl Modbus {
    /// Returns whether both devices take turns on one connection or serial port.
    pub fn shares_line_with(&self, other: &Self) -> bool {
        if self.url != other.url {
            return false;
        }
        match self.url {
            Endpoint::Tcp(_) => self.share_connection && other.share_connection,
            Endpoint::RtuOverTcp(_) | Endpoint::Serial(_) => true,
        }
    }

    /// Returns the device's line for `tidegate config check`.
    pub(super) fn describe(&self) -> String {
        let Self { name, url, unit, .. } = self;
        let interval = format_duration(self.interval);
        let values: Vec<&str> = self.values.iter().map(|value| value.name.as_str()).collect();
        format!("modbus {name}: unit {unit} at {url}, every {interval}: {}", values.join(", "))
    }
}

/// The settings that all devices on one serial port must share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SerialSettings {
    pub baud: u32,
    pub parity: Parity,
    pub stop_bits: u8,
}

/// How a device is reached. Network addresses are `host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    Tcp(String),
    RtuOverTcp(String),
    Serial(PathBuf),
}

impl std::str::FromStr for Endpoint {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let parsed = match text.split_once("://") {
            _ if text.contains(char::is_control) => None,
            Some(("tcp", address)) => host_and_port(address).map(Self::Tcp),
            Some(("rtu+tcp", address)) => host_and_port(address).map(Self::RtuOverTcp),
            Some(("rtu", path)) if path.starts_with('/') => Some(Self::Serial(path.into())),
            _ => None,
        };
        parsed.ok_or_else(|| Url.invalid(text, "is not the address of a Modbus device"))
    }
}

/// Returns `address` as `host:port`, or `None` if it is invalid.
fn host_and_port(address: &str) -> Option<String> {
    // The last colon separates the port, unless it is inside a bracketed IPv6 address.
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !address.ends_with(']') => (host, port.parse().ok()?),
        _ => (address, PORT_DEFAULT),
    };
    if port == 0 || !is_host(host) {
        return None;
    }
    Some(format!("{host}:{port}"))
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => write!(f, "tcp://{address}"),
            Self::RtuOverTcp(address) => write!(f, "rtu+tcp://{address}"),
            Self::Serial(path) => write!(f, "rtu://{}", path.display()),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parity {
    None,
    Even,
    Odd,
}

impl Parity {
    pub const NAMES: &'static [(&'static str, Self)] =
        &[("none", Self::None), ("even", Self::Even), ("odd", Self::Odd)];
}

/// One of a device's four address spaces (Modbus Application Protocol 1.1b3, §4.3).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Table {
    #[default]
    Holding,
    Input,
    Coil,
    Discrete,
}

impl Table {
    pub const NAMES: &'static [(&'static str, Self)] =
        &[("holding", Self::Holding), ("input", Self::Input), ("coil", Self::Coil), ("discrete", Self::Discrete)];

    pub fn has_bits(self) -> bool {
        matches!(self, Self::Coil | Self::Discrete)
    }
}

/// Consecutive addresses of one table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Span {
    pub table: Table,
    pub address: u16,
    pub count: u16,
}

impl Span {
    /// Returns the address after the last one.
    pub fn end(self) -> u32 {
        u32::from(self.address) + u32::from(self.count)
    }

    /// Returns the most addresses of this table that one request can read.
    pub fn count_max(self, registers_max: u16) -> u16 {
        if self.table.has_bits() { BITS_MAX } else { registers_max.min(REGISTERS_MAX) }
    }

    /// Splits the span into ones that a single request can read, and leaves out addresses above 65535.
    pub fn requests(self, registers_max: u16) -> impl Iterator<Item = Self> {
        let max = self.count_max(registers_max);
        let end = self.end().min(1 << 16);
        let starts = (u32::from(self.address)..end).step_by(max.into());
        starts.map(move |start| Self { address: start as u16, count: (end - start).min(max.into()) as u16, ..self })
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = Table::NAMES.iter().find(|(_, table)| *table == self.table).map_or("", |(name, _)| name);
        write!(f, "{table} {}", self.address)?;
        if self.count > 1 {
            write!(f, " to {}", self.end() - 1)?;
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DataType {
    U8,
    I8,
    U16,
    I16,
    U32,
    I32,
    U64,
    I64,
    F32,
    F64,
    /// Binary-coded decimal: 0x1234 is 1234.
    Bcd16,
    Bcd32,
    Bcd64,
    /// Sign and magnitude: 0x8064 is -100.
    Sm16,
    Sm32,
    Sm64,
    Bool,
    String,
}

/// One half of a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Byte {
    High,
    Low,
}

/// The order in which the bytes of a number arrive, with `a` as the most significant one. For other widths than four
/// bytes, `cdab` reverses the registers, `badc` swaps the bytes of each, and `dcba` does both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ByteOrder {
    #[default]
    Abcd,
    Cdab,
    Badc,
    Dcba,
}

/// One item of `modbus.values`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with a name and an address")]
pub struct Value {
    pub name: String,
    pub address: u16,
    pub table: Option<Table>,
    pub r#type: Option<DataType>,
    pub order: Option<ByteOrder>,
    /// The single bit of the register that is the value, where 0 is the least significant one.
    pub bit: Option<u8>,
    /// The half of the register that holds a `u8` or `i8`.
    pub byte: Option<Byte>,
    /// Length of a string, in registers.
    pub length: Option<u16>,
    /// The *codes*: raw contents with which the device says that it has no value. A negative one is in two's
    /// complement.
    pub no_value: Option<Vec<i64>>,
    /// Address of the scale factor: a signed power of ten in the same table, as in SunSpec.
    pub scale_register: Option<u16>,
    pub scale: Option<f64>,
    pub offset: Option<f64>,
    /// Unit of measure of the scaled value.
    pub unit: Option<String>,
    /// With `on_change`, the largest change that does not cause an event, in the unit of the scaled value.
    pub deadband: Option<f64>,
}

impl Value {
    pub fn table(&self) -> Table {
        self.table.unwrap_or_default()
    }

    pub fn data_type(&self) -> DataType {
        match self.r#type {
            Some(data_type) => data_type,
            None if self.table().has_bits() || self.bit.is_some() => DataType::Bool,
            None => DataType::U16,
        }
    }

    /// Returns the number of addresses that the value takes.
    pub fn width(&self) -> u16 {
        match self.data_type() {
            DataType::U8 | DataType::I8 | DataType::Bool => 1,
            DataType::U16 | DataType::I16 | DataType::Bcd16 | DataType::Sm16 => 1,
            DataType::U32 | DataType::I32 | DataType::F32 | DataType::Bcd32 | DataType::Sm32 => 2,
            DataType::U64 | DataType::I64 | DataType::F64 | DataType::Bcd64 | DataType::Sm64 => 4,
            DataType::String => self.length.unwrap_or(0),
        }
    }

    /// Returns the size of a number, in bits.
    pub fn bits(&self) -> u32 {
        if matches!(self.data_type(), DataType::U8 | DataType::I8) { 8 } else { 16 * u32::from(self.width()) }
    }

    /// Returns the addresses that one request must read: the value, its scale factor, and all between them.
    pub fn span(&self) -> Span {
        let last = self.address.saturating_add(self.width().saturating_sub(1));
        let factor = self.scale_register.unwrap_or(self.address);
        let address = self.address.min(factor);
        Span { table: self.table(), address, count: (last.max(factor) - address).saturating_add(1) }
    }

    fn is_number(&self) -> bool {
        !matches!(self.data_type(), DataType::Bool | DataType::String)
    }

    /// Returns the message for the first rule that the value breaks.
    fn problem(&self) -> Option<&'static str> {
        self.name_problem()
            .or_else(|| self.bit_problem())
            .or_else(|| self.length_problem())
            .or_else(|| self.scaling_problem())
            .or_else(|| self.address_problem())
            .or_else(|| self.byte_problem())
            .or_else(|| self.no_value_problem())
            .or_else(|| self.scale_register_problem())
            .or_else(|| self.unit_problem())
    }

    fn name_problem(&self) -> Option<&'static str> {
        let is_invalid = Text(NAME_BYTES_MAX).parse_text(&self.name).is_err();
        is_invalid.then_some("write a name of 1 to 128 bytes on one line")
    }

    fn bit_problem(&self) -> Option<&'static str> {
        let is_bool = self.data_type() == DataType::Bool;
        if self.table().has_bits() && (!is_bool || self.bit.is_some()) {
            Some("this table has single bits; remove type and bit")
        } else if self.bit.is_some_and(|bit| bit > 15) {
            Some("write a bit from 0, the least significant one, to 15")
        } else if self.bit.is_some() && !is_bool {
            Some("a bit is true or false; remove type")
        } else if is_bool && self.order.is_some() {
            Some("a bit has no byte order; remove order")
        } else {
            None
        }
    }

    fn length_problem(&self) -> Option<&'static str> {
        let is_string = self.data_type() == DataType::String;
        if is_string && !(1..=REGISTERS_MAX).contains(&self.width()) {
            Some("write its length, from 1 to 125 registers")
        } else if !is_string && self.length.is_some() {
            Some("only a string has a length; remove it")
        } else {
            None
        }
    }

    fn scaling_problem(&self) -> Option<&'static str> {
        let given: Vec<f64> = [self.scale, self.offset, self.deadband].into_iter().flatten().collect();
        if !self.is_number() && !given.is_empty() {
            Some("only numbers have scale, offset and deadband")
        } else if given.iter().any(|number| !number.is_finite()) {
            Some("write finite numbers")
        } else if self.scale == Some(0.0) {
            Some("a scale of 0 hides the value; remove it")
        } else if self.deadband.is_some_and(|band| band < 0.0) {
            Some("write a deadband of at least 0")
        } else {
            None
        }
    }

    fn address_problem(&self) -> Option<&'static str> {
        let last_address = self.address.checked_add(self.width().saturating_sub(1));
        last_address.is_none().then_some("it ends behind the last address, 65535")
    }

    fn byte_problem(&self) -> Option<&'static str> {
        let is_byte = matches!(self.data_type(), DataType::U8 | DataType::I8);
        if is_byte && self.byte.is_none() {
            Some("write byte = \"high\" or \"low\"")
        } else if !is_byte && self.byte.is_some() {
            Some("only the types u8 and i8 have a byte; write one of them")
        } else if is_byte && self.order.is_some() {
            Some("a byte has no byte order; remove order")
        } else {
            None
        }
    }

    fn no_value_problem(&self) -> Option<&'static str> {
        let codes = self.no_value.as_ref()?;
        if !self.is_number() {
            return Some("only numbers have no_value; remove it");
        }
        if codes.len() > CODES_MAX {
            return Some("write at most 8 codes in no_value");
        }
        // A code may be written signed or unsigned. For 16 bits, that allows -32768 to 65535.
        let signed_min = -(1_i128 << (self.bits() - 1));
        let unsigned_max = (1_i128 << self.bits()) - 1;
        let has_misfit = codes.iter().any(|code| !(signed_min..=unsigned_max).contains(&i128::from(*code)));
        has_misfit.then_some("a code in no_value does not fit its type; write the raw content, or -1 for all ones")
    }

    fn scale_register_problem(&self) -> Option<&'static str> {
        let register = self.scale_register?;
        let is_integer = self.is_number() && !matches!(self.data_type(), DataType::F32 | DataType::F64);
        let is_within_value = register >= self.address && register - self.address < self.width();
        if !is_integer {
            Some("only integers have a scale_register; remove it")
        } else if is_within_value {
            Some("scale_register is its own address; write that of the factor")
        } else if self.span().count > REGISTERS_MAX {
            Some("one read has at most 125 registers, and cannot reach its scale_register; check both addresses")
        } else {
            None
        }
    }

    fn unit_problem(&self) -> Option<&'static str> {
        let is_invalid = Text(UNIT_BYTES_MAX).parse_text(self.unit.as_ref()?).is_err();
        is_invalid.then_some("write a unit of 1 to 24 bytes on one line")
    }
}

/// Value type for an [`Endpoint`].
struct Url;

impl ValueType for Url {
    type Value = Endpoint;

    fn expected(&self) -> String {
        "\"tcp://host:502\", \"rtu:///dev/ttyUSB0\" or \"rtu+tcp://host:port\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<Endpoint, ValueError> {
        text.parse()
    }

    fn render(&self, value: &Endpoint) -> Option<String> {
        Some(quoted(&value.to_string()))
    }

    fn resources(&self, value: &Endpoint) -> Vec<Resource> {
        match value {
            // A document must not choose any serial port, because one may belong to the modem.
            Endpoint::Serial(path) => vec![Resource::File(path.clone())],
            network => vec![Resource::Server(network.to_string())],
        }
    }
}

/// Value type for [`SerialSettings`] in their usual notation, such as "9600 8N1".
struct SerialText;

impl ValueType for SerialText {
    type Value = SerialSettings;

    fn expected(&self) -> String {
        "a speed from 300 to 4000000 and a frame such as \"9600 8N1\", \"19200 8E1\" or \"9600 8O2\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<SerialSettings, ValueError> {
        let invalid = || self.invalid(text, "is not the setting of a serial port");
        let (speed, frame) = text.trim().split_once(' ').ok_or_else(invalid)?;
        let Ok(baud @ 300..=4_000_000) = speed.parse::<u32>() else { return Err(invalid()) };
        let &[b'8', parity, stop_bits @ (b'1' | b'2')] = frame.trim().as_bytes() else { return Err(invalid()) };
        let parity = match parity.to_ascii_uppercase() {
            b'N' => Parity::None,
            b'E' => Parity::Even,
            b'O' => Parity::Odd,
            _ => return Err(invalid()),
        };
        Ok(SerialSettings { baud, parity, stop_bits: stop_bits - b'0' })
    }

    fn render(&self, value: &SerialSettings) -> Option<String> {
        let parity = match value.parity {
            Parity::None => 'N',
            Parity::Even => 'E',
            Parity::Odd => 'O',
        };
        Some(quoted(&format!("{} 8{parity}{}", value.baud, value.stop_bits)))
    }
}

/// Value type for a [`Value`].
struct ValueTable;

impl ValueType for ValueTable {
    type Value = Value;

    fn expected(&self) -> String {
        "a table such as { name = \"temperature\", address = 100 }".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<Value, ValueError> {
        Err(self.invalid(text, "is a string"))
    }

    fn parse_toml(&self, value: &DeValue<'_>) -> Result<Value, Vec<ValueError>> {
        if !value.is_table() {
            return Err(wrong_type(value, &self.expected()));
        }
        if let Some(unit) = value.get("unit").filter(|unit| unit.get_ref().is_integer()) {
            let fault = "the unit of a value is its unit of measure, such as \"W\"";
            return Err(vec![ValueError::new(fault, "write the unit identifier beside url").within(unit.span())]);
        }
        // The table gets an empty span, so an error has a place of its own only if it concerns a part of the table.
        let parsed =
            Value::deserialize(ValueDeserializer::from(Spanned::new(0..0, value.clone()))).map_err(|cause| {
                let error = ValueError::without_remedy(cause.message());
                match cause.span() {
                    Some(span) if !span.is_empty() => error.within(span),
                    _ => error,
                }
            })?;
        match parsed.problem() {
            Some(problem) => Err(vec![ValueError::without_remedy(format!("{}: {problem}", echo(&parsed.name)))]),
            None => Ok(parsed),
        }
    }

    fn render(&self, value: &Value) -> Option<String> {
        let serde_json::Value::Object(keys) = serde_json::to_value(value).ok()? else { return None };
        let keys = keys.iter().filter(|(key, value)| *key != "name" && !value.is_null());
        let keys: String = keys.map(|(key, value)| format!(", {key} = {value}")).collect();
        Some(format!("{{ name = {}{keys} }}", quoted(&value.name)))
    }
}

pub(crate) fn check(devices: &[Modbus], reader: &mut ConfigReader<'_>) {
    if reader.has_error_in::<Modbus>() {
        return;
    }
    check_unique_names::<Modbus>(devices.iter().map(|device| device.name.as_str()), reader);
    for (index, device) in devices.iter().enumerate() {
        let key = |name| KeyPath::in_table::<Modbus>(index, name);
        let mut names = std::collections::BTreeSet::new();
        if let Some(Value { name, .. }) = device.values.iter().find(|value| !names.insert(&value.name)) {
            reader.error(key("values"), format!("has two values named {name:?}; rename one"));
        }
        if let Some(value) = device.values.iter().find(|value| value.span().count > device.max_registers) {
            let text =
                format!("is less than the {} that {:?} needs in one read; raise it", value.span().count, value.name);
            reader.error(key("max_registers"), text);
        }
        if device.values.is_empty() {
            reader.warn(
                key("values"),
                "is empty, so the device is not polled; `tidegate devices modbus read` can still ask it",
            );
        }
        if !device.on_change && device.values.iter().any(|value| value.deadband.is_some()) {
            reader.report_no_effect(key("values"), "has a deadband, which has no effect; set on_change = true");
        }
        if device.unit == 0 && !matches!(device.url, Endpoint::Tcp(_)) {
            reader.error(key("unit"), "is 0, the broadcast address of RTU, which no device answers; write 1 to 247");
        }
        let has_conflicting_serial = |other: &&Modbus| other.url == device.url && other.serial != device.serial;
        if !matches!(device.url, Endpoint::Serial(_)) {
            if reader.is_set(key("serial")) {
                reader.report_no_effect(key("serial"), "has no effect without a serial port; remove it");
            }
        } else if let Some(Modbus { name, .. }) = devices[..index].iter().find(has_conflicting_serial) {
            reader.error(key("url"), format!("is also the port of {name:?}; give both the same value for serial"));
        }
    }
}
