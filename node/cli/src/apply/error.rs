use std::path::PathBuf;

use flotilla_base::ByteLen;

use crate::files::yaml::YamlError;

/// Why a template cannot be applied. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum TemplateError {
    #[error("{place}")]
    In { place: String, source: Box<Self> },
    #[error("not valid JSON or YAML")]
    Yaml(#[source] YamlError),
    #[error("not a CloudFormation template")]
    Shape(#[source] serde_json::Error),
    #[error("line {0}: CloudFormation does not support aliases of lists and maps")]
    Alias(usize),
    #[error("line {0}: keys must be unique strings")]
    Key(usize),
    #[error("found {0} YAML documents, but a template must be a single document")]
    Documents(usize),
    #[error("the transform {0} is only available on AWS")]
    Transform(String),
    #[error("{} is not a cdk.out folder: `cdk synth` writes one", .0.display())]
    NoAssembly(PathBuf),
    #[error("no stack is named '{name}': there are {}", known.join(", "))]
    NoStack { name: String, known: Vec<String> },
    #[error("two stacks are named '{0}': apply them one by one, each with its --stack")]
    DuplicateStack(String),
    #[error("'{0}' is not a valid stack name: use letters, digits and hyphens; --stack sets another name")]
    StackName(String),
    #[error("{0} is not supported")]
    Function(String),
    #[error("{0} needs `Transform: AWS::LanguageExtensions` in the template")]
    NoExtensions(String),
    #[error("{0}")]
    Invalid(String),
    #[error("the functions of the template produce more than {0}")]
    TooLarge(ByteLen),
    #[error("functions and conditions are nested more than {0} levels deep")]
    TooDeep(usize),
    #[error("{function} takes {takes}")]
    Arguments { function: &'static str, takes: &'static str },
    #[error("'{0}' is neither a parameter nor a resource of the template")]
    Unknown(String),
    #[error("'{0}' is not created, because of its condition or --ignore-unknown")]
    NotCreated(String),
    #[error("'{resource}' has no attribute {attribute}")]
    Attribute { resource: String, attribute: String },
    #[error("there is no condition '{0}'")]
    Condition(String),
    #[error("the condition '{0}' depends on itself")]
    ConditionCycle(String),
    #[error("there is nothing at {0} in the mappings")]
    Mapping(String),
    #[error("none of the given stacks exports '{0}': also pass the stack that exports it")]
    Export(String),
    #[error("no earlier stack of this command is named '{stack}' and has the output '{output}'")]
    Output { stack: String, output: String },
    #[error("the parameter '{0}' has no value: give it with --parameter {0}=VALUE")]
    NoValue(String),
    #[error("the parameter '{0}' is read from AWS's parameter store: give its value with --parameter {0}=VALUE")]
    Stored(String),
    #[error("the parameter '{name}' must {must}")]
    Parameter { name: String, must: String },
    #[error("no template has a parameter '{0}'")]
    NoParameter(String),
    #[error("dynamic references such as '{{{{resolve:…}}}}' are only available on AWS: pass the value as a parameter")]
    Dynamic,
    #[error("these resources depend on each other: {}", .0.join(", "))]
    DependencyCycle(Vec<String>),
    /// The problems that were found, printed one per line.
    #[error("the templates cannot be applied:\n{}", .0.join("\n"))]
    Unsupported(Vec<String>),
    #[error("'{0}' must be set, and must not depend on a resource that does not exist yet")]
    Name(&'static str),
    #[error("'{0}' and '{1}' describe the same resource")]
    DuplicateResource(String, String),
    /// A value is still unknown although all of its dependencies have been created.
    #[error("a property depends on a value that is still unknown")]
    StillUnknown,
}

impl TemplateError {
    /// Wraps the error with its location, such as a file, stack or resource name.
    pub(super) fn within(self, place: impl Into<String>) -> Self {
        Self::In { place: place.into(), source: Box::new(self) }
    }
}
