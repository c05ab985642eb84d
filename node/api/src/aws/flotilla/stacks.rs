//! Stacks: the records of which resources `flotilla apply` manages.

use flotilla_aws::flotilla::{
    DeleteStack, DeleteStackInput, DeleteStackOutput, GetStack, GetStackInput, GetStackOutput, ListStacks,
    ListStacksInput, ListStacksOutput, PutStack, PutStackInput, PutStackOutput, StackResource, StackSummary,
};
use flotilla_registry::document;

use super::super::{Call, Failure, calls};

calls! {
    "flotilla" registry {
        GetStack: get_stack,
        PutStack: put_stack,
        DeleteStack: delete_stack,
        ListStacks: list_stacks,
    } repository {}
}

async fn get_stack(call: Call<'_>, input: GetStackInput) -> Result<GetStackOutput, Failure> {
    let stack = call.services().stacks.get(call.permit, &input.stack_name).await?;
    let shape = |resource: document::StackResource| StackResource {
        logical_id: resource.logical_id,
        resource_type: resource.kind,
        physical_id: resource.physical_id,
        retain: resource.retain,
        adopted: resource.adopted,
        force: resource.force,
    };
    Ok(GetStackOutput { version: stack.version, resources: stack.resources.into_iter().map(shape).collect() })
}

async fn put_stack(call: Call<'_>, input: PutStackInput) -> Result<PutStackOutput, Failure> {
    let resource = |shape: StackResource| document::StackResource {
        logical_id: shape.logical_id,
        kind: shape.resource_type,
        physical_id: shape.physical_id,
        retain: shape.retain,
        adopted: shape.adopted,
        force: shape.force,
    };
    let resources = input.resources.into_iter().map(resource).collect();
    let version = call.services().stacks.put(call.permit, &input.stack_name, input.version, resources).await?;
    Ok(PutStackOutput { version })
}

async fn delete_stack(call: Call<'_>, input: DeleteStackInput) -> Result<DeleteStackOutput, Failure> {
    call.services().stacks.delete(call.permit, &input.stack_name, input.version).await?;
    Ok(DeleteStackOutput {})
}

async fn list_stacks(call: Call<'_>, _: ListStacksInput) -> Result<ListStacksOutput, Failure> {
    let stacks = call.services().stacks.list(call.permit)?;
    let shape = |stack: flotilla_service::StackSummary| StackSummary {
        stack_name: stack.name,
        resource_count: stack.resources,
        updated_at: stack.changed_at.seconds(),
    };
    Ok(ListStacksOutput { stacks: stacks.into_iter().map(shape).collect() })
}
