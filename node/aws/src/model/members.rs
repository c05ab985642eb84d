//! Finds the member names of this crate's shapes. A shape's `Deserialize` passes those names to its deserializer, and a
//! fake one records them.

use std::{cell::Cell, iter};

use serde::de::{
    self, DeserializeOwned, IntoDeserializer, Visitor,
    value::{Error, MapDeserializer, SeqDeserializer},
};

/// The name of a struct, and the names of its members.
pub(crate) type Struct = (&'static str, &'static [&'static str]);

/// Descends along `path`, through options and lists, and records the struct at its end.
struct Probe<'a> {
    path: &'a [&'a str],
    found: &'a Cell<Option<Struct>>,
}

impl<'de> de::Deserializer<'de> for Probe<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(de::Error::custom("the probe has ended"))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new(iter::once(self)))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        members: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let Some((member, path)) = self.path.split_first() else {
            self.found.set(Some((name, members)));
            return self.deserialize_any(visitor);
        };
        visitor.visit_map(MapDeserializer::new(iter::once((*member, Self { path, found: self.found }))))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit unit_struct
        newtype_struct tuple tuple_struct map enum identifier ignored_any
    }
}

impl IntoDeserializer<'_, Error> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Returns the struct at `path` within `T`, or `None` if the member there is of another type.
pub(crate) fn struct_at<T: DeserializeOwned>(path: &[&str]) -> Option<Struct> {
    let found = Cell::new(None);
    assert!(T::deserialize(Probe { path, found: &found }).is_err());
    found.get()
}
