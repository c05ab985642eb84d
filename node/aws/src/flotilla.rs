//! Flotilla's own operations, which AWS does not have. They use the same JSON protocol as ECR.

mod agents;
mod attention;
mod audit;
mod backup;
mod blocks;
mod browse;
mod cache;
mod completeness;
mod console;
mod deleted;
mod encryption;
mod events;
mod explain;
mod findings;
mod gates;
mod image_uses;
mod join_token;
mod joining;
mod keys;
mod layers;
mod lifecycle;
mod migration;
mod names;
mod nodes;
mod packages;
mod prefix_lifecycle;
mod pulls;
mod recovery;
mod remotes;
mod replication;
mod repositories;
mod repository_scanning;
mod roles;
mod rollouts;
mod rotation;
mod rules;
mod scans;
mod scrub;
mod sign_in;
mod signatures;
mod simulate;
mod stacks;
mod status;
mod teams;
mod traffic;
mod upgrade;
mod usage;
mod warming;

pub use agents::*;
pub use attention::*;
pub use audit::*;
pub use backup::*;
pub use blocks::*;
pub use browse::*;
pub use cache::*;
pub use completeness::*;
pub use console::*;
pub use deleted::*;
pub use encryption::*;
pub use events::*;
pub use explain::*;
pub use findings::*;
pub use gates::*;
pub use image_uses::*;
pub use join_token::*;
pub use joining::*;
pub use keys::*;
pub use layers::*;
pub use lifecycle::*;
pub use migration::*;
pub use names::*;
pub use nodes::*;
pub use packages::*;
pub use prefix_lifecycle::*;
pub use pulls::*;
pub use recovery::*;
pub use remotes::*;
pub use replication::*;
pub use repositories::*;
pub use repository_scanning::*;
pub use roles::*;
pub use rollouts::*;
pub use rotation::*;
pub use rules::*;
pub use scans::*;
pub use scrub::*;
use serde::{Deserialize, Serialize};
pub use sign_in::*;
pub use signatures::*;
pub use simulate::*;
pub use stacks::*;
pub use status::*;
pub use teams::*;
pub use traffic::*;
pub use upgrade::*;
pub use usage::*;
pub use warming::*;

use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked},
};

operation!(
    /// Revalidates cached tags against the upstream immediately, regardless of their age.
    Flotilla::RefreshImage(RefreshImageInput) -> RefreshImageOutput, check = check_refresh
);
operation!(
    /// Shows which repository, cache rule and creation template a pull of a name would use.
    Flotilla::CheckImageReference(CheckImageReferenceInput) -> CheckImageReferenceOutput, check = check_reference
);

shapes! {
    RefreshImageInput {
        repository_name: String,
        + /// The tag to refresh. If absent, all cached tags of the repository are refreshed.
        image_tag: String,
    }

    RefreshImageOutput {
        /// One entry for each tag.
        refreshed: Vec<RefreshedImage>,
    }

    RefreshedImage {
        image_tag: String,
        /// The digest that the tag points to after the refresh.
        image_digest: String,
        + /// The digest before the refresh; present only if the tag moved.
        previous_digest: String,
        outcome: RefreshOutcome,
        + /// Why the upstream failed; present only with `UPSTREAM_FAILED`.
        message: String,
    }

    CheckImageReferenceInput {
        /// The image name as a client would pull it. Any tag and digest are ignored. If the name starts with the host
        /// of another registry, that host is the default for `ns`.
        name: String,
        + /// The registry that the image comes from, if the client uses this cluster as a mirror. containerd sends the
        /// same value as `?ns=`.
        ns: String,
    }

    CheckImageReferenceOutput {
        repository_name: String,
        + /// The prefix of the cache rule that covers the name.
        ecr_repository_prefix: String,
        + /// The registry that the rule would ask.
        upstream_host: String,
        + /// The repository's name at that registry.
        upstream_name: String,
        /// Whether the rule's filters prevent the name from being fetched upstream.
        filtered: bool,
        + /// The prefix of the template from which a new repository would be created.
        template_prefix: String,
        repository_exists: bool,
        /// Human-readable hints.
        notes: Vec<String>,
    }
}

/// The result of revalidating one tag against the upstream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum RefreshOutcome {
    /// The upstream's tag names the cached image.
    #[default]
    Unchanged,
    /// The tag now names the upstream's new image.
    Moved,
    /// The upstream's tag has moved, but the cached tag is immutable and was left unchanged.
    Frozen,
    /// The upstream no longer has the tag.
    MissingUpstream,
    /// The upstream gave no usable answer.
    UpstreamFailed,
}

crate::shape::leaves!(RefreshOutcome);

fn check_refresh(input: &RefreshImageInput) -> Checked {
    validate::repository_name("repositoryName", &input.repository_name)?;
    match &input.image_tag {
        Some(tag) => validate::length("imageTag", tag, 1, 300),
        None => Ok(()),
    }
}

fn check_reference(input: &CheckImageReferenceInput) -> Checked {
    validate::required("name", &input.name)?;
    // The limit leaves room for a host, a name of 256 characters, a tag and a digest.
    validate::length("name", &input.name, 1, 1024)?;
    match &input.ns {
        Some(ns) => validate::length("ns", ns, 1, 261),
        None => Ok(()),
    }
}
