//! ECR lifecycle policies: parsing their text (`grammar`), and evaluating them on the images of a repository
//! (`evaluate`).

mod evaluate;
mod grammar;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use evaluate::{LifecycleDecision, LifecycleImage};
pub use grammar::{Conflict, InvalidLifecyclePolicy};

use crate::Glob;

/// A parsed lifecycle policy. Its rules are sorted by priority, and no two have the same one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LifecyclePolicy {
    rules: Vec<LifecycleRule>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct LifecycleRule {
    priority: u32,
    tags: TagSelection,
    threshold: Threshold,
    action: LifecycleAction,
}

/// The images that a rule selects, by their tags.
#[derive(Clone, Debug, PartialEq, Eq)]
enum TagSelection {
    Any,
    Untagged,
    /// Every prefix must match one of the image's tags.
    Prefixes(Vec<String>),
    /// Every pattern must match one of the image's tags.
    Patterns(Vec<Glob>),
}

/// The age or count beyond which a rule acts on the images that it selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Threshold {
    /// All images except this many of the newest.
    CountMoreThan(u32),
    SincePushed(Duration),
    SincePulled(Duration),
    /// Images that have been in the archive for longer than this. No other threshold applies to archived images.
    SinceArchived(Duration),
}

/// The action of a rule. Later variants are stronger: expiring goes further than archiving.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LifecycleAction {
    Archive,
    Expire,
}

impl LifecyclePolicy {
    pub fn rule_count(&self) -> usize {
        self.rules.len()
    }

    /// Returns whether a newer image can make an older one go.
    pub fn counts_images(&self) -> bool {
        self.rules.iter().any(|rule| matches!(rule.threshold, Threshold::CountMoreThan(_)))
    }
}
