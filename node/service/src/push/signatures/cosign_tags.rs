//! Keeps managed signatures from hiding a team's own.
//!
//! cosign 3 ignores an image's tags `.sig` and `.att` as soon as it finds a bundle. For an image with such tags, cosign
//! therefore gets the managed signatures in the `.sig` tag instead. The stored tag stays the team's, because a second
//! writer could overwrite a signature, or take an immutable tag.

use flotilla_base::store::StoreError;
use flotilla_oci::{Algorithm, Digest, MediaType, Name, SIGNATURE_ENDING, Tag};
use flotilla_registry::document::SigningProfile;
use flotilla_signature::{BUNDLE, add_to_tag};
use flotilla_state::{SigningState, View};

use super::{ManagedSigning, digest_of};
use crate::{Freshness, Permit, Referrer, ServedManifest, ServiceError, Source};

impl ManagedSigning {
    /// Removes the managed bundles from a list for cosign, unless the image has a user's bundle too.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn hide_bundles(
        &self,
        repository: &Name,
        image: &Digest,
        listed: &mut Vec<Referrer>,
    ) -> Result<(), ServiceError> {
        let (view, is_bundle) =
            (self.push.view.load(), |it: &Referrer| it.artifact_type.as_ref().is_some_and(|it| it.0 == BUNDLE));
        let records = view.tables().signing_statuses(repository, image)?;
        let managed =
            Vec::from_iter(records.into_iter().flat_map(|record| [record.signatures, record.superseded]).flatten());
        if has_tags(&view, repository, image)? && listed.iter().all(|it| !is_bundle(it) || managed.contains(&it.digest))
        {
            listed.retain(|it| !is_bundle(it));
        }
        Ok(())
    }

    /// Adds the managed signatures to cosign's answer for a `.sig` tag, and returns any other answer unchanged.
    ///
    /// # Errors
    /// Fails as `pulled` does, or if the state cannot be read.
    pub async fn add_to_tag(
        &self,
        _: Permit<'_>,
        repository: &Name,
        tag: &Tag,
        pulled: Result<ServedManifest, ServiceError>,
    ) -> Result<ServedManifest, ServiceError> {
        let stored = match &pulled {
            Ok(served) => &served.bytes[..],
            Err(ServiceError::NoManifest { .. }) => &[],
            Err(_) => return pulled,
        };
        let (view, mut keys) = (self.push.view.load(), Vec::new());
        let image = view.tables().subject_of_tag(repository, tag)?;
        let Some(image) = image.filter(|image| image.attachment_tag(SIGNATURE_ENDING) == *tag) else { return pulled };
        for record in view.tables().signing_statuses(repository, &image)? {
            let mut counts = record.state == SigningState::Complete && has_tags(&view, repository, &image)?;
            for signature in &record.signatures {
                counts &= self.push.servable.check_manifest(repository, None, Some(signature)).await.is_ok();
            }
            let profile = view
                .documents
                .get::<SigningProfile>(&record.profile)
                .filter(|it| counts && it.version == record.version);
            let key = profile.and_then(|profile| self.profiles.private_key(profile).ok());
            keys.extend(key.map(|key| (format!("{}/{}", record.profile, record.version), key)));
        }
        if keys.is_empty() {
            return pulled;
        }
        let failed = || ServiceError::Unexpected("adding a managed signature to a tag");
        let bytes = add_to_tag(stored, repository.as_str(), &image, &keys).map_err(|_| failed())?;
        Ok(ServedManifest {
            digest: digest_of(Algorithm::Sha256, &bytes).ok_or_else(failed)?,
            media_type: MediaType(MediaType::OCI_MANIFEST.to_owned()),
            bytes: bytes.into(),
            freshness: Freshness::Hit,
            source: Source::Local,
            upstream_status: None,
        })
    }
}

fn has_tags(view: &View, repository: &Name, image: &Digest) -> Result<bool, StoreError> {
    let tagged = |ending| view.tables().tag(repository, &image.attachment_tag(ending));
    Ok(tagged(SIGNATURE_ENDING)?.or(tagged(".att")?).is_some())
}
