//! Compares what a user saw when opening a form with what is stored when they save it.
//!
//! A save is stale if it would replace or delete something that has changed in between: a field that both the user and
//! somebody else changed, or a [`Subject`]. A field that only somebody else changed takes their value.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{
    Admission, Field, Step,
    field::has_private_key,
    subject::{self, Subject},
};
use crate::{
    ApiError,
    context::Context,
    html::Html,
    widgets::{card, command, paragraph},
};

/// The changes that others have made since a form was opened.
#[derive(Default)]
pub(super) struct Changes {
    /// The labels and stored values of the fields that the user left alone.
    adopted: Vec<(String, String)>,
    /// The labels and stored values of the fields that the user changed in another way.
    conflicts: Vec<(String, String)>,
    /// The stored values of the changed subjects.
    subjects: Vec<Value>,
}

impl Changes {
    /// Merges the `stored` value into a submitted field, whose `initial` is the value that the user saw.
    pub(super) fn merge(&mut self, field: &mut Field, stored: String) {
        if is_same(&field.initial, &stored) {
            return;
        }
        if is_same(&field.value, &field.initial) {
            self.adopted.push((field.label.to_string(), stored.clone()));
            field.value.clone_from(&stored);
        } else if !is_same(&field.value, &stored) {
            self.conflicts.push((field.label.to_string(), stored.clone()));
        }
        field.initial = stored;
    }

    /// Reads the subjects of `steps`, and notes those of needed steps that differ from `seen`.
    /// Returns the next form's `seen`.
    pub(super) async fn compare(&mut self, cx: &Context<'_>, steps: &[Step], seen: &str) -> Result<String, ApiError> {
        let seen: BTreeMap<&str, &str> = seen.split(',').filter_map(|entry| entry.split_once(':')).collect();
        let mut subjects = BTreeMap::<String, (Subject, bool)>::new();
        for step in steps {
            for subject in step.subjects() {
                subjects.entry(subject.key()).or_insert((subject, false)).1 |= step.is_needed;
            }
        }
        let mut current = Vec::new();
        for (key, (subject, is_needed)) in subjects {
            let Some(value) = subject.read(cx).await? else { continue };
            let fingerprint = subject::fingerprint(&value);
            if is_needed && seen.get(key.as_str()).is_some_and(|seen| *seen != fingerprint) {
                self.subjects.push(value);
            }
            current.push(format!("{key}:{fingerprint}"));
        }
        Ok(current.join(","))
    }

    pub(super) fn is_stale(&self) -> bool {
        !self.conflicts.is_empty() || !self.subjects.is_empty()
    }

    /// Shows what is stored now, so that the user can decide whether to replace it.
    pub(super) fn describe(&self) -> Html {
        let adopted = self.adopted.iter().map(|(label, _)| label.as_str()).collect::<Vec<_>>().join(", ");
        let adopted =
            (!adopted.is_empty()).then(|| paragraph(format!("The form now has the stored value of: {adopted}.")));
        let stored = |label: &str, value: &str| match value {
            "" => paragraph(format!("{label} is now empty or off.")),
            _ => paragraph(format!("{label} is now stored as:")) + command(value),
        };
        // A policy is a subject, and often also the value of a field.
        let parse = |text: &str| serde_json::from_str::<Value>(text).ok();
        let is_new = |value: &&Value| {
            let Some(policy) = value.as_str().and_then(parse) else { return true };
            self.conflicts.iter().chain(&self.adopted).all(|(_, shown)| parse(shown).as_ref() != Some(&policy))
        };
        let describe = |value: &Value| match value {
            Value::Null => paragraph("It no longer exists."),
            // The only number among the subjects is a creation time.
            Value::Number(_) => paragraph("It was deleted, and then created again under the same name."),
            Value::String(text) => stored("It", &parse(text).map_or_else(|| text.clone(), |it| format!("{it:#}"))),
            other => stored("It", &format!("{other:#}")),
        };
        let conflicts: Html = self.conflicts.iter().map(|(label, value)| stored(label, value)).collect();
        conflicts + adopted + self.subjects.iter().filter(is_new).map(describe).collect::<Html>()
    }
}

/// Shows what the user typed into a form that cannot be shown again, for example because its subject was deleted.
pub(crate) fn unsaved(cx: &Context<'_>) -> Option<Html> {
    let submission = cx.submission.as_ref().filter(|it| it.optional("formToken").is_some())?;
    if matches!(cx.admission, Admission::Repeated) {
        return Some(paragraph("This form was already submitted, so nothing was changed this time."));
    }
    // A password has no such pair.
    let seen = submission.pairs().filter_map(|(name, seen)| Some((name.strip_prefix("was.")?, seen)));
    let typed = seen.filter(|(name, seen)| !submission.get(name).is_empty() && !is_same(submission.get(name), seen));
    let typed = typed.filter(|(name, _)| !has_private_key(submission.get(name)));
    let typed: Html = typed.map(|(name, _)| paragraph(format!("`{name}`")) + command(submission.get(name))).collect();
    (!typed.is_empty()).then(|| card("Your input, which was not saved", None, typed))
}

/// Compares two values without their control characters, which do not survive the way through a browser.
fn is_same(a: &str, b: &str) -> bool {
    let survives = |c: &char| !c.is_control() && *c != char::REPLACEMENT_CHARACTER;
    a.chars().filter(survives).eq(b.chars().filter(survives))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_different_changes_of_one_field_conflict() {
        for (seen, typed, stored, merged, is_stale) in [
            ("a", "mine", "a", "mine", false),
            ("a", "a", "theirs", "theirs", false),
            ("a", "both", "both", "both", false),
            ("a", "mine", "theirs", "mine", true),
            ("a\u{fffd}\nb", "mine", "a\0\rb", "mine", false),
        ] {
            let (mut changes, mut field) = (Changes::default(), Field::text("name", "Name").value(seen));
            field.value = typed.to_owned();
            changes.merge(&mut field, stored.to_owned());
            assert_eq!((field.value.as_str(), changes.is_stale()), (merged, is_stale), "{seen} {typed} {stored}");
        }
    }
}
