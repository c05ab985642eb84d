//! Keeps managed signatures from hiding a team's own.
//!
//! cosign 3 ignores an image's tags `.sig` and `.att` as soon as it finds a bundle. For an image with such tags, cosign
//! therefore gets the managed signatures in the `.sig` tag instead. The stored tag stays the team's, because a second
//! writer could overwrite a signature, or take an immutable tag, and a copy would outlive a signature's deletion.

use bytes::Bytes;
use flotilla_base::store::PAGE_ROWS;
use flotilla_oci::{Algorithm, Digest, MediaType, Name, SIGNATURE_ENDING, Tag};
use flotilla_signature::{BUNDLE, OwnSignatures, TAG_ANNOTATION, add_to_tag, remove_from_tag};

use super::{ManagedSigning, digest_of};
use crate::{Freshness, Permit, Referrer, ServedManifest, ServiceError, Source, referrers::describe};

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
        for mut bundle in self.bundles(repository, image)? {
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
        let Some(image) = self.signed_image(repository, tag)? else { return pulled };
        let (_, values) = self.moved_bundles(permit, repository, &image).await?;
        let Some(bytes) = add_to_tag(stored, &image, &values).map(Bytes::from) else { return pulled };
        Ok(ServedManifest {
            digest: digest_of(Algorithm::Sha256, &bytes).ok_or(ServiceError::Unexpected("computing a digest"))?,
            media_type: MediaType(MediaType::OCI_MANIFEST.to_owned()),
            bytes,
            freshness: Freshness::Hit,
            source: Source::Local,
            upstream_status: None,
        })
    }

    /// Returns the manifest that cosign pushes under a tag, without the repository's managed signatures. Returns `None`
    /// if nothing else remains, and the tag does not exist.
    pub async fn remove_from_tag(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        tag: &Tag,
        pushed: Bytes,
    ) -> Result<Option<Bytes>, ServiceError> {
        let Some(image) = self.signed_image(repository, tag)? else { return Ok(Some(pushed)) };
        let bundles = self.bundles(repository, &image)?.into_iter();
        let values = Vec::from_iter(bundles.filter_map(|mut bundle| bundle.annotations.remove(TAG_ANNOTATION)));
        let stored = match self.push.view.load().tables().tag(repository, tag)? {
            Some(tagged) => self.push.view.load().tables().manifest_bytes(&tagged.digest)?,
            None => None,
        };
        match remove_from_tag(stored.as_deref().unwrap_or_default(), &pushed, &values) {
            OwnSignatures::AsPushed => Ok(Some(pushed)),
            OwnSignatures::AsStored => Ok(stored),
            OwnSignatures::Extracted(own) => {
                let incarnation = self.push.ensure_repository(permit, repository).await?;
                for (digest, bytes) in own.blobs {
                    self.store_blob(repository, incarnation, digest, bytes).await?;
                }
                Ok(Some(own.manifest.into()))
            }
        }
    }

    /// Returns the image whose `.sig` tag this is.
    fn signed_image(&self, repository: &Name, tag: &Tag) -> Result<Option<Digest>, ServiceError> {
        let image = self.push.view.load().tables().subject_of_tag(repository, tag)?;
        Ok(image.filter(|image| image.attachment_tag(SIGNATURE_ENDING) == *tag))
    }

    fn bundles(&self, repository: &Name, image: &Digest) -> Result<Vec<Referrer>, ServiceError> {
        let view = self.push.view.load();
        let referrers = view.tables().referrers(repository, image, None, PAGE_ROWS)?.into_iter();
        let bundles = referrers.filter(|it| it.artifact_type.as_ref().is_some_and(|it| it.0 == BUNDLE));
        Ok(bundles.map(|record| describe(&view.tables(), repository, record)).collect::<Result<_, _>>()?)
    }
}
