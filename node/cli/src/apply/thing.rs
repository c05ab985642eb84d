//! Evaluates a template resource and determines its physical id in the cluster.

use std::fmt::Write;

use serde_json::Value;

use super::{
    TemplateError,
    evaluate::{Scope, is_known},
    kind::{Identity, Kind, Thing},
    property::{Properties, read},
};

/// Evaluates the properties and the physical id of the resource with the logical id `name`.
///
/// # Errors
/// Returns `Unsupported` for properties that the kind does not have, and otherwise fails like [`Scope::value`].
pub(super) fn thing(scope: &Scope<'_>, name: &str, kind: &'static Kind) -> Result<Thing, TemplateError> {
    let Some(resource) = scope.template.resources.get(name) else {
        return Err(TemplateError::Unknown(name.to_owned()));
    };
    let given = scope.members(&resource.properties)?;
    let wanted = read(kind.properties, &given).map_err(TemplateError::Unsupported)?;
    let id = identify(kind, &wanted, scope, name)?;
    Ok(Thing { kind, id, wanted })
}

/// Returns the physical id of a resource: the value of its identity property, a generated name, or the registry's id.
fn identify(kind: &Kind, wanted: &Properties, scope: &Scope<'_>, logical_id: &str) -> Result<String, TemplateError> {
    let Some(property) = kind.identity.property() else { return Ok(scope.world.account.clone()) };
    let made = match kind.identity {
        Identity::Named(_) | Identity::Registry => None,
        Identity::Generated(_, prefix) => Some(format!("{prefix}{}", made_name(scope.stack, logical_id))),
    };
    match (wanted.get(property), made) {
        (Some(name), _) if !is_known(name) => Err(TemplateError::Name(property)),
        (Some(Value::String(name)), _) if !name.is_empty() => Ok(name.trim_end_matches('/').to_owned()),
        (_, Some(made)) => Ok(made),
        _ => Err(TemplateError::Name(property)),
    }
}

/// Generates a name that is the same for every apply and different for each resource of each stack.
fn made_name(stack: &str, logical_id: &str) -> String {
    // FNV-1a is used because the hash must never change. It need not resist deliberate collisions.
    let hash = format!("{stack}/{logical_id}")
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    let mut name = String::new();
    for word in [stack, logical_id] {
        let letters = word.to_ascii_lowercase();
        for part in letters.split('-').filter(|part| !part.is_empty()) {
            let _ = write!(name, "{part}-");
        }
    }
    // The strictest length limit of any kind is 64 characters.
    name.truncate(name.floor_char_boundary(50));
    format!("{}-{:08x}", name.trim_end_matches('-'), hash >> 32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn made_names_are_cut_between_letters() {
        // Whether a byte or two stand before them, some letter lies across the end.
        for stack in ["a", "ab"] {
            let name = made_name(stack, &"é".repeat(40));
            assert!(name.len() <= 59 && name.starts_with(stack), "{name}");
        }
    }
}
