//! Keeps managed signatures from hiding a team's own.
//!
//! cosign 3 ignores an image's tags `.sig` and `.att` as soon as it finds a bundle. For an image with such tags, cosign
//! therefore gets the managed signatures in the `.sig` tag instead. The stored tag stays the team's, because a second
//! writer could overwrite a signature, or take an immutable tag.

use bytes::Bytes;
use flotilla_base::store::PAGE_ROWS;
use flotilla_oci::{Algorithm, Digest, MediaType, Name, SIGNATURE_ENDING, Tag};
use flotilla_signature::{BUNDLE, TAG_ANNOTATION, add_to_tag};

use super::{ManagedSigning, digest_of};
use crate::{Freshness, Permit, ServedManifest, ServiceError, Source, referrers::describe};

impl ManagedSigning {
    /// Returns the bundles that cosign gets in the `.sig` tag, and their signatures. There are none unless the image
    /// has one of cosign's tags, and all its bundles can move.
    pub async fn moved_bundles(
        &self,
        _: Permit<'_>,
        repository: &Name,
        image: &Digest,
    ) -> Result<(Vec<Digest>, Vec<String>), ServiceError> {
        let (view, mut moved) = (self.push.view.load(), Default::default());
        let tagged = |ending| view.tables().tag(repository, &image.attachment_tag(ending));
        if tagged(SIGNATURE_ENDING)?.or(tagged(".att")?).is_none() {
            return Ok(moved);
        }
        let referrers = view.tables().referrers(repository, image, None, PAGE_ROWS)?;
        for record in referrers.into_iter().filter(|it| it.artifact_type.as_ref().is_some_and(|it| it.0 == BUNDLE)) {
            let mut bundle = describe(&view.tables(), repository, record)?;
            if !bundle.is_archived
                && self.push.servable.check_manifest(repository, None, Some(&bundle.digest)).await.is_ok()
            {
                let Some(value) = bundle.annotations.remove(TAG_ANNOTATION) else { return Ok(Default::default()) };
                moved.extend([(bundle.digest, value)]);
            }
        }
        Ok(moved)
    }

    /// Adds the managed signatures to cosign's answer for a `.sig` tag, and returns any other answer unchanged.
    pub async fn add_to_tag(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        tag: &Tag,
        pulled: Result<ServedManifest, ServiceError>,
    ) -> Result<ServedManifest, ServiceError> {
        let stored = match &pulled {
            Ok(served) => &served.bytes[..],
            Err(ServiceError::NoManifest { .. }) => &[],
            Err(_) => return pulled,
        };
        let Some(bytes) = self.extended(permit, repository, tag, stored).await? else { return pulled };
        Ok(ServedManifest {
            digest: digest_of(Algorithm::Sha256, &bytes).ok_or(ServiceError::Unexpected("computing a digest"))?,
            media_type: MediaType(MediaType::OCI_MANIFEST.to_owned()),
            bytes,
            freshness: Freshness::Hit,
            source: Source::Local,
            upstream_status: None,
        })
    }

    /// Returns the stored manifest of a tag if cosign writes back what it was shown, and otherwise `pushed`.
    pub async fn undo_addition(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        tag: &Tag,
        pushed: Bytes,
    ) -> Result<Bytes, ServiceError> {
        let Some(tagged) = self.push.view.load().tables().tag(repository, tag)? else { return Ok(pushed) };
        let stored = self.push.view.load().tables().manifest_bytes(&tagged.digest)?.unwrap_or_default();
        let shown = self.extended(permit, repository, tag, &stored).await?;
        Ok(if shown.as_ref() == Some(&pushed) { stored } else { pushed })
    }

    async fn extended(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        tag: &Tag,
        stored: &[u8],
    ) -> Result<Option<Bytes>, ServiceError> {
        let image = self.push.view.load().tables().subject_of_tag(repository, tag)?;
        let Some(image) = image.filter(|image| image.attachment_tag(SIGNATURE_ENDING) == *tag) else { return Ok(None) };
        let (_, values) = self.moved_bundles(permit, repository, &image).await?;
        Ok(add_to_tag(stored, &image, &values).map(Bytes::from))
    }
}
