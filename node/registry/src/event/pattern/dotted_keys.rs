//! EventBridge joins the keys of an event with dots, so `{"a.b": 1}` and `{"a": {"b": 1}}` are the same event to it.

use serde_json::{Map, Value, map::Entry};

/// The deepest level to which a key is split. It bounds the recursion over an event that a caller has sent.
const MAX_DEPTH: usize = 32;

/// Returns the event with nested objects in place of its dotted keys.
pub(super) fn nest(event: &Value) -> Value {
    nest_at(event, 0)
}

fn nest_at(value: &Value, depth: usize) -> Value {
    match value {
        Value::Array(items) => items.iter().map(|item| nest_at(item, depth + 1)).collect(),
        Value::Object(members) => {
            let mut nested = Map::new();
            for (key, member) in members {
                let path: Vec<&str> = key.splitn(MAX_DEPTH.saturating_sub(depth).max(1), '.').collect();
                let wrap = |inner, name: &&str| Value::Object(Map::from_iter([((*name).to_owned(), inner)]));
                add(&mut nested, path[0].to_owned(), path[1..].iter().rfold(nest_at(member, depth + path.len()), wrap));
            }
            Value::Object(nested)
        }
        leaf => leaf.clone(),
    }
}

/// Adds a member to an object. Two objects of the same name are merged, and other values form a list.
fn add(object: &mut Map<String, Value>, name: String, value: Value) {
    let as_list = |value| if let Value::Array(items) = value { items } else { vec![value] };
    match object.entry(name) {
        Entry::Vacant(place) => {
            place.insert(value);
        }
        Entry::Occupied(place) => match (place.into_mut(), value) {
            (Value::Object(known), Value::Object(more)) => {
                more.into_iter().for_each(|(name, value)| add(known, name, value));
            }
            (known, value) => {
                let mut items = as_list(known.take());
                items.extend(as_list(value));
                *known = Value::Array(items);
            }
        },
    }
}
