//! Splits a JSON object into its fields, which is most of the work of reading stored events back. `[pure]`
//!
//! The scanner reads only what devices usually send: plain keys, numbers and plain strings. It asks serde_json for the
//! end of any other value, and accepts nothing that serde_json refuses.

use serde_json::value::RawValue;

pub struct Scanner<'j> {
    json: &'j str,
    position: usize,
}

impl<'j> Scanner<'j> {
    pub fn new(json: &'j str) -> Self {
        Self { json, position: 0 }
    }

    /// Passes each key and the JSON text of its value to `visit`. Returns `None` if the text is not one object with
    /// fields, or if a key has an escape.
    pub fn read_object(mut self, mut visit: impl FnMut(&'j str, &'j str)) -> Option<()> {
        self.expect(b'{')?;
        loop {
            self.expect(b'"')?;
            let key = self.read_rest_of_plain_string()?;
            self.expect(b':')?;
            visit(key, self.read_value()?);
            if self.expect(b',').is_none() {
                break;
            }
        }
        self.expect(b'}')?;
        if self.position == self.json.len() { Some(()) } else { None }
    }

    fn read_value(&mut self) -> Option<&'j str> {
        self.skip_whitespace();
        let start = self.position;
        let is_plain =
            if self.accept(b'"') { self.read_rest_of_plain_string().is_some() } else { self.skip_plain_number() };
        if !is_plain {
            let mut values = serde_json::Deserializer::from_str(self.json.get(start..)?).into_iter::<&RawValue>();
            self.position = start + values.next()?.ok()?.get().len();
        }
        self.json.get(start..self.position)
    }

    /// Returns the text up to the closing quote, or `None` if it has an escape or a control character.
    fn read_rest_of_plain_string(&mut self) -> Option<&'j str> {
        let start = self.position;
        self.skip_while(|byte| byte != b'"' && byte != b'\\' && byte >= b' ');
        let text = self.json.get(start..self.position)?;
        if self.accept(b'"') { Some(text) } else { None }
    }

    /// Returns whether a valid number without an exponent was there.
    fn skip_plain_number(&mut self) -> bool {
        self.accept(b'-');
        if !self.accept(b'0') && !self.skip_digits() {
            return false;
        }
        if self.accept(b'.') && !self.skip_digits() {
            return false;
        }
        !matches!(self.peek(), Some(b'e' | b'E'))
    }

    /// Returns whether there was a digit.
    fn skip_digits(&mut self) -> bool {
        let start = self.position;
        self.skip_while(|byte| byte.is_ascii_digit());
        self.position > start
    }

    fn skip_whitespace(&mut self) {
        self.skip_while(|byte| matches!(byte, b' ' | b'\n' | b'\r' | b'\t'));
    }

    fn skip_while(&mut self, is_skipped: impl Fn(u8) -> bool) {
        while self.peek().is_some_and(&is_skipped) {
            self.position += 1;
        }
    }

    /// Skips whitespace and then `wanted`. Returns `None` if another byte comes instead.
    fn expect(&mut self, wanted: u8) -> Option<()> {
        if self.accept(wanted) {
            return Some(());
        }
        self.skip_whitespace();
        if self.accept(wanted) { Some(()) } else { None }
    }

    /// Skips the next byte if it is `wanted`, and returns whether it was.
    fn accept(&mut self, wanted: u8) -> bool {
        let is_next = self.peek() == Some(wanted);
        if is_next {
            self.position += 1;
        }
        is_next
    }

    fn peek(&self) -> Option<u8> {
        self.json.as_bytes().get(self.position).copied()
    }
}
