//! Writes a Sparkplug B payload as JSON, with the names and data types of its birth message. `[pure]`

use std::borrow::Cow;
use std::io::Read;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use flate2::read::{GzDecoder, ZlibDecoder};

use super::births::{Birth, MEMBER_SEPARATOR};
use super::proto::{
    self, DataSet, DataSetValue, MetaData, Metric, Parameter, Payload, PropertyValue, Scalar, Template,
};
use super::topic::Topic;
use crate::payload::error::{DecodeError, Result};
use crate::payload::json::JsonWriter;

/// The `uuid` with which Eclipse Tahu and Ignition mark a payload whose `body` is another, compressed payload.
const COMPRESSED: &str = "SPBV1.0_COMPRESSED";

/// Maximum length of the path of a template, in bytes. The path is copied for each member.
const PATH_BYTES_MAX: usize = 4096;

pub struct Rendered {
    pub json: Vec<u8>,
    /// The payload's time, or else that of its newest metric, in milliseconds since the Unix epoch.
    pub time_ms: Option<u64>,
    /// Whether a metric has no name, or a value that cannot be read without its data type.
    pub lacks_birth: bool,
    /// Describes the first value that is not shown as it was meant.
    pub flaw: Option<String>,
    /// Whether the sender is known to fill boolean arrays from the lowest bit.
    pub reverses_bits: bool,
}

/// Returns `true` for every compressed payload, and for hardly any other. It is much faster than parsing.
pub fn may_be_compressed(payload: &[u8]) -> bool {
    memchr::memmem::find(payload, COMPRESSED.as_bytes()).is_some()
}

/// Decompresses a Sparkplug payload. An uncompressed payload is returned unchanged.
pub fn inflate(payload: &Bytes, bytes_max: usize) -> Result<Bytes> {
    let outer: Payload = proto::decode(payload)?;
    let Some(body) = outer.body.as_deref().filter(|_| outer.uuid.as_deref() == Some(COMPRESSED)) else {
        return Ok(payload.clone());
    };
    let decoder: Box<dyn Read + '_> =
        if body.starts_with(&[0x1f, 0x8b]) { Box::new(GzDecoder::new(body)) } else { Box::new(ZlibDecoder::new(body)) };
    let mut inner = Vec::new();
    decoder.take(bytes_max as u64 + 1).read_to_end(&mut inner).map_err(proto::invalid)?;
    if inner.len() > bytes_max { Err(DecodeError::TooLarge { bytes_max }) } else { Ok(inner.into()) }
}

/// Converts a payload that is not compressed into at most `bytes_max` bytes of JSON.
pub fn render(
    message: &Bytes,
    topic: Option<Topic<'_>>,
    birth: &Birth,
    reverses_bits: bool,
    bytes_max: usize,
) -> Result<Rendered> {
    let json = JsonWriter::new(bytes_max);
    let mut out =
        Renderer { json, birth, newest_ms: None, lacks_birth: false, has_extension: false, flaw: None, reverses_bits };
    let payload: Payload = out.decode(message, 5)?;
    let is_empty = payload.timestamp.is_none() && payload.seq.is_none() && payload.body.is_none();
    if is_empty && proto::list(message, proto::METRICS).next().is_none() {
        // Many short texts are valid Protocol Buffers with unknown fields.
        return Err(proto::invalid("it has no timestamp, sequence number or metric"));
    }
    out.json.open(b'{')?;
    if let Some(topic) = topic {
        out.json.key("message")?.value(topic.message)?;
        out.json.key("group")?.value(topic.group())?;
        out.json.key("node")?.value(topic.node)?;
        out.json.optional("device", Some(topic.device).filter(|device| !device.is_empty()))?;
    }
    out.json.optional("timestamp", payload.timestamp)?;
    out.json.optional("seq", payload.seq)?;
    out.json.optional("uuid", payload.uuid.as_deref())?;
    out.json.optional("body", payload.body.as_ref().map(|body| STANDARD.encode(body)))?;
    out.metrics(message, "", 0)?;
    if out.reverses_bits && !reverses_bits {
        // The arrays before the one that revealed it are in doubt too.
        return render(message, topic, birth, true, bytes_max);
    }
    out.json.optional("payload_base64", out.has_extension.then(|| STANDARD.encode(message)))?;
    out.json.close(b'}')?;
    let time_ms = payload.timestamp.filter(|ms| *ms != 0).or(out.newest_ms);
    Ok(Rendered {
        json: out.json.finish(),
        time_ms,
        lacks_birth: out.lacks_birth,
        flaw: out.flaw,
        reverses_bits: out.reverses_bits,
    })
}

struct Renderer<'a> {
    json: JsonWriter,
    birth: &'a Birth,
    newest_ms: Option<u64>,
    lacks_birth: bool,
    /// Whether the payload has a vendor's own fields, which the JSON cannot show.
    has_extension: bool,
    flaw: Option<String>,
    reverses_bits: bool,
}

impl Renderer<'_> {
    /// Decodes a message whose highest standard field number is `last`.
    fn decode<M: prost::Message + Default>(&mut self, message: &Bytes, last: u32) -> Result<M> {
        self.has_extension |= proto::has_extension(message, last);
        proto::decode(message)
    }

    /// Writes the repeated Protobuf field `number` as a JSON array.
    fn array(&mut self, message: &Bytes, number: u32, write: &mut dyn FnMut(&mut Self, &Bytes) -> Result) -> Result {
        self.json.open(b'[')?;
        proto::list(message, number).try_for_each(|element| write(self, &element?))?;
        self.json.close(b']')
    }

    /// Writes the metrics of a payload, or of the template whose members' paths start with `prefix`.
    fn metrics(&mut self, message: &Bytes, prefix: &str, depth: usize) -> Result {
        self.json.key("metrics")?;
        self.array(message, proto::METRICS, &mut |out, metric| {
            let start = out.json.position();
            match out.metric(metric, prefix, depth) {
                Err(DecodeError::NotSparkplug { .. }) => {
                    out.json.rewind(start);
                    out.json.open(b'{')?;
                    out.raw(metric, "a metric cannot be decoded")?;
                    out.json.close(b'}')
                }
                written => written,
            }
        })
    }

    fn key(&mut self, bytes: &[u8]) -> Result<&mut JsonWriter> {
        let key = self.text(bytes);
        self.json.key(&key)
    }

    fn text<'t>(&mut self, bytes: &'t [u8]) -> Cow<'t, str> {
        let text = String::from_utf8_lossy(bytes);
        if matches!(text, Cow::Owned(_)) {
            self.flaw.get_or_insert_with(|| "bytes that are not UTF-8 became U+FFFD".to_owned());
        }
        text
    }

    /// Writes bytes that cannot be read, and the reason.
    fn raw(&mut self, bytes: &[u8], reason: &str) -> Result {
        self.flaw.get_or_insert_with(|| format!("{reason}; its bytes are in \"raw\""));
        self.json.key("raw")?.value(STANDARD.encode(bytes))?;
        self.json.key("error")?.value(reason)
    }

    fn metric(&mut self, message: &Bytes, prefix: &str, depth: usize) -> Result {
        let (metric, birth): (Metric, _) = (self.decode(message, 18)?, self.birth);
        let sent_name = self.text(&metric.name);
        let (name, defined) = if sent_name.is_empty() {
            let defined = metric.alias.and_then(|alias| birth.by_alias(alias));
            defined.and_then(|d| Some((d.path.strip_prefix(prefix)?, d))).unzip()
        } else {
            (Some(&*sent_name), birth.by_path(&[prefix, &sent_name].concat()))
        };
        let datatype = if metric.datatype == 0 { defined.map_or(0, |d| d.datatype) } else { metric.datatype };
        self.lacks_birth |= name.is_none();
        self.newest_ms = self.newest_ms.max(metric.timestamp);
        self.json.open(b'{')?;
        self.json.optional("name", name)?;
        self.json.optional("alias", metric.alias)?;
        self.json.optional("timestamp", metric.timestamp)?;
        self.json.optional("type", proto::type_name(datatype))?;
        if metric.is_null {
            self.json.key("value")?.value(())?;
        } else if let Some(template) = &metric.template_value {
            let prefix = format!("{prefix}{}{MEMBER_SEPARATOR}", name.unwrap_or_default());
            self.template(template, &prefix, proto::deeper(depth)?)?;
        } else if let Some(dataset) = &metric.dataset_value {
            self.dataset(dataset)?;
        } else if !self.plain_value(&metric, datatype)? {
            self.lacks_birth |= datatype == 0 && defined.is_none();
        }
        self.json.optional("is_historical", metric.is_historical.then_some(true))?;
        self.json.optional("is_transient", metric.is_transient.then_some(true))?;
        if let Some(properties) = &metric.properties {
            self.json.key("properties")?;
            self.properties(properties, depth)?;
        }
        if let Some(metadata) = &metric.metadata {
            self.metadata(metadata)?;
        }
        self.json.close(b'}')
    }

    fn template(&mut self, message: &Bytes, prefix: &str, depth: usize) -> Result {
        if prefix.len() > PATH_BYTES_MAX {
            return Err(DecodeError::TemplateNameTooLong { bytes_max: PATH_BYTES_MAX });
        }
        let template: Template = self.decode(message, 5)?;
        self.json.key("value")?.open(b'{')?;
        self.json.optional("template_ref", template.template_ref.as_deref())?;
        self.json.optional("version", template.version.as_deref())?;
        self.json.optional("is_definition", template.is_definition)?;
        self.json.key("parameters")?;
        self.array(message, proto::PARAMETERS, &mut |out, parameter| {
            let parameter: Parameter = out.decode(parameter, 8)?;
            out.json.open(b'{')?;
            out.json.key("name")?.value(parameter.name.as_str())?;
            out.json.optional("type", proto::type_name(parameter.datatype))?;
            out.json.key("value")?;
            out.scalar(parameter.scalar(), parameter.datatype)?;
            out.json.close(b'}')
        })?;
        self.metrics(message, prefix, depth)?;
        self.json.close(b'}')
    }

    fn dataset(&mut self, message: &Bytes) -> Result {
        let DataSet { types } = self.decode(message, 4)?;
        self.json.key("value")?.open(b'{')?;
        self.json.key("columns")?;
        self.array(message, proto::COLUMNS, &mut |out, column| out.scalar(Some(Scalar::Text(column)), 0))?;
        self.json.key("types")?.open(b'[')?;
        types.iter().try_for_each(|datatype| self.json.value(proto::type_name(*datatype)))?;
        self.json.close(b']')?;
        self.json.key("rows")?;
        self.array(message, proto::ROWS, &mut |out, row| {
            let mut types = types.iter().copied();
            out.has_extension |= proto::has_extension(row, 1);
            out.array(row, proto::ELEMENTS, &mut |out, element| {
                let element: DataSetValue = out.decode(element, 6)?;
                out.scalar(element.scalar(), types.next().unwrap_or(0))
            })
        })?;
        self.json.close(b'}')
    }

    fn properties(&mut self, message: &Bytes, depth: usize) -> Result {
        let depth = proto::deeper(depth)?;
        let mut keys = proto::list(message, proto::PROPERTY_KEYS);
        self.has_extension |= proto::has_extension(message, 2);
        self.json.open(b'{')?;
        for value in proto::list(message, proto::PROPERTY_VALUES) {
            let value: PropertyValue = self.decode(&value?, 10)?;
            self.key(&keys.next().ok_or_else(|| proto::invalid("a property has no name"))??)?;
            match (&value.set_value, &value.sets_value) {
                (Some(set), _) => self.properties(set, depth)?,
                (_, Some(sets)) => {
                    self.array(sets, proto::PROPERTY_SETS, &mut |out, set| out.properties(set, depth))?
                }
                _ => self.scalar(value.scalar().filter(|_| !value.is_null), value.datatype)?,
            }
        }
        keys.try_for_each(|key| self.key(&key?)?.value(()))?;
        self.json.close(b'}')
    }

    fn metadata(&mut self, message: &Bytes) -> Result {
        let about: MetaData = self.decode(message, 8)?;
        self.json.key("metadata")?.open(b'{')?;
        self.json.optional("is_multi_part", about.is_multi_part)?;
        self.json.optional("size", about.size)?;
        self.json.optional("seq", about.seq)?;
        for (key, value) in [
            ("content_type", &about.content_type),
            ("file_name", &about.file_name),
            ("file_type", &about.file_type),
            ("md5", &about.md5),
            ("description", &about.description),
        ] {
            self.json.optional(key, value.as_deref())?;
        }
        self.json.close(b'}')
    }

    /// Writes a value that is neither a template nor a dataset. Returns `false` if the data type does not tell how to
    /// read it, in which case the key is `raw` instead of `value`.
    fn plain_value(&mut self, metric: &Metric, datatype: u32) -> Result<bool> {
        let name = proto::type_name(datatype);
        let Some(bytes) = &metric.bytes_value else {
            let is_readable = name.is_some() || !matches!(metric.scalar(), Some(Scalar::Integer(_)));
            self.json.key(if is_readable { "value" } else { "raw" })?;
            return self.scalar(metric.scalar(), datatype).map(|()| is_readable);
        };
        let Some(element_type) = name.and_then(|name| name.strip_suffix("Array")) else {
            let is_readable = matches!(name, Some("Bytes" | "File"));
            self.json.key(if is_readable { "value" } else { "raw" })?.value(STANDARD.encode(bytes))?;
            return Ok(is_readable);
        };
        if element_type == "Boolean" && self.has_doubtful_bit_order(bytes) {
            let reason = "a BooleanArray seems to be filled from the lowest bit, as Eclipse Tahu for Python does";
            return self.raw(bytes, reason).map(|()| true);
        }
        let Some(elements) = unpack(bytes, element_type) else {
            return self.raw(bytes, "an array has the wrong length for its data type").map(|()| true);
        };
        self.json.key("value")?.open(b'[')?;
        for element in elements {
            // The array types from Int8Array (22) on are in the order of their element types, from Int8 (1) on.
            self.scalar(Some(element), datatype - 21)?;
        }
        self.json.close(b']').map(|()| true)
    }

    /// Returns whether a boolean array may start at the lowest bit of each byte, instead of the highest (§6.4.17).
    ///
    /// Only a set padding bit reveals such a sender. From then on, all its arrays count that depend on the order.
    fn has_doubtful_bit_order(&mut self, bytes: &[u8]) -> bool {
        let Some((count, bits)) = booleans(bytes) else { return false };
        self.reverses_bits |= count % 8 != 0 && bits[count / 8] & (0xff >> (count % 8)) != 0;
        self.reverses_bits && bits.iter().any(|byte| byte.reverse_bits() != *byte)
    }

    /// Writes a simple value, or null. JSON has no NaN and no infinity, so these become strings.
    fn scalar(&mut self, value: Option<Scalar<'_>>, datatype: u32) -> Result {
        let json = &mut self.json;
        match value {
            None => json.value(()),
            Some(Scalar::Integer(bits)) if (1..=4).contains(&datatype) => json.value(signed(bits, 4 << datatype)),
            Some(Scalar::Integer(number)) => json.value(number),
            Some(Scalar::Float(number)) if number.is_finite() => json.value(number),
            Some(Scalar::Float(number)) => self.scalar(Some(Scalar::Double(number.into())), datatype),
            Some(Scalar::Double(number)) if number.is_finite() => json.value(number),
            Some(Scalar::Double(number)) if number.is_nan() => json.value("NaN"),
            Some(Scalar::Double(number)) => json.value(if number > 0.0 { "Infinity" } else { "-Infinity" }),
            Some(Scalar::Boolean(flag)) => json.value(flag),
            Some(Scalar::Text(bytes)) => {
                let text = self.text(bytes);
                self.json.value(text)
            }
        }
    }
}

/// Returns the number of elements in a packed boolean array, and the bytes that hold them.
fn booleans(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let (count, bits) = bytes.split_first_chunk::<4>()?;
    let count = u32::from_le_bytes(*count) as usize;
    Some((count, bits.get(..count.div_ceil(8))?))
}

/// Returns the elements of a packed little-endian array (Sparkplug 3.0 §6.4.17), or `None` if it is malformed.
fn unpack<'a>(bytes: &'a [u8], element_type: &str) -> Option<Box<dyn Iterator<Item = Scalar<'a>> + 'a>> {
    let (width, convert): (usize, fn(u64) -> Scalar<'a>) = match element_type {
        "Boolean" => {
            let (count, bits) = booleans(bytes)?;
            return Some(Box::new((0..count).map(move |at| Scalar::Boolean(bits[at / 8] & (0x80 >> (at % 8)) != 0))));
        }
        "String" => {
            let texts = bytes.split_inclusive(|byte| *byte == 0);
            return Some(Box::new(texts.map(|text| Scalar::Text(text.strip_suffix(b"\0").unwrap_or(text)))));
        }
        "Float" => (4, |bits| Scalar::Float(f32::from_bits(bits as u32))),
        "Double" => (8, |bits| Scalar::Double(f64::from_bits(bits))),
        "Int8" | "UInt8" => (1, Scalar::Integer),
        "Int16" | "UInt16" => (2, Scalar::Integer),
        "Int32" | "UInt32" => (4, Scalar::Integer),
        _ => (8, Scalar::Integer),
    };
    let chunks = Some(bytes.chunks_exact(width)).filter(|chunks| chunks.remainder().is_empty())?;
    Some(Box::new(chunks.map(move |chunk| convert(chunk.iter().rfold(0, |n, byte| (n << 8) | u64::from(*byte))))))
}

/// Reads the two's complement of an integer of `width` bits. Some libraries extend the sign to 32 or 64 bits, and
/// others do not.
fn signed(bits: u64, width: u32) -> i64 {
    let needed = u64::BITS - bits.leading_zeros();
    let unused = [width, 32].into_iter().find(|width| needed <= *width).map_or(0, |width| u64::BITS - width);
    ((bits << unused) as i64) >> unused
}
