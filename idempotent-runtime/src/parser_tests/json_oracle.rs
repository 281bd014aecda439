//! The canonical JSON of format 1 in its plainest form. Stored digests depend on these bytes, so
//! never change this file.

use std::collections::BTreeMap;

use serde::de::{DeserializeOwned, IgnoredAny};
use sha2::{Digest, Sha256};

use crate::json::{Comparison, is_json};

/// Rewrites JSON, so that two bodies with the same content have the same bytes. It sorts the fields
/// of objects by name and removes whitespace and the `ignored` fields. `1.0` and `1` stay
/// different, except with [`Comparison::JsonValues`].
pub(super) struct CanonicalJson<'a> {
    input: &'a [u8],
    output: Vec<u8>,
    /// The JSON pointer of the value that is being added to the digest, such as `/order/sentAt`. It
    /// is compared with `ignored`.
    pointer: String,
    depth: usize,
    ignored: &'a [&'a str],
    comparison: Comparison,
}

impl<'a> CanonicalJson<'a> {
    /// Returns `None` if `body` is not JSON, or if its values are nested too deeply.
    pub(super) fn of(
        body: &'a [u8],
        ignored: &'a [&'a str],
        comparison: Comparison,
    ) -> Option<Vec<u8>> {
        // After this check, the other methods need not look for syntax errors.
        if !is_json(body) {
            return None;
        }
        let output = Vec::with_capacity(body.len());
        let pointer = String::new();
        let mut json = Self {
            input: body,
            output,
            pointer,
            depth: 0,
            ignored,
            comparison,
        };
        json.write_value()?;
        Some(json.output)
    }

    fn write_value(&mut self) -> Option<()> {
        if self.skip(b'{') {
            self.write_fields()
        } else if self.skip(b'[') {
            self.write_elements()
        } else if self.input.starts_with(b"\"") {
            let (text, _) = self.read::<String>()?;
            serde_json::to_writer(&mut self.output, &text).ok()
        } else {
            let (_, text) = self.read::<IgnoredAny>()?;
            let number = str::from_utf8(text)
                .ok()
                .filter(|_| self.comparison == Comparison::JsonValues);
            match number.and_then(decimal) {
                Some(number) => self.output.extend_from_slice(number.as_bytes()),
                None => self.output.extend_from_slice(text),
            }
            Some(())
        }
    }

    fn write_fields(&mut self) -> Option<()> {
        /// A longer object is replaced by its digest. Each object contains the text of its fields.
        /// So without digests, the innermost of 100 nested objects would be copied 100 times.
        const MAX_LENGTH: usize = 64;
        let start = self.output.len();
        let mut fields = BTreeMap::new();
        while !self.skip(b'}') {
            self.skip(b',');
            let (name, _) = self.read::<String>()?;
            self.skip(b':');
            let value_start = self.output.len();
            if self.write_child(&name)? == Child::Written {
                // If two fields have the same name, the last one counts. Most JSON parsers do the
                // same.
                fields.insert(name, value_start..self.output.len());
            }
        }
        let mut sorted = Vec::new();
        for (name, value) in fields {
            serde_json::to_writer(&mut sorted, &name).ok()?;
            sorted.push(b':');
            sorted.extend_from_slice(self.output.get(value)?);
            sorted.push(b',');
        }
        if sorted.len() > MAX_LENGTH {
            sorted = [b"#", &Sha256::digest(&sorted)[..]].concat();
        }
        self.output.truncate(start);
        self.output.push(b'{');
        self.output.append(&mut sorted);
        self.output.push(b'}');
        Some(())
    }

    fn write_elements(&mut self) -> Option<()> {
        self.output.push(b'[');
        let mut index = 0_usize;
        while !self.skip(b']') {
            self.skip(b',');
            if self.write_child(&index.to_string())? == Child::Written {
                self.output.push(b',');
            }
            index += 1;
        }
        self.output.push(b']');
        Some(())
    }

    /// Writes the value of a field or an array element. Returns `None` if it is malformed or nested
    /// too deeply.
    fn write_child(&mut self, name: &str) -> Option<Child> {
        /// `serde_json` has the same limit.
        const MAX_DEPTH: usize = 128;
        let start = self.output.len();
        let parent_length = self.pointer.len();
        self.pointer.push('/');
        self.pointer
            .push_str(&name.replace('~', "~0").replace('/', "~1"));
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return None;
        }
        self.write_value()?;
        self.depth -= 1;
        let child = if self.ignored.contains(&&*self.pointer) {
            self.output.truncate(start);
            Child::Ignored
        } else {
            Child::Written
        };
        self.pointer.truncate(parent_length);
        Some(child)
    }

    /// Reads the next value. Returns the value and its JSON text.
    fn read<T: DeserializeOwned>(&mut self) -> Option<(T, &'a [u8])> {
        let mut values = serde_json::Deserializer::from_slice(self.input).into_iter();
        let value = values.next()?.ok()?;
        let (text, rest) = self.input.split_at_checked(values.byte_offset())?;
        self.input = rest;
        Some((value, text))
    }

    /// Skips whitespace, and then `character` if it comes next. Returns true if `character` was
    /// skipped.
    fn skip(&mut self, character: u8) -> bool {
        self.input = self.input.trim_ascii_start();
        let rest = self.input.strip_prefix(&[character]);
        self.input = rest.unwrap_or(self.input);
        rest.is_some()
    }
}

/// What has happened to a field or an array element.
#[derive(PartialEq, Eq)]
enum Child {
    Written,
    Ignored,
}

/// Writes a JSON number so that `1`, `1.0` and `10e-1` have the same text. It keeps all digits,
/// which a float would round. Returns `None` for other values.
fn decimal(text: &str) -> Option<String> {
    let (sign, text) = text
        .strip_prefix('-')
        .map_or(("", text), |number| ("-", number));
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = format!("{integer}{fraction}");
    let significant = digits.trim_end_matches('0');
    let shift = i64::try_from(digits.len() - significant.len()).ok()?;
    let shift = shift - i64::try_from(fraction.len()).ok()?;
    let exponent = exponent.parse::<i64>().ok()?.checked_add(shift)?;
    let significant = significant.trim_start_matches('0');
    if significant.is_empty() {
        return Some("0".to_owned());
    }
    let is_number = significant.bytes().all(|digit| digit.is_ascii_digit());
    is_number.then(|| format!("{sign}{significant}e{exponent}"))
}
