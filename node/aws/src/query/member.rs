use serde::{
    Deserializer,
    de::{
        self, IntoDeserializer, Visitor,
        value::{MapDeserializer, SeqDeserializer},
    },
    forward_to_deserialize_any,
};
use serde_json::{Error, Value};

/// A deserializer for one member of a form. Every scalar arrives as text and is parsed into the type that the
/// operation's input expects.
pub(super) struct Member(pub(super) Value);

macro_rules! from_text {
    ($($method:ident $visit:ident $type:ty, $what:literal;)*) => { $(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let Value::String(text) = &self.0 else { return self.deserialize_any(visitor) };
            let read: $type = text.parse().map_err(|_| de::Error::custom(concat!("expected ", $what)))?;
            visitor.$visit(read)
        }
    )* };
}

impl<'de> Deserializer<'de> for Member {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(items) => visitor.visit_seq(SeqDeserializer::new(items.into_iter().map(Self))),
            Value::Object(members) => {
                visitor.visit_map(MapDeserializer::new(members.into_iter().map(|(name, member)| (name, Self(member)))))
            }
            scalar => scalar.deserialize_any(visitor),
        }
    }

    from_text! {
        deserialize_bool visit_bool bool, "true or false";
        deserialize_i64 visit_i64 i64, "a whole number";
        deserialize_u32 visit_u32 u32, "a whole number";
        deserialize_u64 visit_u64 u64, "a whole number";
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    /// Accepts an empty string as an empty list, because boto3 encodes it that way.
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::String(text) if text.is_empty() => Self(Value::Array(Vec::new())).deserialize_any(visitor),
            _ => self.deserialize_any(visitor),
        }
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i128 u8 u16 u128 f32 f64 char str string bytes byte_buf unit unit_struct tuple tuple_struct map struct
        enum identifier ignored_any
    }
}

impl IntoDeserializer<'_, Error> for Member {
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
        let read = |value| Input::deserialize(Member(value));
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
}
