//! Converts YAML short forms such as `!GetAtt a.b` to their JSON form, `{"Fn::GetAtt": ["a", "b"]}`. The rest of
//! `apply` reads only the JSON form.

use serde_json::{Map, Value, json};

use super::TemplateError;
use crate::files::yaml::{Content, Node, Scalar};

/// Converts a YAML node to JSON. CloudFormation's short forms are expanded, so `!Ref x` becomes `{"Ref": "x"}`.
///
/// # Errors
/// Fails if a YAML alias refers to a list or map, or if a key is duplicated or is not a string.
pub(super) fn expand(node: &Node) -> Result<Value, TemplateError> {
    let value = match &node.content {
        Content::Scalar(scalar) if node.tag.is_some() => Value::String(scalar.text.to_string()),
        Content::Scalar(scalar) => plain(scalar),
        Content::List(nodes) => Value::Array(nodes.iter().map(expand).collect::<Result<_, _>>()?),
        Content::Map(entries) => {
            let mut members = Map::new();
            for (key, value) in entries {
                let name = key.text().ok_or(TemplateError::Key(key.line))?;
                if name == "<<" {
                    return Err(TemplateError::Function(format!("the merge key in line {}", key.line)));
                }
                if members.insert(name.to_owned(), expand(value)?).is_some() {
                    return Err(TemplateError::Key(key.line));
                }
            }
            Value::Object(members)
        }
        Content::Alias => return Err(TemplateError::Alias(node.line)),
    };
    Ok(match (node.tag.as_deref(), value) {
        (None | Some("str"), value) => value,
        (Some(name @ ("Ref" | "Condition")), value) => json!({ name: value }),
        (Some("GetAtt"), Value::String(text)) => {
            let (resource, attribute) = text.split_once('.').unwrap_or((&text, ""));
            json!({ "Fn::GetAtt": [resource, attribute] })
        }
        (Some(name), _) if name.starts_with("!!") => return Err(TemplateError::Function(name.to_owned())),
        (Some(name), value) => json!({ format!("Fn::{name}"): value }),
    })
}

/// Converts an untagged scalar. It stays a string if converting it to a number would lose information, as for an
/// account id with a leading 0 or the version 1.10.
fn plain(scalar: &Scalar) -> Value {
    let text = &*scalar.text;
    if !scalar.is_plain {
        return text.into();
    }
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => true.into(),
        "false" | "False" | "FALSE" => false.into(),
        _ => match text.parse::<i64>() {
            Ok(number) if number.to_string() == text => number.into(),
            _ => text.into(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_forms_become_long_ones() {
        for (yaml, json) in [
            ("!Ref A", json!({"Ref": "A"})),
            ("!Condition A", json!({"Condition": "A"})),
            ("!GetAtt A.B.C", json!({"Fn::GetAtt": ["A", "B.C"]})),
            ("!GetAtt [A, B]", json!({"Fn::GetAtt": ["A", "B"]})),
            ("!Sub '${A}'", json!({"Fn::Sub": "${A}"})),
            ("!Sub 5", json!({"Fn::Sub": "5"})),
            ("!Join ['/', [a, !Ref B]]", json!({"Fn::Join": ["/", ["a", {"Ref": "B"}]]})),
            ("Fn::If: [A, !Ref AWS::NoValue, 1]", json!({"Fn::If": ["A", {"Ref": "AWS::NoValue"}, 1]})),
            ("!Base64\n  Fn::Sub: a", json!({"Fn::Base64": {"Fn::Sub": "a"}})),
            (
                "[012345678901, 1.10, 2012-10-17, 12, -3, yes, true, ~, '1']",
                json!(["012345678901", "1.10", "2012-10-17", 12, -3, "yes", true, null, "1"]),
            ),
        ] {
            let documents = crate::files::yaml::parse(yaml).unwrap();
            assert_eq!(expand(&documents[0]).unwrap(), json, "{yaml}");
        }
    }
}
