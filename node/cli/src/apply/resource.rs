//! Evaluates a template resource and determines its physical id in the cluster.

use std::fmt::Write;

use serde_json::Value;

use super::{
    TemplateError,
    evaluate::{Scope, is_known},
    kind::{DesiredResource, Identity, ResourceKind},
    property::{Properties, read},
};

/// Evaluates the resource that the template calls `name`. The result holds its properties, and the id that it has in
/// the cluster.
///
/// # Errors
/// `Unsupported` if it has a property that `kind` does not support. Also fails if an expression cannot be evaluated.
pub(super) fn evaluate_resource(
    scope: &Scope<'_>,
    name: &str,
    kind: &'static ResourceKind,
) -> Result<DesiredResource, TemplateError> {
    let Some(resource) = scope.template.resources.get(name) else {
        return Err(TemplateError::Unknown(name.to_owned()));
    };
    let given = scope.members(&resource.properties)?;
    let wanted = read(kind.properties, &given).map_err(TemplateError::Unsupported)?;
    let id = identify(kind, &wanted, scope, name)?;
    Ok(DesiredResource { kind, id, wanted })
}

/// Returns the id that the resource has in the cluster, which CloudFormation calls its physical id.
///
/// This is normally the name that the template gives it. Some kinds get a generated name if there is none. A setting of
/// the whole registry has no name, and uses the account id. An id that the node assigns gets a stand-in.
fn identify(
    kind: &ResourceKind,
    wanted: &Properties,
    scope: &Scope<'_>,
    logical_id: &str,
) -> Result<String, TemplateError> {
    if kind.has_assigned_ids() {
        return Ok(stand_in(logical_id));
    }
    let Some(property) = kind.identity.property() else { return Ok(scope.context.account.clone()) };
    let generated = match kind.identity {
        Identity::Named(_) | Identity::Registry | Identity::Assigned => None,
        Identity::Generated(..) if kind.name == super::kind::signing_profile::KIND.name => {
            Some(generate_name(scope.stack, logical_id).replace(|c: char| !c.is_ascii_alphanumeric(), "_"))
        }
        Identity::Generated(_, prefix) => Some(format!("{prefix}{}", generate_name(scope.stack, logical_id))),
    };
    match (wanted.get(property), generated) {
        (Some(name), _) if !is_known(name) => Err(TemplateError::Name(property)),
        // A final slash makes a gate's scope a prefix.
        (Some(Value::String(scope)), _) if kind.name == super::kind::gate::KIND.name => Ok(scope.clone()),
        (Some(Value::String(name)), _) if !name.is_empty() => Ok(name.trim_end_matches('/').to_owned()),
        (_, Some(generated)) => Ok(generated),
        _ => Err(TemplateError::Name(property)),
    }
}

/// Returns the text that stands for a resource's id until the node has assigned one.
pub(super) fn stand_in(logical_id: &str) -> String {
    format!("(id of {logical_id}, known after apply)")
}

/// Generates a name that is the same for every apply and different for each resource of each stack.
fn generate_name(stack: &str, logical_id: &str) -> String {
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
    // Leave room for the hash, because some resource types allow only 64 characters in a name.
    name.truncate(name.floor_char_boundary(50));
    format!("{}-{:08x}", name.trim_end_matches('-'), hash >> 32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_names_are_truncated_at_character_boundaries() {
        // The two stack names differ in length by one byte, so in one case a two-byte letter straddles the length
        // limit.
        for stack in ["a", "ab"] {
            let name = generate_name(stack, &"é".repeat(40));
            assert!(name.len() <= 59 && name.starts_with(stack), "{name}");
        }
    }
}
