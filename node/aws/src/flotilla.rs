//! The cluster's own operations, in the protocol of the others.

mod audit;
mod backup;
mod blocks;
mod cache;
mod completeness;
mod deleted;
mod events;
mod explain;
mod join_token;
mod joining;
mod keys;
mod layers;
mod lifecycle;
mod nodes;
mod recovery;
mod replication;
mod repositories;
mod rotation;
mod rules;
mod scrub;
mod simulate;
mod stacks;
mod status;
mod upgrade;
mod warming;

pub use audit::*;
pub use backup::*;
pub use blocks::*;
pub use cache::*;
pub use completeness::*;
pub use deleted::*;
pub use events::*;
pub use explain::*;
pub use join_token::*;
pub use joining::*;
pub use keys::*;
pub use layers::*;
pub use lifecycle::*;
pub use nodes::*;
pub use recovery::*;
pub use replication::*;
pub use repositories::*;
pub use rotation::*;
pub use rules::*;
pub use scrub::*;
use serde::{Deserialize, Serialize};
pub use simulate::*;
pub use stacks::*;
pub use status::*;
pub use upgrade::*;
pub use warming::*;

use crate::{
    operation::operation,
    validate::{self, Checked},
};

operation!(
    /// Asks the upstream now, whatever the age of what is held.
    Flotilla::RefreshImage(RefreshImageInput) -> RefreshImageOutput, check = check_refresh
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RefreshImageInput {
    pub repository_name: String,
    /// All held tags when absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_tag: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RefreshImageOutput {
    pub refreshed: Vec<RefreshedImage>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RefreshedImage {
    pub image_tag: String,
    /// What the tag names now.
    pub image_digest: String,
    /// Only when the tag moved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous_digest: Option<String>,
    pub outcome: RefreshOutcome,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// What asking the upstream for one tag came to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum RefreshOutcome {
    #[default]
    Unchanged,
    Moved,
    /// The tag is immutable here; the upstream's differs.
    Frozen,
    MissingUpstream,
    UpstreamFailed,
}

operation!(
    /// Explains where a name leads: which rule and template a pull of it would use.
    Flotilla::CheckImageReference(CheckImageReferenceInput) -> CheckImageReferenceOutput, check = check_reference
);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CheckImageReferenceInput {
    /// Repository name as a client pulls it; host, tag and digest are taken off.
    pub name: String,
    /// The registry that a client of a mirror names beside it, as containerd's `?ns=`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ns: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CheckImageReferenceOutput {
    pub repository_name: String,
    /// Of the rule that covers the name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ecr_repository_prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upstream_host: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upstream_name: Option<String>,
    /// The rule's filters keep the name from the upstream.
    pub filtered: bool,
    /// Of the template a new repository would be made from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub template_prefix: Option<String>,
    pub repository_exists: bool,
    /// Hints for people.
    pub notes: Vec<String>,
}

fn check_refresh(input: &RefreshImageInput) -> Checked {
    validate::repository_name("repositoryName", &input.repository_name)?;
    match &input.image_tag {
        Some(tag) => validate::length("imageTag", tag, 1, 300),
        None => Ok(()),
    }
}

fn check_reference(input: &CheckImageReferenceInput) -> Checked {
    validate::required("name", &input.name)?;
    // Room for a host, a name of 256 characters, a tag and a digest.
    validate::length("name", &input.name, 1, 1024)?;
    match &input.ns {
        Some(ns) => validate::length("ns", ns, 1, 261),
        None => Ok(()),
    }
}
