//! One entry of a `Condition` block: an operator, a key, and the values to compare with.

use std::net::IpAddr;

use flotilla_base::Timestamp;
use ipnet::IpNet;

use super::{
    Truth, instant,
    keys::{Key, Lookup, Value},
    pattern::{Pattern, PatternSyntax, matches, matches_arn},
    request::Request,
};

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Condition {
    key: Key,
    test: Test,
    /// The operator's `ForAnyValue:` or `ForAllValues:` prefix, if any.
    quantifier: Quantifier,
    if_exists: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Quantifier {
    One,
    Any,
    All,
}

#[derive(Clone, Debug, PartialEq)]
enum Test {
    /// An unsupported operator.
    Unknown,
    /// Tests whether the key is absent.
    Null(Vec<bool>),
    Text {
        patterns: Vec<Pattern>,
        ignore_case: bool,
        negated: bool,
    },
    Arn {
        patterns: Vec<Pattern>,
        negated: bool,
    },
    Number(Relation, Vec<f64>),
    Date(Relation, Vec<Timestamp>),
    Flag(Vec<bool>),
    Address {
        networks: Vec<IpNet>,
        negated: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relation {
    Equals,
    NotEquals,
    LessThan,
    LessThanEquals,
    GreaterThan,
    GreaterThanEquals,
}

impl Condition {
    /// Parses a condition. An unknown operator is accepted. Returns `None` if a value has the wrong type for its
    /// operator.
    pub(super) fn parse(operator: &str, key: &str, values: &[String], variables: bool) -> Option<Self> {
        let (quantifier, rest) = match operator.split_once(':') {
            Some(("ForAnyValue", rest)) => (Quantifier::Any, rest),
            Some(("ForAllValues", rest)) => (Quantifier::All, rest),
            _ => (Quantifier::One, operator),
        };
        let (rest, if_exists) = rest.strip_suffix("IfExists").map_or((rest, false), |rest| (rest, true));
        Some(Self { key: Key::parse(key), test: Test::parse(rest, values, variables)?, quantifier, if_exists })
    }

    pub(super) fn is_unknown(&self) -> bool {
        matches!(self.key, Key::Other(_)) || self.test == Test::Unknown
    }

    pub(super) fn is_cacheable(&self) -> bool {
        let patterns = match &self.test {
            Test::Text { patterns, .. } | Test::Arn { patterns, .. } => patterns.as_slice(),
            _ => &[],
        };
        self.key.is_cacheable() && patterns.iter().all(Pattern::is_cacheable)
    }

    pub(super) fn holds(&self, request: &Request<'_>) -> Truth {
        let test = |value| self.test.holds(value, request);
        match (self.key.find(request), &self.test) {
            (Lookup::Unknown, _) | (_, Test::Unknown) => Truth::Unknown,
            (found, Test::Null(wanted)) => wanted.contains(&matches!(found, Lookup::Absent)).into(),
            (Lookup::Absent, _) => match self.quantifier {
                _ if self.if_exists => Truth::Yes,
                Quantifier::All => Truth::Yes,
                Quantifier::Any => Truth::No,
                // The request lacks the key, so no value can match. Only negated operators such as `StringNotEquals`
                // are true.
                Quantifier::One => self.test.is_negated().into(),
            },
            (Lookup::One(value), _) => test(value),
            (Lookup::Names(tags), _) => {
                let each = tags.keys().map(|name| test(Value::Text(name)));
                let all = self.quantifier == Quantifier::All;
                if all { each.min().unwrap_or(Truth::Yes) } else { each.max().unwrap_or(Truth::No) }
            }
            (Lookup::List(values), _) => {
                let each = values.iter().map(|value| test(Value::Text(value)));
                // A plain `StringNotEquals` must exclude the members of a group, even if they are in other groups too.
                let all = self.quantifier == Quantifier::All
                    || (self.quantifier == Quantifier::One && self.test.is_negated());
                if all { each.min().unwrap_or(Truth::Yes) } else { each.max().unwrap_or(Truth::No) }
            }
        }
    }
}

impl Test {
    fn parse(operator: &str, values: &[String], variables: bool) -> Option<Self> {
        let text = |wildcards, ignore_case, negated| {
            let reading = PatternSyntax { wildcards, variables };
            let patterns = values.iter().map(|value| Pattern::parse(value, reading)).collect::<Option<_>>()?;
            Some(Self::Text { patterns, ignore_case, negated })
        };
        let arn = |negated| {
            let reading = PatternSyntax { wildcards: true, variables };
            let patterns = values.iter().map(|value| Pattern::parse(value, reading)).collect::<Option<_>>()?;
            Some(Self::Arn { patterns, negated })
        };
        let address = |negated| {
            let networks = values.iter().map(|value| network(value)).collect::<Option<_>>()?;
            Some(Self::Address { networks, negated })
        };
        let flags = || values.iter().map(|value| Value::Text(value).flag()).collect::<Option<Vec<_>>>();
        match operator {
            "StringEquals" => text(false, false, false),
            "StringNotEquals" => text(false, false, true),
            "StringEqualsIgnoreCase" => text(false, true, false),
            "StringNotEqualsIgnoreCase" => text(false, true, true),
            "StringLike" => text(true, false, false),
            "StringNotLike" => text(true, false, true),
            "ArnEquals" | "ArnLike" => arn(false),
            "ArnNotEquals" | "ArnNotLike" => arn(true),
            "IpAddress" => address(false),
            "NotIpAddress" => address(true),
            "Bool" => flags().map(Self::Flag),
            "Null" => flags().map(Self::Null),
            _ => {
                let number = operator.strip_prefix("Numeric").and_then(Relation::parse);
                let date = operator.strip_prefix("Date").and_then(Relation::parse);
                match (number, date) {
                    (Some(relation), _) => {
                        let finite = |value: &String| value.parse().ok().filter(|number: &f64| number.is_finite());
                        Some(Self::Number(relation, values.iter().map(finite).collect::<Option<_>>()?))
                    }
                    (None, Some(relation)) => {
                        let dates = values.iter().map(|value| instant::parse(value)).collect::<Option<_>>()?;
                        Some(Self::Date(relation, dates))
                    }
                    (None, None) => Some(Self::Unknown),
                }
            }
        }
    }

    /// Returns whether the operator is a negation, such as `StringNotEquals`.
    fn is_negated(&self) -> bool {
        match self {
            Self::Text { negated, .. } | Self::Arn { negated, .. } | Self::Address { negated, .. } => *negated,
            Self::Number(relation, _) | Self::Date(relation, _) => *relation == Relation::NotEquals,
            Self::Unknown | Self::Null(_) | Self::Flag(_) => false,
        }
    }

    /// Compares `value` with the condition's values. One match is enough; a negated operator requires that none match.
    fn holds(&self, value: Value<'_>, request: &Request<'_>) -> Truth {
        // If the value has the wrong type for the operator, the result is unknown instead of true or false.
        let read = |holds: Option<bool>| holds.map_or(Truth::Unknown, Truth::from);
        match self {
            Self::Text { patterns, ignore_case, negated } => {
                let text = value.text();
                any(patterns, *negated, request, |bytes| matches(bytes, text.as_bytes(), *ignore_case))
            }
            Self::Arn { patterns, negated } => {
                let text = value.text();
                any(patterns, *negated, request, |bytes| matches_arn(bytes, text.as_bytes()))
            }
            Self::Number(relation, numbers) => read(value.number().map(|value| relation.holds(value, numbers))),
            Self::Date(relation, dates) => read(value.instant().map(|value| relation.holds(value, dates))),
            Self::Flag(flags) => read(value.flag().map(|value| flags.contains(&value))),
            Self::Address { networks, negated } => {
                let within = |address: IpAddr| networks.iter().any(|network| network.contains(&address));
                read(value.address().map(|address| within(address) != *negated))
            }
            Self::Unknown | Self::Null(_) => Truth::Unknown,
        }
    }
}

fn any(patterns: &[Pattern], negated: bool, request: &Request<'_>, test: impl Fn(&[u8]) -> bool) -> Truth {
    let one = patterns.iter().map(|pattern| pattern.test(request, negated, &test)).max().unwrap_or(Truth::No);
    if negated { one.not() } else { one }
}

/// Parses a network in CIDR form, or a single address.
fn network(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse().ok().map(|address: IpAddr| IpNet::from(address.to_canonical())))
}

impl Relation {
    fn parse(text: &str) -> Option<Self> {
        Some(match text {
            "Equals" => Self::Equals,
            "NotEquals" => Self::NotEquals,
            "LessThan" => Self::LessThan,
            "LessThanEquals" => Self::LessThanEquals,
            "GreaterThan" => Self::GreaterThan,
            "GreaterThanEquals" => Self::GreaterThanEquals,
            _ => return None,
        })
    }

    fn holds<T: PartialOrd + Copy>(self, value: T, others: &[T]) -> bool {
        let mut others = others.iter().copied();
        match self {
            Self::Equals => others.any(|other| value == other),
            Self::NotEquals => others.all(|other| value != other),
            Self::LessThan => others.any(|other| value < other),
            Self::LessThanEquals => others.any(|other| value <= other),
            Self::GreaterThan => others.any(|other| value > other),
            Self::GreaterThanEquals => others.any(|other| value >= other),
        }
    }
}
