//! `tidegate devices modbus read`: shows a device's registers as every type and in every byte order.

#![allow(rustdoc::broken_intra_doc_links)] // the help texts name TOML tables in brackets

use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde_json::{Value as Json, json};

use crate::client::remote::RemoteArgs;
use crate::terminal::args::ConfigArgs;
use crate::terminal::error::{CliError, EXIT_FAILED};
use crate::terminal::output::print;
use crate::terminal::table::table;
use tidegate_config::modbus::{ByteOrder, DataType, Modbus, Parity, SerialSettings, Span, Table, Value};
use tidegate_config::units::parse_duration;
use tidegate_fleet::artifact::Action;
use tidegate_fleet::artifact::request::MODBUS_COUNT_MAX;
use tidegate_ingest::modbus::registers::decode;
use tidegate_ingest::modbus::{self, Line};

const AFTER: &str = "\
Find the value that the device's display shows, and copy its address, type and order into the `values` of a [[modbus]]
table. Addresses count from 0, as on the wire: a manual's 40101 or 400101 is usually the holding register 100.

  tidegate devices modbus read tcp://192.168.1.20 100 --count 4
  tidegate devices modbus read rtu:///dev/ttyUSB0 0 --unit 3 --baud 19200 --parity even
  tidegate devices modbus read meter-3 100 --gateway press-7

With --gateway, the gateway reads between its own polls, with the settings of its [[modbus]] table for that device. It
reaches no device without such a table.

Exit codes: 0 read; 1 the device refused or did not answer; 64 invalid arguments; 75 the gateway did not answer.";

const ORDERS: [(&str, ByteOrder); 4] =
    [("abcd", ByteOrder::Abcd), ("cdab", ByteOrder::Cdab), ("badc", ByteOrder::Badc), ("dcba", ByteOrder::Dcba)];

#[derive(clap::Subcommand, Clone, Debug)]
pub enum ModbusCommand {
    /// Read registers and show their possible values
    #[command(after_long_help = AFTER)]
    Read(Box<ReadArgs>),
}

#[derive(clap::Args, Clone, Debug)]
pub struct ReadArgs {
    /// tcp://HOST:PORT, rtu:///dev/PORT or rtu+tcp://HOST:PORT; with --gateway, also the name of a [[modbus]] table
    device: String,
    /// First address, from 0; decimal, or hexadecimal with 0x
    #[arg(value_parser = parse_address)]
    address: u16,
    /// Number of registers or bits
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=i64::from(MODBUS_COUNT_MAX)))]
    count: u16,
    /// Table to read
    #[arg(long, default_value = "holding", value_parser = one_of(Table::NAMES))]
    table: Table,
    /// Unit identifier, also called slave address [default: 1, or the one in the [[modbus]] table]
    #[arg(long)]
    unit: Option<u8>,
    /// Speed of the serial port
    #[arg(long, default_value_t = 9600, value_parser = clap::value_parser!(u32).range(300..=4_000_000))]
    #[arg(conflicts_with_all = ["gateway", "group"])]
    baud: u32,
    /// Parity of the serial port
    #[arg(long, default_value = "none", value_parser = one_of(Parity::NAMES))]
    #[arg(conflicts_with_all = ["gateway", "group"])]
    parity: Parity,
    /// Stop bits of the serial port
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=2))]
    #[arg(conflicts_with_all = ["gateway", "group"])]
    stop_bits: u8,
    /// Time to wait for each reply of the device
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_duration)]
    #[arg(conflicts_with_all = ["gateway", "group"])]
    reply_timeout: Duration,
    /// Print the registers as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    remote: RemoteArgs,
    #[command(flatten)]
    config: ConfigArgs,
}

fn one_of<T: Copy + Send + Sync>(names: &'static [(&'static str, T)]) -> impl TypedValueParser<Value = T> {
    let find =
        move |name: String| names.iter().find(|(known, _)| *known == name).map(|(_, value)| *value).ok_or("unknown");
    PossibleValuesParser::new(names.iter().map(|(name, _)| *name)).try_map(find)
}

#[derive(Debug, thiserror::Error)]
#[error("write an address from 0 to 65535; a manual's 400101 is usually 100")]
struct AddressError;

fn parse_address(text: &str) -> Result<u16, AddressError> {
    let parsed = text.strip_prefix("0x").map_or_else(|| text.parse(), |hex| u16::from_str_radix(hex, 16));
    parsed.map_err(|_| AddressError)
}

pub fn run(ModbusCommand::Read(args): &ModbusCommand) -> Result<(), CliError> {
    let ReadArgs { address, count, table, unit, baud, parity, stop_bits, reply_timeout: timeout, .. } = **args;
    let show = |gateway: Option<&str>, registers: &[u16]| {
        let title =
            gateway.filter(|_| !args.remote.is_single()).map(|gateway| format!("{gateway}\n")).unwrap_or_default();
        print(&if args.json {
            format!("{}\n", json!({"gateway": gateway, "table": table, "address": address, "values": registers}))
        } else {
            title + &describe(table, address, registers)
        });
    };
    let span = Span { table, address, count };
    if args.remote.is_given() {
        let action = Action::ModbusRead { device: args.device.clone(), unit, span };
        return args.remote.ask_all(&args.remote.client(args.config.config.as_deref())?, &action, |gateway, answer| {
            show(Some(gateway), &serde_json::from_slice::<Vec<u16>>(&answer).map_err(CliError::internal)?);
            Ok(())
        });
    }
    let url =
        args.device.parse().map_err(|reason| CliError::usage(format!("{reason}, or name a gateway with --gateway")))?;
    let device = Modbus {
        url,
        unit: unit.unwrap_or(1),
        serial: SerialSettings { baud, parity, stop_bits },
        timeout,
        ..Modbus::default()
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CliError::internal)?;
    let read = runtime.block_on(modbus::read(&mut Line::default(), &device, span));
    show(None, &read.map_err(|error| CliError { code: EXIT_FAILED, message: error.to_string() })?);
    Ok(())
}

/// Formats one table of single registers, and one of the wider values that start at each address.
fn describe(kind: Table, first: u16, registers: &[u16]) -> String {
    let address = |index: usize| (usize::from(first) + index).to_string();
    let cell = |index: usize, data_type, order| {
        let value = Value { r#type: Some(data_type), order: Some(order), length: Some(1), ..Value::default() };
        match registers[index..].get(..value.width().into()).map(|registers| decode(&value, 0, registers).json) {
            Some(Json::Null) => "NaN".to_owned(),
            decoded => decoded.map(|json| json.to_string()).unwrap_or_default(),
        }
    };
    if kind.has_bits() {
        let rows = (0..registers.len()).map(|at| vec![address(at), cell(at, DataType::Bool, ByteOrder::Abcd)]);
        return table(&["ADDRESS", "VALUE"], &rows.collect::<Vec<_>>());
    }
    let single = |(at, word): (usize, &u16)| {
        let types = [ByteOrder::Abcd, ByteOrder::Badc]
            .map(|order| [DataType::U16, DataType::I16].map(|ty| cell(at, ty, order)));
        let text = word.to_be_bytes().map(|byte| if matches!(byte, b' '..=b'~') { char::from(byte) } else { '.' });
        [
            &[address(at), format!("{word:04X}"), format!("{word:016b}")],
            types.as_flattened(),
            &[String::from_iter(text)],
        ]
        .concat()
    };
    let head = ["ADDRESS", "HEX", "BITS 15..0", "u16", "i16", "u16 badc", "i16 badc", "TEXT"];
    let narrow = table(&head, &registers.iter().enumerate().map(single).collect::<Vec<_>>());
    let types = [DataType::U32, DataType::I32, DataType::F32, DataType::U64, DataType::I64, DataType::F64];
    let row = |at, (name, order): (&str, _)| {
        [&[address(at), name.to_owned()][..], &types.map(|ty| cell(at, ty, order))].concat()
    };
    let rows: Vec<_> =
        (0..registers.len().saturating_sub(1)).flat_map(|at| ORDERS.map(|order| row(at, order))).collect();
    let head = ["ADDRESS", "ORDER", "u32", "i32", "f32", "u64", "i64", "f64"];
    match registers.len() {
        ..2 => narrow,
        count => format!("{narrow}\n{}", table(&head[..if count < 4 { 5 } else { 8 }], &rows)),
    }
}
