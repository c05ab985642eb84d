//! Encodes and decodes the JSON bodies of API calls. AWS treats `null` like a missing member, which serde does only for
//! `Option` fields, so nulls are removed before deserialization.

use serde::{
    Serialize,
    de::{DeserializeOwned, DeserializeSeed},
};
use serde_json::Value;

use crate::{AnyInput, Data, InputOf, Operation, member::Member, required, unknown, unsupported, validate::Checked};

/// A body that cannot be decoded. The server reports it as `SerializationException`.
#[derive(Debug, thiserror::Error)]
pub enum MalformedBody {
    #[error("the body is not valid JSON")]
    Syntax(#[source] serde_json::Error),
    #[error("the body is not a JSON object")]
    NotAnObject,
    #[error("a member of the body has the wrong type: {0}")]
    Type(serde_json::Error),
}

/// Decodes the JSON body of a request or response. An empty body counts as `{}`, because some clients send no body for
/// a call without arguments.
///
/// # Errors
/// [`MalformedBody`] if the body is not a JSON object of the expected shape, or is nested more than 128 levels deep.
pub fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, MalformedBody> {
    T::deserialize(Member::json(object(body)?)).map_err(MalformedBody::Type)
}

/// Decodes the input of an operation, and checks its constraints. Returns both the input and their result.
///
/// # Errors
/// Fails like [`decode`].
pub fn decode_input<O: Operation>(body: &[u8]) -> Result<(O::Input, Checked), MalformedBody> {
    let mut input = InputOf::<O>(Default::default());
    read_input(body, &mut input).map(|checked| (input.0, checked))
}

/// Like [`decode_input`], but fills in `input`, which must have its default value.
///
/// # Errors
/// Fails like [`decode`].
pub fn read_input(body: &[u8], input: &mut dyn AnyInput) -> Result<Checked, MalformedBody> {
    read_members(object(body)?, Member::json, input).map_err(MalformedBody::Type)
}

/// Compares a body with the `input` that [`read_input`] has made of it.
///
/// # Errors
/// Names the first unknown member, unless the operation ignores those.
pub fn refuse_unknown_members(body: &[u8], input: &mut dyn AnyInput) -> Checked {
    let (service, name) = input.operation();
    if unknown::applies_to(service, name)
        && let Ok(request) = object(body)
    {
        return unknown::check(&request, input.shape());
    }
    Ok(())
}

/// Decodes and checks the members of a request. Two checks need the raw members, because decoding drops an unsupported
/// member, and fills in a default for a missing one.
pub(crate) fn read_members(
    members: Value,
    deserializer: fn(Value) -> Member,
    input: &mut dyn AnyInput,
) -> Result<Checked, serde_json::Error> {
    let (service, name) = input.operation();
    let supported = unsupported::check(service, name, &members);
    let complete = required::check(service, name, &members);
    input.shape().slot().deserialize(deserializer(members))?;
    Ok(supported.and_then(|()| input.check()).and(complete))
}

fn object(body: &[u8]) -> Result<Value, MalformedBody> {
    let mut value = if body.iter().all(u8::is_ascii_whitespace) {
        Value::Object(serde_json::Map::new())
    } else {
        serde_json::from_slice(body).map_err(MalformedBody::Syntax)?
    };
    if !value.is_object() {
        return Err(MalformedBody::NotAnObject);
    }
    drop_nulls(&mut value);
    Ok(value)
}

/// Encodes an operation's input or output as JSON. The client uses this for requests, and the server for responses.
pub fn encode<T: Serialize>(shape: &T) -> Vec<u8> {
    serde_json::to_vec(shape).expect("shapes have string keys only and their Serialize does not fail")
}

/// Like [`encode`], for a shape of any type.
pub fn encode_any(shape: &dyn Data) -> Vec<u8> {
    encode(&shape.view())
}

fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(members) => {
            members.retain(|_, member| !member.is_null());
            members.values_mut().for_each(drop_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ecr::{CreateRepositoryInput, DescribeRepositoriesInput, DescribeRepositoriesOutput};

    #[test]
    fn null_is_absent_and_unknown_members_are_ignored() {
        let input: CreateRepositoryInput =
            decode(br#"{"repositoryName": null, "registryId": null, "imageScanningConfiguration": {"scanOnPush": null}, "x": 1}"#)
                .unwrap();
        assert_eq!(input.repository_name, "");
        assert_eq!(input.registry_id, None);
        assert!(!input.image_scanning_configuration.unwrap().scan_on_push);
    }

    #[test]
    fn bodies_of_calls_without_arguments_may_be_empty() {
        for body in [&b""[..], b"{}", b"\n"] {
            assert!(decode::<DescribeRepositoriesInput>(body).unwrap().repository_names.is_none());
        }
    }

    #[test]
    fn malformed_bodies_get_distinct_errors() {
        assert!(matches!(decode::<CreateRepositoryInput>(b"{"), Err(MalformedBody::Syntax(_))));
        assert!(matches!(decode::<CreateRepositoryInput>(b"[]"), Err(MalformedBody::NotAnObject)));
        assert!(matches!(decode::<CreateRepositoryInput>(br#"{"repositoryName": 5}"#), Err(MalformedBody::Type(_))));
        assert!(matches!(decode::<CreateRepositoryInput>("[".repeat(1000).as_bytes()), Err(MalformedBody::Syntax(_))));
    }

    #[test]
    fn outputs_write_empty_lists_and_omit_what_is_absent() {
        assert_eq!(encode(&DescribeRepositoriesOutput::default()), br#"{"repositories":[]}"#);
    }
}
