//! A serializer that refuses the values which an encoding would change, or which no receiver decodes.
//!
//! Postcard writes no field names. If a field is left out, the receiver takes the next one for it.
//! JSON has only `null` for a number that is not finite, and for `Some(None)`. The receiver would read `None`.

use std::cell::Cell;

use postcard::SerializerError;
use serde::ser::{
    Error as _, Serialize, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant,
    SerializeTuple, SerializeTupleStruct, SerializeTupleVariant, Serializer,
};

use super::{DEPTH_MAX, EncodeError, Encoding};

pub(super) fn to_vec<T: Serialize>(value: &T, encoding: Encoding) -> Result<Vec<u8>, EncodeError> {
    let refusal = Cell::new(None);
    let level = Level {
        encoding,
        depth: 0,
        is_in_some: false,
        refusal: &refusal,
    };
    let value = level.wrap(value);
    match encoding {
        Encoding::Postcard => postcard::to_vec(&value).map_err(|error| {
            let reason = match error {
                SerializerError::SeqLengthUnknown => "a sequence or map does not tell its length",
                _ => "its `Serialize` implementation has failed",
            };
            refusal.take().unwrap_or(EncodeError::Postcard(reason))
        }),
        Encoding::Json => {
            serde_json::to_vec(&value).map_err(|error| EncodeError::Json(error.to_string()))
        }
    }
}

#[derive(Clone, Copy)]
struct Level<'a> {
    encoding: Encoding,
    depth: usize,
    /// Whether the value is the content of a `Some`, with no bracket of JSON in between.
    is_in_some: bool,
    /// Postcard's errors cannot carry a reason.
    refusal: &'a Cell<Option<EncodeError>>,
}

/// A value, a serializer or one of its compound forms, at some level of the whole value.
struct Checked<'a, T> {
    inner: T,
    level: Level<'a>,
}

impl<'a> Level<'a> {
    fn wrap<T>(self, inner: T) -> Checked<'a, T> {
        Checked { inner, level: self }
    }

    /// The level of a value's parts, around which JSON opens so many brackets.
    fn deeper<E: serde::ser::Error>(self, brackets: usize) -> Result<Self, E> {
        let depth = match self.encoding {
            Encoding::Postcard if self.depth == DEPTH_MAX => {
                self.refusal.set(Some(EncodeError::TooDeep));
                return Err(E::custom("too deep"));
            }
            Encoding::Postcard => self.depth + 1,
            Encoding::Json if self.depth + brackets > JSON_DEPTH_MAX => {
                let reason = format!("it nests deeper than {JSON_DEPTH_MAX} levels");
                return Err(E::custom(reason));
            }
            Encoding::Json => self.depth + brackets,
        };
        Ok(Level {
            depth,
            is_in_some: self.is_in_some && brackets == 0,
            ..self
        })
    }

    #[inline]
    fn check_number<E: serde::ser::Error>(self, number: f64) -> Result<(), E> {
        if self.encoding == Encoding::Json && !number.is_finite() {
            return Err(E::custom(format_args!("JSON has no number {number}")));
        }
        Ok(())
    }

    /// Checks a value that JSON writes as `null`.
    #[inline]
    fn check_null<E: serde::ser::Error>(self) -> Result<(), E> {
        if self.encoding == Encoding::Json && self.is_in_some {
            return Err(E::custom("`Some` of a null would arrive as `None`"));
        }
        Ok(())
    }
}

impl<T: Serialize + ?Sized> Serialize for Checked<'_, &T> {
    #[inline]
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.inner.serialize(self.level.wrap(serializer))
    }
}

/// Defines methods for values that contain no others.
macro_rules! plain {
    ($($method:ident($($name:ident: $type:ty),*))*) => {$(
        #[inline]
        fn $method(self, $($name: $type),*) -> Result<S::Ok, S::Error> {
            self.inner.$method($($name),*)
        }
    )*};
}

/// Defines methods for values that JSON writes as `null`.
macro_rules! null {
    ($($method:ident($($name:ident: $type:ty),*))*) => {$(
        #[inline]
        fn $method(self, $($name: $type),*) -> Result<S::Ok, S::Error> {
            self.level.check_null()?;
            self.inner.$method($($name),*)
        }
    )*};
}

/// Defines methods for values that contain one other.
macro_rules! single {
    ($($method:ident($($name:ident: $type:ty),*), brackets: $brackets:literal)*) => {$(
        fn $method<T: Serialize + ?Sized>(self, $($name: $type,)* value: &T) -> Result<S::Ok, S::Error> {
            let level = self.level.deeper($brackets)?;
            self.inner.$method($($name,)* &level.wrap(value))
        }
    )*};
}

/// Defines methods for values that contain many others.
macro_rules! compound {
    ($($method:ident($($name:ident: $type:ty),*) -> $form:ident, brackets: $brackets:literal)*) => {$(
        type $form = Checked<'a, S::$form>;

        fn $method(self, $($name: $type),*) -> Result<Self::$form, S::Error> {
            let level = self.level.deeper($brackets)?;
            Ok(level.wrap(self.inner.$method($($name),*)?))
        }
    )*};
}

impl<'a, S: Serializer> Serializer for Checked<'a, S> {
    type Ok = S::Ok;
    type Error = S::Error;

    plain! {
        serialize_bool(value: bool) serialize_char(value: char)
        serialize_i8(value: i8) serialize_i16(value: i16) serialize_i32(value: i32)
        serialize_i64(value: i64) serialize_i128(value: i128)
        serialize_u8(value: u8) serialize_u16(value: u16) serialize_u32(value: u32)
        serialize_u64(value: u64) serialize_u128(value: u128)
        serialize_str(value: &str)
        serialize_unit_variant(name: &'static str, index: u32, variant: &'static str)
    }

    null! {
        serialize_none() serialize_unit() serialize_unit_struct(name: &'static str)
    }

    single! {
        serialize_newtype_struct(name: &'static str), brackets: 0
        serialize_newtype_variant(name: &'static str, index: u32, variant: &'static str), brackets: 1
    }

    compound! {
        serialize_seq(len: Option<usize>) -> SerializeSeq, brackets: 1
        serialize_tuple(len: usize) -> SerializeTuple, brackets: 1
        serialize_tuple_struct(name: &'static str, len: usize) -> SerializeTupleStruct, brackets: 1
        serialize_tuple_variant(name: &'static str, index: u32, variant: &'static str, len: usize) -> SerializeTupleVariant, brackets: 2
        serialize_map(len: Option<usize>) -> SerializeMap, brackets: 1
        serialize_struct(name: &'static str, len: usize) -> SerializeStruct, brackets: 1
        serialize_struct_variant(name: &'static str, index: u32, variant: &'static str, len: usize) -> SerializeStructVariant, brackets: 2
    }

    #[inline]
    fn serialize_f32(self, value: f32) -> Result<S::Ok, S::Error> {
        self.level.check_number(value.into())?;
        self.inner.serialize_f32(value)
    }

    #[inline]
    fn serialize_f64(self, value: f64) -> Result<S::Ok, S::Error> {
        self.level.check_number(value)?;
        self.inner.serialize_f64(value)
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<S::Ok, S::Error> {
        if self.level.encoding == Encoding::Json {
            // JSON writes bytes as an array.
            self.level.deeper(1)?;
        }
        self.inner.serialize_bytes(value)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        let level = Level {
            is_in_some: true,
            ..self.level.deeper(0)?
        };
        self.inner.serialize_some(&level.wrap(value))
    }

    fn collect_str<T: std::fmt::Display + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.inner.collect_str(value)
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

/// Implements a compound form whose parts have no names.
macro_rules! unnamed {
    ($($form:ident: $($method:ident)+;)*) => {$(
        impl<S: $form> $form for Checked<'_, S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(
                #[inline]
                fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
                    self.inner.$method(&self.level.wrap(value))
                }
            )+

            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        }
    )*};
}

unnamed! {
    SerializeSeq: serialize_element;
    SerializeTuple: serialize_element;
    SerializeTupleStruct: serialize_field;
    SerializeTupleVariant: serialize_field;
    SerializeMap: serialize_key serialize_value;
}

/// Implements a compound form whose fields have names.
macro_rules! named {
    ($($form:ident)*) => {$(
        impl<S: $form> $form for Checked<'_, S> {
            type Ok = S::Ok;
            type Error = S::Error;

            #[inline]
            fn serialize_field<T: Serialize + ?Sized>(&mut self, key: &'static str, value: &T) -> Result<(), S::Error> {
                self.inner.serialize_field(key, &self.level.wrap(value))
            }

            fn skip_field(&mut self, key: &'static str) -> Result<(), S::Error> {
                if self.level.encoding == Encoding::Json {
                    return self.inner.skip_field(key);
                }
                self.level.refusal.set(Some(EncodeError::SkippedField(key)));
                Err(S::Error::custom("a field is skipped"))
            }

            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        }
    )*};
}

named!(SerializeStruct SerializeStructVariant);

/// The deepest nesting of arrays and objects that `serde_json` reads.
const JSON_DEPTH_MAX: usize = 127;
