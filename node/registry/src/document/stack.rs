use serde::{Deserialize, Serialize};

/// The resources that `flotilla apply` created from one template, so that the next run knows what to delete. A large
/// stack is split into several documents.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stack {
    /// The name of this part of the stack, `<stack>/<number>`.
    ///
    /// An update first writes new parts with higher numbers, and then deletes the old parts. After a crash in between,
    /// the stack may list too many resources, but never too few.
    pub part: String,
    pub resources: Vec<StackResource>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StackResource {
    /// The resource's name in the template.
    pub logical_id: String,
    /// The resource type, such as `AWS::ECR::Repository`.
    pub kind: String,
    /// The resource's name in the registry.
    pub physical_id: String,
    /// Whether the resource is kept when it is removed from the template.
    pub retain: bool,
    /// Whether the resource existed before the stack. It is then never deleted with the stack.
    pub adopted: bool,
    /// Whether the resource is deleted even if it is not empty.
    pub force: bool,
}
