//! Cache warming: fetching images before any client pulls them, and watching them spread.

use std::time::Duration;

use flotilla_aws::{
    flotilla::{
        CancelWarming, CancelWarmingInput, CancelWarmingOutput, DescribeWarmings, DescribeWarmingsInput,
        DescribeWarmingsOutput, FailedWarming, ListRollouts, ListRolloutsInput, ListRolloutsOutput, StartWarming,
        StartWarmingInput, StartWarmingOutput, WarmImage, WarmImageInput, WarmImageOutput, WarmedNode, Warming,
        WarmingStatus,
    },
    validate::InvalidParameter,
};
use flotilla_oci::{Name, Platform, Reference};
use flotilla_registry::{
    access::{Action, Resource},
    document::{self, WarmingEnd},
};
use flotilla_server::ListenerKind;
use flotilla_service::{self as service, ServiceError, StoredWarming, WarmRequest, WarmingRequest};

use crate::aws::{
    Call, Failure, Handle, OpenTo,
    image_name::{ImageName, reference},
};

/// The handler checks the permission itself, because the repository is only known after the cache rules have mapped the
/// image name.
impl Handle for WarmImage {
    const ACTION: Action = Action("flotilla:WarmImage");
    const OPEN_TO: OpenTo = OpenTo::Signers;

    fn resource(_: &WarmImageInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    /// Fetches the image like a pull, with the same permission checks.
    async fn handle(call: Call<'_>, input: WarmImageInput) -> Result<WarmImageOutput, Failure> {
        let (repository, reference) = image(call, &input.image).await?;
        let platforms = platforms(&input.platforms)?;
        allow_warming(call, &repository).await?;
        let options = WarmRequest { repository, reference, platforms, everywhere: input.all_nodes };
        if input.check_only == Some(true) {
            let done = Box::pin(call.services().warm.is_held(call.permit, &options)).await?;
            return Ok(WarmImageOutput { done, ..Default::default() });
        }
        let wait = input.wait_seconds.map(Duration::from_secs);
        let warmed = call.services().warm.warm(call.permit, &options, wait).await?;
        let node_shape = |node: service::NodeWarmProgress| WarmedNode {
            node_name: node.name,
            held_bytes: node.stored_bytes,
            failure: node.failure,
        };
        Ok(WarmImageOutput {
            blobs: warmed.blobs,
            bytes: warmed.bytes,
            nodes: warmed.nodes.into_iter().map(node_shape).collect(),
            done: warmed.is_done,
            held_up: warmed.is_delayed,
            image_digest: warmed.digest.map(|digest| digest.to_string()),
            fetched_bytes: wait.map(|_| warmed.fetched_bytes),
            skipped_attestation: warmed.skipped_attestation.map(str::to_owned),
        })
    }
}

/// Starts a job that fetches images into the cache in advance. This needs no permission of its own. The caller only has
/// to be allowed to fetch every listed image.
impl Handle for StartWarming {
    const ACTION: Action = Action("flotilla:StartWarming");
    const OPEN_TO: OpenTo = OpenTo::Signers;

    fn resource(_: &StartWarmingInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: StartWarmingInput) -> Result<StartWarmingOutput, Failure> {
        let mut images = Vec::with_capacity(input.images.len());
        for text in &input.images {
            images.push(image(call, text).await?);
        }
        let options = WarmingRequest { images, platforms: platforms(&input.platforms)?, everywhere: input.all_nodes };
        let found = call.services().warmings.start(call.permit, options).await?;
        Ok(StartWarmingOutput { warming: shape(found) })
    }
}

impl Handle for DescribeWarmings {
    const ACTION: Action = Action("flotilla:DescribeWarmings");

    fn resource(_: &DescribeWarmingsInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: DescribeWarmingsInput) -> Result<DescribeWarmingsOutput, Failure> {
        let warmings = &call.services().warmings;
        let found = match &input.warming_id {
            Some(id) => vec![warmings.find(call.permit, id).await?],
            None => warmings.list(call.permit)?,
        };
        let visibility = call.services().access.visibility(call.permit)?;
        Ok(DescribeWarmingsOutput { warmings: found.into_iter().map(|it| visible_shape(it, &visibility)).collect() })
    }
}

impl Handle for ListRollouts {
    const ACTION: Action = Action("flotilla:ListRollouts");

    fn resource(_: &ListRolloutsInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: ListRolloutsInput) -> Result<ListRolloutsOutput, Failure> {
        let only = input.repository_name.map(|name| name.parse::<Name>()).transpose();
        let only = only.map_err(|error| InvalidParameter::new("repositoryName", error.to_string()))?;
        let jobs = if only.is_none() { call.services().warmings.recent(call.permit)? } else { Vec::new() };
        let listed = Box::pin(call.services().rollouts.list(call.permit, only)).await?;
        let visibility = call.services().access.visibility(call.permit)?;
        let warmings = jobs.into_iter().map(|job| visible_shape(job, &visibility)).collect();
        Ok(ListRolloutsOutput { warmings, ..listed })
    }
}

impl Handle for CancelWarming {
    const ACTION: Action = Action("flotilla:CancelWarming");

    fn resource(_: &CancelWarmingInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Cluster)
    }

    async fn handle(call: Call<'_>, input: CancelWarmingInput) -> Result<CancelWarmingOutput, Failure> {
        let found = call.services().warmings.cancel(call.permit, &input.warming_id).await?;
        Ok(CancelWarmingOutput { warming: visible_shape(found, &call.services().access.visibility(call.permit)?) })
    }
}

/// Maps an image reference to its repository. A reference to another registry, such as `docker.io/library/nginx`, is
/// mapped by the cache rule that mirrors that registry.
async fn image(call: Call<'_>, text: &str) -> Result<(Name, Reference), Failure> {
    let (image, reference) = (ImageName::parse(call, "image", text)?, reference(text)?);
    match call.services().pull.map(image.namespace(), &image.name) {
        Ok(target) => Ok((target.repository, reference)),
        Err(ServiceError::Unmapped(unmapped)) => {
            // The mapping error can reveal cache rules, so check the permission first. A caller without it gets only a
            // denial.
            allow_warming(call, &image.name).await?;
            let hint = "`flotilla rule update PREFIX --mirror` makes a rule a mirror";
            Err(InvalidParameter::new("image", format!("{text}: {unmapped} ({hint})")).into())
        }
        Err(error) => Err(error.into()),
    }
}

async fn allow_warming(call: Call<'_>, repository: &Name) -> Result<(), Failure> {
    // No policy applies on the node's own socket.
    if call.context.listener_kind != ListenerKind::Socket {
        let resource = Resource::Repository(repository.clone());
        call.services().access.allow(call.permit.caller(), WarmImage::ACTION, &resource).await?;
    }
    Ok(())
}

fn platforms(texts: &[String]) -> Result<Vec<Platform>, InvalidParameter> {
    let platforms = texts.iter().map(|text| text.parse::<Platform>()).collect::<Result<Vec<_>, _>>();
    platforms.map_err(|error| InvalidParameter::new("platforms", error.to_string()))
}

/// Returns a job without the images of the repositories that the caller is denied.
fn visible_shape(mut stored: StoredWarming, visibility: &service::Visibility<'_>) -> Warming {
    stored.warming.waiting.retain(|image| visibility.shows(&image.repository));
    stored.warming.failed.retain(|image| visibility.shows(&image.repository));
    shape(stored)
}

fn shape(StoredWarming { warming, created_at, changed_at, .. }: StoredWarming) -> Warming {
    let document::Warming { id, by, waiting, held_images, held_bytes, failed, end, .. } = warming;
    let failed_shape = |failed: document::FailedImage| FailedWarming {
        image: match &failed.reference {
            Reference::Tag(tag) => format!("{}:{tag}", failed.repository),
            Reference::Digest(digest) => format!("{}@{digest}", failed.repository),
        },
        reason: failed.reason,
    };
    Warming {
        warming_id: id,
        status: match end {
            None => WarmingStatus::InProgress,
            Some(WarmingEnd::Done) => WarmingStatus::Complete,
            Some(WarmingEnd::Cancelled) => WarmingStatus::Cancelled,
        },
        started_by: by.principal.0,
        created_at: created_at.seconds(),
        updated_at: changed_at.seconds(),
        image_count: waiting.len() as u64 + u64::from(held_images) + failed.len() as u64,
        held_image_count: held_images.into(),
        held_bytes: waiting.iter().fold(held_bytes, |sum, image| sum.saturating_add(image.held_bytes)),
        failed_images: failed.into_iter().map(failed_shape).collect(),
    }
}
