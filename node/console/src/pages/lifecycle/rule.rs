//! One rule of a lifecycle policy: as JSON, as the fields of a form, and in words.

use flotilla_registry::lifecycle::{Conflict, InvalidLifecyclePolicy, LifecyclePolicy};
use serde_json::{Value, json};

use crate::pages::prelude::*;

const PRIORITY: &str = "rulePriority";
const DESCRIPTION: &str = "description";
const IMAGES: &str = "tagStatus";
const TAGS: &str = "tags";
const COUNT_TYPE: &str = "countType";
const COUNT: &str = "countNumber";
const ACTION: &str = "action";

const BY_COUNT: &str = "imageCountMoreThan";
const SINCE_ARCHIVED: &str = "sinceImageTransitioned";
/// The members that select tagged images. They are also choices of the form, which the style sheet knows.
const TAG_LISTS: [&str; 2] = ["tagPatternList", "tagPrefixList"];
/// The distance between suggested priorities, which leaves room for later rules.
const PRIORITY_STEP: u64 = 10;

pub(super) fn priority(rule: &Value) -> u64 {
    rule[PRIORITY].as_u64().unwrap_or_default()
}

/// Returns the rule with which the form for a new one starts. It comes last, but before a rule for all images.
pub(super) fn suggested(rules: &[Value]) -> Value {
    let last = rules.iter().map(priority).max().unwrap_or_default();
    let for_all = rules.iter().filter(|rule| rule["selection"][IMAGES] == "any").map(priority).min();
    let is_free = |candidate: &u64| rules.iter().all(|rule| priority(rule) != *candidate);
    let before = for_all.and_then(|end| (1..end).rev().find(is_free));
    json!({
        PRIORITY: before.unwrap_or(last + PRIORITY_STEP),
        "selection": {IMAGES: "untagged", COUNT_TYPE: "sinceImagePushed", "countUnit": "days", COUNT: 30},
        ACTION: {"type": "expire"},
    })
}

/// A rule as the texts of its form.
#[derive(Debug)]
struct Texts {
    priority: String,
    description: String,
    /// `any`, `untagged`, or one of [`TAG_LISTS`].
    images: String,
    tags: String,
    count_type: String,
    count: String,
    action: String,
}

impl Texts {
    fn of_rule(rule: &Value) -> Self {
        let string = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let selection = &rule["selection"];
        let list = TAG_LISTS.into_iter().find_map(|name| Some((name, selection[name].as_array()?)));
        Self {
            priority: rule[PRIORITY].to_string(),
            // A browser drops line breaks from a text field, and the form trims it.
            description: string(&rule[DESCRIPTION]).replace(char::is_control, "").trim().to_owned(),
            images: list.map_or_else(|| string(&selection[IMAGES]), |(name, _)| name.to_owned()),
            tags: list.iter().flat_map(|(_, tags)| tags.iter().map(string)).collect::<Vec<_>>().join(", "),
            count_type: string(&selection[COUNT_TYPE]),
            count: selection[COUNT].to_string(),
            action: string(&rule[ACTION]["type"]),
        }
    }

    fn of_form(form: &Form<'_>) -> Self {
        let [priority, description, images, tags, count_type, count, action] =
            [PRIORITY, DESCRIPTION, IMAGES, TAGS, COUNT_TYPE, COUNT, ACTION].map(|name| form.get(name).to_owned());
        Self { priority, description, images, tags, count_type, count, action }
    }

    /// Returns the rule, with the members of `old` that only state a default.
    fn to_rule(&self, old: &Value) -> Value {
        let number = |text: &str| text.parse::<u32>().unwrap_or_default();
        let mut selection = json!({IMAGES: self.images, COUNT_TYPE: self.count_type, COUNT: number(&self.count)});
        if TAG_LISTS.contains(&self.images.as_str()) {
            let tags = self.tags.split(|c: char| c == ',' || c.is_whitespace()).filter(|tag| !tag.is_empty());
            selection[IMAGES] = "tagged".into();
            selection[&self.images] = tags.collect();
        }
        if self.count_type != BY_COUNT {
            selection["countUnit"] = "days".into();
        }
        if self.count_type == SINCE_ARCHIVED {
            selection["storageClass"] = "archive".into();
        } else if old["selection"]["storageClass"] == "standard" {
            selection["storageClass"] = "standard".into();
        }
        let mut rule = json!({PRIORITY: number(&self.priority), "selection": selection, ACTION: {"type": self.action}});
        if self.action == "transition" {
            rule[ACTION]["targetStorageClass"] = "archive".into();
        }
        if !self.description.is_empty() || old[DESCRIPTION] == "" {
            rule[DESCRIPTION] = self.description.as_str().into();
        }
        rule
    }
}

/// Returns whether saving the untouched form would yield exactly this rule.
pub(super) fn fits_form(rule: &Value) -> bool {
    Texts::of_rule(rule).to_rule(rule) == *rule
}

pub(super) fn fields(rule: &Value) -> Vec<Field> {
    let texts = Texts::of_rule(rule);
    let images = vec![
        Choice::new("untagged", "Untagged"),
        Choice::new(TAG_LISTS[0], "Tagged, by wildcard patterns"),
        Choice::new(TAG_LISTS[1], "Tagged, by prefixes"),
        Choice::new("any", "Any"),
    ];
    let count_types = vec![
        Choice::new("sinceImagePushed", "Days since the push").help("For a cached image, its first pull counts."),
        Choice::new("sinceImagePulled", "Days since the last pull").help("Such a rule can only archive."),
        Choice::new(SINCE_ARCHIVED, "Days in the archive").help("Such a rule can only expire, after 90 days or more."),
        Choice::new(BY_COUNT, "Image count").help("The rule spares this many of the newest images."),
    ];
    let actions = vec![
        Choice::new("expire", "Expire").help("Deletes the image."),
        Choice::new("transition", "Archive").help("The image cannot be pulled until it is restored."),
    ];
    vec![
        Field::text(PRIORITY, "Rule priority")
            .value(texts.priority)
            .help("Lower numbers come first. A rule cannot act on an image whose tags an earlier rule selects."),
        Field::text(DESCRIPTION, "Description").value(texts.description),
        Field::new(IMAGES, "Images", Control::Radios(images)).value(texts.images),
        Field::text(TAGS, "Patterns or prefixes")
            .value(texts.tags)
            .help("Such as `v*` or `prod-`. If you list several, an image needs a matching tag for each of them.")
            .shown_if("if-tagged"),
        Field::new(COUNT_TYPE, "Match by", Control::Radios(count_types)).value(texts.count_type),
        Field::text(COUNT, "Number of days or images").value(texts.count),
        Field::new(ACTION, "Action", Control::Radios(actions)).value(texts.action),
    ]
}

/// Returns the rule that the form makes of `old`.
pub(super) fn submitted(form: &Form<'_>, old: &Value) -> Value {
    Texts::of_form(form).to_rule(old)
}

/// Checks the policy that results from the form, and shows a fault beside its field. Returns whether there is none.
pub(super) fn check(form: &mut Form<'_>, policy: &str) -> bool {
    let Err(invalid) = LifecyclePolicy::parse(policy, usize::MAX) else { return true };
    let not_numbers: Vec<&str> =
        [PRIORITY, COUNT].into_iter().filter(|name| !form.get(name).parse::<u32>().is_ok_and(|it| it > 0)).collect();
    for name in &not_numbers {
        form.refuse(name, &format!("This must be a whole number from 1 to {}.", number(u32::MAX.into())));
    }
    match invalid {
        _ if !not_numbers.is_empty() => {}
        InvalidLifecyclePolicy::Empty => form.refuse(TAGS, "This field is required."),
        InvalidLifecyclePolicy::Conflict { conflict, .. } => {
            let (name, message) = explain(conflict);
            form.refuse(name, &message);
        }
        other => form.refuse("", &other.to_string()),
    }
    false
}

/// Returns the field that causes a conflict, and a message in the form's words instead of the grammar's.
fn explain(conflict: Conflict) -> (&'static str, String) {
    match conflict {
        Conflict::PulledExpires => (ACTION, "A rule about the last pull can only archive".into()),
        Conflict::ArchiveNeeded => (ACTION, "A rule about the archive can only expire".into()),
        Conflict::SamePriority => (PRIORITY, "Another rule has this priority".into()),
        Conflict::AfterAny => (PRIORITY, "A rule for any image must have a higher number than the others".into()),
        Conflict::ArchivedTooShort => (COUNT, conflict.to_string()),
        Conflict::SecondUntagged => (IMAGES, conflict.to_string()),
        Conflict::Wildcards | Conflict::SameTags => (TAGS, conflict.to_string()),
        _ => ("", conflict.to_string()),
    }
}

/// Returns the cells that describe a rule: its priority, images, condition and action.
pub(super) fn cells(rule: &Value) -> [Html; 4] {
    let texts = Texts::of_rule(rule);
    let images = match texts.images.as_str() {
        "any" => text("Any"),
        "untagged" => text("Untagged"),
        list => {
            let tags = rule["selection"][list].as_array().into_iter().flatten().filter_map(Value::as_str);
            text(if list == TAG_LISTS[0] { "Tags that match" } else { "Tags that begin with" })
                + tags.map(code).reduce(|all, tag| all + text("and") + tag)
        }
    };
    let amount = rule["selection"][COUNT].as_u64().unwrap_or_default();
    let condition = match texts.count_type.as_str() {
        BY_COUNT => format!("Beyond the newest {}", count(amount, "image")),
        SINCE_ARCHIVED => format!("In the archive for {}", count(amount, "day")),
        "sinceImagePulled" => format!("Not pulled for {}", count(amount, "day")),
        _ => format!("Older than {}", count(amount, "day")),
    };
    let action = if texts.action == "expire" { badge(Tone::Bad, "Expire") } else { badge(Tone::Warning, "Archive") };
    [text(texts.priority) + detail(texts.description), images, text(condition), action]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(selection: &Value, action: &Value) -> Value {
        json!({"rulePriority": 3, "selection": selection, "action": action})
    }

    #[test]
    fn every_selection_and_action_of_the_grammar_fits_the_form() {
        let (expire, archive) =
            (json!({"type": "expire"}), json!({"type": "transition", "targetStorageClass": "archive"}));
        let mut valid = 0;
        for images in [
            json!({"tagStatus": "any"}),
            json!({"tagStatus": "untagged"}),
            json!({"tagStatus": "tagged", "tagPrefixList": ["v", "prod"]}),
            json!({"tagStatus": "tagged", "tagPatternList": ["*-rc*"]}),
        ] {
            for count_type in [BY_COUNT, SINCE_ARCHIVED, "sinceImagePushed", "sinceImagePulled"] {
                for class in [None, Some("standard"), Some("archive")] {
                    let mut selection = images.clone();
                    let given = [("countType", Some(count_type)), ("storageClass", class)];
                    let unit = ("countUnit", (count_type != BY_COUNT).then_some("days"));
                    for (name, value) in given.into_iter().chain([unit]).filter(|(_, value)| value.is_some()) {
                        selection[name] = value.into();
                    }
                    selection["countNumber"] = 90.into();
                    for rule in [rule(&selection, &expire), rule(&selection, &archive)] {
                        if LifecyclePolicy::parse(&json!({"rules": [rule]}).to_string(), 1).is_ok() {
                            assert!(fits_form(&rule), "{rule}");
                            valid += 1;
                        }
                    }
                }
            }
        }
        assert_eq!(valid, 44);
    }

    #[test]
    fn a_rule_that_the_form_would_change_does_not_fit() {
        let with = |member: &str, value: Value| {
            let mut rule = suggested(&[]);
            rule[member] = value;
            fits_form(&rule)
        };
        let tagged =
            |tag: &str| json!({"tagStatus": "tagged", "tagPrefixList": [tag], "countType": BY_COUNT, "countNumber": 1});
        assert!(with("description", "".into()) && with("description", "a b".into()) && with("selection", tagged("v")));
        assert!(!with("description", "a\nb".into()) && !with("description", "a ".into()) && !with("later", 1.into()));
        assert!(["", "a,b", "a b"].iter().all(|tag| !with("selection", tagged(tag))));
    }

    #[test]
    fn a_new_rule_is_suggested_before_a_rule_for_any_image() {
        let at = |priority: u64, images: &str| json!({"rulePriority": priority, "selection": {"tagStatus": images}});
        let lists = [vec![], vec![at(4, "tagged")], vec![at(9, "untagged"), at(10, "any")]];
        assert_eq!(lists.map(|rules| priority(&suggested(&rules))), [10, 14, 8]);
    }
}
