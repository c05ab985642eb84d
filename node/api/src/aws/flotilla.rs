//! Flotilla's own operations, which have no AWS equivalent.

mod audit;
mod browse;
mod cache;
mod cluster;
mod console;
mod coverage;
mod events;
mod findings;
mod gates;
mod image_uses;
pub(crate) mod images;
mod keys;
mod migrations;
mod packages;
mod prefix_lifecycle;
mod pulls;
pub(super) mod quotas;
mod remotes;
mod replication;
mod repositories;
mod repository_scanning;
pub(super) mod rule_options;
mod scans;
mod sign_in;
mod stacks;
mod teams;
mod traffic;
mod usage;

use flotilla_aws::{
    flotilla::{
        CheckImageReference, CheckImageReferenceInput, CheckImageReferenceOutput, RefreshImage, RefreshImageInput,
        RefreshImageOutput, RefreshOutcome, RefreshedImage,
    },
    validate::InvalidParameter,
};
use flotilla_oci::Tag;
use flotilla_registry::{access::Resource, mapping::Namespace, upstream};
use flotilla_service::{Demand, Need, PULL, Refreshed, Validation};

use super::{Call, Failure, calls, image_name::ImageName, repository};

calls! {
    "flotilla" registry {
        CheckImageReference: check_image_reference,
    } repository {
        RefreshImage: refresh_image,
    }
}

async fn refresh_image(call: Call<'_>, input: RefreshImageInput) -> Result<RefreshImageOutput, Failure> {
    let name = repository("repositoryName", &input.repository_name)?;
    let tag: Option<Tag> = input.image_tag.as_ref().map(|tag| tag.parse()).transpose().map_err(|_| {
        InvalidParameter::new("imageTag", "must satisfy regular expression '[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}'")
    })?;
    // A refresh imports as a pull does.
    let [_, import, create] = PULL;
    let mut demand = Demand::new(call.permit.action(), Resource::Repository(name.clone()));
    demand.also(Need::NotDenied, import.0);
    if !call.services().images.has_repository(call.permit, &name)? {
        demand.also(Need::NotDenied, create.0);
    }
    call.require(&demand)?;
    let pull = &call.services().pull;
    let refreshed = pull.refresh(call.permit, &pull.target(&name), tag.as_ref()).await?;
    Ok(RefreshImageOutput { refreshed: refreshed.into_iter().map(refreshed_shape).collect() })
}

fn refreshed_shape(refreshed: Refreshed) -> RefreshedImage {
    let (outcome, message) = match refreshed.validation {
        Validation::Unchanged => (RefreshOutcome::Unchanged, None),
        Validation::Moved => (RefreshOutcome::Moved, None),
        Validation::Frozen => (RefreshOutcome::Frozen, None),
        Validation::MissingUpstream => (RefreshOutcome::MissingUpstream, None),
        Validation::UpstreamFailed(why) => (RefreshOutcome::UpstreamFailed, Some(why)),
    };
    RefreshedImage {
        image_tag: refreshed.tag.to_string(),
        image_digest: refreshed.digest.map(|digest| digest.to_string()).unwrap_or_default(),
        previous_digest: refreshed.previous.map(|digest| digest.to_string()),
        outcome,
        message,
    }
}

async fn check_image_reference(
    call: Call<'_>,
    input: CheckImageReferenceInput,
) -> Result<CheckImageReferenceOutput, Failure> {
    let image = ImageName::parse(call, "name", &input.name)?;
    let ns = input.ns.as_deref().map(|ns| {
        let not_a_host = || InvalidParameter::new("ns", "must be a registry host with an optional port");
        upstream::parse_host(ns).ok_or_else(not_a_host)
    });
    let ns = ns.transpose()?;
    let namespace = ns.as_deref().map_or(image.namespace(), Namespace::Other);
    let check = call.services().rules.check(call.permit, namespace, &image.name)?;
    let rule = check.rule.as_ref();
    Ok(CheckImageReferenceOutput {
        repository_name: check.repository.to_string(),
        ecr_repository_prefix: rule.map(|rule| rule.prefix.to_string()),
        upstream_host: rule.map(|rule| rule.upstream_host.clone()),
        upstream_name: check.upstream_name.map(|name| name.to_string()),
        filtered: check.filtered,
        template_prefix: check.template.map(|prefix| prefix.to_string()),
        repository_exists: check.repository_exists,
        notes: check.notes,
    })
}
