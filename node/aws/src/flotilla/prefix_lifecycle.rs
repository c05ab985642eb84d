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
        check(&input.prefix, input.lifecycle_policy_text.as_deref())
    }
);
operation!(
    /// Takes a prefix's lifecycle policy from its template, and from the repositories that have the same one.
    Flotilla::DeletePrefixLifecyclePolicy(DeletePrefixLifecycleInput) -> PrefixLifecycleOutput,
    check = |input| validate::template_prefix("prefix", &input.prefix)
);
operation!(
    /// Says what `PutPrefixLifecyclePolicy` would lead to. Without a policy, it evaluates the present ones.
    Flotilla::PreviewPrefixLifecyclePolicy(PreviewPrefixLifecycleInput) -> PrefixLifecyclePreview, check = |input| {
        input.preview_id.as_deref().map_or(Ok(()), |id| validate::length("previewId", id, 1, 64))?;
        check(&input.prefix, input.lifecycle_policy_text.as_deref())
    }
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
        /// A prefix such as `team/`, or `ROOT` for all repositories.
        prefix: String,
        + /// The policy. It is required.
        lifecycle_policy_text: String,
        + /// Without it, the change is refused if there is an own policy.
        own_policies: OwnPolicies,
    }

    PreviewPrefixLifecycleInput {
        /// A prefix such as `team/`, or `ROOT` for all repositories.
        prefix: String,
        + /// The policy. Without it, the present policies are evaluated.
        lifecycle_policy_text: String,
        + /// The default is to keep them.
        own_policies: OwnPolicies,
        + /// The running preview to follow. It stops two minutes after the last call.
        preview_id: String,
        + /// How long the call waits for the preview's end. The default and the maximum are 45 seconds.
        max_wait_millis: u64,
    }

    DeletePrefixLifecycleInput {
        /// A prefix such as `team/`, or `ROOT` for all repositories.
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
        /// Human-readable hints.
        notes: Vec<String>,
        /// The cases in which a later repository does not get the policy.
        warnings: Vec<String>,
    }

    PrefixLifecyclePreview {
        change: PrefixLifecycleOutput,
        /// The number of images that would be deleted.
        expired: u64,
        /// The number of images that would be archived.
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
        /// The number of repositories that the figures cover.
        examined_repositories: u64,
        /// Whether `freedBytes` is only a minimum, because over two million blobs were shared.
        may_free_more: bool,
        + /// Present while the figures are partial. Repeat the call with it until it is absent.
        preview_id: String,
    }

    AffectedRepository {
        repository_name: String,
        /// The number of images that would be deleted.
        expired: u64,
        /// The number of images that would be archived.
        archived: u64,
    }
}

impl From<PrefixLifecycleInput> for PreviewPrefixLifecycleInput {
    fn from(PrefixLifecycleInput { prefix, lifecycle_policy_text, own_policies }: PrefixLifecycleInput) -> Self {
        Self { prefix, lifecycle_policy_text, own_policies, preview_id: None, max_wait_millis: None }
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

fn check(prefix: &str, text: Option<&str>) -> Checked {
    validate::template_prefix("prefix", prefix)?;
    text.map_or(Ok(()), |text| validate::length("lifecyclePolicyText", text, 1, 30_720))
}
