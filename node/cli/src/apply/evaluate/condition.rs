//! The condition functions, which the `Conditions` and `Rules` of a template use.

use flotilla_base::count;
use serde_json::Value;

use super::{Scope, TemplateError};

impl Scope<'_> {
    /// Returns whether a resource or an output with this condition is created.
    pub(in crate::apply) fn is_enabled(&self, condition: Option<&str>) -> Result<bool, TemplateError> {
        condition.map_or(Ok(true), |name| self.condition(name))
    }

    /// Evaluates a named condition and caches the result. Without the cache, a chain in which each condition refers to
    /// the next one twice would take exponential time.
    pub(super) fn condition(&self, name: &str) -> Result<bool, TemplateError> {
        if let Some(holds) = self.state.conditions.borrow().get(name) {
            return Ok(*holds);
        }
        let condition = self.template.conditions.get(name).ok_or_else(|| TemplateError::Condition(name.to_owned()))?;
        if !self.state.open_conditions.borrow_mut().insert(name.to_owned()) {
            return Err(TemplateError::ConditionCycle(name.to_owned()));
        }
        let holds = self.holds(condition);
        self.state.open_conditions.borrow_mut().remove(name);
        let holds = holds?;
        self.state.conditions.borrow_mut().insert(name.to_owned(), holds);
        Ok(holds)
    }

    /// Fails if called during the evaluation of a condition. Conditions decide which resources exist, so they must not
    /// refer to resources. `what` names the reference in the error message.
    pub(super) fn refuse_in_condition(&self, what: &str) -> Result<(), TemplateError> {
        match self.state.open_conditions.borrow().is_empty() {
            true => Ok(()),
            false => Err(TemplateError::Function(format!("{what} in a condition"))),
        }
    }

    pub(in crate::apply) fn holds(&self, condition: &Value) -> Result<bool, TemplateError> {
        match (condition, condition.as_object().filter(|members| members.len() == 1).and_then(|one| one.iter().next()))
        {
            (Value::Bool(holds), _) => Ok(*holds),
            (_, Some((function, argument))) => self.nested(|| self.condition_function(function, argument)),
            _ => Err(TemplateError::Arguments { function: "a condition", takes: "one function, such as Fn::Equals" }),
        }
    }

    fn condition_function(&self, function: &str, argument: &Value) -> Result<bool, TemplateError> {
        let list = argument.as_array().map(Vec::as_slice).unwrap_or_default();
        match (function, list) {
            ("Condition", _) => match argument.as_str() {
                Some(name) => self.condition(name),
                None => Err(TemplateError::Arguments { function: "Condition", takes: "a name" }),
            },
            ("Fn::Not", [one]) => self.holds(one).map(|holds| !holds),
            // Do not short-circuit, so that a mistake in any operand is reported regardless of the parameter values.
            ("Fn::And" | "Fn::Or", _) if (2..=10).contains(&list.len()) => {
                let operands = list.iter().map(|one| self.holds(one)).collect::<Result<Vec<_>, _>>()?;
                Ok(if function == "Fn::And" { !operands.contains(&false) } else { operands.contains(&true) })
            }
            ("Fn::Equals", [a, b]) => Ok(self.value(a)?.map(as_strings) == self.value(b)?.map(as_strings)),
            ("Fn::Contains", [list, item]) => {
                Ok(self.texts(list, "Fn::Contains")?.contains(&self.text(item, "Fn::Contains")?))
            }
            ("Fn::EachMemberEquals", [list, item]) => {
                let item = self.text(item, "Fn::EachMemberEquals")?;
                Ok(self.texts(list, "Fn::EachMemberEquals")?.iter().all(|member| *member == item))
            }
            ("Fn::EachMemberIn", [list, allowed]) => {
                let mut allowed = self.texts(allowed, "Fn::EachMemberIn")?;
                allowed.sort();
                Ok(self.texts(list, "Fn::EachMemberIn")?.iter().all(|member| allowed.binary_search(member).is_ok()))
            }
            ("Fn::Not" | "Fn::And" | "Fn::Or" | "Fn::Equals" | "Fn::Contains", _) => {
                Err(TemplateError::Function(format!("{function} with {}", count(list.len() as u64, "argument"))))
            }
            _ => Err(TemplateError::Function(format!("{function} in a condition"))),
        }
    }
}

/// Converts numbers and booleans to strings, so that `1` equals `'1'`. Parameter values are always strings.
fn as_strings(value: Value) -> Value {
    match value {
        Value::Bool(_) | Value::Number(_) => value.to_string().into(),
        Value::Array(items) => items.into_iter().map(as_strings).collect(),
        value => value,
    }
}
