//! The `[[modbus]]` section of `edge.toml`, and its rules.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use toml::Spanned;
use toml::de::{DeValue, ValueDeserializer};

use super::reader::{ConfigReader, KeyPath};
use super::rules::check_unique_names;
use super::table::{key, section};
use super::value_types::{
    Count, Flag, List, OneOf, Resource, Text, Time, ValueError, ValueType, echo, quoted, wrong_type,
};

/// Maximum number of registers in one read (Modbus Application Protocol 1.1b3, §6.3).
pub const REGISTERS_MAX: u16 = 125;

/// Maximum number of coils or discrete inputs in one read (Modbus Application Protocol 1.1b3, §6.1).
const BITS_MAX: u16 = 2000;

const VALUES_MAX: usize = 2000;
const NAME_BYTES_MAX: usize = 128;
const UNIT_BYTES_MAX: usize = 24;
const CODES_MAX: usize = 8;
const PORT_DEFAULT: u16 = 502;
const DAY: Duration = Duration::from_secs(86_400);

section! {
    /// `[[modbus]]`: a device that the gateway polls over Modbus TCP or RTU. It only reads. Each poll becomes one event.
    /// See docs/reference/modbus.md.
    "modbus" => Modbus {
        /// Unique name of the device. It is the subject of its events.
        name: String = "device".into(), key(Text(NAME_BYTES_MAX)).required().example("\"press-7\"");
        /// Where the device is: `tcp://host:port`, `rtu:///dev/ttyUSB0` for a serial port, or `rtu+tcp://host:port` for
        /// a converter that passes RTU frames through. The default port is 502.
        url: Endpoint = Endpoint::Tcp("127.0.0.1:502".into()), key(Url).required().example("\"tcp://192.168.1.20:502\"");
        /// Unit identifier, also called slave address.
        unit: u8 = 1, key(Count(0, 255));
        /// The values to read. Each has a `name` and an `address`, which counts from 0 as on the wire. Optional:
        /// `table`, `type`, `order`, `bit`, `byte`, `length`, `no_value`, `scale_register`, `scale`, `offset`, `unit` (of
        /// measure) and `deadband`. See "Values" in docs/reference/modbus.md.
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
        /// Speed of the serial port, in bits per second.
        baud: u32 = 9600, key(Count(300, 4_000_000));
        /// Parity of the serial port. It always has 8 data bits.
        parity: Parity = Parity::None, key(OneOf(Parity::NAMES));
        /// Number of stop bits of the serial port.
        stop_bits: u8 = 1, key(Count(1, 2));
    }
}

impl Modbus {
    /// Returns whether both devices take turns on one connection or serial port.
    pub fn shares_line_with(&self, other: &Self) -> bool {
        self.url == other.url
            && (!matches!(self.url, Endpoint::Tcp(_)) || self.share_connection && other.share_connection)
    }

    pub fn serial_settings(&self) -> (u32, Parity, u8) {
        (self.baud, self.parity, self.stop_bits)
    }
}

/// How a device is reached. Network addresses are `host:port`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Endpoint {
    Tcp(String),
    RtuOverTcp(String),
    Serial(PathBuf),
}

impl std::str::FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parsed = match text.split_once("://").filter(|_| !text.contains(char::is_control)) {
            Some(("tcp", address)) => host_and_port(address).map(Self::Tcp),
            Some(("rtu+tcp", address)) => host_and_port(address).map(Self::RtuOverTcp),
            Some(("rtu", path)) if path.starts_with('/') => Some(Self::Serial(path.into())),
            _ => None,
        };
        parsed.ok_or_else(|| format!("{} is not the address of a Modbus device; write {}", echo(text), Url.expected()))
    }
}

fn host_and_port(address: &str) -> Option<String> {
    let (host, port) = match address.rsplit_once(':').filter(|_| !address.ends_with(']')) {
        Some((host, port)) => (host, port.parse().ok().filter(|port| *port != 0)?),
        None => (address, PORT_DEFAULT),
    };
    let is_valid = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(ip) => ip.parse::<std::net::Ipv6Addr>().is_ok(),
        None => (1..=253).contains(&host.len()) && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)),
    };
    is_valid.then(|| format!("{host}:{port}"))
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
    /// Returns the address behind the last one.
    pub fn end(self) -> u32 {
        u32::from(self.address) + u32::from(self.count)
    }

    /// Returns the most addresses of this table that one request can read.
    pub fn count_max(self, registers_max: u16) -> u16 {
        if self.table.has_bits() { BITS_MAX } else { registers_max.min(REGISTERS_MAX) }
    }

    /// Splits the span into ones that a single request can read, and leaves out what is behind the last address.
    pub fn requests(self, registers_max: u16) -> impl Iterator<Item = Self> {
        let (max, end) = (self.count_max(registers_max), self.end().min(1 << 16));
        let starts = (u32::from(self.address)..end).step_by(max.into());
        starts.map(move |start| Self { address: start as u16, count: (end - start).min(max.into()) as u16, ..self })
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = Table::NAMES.iter().find(|(_, table)| *table == self.table).map_or("", |(name, _)| name);
        write!(f, "{table} {}", self.address)?;
        if self.count > 1 { write!(f, " to {}", self.end() - 1) } else { Ok(()) }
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
    pub bit: Option<u8>,
    pub byte: Option<Byte>,
    /// Length of a string, in registers.
    pub length: Option<u16>,
    /// The raw contents with which the device says that it has no value. A negative one is in two's complement.
    pub no_value: Option<Vec<i64>>,
    /// Address of the scale factor: a signed power of ten in the same table, as in SunSpec.
    pub scale_register: Option<u16>,
    pub scale: Option<f64>,
    pub offset: Option<f64>,
    /// Unit of measure of the scaled value.
    pub unit: Option<String>,
    /// In the unit of the scaled value.
    pub deadband: Option<f64>,
}

impl Value {
    pub fn table(&self) -> Table {
        self.table.unwrap_or_default()
    }

    pub fn data_type(&self) -> DataType {
        self.r#type.unwrap_or(if self.table().has_bits() || self.bit.is_some() {
            DataType::Bool
        } else {
            DataType::U16
        })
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

    fn problem(&self) -> Option<&'static str> {
        let (is_bool, is_string) = (self.data_type() == DataType::Bool, self.data_type() == DataType::String);
        let mut numbers = [self.scale, self.offset, self.deadband].into_iter().flatten();
        let rules = [
            (Text(NAME_BYTES_MAX).parse_text(&self.name).is_err(), "write a name of 1 to 128 bytes on one line"),
            (
                self.table().has_bits() && (!is_bool || self.bit.is_some()),
                "this table has single bits; remove type and bit",
            ),
            (self.bit.is_some_and(|bit| bit > 15), "write a bit from 0, the least significant one, to 15"),
            (self.bit.is_some() && !is_bool, "a bit is true or false; remove type"),
            (is_bool && self.order.is_some(), "a bit has no byte order; remove order"),
            (is_string && !(1..=REGISTERS_MAX).contains(&self.width()), "write its length, from 1 to 125 registers"),
            (!is_string && self.length.is_some(), "only a string has a length; remove it"),
            (
                (is_bool || is_string) && numbers.clone().next().is_some(),
                "only numbers have scale, offset and deadband",
            ),
            (!numbers.all(f64::is_finite), "write finite numbers"),
            (self.scale == Some(0.0), "a scale of 0 hides the value; remove it"),
            (self.deadband.is_some_and(|band| band < 0.0), "write a deadband of at least 0"),
            (
                self.address.checked_add(self.width().saturating_sub(1)).is_none(),
                "it ends behind the last address, 65535",
            ),
        ];
        first_broken(rules).or_else(|| self.number_problem())
    }

    fn number_problem(&self) -> Option<&'static str> {
        let data_type = self.data_type();
        let is_number = !matches!(data_type, DataType::Bool | DataType::String);
        let is_integer = is_number && !matches!(data_type, DataType::F32 | DataType::F64);
        let is_byte = matches!(data_type, DataType::U8 | DataType::I8);
        let codes = self.no_value.as_deref().unwrap_or_default();
        let bits = self.bits().clamp(8, 64);
        let code_range = -(1_i128 << (bits - 1))..1_i128 << bits;
        let is_own = |address: u16| address.checked_sub(self.address).is_some_and(|index| index < self.width());
        first_broken([
            (is_byte && self.byte.is_none(), "write byte = \"high\" or \"low\""),
            (!is_byte && self.byte.is_some(), "only the types u8 and i8 have a byte; write one of them"),
            (is_byte && self.order.is_some(), "a byte has no byte order; remove order"),
            (!is_number && self.no_value.is_some(), "only numbers have no_value; remove it"),
            (codes.len() > CODES_MAX, "write at most 8 codes in no_value"),
            (
                codes.iter().any(|code| !code_range.contains(&i128::from(*code))),
                "a code in no_value does not fit its type; write the raw content, or -1 for all ones",
            ),
            (!is_integer && self.scale_register.is_some(), "only integers have a scale_register; remove it"),
            (self.scale_register.is_some_and(is_own), "scale_register is its own address; write that of the factor"),
            (
                self.span().count > REGISTERS_MAX,
                "one read has at most 125 registers, and cannot reach its scale_register; check both addresses",
            ),
            (
                self.unit.as_ref().is_some_and(|unit| Text(UNIT_BYTES_MAX).parse_text(unit).is_err()),
                "write a unit of 1 to 24 bytes on one line",
            ),
        ])
    }
}

fn first_broken(rules: impl IntoIterator<Item = (bool, &'static str)>) -> Option<&'static str> {
    rules.into_iter().find_map(|(is_broken, remedy)| is_broken.then_some(remedy))
}

struct Url;

impl ValueType for Url {
    type Value = Endpoint;

    fn expected(&self) -> String {
        "\"tcp://host:502\", \"rtu:///dev/ttyUSB0\" or \"rtu+tcp://host:port\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<Endpoint, String> {
        text.parse()
    }

    fn render(&self, value: &Endpoint) -> Option<String> {
        Some(quoted(&value.to_string()))
    }

    fn resources(&self, value: &Endpoint) -> Vec<Resource> {
        match value {
            // The port next to it may be the modem's.
            Endpoint::Serial(path) => vec![Resource::File(path.clone())],
            network => vec![Resource::Server(network.to_string())],
        }
    }
}

struct ValueTable;

impl ValueType for ValueTable {
    type Value = Value;

    fn expected(&self) -> String {
        "a table such as { name = \"temperature\", address = 100 }".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<Value, String> {
        Err(format!("{} is a string; write {}", echo(text), self.expected()))
    }

    fn parse_toml(&self, value: &DeValue<'_>) -> Result<Value, Vec<ValueError>> {
        if !value.is_table() {
            return Err(wrong_type(value, &self.expected()));
        }
        if let Some(unit) = value.get("unit").filter(|unit| unit.get_ref().is_integer()) {
            let text =
                "the unit of a value is its unit of measure, such as \"W\"; write the unit identifier beside url";
            return Err(vec![ValueError { span: Some(unit.span()), text: text.to_owned() }]);
        }
        let parsed = Value::deserialize(ValueDeserializer::from(Spanned::new(0..0, value.clone())));
        let parsed = parsed.map_err(|e| {
            vec![ValueError { span: e.span().filter(|span| !span.is_empty()), text: e.message().to_owned() }]
        })?;
        match parsed.problem() {
            Some(remedy) => Err(vec![ValueError { span: None, text: format!("{}: {remedy}", echo(&parsed.name)) }]),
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

pub(super) fn check(devices: &[Modbus], reader: &mut ConfigReader<'_>) {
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
            let (name, count) = (&value.name, value.span().count);
            reader.error(
                key("max_registers"),
                format!("is less than the {count} that {name:?} needs in one read; raise it"),
            );
        }
        if device.values.is_empty() {
            reader.warn(
                key("values"),
                "is empty, so the device is not polled; `tidegate devices modbus read` can still ask it",
            );
        }
        if !device.on_change && device.values.iter().any(|value| value.deadband.is_some()) {
            reader.warn(key("values"), "has a deadband, which has no effect; set on_change = true");
        }
        if device.unit == 0 && !matches!(device.url, Endpoint::Tcp(_)) {
            reader.error(key("unit"), "is 0, the broadcast address of RTU, which no device answers; write 1 to 247");
        }
        let differs = |other: &&Modbus| other.url == device.url && other.serial_settings() != device.serial_settings();
        if !matches!(device.url, Endpoint::Serial(_)) {
            for name in ["baud", "parity", "stop_bits"] {
                if reader.is_set(key(name)) {
                    reader.warn(key(name), "has no effect without a serial port; remove it");
                }
            }
        } else if let Some(Modbus { name, .. }) = devices[..index].iter().find(differs) {
            reader.error(
                key("url"),
                format!("is also the port of {name:?}; give both the same baud, parity and stop_bits"),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::EdgeConfig;
    use crate::document::Document;
    use crate::env::Env;
    use crate::table::Section as _;

    use super::*;

    fn load(url: &str, keys: &str) -> Result<Modbus, String> {
        let text = format!("[[modbus]]\nname = \"a\"\nurl = {url:?}\n{keys}");
        let read = EdgeConfig::read(&Document::new("f", text), &Env::empty().on_host("edge"));
        read.map(|(mut config, _)| config.modbus.remove(0)).map_err(|errors| errors.to_string())
    }

    #[test]
    fn modbus_values_are_shown_as_toml_that_reads_back() {
        let device =
            load("tcp://[::1]", "[[modbus.values]]\nname = \"t\"\naddress = 0x10\ntype = \"f32\"\nscale = 10\nno_value = [-1, 0x8000]\nunit = \"°C\"").unwrap();
        assert_eq!(device.url.to_string(), "tcp://[::1]:502");
        let (_, shown) = device.values().into_iter().find(|(key, _)| *key == "values").unwrap();
        assert_eq!(load("tcp://[::1]:502", &format!("values = {}", shown.unwrap())), Ok(device));
    }

    #[test]
    fn invalid_modbus_device_is_rejected_with_line_and_remedy() {
        let value = |keys: &str| format!("values = [\n{{ name = \"t\", address = 65535, {keys} }}]");
        let second = "values = []\n[[modbus]]\nname = \"b\"\nurl = \"rtu:///dev/x\"\nbaud = 1200\nvalues = []";
        for (url, keys, expected) in [
            ("plc:502", value("bit = 1"), "f:3:7: modbus.url: \"plc:502\" is not the address"),
            ("tcp://plc", value("type = \"float\""), "f:5:39: modbus.values: unknown variant `float`"),
            ("tcp://plc", value("scael = 1"), "unknown field `scael`"),
            ("tcp://plc", "values = [\n{ name = \"t\" }]".to_owned(), "f:5:1: modbus.values: missing field `address`"),
            ("tcp://plc", value("type = \"f32\""), "f:5:1: modbus.values: \"t\": it ends behind"),
            ("tcp://plc", value("type = \"string\""), "write its length"),
            ("tcp://plc", value("bit = 16"), "write a bit from 0"),
            ("tcp://plc", value("table = \"coil\", scale = 2"), "only numbers"),
            ("tcp://plc", value("type = \"u8\""), "write byte ="),
            ("tcp://plc", value("no_value = [0x10000]"), "does not fit its type"),
            ("tcp://plc", value("scale_register = 0"), "cannot reach its scale_register"),
            ("tcp://plc", value("scale_register = 65535"), "is its own address"),
            (
                "tcp://plc",
                value("scale_register = 65429") + "\nmax_registers = 100",
                "less than the 107 that \"t\" needs",
            ),
            ("tcp://plc", value("unit = 3"), "write the unit identifier beside url"),
            ("rtu:///dev/x", value("bit = 1") + "\nunit = 0", "broadcast"),
            ("rtu:///dev/x", second.to_owned(), "the same baud"),
        ] {
            let errors = load(url, &keys).unwrap_err();
            assert!(errors.contains(expected), "{errors}");
        }
    }
}
