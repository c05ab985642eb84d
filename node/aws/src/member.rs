//! The deserializer for the members of JSON bodies and Query forms.

use std::fmt;

use serde::{
    Deserializer,
    de::{
        self, Expected, IntoDeserializer, Visitor,
        value::{MapDeserializer, SeqDeserializer},
    },
};
use serde_json::{Error, Map, Value};

/// A value in a request or reply, not yet converted to its shape's type.
pub(crate) struct Member {
    value: Value,
    /// Whether the value comes from a Query form, in which numbers and booleans arrive as text.
    is_form: bool,
}

impl Member {
    pub(crate) fn json(value: Value) -> Self {
        Self { value, is_form: false }
    }

    pub(crate) fn form(value: Value) -> Self {
        Self { value, is_form: true }
    }

    /// Returns the members of an object. If the caller is a struct with `fields`, a list gives their values in order.
    fn entries(self, fields: &[&str], expected: &dyn Expected) -> Result<Entries, Error> {
        let members: Map<String, Value> = match self.value {
            Value::Object(members) => members,
            Value::Array(items) if !fields.is_empty() && items.len() <= fields.len() => {
                fields.iter().map(|field| (*field).to_owned()).zip(items).collect()
            }
            other => return Err(wrong_type(other, expected)),
        };
        let is_form = self.is_form;
        Ok(MapDeserializer::new(Box::new(
            members.into_iter().map(move |(name, value)| (name, Self { value, is_form })),
        )))
    }

    fn items(self, expected: &dyn Expected) -> Result<Items, Error> {
        let items = match self.value {
            Value::Array(items) => items,
            // boto3 encodes an empty list as an empty string.
            Value::String(text) if self.is_form && text.is_empty() => Vec::new(),
            other => return Err(wrong_type(other, expected)),
        };
        let is_form = self.is_form;
        Ok(SeqDeserializer::new(Box::new(items.into_iter().map(move |value| Self { value, is_form }))))
    }
}

type Entries = MapDeserializer<'static, Box<dyn Iterator<Item = (String, Member)>>, Error>;
type Items = SeqDeserializer<Box<dyn Iterator<Item = Member>>, Error>;

/// Returns serde's usual error for a value of the wrong type.
fn wrong_type(value: Value, expected: &dyn Expected) -> Error {
    struct RefuseAll<'a>(&'a dyn Expected);

    impl Visitor<'_> for RefuseAll<'_> {
        type Value = Error;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            self.0.fmt(f)
        }
    }
    value.deserialize_any(RefuseAll(expected)).unwrap_or_else(|error| error)
}

macro_rules! from_text {
    ($($method:ident $visit:ident $type:ty, $what:literal;)*) => { $(
        fn $method<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
            match self.value {
                Value::String(text) if self.is_form => {
                    visitor.$visit(text.parse::<$type>().map_err(|_| de::Error::custom(concat!("expected ", $what)))?)
                }
                value => value.$method(visitor),
            }
        }
    )* };
}

macro_rules! forward_to_value {
    ($($method:ident($($argument:ident: $type:ty),*))*) => { $(
        fn $method<V: Visitor<'static>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, Error> {
            self.value.$method($($argument,)* visitor)
        }
    )* };
}

impl Deserializer<'static> for Member {
    type Error = Error;

    fn deserialize_struct<V: Visitor<'static>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let entries = self.entries(fields, &visitor)?;
        visitor.visit_map(entries)
    }

    fn deserialize_map<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_struct("", &[], visitor)
    }

    fn deserialize_seq<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
        let items = self.items(&visitor)?;
        visitor.visit_seq(items)
    }

    fn deserialize_option<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'static>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    from_text! {
        deserialize_bool visit_bool bool, "true or false";
        deserialize_i64 visit_i64 i64, "a whole number";
        deserialize_u32 visit_u32 u32, "a whole number";
        deserialize_u64 visit_u64 u64, "a whole number";
    }

    forward_to_value! {
        deserialize_any() deserialize_i8() deserialize_i16() deserialize_i32() deserialize_u8() deserialize_u16()
        deserialize_f32() deserialize_f64() deserialize_char() deserialize_str() deserialize_string() deserialize_bytes()
        deserialize_byte_buf() deserialize_unit() deserialize_identifier() deserialize_ignored_any()
        deserialize_unit_struct(name: &'static str) deserialize_tuple(len: usize)
        deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }
}

impl IntoDeserializer<'static, Error> for Member {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(rename_all = "PascalCase", default)]
    struct Input {
        max_items: Option<i64>,
        only_attached: bool,
        keys: Vec<String>,
        name: Option<String>,
    }

    #[test]
    fn strings_are_converted_to_the_field_types() {
        let read = |value| Input::deserialize(Member::form(value));
        let input = read(serde_json::json!({"MaxItems": "7", "OnlyAttached": "true", "Keys": ["a"], "Name": "7"}));
        let expected =
            Input { max_items: Some(7), only_attached: true, keys: vec!["a".into()], name: Some("7".into()) };
        assert_eq!(input.unwrap(), expected);
        assert_eq!(read(serde_json::json!({"Keys": ""})).unwrap(), Input::default());
        for bad in [
            serde_json::json!({"MaxItems": "x"}),
            serde_json::json!({"OnlyAttached": "yes"}),
            serde_json::json!({"Keys": "a"}),
            serde_json::json!({"Name": {"a": "b"}}),
        ] {
            assert!(read(bad.clone()).is_err(), "{bad}");
        }
    }

    #[test]
    fn json_is_read_as_serde_json_reads_it() {
        for value in [
            serde_json::json!({"MaxItems": 7, "OnlyAttached": true, "Keys": ["a"], "Name": null, "Other": [{}]}),
            serde_json::json!([7, true]),
            serde_json::json!([]),
            serde_json::json!({"MaxItems": "7"}),
            serde_json::json!({"MaxItems": 1.5}),
            serde_json::json!({"OnlyAttached": "true"}),
            serde_json::json!({"Keys": ""}),
            serde_json::json!({"Keys": [null]}),
            serde_json::json!({"Keys": {"a": "b"}}),
            serde_json::json!({"Name": ["a"]}),
            serde_json::json!("text"),
        ] {
            let ours = Input::deserialize(Member::json(value.clone())).map_err(|error| error.to_string());
            assert_eq!(ours, Input::deserialize(value.clone()).map_err(|error| error.to_string()), "{value}");
        }
        assert!(Input::deserialize(Member::json(serde_json::json!([7, true, [], "a", "one too many"]))).is_err());
    }
}
