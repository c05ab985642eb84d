//! The values of a template's parameters, and their constraints.

use serde_json::Value;

use super::{TemplateError, evaluate::plain, pattern, template::Parameter};

/// If a template parameter's `Type` starts with this text, AWS would look up its value in the SSM Parameter Store.
const PARAMETER_STORE_PREFIX: &str = "AWS::SSM::Parameter::Value<";

/// Returns the value of `Ref` for a parameter: a string, or a list of strings. [`check`] checks the constraints.
///
/// # Errors
/// Fails if the parameter has no value.
pub(super) fn value(name: &str, parameter: &Parameter, given: Option<&str>) -> Result<Value, TemplateError> {
    let kind = parameter.kind.as_str();
    let text = match (given, &parameter.default) {
        (Some(given), _) => given.to_owned(),
        // On AWS, a parameter of this type is looked up in the Parameter Store. Its `Default` is only the name to look
        // up, so it cannot be used as the value.
        (None, _) if kind.starts_with(PARAMETER_STORE_PREFIX) => return Err(TemplateError::Stored(name.to_owned())),
        (None, Some(default)) => plain(default),
        (None, None) => return Err(TemplateError::NoValue(name.to_owned())),
    };
    // A list is split at every comma, and empty items are kept.
    let is_list = kind.contains("CommaDelimitedList") || kind.contains("List<");
    Ok(if is_list { text.split(',').map(str::trim).collect() } else { text.into() })
}

/// Checks a parameter's declaration and value.
///
/// # Errors
/// Fails if the declaration is not valid, or if the value is missing or breaks a constraint. No error shows the value.
pub(super) fn check(name: &str, parameter: &Parameter, given: Option<&str>) -> Result<(), TemplateError> {
    let must = |must: String| TemplateError::Parameter { name: name.to_owned(), must };
    let kind = parameter.kind.as_str();
    let is_of_aws = kind.starts_with("AWS::") || kind.starts_with("List<AWS::");
    if !is_of_aws && !["String", "Number", "List<Number>", "List<String>", "CommaDelimitedList"].contains(&kind) {
        return Err(must(format!("have one of CloudFormation's types, not {kind}")));
    }
    if parameter.default.iter().chain(&parameter.allowed_values).any(|value| value.is_array() || value.is_object()) {
        return Err(must("have strings as its Default and AllowedValues, not lists or functions".to_owned()));
    }
    let value = value(name, parameter, given)?;
    // Do not check the constraints of a parameter that refers to AWS Parameter Store. On AWS, the user passes the name
    // of a stored entry, and the constraints apply to that name. Here the user passes the entry's value, which need not
    // meet them.
    if kind.starts_with(PARAMETER_STORE_PREFIX) {
        return Ok(());
    }
    let items = value.as_array().map_or(std::slice::from_ref(&value), Vec::as_slice);
    let items: Vec<&str> = items.iter().filter_map(Value::as_str).collect();
    let checked = items.iter().try_for_each(|item| check_item(parameter, item));
    checked.and_then(|()| check_pattern(parameter, &items)).map_err(|broken| match &parameter.constraint_description {
        Some(description) => must(format!("{broken}: {description}")),
        None => must(broken),
    })
}

/// Checks one value against the type, allowed values and limits. The error text completes the sentence "the parameter
/// must …".
fn check_item(parameter: &Parameter, text: &str) -> Result<(), String> {
    let parse = |text: &str| text.parse::<f64>().ok().filter(|number| number.is_finite());
    let limit = |limit: &Option<Value>| {
        let parsed = limit.as_ref().map(|limit| parse(&plain(limit)).ok_or("have numbers as its limits"));
        parsed.transpose()
    };
    let (number, length) = (parse(text), text.chars().count() as f64);
    if ["Number", "List<Number>"].contains(&parameter.kind.as_str()) && number.is_none() {
        Err("be a number".to_owned())
    } else if !parameter.allowed_values.is_empty() && !parameter.allowed_values.iter().any(|one| plain(one) == text) {
        let allowed: Vec<String> = parameter.allowed_values.iter().map(plain).collect();
        Err(format!("be one of {}", allowed.join(", ")))
    } else if let Some(min) = limit(&parameter.min_length)?.filter(|min| length < *min) {
        Err(format!("have a length of at least {min}"))
    } else if let Some(max) = limit(&parameter.max_length)?.filter(|max| length > *max) {
        Err(format!("have a length of at most {max}"))
    } else if let Some(min) = limit(&parameter.min_value)?.filter(|min| number.is_some_and(|number| number < *min)) {
        Err(format!("be at least {min}"))
    } else if let Some(max) = limit(&parameter.max_value)?.filter(|max| number.is_some_and(|number| number > *max)) {
        Err(format!("be at most {max}"))
    } else {
        Ok(())
    }
}

fn check_pattern(parameter: &Parameter, items: &[&str]) -> Result<(), String> {
    let Some(pattern) = parameter.allowed_pattern.as_ref().map(plain) else { return Ok(()) };
    let unusable = |error: &fancy_regex::Error| format!("have an AllowedPattern that can be checked here ({error})");
    let regex = pattern::compile(&pattern).map_err(|error| unusable(&error))?;
    for item in items {
        if !regex.is_match(item).map_err(|error| unusable(&error))? {
            return Err(format!("match the pattern {pattern}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parameter(shape: Value) -> Parameter {
        serde_json::from_value(shape).unwrap()
    }

    #[test]
    fn a_parameter_has_the_given_value_or_its_default() {
        let list = parameter(json!({"Type": "CommaDelimitedList", "Default": "a, b"}));
        assert_eq!(value("P", &list, None).unwrap(), json!(["a", "b"]));
        assert_eq!(value("P", &list, Some("c")).unwrap(), json!(["c"]));
        assert_eq!(value("P", &list, Some("a,,c,")).unwrap(), json!(["a", "", "c", ""]));
        assert_eq!(value("P", &list, Some("")).unwrap(), json!([""]));
        let stored_list = parameter(json!({"Type": "AWS::SSM::Parameter::Value<CommaDelimitedList>"}));
        assert_eq!(value("P", &stored_list, Some("a,b")).unwrap(), json!(["a", "b"]));
        let name = parameter(json!({"Type": "AWS::SSM::Parameter::Name", "Default": "/a"}));
        assert_eq!(value("P", &name, None).unwrap(), json!("/a"));
        assert_eq!(value("P", &parameter(json!({"Type": "Number", "Default": 5})), None).unwrap(), json!("5"));
        let stored = parameter(json!({"Type": "AWS::SSM::Parameter::Value<String>", "Default": "/a/b"}));
        assert!(matches!(value("P", &stored, None), Err(TemplateError::Stored(_))));
        assert_eq!(value("P", &stored, Some("x")).unwrap(), json!("x"));
        assert!(matches!(value("P", &parameter(json!({"Type": "String"})), None), Err(TemplateError::NoValue(_))));
    }

    #[test]
    fn values_that_violate_constraints_are_rejected() {
        for (shape, given, must) in [
            (json!({"Type": "Number"}), "x", "be a number"),
            (json!({"Type": "Number", "MaxValue": 2}), "NaN", "be a number"),
            (json!({"Type": "List<Number>"}), "1,x", "be a number"),
            (json!({"Type": "Number", "MaxValue": "many"}), "1", "have numbers as its limits"),
            (json!({"Type": "Boolean"}), "true", "have one of CloudFormation's types, not Boolean"),
            (
                json!({"Type": "CommaDelimitedList", "AllowedPattern": "a+", "ConstraintDescription": "only a"}),
                "aa,ab",
                "match the pattern a+: only a",
            ),
            (
                json!({"Type": "String", "Default": {"Ref": "A"}}),
                "a",
                "have strings as its Default and AllowedValues, not lists or functions",
            ),
            (json!({"Type": "Number", "MinValue": 2}), "1", "be at least 2"),
            (json!({"Type": "Number", "MaxValue": "2"}), "3", "be at most 2"),
            (json!({"Type": "String", "AllowedValues": ["a", 1]}), "b", "be one of a, 1"),
            (json!({"Type": "String", "MinLength": 2}), "b", "have a length of at least 2"),
            (json!({"Type": "String", "MaxLength": "1"}), "bb", "have a length of at most 1"),
        ] {
            let error = check("P", &parameter(shape), Some(given)).unwrap_err();
            assert_eq!(error.to_string(), format!("the parameter 'P' must {must}"));
        }
    }
}
