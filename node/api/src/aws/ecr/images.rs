use flotilla_aws::{
    ecr::{
        DescribeImages, DescribeImagesInput, DescribeImagesOutput, ImageDetail, ImageIdentifier, ImagesFilter,
        ListImages, ListImagesInput, ListImagesOutput,
    },
    validate::{InvalidParameter, is_digest},
};
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::{Refusal, image::ImageId, scan::SeverityCounts};
use flotilla_service::{ImageFilter, ImageView, ScanStatus, ServiceError};
use flotilla_state::ArchiveRecord;

use super::findings::{status_shape, summary_shape};
use crate::aws::{
    Call, Failure, calls,
    error::image_not_found,
    page::{Page, invalid_token, token},
    repository,
};

pub(in crate::aws) mod batch;

calls! {
    "ecr" registry {} repository {
        ListImages: list_images,
        DescribeImages: describe_images,
    }
}

async fn list_images(call: Call<'_>, input: ListImagesInput) -> Result<ListImagesOutput, Failure> {
    call.registry_of(input.registry_id.as_deref(), &input.repository_name)?;
    let name = repository("repositoryName", &input.repository_name)?;
    let page = Page::read::<ListImages>(call, input.next_token.as_deref(), input.max_results)?;
    let mut after = page.after.as_deref().map(ListEntry::parse).transpose()?;
    if wants_activating(input.filter.as_ref().and_then(|filter| filter.image_status.as_deref())) {
        call.services().repositories.get(call.permit, &name).await?;
        return Ok(ListImagesOutput::default());
    }
    let filter = filter(input.filter.as_ref());
    let mut entries = match &after {
        Some(position) => remaining_tags(call, &name, filter, position).await?,
        None => Vec::new(),
    };
    while entries.len() < page.fetch_count() {
        let from = after.as_ref().map(|position| &position.digest);
        let images = &call.services().images;
        let (found, next) = images.list(call.permit, &name, filter, from, page.limit()).await?;
        entries.extend(found.iter().flat_map(ListEntry::of));
        let Some(digest) = next else { break };
        after = Some(ListEntry { digest, tag: None });
    }
    let more = entries.len() > page.limit();
    entries.truncate(page.limit());
    let next_token = entries.last().filter(|_| more).map(|last| token::<ListImages>(call, &last.key())).transpose()?;
    Ok(ListImagesOutput { image_ids: entries.into_iter().map(ListEntry::shape).collect(), next_token })
}

/// One entry of a `ListImages` reply: an image with one of its tags, or an untagged image. Also serves as the paging
/// cursor.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ListEntry {
    digest: Digest,
    tag: Option<Tag>,
}

impl ListEntry {
    fn of(image: &ImageView) -> Vec<Self> {
        let digest = image.record.digest;
        if image.tags.is_empty() {
            return vec![Self { digest, tag: None }];
        }
        let mut tags = image.tags.clone();
        tags.sort();
        tags.into_iter().map(|tag| Self { digest, tag: Some(tag) }).collect()
    }

    fn key(&self) -> String {
        let tag = self.tag.as_ref().map(Tag::as_str).unwrap_or_default();
        format!("{} {tag}", self.digest)
    }

    fn parse(key: &str) -> Result<Self, InvalidParameter> {
        let (digest, tag) = key.split_once(' ').ok_or_else(invalid_token)?;
        let tag = if tag.is_empty() { None } else { Some(tag.parse().map_err(|_| invalid_token())?) };
        Ok(Self { digest: digest.parse().map_err(|_| invalid_token())?, tag })
    }

    fn shape(self) -> ImageIdentifier {
        ImageIdentifier { image_digest: Some(self.digest.to_string()), image_tag: self.tag.map(|tag| tag.to_string()) }
    }
}

/// Continues a listing whose previous page may have ended in the middle of an image's tags. `last` is the final entry
/// of that page.
///
/// Returns the image's remaining tags, or none if the image no longer exists.
async fn remaining_tags(
    call: Call<'_>,
    name: &Name,
    filter: ImageFilter,
    last: &ListEntry,
) -> Result<Vec<ListEntry>, ServiceError> {
    if last.tag.is_none() || filter.tagged == Some(false) {
        return Ok(Vec::new());
    }
    let id = ImageId { digest: Some(last.digest), tag: None };
    match call.services().images.describe(call.permit, name, &[id]).await {
        Ok(images) => Ok(images
            .iter()
            .filter(|image| filter.passes(image))
            .flat_map(ListEntry::of)
            .filter(|position| position.tag.is_some() && position.tag > last.tag)
            .collect()),
        Err(ServiceError::Refused(Refusal::NoImage { .. })) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

async fn describe_images(call: Call<'_>, input: DescribeImagesInput) -> Result<DescribeImagesOutput, Failure> {
    let registry_id = call.registry_of(input.registry_id.as_deref(), &input.repository_name)?;
    let name = repository("repositoryName", &input.repository_name)?;
    let page = Page::read::<DescribeImages>(call, input.next_token.as_deref(), input.max_results)?;
    let images = &call.services().images;
    let mut filter = filter(input.filter.as_ref());
    let matches_nothing = wants_activating(input.filter.as_ref().and_then(|filter| filter.image_status.as_deref()));
    let (found, next) = match input.image_ids {
        Some(ids) => {
            // An image requested by id is returned whether or not it is archived, unless the filter names a status.
            if input.filter.is_none_or(|filter| filter.image_status.is_none()) {
                filter.archived = None;
            }
            // Look up the repository first, so that a missing repository is reported as such, and not as a missing
            // image.
            call.services().repositories.get(call.permit, &name).await?;
            let ids = ids.iter().map(|id| image_id(id, &input.repository_name, &registry_id));
            let ids = ids.collect::<Result<Vec<_>, Failure>>()?;
            let mut found = images.describe(call.permit, &name, &ids).await?;
            found.retain(|image| filter.passes(image));
            (found, None)
        }
        None => {
            let after: Option<Digest> =
                page.after.as_ref().map(|digest| digest.parse()).transpose().map_err(|_| invalid_token())?;
            images.list(call.permit, &name, filter, after.as_ref(), page.limit()).await?
        }
    };
    if matches_nothing {
        return Ok(DescribeImagesOutput::default());
    }
    let shape = |image: ImageView| {
        let scan = call.services().scans.status(call.permit, &name, &image.record)?;
        let has_findings = |scan: &&ScanStatus| scan.is_complete() || scan.counts() != SeverityCounts::default();
        Ok(ImageDetail {
            image_scan_status: scan.as_ref().map(status_shape),
            image_scan_findings_summary: scan.as_ref().filter(has_findings).and_then(summary_shape),
            ..detail(image, &registry_id, &input.repository_name)
        })
    };
    Ok(DescribeImagesOutput {
        image_details: found.into_iter().map(shape).collect::<Result<_, ServiceError>>()?,
        next_token: next.map(|digest| token::<DescribeImages>(call, &digest.to_string())).transpose()?,
    })
}

/// Returns whether a filter asks for images that are being restored from the archive (`ACTIVATING`). Such a filter
/// matches nothing, because restoring is immediate here.
pub(in crate::aws) fn wants_activating(status: Option<&str>) -> bool {
    status == Some("ACTIVATING")
}

/// Converts a status filter: `Some(true)` selects archived images, `Some(false)` active ones, and `None` both.
pub(in crate::aws) fn archived(status: Option<&str>) -> Option<bool> {
    match status {
        Some("ANY") => None,
        Some("ARCHIVED") => Some(true),
        _ => Some(false),
    }
}

fn filter(filter: Option<&ImagesFilter>) -> ImageFilter {
    let (tags, status) = filter.map_or((None, None), |f| (f.tag_status.as_deref(), f.image_status.as_deref()));
    ImageFilter {
        tagged: match tags {
            Some("TAGGED") => Some(true),
            Some("UNTAGGED") => Some(false),
            _ => None,
        },
        archived: archived(status),
    }
}

/// Parses an image identifier.
///
/// # Errors
/// Fails if it has neither tag nor digest, or if either is malformed.
pub(in crate::aws) fn image_id(id: &ImageIdentifier, repository: &str, registry_id: &str) -> Result<ImageId, Failure> {
    let (digest, tag) = (id.image_digest.as_deref(), id.image_tag.as_deref());
    if digest.is_none() && tag.is_none() {
        let why = "Invalid request parameters: both tag and digest cannot be null";
        return Err(InvalidParameter::new("imageIds", why).into());
    }
    if digest.is_some_and(|digest| !is_digest(digest)) {
        let why = "image digest should satisfy the regex '[a-zA-Z0-9-_+.]+:[a-fA-F0-9]+'";
        return Err(InvalidParameter::new("imageIds", why).into());
    }
    let absent = || Failure::Aws(image_not_found(repository, digest, tag, registry_id));
    Ok(ImageId {
        digest: digest.map(|digest| digest.parse()).transpose().map_err(|_| absent())?,
        tag: tag.map(|tag| tag.parse()).transpose().map_err(|_| absent())?,
    })
}

pub(in crate::aws) fn status(archive: &ArchiveRecord) -> &'static str {
    if archive.archived { "ARCHIVED" } else { "ACTIVE" }
}

fn detail(image: ImageView, registry_id: &str, repository: &str) -> ImageDetail {
    let ImageView { record, tags, archive } = image;
    let tags: Vec<String> = tags.iter().map(ToString::to_string).collect();
    ImageDetail {
        registry_id: registry_id.to_owned(),
        repository_name: repository.to_owned(),
        image_digest: record.digest.to_string(),
        image_tags: (!tags.is_empty()).then_some(tags),
        image_size_in_bytes: Some(record.size.0),
        image_pushed_at: record.pushed_at.seconds(),
        image_manifest_media_type: Some(record.media_type.0),
        artifact_media_type: record.artifact_type.map(|media_type| media_type.0),
        last_recorded_pull_time: record.last_pulled_at.map(|at| at.seconds()),
        subject_manifest_digest: record.subject.map(|digest| digest.to_string()),
        image_status: Some(status(&archive).to_owned()),
        last_archived_at: archive.archived_at.map(|at| at.seconds()),
        last_activated_at: archive.activated_at.map(|at| at.seconds()),
        ..ImageDetail::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest() -> Digest {
        format!("sha256:{}", "ab".repeat(32)).parse().unwrap()
    }

    #[test]
    fn positions_round_trip() {
        for tag in [None, Some("v1".parse().unwrap())] {
            let position = ListEntry { digest: digest(), tag };
            assert_eq!(ListEntry::parse(&position.key()).unwrap(), position);
        }
        for bad in ["", "x", "x y", &format!("{} .bad", digest())] {
            assert!(ListEntry::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn impossible_image_ids_are_not_found_and_malformed_ones_are_invalid() {
        let code = |digest: Option<&str>, tag: Option<&str>| {
            let id = ImageIdentifier { image_digest: digest.map(str::to_owned), image_tag: tag.map(str::to_owned) };
            match image_id(&id, "a/b", "000000000000") {
                Ok(_) => "",
                Err(Failure::Aws(error)) => error.code().0,
                Err(Failure::Service(_)) => "service",
            }
        };
        assert_eq!(code(Some(&digest().to_string()), Some("v1")), "");
        assert_eq!(code(None, None), "InvalidParameterException");
        assert_eq!(code(Some("junk"), None), "InvalidParameterException");
        assert_eq!(code(Some("sha256:aa"), None), "ImageNotFoundException");
        assert_eq!(code(None, Some("no tag")), "ImageNotFoundException");
    }
}
