//! Operations on the lifecycle policy of a whole prefix.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked},
};

operation!(
    /// Gives a lifecycle policy to the repositories below a prefix, and through its template to later ones.
    Flotilla::PutPrefixLifecyclePolicy(PrefixLifecycleInput) -> PrefixLifecycleOutput, check = |input| {
        validate::required("lifecyclePolicyText", input.lifecycle_policy_text.as_deref().unwrap_or_default())?;
        check(input)
    }
);
operation!(
    /// Takes a prefix's lifecycle policy from its template, and from the repositories that have the same one.
    Flotilla::DeletePrefixLifecyclePolicy(DeletePrefixLifecycleInput) -> PrefixLifecycleOutput,
    check = |input| validate::template_prefix("prefix", &input.prefix)
);
operation!(
    /// Says what `PutPrefixLifecyclePolicy` would lead to. Without a policy, it evaluates the present ones.
    Flotilla::PreviewPrefixLifecyclePolicy(PrefixLifecycleInput) -> PrefixLifecyclePreview, check = check
);

/// The choice between keeping and replacing the own policies of repositories and longer prefixes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum OwnPolicies {
    #[default]
    Keep,
    Replace,
}

crate::shape::leaves!(OwnPolicies);

/// The code of the error that asks for a choice of [`OwnPolicies`].
pub const OWN_POLICIES_EXIST: &str = "OwnLifecyclePolicyExistsException";

shapes! {
    PrefixLifecycleInput {
        prefix: String,
        + /// The policy. It is required, except in a preview.
        lifecycle_policy_text: String,
        + /// Without it, a change is refused if there is an own policy, and a preview keeps them.
        own_policies: OwnPolicies,
        + /// Makes a preview begin after this repository. A change ignores it.
        preview_after: String,
    }

    DeletePrefixLifecycleInput {
        prefix: String,
    }

    PrefixLifecycleOutput {
        /// The number of repositories below the prefix.
        repositories: u64,
        /// The number of those whose policy changes.
        changed_repositories: u64,
        /// The number of repositories and longer prefixes that have their own policy.
        own_policy_count: u64,
        /// The first 100 of them. A prefix ends with a slash.
        own_policy_names: Vec<String>,
        notes: Vec<String>,
        /// The cases in which a later repository does not get the policy.
        warnings: Vec<String>,
    }

    PrefixLifecyclePreview {
        change: PrefixLifecycleOutput,
        expired: u64,
        archived: u64,
        /// The size of the blobs that only expiring images name. Each blob counts once, whatever its number of copies.
        freed_bytes: u64,
        /// The part of `freedBytes` that is only cached, and may have been evicted already.
        cached_bytes: u64,
        /// The size of the expiring images' other blobs, which stay for other images.
        shared_bytes: u64,
        /// The number of repositories in which an image expires or is archived.
        affected_count: u64,
        /// The 100 of them with the most such images.
        affected: Vec<AffectedRepository>,
        /// The number of repositories that the figures leave out, because the preview has reached a limit.
        unexamined_repositories: u64,
        + /// The `previewAfter` for those repositories. A blob that several parts release is shared in each of them.
        continue_after: String,
    }

    AffectedRepository {
        repository_name: String,
        expired: u64,
        archived: u64,
    }
}

impl PrefixLifecyclePreview {
    /// Adds the part that continues this one.
    pub fn append(&mut self, part: Self) {
        self.expired += part.expired;
        self.archived += part.archived;
        self.freed_bytes += part.freed_bytes;
        self.cached_bytes += part.cached_bytes;
        self.shared_bytes += part.shared_bytes;
        self.affected_count += part.affected_count;
        self.affected.extend(part.affected);
        self.affected.sort_by_key(|it| std::cmp::Reverse(it.expired + it.archived));
        self.affected.truncate(100);
        (self.unexamined_repositories, self.continue_after) = (part.unexamined_repositories, part.continue_after);
    }
}

impl PrefixLifecycleOutput {
    /// Lists the holders of an own policy for a sentence.
    pub fn own_policy_list(&self) -> String {
        let names = self.own_policy_names.join(", ");
        match self.own_policy_count.saturating_sub(self.own_policy_names.len() as u64) {
            0 => names,
            more => format!("{names} and {more} more"),
        }
    }
}

/// Returns the policy that expires untagged images after some days, and all but the newest images. It is `None` if it
/// would have no rule.
pub fn simple_lifecycle_policy(untagged_days: Option<u32>, kept_images: Option<u32>) -> Option<Value> {
    let untagged = untagged_days.map(|days| {
        json!({"tagStatus": "untagged", "countType": "sinceImagePushed", "countUnit": "days", "countNumber": days})
    });
    let surplus =
        kept_images.map(|count| json!({"tagStatus": "any", "countType": "imageCountMoreThan", "countNumber": count}));
    // The gaps between the priorities leave room for later rules.
    let rules = [(10, untagged), (20, surplus)].into_iter().filter_map(|(priority, selection)| {
        Some(json!({"rulePriority": priority, "selection": selection?, "action": {"type": "expire"}}))
    });
    let rules: Vec<Value> = rules.collect();
    (!rules.is_empty()).then(|| json!({"rules": rules}))
}

fn check(input: &PrefixLifecycleInput) -> Checked {
    validate::template_prefix("prefix", &input.prefix)?;
    let text = input.lifecycle_policy_text.as_deref();
    text.map_or(Ok(()), |text| validate::length("lifecyclePolicyText", text, 1, 30_720))
}
