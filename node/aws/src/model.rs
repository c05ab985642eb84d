//! Test helpers that compare this crate's shapes with AWS's API models, as extracted from botocore.

use std::{cell::Cell, collections::BTreeMap, fmt};

use serde::{Deserialize, de};

use crate::{Operation, Service, json};

#[derive(Deserialize)]
pub(crate) struct Model {
    pub(crate) operations: BTreeMap<String, OperationModel>,
    pub(crate) shapes: BTreeMap<String, ShapeModel>,
}

#[derive(Deserialize)]
pub(crate) struct OperationModel {
    pub(crate) input: String,
    /// The name of the output shape; empty if the operation has none.
    pub(crate) output: String,
}

#[derive(Deserialize)]
pub(crate) struct ShapeModel {
    pub(crate) members: Vec<String>,
    pub(crate) required: Vec<String>,
}

/// A fake deserializer that finds out a struct's field names. A derived `Deserialize` passes those names to its
/// deserializer, and this one records them.
struct MemberNames<'a>(&'a Cell<&'static [&'static str]>);

#[derive(Debug)]
struct Caught;

impl fmt::Display for Caught {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("caught")
    }
}

impl std::error::Error for Caught {}

impl de::Error for Caught {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self
    }
}

impl<'de> de::Deserializer<'de> for MemberNames<'_> {
    type Error = Caught;

    fn deserialize_any<V: de::Visitor<'de>>(self, _: V) -> Result<V::Value, Caught> {
        Err(Caught)
    }

    fn deserialize_struct<V: de::Visitor<'de>>(
        self,
        _: &'static str,
        members: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Caught> {
        self.0.set(members);
        Err(Caught)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

/// Returns the sorted member names of one of this crate's shapes.
pub(crate) fn members<T: de::DeserializeOwned>() -> Vec<&'static str> {
    let caught = Cell::new(&[][..]);
    assert!(T::deserialize(MemberNames(&caught)).is_err());
    let mut names = caught.get().to_vec();
    names.sort_unstable();
    names
}

/// Asserts that every member of `T` exists in the model's shape. `T` may omit members.
pub(crate) fn assert_shape<T: de::DeserializeOwned>(model: &Model, shape: &str) {
    let known = model.shapes.get(shape).map(|shape| shape.members.as_slice()).unwrap_or_default();
    for member in members::<T>() {
        assert!(known.iter().any(|name| name == member), "{shape} has no {member}");
    }
}

/// Asserts that an empty request is handled as AWS's API model demands. If the model has required members, the request
/// must be rejected with an error that names one of them. Otherwise it must be accepted.
pub(crate) fn assert_required<O: Operation>(model: &Model) {
    let required = &model.shapes[&model.operations[O::NAME].input].required;
    match refusal::<O>("{}") {
        None => assert!(required.is_empty(), "{} demands {required:?}", O::NAME),
        Some(member) => assert!(required.contains(&member), "{}: {member}", O::NAME),
    }
}

/// Asserts that an operation's input, output and required members match AWS's API model. The input and output may leave
/// out members that the model has. Adds the operation's name to `checked`.
pub(crate) fn assert_operation<O: Operation>(service: Service, model: &Model, checked: &mut Vec<&'static str>) {
    assert_eq!(O::SERVICE, service);
    let operation = &model.operations[O::NAME];
    assert_shape::<O::Input>(model, &operation.input);
    assert_shape::<O::Output>(model, &operation.output);
    assert_required::<O>(model);
    checked.push(O::NAME);
}

/// Runs the operation's `check` on the request `body`. Returns the name of the member that it rejects, if any.
pub(crate) fn refusal<O: Operation>(body: &str) -> Option<String> {
    let input: O::Input = json::decode(body.as_bytes()).unwrap();
    O::check(&input).err().map(|refused| refused.member)
}
