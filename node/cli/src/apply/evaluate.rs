//! Evaluates the expressions of a template.
//!
//! An attribute of a resource that does not exist yet evaluates to a placeholder, which functions treat like any other
//! string. The expression is evaluated again once the resource exists.

mod condition;
mod function;
#[cfg(test)]
mod tests;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
};

use flotilla_base::ByteLen;
use serde_json::{Map, Value, json};

use super::{
    TemplateError,
    kind::ResourceKind,
    parameter,
    template::{Output, Template},
};

/// Delimits a placeholder for a value that is not known yet. Unicode reserves this code point for a program's internal
/// use, so templates do not contain it.
const PLACEHOLDER: char = '\u{fdd0}';
/// Maximum total size of the values that template functions, such as `Fn::Join`, produce for one stack. Without a
/// limit, nested functions could exhaust memory by doubling a string at each level.
const RESULTS_LIMIT: ByteLen = ByteLen::mib(32);
/// The memory overhead of one value. It counts towards [`RESULTS_LIMIT`] in addition to the value's text.
const NODE_BYTES: usize = size_of::<Value>();
/// Maximum nesting depth of an expression, including any conditions that it refers to. Evaluation is recursive, so
/// deeper nesting could overflow the stack.
const DEPTH_MAX: usize = 200;

/// The known attribute values of a resource, by name (`Ref`, `Arn`, …).
pub(super) type Attributes = BTreeMap<String, String>;

/// The values that `Ref` and `Fn::GetAtt` return for one resource.
#[derive(Clone, Debug, Default)]
pub(super) struct ResourceAttributes {
    pub(super) known: Attributes,
    pub(super) names: &'static [&'static str],
}

/// The account, region and parameters with which the templates are applied.
#[derive(Clone, Debug, Default)]
pub(super) struct DeployContext {
    pub(super) account: String,
    pub(super) region: String,
    /// The values of `--parameter`, by name.
    pub(super) parameters: BTreeMap<String, String>,
}

/// Everything that the expressions of one stack can refer to.
pub(super) struct Scope<'a> {
    pub(super) context: &'a DeployContext,
    pub(super) stack: &'a str,
    pub(super) template: &'a Template,
    /// The attributes of the resources that have been evaluated so far, by logical id.
    pub(super) resources: BTreeMap<String, ResourceAttributes>,
    /// The results of [`Scope::exports`] for the earlier stacks.
    pub(super) imports: &'a BTreeMap<String, Value>,
    pub(super) state: EvaluationState,
}

/// The counters and the cache that limit the time, memory and recursion depth of an evaluation.
#[derive(Default)]
pub(super) struct EvaluationState {
    result_bytes: Cell<usize>,
    depth: Cell<usize>,
    conditions: RefCell<BTreeMap<String, bool>>,
    /// The conditions that are currently being evaluated, for detecting cycles.
    open_conditions: RefCell<BTreeSet<String>>,
}

/// The result of evaluating an expression. `None` stands for `AWS::NoValue`.
type Evaluated = Result<Option<Value>, TemplateError>;

/// Returns whether the value is fully known, that is, contains no placeholder for a resource that does not exist yet.
pub(super) fn is_known(value: &Value) -> bool {
    match value {
        Value::String(text) => !text.contains(PLACEHOLDER),
        Value::Array(items) => items.iter().all(is_known),
        Value::Object(members) => members.values().all(is_known),
        Value::Null | Value::Bool(_) | Value::Number(_) => true,
    }
}

/// Replaces each placeholder with "(known after apply)" for display.
pub(super) fn describe_placeholders(text: &str) -> String {
    let pieces = text.split(PLACEHOLDER).enumerate();
    pieces.map(|(at, piece)| if at % 2 == 1 { "(known after apply)" } else { piece }).collect()
}

impl Scope<'_> {
    /// Evaluates an expression.
    ///
    /// # Errors
    /// Fails for unknown or misused functions, and for references to names that do not exist.
    pub(super) fn value(&self, value: &Value) -> Evaluated {
        self.nested(|| match value {
            Value::Object(members) => match members.iter().find(|(name, _)| *name == "Ref" || name.starts_with("Fn::"))
            {
                Some((name, argument)) if members.len() == 1 => {
                    let result = self.function(name, argument)?;
                    result.iter().try_for_each(|result| self.check_result(result))?;
                    Ok(result)
                }
                Some((name, _)) if name != "Ref" => Err(TemplateError::Function(format!("{name} beside other keys"))),
                _ => self.members(members).map(|members| Some(Value::Object(members))),
            },
            Value::Array(items) => {
                let items = items.iter().filter_map(|item| self.value(item).transpose());
                Ok(Some(Value::Array(items.collect::<Result<_, _>>()?)))
            }
            scalar => refuse_dynamic_reference(scalar.as_str().unwrap_or_default()).map(|()| Some(scalar.clone())),
        })
    }

    pub(super) fn members(&self, members: &Map<String, Value>) -> Result<Map<String, Value>, TemplateError> {
        let mut evaluated = Map::new();
        for (name, value) in members {
            refuse_dynamic_reference(name)?;
            if let Some(value) = self.value(value)? {
                evaluated.insert(name.clone(), value);
            }
        }
        Ok(evaluated)
    }

    /// Evaluates the values that later stacks can read: the exports by their names, and all outputs as `STACK/OUTPUT`.
    ///
    /// # Errors
    /// Fails like [`Scope::value`], and for an export name that is duplicated or not known yet.
    pub(super) fn exports(&self) -> Result<BTreeMap<String, Value>, TemplateError> {
        let mut exports = BTreeMap::new();
        for (name, value) in self.outputs()? {
            exports.insert(format!("{}/{name}", self.stack), value.as_str().into());
            let Some(export) = self.template.outputs.get(&name).and_then(Output::export) else { continue };
            let export = self.text(export, "the name of an export")?;
            let invalid = |why: &str| TemplateError::Invalid(why.to_owned()).within(format!("output '{name}'"));
            if export.contains(PLACEHOLDER) {
                return Err(invalid("the name of an export cannot depend on a resource"));
            }
            if self.imports.contains_key(&export) || exports.insert(export.clone(), value.into()).is_some() {
                return Err(invalid(&format!("'{export}' is exported twice")));
            }
        }
        Ok(exports)
    }

    /// Evaluates the `Outputs` section of the template.
    ///
    /// # Errors
    /// Fails like [`Scope::value`].
    pub(super) fn outputs(&self) -> Result<BTreeMap<String, String>, TemplateError> {
        let mut outputs = BTreeMap::new();
        for (name, output) in &self.template.outputs {
            if !self.is_enabled(output.condition.as_deref())? {
                continue;
            }
            match self.text(&output.value, "Value") {
                Ok(text) => drop(outputs.insert(name.clone(), text)),
                // `--ignore-unknown` has skipped this resource, so the outputs that refer to it are skipped too.
                Err(TemplateError::NotCreated(resource)) if self.is_unsupported(&resource) => {}
                Err(error) => return Err(error.within(format!("output '{name}'"))),
            }
        }
        Ok(outputs)
    }

    fn is_unsupported(&self, resource: &str) -> bool {
        self.template.resources.get(resource).is_some_and(|resource| ResourceKind::find(&resource.kind).is_none())
    }

    fn nested<T>(&self, evaluate: impl FnOnce() -> Result<T, TemplateError>) -> Result<T, TemplateError> {
        let depth = self.state.depth.get();
        if depth == DEPTH_MAX {
            return Err(TemplateError::TooDeep(DEPTH_MAX));
        }
        self.state.depth.set(depth + 1);
        let result = evaluate();
        self.state.depth.set(depth);
        result
    }

    /// Counts `bytes` towards [`RESULTS_LIMIT`], and fails if the limit is exceeded. A function whose result can be far
    /// larger than its arguments calls this before it builds the result.
    fn charge(&self, bytes: usize) -> Result<(), TemplateError> {
        let total = self.state.result_bytes.get().saturating_add(bytes);
        self.state.result_bytes.set(total);
        if total as u64 > RESULTS_LIMIT.0 { Err(TemplateError::TooLarge(RESULTS_LIMIT)) } else { Ok(()) }
    }

    /// Checks the result of a template function, and counts its size towards [`RESULTS_LIMIT`].
    ///
    /// Fails if the result contains a dynamic reference (`{{resolve:…}}`), which is not supported. Checking the
    /// template's text is not enough: a function can build a reference from pieces, and CloudFormation would resolve
    /// that too.
    fn check_result(&self, result: &Value) -> Result<(), TemplateError> {
        let text = result.as_str().unwrap_or_default();
        self.charge(NODE_BYTES + text.len())?;
        match result {
            Value::Array(items) => items.iter().try_for_each(|item| self.check_result(item)),
            Value::Object(members) => members.values().try_for_each(|member| self.check_result(member)),
            _ => refuse_dynamic_reference(text),
        }
    }

    fn reference(&self, name: &str) -> Evaluated {
        Ok(Some(match name {
            "AWS::NoValue" => return Ok(None),
            "AWS::AccountId" => self.context.account.as_str().into(),
            "AWS::Region" => self.context.region.as_str().into(),
            "AWS::Partition" => "aws".into(),
            "AWS::URLSuffix" => "amazonaws.com".into(),
            "AWS::StackName" => self.stack.into(),
            "AWS::StackId" => {
                let DeployContext { account, region, .. } = self.context;
                format!("arn:aws:cloudformation:{region}:{account}:stack/{}/flotilla", self.stack).into()
            }
            "AWS::NotificationARNs" => json!([]),
            _ => match self.template.parameters.get(name) {
                Some(declared) => {
                    parameter::value(name, declared, self.context.parameters.get(name).map(String::as_str))?
                }
                None => self.resource_attribute(name, "Ref")?.into(),
            },
        }))
    }

    fn resource_attribute(&self, resource: &str, attribute: &str) -> Result<String, TemplateError> {
        if self.template.resources.contains_key(resource) {
            self.refuse_in_condition(&format!("the resource '{resource}'"))?;
        }
        let Some(resource_attributes) = self.resources.get(resource) else {
            return Err(match self.template.resources.contains_key(resource) {
                true => TemplateError::NotCreated(resource.to_owned()),
                false => TemplateError::Unknown(resource.to_owned()),
            });
        };
        match resource_attributes.known.get(attribute) {
            Some(value) => Ok(value.clone()),
            None if resource_attributes.names.contains(&attribute) => {
                Ok(format!("{PLACEHOLDER}{resource}.{attribute}{PLACEHOLDER}"))
            }
            None => Err(TemplateError::Attribute { resource: resource.into(), attribute: attribute.into() }),
        }
    }

    /// Evaluates an argument of `function` that must be a string.
    fn text(&self, value: &Value, function: &'static str) -> Result<String, TemplateError> {
        scalar_text(self.value(value)?, function)
    }

    /// Evaluates an argument of `function` that must be a list of strings.
    fn texts(&self, list: &Value, function: &'static str) -> Result<Vec<String>, TemplateError> {
        match self.value(list)? {
            Some(Value::Array(items)) => items.into_iter().map(|item| scalar_text(Some(item), function)).collect(),
            Some(Value::String(text)) if text.contains(PLACEHOLDER) => Ok(vec![text]),
            _ => Err(TemplateError::Arguments { function, takes: "a list" }),
        }
    }
}

/// Converts a number or a boolean to a string, and `AWS::NoValue` to the empty string.
fn scalar_text(value: Option<Value>, function: &'static str) -> Result<String, TemplateError> {
    match value {
        None => Ok(String::new()),
        Some(Value::String(text)) => Ok(text),
        Some(scalar @ (Value::Bool(_) | Value::Number(_))) => Ok(scalar.to_string()),
        Some(_) => Err(TemplateError::Arguments { function, takes: "strings, not lists, maps or null" }),
    }
}

fn refuse_dynamic_reference(text: &str) -> Result<(), TemplateError> {
    if text.contains("{{resolve:") { Err(TemplateError::Dynamic) } else { Ok(()) }
}

/// Adds to `found` every name that an expression refers to, whether or not it names a resource.
pub(super) fn references<'a>(value: &'a Value, found: &mut BTreeSet<&'a str>) {
    match value {
        Value::Object(members) => {
            for (name, argument) in members {
                let first = argument.as_array().and_then(|list| list.first()).unwrap_or(argument).as_str();
                match (name.as_str(), first) {
                    ("Ref", Some(name)) => {
                        found.insert(name);
                    }
                    ("Fn::GetAtt", Some(name)) => {
                        found.insert(name.split('.').next().unwrap_or(name));
                    }
                    ("Fn::Sub", Some(template)) => {
                        let names = template.split("${").skip(1).filter_map(|rest| rest.split('}').next());
                        // Skip the variables that this `Fn::Sub` defines, because they shadow resources of the same
                        // name.
                        let names = names.map(str::trim).filter(|name| argument[1].get(name).is_none());
                        found.extend(names.filter_map(|name| name.split('.').next()));
                    }
                    _ => {}
                }
                references(argument, found);
            }
        }
        Value::Array(items) => items.iter().for_each(|item| references(item, found)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

/// Formats a value as a string without quotes. List items are joined with commas.
pub(super) fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        Value::Array(items) => items.iter().map(plain).collect::<Vec<_>>().join(","),
        Value::Bool(_) | Value::Number(_) | Value::Object(_) => value.to_string(),
    }
}
