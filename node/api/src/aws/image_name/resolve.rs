//! `ResolveImageName`, with which the command line reads the names of images and repositories.

use flotilla_aws::{
    ecr::{BatchGetImage, DescribeImages, DescribeRepositories},
    flotilla::{ImageNameMatch, ResolveImageName, ResolveImageNameInput, ResolvedImageName},
    validate::InvalidParameter,
};
use flotilla_oci::{Digest, Name, Reference};
use flotilla_registry::{
    access::{Action, Resource},
    mapping::Namespace,
};
use flotilla_server::ListenerKind;

use super::{ImageName, is_own, split_host};
use crate::aws::{Call, Failure, Handle, OpenTo, repository};

impl Handle for ResolveImageName {
    const ACTION: Action = Action("flotilla:ResolveImageName");
    // The repository is not known before the call, so the handler checks each one that it names.
    const OPEN_TO: OpenTo = OpenTo::Signers;

    fn resource(_: &ResolveImageNameInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Registry)
    }

    async fn handle(call: Call<'_>, input: ResolveImageNameInput) -> Result<ResolvedImageName, Failure> {
        if exact_name(call, &input.name)?.is_none() || short_digest(&input).is_some() {
            call.services().images.catch_up(input.consistent).await?;
        }
        resolve(call, &input)
    }
}

fn resolve(call: Call<'_>, input: &ResolveImageNameInput) -> Result<ResolvedImageName, Failure> {
    let images = &call.services().images;
    let (found, is_host_assumed) = match (exact_name(call, &input.name)?, split_host(&input.name)) {
        (Some(name), _) => (images.meanings(call.permit, Some(Namespace::Own), &name)?, false),
        (None, (None, name)) => (images.meanings(call.permit, None, &repository("name", name)?)?, false),
        (None, (Some(host), _)) => {
            let typed = ImageName::parse(call, "name", &input.name)?;
            let is_assumed = typed.namespace() == Namespace::Own && !is_own(call, host);
            (images.meanings(call.permit, Some(typed.namespace()), &typed.name)?, is_assumed)
        }
    };
    let may_read = |name: &Name| {
        let actions = [DescribeImages::ACTION, BatchGetImage::ACTION];
        actions.into_iter().any(|action| allows(call, action, &Resource::Repository(name.clone())))
    };
    let stored: Vec<Name> = found.stored.into_iter().filter(may_read).collect();
    let pulled = found.pulled.filter(may_read);
    let is_visible = pulled.is_some() || !stored.is_empty();
    Ok(ResolvedImageName {
        matches: matches(call, input, &stored)?,
        pulled_name: pulled.map(|name| name.to_string()),
        upstream_name: found.at_upstream.filter(|_| is_visible).map(|name| name.to_string()),
        host_assumed: is_host_assumed && is_visible,
        prefix: found.is_prefix && may_see_below(call, &input.name),
    })
}

/// Narrows the `stored` repositories to those that have the image.
fn matches(call: Call<'_>, input: &ResolveImageNameInput, stored: &[Name]) -> Result<Vec<ImageNameMatch>, Failure> {
    let (images, mut found) = (&call.services().images, Vec::new());
    let entry = |name: &Name, image_digest| ImageNameMatch { repository_name: name.to_string(), image_digest };
    if let Some(short) = short_digest(input) {
        // Completing digests amounts to listing them.
        for name in stored.iter().filter(|&it| allows(call, DescribeImages::ACTION, &Resource::Repository(it.clone())))
        {
            let digests = images.complete_digest(call.permit, name, short, input.deleted)?;
            found.extend(digests.iter().map(|digest| entry(name, Some(digest.to_string()))));
        }
        return Ok(found);
    }
    let reference = input.image_digest.as_ref().or(input.image_tag.as_ref());
    if let Some(reference) = reference.and_then(|text| text.parse::<Reference>().ok()) {
        for name in stored {
            found.extend(images.holds(call.permit, name, &reference)?.then(|| entry(name, None)));
        }
    }
    Ok(if found.is_empty() { stored.iter().map(|name| entry(name, None)).collect() } else { found })
}

/// Returns the repository that is called exactly `text`. It always wins, even if its first part looks like a host.
fn exact_name(call: Call<'_>, text: &str) -> Result<Option<Name>, Failure> {
    let Ok(name) = text.parse::<Name>() else { return Ok(None) };
    Ok(call.services().images.has_repository(call.permit, &name)?.then_some(name))
}

fn may_see_below(call: Call<'_>, prefix: &str) -> bool {
    prefix.parse().is_ok_and(|prefix| allows(call, DescribeRepositories::ACTION, &Resource::Prefix(prefix)))
}

fn short_digest(input: &ResolveImageNameInput) -> Option<&str> {
    input.image_digest.as_deref().filter(|text| text.parse::<Digest>().is_err())
}

fn allows(call: Call<'_>, action: Action, on: &Resource) -> bool {
    call.context.listener_kind == ListenerKind::Socket
        || call.services().access.would_allow(call.permit.caller(), action, on)
}
