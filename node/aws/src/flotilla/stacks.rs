//! Operations on stack records. A stack record lists the resources that `flotilla apply` manages, so that its next run
//! knows them.

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

/// Maximum length of a stack name, the same as in CloudFormation.
pub const STACK_NAME_MAX: usize = 128;
/// Maximum number of resources in a stack. It is ten times CloudFormation's limit, so any valid template fits.
const RESOURCES_MAX: usize = 5_000;

operation!(
    /// Returns a stack's record. An unknown stack has version 0 and no resources.
    Flotilla::GetStack(GetStackInput) -> GetStackOutput, check = |input| check_name(&input.stack_name)
);
operation!(
    /// Replaces a stack's record. Fails if its version has changed since the caller read it.
    Flotilla::PutStack(PutStackInput) -> PutStackOutput, check = check_put
);
operation!(
    /// Deletes a stack's record, but not its resources.
    Flotilla::DeleteStack(DeleteStackInput) -> DeleteStackOutput, check = |input| check_name(&input.stack_name)
);
operation!(
    /// Lists the stacks that `flotilla apply` has recorded.
    Flotilla::ListStacks(ListStacksInput) -> ListStacksOutput
);

shapes! {
    GetStackInput {
        stack_name: String,
    }

    GetStackOutput {
        /// The record's version, which changes with every update.
        version: u64,
        resources: Vec<StackResource>,
    }

    #[derive(Eq)]
    StackResource {
        /// The resource's name in the template.
        logical_id: String,
        /// The CloudFormation type, such as `AWS::ECR::Repository`.
        resource_type: String,
        /// The resource's name in the cluster.
        physical_id: String,
        /// Whether the resource is kept when the template drops it.
        retain: bool,
        /// Whether the resource existed before the stack took it over. An adopted resource is never pruned.
        adopted: bool,
        /// Whether deleting the resource also deletes its contents.
        force: bool,
    }

    PutStackInput {
        stack_name: String,
        /// The version that `GetStack` returned. The call fails if the stack has changed since.
        version: u64,
        /// All resources of the stack, at most 5,000.
        resources: Vec<StackResource>,
    }

    PutStackOutput {
        /// The record's new version.
        version: u64,
    }

    DeleteStackInput {
        stack_name: String,
        /// The version of the stack that the caller last read. The call fails if the stack has changed since.
        version: u64,
    }

    DeleteStackOutput {}

    ListStacksInput {}

    ListStacksOutput {
        /// The stacks, sorted by name.
        stacks: Vec<StackSummary>,
    }

    StackSummary {
        stack_name: String,
        resource_count: u64,
        updated_at: f64,
    }
}

fn check_name(name: &str) -> Checked {
    const MEMBER: &str = "stackName";
    validate::required(MEMBER, name)?;
    validate::length(MEMBER, name, 1, STACK_NAME_MAX)?;
    let is_name = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-');
    if is_name { Ok(()) } else { Err(InvalidParameter::new(MEMBER, "must consist of letters, digits and hyphens")) }
}

fn check_put(input: &PutStackInput) -> Checked {
    check_name(&input.stack_name)?;
    validate::count("resources", &input.resources, 0, RESOURCES_MAX)?;
    for (at, resource) in input.resources.iter().enumerate() {
        let member = |name: &str| format!("resources.{}.member.{name}", at + 1);
        validate::length(&member("logicalId"), &resource.logical_id, 1, 255)?;
        validate::length(&member("resourceType"), &resource.resource_type, 1, 255)?;
        validate::length(&member("physicalId"), &resource.physical_id, 1, 2048)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stack_names_are_validated() {
        for (name, is_good) in [
            ("Cache", true),
            ("image-cache-2", true),
            ("2", true),
            ("", false),
            ("-a", false),
            ("a/0", false),
            ("a_b", false),
            (&"a".repeat(129), false),
        ] {
            assert_eq!(check_name(name).is_ok(), is_good, "{name}");
        }
    }
}
