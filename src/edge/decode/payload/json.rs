//! Writes JSON piece by piece, within a size limit. `[pure]`
//!
//! A tree of `serde_json::Value` would need about fifty times the memory of a payload with many small values.

use crate::payload::error::{DecodeError, Result};
use std::io;

use serde::Serialize;

/// A JSON text under construction. Commas are added automatically, and every method fails at the size limit.
pub struct JsonWriter {
    text: Vec<u8>,
    bytes_max: usize,
}

impl JsonWriter {
    pub fn new(bytes_max: usize) -> Self {
        Self { text: Vec::new(), bytes_max }
    }

    /// Starts an object or an array with `bracket`.
    pub fn open(&mut self, bracket: u8) -> Result {
        self.separate();
        self.close(bracket)
    }

    pub fn close(&mut self, bracket: u8) -> Result {
        io::Write::write_all(self, &[bracket]).map_err(|_| DecodeError::TooLarge { bytes_max: self.bytes_max })
    }

    pub fn key(&mut self, key: &str) -> Result<&mut Self> {
        self.value(key)?;
        self.text.push(b':');
        Ok(self)
    }

    pub fn value(&mut self, value: impl Serialize) -> Result {
        self.separate();
        serde_json::to_writer(&mut *self, &value).map_err(|_| DecodeError::TooLarge { bytes_max: self.bytes_max })
    }

    /// Writes a key and its value, or nothing if there is no value.
    pub fn optional(&mut self, key: &str, value: Option<impl Serialize>) -> Result {
        value.map_or(Ok(()), |value| self.key(key)?.value(value))
    }

    /// Returns the position to which [`Self::rewind`] can go back.
    pub fn position(&self) -> usize {
        self.text.len()
    }

    pub fn rewind(&mut self, position: usize) {
        self.text.truncate(position);
    }

    pub fn finish(self) -> Vec<u8> {
        self.text
    }

    fn separate(&mut self) {
        if !matches!(self.text.last(), None | Some(b'{' | b'[' | b':')) {
            self.text.push(b',');
        }
    }
}

impl io::Write for JsonWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.text.len() + bytes.len() > self.bytes_max {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.text.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
