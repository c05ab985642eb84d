//! The part of EventBridge's API that leads this registry's events to webhooks: rules on the default event bus, and API
//! destinations as their targets.
//!
//! An input that asks for an unsupported feature is refused. Ignoring it would deliver something else than was asked.

mod destinations;
mod rules;

pub use destinations::*;
pub use rules::*;
use serde_json::Value;

use crate::{
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

shapes! {
    case = "PascalCase";

    /// Names a rule, an API destination or a connection.
    NameInput {
        name: String,
        + event_bus_name: String,
    }

    ListInput {
        + name_prefix: String,
        + event_bus_name: String,
        + /// Restricts a list of API destinations to those of one connection.
        connection_arn: String,
        + next_token: String,
        + limit: i64,
    }

    NoOutput {}
}

fn check_name(member: &str, name: &str) -> Checked {
    let is_name =
        (1..=64).contains(&name.len()) && name.bytes().all(|c| c.is_ascii_alphanumeric() || b"._-".contains(&c));
    let why = "must be 1 to 64 letters, digits, '.', '-' or '_'";
    if is_name { Ok(()) } else { Err(InvalidParameter::new(member, why)) }
}

fn check_named(input: &NameInput) -> Checked {
    check_name("Name", &input.name)?;
    check_bus(input.event_bus_name.as_deref())
}

fn check_list(input: &ListInput) -> Checked {
    validate::max_results(input.limit, 100)?;
    check_bus(input.event_bus_name.as_deref())
}

fn check_bus(name: Option<&str>) -> Checked {
    match name {
        Some(name) if name != "default" && !name.ends_with(":event-bus/default") => {
            Err(InvalidParameter::new("EventBusName", "only the default event bus exists here"))
        }
        _ => Ok(()),
    }
}

fn check_text(member: &str, text: Option<&String>, max: usize) -> Checked {
    text.map_or(Ok(()), |text| validate::length(member, text, 0, max))
}

/// Refuses a member that is not supported. An empty value passes, because Terraform sends some of those unasked.
fn check_unused(member: &str, value: Option<&Value>) -> Checked {
    fn is_empty(value: &Value) -> bool {
        match value {
            Value::Object(members) => members.values().all(is_empty),
            Value::Array(items) => items.is_empty(),
            value => value.is_null() || value == "",
        }
    }
    if value.is_none_or(is_empty) { Ok(()) } else { Err(InvalidParameter::new(member, "is not supported here")) }
}
