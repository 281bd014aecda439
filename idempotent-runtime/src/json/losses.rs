//! Notices what a value loses when it is written as JSON:
//!
//! - A `Some` whose content is written as `null`, such as `Some(())`, looks like `None`. Only
//!   `Some(Value::Null)` may count as `None`, because both stand for a provider's `null`.
//! - A float that is not finite is written as `null` too.
//! - If a name occurs twice in an object, a reader keeps only one of the values.

use std::{any::type_name, fmt::Display};

use serde::{Serialize, Serializer, ser};
use serde_json::{Error, Value};

use super::canonical::count_repeated_names;

/// A value is not the same after it was read back from its JSON.
#[derive(Debug, thiserror::Error)]
#[error(
    "JSON would change it, because it writes `Some(())`, `Some(None)`, NaN and infinity like \
     `None`, and keeps only one field for each name. Use a `bool` or an enum instead of such an \
     `Option`, and give each field its own name"
)]
pub(crate) struct Changed;

/// Fails if JSON has changed `written`. `read` was read back from its `json`.
pub(crate) fn check_unchanged<T: Serialize>(
    written: &T,
    json: &str,
    read: &T,
) -> Result<(), Changed> {
    // A set has another order after it was read back.
    let lost_nulls = |value| describe(value, json, Order::Ignored);
    let has_lost_field = serde_json::to_string(read).is_ok_and(|again| {
        again.len() != json.len() && count_repeated_names(&again) < count_repeated_names(json)
    });
    if has_lost_field || lost_nulls(written) != lost_nulls(read) {
        return Err(Changed);
    }
    Ok(())
}

/// Says where `value` has a `Some` or a float that its `json` shows as `null`. The text is empty if
/// there is none. Fingerprints contain this text, so it must never change.
pub(crate) fn lost_nulls(value: &impl Serialize, json: &str) -> String {
    describe(value, json, Order::Kept)
}

fn describe(value: &impl Serialize, json: &str, order: Order) -> String {
    if !json.contains("null") {
        return String::new();
    }
    // This cannot fail, because the same value was serialized as `json`.
    value.serialize(Describer::new(order)).unwrap_or_default()
}

/// Whether the position of an element in its sequence counts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    Kept,
    Ignored,
}

/// Describes the lost nulls of one value. A value without any costs no allocation.
struct Describer {
    order: Order,
    /// The number of `Some` directly around the value.
    somes: usize,
    /// The type of the value. Nothing else tells `Value::Null` from `()`.
    type_name: &'static str,
}

type Description = Result<String, Error>;
type Name = &'static str;

impl Describer {
    fn new(order: Order) -> Self {
        Self {
            order,
            somes: 0,
            type_name: "",
        }
    }

    fn children(self) -> Children {
        Children {
            order: self.order,
            descriptions: Vec::new(),
            index: 0,
            key: String::new(),
        }
    }

    fn float(self, number: f64) -> String {
        if number.is_finite() {
            return String::new();
        }
        self.null() + &number.to_string()
    }

    fn null(self) -> String {
        "Some ".repeat(self.somes)
    }
}

/// Methods for values that JSON always keeps.
macro_rules! lossless {
    ($($method:ident($($argument:ty),*))*) => {$(
        fn $method(self, $(_: $argument),*) -> Description {
            Ok(String::new())
        }
    )*};
}

/// Methods for values that contain other values.
macro_rules! containers {
    ($($method:ident($($argument:ty),*))*) => {$(
        fn $method(self, $(_: $argument),*) -> Result<Children, Error> {
            Ok(self.children())
        }
    )*};
}

impl Serializer for Describer {
    type Ok = String;
    type Error = Error;
    type SerializeSeq = Children;
    type SerializeTuple = Children;
    type SerializeTupleStruct = Children;
    type SerializeTupleVariant = Children;
    type SerializeMap = Children;
    type SerializeStruct = Children;
    type SerializeStructVariant = Children;

    lossless! {
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64)
        serialize_i128(i128) serialize_u128(u128) serialize_bool(bool) serialize_char(char)
        serialize_str(&str) serialize_bytes(&[u8]) serialize_unit_variant(Name, u32, Name)
    }

    containers! {
        serialize_seq(Option<usize>) serialize_tuple(usize) serialize_tuple_struct(Name, usize)
        serialize_map(Option<usize>) serialize_struct(Name, usize)
        serialize_tuple_variant(Name, u32, Name, usize)
        serialize_struct_variant(Name, u32, Name, usize)
    }

    fn serialize_f32(self, number: f32) -> Description {
        Ok(self.float(number.into()))
    }

    fn serialize_f64(self, number: f64) -> Description {
        Ok(self.float(number))
    }

    fn serialize_none(self) -> Description {
        Ok(self.null())
    }

    fn serialize_unit(mut self) -> Description {
        // The value may be behind a reference or in a `Box`.
        if self.somes > 0 && self.type_name.contains(type_name::<Value>()) {
            self.somes -= 1;
        }
        Ok(self.null())
    }

    fn serialize_unit_struct(self, _: Name) -> Description {
        Ok(self.null())
    }

    fn serialize_some<T: Serialize + ?Sized>(mut self, value: &T) -> Description {
        self.somes += 1;
        self.serialize_newtype_struct("Some", value)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        mut self,
        _: Name,
        value: &T,
    ) -> Description {
        self.type_name = type_name::<T>();
        value.serialize(self)
    }

    fn serialize_newtype_variant<T>(self, _: Name, _: u32, _: Name, value: &T) -> Description
    where
        T: Serialize + ?Sized,
    {
        value.serialize(Self::new(self.order))
    }
}

/// The elements of a sequence, or the fields of a struct or a map.
struct Children {
    order: Order,
    /// Only for the children with a lost null.
    descriptions: Vec<String>,
    index: usize,
    /// The key of the next value of a map.
    key: String,
}

impl Children {
    fn add<T, L>(&mut self, value: &T, label: impl FnOnce() -> L) -> Result<(), Error>
    where
        T: Serialize + ?Sized,
        L: Display,
    {
        let description = value.serialize(Describer::new(self.order))?;
        if !description.is_empty() {
            self.descriptions.push(format!("{}:{description}", label()));
        }
        Ok(())
    }

    fn add_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let index = self.index;
        self.index += usize::from(self.order == Order::Kept);
        self.add(value, || index)
    }

    fn add_field<K, T>(&mut self, name: &K, value: &T) -> Result<(), Error>
    where
        K: Serialize + ?Sized,
        T: Serialize + ?Sized,
    {
        self.add(value, || serde_json::to_string(name).unwrap_or_default())
    }

    fn finish(mut self) -> String {
        if self.descriptions.is_empty() {
            return String::new();
        }
        self.descriptions.sort_unstable();
        format!("[{}]", self.descriptions.join(","))
    }
}

macro_rules! children {
    ($($trait:ident::$method:ident($($name:ident)?) => $add:ident;)*) => {$(
        impl ser::$trait for Children {
            type Ok = String;
            type Error = Error;

            fn $method<T>(&mut self, $($name: Name,)? value: &T) -> Result<(), Error>
            where
                T: Serialize + ?Sized,
            {
                self.$add($($name,)? value)
            }

            fn end(self) -> Description {
                Ok(self.finish())
            }
        }
    )*};
}

children! {
    SerializeSeq::serialize_element() => add_element;
    SerializeTuple::serialize_element() => add_element;
    SerializeTupleStruct::serialize_field() => add_element;
    SerializeTupleVariant::serialize_field() => add_element;
    SerializeStruct::serialize_field(name) => add_field;
    SerializeStructVariant::serialize_field(name) => add_field;
}

impl ser::SerializeMap for Children {
    type Ok = String;
    type Error = Error;

    fn serialize_key<K: Serialize + ?Sized>(&mut self, key: &K) -> Result<(), Error> {
        self.key = serde_json::to_string(key)?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let key = std::mem::take(&mut self.key);
        self.add(value, || key)
    }

    fn serialize_entry<K, T>(&mut self, key: &K, value: &T) -> Result<(), Error>
    where
        K: Serialize + ?Sized,
        T: Serialize + ?Sized,
    {
        self.add_field(key, value)
    }

    fn end(self) -> Description {
        Ok(self.finish())
    }
}
