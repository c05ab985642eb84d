use serde::{Deserialize, Serialize};

/// The resources that `flotilla apply` created from one template, so that the next run knows what to delete. A large
/// stack is split into several documents.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stack {
    /// The document's name, `<stack>/<number>`. An update writes the new resource list under higher numbers before it
    /// deletes the old documents. A crash in between therefore lists too many resources, never too few.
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
