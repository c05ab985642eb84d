//! Names the images that stay when their index or their subject is deleted, as they do in ECR. A workload may run one
//! by its digest.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_aws::{
    ecr::{
        DescribeImages, DescribeImagesInput, ImageIdentifier, ListImageReferrers, ListImageReferrersInput,
        SubjectIdentifier,
    },
    flotilla::{CheckImages, CheckImagesInput, MAX_CHECKED_IMAGES},
};
use flotilla_oci::{Digest, MediaType, Walk};
use futures_util::future::join_all;

use crate::{
    error::CliError,
    output::plain,
    session::{Session, WARNING, paged},
};

paged!(ListImageReferrers, referrers);

/// The tags and the children of a repository's images before a deletion.
#[derive(Default)]
pub(super) struct Relations {
    tags: BTreeMap<Digest, Vec<String>>,
    children: BTreeMap<Digest, Vec<Digest>>,
}

impl Relations {
    /// Lists the whole repository, unless none of the images `ids` is an index.
    pub(super) async fn read(repository: &str, ids: &[ImageIdentifier], session: &Session) -> Result<Self, CliError> {
        let (mut found, mut indexes) = (Self::default(), Vec::new());
        let input = DescribeImagesInput { repository_name: repository.to_owned(), ..Default::default() };
        let named = session
            .call::<DescribeImages>(&DescribeImagesInput { image_ids: Some(ids.to_vec()), ..input.clone() })
            .await;
        let is_index = |media_type: Option<String>| media_type.is_some_and(|it| MediaType(it).is_index());
        if named.is_ok_and(|named| !named.image_details.into_iter().any(|it| is_index(it.image_manifest_media_type))) {
            return Ok(found);
        }
        for image in session.call_all::<DescribeImages>(input).await?.image_details {
            found.tags.extend(image.image_digest.parse().ok().zip(Some(image.image_tags.unwrap_or_default())));
            indexes.extend(is_index(image.image_manifest_media_type).then_some(image.image_digest));
        }
        for page in indexes.chunks(MAX_CHECKED_IMAGES) {
            let input = CheckImagesInput {
                blocks_only: None,
                repository_name: repository.to_owned(),
                image_digests: page.to_vec(),
            };
            for (index, listed) in session.call::<CheckImages>(&input).await?.children {
                let listed = listed.iter().filter_map(|child| child.image_digest.parse().ok()).collect();
                found.children.extend(index.parse().ok().zip(Some(listed)));
            }
        }
        Ok(found)
    }

    /// Returns a warning about the untagged images that only the `deleted` ones listed.
    pub(super) fn warning(&self, repository: &str, deleted: &[ImageIdentifier]) -> Option<String> {
        let is_untagged = |image: &Digest| {
            self.tags
                .get(image)
                .is_some_and(|tags| tags.iter().all(|tag| deleted.iter().any(|id| id.image_tag.as_ref() == Some(tag))))
        };
        let gone: BTreeSet<_> =
            deleted.iter().filter_map(|id| id.image_digest.as_ref()?.parse().ok()).filter(is_untagged).collect();
        let below = |roots: Vec<Digest>| {
            Walk::reach(roots, |index| Ok::<_, ()>(self.children.get(index).cloned().unwrap_or_default())).ok()
        };
        let parts = below(gone.iter().copied().collect())?;
        let needed = below(self.tags.keys().filter(|it| !parts.contains(it) || !is_untagged(it)).copied().collect())?;
        let mut left = Vec::from_iter(parts.difference(&needed).filter(|it| is_untagged(it) && !gone.contains(it)));
        // An index must be deleted before its images.
        left.sort_by_cached_key(|image| std::cmp::Reverse(below(vec![**image]).map(|parts| parts.len())));
        let names: String = left.iter().map(|image| format!(" {repository}@{image}")).collect();
        let text = "the images of a deleted index stay, and still count towards quotas. To free their bytes, run";
        (!left.is_empty()).then(|| format!("{WARNING}{text}: flotilla image delete{names}"))
    }
}

/// Returns a warning about the attachments that have outlived the `deleted` images.
pub(super) async fn attachments_warning(
    repository: &str,
    deleted: &[ImageIdentifier],
    session: &Session,
) -> Option<String> {
    let describe = async |image_digest: Option<String>, image_tag: Option<String>| {
        let image_ids = Some(vec![ImageIdentifier { image_digest, image_tag }]);
        let input = DescribeImagesInput { repository_name: repository.to_owned(), image_ids, ..Default::default() };
        session.call::<DescribeImages>(&input).await
    };
    let mut names = String::new();
    for digest in BTreeSet::from_iter(deleted.iter().filter_map(|id| id.image_digest.clone())) {
        // An image stays if just one of its tags was deleted.
        if !describe(Some(digest.clone()), None).await.is_err_and(|error| error.is_not_found()) {
            continue;
        }
        let tags = Vec::from_iter(digest.parse::<Digest>().iter().flat_map(Digest::attachment_tags));
        let tagged = join_all(tags.iter().map(|tag| describe(None, Some(tag.to_string()))));
        let (repository_name, subject_id) = (repository.to_owned(), SubjectIdentifier { image_digest: digest });
        let input = ListImageReferrersInput { repository_name, subject_id, ..Default::default() };
        let (tagged, listed) = tokio::join!(tagged, session.call_all::<ListImageReferrers>(input));
        // The tags come first, because one of them may name an index that keeps the referrers from being deleted.
        let tags = tags.iter().zip(tagged).filter(|(_, found)| found.is_ok());
        names.extend(tags.map(|(tag, _)| format!(" {repository}:{tag}")));
        let referrers = listed.map(|listed| listed.referrers).unwrap_or_default();
        names.extend(referrers.iter().map(|it| format!(" {repository}@{}", plain(&it.digest))));
    }
    let text = "the attachments of a deleted image stay, and still count towards quotas. To free their bytes, run";
    (!names.is_empty()).then(|| format!("{WARNING}{text}: flotilla image delete{names}"))
}
