//! The intrinsic functions that produce values.

use std::collections::BTreeMap;

use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_base::count;
use serde_json::{Map, Value};

use super::{Evaluated, NODE_BYTES, PLACEHOLDER, Scope, TemplateError, is_known, scalar_text};

fn takes(function: &'static str, takes: &'static str) -> TemplateError {
    TemplateError::Arguments { function, takes }
}

impl Scope<'_> {
    pub(super) fn function(&self, name: &str, argument: &Value) -> Evaluated {
        let list = argument.as_array().map(Vec::as_slice).unwrap_or_default();
        Ok(Some(match (name, list) {
            ("Ref", _) => return self.reference(argument.as_str().ok_or(takes("Ref", "a name"))?),
            ("Fn::GetAtt", _) => self.get_att(argument)?.into(),
            ("Fn::Sub", [template, Value::Object(variables)]) => self.sub(template, variables)?.into(),
            ("Fn::Sub", _) => self.sub(argument, &Map::new())?.into(),
            ("Fn::Join", [delimiter, items]) => {
                let (delimiter, items) = (self.text(delimiter, "Fn::Join")?, self.texts(items, "Fn::Join")?);
                self.charge(delimiter.len().saturating_mul(items.len()))?;
                items.join(&delimiter).into()
            }
            ("Fn::Split", [delimiter, text]) => self.split(delimiter, text)?,
            ("Fn::Select", [index, items]) => self.select(index, items)?,
            ("Fn::If", [condition, yes, no]) => {
                let name = condition.as_str().ok_or(takes("Fn::If", "the name of a condition"))?;
                return self.value(if self.condition(name)? { yes } else { no });
            }
            ("Fn::FindInMap", [map, first, second]) => return self.find_in_map([map, first, second], None),
            ("Fn::FindInMap", [map, first, second, option]) => {
                self.require_extensions("the default value of Fn::FindInMap")?;
                let default =
                    option.get("DefaultValue").ok_or(takes("Fn::FindInMap", "a DefaultValue after its keys"))?;
                return self.find_in_map([map, first, second], Some(default));
            }
            ("Fn::ImportValue", _) => {
                self.refuse_in_condition("Fn::ImportValue")?;
                let name = self.text(argument, "Fn::ImportValue")?;
                self.imports.get(&name).cloned().ok_or(TemplateError::Export(name))?
            }
            ("Fn::GetStackOutput", _) => {
                self.refuse_in_condition("Fn::GetStackOutput")?;
                let part = |member: &str| self.text(&argument[member], "Fn::GetStackOutput");
                let (stack, output) = (part("StackName")?, part("OutputName")?);
                self.imports
                    .get(&format!("{stack}/{output}"))
                    .cloned()
                    .ok_or(TemplateError::Output { stack, output })?
            }
            ("Fn::Base64", _) => {
                let text = self.text(argument, "Fn::Base64")?;
                if text.contains(PLACEHOLDER) { text.into() } else { BASE64_STANDARD.encode(text).into() }
            }
            ("Fn::Length", _) => {
                self.require_extensions(name)?;
                match self.value(argument)? {
                    Some(Value::Array(items)) => items.len().into(),
                    Some(unknown @ Value::String(_)) if !is_known(&unknown) => unknown,
                    _ => return Err(takes("Fn::Length", "a list")),
                }
            }
            ("Fn::ToJsonString", _) => {
                self.require_extensions(name)?;
                let value = self.value(argument)?.filter(|value| value.is_object() || value.is_array());
                value.ok_or(takes("Fn::ToJsonString", "a map or a list"))?.to_string().into()
            }
            ("Fn::Join" | "Fn::Split" | "Fn::Select" | "Fn::If" | "Fn::FindInMap", _) => {
                return Err(TemplateError::Function(format!("{name} with {}", count(list.len() as u64, "argument"))));
            }
            _ => return Err(TemplateError::Function(name.to_owned())),
        }))
    }

    fn require_extensions(&self, feature: &str) -> Result<(), TemplateError> {
        if self.template.has_language_extensions() {
            Ok(())
        } else {
            Err(TemplateError::NoExtensions(feature.to_owned()))
        }
    }

    fn get_att(&self, argument: &Value) -> Result<String, TemplateError> {
        let (resource, attribute) = match (argument, argument.as_array().map(Vec::as_slice)) {
            (Value::String(text), _) => text.split_once('.').map(|(name, attribute)| (name, attribute.to_owned())),
            (_, Some([Value::String(name), attribute])) => Some((name.as_str(), self.text(attribute, "Fn::GetAtt")?)),
            _ => None,
        }
        .ok_or(takes("Fn::GetAtt", "a resource and its attribute"))?;
        self.attribute(resource, &attribute)
    }

    fn attribute(&self, resource: &str, attribute: &str) -> Result<String, TemplateError> {
        // The value of `Ref` is stored among the attributes, but `Fn::GetAtt` must not return it.
        if attribute == "Ref" {
            return Err(TemplateError::Attribute { resource: resource.into(), attribute: attribute.into() });
        }
        self.resource_attribute(resource, attribute)
    }

    fn sub(&self, template: &Value, variables: &Map<String, Value>) -> Result<String, TemplateError> {
        let mut rest = template.as_str().ok_or(takes("Fn::Sub", "a string, or a string and a map of variables"))?;
        let variables = variables.iter().map(|(name, value)| Ok((name.as_str(), self.text(value, "Fn::Sub")?)));
        let variables = variables.collect::<Result<BTreeMap<_, _>, TemplateError>>()?;
        let mut text = String::new();
        while let Some((before, after)) = rest.split_once("${") {
            text.push_str(before);
            rest = after;
            if let Some(literal) = after.strip_prefix('!') {
                text.push_str("${");
                rest = literal;
                continue;
            }
            let Some((name, after)) = after.split_once('}') else {
                text.push_str("${");
                break;
            };
            let name = name.trim();
            let value = match (variables.get(name), name.split_once('.')) {
                (Some(variable), _) => variable.clone(),
                (None, Some((resource, attribute))) => self.attribute(resource, attribute)?,
                (None, None) => scalar_text(self.reference(name)?, "Fn::Sub")?,
            };
            self.charge(value.len())?;
            text.push_str(&value);
            rest = after;
        }
        Ok(text + rest)
    }

    fn split(&self, delimiter: &Value, text: &Value) -> Result<Value, TemplateError> {
        let (delimiter, text) = (self.text(delimiter, "Fn::Split")?, self.text(text, "Fn::Split")?);
        if delimiter.is_empty() || delimiter.contains(PLACEHOLDER) {
            return Err(takes("Fn::Split", "a delimiter that is known and not empty"));
        }
        // The text contains a placeholder for a value that is not known yet, so it cannot be split yet.
        if text.contains(PLACEHOLDER) {
            return Ok(text.into());
        }
        self.charge(text.matches(&delimiter).count().saturating_mul(NODE_BYTES))?;
        Ok(text.split(&delimiter).collect())
    }

    fn select(&self, index: &Value, items: &Value) -> Result<Value, TemplateError> {
        let written = items.as_array().map_or(0, Vec::len);
        let items = match self.value(items)? {
            // Reject a list that became shorter during evaluation. It contained `AWS::NoValue` items, which were
            // dropped, so the index could select the wrong item.
            Some(Value::Array(items)) if items.len() >= written && !items.contains(&Value::Null) => items,
            Some(unknown @ Value::String(_)) if !is_known(&unknown) => return Ok(unknown),
            _ => return Err(takes("Fn::Select", "an index and a list without null values")),
        };
        let index: Option<usize> = self.text(index, "Fn::Select")?.parse().ok();
        index.and_then(|index| items.into_iter().nth(index)).ok_or(takes("Fn::Select", "an index within the list"))
    }

    fn find_in_map(&self, keys: [&Value; 3], default: Option<&Value>) -> Evaluated {
        let [map, first, second] = keys.map(|key| self.text(key, "Fn::FindInMap"));
        let place = [map?, first?, second?];
        if place.iter().any(|key| key.contains(PLACEHOLDER)) {
            return Err(takes("Fn::FindInMap", "keys that do not depend on a resource that does not exist yet"));
        }
        let found = place.iter().try_fold(&self.template.mappings, |at, key| at.get(key));
        match (found, default) {
            (Some(found), _) => Ok(Some(found.clone())),
            // The default applies only if a key is missing. A missing mapping is still an error.
            (None, Some(default)) if self.template.mappings.get(&place[0]).is_some() => self.value(default),
            (None, _) => Err(TemplateError::Mapping(place.join("."))),
        }
    }
}
