//! Reads the values of the options `subject`, `key` and `compare` for each request.
//!
//! These values become part of storage keys and fingerprints, so their format is frozen. The
//! generated code chooses an implementation by the number of `&`, as
//! [`handler_bounds`](super::handler_bounds) explains.

use std::{
    borrow::{Borrow, Cow},
    fmt::Display,
    rc::Rc,
    sync::Arc,
};

use axum::http::HeaderValue;
use serde_json::Value;

use crate::{
    error::{Error, ErrorKind},
    json::json_digest,
    key::{ParsedKey, Subject},
};

/// The value of the option `subject`, which names the caller.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be the `subject` of `#[idempotent]`",
    label = "this `subject` can't be formatted as a string",
    note = "the subject is an expression whose type implements `Display`, e.g. `subject = user.id`",
    note = "if the value is an `Option`, reject `None` in an extractor. With `unwrap_or_default()` \
        all guests could be one user, and `{{:?}}` prints each secret header as `Some(Sensitive)`, \
        so callers would get each other's responses"
)]
pub trait AsSubject: Display {}
#[diagnostic::do_not_recommend]
impl<T: Display + ?Sized> AsSubject for T {}

/// The caller that the option `subject` names.
pub fn subject<T: AsSubject + ?Sized>(value: Option<&T>) -> Subject {
    value.map_or_else(|| Subject::new(""), Subject::new)
}

/// A JSON [`Value`], also in an `Option` or behind references and smart pointers.
pub trait JsonValue {
    /// Returns `None` for JSON `null`, which stands for a missing field.
    fn non_null(&self) -> Option<&Value>;
}
impl JsonValue for Value {
    fn non_null(&self) -> Option<&Value> {
        (!self.is_null()).then_some(self)
    }
}
impl<T: JsonValue> JsonValue for Option<T> {
    fn non_null(&self) -> Option<&Value> {
        self.as_ref()?.non_null()
    }
}
impl JsonValue for Cow<'_, Value> {
    fn non_null(&self) -> Option<&Value> {
        Value::non_null(self)
    }
}
macro_rules! pointers {
    ($($pointer:ty),*) => {$(
        impl<T: JsonValue> JsonValue for $pointer {
            fn non_null(&self) -> Option<&Value> {
                T::non_null(self)
            }
        }
    )*};
}
pointers!(&T, &mut T, Box<T>, Rc<T>, Arc<T>);

/// The order of the fields in a `Value` depends on the feature `preserve_order` of `serde_json`.
fn sorted_json(value: &Value) -> String {
    let mut value = value.clone();
    value.sort_all_objects();
    value.to_string()
}

/// False if `value` has a number that is not an integer of 64 bits. `serde_json` rounds such
/// numbers unless it has the feature `arbitrary_precision`, so two ids could become one.
fn is_exact(value: &Value) -> bool {
    match value {
        Value::Number(number) => number.is_u64() || number.is_i64(),
        Value::Array(items) => items.iter().all(is_exact),
        Value::Object(fields) => fields.values().all(is_exact),
        _ => true,
    }
}

/// A value of the option `subject` or `compare`, which may be JSON.
#[derive(Debug)]
pub struct TextValue<'a, T: ?Sized>(pub &'a T);

/// Reads a value of the option `subject` or `compare`. JSON that is `null` or may have been rounded
/// is no subject.
pub trait ReadText {
    type Text;
    fn __idempotent_subject(&self) -> Option<Self::Text>;
    fn __idempotent_compared(&self) -> Self::Text;
}
impl<T: JsonValue> ReadText for &TextValue<'_, T> {
    type Text = String;
    fn __idempotent_subject(&self) -> Option<Self::Text> {
        let value = self.0.non_null().filter(|value| is_exact(value))?;
        Some(sorted_json(value))
    }
    fn __idempotent_compared(&self) -> Self::Text {
        let json = self.0.non_null().unwrap_or(&Value::Null).to_string();
        const_hex::encode(json_digest(json.as_bytes()))
    }
}
impl<'a, T: ?Sized> ReadText for TextValue<'a, T> {
    type Text = &'a T;
    fn __idempotent_subject(&self) -> Option<&'a T> {
        Some(self.0)
    }
    fn __idempotent_compared(&self) -> &'a T {
        self.0
    }
}

/// The value of the option `key`.
#[derive(Debug)]
pub struct KeyValue<'a, T: ?Sized>(pub &'a T);

/// Reads the value of the option `key`, which is JSON, a string, a header or an `Option`. Ordinary
/// implementations for these types would overlap. So each one is for another number of `&`, and the
/// compiler takes the first one that fits.
pub trait ReadKey {
    fn __idempotent_key(&self) -> Option<ParsedKey>;
}
impl<T: JsonValue> ReadKey for &&&&&KeyValue<'_, T> {
    fn __idempotent_key(&self) -> Option<ParsedKey> {
        self.0.non_null().map(|value| match value {
            // With its quotes, a blank string would be a valid key.
            Value::String(string) if string.trim().is_empty() => "".parse(),
            _ if is_exact(value) => sorted_json(value).parse(),
            _ => Err(Error::new(
                ErrorKind::Request,
                "the idempotency key has a number that may have been rounded: send a string, or an \
                 integer of 64 bits",
            )),
        })
    }
}
impl<T: Display + ?Sized> ReadKey for &&&&KeyValue<'_, T> {
    fn __idempotent_key(&self) -> Option<ParsedKey> {
        Some(self.0.to_string().parse())
    }
}
impl<T: Display> ReadKey for &&&KeyValue<'_, Option<T>> {
    fn __idempotent_key(&self) -> Option<ParsedKey> {
        self.0.as_ref().map(|key| key.to_string().parse())
    }
}
impl<T: Display> ReadKey for &&&KeyValue<'_, &Option<T>> {
    fn __idempotent_key(&self) -> Option<ParsedKey> {
        self.0.as_ref().map(|key| key.to_string().parse())
    }
}
impl<T: Borrow<HeaderValue>> ReadKey for &&KeyValue<'_, T> {
    fn __idempotent_key(&self) -> Option<ParsedKey> {
        Some(header_key(self.0.borrow()))
    }
}
impl<T: Borrow<HeaderValue>> ReadKey for &KeyValue<'_, Option<T>> {
    fn __idempotent_key(&self) -> Option<ParsedKey> {
        self.0.as_ref().map(|value| header_key(value.borrow()))
    }
}
impl<T> KeyValue<'_, T> {
    /// The compiler chooses this method for a value that cannot be a key, and shows the error
    /// message of [`IsKey`].
    #[must_use]
    pub fn __idempotent_key(&self) -> Option<ParsedKey>
    where
        T: IsKey,
    {
        None
    }
}
fn header_key(value: &HeaderValue) -> ParsedKey {
    String::from_utf8_lossy(value.as_bytes()).parse()
}

/// No type implements this trait. It has the error message for a value that cannot be a key.
#[diagnostic::on_unimplemented(
    message = "`{Self}` can't be the `key` of `#[idempotent]`",
    label = "this `key` can't be formatted as a string",
    note = "the key is a string, a number, a `Uuid`, a `&HeaderValue` or an `Option` of these, \
        e.g. `key = event.id`"
)]
pub trait IsKey {}

/// Joins the values of the option `compare`, which are compared instead of the body. Each value
/// follows its length, so that `1, 23` and `12, 3` differ.
pub fn compared(values: &[&dyn Display]) -> Vec<u8> {
    let mut joined = String::new();
    for value in values.iter().map(ToString::to_string) {
        joined.extend([&value.len().to_string(), ":", &value]);
    }
    joined.into()
}
