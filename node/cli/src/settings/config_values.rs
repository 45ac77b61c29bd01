//! The kinds of values that several keys of the configuration file have, for serde's `deserialize_with`.
//!
//! An error that begins with "should be" continues the name of its key.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::str::FromStr;
use std::time::Duration;

use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use toml::Value;

use crate::terminal::duration::parse_duration;

/// The error for a value of the wrong kind. Unlike serde's, it does not repeat the value, which may be a secret.
pub(super) fn should_be<E: Error>(wanted: &str) -> E {
    E::custom(format_args!("should be {wanted}"))
}

/// Reads any `T`, and says what is `wanted` if the value is something else.
pub(super) fn expecting<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    from: D,
    wanted: &str,
) -> Result<T, D::Error> {
    T::deserialize(from).map_err(|_| should_be(wanted))
}

pub(super) fn text<'de, T: Deserialize<'de>, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    expecting(from, "a text in quotation marks")
}

pub(super) fn texts<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    expecting(from, "a list of texts, such as [\"a\", \"b\"]")
}

pub(super) fn texts_by_key<'de, D: Deserializer<'de>>(
    from: D,
) -> Result<BTreeMap<String, String>, D::Error> {
    let wanted = "a table of texts, numbers, true or false, such as { name = \"value\" }";
    expecting(from, wanted)
}

/// Reads a text or a number, as a text.
pub(super) fn scalar<'de, D: Deserializer<'de>>(from: D, wanted: &str) -> Result<String, D::Error> {
    match Value::deserialize(from)? {
        Value::String(text) => Ok(text.trim().to_owned()),
        Value::Integer(number) => Ok(number.to_string()),
        Value::Float(number) => Ok(number.to_string()),
        _ => Err(should_be(wanted)),
    }
}

/// Reads a text or a number with the parser of its flag.
pub(super) fn parsed<'de, T, D: Deserializer<'de>>(
    from: D,
    wanted: &str,
    parse: fn(&str) -> Result<T, String>,
) -> Result<Option<T>, D::Error> {
    parse(&scalar(from, wanted)?)
        .map(Some)
        .map_err(Error::custom)
}

/// Reads a number, which may be in quotation marks.
pub(super) fn number<'de, T: FromStr, D: Deserializer<'de>>(
    from: D,
    wanted: &str,
) -> Result<Option<T>, D::Error> {
    let number = scalar(from, wanted)?.parse();
    number.map(Some).map_err(|_| should_be(wanted))
}

/// Reads a duration with its unit, or a number of seconds.
pub(super) fn duration<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    parsed(from, "a duration, such as \"30s\"", parse_duration)
}

/// Reads a table. A derived struct alone would also accept a list, and fill its fields in order.
pub(super) fn table<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    from: D,
    wanted: &'static str,
) -> Result<T, D::Error> {
    from.deserialize_map(TableVisitor(wanted, PhantomData))
}

struct TableVisitor<T>(&'static str, PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for TableVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<T, A::Error> {
        T::deserialize(MapAccessDeserializer::new(map))
    }
}
