//! Parses lifecycle policies, with the same error messages as AWS. For settings that contradict each other, AWS only
//! says `failed to match exactly one schema`, so a description of the conflict is appended.

use std::{collections::BTreeSet, time::Duration};

use serde_json::{Map, Value};

use super::{LifecycleAction, LifecyclePolicy, LifecycleRule, TagSelection, Threshold};
use crate::Glob;

const DAY: Duration = Duration::from_secs(24 * 3600);
/// Minimum days before an archived image may expire. AWS bills archived images for at least this long.
const MIN_ARCHIVED_DAYS: u32 = 90;
const MAX_WILDCARDS: usize = 4;

const SELECTION_MEMBERS: [&str; 7] =
    ["tagStatus", "tagPrefixList", "tagPatternList", "storageClass", "countType", "countUnit", "countNumber"];

/// The reason why a text is not a valid lifecycle policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidLifecyclePolicy {
    #[error("the text is not valid JSON at line {line}, column {column}")]
    Json { line: usize, column: usize },
    #[error("object has missing required properties ([{}])", quoted(.0))]
    Missing(Vec<&'static str>),
    #[error("object instance has properties which are not allowed by the schema: [{}]", quoted(.0))]
    Unknown(Vec<String>),
    #[error("instance type ({found}) does not match any allowed primitive type (allowed: [\"{allowed}\"])")]
    Type { found: &'static str, allowed: &'static str },
    #[error("instance value (\"{found}\") not found in enum (possible values: [{}])", quoted(.allowed))]
    Value { found: String, allowed: &'static [&'static str] },
    #[error("numeric instance is lower than the required minimum (minimum: 1, found: {0})")]
    TooSmall(i64),
    #[error("numeric instance is greater than the required maximum (maximum: {max}, found: {found})", max = u32::MAX)]
    TooLarge { found: String },
    #[error("array is too short: must have at least 1 elements but instance has 0 elements")]
    Empty,
    #[error("array is too long: must have at most {max} elements but instance has {found} elements")]
    TooMany { max: usize, found: usize },
    #[error("instance failed to match exactly one schema (matched 0 out of 2): rule {priority}: {conflict}")]
    Conflict { priority: u32, conflict: Conflict },
}

/// A contradiction within a rule, or between a rule and an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    #[error("tagStatus 'tagged' needs either tagPrefixList or tagPatternList")]
    TagsNeeded,
    #[error("tagPrefixList and tagPatternList are for tagStatus 'tagged'")]
    TagsForbidden,
    #[error("a pattern may have at most {} wildcards", MAX_WILDCARDS)]
    Wildcards,
    #[error("a countType of time needs countUnit 'days'")]
    UnitNeeded,
    #[error("countUnit is not for imageCountMoreThan")]
    UnitForbidden,
    #[error("action 'transition' needs targetStorageClass 'archive'")]
    TargetNeeded,
    #[error("action 'expire' has no targetStorageClass")]
    TargetForbidden,
    #[error("sinceImagePulled can only be used with action 'transition'")]
    PulledExpires,
    #[error("sinceImageTransitioned is for storageClass 'archive' and action 'expire'")]
    ArchiveNeeded,
    #[error("storageClass 'archive' can only be used with sinceImageTransitioned")]
    ArchiveForbidden,
    #[error("an archived image stays for at least {} days", MIN_ARCHIVED_DAYS)]
    ArchivedTooShort,
    #[error("another rule has the same rulePriority")]
    SamePriority,
    #[error("a rule with tagStatus 'any' must have the highest rulePriority of its storage class")]
    AfterAny,
    #[error("there may be only one rule for untagged images of a storage class")]
    SecondUntagged,
    #[error("another rule is for the same tags")]
    SameTags,
}

fn quoted<T: AsRef<str>>(names: &[T]) -> String {
    let quoted: Vec<String> = names.iter().map(|name| format!("\"{}\"", name.as_ref())).collect();
    quoted.join(",")
}

impl LifecyclePolicy {
    /// Parses and validates a policy with at most `rules_max` rules.
    ///
    /// # Errors
    /// Returns the first problem found.
    pub fn parse(text: &str, rules_max: usize) -> Result<Self, InvalidLifecyclePolicy> {
        let document: Value = serde_json::from_str(text)
            .map_err(|error| InvalidLifecyclePolicy::Json { line: error.line(), column: error.column() })?;
        let rules = list(object(&document, &["rules"], &["rules"])?.get("rules"))?;
        if rules.len() > rules_max {
            return Err(InvalidLifecyclePolicy::TooMany { max: rules_max, found: rules.len() });
        }
        let mut rules = rules.iter().map(rule).collect::<Result<Vec<_>, _>>()?;
        rules.sort_by_key(|rule| rule.priority);
        check_conflicts(&rules)?;
        Ok(Self { rules })
    }
}

fn rule(value: &Value) -> Result<LifecycleRule, InvalidLifecyclePolicy> {
    let rule = object(
        value,
        &["action", "description", "rulePriority", "selection"],
        &["action", "rulePriority", "selection"],
    )?;
    rule.get("description").map(text).transpose()?;
    let priority = number(rule.get("rulePriority"))?;
    let conflict = |conflict| InvalidLifecyclePolicy::Conflict { priority, conflict };
    let selection = rule.get("selection").unwrap_or(&Value::Null);
    let selection = object(selection, &SELECTION_MEMBERS, &["countNumber", "countType", "tagStatus"])?;
    let action = action(rule.get("action").unwrap_or(&Value::Null))?.map_err(conflict)?;
    let tags = tags(selection)?.map_err(conflict)?;
    let threshold = threshold(selection, action)?.map_err(conflict)?;
    Ok(LifecycleRule { priority, tags, threshold, action })
}

fn action(value: &Value) -> Result<Result<LifecycleAction, Conflict>, InvalidLifecyclePolicy> {
    let action = object(value, &["targetStorageClass", "type"], &["type"])?;
    let kind = one_of(action.get("type"), &["expire", "transition"])?;
    let target = action.get("targetStorageClass").map(|class| one_of(Some(class), &["archive"])).transpose()?;
    Ok(match (kind, target) {
        ("expire", None) => Ok(LifecycleAction::Expire),
        ("expire", Some(_)) => Err(Conflict::TargetForbidden),
        (_, Some(_)) => Ok(LifecycleAction::Archive),
        (_, None) => Err(Conflict::TargetNeeded),
    })
}

fn tags(selection: &Map<String, Value>) -> Result<Result<TagSelection, Conflict>, InvalidLifecyclePolicy> {
    let status = one_of(selection.get("tagStatus"), &["any", "tagged", "untagged"])?;
    let texts = |name: &str| {
        let Some(value) = selection.get(name) else { return Ok(None) };
        list(Some(value))?.iter().map(|item| text(item).map(str::to_owned)).collect::<Result<Vec<_>, _>>().map(Some)
    };
    let (prefixes, patterns) = (texts("tagPrefixList")?, texts("tagPatternList")?);
    Ok(match (status, prefixes, patterns) {
        ("tagged", Some(prefixes), None) => Ok(TagSelection::Prefixes(prefixes)),
        ("tagged", None, Some(patterns)) => {
            let has_too_many_wildcards = |pattern: &String| pattern.matches('*').count() > MAX_WILDCARDS;
            if patterns.iter().any(has_too_many_wildcards) {
                Err(Conflict::Wildcards)
            } else {
                Ok(TagSelection::Patterns(patterns.into_iter().map(Glob).collect()))
            }
        }
        ("tagged", _, _) => Err(Conflict::TagsNeeded),
        ("any", None, None) => Ok(TagSelection::Any),
        (_, None, None) => Ok(TagSelection::Untagged),
        (_, _, _) => Err(Conflict::TagsForbidden),
    })
}

fn threshold(
    selection: &Map<String, Value>,
    action: LifecycleAction,
) -> Result<Result<Threshold, Conflict>, InvalidLifecyclePolicy> {
    let kinds = &["imageCountMoreThan", "sinceImagePulled", "sinceImagePushed", "sinceImageTransitioned"];
    let kind = one_of(selection.get("countType"), kinds)?;
    let unit = selection.get("countUnit").map(|unit| one_of(Some(unit), &["days"])).transpose()?;
    let class = selection.get("storageClass").map(|class| one_of(Some(class), &["archive", "standard"])).transpose()?;
    let count = number(selection.get("countNumber"))?;
    let (age, is_archive) = (DAY * count, class == Some("archive"));
    Ok(match (kind, unit) {
        ("imageCountMoreThan", Some(_)) => Err(Conflict::UnitForbidden),
        ("imageCountMoreThan", None) if !is_archive => Ok(Threshold::CountMoreThan(count)),
        (kind, None) if kind != "imageCountMoreThan" => Err(Conflict::UnitNeeded),
        ("sinceImageTransitioned", _) if !is_archive || action != LifecycleAction::Expire => {
            Err(Conflict::ArchiveNeeded)
        }
        ("sinceImageTransitioned", _) if count < MIN_ARCHIVED_DAYS => Err(Conflict::ArchivedTooShort),
        ("sinceImageTransitioned", _) => Ok(Threshold::SinceArchived(age)),
        _ if is_archive => Err(Conflict::ArchiveForbidden),
        ("sinceImagePulled", _) if action != LifecycleAction::Archive => Err(Conflict::PulledExpires),
        ("sinceImagePulled", _) => Ok(Threshold::SincePulled(age)),
        _ => Ok(Threshold::SincePushed(age)),
    })
}

/// Checks that the rules do not conflict with each other. They must be sorted by ascending priority.
fn check_conflicts(rules: &[LifecycleRule]) -> Result<(), InvalidLifecyclePolicy> {
    let mut seen = BTreeSet::new();
    let mut any_of = BTreeSet::new();
    let mut last = None;
    for rule in rules {
        let fail = |conflict| Err(InvalidLifecyclePolicy::Conflict { priority: rule.priority, conflict });
        if last.replace(rule.priority) == Some(rule.priority) {
            return fail(Conflict::SamePriority);
        }
        let class = rule.threshold.is_for_archived();
        if any_of.contains(&class) {
            return fail(Conflict::AfterAny);
        }
        let mut tags: Vec<&str> = match &rule.tags {
            TagSelection::Any => {
                any_of.insert(class);
                continue;
            }
            TagSelection::Untagged => Vec::new(),
            TagSelection::Prefixes(prefixes) => prefixes.iter().map(String::as_str).collect(),
            TagSelection::Patterns(patterns) => patterns.iter().map(|pattern| pattern.0.as_str()).collect(),
        };
        tags.sort_unstable();
        let (is_untagged, is_pattern) = (tags.is_empty(), matches!(rule.tags, TagSelection::Patterns(_)));
        if !seen.insert((class, is_pattern, tags)) {
            return fail(if is_untagged { Conflict::SecondUntagged } else { Conflict::SameTags });
        }
    }
    Ok(())
}

/// Returns `value` as an object that has all `required` members, and only `allowed` ones.
fn object<'a>(
    value: &'a Value,
    allowed: &[&str],
    required: &[&'static str],
) -> Result<&'a Map<String, Value>, InvalidLifecyclePolicy> {
    let Value::Object(members) = value else { return Err(wrong_type(value, "object")) };
    let missing: Vec<&'static str> = required.iter().copied().filter(|name| !members.contains_key(*name)).collect();
    if !missing.is_empty() {
        return Err(InvalidLifecyclePolicy::Missing(missing));
    }
    // The names come from the client, so limit their number and length in the error.
    let unknown = members.keys().filter(|name| !allowed.contains(&name.as_str()));
    let unknown: Vec<String> = unknown.take(5).map(|name| name.chars().take(40).collect()).collect();
    if unknown.is_empty() { Ok(members) } else { Err(InvalidLifecyclePolicy::Unknown(unknown)) }
}

fn list(value: Option<&Value>) -> Result<&[Value], InvalidLifecyclePolicy> {
    match value {
        Some(Value::Array(items)) if items.is_empty() => Err(InvalidLifecyclePolicy::Empty),
        Some(Value::Array(items)) => Ok(items),
        other => Err(wrong_type(other.unwrap_or(&Value::Null), "array")),
    }
}

fn text(value: &Value) -> Result<&str, InvalidLifecyclePolicy> {
    value.as_str().ok_or_else(|| wrong_type(value, "string"))
}

fn one_of<'a>(value: Option<&'a Value>, allowed: &'static [&'static str]) -> Result<&'a str, InvalidLifecyclePolicy> {
    let found = text(value.unwrap_or(&Value::Null))?;
    if allowed.contains(&found) {
        return Ok(found);
    }
    Err(InvalidLifecyclePolicy::Value { found: found.chars().take(40).collect(), allowed })
}

fn number(value: Option<&Value>) -> Result<u32, InvalidLifecyclePolicy> {
    let value = value.unwrap_or(&Value::Null);
    match value.as_i64() {
        Some(found) if found < 1 => Err(InvalidLifecyclePolicy::TooSmall(found)),
        Some(found) => u32::try_from(found).map_err(|_| InvalidLifecyclePolicy::TooLarge { found: found.to_string() }),
        None if value.is_u64() => Err(InvalidLifecyclePolicy::TooLarge { found: value.to_string() }),
        None => Err(wrong_type(value, "integer")),
    }
}

fn wrong_type(value: &Value, allowed: &'static str) -> InvalidLifecyclePolicy {
    let found = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    };
    InvalidLifecyclePolicy::Type { found, allowed }
}
