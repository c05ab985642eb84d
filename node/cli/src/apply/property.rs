//! Declares the properties of resources, normalizes their values, and finds the differences between a template and the
//! cluster.

use serde::Serialize;
use serde_json::{Map, Value};

use super::evaluate::{self, describe_placeholders};

/// A plan shows this instead of a secret.
const MASK: &str = "(sensitive)";

pub(super) type Properties = Map<String, Value>;

pub(super) struct Property {
    pub(super) name: &'static str,
    pub(super) shape: Shape,
    pub(super) change: Change,
    /// The value that applies if the template omits the property.
    pub(super) default: Default,
}

pub(super) enum Shape {
    Text,
    /// Text that is never shown.
    Sensitive,
    Flag,
    Number,
    /// A JSON document, which the API takes as a string. A template may give it as a string or as an object.
    Document,
    /// A list whose order means nothing.
    Set(&'static Shape),
    Record(&'static [(&'static str, Shape)]),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    InPlace,
    /// The API can change the property's value, but cannot remove it. Removing the property therefore deletes and
    /// recreates the resource.
    OnlySet,
    /// Changing the property deletes and recreates the resource. This is used only where no data is lost that way.
    Replaces,
    /// Changing the property is rejected, because the resource would have to be recreated and would lose its contents.
    Never,
    /// The property is not compared with the cluster. It either controls how the resource is handled (such as
    /// `EmptyOnDelete`), or declares other resources (such as `Policies`).
    NotCompared,
}

pub(super) enum Default {
    Nothing,
    /// The default is this JSON value.
    Json(&'static str),
    /// There is no default: if the template omits the property, the cluster's value is left as it is.
    Anything,
}

impl Default {
    /// Returns the value that an omitted property must have, or `None` if it may have any.
    pub(super) fn value(&self) -> Option<Value> {
        match self {
            Self::Nothing => Some(Value::Null),
            Self::Json(json) => Some(serde_json::from_str(json).unwrap_or_default()),
            Self::Anything => None,
        }
    }
}

/// A set of `Key` and `Value` pairs.
pub(super) const TAGS: Shape = Shape::Set(&Shape::Record(&[("Key", Shape::Text), ("Value", Shape::Text)]));

pub(super) const NAMES: Shape = Shape::Set(&Shape::Text);

pub(super) const fn property(name: &'static str, shape: Shape, change: Change) -> Property {
    Property { name, shape, change, default: Default::Nothing }
}

impl Property {
    pub(super) const fn or(mut self, default: Default) -> Self {
        self.default = default;
        self
    }
}

/// A property whose value in the cluster differs from the template.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Difference {
    pub(super) property: &'static str,
    /// The value in the cluster; `null` if the property is not set.
    pub(super) from: Value,
    pub(super) to: Value,
}

impl Difference {
    /// Masks both values if the new one contains any of the `secrets`.
    pub(super) fn hide(&mut self, secrets: &[String]) {
        if secrets.iter().any(|secret| contains(&self.to, secret)) {
            self.to = MASK.into();
            if !self.from.is_null() {
                self.from = MASK.into();
            }
        }
    }
}

fn contains(value: &Value, text: &str) -> bool {
    match value {
        Value::Array(items) => items.iter().any(|item| contains(item, text)),
        Value::Object(members) => members.values().any(|member| contains(member, text)),
        scalar => evaluate::plain(scalar).contains(text),
    }
}

/// Normalizes the properties of a template: scalars get their declared type, sets are sorted and JSON documents are
/// parsed.
///
/// # Errors
/// Returns a message for each property that is not declared or has the wrong type.
pub(super) fn read(declared: &[Property], given: &Properties) -> Result<Properties, Vec<String>> {
    let mut problems = Vec::new();
    let mut properties = Map::new();
    for (name, value) in given {
        match declared.iter().find(|property| property.name == name) {
            Some(property) => {
                if let Some(value) = property.shape.read(value, name, &mut problems) {
                    properties.insert(name.clone(), value);
                }
            }
            None => problems.push(format!("{name} is not supported")),
        }
    }
    if problems.is_empty() { Ok(properties) } else { Err(problems) }
}

/// Returns the properties whose value in `live` differs from `wanted`.
pub(super) fn differences(declared: &[Property], wanted: &Properties, live: &Properties) -> Vec<Difference> {
    let mut differences = Vec::new();
    for property in declared.iter().filter(|property| property.change != Change::NotCompared) {
        let Some(to) = wanted.get(property.name).cloned().or_else(|| property.default.value()) else { continue };
        // Normalize the live value too, because the API may return lists in another order and documents as strings.
        let live = live.get(property.name).and_then(|live| property.shape.read(live, "", &mut Vec::new()));
        let from = live.unwrap_or_default();
        if is_as_wanted(&property.shape, &to, &from) {
            continue;
        }
        let shown = |value: &Value| property.shape.shown(value);
        differences.push(Difference { property: property.name, from: shown(&from), to: shown(&to) });
    }
    differences
}

/// Returns whether the cluster's value `live` matches the template's value `wanted`. An empty value equals an absent
/// one. Record fields that the template omits are not compared.
fn is_as_wanted(shape: &Shape, wanted: &Value, live: &Value) -> bool {
    match (shape, wanted, live) {
        (Shape::Record(fields), Value::Object(wanted), Value::Object(live)) => fields.iter().all(|(name, shape)| {
            wanted.get(*name).is_none_or(|wanted| is_as_wanted(shape, wanted, live.get(*name).unwrap_or(&Value::Null)))
        }),
        (Shape::Set(_), Value::Array(wanted), Value::Array(live)) => comparable(wanted) == comparable(live),
        _ => wanted == live || (is_empty(wanted) && is_empty(live)),
    }
}

/// Returns the items of a set in a fixed order, and without their empty members.
fn comparable(items: &[Value]) -> Vec<Value> {
    let mut items = items.to_vec();
    items.iter_mut().filter_map(Value::as_object_mut).for_each(|item| item.retain(|_, member| !is_empty(member)));
    items.sort_by_cached_key(Value::to_string);
    items
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

impl Shape {
    fn read(&self, value: &Value, path: &str, problems: &mut Vec<String>) -> Option<Value> {
        let mut problem = |must: &str| {
            problems.push(format!("{path} must be {must}"));
            None
        };
        match (self, value) {
            (_, Value::Null) => None,
            (Self::Text | Self::Sensitive, Value::String(_)) => Some(value.clone()),
            (Self::Text | Self::Sensitive, Value::Number(_) | Value::Bool(_)) => Some(value.to_string().into()),
            (Self::Text | Self::Sensitive, _) => problem("a string"),
            (Self::Flag, _) => match evaluate::plain(value).as_str() {
                "true" => Some(true.into()),
                "false" => Some(false.into()),
                _ => problem("true or false"),
            },
            (Self::Number, _) => match evaluate::plain(value).parse::<i64>() {
                Ok(number) => Some(number.into()),
                Err(_) => problem("a number"),
            },
            (Self::Document, Value::String(text)) if text.is_empty() => None,
            (Self::Document, Value::String(text)) => match serde_json::from_str(text) {
                Ok(document @ Value::Object(_)) => Some(document),
                _ => problem("a JSON document"),
            },
            (Self::Document, Value::Object(_)) => Some(value.clone()),
            (Self::Document, _) => problem("a JSON document"),
            (Self::Set(shape), Value::Array(items)) => {
                let items = items.iter().enumerate();
                let items = items.filter_map(|(at, item)| shape.read(item, &format!("{path}.{at}"), problems));
                let mut items: Vec<Value> = items.map(without_empty_lists).collect();
                items.sort_by_cached_key(Value::to_string);
                Some(items.into())
            }
            (Self::Set(_), _) => problem("a list"),
            (Self::Record(fields), Value::Object(members)) => {
                let mut record = Map::new();
                for (name, value) in members {
                    let path = format!("{path}.{name}");
                    match fields.iter().find(|(known, _)| known == name) {
                        Some((_, shape)) => {
                            record.extend(shape.read(value, &path, problems).map(|value| (name.clone(), value)));
                        }
                        None => problems.push(format!("{path} is not supported")),
                    }
                }
                Some(record.into())
            }
            (Self::Record(_), _) => problem("a map"),
        }
    }

    fn shown(&self, value: &Value) -> Value {
        match (self, value) {
            (Self::Sensitive, Value::String(_)) => MASK.into(),
            _ => shown(value),
        }
    }
}

/// Removes the members of `item` whose value is an empty list. The API does not accept such members, and never returns
/// them.
fn without_empty_lists(mut item: Value) -> Value {
    if let Value::Object(members) = &mut item {
        members.retain(|_, member| member.as_array().is_none_or(|items| !items.is_empty()));
    }
    item
}

fn shown(value: &Value) -> Value {
    match value {
        Value::String(text) => describe_placeholders(text).into(),
        Value::Array(items) => items.iter().map(shown).collect(),
        Value::Object(members) => members.iter().map(|(name, value)| (name.clone(), shown(value))).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) => value.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    static DECLARED: [Property; 7] = [
        property("Name", Shape::Text, Change::Replaces),
        property("Secret", Shape::Sensitive, Change::InPlace).or(Default::Anything),
        property("Mode", Shape::Text, Change::InPlace).or(Default::Json("\"MUTABLE\"")),
        property("Scan", Shape::Record(&[("OnPush", Shape::Flag), ("Key", Shape::Text)]), Change::InPlace),
        property("Tags", Shape::Set(&Shape::Text), Change::InPlace),
        property("Policy", Shape::Document, Change::InPlace),
        property("Force", Shape::Flag, Change::NotCompared),
    ];

    fn given(value: Value) -> Result<Properties, Vec<String>> {
        read(&DECLARED, value.as_object().unwrap())
    }

    #[test]
    fn properties_are_normalized_and_type_checked() {
        let read =
            given(json!({"Name": 5, "Scan": {"OnPush": "true"}, "Tags": ["b", "a"], "Policy": "{\"b\": 1, \"a\": 2}",
            "Force": "false", "Mode": null}));
        let form = json!({"Name": "5", "Scan": {"OnPush": true}, "Tags": ["a", "b"], "Policy": {"a": 2, "b": 1},
            "Force": false});
        assert_eq!(Value::Object(read.unwrap()), form);
        let problems = given(json!({"Colour": 1, "Name": [], "Scan": {"OnPush": "often", "Hue": 1}, "Policy": "x"}));
        assert_eq!(
            problems.unwrap_err(),
            [
                "Colour is not supported",
                "Name must be a string",
                "Policy must be a JSON document",
                "Scan.Hue is not supported",
                "Scan.OnPush must be true or false",
            ]
        );
    }

    #[test]
    fn differences_ignore_defaults_and_hide_sensitive_values() {
        let compare = |wanted: Value, live: Value| {
            let differences = differences(&DECLARED, wanted.as_object().unwrap(), live.as_object().unwrap());
            differences.into_iter().map(|one| (one.property, one.from, one.to)).collect::<Vec<_>>()
        };
        for (wanted, live) in [
            (json!({}), json!({"Mode": "MUTABLE", "Secret": "x", "Tags": [], "Name": ""})),
            (
                json!({"Scan": {"OnPush": true}, "Force": true}),
                json!({"Scan": {"OnPush": true, "Key": "k"}, "Mode": "MUTABLE"}),
            ),
        ] {
            assert_eq!(compare(wanted, live), []);
        }
        assert_eq!(
            compare(json!({"Secret": "new", "Policy": {"a": 1}}), json!({"Secret": "old", "Mode": "X", "Tags": ["a"]})),
            [
                ("Secret", json!("(sensitive)"), json!("(sensitive)")),
                ("Mode", json!("X"), json!("MUTABLE")),
                ("Tags", json!(["a"]), json!(null)),
                ("Policy", json!(null), json!({"a": 1})),
            ]
        );
    }
}
