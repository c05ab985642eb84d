//! Formats a plan or its result as text or JSON.

use std::{collections::BTreeMap, fmt::Write};

use serde::Serialize;
use serde_json::Value;

use super::{
    execute::StackOutcome,
    plan::{Action, StackPlan, id},
    property::Difference,
    prune::OrphanAction,
};
use crate::output::{facts, plain};

#[derive(Serialize)]
pub(super) struct PlanReport {
    pub(super) stacks: Vec<StackReport>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct StackReport {
    pub(super) stack_name: String,
    /// The resources that differ from the template.
    pub(super) changes: Vec<ChangeReport>,
    /// The number of resources that already match the template.
    unchanged: usize,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    outputs: BTreeMap<String, String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ChangeReport {
    action: ChangeKind,
    logical_id: String,
    resource_type: String,
    physical_id: String,
    /// Whether the resource existed before the stack took it over. Pruning does not delete an adopted resource.
    adopted: bool,
    differences: Vec<Difference>,
    /// Whether the change was made. Absent if the plan was only shown. Also absent for a resource that has left the
    /// template but is not being deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    done: Option<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum ChangeKind {
    Create,
    Update,
    Replace,
    Delete,
    /// The resource is no longer in the template. It leaves the stack but is not deleted.
    Release,
    /// The resource is no longer in the template, and `--prune` would delete it.
    Prunable,
    /// The resource was added by hand to one of the stack's resources. Only `--drift` reports it.
    Added,
}

impl ChangeKind {
    fn sign(self) -> &'static str {
        match self {
            Self::Create => "+",
            Self::Update => "~",
            Self::Replace => "*",
            Self::Delete => "-",
            Self::Release | Self::Prunable => "?",
            Self::Added => "!",
        }
    }
}

/// Builds the report of one stack. If `done` is given, each change also says whether it was made.
pub(super) fn stack(plan: &StackPlan, done: Option<&StackOutcome>) -> StackReport {
    let steps = plan.groups.iter().flatten();
    let changes = steps.clone().filter_map(|step| {
        let action = match step.action {
            Action::Keep => return None,
            Action::Create => ChangeKind::Create,
            Action::Update => ChangeKind::Update,
            Action::Replace => ChangeKind::Replace,
        };
        Some(ChangeReport {
            action,
            logical_id: step.resource.logical_id.clone(),
            resource_type: step.resource.resource_type.clone(),
            physical_id: step.resource.physical_id.clone(),
            adopted: step.adopts,
            differences: step.differences.clone(),
            done: done.map(|done| done.changed.contains(&id(&step.resource))),
        })
    });
    let gone = plan.orphans.iter().map(|gone| ChangeReport {
        action: match gone.action {
            OrphanAction::Delete | OrphanAction::Revoke => ChangeKind::Delete,
            OrphanAction::Release => ChangeKind::Release,
            OrphanAction::AwaitPrune => ChangeKind::Prunable,
            OrphanAction::ReportAdded => ChangeKind::Added,
        },
        logical_id: gone.resource.logical_id.clone(),
        resource_type: gone.resource.resource_type.clone(),
        physical_id: gone.resource.physical_id.clone(),
        adopted: false,
        differences: Vec::new(),
        done: done.filter(|_| gone.action.deletes()).map(|done| done.is_deleted(&gone.resource)),
    });
    StackReport {
        stack_name: plan.stack.name.clone(),
        changes: changes.chain(gone).collect(),
        unchanged: steps.filter(|step| step.action == Action::Keep).count(),
        outputs: done.map(|done| done.outputs.clone()).unwrap_or_default(),
    }
}

impl PlanReport {
    /// Returns whether any resource is created, updated, replaced or deleted, or was added by hand.
    pub(super) fn has_changes(&self) -> bool {
        let changes = self.stacks.iter().flat_map(|stack| &stack.changes);
        changes.into_iter().any(|change| !matches!(change.action, ChangeKind::Release | ChangeKind::Prunable))
    }

    pub(super) fn text(&self) -> String {
        self.stacks.iter().map(StackReport::text).collect::<Vec<_>>().join("\n")
    }
}

impl StackReport {
    fn text(&self) -> String {
        let mut text = format!("stack {}\n", plain(&self.stack_name));
        for change in &self.changes {
            // Changes that were not made are omitted; the error says where execution stopped.
            if change.done != Some(false) {
                change.write(&mut text);
            }
        }
        let count = |verb: ChangeKind| {
            let is_counted = |change: &&ChangeReport| change.action == verb && change.done != Some(false);
            self.changes.iter().filter(is_counted).count()
        };
        let is_done = self.changes.iter().any(|change| change.done.is_some());
        let word = |done: &'static str, to_do: &'static str| if is_done { done } else { to_do };
        let counts = [
            (count(ChangeKind::Create), word("created", "to create")),
            (count(ChangeKind::Update), word("changed", "to change")),
            (count(ChangeKind::Replace), word("replaced", "to replace")),
            (count(ChangeKind::Delete), word("deleted", "to delete")),
            (count(ChangeKind::Release), word("released", "to release")),
            (count(ChangeKind::Prunable), "no longer in the template (--prune deletes what the stack created)"),
            (count(ChangeKind::Added), "added by hand (apply leaves them)"),
            (self.unchanged, "unchanged"),
        ];
        let counts = counts.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}"));
        let counts: Vec<String> = counts.collect();
        let _ = writeln!(text, "{}", if counts.is_empty() { "no resources".to_owned() } else { counts.join(", ") });
        if !self.outputs.is_empty() {
            let outputs = self.outputs.iter().map(|(name, value)| (name.as_str(), Some(value.clone())));
            let _ = write!(text, "outputs:\n{}", indented(&facts(outputs)));
        }
        text
    }
}

impl ChangeReport {
    fn write(&self, text: &mut String) {
        let Self { action, logical_id, resource_type, physical_id, .. } = self;
        let adopted = if self.adopted { "  (already existed; --prune will not delete it)" } else { "" };
        let sign = action.sign();
        let _ = writeln!(text, "{sign} {} {resource_type} {}{adopted}", plain(logical_id), plain(physical_id));
        if self.done.is_some() {
            return;
        }
        let value = |value: &Value| match value {
            Value::Null => "(nothing)".to_owned(),
            Value::String(text) => text.clone(),
            value => value.to_string(),
        };
        let rows = self.differences.iter().map(|one| {
            let to = value(&one.to);
            let change = if *action == ChangeKind::Create { to } else { format!("{} -> {to}", value(&one.from)) };
            (one.property, Some(change))
        });
        text.push_str(&indented(&facts(rows)));
    }
}

fn indented(text: &str) -> String {
    text.lines().map(|line| format!("    {line}\n")).collect()
}
