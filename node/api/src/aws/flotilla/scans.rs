//! SBOMs, the search for a vulnerability, and the state of scanning.

use base64::{Engine, engine::general_purpose::STANDARD};
use flotilla_aws::{
    Operation,
    ecr::{DescribeImageScanFindings, ImageInput},
    flotilla::*,
    validate::InvalidParameter,
};
use flotilla_oci::{Digest, Name};
use flotilla_registry::{
    Prefix,
    access::{Action, Resource},
    document::ScanType,
};
use flotilla_service::{ImageQuery, ScanningOverview, SearchHit, SearchPosition, Sought};

use super::image_uses::use_shape;
use crate::aws::{
    Call, Failure, Handle, OpenTo,
    page::{Page, invalid_token, token},
    repository_resource,
};

/// Maximum number of uses that a search shows for one image. It allows one for each cluster.
const MAX_USES: usize = flotilla_state::MAX_REPORTERS;

impl Handle for GetImageSbom {
    const ACTION: Action = Action("flotilla:GetImageSbom");
    const OPEN_TO: OpenTo = OpenTo::HoldersOf(DescribeImageScanFindings::ACTION);

    fn resource(input: &ImageInput) -> Result<Resource, InvalidParameter> {
        repository_resource(&input.repository_name)
    }

    /// Handles the call if the caller may read the image's findings, instead of checking `ACTION`.
    async fn handle(call: Call<'_>, input: ImageInput) -> Result<GetImageSbomOutput, Failure> {
        let image = call.image(input).await?;
        let (digest, sbom) = call.services().scans.sbom(call.permit, &image.repository, &image.digest).await?;
        Ok(GetImageSbomOutput { image_digest: digest.to_string(), sbom_gzip: STANDARD.encode(sbom) })
    }
}

impl Handle for FindVulnerableImages {
    const ACTION: Action = Action("flotilla:FindVulnerableImages");
    /// The search checks the caller's permission on each repository.
    const OPEN_TO: OpenTo = OpenTo::Signers;

    fn resource(_: &FindVulnerableImagesInput) -> Result<Resource, InvalidParameter> {
        Ok(Resource::Registry)
    }

    async fn handle(call: Call<'_>, input: FindVulnerableImagesInput) -> Result<FindVulnerableImagesOutput, Failure> {
        let mut position = SearchPosition::among_scans(read_position::<Self>(call, input.next_token.as_deref())?);
        let sought = Sought::Vulnerability(input.vulnerability_id);
        let query = ImageQuery { sought, prefix: Prefix::Root, is_quick: false };
        let hits = call.services().scans.search(call.permit, &query, &mut position).await?;
        Ok(FindVulnerableImagesOutput {
            images: hits.into_iter().map(|hit| image_shape(call, hit)).collect::<Result<_, _>>()?,
            searched: position.coverage().searched,
            unknown: position.unknown,
            next_token: position_token::<Self>(call, position.scans.after().cloned())?,
        })
    }
}

/// Returns the position among the scanned images that [`position_token`] has put into a token.
pub(super) fn read_position<O: Operation>(
    call: Call<'_>,
    next_token: Option<&str>,
) -> Result<Option<(Digest, Name)>, InvalidParameter> {
    let position = |key: String| {
        let (digest, name) = key.split_once(' ')?;
        digest.parse().ok().zip(name.parse().ok())
    };
    Page::read::<O>(call, next_token, None)?.after.map(|key| position(key).ok_or_else(invalid_token)).transpose()
}

pub(super) fn position_token<O: Operation>(
    call: Call<'_>,
    position: Option<(Digest, Name)>,
) -> Result<Option<String>, Failure> {
    Ok(position.map(|(digest, name)| token::<O>(call, &format!("{digest} {name}"))).transpose()?)
}

pub(super) fn image_shape(call: Call<'_>, image: SearchHit) -> Result<VulnerableImage, Failure> {
    let uses = call.services().image_uses.visible(call.permit, &image.repository, &image.digest, MAX_USES)?;
    Ok(VulnerableImage {
        repository_name: image.repository.to_string(),
        image_digest: image.digest.to_string(),
        image_tags: image.tags.iter().map(ToString::to_string).collect(),
        severity: image.matches.severity.map_or("", |severity| severity.name(ScanType::Basic)).to_owned(),
        packages: image.matches.packages,
        platform: image.matches.platform,
        uses: uses.map(|uses| uses.into_iter().map(use_shape).collect()),
        operating_system: image.matches.os,
        last_recorded_pull_time: image.last_pulled_at.map(|at| at.seconds()),
    })
}

pub(super) fn status_shape(overview: ScanningOverview) -> ScanningStatus {
    let scanners = overview.scanners.into_iter().map(|(node_name, scanner)| ScannerStatus {
        node_name,
        landlock: scanner.has_landlock,
        database_updated_at: scanner.database.map(|at| at.seconds()),
        problem: scanner.problem,
    });
    ScanningStatus {
        scanners: scanners.collect(),
        queued: overview.queued,
        missing: overview.missing,
        database_updated_at: overview.database.map(|at| at.seconds()),
    }
}
