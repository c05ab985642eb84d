//! Validates a template as CloudFormation does before it creates anything. Even unused parts are checked, such as a
//! condition that no resource refers to.

use serde_json::Value;

use super::{TemplateError, evaluate::Scope, parameter, template::Rule};

/// Checks a template's parameters, conditions, rules and resource attributes such as `DependsOn`.
///
/// # Errors
/// Returns the first problem found.
pub(super) fn validate(scope: &Scope<'_>) -> Result<(), TemplateError> {
    let template = scope.template;
    for (name, declared) in &template.parameters {
        if template.resources.contains_key(name) {
            return Err(TemplateError::Invalid(format!("'{name}' is both a parameter and a resource")));
        }
        ignore_parameter_store(parameter::check(
            name,
            declared,
            scope.context.parameters.get(name).map(String::as_str),
        ))?;
    }
    for name in template.conditions.keys() {
        ignore_parameter_store(scope.is_enabled(Some(name)).map(drop))
            .map_err(|error| error.within(format!("condition '{name}'")))?;
    }
    for (name, rule) in &template.rules {
        ignore_parameter_store(check_rule(scope, rule)).map_err(|error| error.within(format!("rule '{name}'")))?;
    }
    for (name, resource) in &template.resources {
        if let Some(missing) = resource.depends_on().iter().find(|other| !template.resources.contains_key(*other)) {
            return Err(TemplateError::Invalid(format!("'{name}' depends on '{missing}', which is not a resource")));
        }
    }
    Ok(())
}

/// Ignores the error that a parameter has no value, if that value would come from AWS's parameter store. Every CDK
/// template has a validation rule that reads such a parameter, so all of them would fail otherwise.
///
/// The value is still required if a resource or an output uses it.
fn ignore_parameter_store(result: Result<(), TemplateError>) -> Result<(), TemplateError> {
    if matches!(result, Err(TemplateError::Stored(_))) { Ok(()) } else { result }
}

fn check_rule(scope: &Scope<'_>, rule: &Rule) -> Result<(), TemplateError> {
    if !scope.holds(rule.rule_condition.as_ref().unwrap_or(&Value::Bool(true)))? {
        return Ok(());
    }
    for assertion in &rule.assertions {
        if !scope.holds(&assertion.assert)? {
            let description = assertion.assert_description.as_deref().unwrap_or("the parameters do not satisfy it");
            return Err(TemplateError::Invalid(description.to_owned()));
        }
    }
    Ok(())
}
