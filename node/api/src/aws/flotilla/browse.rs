//! Searches for repositories, and describes an image's content. Each operation needs the permission of the ECR
//! operation that reveals the same, and none of its own.

use flotilla_aws::{
    ecr::{BatchGetImage, DescribeRepositories, DescribeRepositoriesOutput, GetDownloadUrlForLayer, ImageInput},
    flotilla::{
        ChildImage, DescribeImageContent, ImageBlob, ImageContent, ListNodes, SearchRepositories,
        SearchRepositoriesInput, UnblockImage,
    },
    validate::InvalidParameter,
};
use flotilla_registry::access::{Action, Resource};
use flotilla_service::{InspectedChild, InspectionRights};

use crate::aws::{
    Call, Failure, Handle, OpenTo,
    page::{Page, invalid_token, token},
    repository_resource,
};

impl Handle for SearchRepositories {
    const ACTION: Action = Action("flotilla:SearchRepositories");
    const OPEN_TO: OpenTo = OpenTo::HoldersOf(DescribeRepositories::ACTION);

    fn resource(_: &SearchRepositoriesInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Registry)
    }

    async fn handle(call: Call<'_>, input: SearchRepositoriesInput) -> Result<DescribeRepositoriesOutput, Failure> {
        let page = Page::read::<Self>(call, input.next_token.as_deref(), input.max_results)?;
        let after = page.after.as_ref().map(|name| name.parse()).transpose().map_err(|_| invalid_token())?;
        let (found, next) = call.services().repositories.search(call.permit, &input.text, after, page.limit()).await?;
        Ok(DescribeRepositoriesOutput {
            repositories: found.iter().map(|repository| call.repository_shape(repository)).collect(),
            next_token: next.map(|name| token::<Self>(call, name.as_str())).transpose()?,
        })
    }
}

pub(super) fn child_shape(child: InspectedChild) -> ChildImage {
    ChildImage {
        image_digest: child.digest.to_string(),
        stored: child.size.is_some(),
        blocked: child.is_blocked,
        platform: child.platform.map(|platform| platform.to_string()),
        size_bytes: child.size.map(|size| size.0),
    }
}

impl Handle for DescribeImageContent {
    const ACTION: Action = Action("flotilla:DescribeImageContent");
    const OPEN_TO: OpenTo = OpenTo::HoldersOf(BatchGetImage::ACTION);

    fn resource(input: &ImageInput) -> Result<Resource, InvalidParameter> {
        repository_resource(&input.repository_name)
    }

    async fn handle(call: Call<'_>, input: ImageInput) -> Result<ImageContent, Failure> {
        let on = Self::resource(&input)?;
        let (services, caller) = (call.services(), call.permit.caller());
        let rights = InspectionRights {
            reads_blobs: services.access.would_allow(caller, GetDownloadUrlForLayer::ACTION, &on),
            lifts_blocks: services.access.would_allow(caller, UnblockImage::ACTION, &Resource::Registry),
        };
        let may_see_nodes = services.access.would_allow(caller, ListNodes::ACTION, &Resource::Cluster);
        let found = call.image(input).await?;
        let image = services.inspector.inspect(call.permit, &found.repository, &found.digest, rights).await?;
        let children = image.children.into_iter().map(child_shape);
        let blobs = image.blobs.into_iter().map(|(blob, node_names)| ImageBlob {
            digest: blob.digest.to_string(),
            media_type: blob.media_type.0,
            size_bytes: blob.size.0,
            copies: node_names.len() as u64,
            node_names: if may_see_nodes { node_names } else { Vec::new() },
            in_bucket: image.in_bucket.contains(&blob.digest),
        });
        Ok(ImageContent {
            children: children.collect(),
            blobs: blobs.collect(),
            annotations: image.annotations,
            labels: image.labels,
            truncated: image.is_truncated,
            platform: image.platform.map(|platform| platform.to_string()),
            refusal: image.refusal,
            gate_report: image.gate_report,
            configuration: image.configuration,
            manifest: image.manifest,
            omissions: image.omissions.into_iter().map(str::to_owned).collect(),
        })
    }
}
