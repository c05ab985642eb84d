//! A CloudFormation template, without the parts that are only for people (`Metadata`, `Description`).

use std::collections::BTreeMap;

use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::{Map, Value};

use super::{TemplateError, short_form};
use crate::files::yaml;

/// The only supported value of a template's `Transform`. It just enables some extra functions, which can be evaluated
/// locally. Any other transform needs AWS to rewrite the template.
const LANGUAGE_EXTENSIONS: &str = "AWS::LanguageExtensions";

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Template {
    #[serde(default)]
    pub(super) parameters: BTreeMap<String, Parameter>,
    #[serde(default)]
    pub(super) mappings: Value,
    #[serde(default)]
    pub(super) conditions: BTreeMap<String, Value>,
    #[serde(default)]
    pub(super) rules: BTreeMap<String, Rule>,
    pub(super) resources: BTreeMap<String, Resource>,
    #[serde(default)]
    pub(super) outputs: BTreeMap<String, Output>,
    #[serde(default)]
    transform: Option<OneOrMore>,
    #[serde(flatten)]
    other_sections: BTreeMap<String, IgnoredAny>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(super) struct Parameter {
    #[serde(rename = "Type")]
    pub(super) kind: String,
    pub(super) default: Option<Value>,
    #[serde(default)]
    pub(super) allowed_values: Vec<Value>,
    pub(super) min_length: Option<Value>,
    pub(super) max_length: Option<Value>,
    pub(super) min_value: Option<Value>,
    pub(super) max_value: Option<Value>,
    pub(super) allowed_pattern: Option<Value>,
    pub(super) constraint_description: Option<String>,
    pub(super) no_echo: Option<Value>,
    #[serde(rename = "Description")]
    _description: Option<IgnoredAny>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(super) struct Rule {
    pub(super) rule_condition: Option<Value>,
    #[serde(default)]
    pub(super) assertions: Vec<Assertion>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Assertion {
    pub(super) assert: Value,
    pub(super) assert_description: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(super) struct Resource {
    #[serde(rename = "Type")]
    pub(super) kind: String,
    #[serde(default)]
    pub(super) properties: Map<String, Value>,
    pub(super) condition: Option<String>,
    #[serde(default)]
    depends_on: Option<OneOrMore>,
    pub(super) deletion_policy: Option<Value>,
    #[serde(rename = "Metadata")]
    _metadata: Option<IgnoredAny>,
    #[serde(rename = "Description")]
    _description: Option<IgnoredAny>,
    #[serde(rename = "CreationPolicy")]
    _creation_policy: Option<IgnoredAny>,
    #[serde(rename = "UpdatePolicy")]
    _update_policy: Option<IgnoredAny>,
    pub(super) update_replace_policy: Option<Value>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
pub(super) struct Output {
    pub(super) value: Value,
    pub(super) condition: Option<String>,
    export: Option<Export>,
    #[serde(rename = "Description")]
    _description: Option<IgnoredAny>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Export {
    name: Value,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
enum OneOrMore {
    One(String),
    More(Vec<String>),
}

impl OneOrMore {
    fn names(&self) -> &[String] {
        match self {
            Self::One(name) => std::slice::from_ref(name),
            Self::More(names) => names,
        }
    }
}

impl Template {
    /// Parses a CloudFormation template from JSON or YAML. The YAML may use shorthand such as `!Ref` and `!GetAtt`.
    ///
    /// # Errors
    /// Fails if the text is not a template, or uses a transform (a macro) that only AWS can run.
    pub(super) fn parse(text: &str) -> Result<Self, TemplateError> {
        // JSON is valid YAML, but the JSON parser is faster and accepts tabs, so try it first.
        let value = match serde_json::from_str(text) {
            Ok(value) => value,
            Err(_) => match yaml::parse(text).map_err(TemplateError::Yaml)?.as_slice() {
                [document] => short_form::expand(document)?,
                documents => return Err(TemplateError::Documents(documents.len())),
            },
        };
        if let Some(name) = find_macro(&value) {
            return Err(TemplateError::Function(name.to_owned()));
        }
        let template: Self = Self::deserialize(&value).map_err(|error| {
            let entry = wrong_entry::<Parameter>(&value, "Parameters")
                .or_else(|| wrong_entry::<Rule>(&value, "Rules"))
                .or_else(|| wrong_entry::<Resource>(&value, "Resources"))
                .or_else(|| wrong_entry::<Output>(&value, "Outputs"));
            entry.unwrap_or(TemplateError::Shape(error))
        })?;
        if !template.mappings.is_null() && !is_mapping(&template.mappings, 3) {
            let why = "mappings must have two levels of keys, and strings or lists of strings as their values";
            return Err(TemplateError::Invalid(why.to_owned()));
        }
        let transforms = template.transform.as_ref().map(OneOrMore::names).unwrap_or_default();
        match transforms.iter().find(|name| *name != LANGUAGE_EXTENSIONS) {
            Some(name) => Err(TemplateError::Transform(name.clone())),
            None => Ok(template),
        }
    }

    pub(super) fn unknown_sections(&self) -> impl Iterator<Item = &str> {
        let sections = self.other_sections.keys().map(String::as_str);
        sections.filter(|name| !["AWSTemplateFormatVersion", "Description", "Metadata"].contains(name))
    }

    pub(super) fn has_language_extensions(&self) -> bool {
        self.transform.as_ref().is_some_and(|transforms| !transforms.names().is_empty())
    }
}

/// Returns an error that names the first entry of `section` that cannot be deserialized. This is needed because serde's
/// own error does not say which entry failed.
fn wrong_entry<T: DeserializeOwned>(template: &Value, section: &str) -> Option<TemplateError> {
    template.get(section)?.as_object()?.iter().find_map(|(name, entry)| {
        T::deserialize(entry).err().map(|error| TemplateError::Invalid(format!("{section}.{name}: {error}")))
    })
}

/// Returns the name of the first macro function (`Fn::Transform` or `Fn::ForEach`) in `value`. Macros rewrite the
/// template itself, and may appear in any section.
fn find_macro(value: &Value) -> Option<&str> {
    match value {
        Value::Object(members) => members.iter().find_map(|(name, value)| {
            if name == "Fn::Transform" || name.starts_with("Fn::ForEach") {
                Some(name.as_str())
            } else {
                find_macro(value)
            }
        }),
        Value::Array(items) => items.iter().find_map(find_macro),
        _ => None,
    }
}

/// Returns whether `value` consists of exactly `levels` levels of nested maps, with only scalars or lists of scalars as
/// leaves.
fn is_mapping(value: &Value, levels: usize) -> bool {
    match value {
        Value::Object(members) => levels > 0 && members.values().all(|value| is_mapping(value, levels - 1)),
        Value::Array(items) => levels == 0 && items.iter().all(|item| is_mapping(item, 0)),
        _ => levels == 0,
    }
}

impl Resource {
    pub(super) fn depends_on(&self) -> &[String] {
        self.depends_on.as_ref().map(OneOrMore::names).unwrap_or_default()
    }
}

impl Output {
    pub(super) fn export(&self) -> Option<&Value> {
        self.export.as_ref().map(|export| &export.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn yaml_and_json_parse_to_the_same_template() {
        let yaml = "Transform: AWS::LanguageExtensions\nResources:\n  A:\n    Type: AWS::ECR::Repository\n    DependsOn: B\n    \
                    DeletionPolicy: Retain\n    Properties: {RepositoryName: !Sub '${X}-a'}\n";
        let json = "{\n\t\"Resources\": {\"A\": {\"Type\": \"AWS::ECR::Repository\", \"DependsOn\": [\"B\"],\n\
                    \"DeletionPolicy\": \"Retain\", \"Properties\": {\"RepositoryName\": {\"Fn::Sub\": \"${X}-a\"}}}}}";
        for text in [yaml, json] {
            let template = Template::parse(text).unwrap();
            let resource = &template.resources["A"];
            assert_eq!(resource.properties["RepositoryName"], serde_json::json!({"Fn::Sub": "${X}-a"}), "{text}");
            assert_eq!(resource.depends_on(), ["B"], "{text}");
            assert_eq!(resource.deletion_policy, Some("Retain".into()), "{text}");
        }
    }

    #[test]
    fn invalid_templates_get_specific_errors() {
        for (text, says) in [
            ("a: [", "not valid JSON or YAML"),
            ("- a", "not a CloudFormation template"),
            ("{}", "not a CloudFormation template"),
            ("Resources: {A: {Properties: {}}}", "Resources.A: missing field `Type`"),
            ("", "0 YAML documents"),
            ("Resources: {}\n---\nResources: {}", "2 YAML documents"),
            ("Transform: AWS::Serverless-2016-10-31\nResources: {}", "AWS::Serverless-2016-10-31"),
            ("Resources: {A: &a {Type: x}, B: *a}", "does not support aliases"),
            ("Resources: {A: {Type: x}, A: {Type: x}}", "keys must be unique"),
        ] {
            let error = Template::parse(text).unwrap_err().to_string();
            assert!(error.contains(says), "{text}: {error}");
        }
    }
}
