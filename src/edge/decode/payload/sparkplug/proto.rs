//! The Protocol Buffers messages of Sparkplug B (Sparkplug 3.0 §6.4.1). `[pure]`
//!
//! Lists and nested messages are decoded one at a time, on demand. Otherwise two bytes of an empty metric would take
//! two hundred bytes of memory.

use crate::payload::error::{DecodeError, Result};
use bytes::{Buf, Bytes};
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};
use prost::{DecodeError as ProtobufError, Message};

/// Maximum nesting depth of templates and property sets. The JSON then stays below 128 levels.
const DEPTH_MAX: usize = 16;

/// Names of the data types, indexed by their numbers (§6.4.16).
#[rustfmt::skip]
const TYPE_NAMES: [&str; 35] = [
    "Unknown", "Int8", "Int16", "Int32", "Int64", "UInt8", "UInt16", "UInt32", "UInt64", "Float", "Double", "Boolean",
    "String", "DateTime", "Text", "UUID", "DataSet", "Bytes", "File", "Template", "PropertySet", "PropertySetList",
    "Int8Array", "Int16Array", "Int32Array", "Int64Array", "UInt8Array", "UInt16Array", "UInt32Array", "UInt64Array",
    "FloatArray", "DoubleArray", "BooleanArray", "StringArray", "DateTimeArray",
];

// Field numbers of the lists, for [`list`].
pub const METRICS: u32 = 2;
pub const PARAMETERS: u32 = 3;
pub const COLUMNS: u32 = 2;
pub const ROWS: u32 = 4;
pub const ELEMENTS: u32 = 1;
pub const PROPERTY_KEYS: u32 = 1;
pub const PROPERTY_VALUES: u32 = 2;
pub const PROPERTY_SETS: u32 = 1;

#[derive(Message)]
pub struct Payload {
    #[prost(uint64, optional, tag = "1")]
    pub timestamp: Option<u64>,
    #[prost(uint64, optional, tag = "3")]
    pub seq: Option<u64>,
    #[prost(string, optional, tag = "4")]
    pub uuid: Option<String>,
    #[prost(bytes = "bytes", optional, tag = "5")]
    pub body: Option<Bytes>,
}

#[derive(Message)]
pub struct Template {
    #[prost(string, optional, tag = "1")]
    pub version: Option<String>,
    #[prost(string, optional, tag = "4")]
    pub template_ref: Option<String>,
    #[prost(bool, optional, tag = "5")]
    pub is_definition: Option<bool>,
}

#[derive(Message)]
pub struct DataSet {
    #[prost(uint32, repeated, packed = "false", tag = "3")]
    pub types: Vec<u32>,
}

#[derive(Message)]
pub struct MetaData {
    #[prost(bool, optional, tag = "1")]
    pub is_multi_part: Option<bool>,
    #[prost(string, optional, tag = "2")]
    pub content_type: Option<String>,
    #[prost(uint64, optional, tag = "3")]
    pub size: Option<u64>,
    #[prost(uint64, optional, tag = "4")]
    pub seq: Option<u64>,
    #[prost(string, optional, tag = "5")]
    pub file_name: Option<String>,
    #[prost(string, optional, tag = "6")]
    pub file_type: Option<String>,
    #[prost(string, optional, tag = "7")]
    pub md5: Option<String>,
    #[prost(string, optional, tag = "8")]
    pub description: Option<String>,
}

/// A simple value as it is transmitted. Only the data type tells whether an integer is signed.
#[derive(Clone, Copy)]
pub enum Scalar<'a> {
    Integer(u64),
    Float(f32),
    Double(f64),
    Boolean(bool),
    /// Firmware does not always send UTF-8.
    Text(&'a [u8]),
}

/// Declares a message that has the six fields of a [`Scalar`], with the given field numbers.
macro_rules! with_scalar {
    ($name:ident [$int:tt $long:tt $float:tt $double:tt $boolean:tt $string:tt] { $($fields:tt)* }) => {
        #[derive(Message)]
        pub struct $name {
            $($fields)*
            #[prost(uint32, optional, tag = $int)]
            pub int_value: Option<u32>,
            #[prost(uint64, optional, tag = $long)]
            pub long_value: Option<u64>,
            #[prost(float, optional, tag = $float)]
            pub float_value: Option<f32>,
            #[prost(double, optional, tag = $double)]
            pub double_value: Option<f64>,
            #[prost(bool, optional, tag = $boolean)]
            pub boolean_value: Option<bool>,
            #[prost(bytes = "bytes", optional, tag = $string)]
            pub string_value: Option<Bytes>,
        }

        impl $name {
            pub fn scalar(&self) -> Option<Scalar<'_>> {
                let integer = self.int_value.map(u64::from).or(self.long_value).map(Scalar::Integer);
                integer
                    .or(self.float_value.map(Scalar::Float))
                    .or(self.double_value.map(Scalar::Double))
                    .or(self.boolean_value.map(Scalar::Boolean))
                    .or(self.string_value.as_deref().map(Scalar::Text))
            }
        }
    };
}

with_scalar!(Metric ["10" "11" "12" "13" "14" "15"] {
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    #[prost(uint64, optional, tag = "2")]
    pub alias: Option<u64>,
    #[prost(uint64, optional, tag = "3")]
    pub timestamp: Option<u64>,
    #[prost(uint32, tag = "4")]
    pub datatype: u32,
    #[prost(bool, tag = "5")]
    pub is_historical: bool,
    #[prost(bool, tag = "6")]
    pub is_transient: bool,
    #[prost(bool, tag = "7")]
    pub is_null: bool,
    #[prost(bytes = "bytes", optional, tag = "8")]
    pub metadata: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "9")]
    pub properties: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "16")]
    pub bytes_value: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "17")]
    pub dataset_value: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "18")]
    pub template_value: Option<Bytes>,
});

with_scalar!(Parameter ["3" "4" "5" "6" "7" "8"] {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(uint32, tag = "2")]
    pub datatype: u32,
});

with_scalar!(PropertyValue ["3" "4" "5" "6" "7" "8"] {
    #[prost(uint32, tag = "1")]
    pub datatype: u32,
    #[prost(bool, tag = "2")]
    pub is_null: bool,
    #[prost(bytes = "bytes", optional, tag = "9")]
    pub set_value: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "10")]
    pub sets_value: Option<Bytes>,
});

with_scalar!(DataSetValue ["1" "2" "3" "4" "5" "6"] {});

/// Returns the name of a data type, or `None` if the type is missing or not in the specification.
pub fn type_name(datatype: u32) -> Option<&'static str> {
    TYPE_NAMES.get(datatype as usize).copied().filter(|_| datatype != 0)
}

pub fn decode<M: Message + Default>(message: &Bytes) -> Result<M> {
    M::decode(message.clone()).map_err(invalid)
}

/// Returns the elements of the list with the field number `number`.
pub fn list(message: &Bytes, number: u32) -> impl Iterator<Item = Result<Bytes>> {
    fields(message).filter_map(move |field| match field {
        Ok((found, ..)) if found != number => None,
        Ok((_, WireType::LengthDelimited, mut content)) => {
            Some(prost::decode_length_delimiter(&mut content).map(|_| message.slice_ref(content)).map_err(invalid))
        }
        Ok(_) => Some(Err(invalid(format!("field {number} is not a list")))),
        Err(e) => Some(Err(invalid(e))),
    })
}

/// Returns `true` if a protobuf message has a field number above `last`, the highest that Sparkplug defines for it.
pub fn has_extension(message: &Bytes, last: u32) -> bool {
    fields(message).any(|field| field.is_ok_and(|(number, ..)| number > last))
}

/// Returns the next nesting level, or an error if it would exceed the limit.
pub fn deeper(depth: usize) -> Result<usize> {
    if depth == DEPTH_MAX {
        return Err(DecodeError::TooDeep { depth_max: DEPTH_MAX });
    }
    Ok(depth + 1)
}

pub fn invalid(reason: impl std::fmt::Display) -> DecodeError {
    DecodeError::NotSparkplug { reason: reason.to_string() }
}

/// Encodes the command that makes an edge node repeat its birth messages.
pub fn rebirth_command(now_ms: u64) -> Bytes {
    let name = "Node Control/Rebirth".into();
    let timestamp = Some(now_ms);
    let metric = Metric { name, timestamp, datatype: 11, boolean_value: Some(true), ..Metric::default() };
    let mut payload = Payload { timestamp, ..Payload::default() }.encode_to_vec();
    prost::encoding::message::encode(METRICS, &metric, &mut payload);
    payload.into()
}

/// Returns the number, wire type and encoded value of each field. Ends after the first error.
fn fields(mut rest: &[u8]) -> impl Iterator<Item = std::result::Result<(u32, WireType, &[u8]), ProtobufError>> {
    std::iter::from_fn(move || {
        let mut input = Some(std::mem::take(&mut rest)).filter(Buf::has_remaining)?;
        Some(decode_key(&mut input).and_then(|(number, wire_type)| {
            let value = input;
            skip_field(wire_type, number, &mut input, DecodeContext::default())?;
            rest = input;
            Ok((number, wire_type, &value[..value.len() - input.len()]))
        }))
    })
}
