//! The operation that explains a pull step by step without performing it.

use serde::{Deserialize, Serialize};

use super::ImageSignature;
use crate::{
    operation::operation,
    shape::shapes,
    validate::{self, Checked, InvalidParameter},
};

operation!(
    /// Simulates the pull of one image and reports the step at which it would fail. Changes nothing, and contacts the
    /// upstream only with `live`.
    Flotilla::ExplainImage(ExplainImageInput) -> ExplainImageOutput, check = check_explain
);

shapes! {
    ExplainImageInput {
        /// The image reference as a client would pull it, with or without this node's host. Without a tag or digest,
        /// `latest` is assumed.
        image: String,
        + /// The principal that pulls: an ARN, a robot's name, `root` or `anonymous`. Defaults to the caller.
        principal: String,
        + /// The client's IP address, on which anonymous access depends. Defaults to the node's own machine.
        source_ip: String,
        + /// The host of the registry that the client really wants, such as `docker.io`. It is set when the client uses
        /// this registry as a mirror. containerd sends it as `?ns=`.
        namespace: String,
        /// Whether the client connects to the port or host name on which this registry acts as a Docker registry
        /// mirror.
        mirror: bool,
        /// Whether to also send a HEAD request for the manifest to the upstream, with the rule's credential.
        live: bool,
    }

    ExplainImageOutput {
        + /// The repository that the name maps to, if any.
        repository_name: String,
        /// The tag or digest.
        reference: String,
        + /// The digest of the stored manifest, if there is one.
        image_digest: String,
        /// The steps in the order of a pull. Steps that depend on a failed step are skipped.
        steps: Vec<ExplainedStep>,
        /// The blobs and child manifests that the stored manifest refers to. A child has the worst state of its parts.
        blobs: Vec<ExplainedBlob>,
        + /// Whether the stored image could be pulled without its upstream; absent when no manifest is stored.
        complete: bool,
        + /// The first step that fails.
        failed_step: PullStep,
        + /// The signatures of the stored image and of the indexes that list it; absent if there are none.
        signatures: Vec<ImageSignature>,
        + /// Why the image may have more signatures than are listed.
        signature_gap: String,
    }

    ExplainedStep {
        step: PullStep,
        outcome: StepOutcome,
        /// The step's result in words.
        text: String,
        + /// A suggested fix.
        hint: String,
        + /// The setting that decides this step's problem.
        setting: PullSetting,
    }

    PullSetting {
        kind: PullSettingKind,
        /// The name, prefix or scope. It is empty for a kind that exists only once.
        name: String,
    }

    ExplainedBlob {
        digest: String,
        size_bytes: u64,
        state: BlobState,
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum BlobState {
    /// The blob is stored.
    #[default]
    Held,
    /// The blob is being fetched.
    Growing,
    /// The blob is not stored, but the rule can fetch it.
    Fetchable,
    /// The blob is not stored and cannot be fetched.
    Missing,
}

crate::shape::leaves!(BlobState);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum PullSettingKind {
    Gate,
    Block,
    CacheRule,
    /// The list of cache rules, in which none fits.
    CacheRules,
    Templates,
    /// The images of a repository.
    Images,
    /// The KMS key of a repository.
    Encryption,
    RepositoryPolicy,
    RegistryPolicy,
    User,
    Role,
    Robot,
    /// The list of principals, which lacks this one.
    Identities,
    /// A kind of a later release.
    #[default]
    #[serde(other)]
    Other,
}

crate::shape::leaves!(PullSettingKind);

/// The steps of a pull, in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum PullStep {
    /// Determine which listener receives the request.
    #[default]
    Listener,
    /// Map the name to a repository.
    Mapping,
    /// Find the cache rule and the name at its upstream.
    Rule,
    /// Find the template from which a new repository would be created.
    Template,
    /// Check that the principal is allowed to pull.
    Decision,
    /// Look up the stored manifest for the tag or digest, and check whether it is fresh.
    Tag,
    /// Ask the upstream for the manifest.
    Upstream,
    /// Check which blobs of the image are stored.
    Blobs,
}

crate::shape::leaves!(PullStep);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum StepOutcome {
    #[default]
    Ok,
    Failed,
    /// The step was not checked, because an earlier step decides the result or the caller did not request it.
    Skipped,
}

crate::shape::leaves!(StepOutcome);

fn check_explain(input: &ExplainImageInput) -> Checked {
    // The limit leaves room for a host, a name of 256 characters, a tag and a digest.
    validate::length("image", &input.image, 1, 1024)?;
    for (member, value) in [("principal", &input.principal), ("namespace", &input.namespace)] {
        if let Some(value) = value {
            validate::length(member, value, 1, 300)?;
        }
    }
    match &input.source_ip {
        Some(address) if address.parse::<std::net::IpAddr>().is_err() => {
            Err(InvalidParameter::new("sourceIp", "must be an IPv4 or IPv6 address"))
        }
        _ => Ok(()),
    }
}
