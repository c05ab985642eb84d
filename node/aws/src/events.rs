//! The part of EventBridge's API that leads this registry's events to webhooks: rules on the default event bus, and API
//! destinations as their targets.

mod buses;
mod destinations;
mod rules;

pub use buses::*;
pub use destinations::*;
pub use rules::*;

use crate::{
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

/// The name of the only event bus.
pub const DEFAULT_BUS: &str = "default";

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
        + /// Restricts a list of connections to those in one state.
        connection_state: String,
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

/// Returns whether a name or an ARN is that of the default event bus.
pub fn is_default_bus(name: &str) -> bool {
    name == DEFAULT_BUS || name.ends_with(":event-bus/default")
}

fn check_bus(name: Option<&str>) -> Checked {
    match name {
        Some(name) if !is_default_bus(name) => {
            Err(InvalidParameter::new("EventBusName", "only the default event bus exists here"))
        }
        _ => Ok(()),
    }
}

fn check_text(member: &str, text: Option<&String>, max: usize) -> Checked {
    text.map_or(Ok(()), |text| validate::length(member, text, 0, max))
}

#[cfg(test)]
mod model_tests;
