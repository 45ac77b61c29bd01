//! A serializer that refuses the values which postcard would change, or which no receiver decodes.
//!
//! Postcard writes no field names. If a field is left out, the receiver takes the next one for it.

use std::cell::Cell;

use serde::ser::{
    Error as _, Serialize, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant,
    SerializeTuple, SerializeTupleStruct, SerializeTupleVariant, Serializer,
};

use super::{DEPTH_MAX, EncodeError};

pub(super) fn to_vec<T: Serialize>(value: &T) -> Result<Vec<u8>, EncodeError> {
    let refusal = Cell::new(None);
    let level = Level {
        depth: 0,
        refusal: &refusal,
    };
    postcard::to_stdvec(&level.wrap(value))
        .map_err(|error| refusal.take().unwrap_or(EncodeError::Postcard(error)))
}

#[derive(Clone, Copy)]
struct Level<'a> {
    depth: usize,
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

    fn deeper<E: serde::ser::Error>(self) -> Result<Self, E> {
        if self.depth == DEPTH_MAX {
            self.refusal.set(Some(EncodeError::TooDeep));
            return Err(E::custom("too deep"));
        }
        let depth = self.depth + 1;
        Ok(Level { depth, ..self })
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

/// Defines methods for values that contain one other.
macro_rules! single {
    ($($method:ident($($name:ident: $type:ty),*))*) => {$(
        fn $method<T: Serialize + ?Sized>(self, $($name: $type,)* value: &T) -> Result<S::Ok, S::Error> {
            let level = self.level.deeper()?;
            self.inner.$method($($name,)* &level.wrap(value))
        }
    )*};
}

/// Defines methods for values that contain many others.
macro_rules! compound {
    ($($method:ident($($name:ident: $type:ty),*) -> $form:ident)*) => {$(
        type $form = Checked<'a, S::$form>;

        fn $method(self, $($name: $type),*) -> Result<Self::$form, S::Error> {
            let level = self.level.deeper()?;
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
        serialize_f32(value: f32) serialize_f64(value: f64)
        serialize_str(value: &str) serialize_bytes(value: &[u8])
        serialize_none() serialize_unit() serialize_unit_struct(name: &'static str)
        serialize_unit_variant(name: &'static str, index: u32, variant: &'static str)
    }

    single! {
        serialize_some()
        serialize_newtype_struct(name: &'static str)
        serialize_newtype_variant(name: &'static str, index: u32, variant: &'static str)
    }

    compound! {
        serialize_seq(len: Option<usize>) -> SerializeSeq
        serialize_tuple(len: usize) -> SerializeTuple
        serialize_tuple_struct(name: &'static str, len: usize) -> SerializeTupleStruct
        serialize_tuple_variant(name: &'static str, index: u32, variant: &'static str, len: usize) -> SerializeTupleVariant
        serialize_map(len: Option<usize>) -> SerializeMap
        serialize_struct(name: &'static str, len: usize) -> SerializeStruct
        serialize_struct_variant(name: &'static str, index: u32, variant: &'static str, len: usize) -> SerializeStructVariant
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
