//! Finds the signatures that *follow* an image: they stay as long as it does, and are deleted with it. From level 16,
//! these are its managed signatures and its cached ones.

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Manifest, Name};
use flotilla_registry::image::{ImageRecord, Provenance};

use super::Tables;

impl Tables<'_> {
    /// Returns the stored signatures that follow `image`.
    pub fn following_signatures(&self, name: &Name, image: &Digest) -> Result<Vec<Digest>, StoreError> {
        let mut found = Vec::new();
        for attachment in self.attachments(name, image)? {
            if let Some(record) = self.image(name, &attachment)?
                && self.followed_image(name, &record)? == Some(*image)
            {
                found.push(attachment);
            }
        }
        Ok(found)
    }

    /// Returns the stored image that `signature` follows, or `None` if it is no such signature.
    pub fn followed_image(&self, name: &Name, signature: &ImageRecord) -> Result<Option<Digest>, StoreError> {
        let is_cached = signature.provenance == Provenance::Cached;
        if !is_cached && signature.subject.is_none() {
            return Ok(None);
        }
        let tags = self.tags_of(name, &signature.digest)?;
        let (meta, named) = (self.meta()?, tags.first().map_or(Ok(None), |tag| self.subject_of_tag(name, tag))?);
        let Some(digest) = signature.subject.or(named) else { return Ok(None) };
        // A signature with a tag of its own choosing is wanted for its own sake.
        if tags.iter().any(|tag| meta.subject_in(tag) != Some(digest.short())) || !meta.signs_images() {
            return Ok(None);
        }
        if self.image(name, &digest)?.is_none() {
            return Ok(None);
        }
        let follows = match is_cached {
            true => self.parsed_manifest(signature)?.as_ref().is_some_and(Manifest::holds_signatures),
            false => self.managed_signatures(name, &digest)?.contains(&signature.digest),
        };
        Ok(follows.then_some(digest))
    }
}
