//! The packages of an image, the search across images, and the scans that it lacks.

use flotilla_aws::{
    Operation,
    ecr::{DescribeImageScanFindings, ImageIdentifier, ImageInput},
    flotilla::*,
    validate::InvalidParameter,
};
use flotilla_registry::{
    access::{Action, Resource},
    scan::Versions,
};
use flotilla_service::{ImageQuery, SearchPosition, ServiceError, Sought};
use serde::{Serialize, de::DeserializeOwned};

use super::{scans::image_shape, usage::read_prefix};
use crate::aws::{
    Call, Failure, Handle, OpenTo,
    page::{Page, invalid_token, token},
    repository_resource,
};

impl Handle for ListImagePackages {
    const ACTION: Action = Action("flotilla:ListImagePackages");
    const OPEN_TO: OpenTo = OpenTo::HoldersOf(DescribeImageScanFindings::ACTION);

    fn resource(input: &ListImagePackagesInput) -> Result<Resource, InvalidParameter> {
        repository_resource(&input.repository_name)
    }

    async fn handle(call: Call<'_>, input: ListImagePackagesInput) -> Result<ListImagePackagesOutput, Failure> {
        let page = Page::read::<Self>(call, input.next_token.as_deref(), input.max_results)?;
        let start: usize = position_of(&page)?.unwrap_or_default();
        let image_id = Some(ImageIdentifier { image_digest: Some(input.image_digest), image_tag: None });
        let image = ImageInput { repository_name: input.repository_name, image_id, registry_id: None };
        let image = call.image(image).await?;
        let list = call.services().scans.packages(call.permit, &image.repository, &image.digest, &input.text).await?;
        Ok(ListImagePackagesOutput {
            matching: list.packages.len() as u64,
            next_token: token_of::<Self>(call, Some(start + page.limit()).filter(|end| *end < list.packages.len()))?,
            packages: list.packages.into_iter().skip(start).take(page.limit()).collect(),
            gaps: list.gaps.into_iter().collect(),
            pending: list.is_pending,
        })
    }
}

impl Handle for FindImages {
    const ACTION: Action = Action("flotilla:FindImages");
    /// The search checks the caller's permission on each repository.
    const OPEN_TO: OpenTo = OpenTo::Signers;

    fn resource(_: &FindImagesInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Registry)
    }

    async fn handle(call: Call<'_>, input: FindImagesInput) -> Result<FindImagesOutput, Failure> {
        let page = Page::read::<Self>(call, input.next_token.as_deref(), None)?;
        let mut position: SearchPosition = position_of(&page)?.unwrap_or_default();
        let versions = input.version.as_deref().map(str::parse::<Versions>).transpose();
        let versions = versions.map_err(|why| InvalidParameter::new("version", why.to_string()))?.unwrap_or_default();
        let sought = match input.package {
            Some(name) => Sought::Package { name, is_exact: input.exact, versions },
            None => Sought::Vulnerability(input.vulnerability_id.unwrap_or_default()),
        };
        let query = ImageQuery { sought, prefix: read_prefix(input.prefix.as_deref())?, is_quick: input.quick };
        let hits = call.services().scans.search(call.permit, &query, &mut position).await?;
        let outdated_clusters = call.services().image_uses.outdated_clusters(call.permit)?;
        Ok(FindImagesOutput {
            images: hits.into_iter().map(|hit| image_shape(call, hit)).collect::<Result<_, _>>()?,
            coverage: SearchCoverage { outdated_clusters, ..position.coverage() },
            next_token: token_of::<Self>(call, Some(position).filter(|position| !position.has_ended()))?,
        })
    }
}

impl Handle for ScanImages {
    const ACTION: Action = Action("flotilla:ScanImages");
    /// The service checks the caller's permission on each repository.
    const OPEN_TO: OpenTo = OpenTo::Signers;

    fn resource(_: &ScanImagesInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Registry)
    }

    async fn handle(call: Call<'_>, input: ScanImagesInput) -> Result<ScanImagesOutput, Failure> {
        let from = position_of(&Page::read::<Self>(call, input.next_token.as_deref(), None)?)?;
        let prefix = read_prefix(input.prefix.as_deref())?;
        let (done, next) = call.services().scans.scan_unsearched(call.permit, &prefix, input.outdated, from).await?;
        Ok(ScanImagesOutput { next_token: token_of::<Self>(call, next)?, ..done })
    }
}

fn position_of<T: DeserializeOwned>(page: &Page) -> Result<Option<T>, InvalidParameter> {
    page.after.as_deref().map(serde_json::from_str).transpose().map_err(|_| invalid_token())
}

fn token_of<O: Operation>(call: Call<'_>, position: Option<impl Serialize>) -> Result<Option<String>, ServiceError> {
    let Some(position) = position else { return Ok(None) };
    let key = serde_json::to_string(&position).map_err(|_| ServiceError::Unexpected("encoding a position"))?;
    token::<O>(call, &key).map(Some)
}
