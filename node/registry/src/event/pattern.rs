//! EventBridge's event patterns.

mod dotted_keys;
mod wildcard;

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Map, Value};

use self::wildcard::Wildcard;

/// A parsed event pattern. An event matches if it meets every condition.
#[derive(Clone, Debug, PartialEq)]
pub struct EventPattern(Vec<Condition>);

#[derive(Clone, Debug, PartialEq)]
enum Condition {
    /// The member is an object that matches the pattern, or a list that contains one.
    Nested(String, EventPattern),
    /// The member, or one of its items, passes one of the tests.
    Values(String, Vec<Test>),
    Or(Vec<EventPattern>),
}

#[derive(Clone, Debug, PartialEq)]
enum Test {
    Equals(Value),
    Prefix(String),
    Suffix(String),
    Wildcard(Wildcard),
    Cidr(IpNet),
    /// Applies a test, whose text is in lower case, to the lower-case form of the value.
    IgnoreCase(Box<Test>),
    AnythingBut(Vec<Test>),
    /// Comparisons with numbers, which must all hold.
    Numeric(Vec<(String, f64)>),
    Exists(bool),
}

impl EventPattern {
    /// Parses a pattern.
    ///
    /// # Errors
    /// Returns the reason if the text is not a pattern, or uses an operator that is not supported.
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim_start_matches(flotilla_base::text::BYTE_ORDER_MARK);
        Self::of(&serde_json::from_str(text).map_err(|error| format!("it is not JSON: {error}"))?)
    }

    fn of(pattern: &Value) -> Result<Self, String> {
        let members = pattern.as_object().filter(|members| !members.is_empty());
        let members = members.ok_or("a pattern must be an object with at least one member")?;
        members.iter().map(|(name, value)| Condition::of(name, value)).collect::<Result<_, _>>().map(Self)
    }

    /// Returns whether the pattern has `cidr` or an escape in a wildcard. Nodes below level 15 cannot parse those, and
    /// would deliver nothing for its rule.
    pub fn has_cidr_or_escapes(&self) -> bool {
        self.0.iter().any(|condition| match condition {
            Condition::Nested(_, pattern) => pattern.has_cidr_or_escapes(),
            Condition::Values(_, tests) => tests.iter().any(Test::has_cidr_or_escapes),
            Condition::Or(patterns) => patterns.iter().any(Self::has_cidr_or_escapes),
        })
    }

    pub fn matches(&self, event: &Value) -> bool {
        self.matches_nested(&dotted_keys::nest(event))
    }

    fn matches_nested(&self, event: &Value) -> bool {
        self.0.iter().all(|condition| match condition {
            Condition::Or(patterns) => patterns.iter().any(|pattern| pattern.matches_nested(event)),
            Condition::Nested(name, pattern) => match &event[name] {
                Value::Array(items) if !items.is_empty() => items.iter().any(|item| pattern.matches_nested(item)),
                member => pattern.matches_nested(member),
            },
            Condition::Values(name, tests) => {
                let values = match event.get(name) {
                    Some(Value::Array(items)) => items.as_slice(),
                    Some(Value::Object(_)) | None => &[],
                    Some(value) => std::slice::from_ref(value),
                };
                tests.iter().any(|test| match test {
                    Test::Exists(exists) => *exists != values.is_empty(),
                    test => values.iter().any(|value| test.passes(value)),
                })
            }
        })
    }
}

impl Condition {
    fn of(name: &str, value: &Value) -> Result<Self, String> {
        // EventBridge treats `"a.b": x` like `"a": {"b": x}`.
        let mut path = name.rsplit('.');
        let last = path.next().unwrap_or_default().to_owned();
        if name.matches('.').count() > 16 {
            return Err(format!("\"{name}\" has too many dots"));
        }
        let condition = match value {
            Value::Array(items) if items.is_empty() => return Err(format!("\"{name}\" must not be an empty list")),
            Value::Array(items) if last == "$or" => {
                Self::Or(items.iter().map(EventPattern::of).collect::<Result<_, _>>()?)
            }
            Value::Array(items) => Self::Values(last, items.iter().map(Test::of).collect::<Result<_, _>>()?),
            Value::Object(_) => Self::Nested(last, EventPattern::of(value)?),
            _ => return Err(format!("\"{name}\" must be an object or a list")),
        };
        Ok(path.fold(condition, |inner, name| Self::Nested(name.to_owned(), EventPattern(vec![inner]))))
    }
}

impl Test {
    fn of(value: &Value) -> Result<Self, String> {
        match value {
            Value::Object(members) => {
                let (operator, operand) = only_member(members)?;
                Self::with_operator(operator, operand)
            }
            Value::Array(_) => Err("a list of values must not contain a list".to_owned()),
            value => Ok(Self::Equals(value.clone())),
        }
    }

    fn with_operator(operator: &str, operand: &Value) -> Result<Self, String> {
        let ignoring_case = operand["equals-ignore-case"].as_str().map(str::to_lowercase);
        let ignore_case = |test| Self::IgnoreCase(Box::new(test));
        Ok(match (operator, operand, ignoring_case) {
            ("prefix", Value::String(text), _) => Self::Prefix(text.clone()),
            ("suffix", Value::String(text), _) => Self::Suffix(text.clone()),
            ("prefix", _, Some(text)) => ignore_case(Self::Prefix(text)),
            ("suffix", _, Some(text)) => ignore_case(Self::Suffix(text)),
            ("equals-ignore-case", Value::String(text), _) => ignore_case(Self::Equals(text.to_lowercase().into())),
            ("wildcard", Value::String(text), _) => Self::Wildcard(Wildcard::parse(text)?),
            ("cidr", Value::String(text), _) => {
                let why = |_| format!("\"cidr\" needs a network such as \"10.0.0.0/24\", not {operand}");
                Self::Cidr(text.parse().map_err(why)?)
            }
            ("exists", Value::Bool(exists), _) => Self::Exists(*exists),
            ("numeric", Value::Array(items), _) if !items.is_empty() => {
                Self::Numeric(items.chunks(2).map(comparison).collect::<Result<_, _>>()?)
            }
            ("anything-but", Value::Object(members), _) => {
                let (operator, operands) = only_member(members)?;
                if !matches!(operator, "prefix" | "suffix" | "wildcard" | "equals-ignore-case") {
                    return Err(format!("\"anything-but\" cannot be combined with \"{operator}\""));
                }
                let tests = as_list(operands).iter().map(|operand| Self::with_operator(operator, operand));
                Self::AnythingBut(tests.collect::<Result<_, _>>()?)
            }
            ("anything-but", values, _) => {
                Self::AnythingBut(as_list(values).iter().map(|value| Self::Equals(value.clone())).collect())
            }
            _ => return Err(format!("the operator \"{operator}\" is not supported, or not with {operand}")),
        })
    }

    fn has_cidr_or_escapes(&self) -> bool {
        match self {
            Self::Cidr(_) => true,
            Self::Wildcard(wildcard) => wildcard.has_escapes(),
            Self::AnythingBut(tests) => tests.iter().any(Self::has_cidr_or_escapes),
            _ => false,
        }
    }

    fn passes(&self, value: &Value) -> bool {
        let text = value.as_str();
        match self {
            Self::Equals(Value::Number(number)) => number.as_f64() == value.as_f64(),
            Self::Equals(expected) => expected == value,
            Self::Prefix(prefix) => text.is_some_and(|text| text.starts_with(prefix)),
            Self::Suffix(suffix) => text.is_some_and(|text| text.ends_with(suffix)),
            Self::Wildcard(wildcard) => text.is_some_and(|text| wildcard.matches(text)),
            Self::Cidr(network) => {
                text.and_then(|text| text.parse::<IpAddr>().ok()).is_some_and(|address| network.contains(&address))
            }
            Self::IgnoreCase(test) => text.is_some_and(|text| test.passes(&text.to_lowercase().into())),
            Self::AnythingBut(tests) => !tests.iter().any(|test| test.passes(value)),
            Self::Numeric(comparisons) => value.as_f64().is_some_and(|number| {
                comparisons.iter().all(|(operator, bound)| match number.total_cmp(bound) {
                    std::cmp::Ordering::Less => operator.contains('<'),
                    std::cmp::Ordering::Equal => operator.contains('='),
                    std::cmp::Ordering::Greater => operator.contains('>'),
                })
            }),
            Self::Exists(exists) => *exists,
        }
    }
}

fn comparison(pair: &[Value]) -> Result<(String, f64), String> {
    let operator = pair[0].as_str().filter(|operator| ["<", "<=", "=", ">=", ">"].contains(operator));
    let comparison = operator.map(str::to_owned).zip(pair.get(1).and_then(Value::as_f64));
    comparison.ok_or_else(|| "\"numeric\" needs pairs of an operator, such as \">=\", and a number".to_owned())
}

fn only_member(members: &Map<String, Value>) -> Result<(&str, &Value), String> {
    let only = members.iter().next().filter(|_| members.len() == 1);
    only.map(|(name, value)| (name.as_str(), value)).ok_or_else(|| "a test must have exactly one operator".to_owned())
}

fn as_list(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn patterns_match_as_in_eventbridge() {
        let event = json!({"source": "aws.ecr", "detail": {
            "repository-name": "prod/App", "image-tags": ["v1", "latest"], "finding-severity-counts": {"CRITICAL": 2},
            "resources": [{"type": "A"}, {"type": "B"}], "reason": null,
        }});
        for (pattern, matches) in [
            (r#"{"source": ["x", "aws.ecr"]}"#, true),
            ("\u{feff}{\r\n\"source\": [\"aws.ecr\"]}\r\n", true),
            (r#"{"source": ["aws.ecr"], "detail": {"repository-name": ["prod"]}}"#, false),
            (r#"{"detail": {"image-tags": ["latest"]}}"#, true),
            (r#"{"detail.resources.type": ["B"]}"#, true),
            (r#"{"detail": {"reason": [null]}}"#, true),
            (r#"{"detail": {"absent": [null]}}"#, false),
            (r#"{"detail": {"repository-name": [{"prefix": "prod/"}]}}"#, true),
            (r#"{"detail": {"repository-name": [{"suffix": "app"}]}}"#, false),
            (r#"{"detail": {"repository-name": [{"suffix": {"equals-ignore-case": "APP"}}]}}"#, true),
            (r#"{"detail": {"repository-name": [{"equals-ignore-case": "PROD/app"}]}}"#, true),
            (r#"{"detail": {"repository-name": [{"wildcard": "*/A*"}]}}"#, true),
            (r#"{"source": [{"anything-but": ["aws.ecr", "x"]}]}"#, false),
            (r#"{"source": [{"anything-but": {"prefix": ["x", "y"]}}]}"#, true),
            (r#"{"absent": [{"anything-but": "x"}]}"#, false),
            (r#"{"detail": {"finding-severity-counts": {"CRITICAL": [{"numeric": [">", 0, "<=", 2]}]}}}"#, true),
            (r#"{"detail": {"finding-severity-counts": {"CRITICAL": [{"numeric": [">", 2]}]}}}"#, false),
            (r#"{"detail": {"finding-severity-counts": {"CRITICAL": [2.0]}}}"#, true),
            (r#"{"detail": {"finding-severity-counts": {"HIGH": [{"exists": true}]}}}"#, false),
            (r#"{"absent": {"HIGH": [{"exists": false}]}}"#, true),
            (r#"{"detail": [{"exists": true}]}"#, false),
            (r#"{"$or": [{"source": ["x"]}, {"detail": {"image-tags": ["v1"]}}]}"#, true),
            (r#"{"$or": [{"source": ["x"]}, {"source": ["y"]}]}"#, false),
        ] {
            assert_eq!(EventPattern::parse(pattern).unwrap().matches(&event), matches, "{pattern}");
        }
    }

    #[test]
    fn networks_and_escapes_match_and_are_told_from_older_operators() {
        let event = json!({"v4": "10.0.0.255", "v6": "2001:db8::1", "text": r"a*b\c"});
        for (pattern, matches, is_new) in [
            (json!({"v4": [{"cidr": "10.0.0.0/24"}]}), true, true),
            (json!({"v4": [{"cidr": "10.0.1.0/24"}]}), false, true),
            (json!({"v4": [{"cidr": "::/0"}]}), false, true),
            (json!({"$or": [{"v6": [{"cidr": "2001:DB8::/120"}]}, {"a": [1]}]}), true, true),
            (json!({"text": [{"cidr": "0.0.0.0/0"}]}), false, true),
            (json!({"text": [{"wildcard": r"a\*b\\*"}]}), true, true),
            (json!({"text": [{"wildcard": r"a\*"}]}), false, true),
            (json!({"a.b": [{"anything-but": {"wildcard": [r"\*"]}}]}), false, true),
            // EventBridge refuses two stars in a row, but stored patterns may have them.
            (json!({"text": [{"wildcard": "a**c"}]}), true, false),
        ] {
            let parsed = EventPattern::parse(&pattern.to_string()).unwrap();
            assert_eq!((parsed.matches(&event), parsed.has_cidr_or_escapes()), (matches, is_new), "{pattern}");
        }
    }

    #[test]
    fn a_dot_in_a_key_means_nesting_in_patterns_and_in_events() {
        for pattern in [r#"{"a": {"b": {"c": [1]}}}"#, r#"{"a": {"b.c": [1]}}"#, r#"{"a.b.c": [1]}"#] {
            for (event, matches) in [
                (json!({"a": {"b": {"c": 1}}}), true),
                (json!({"a": [{"b.c": 1}]}), true),
                (json!({"a.b": {"c": 1}, "a": {"d": 2}}), true),
                (json!({"a.b.c": 1, "a": {"b": {"c": 2}}}), true),
                (json!({"a.b.c": 2, "a.b": 1}), false),
                (json!({".".repeat(100_000): 1}), false),
            ] {
                assert_eq!(EventPattern::parse(pattern).unwrap().matches(&event), matches, "{pattern} {event}");
            }
        }
    }

    #[test]
    fn a_malformed_pattern_is_refused_with_its_cause() {
        for (pattern, cause) in [
            ("{", "not JSON"),
            ("{}", "at least one member"),
            (r#"{"source": "aws.ecr"}"#, "\"source\" must be an object or a list"),
            (r#"{"source": []}"#, "empty list"),
            (r#"{"ip": [{"regex": "a"}]}"#, "\"regex\" is not supported"),
            (r#"{"ip": [{"cidr": "10.0.0.1"}]}"#, "needs a network"),
            (r#"{"ip": [{"cidr": "10.0.0.0/33"}]}"#, "needs a network"),
            (r#"{"a": [{"wildcard": "a\\b"}]}"#, "backslash"),
            (r#"{"a": [{"wildcard": "a\\"}]}"#, "backslash"),
            (r#"{"n": [{"numeric": [">"]}]}"#, "pairs"),
            (r#"{"n": [{"prefix": "a", "suffix": "b"}]}"#, "exactly one operator"),
            (&format!(r#"{{"{}": [1]}}"#, ".".repeat(4000)), "too many dots"),
        ] {
            let error = EventPattern::parse(pattern).unwrap_err();
            assert!(error.contains(cause), "{pattern}: {error}");
        }
    }
}
