//! Decides whether an image or a tag outlives its deletion in another cluster. The state machine applies this rule, so
//! a change needs a new level.

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name, Reference};
use flotilla_registry::replica::Removal;

use super::Tables;
use crate::Arrival;

/// The reason why an image or a tag outlives its deletion in another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spared {
    /// No client named it, and it is needed here in a way that its [`crate::DeletionCause`] respects.
    Needed,
    /// Another caller has pushed the image or tag since the deletion.
    PushedSince,
}

impl Tables<'_> {
    /// Returns the reason, if any, why a deletion in the cluster of `account` must not follow.
    pub fn spares(
        &self,
        name: &Name,
        reference: &Reference,
        account: &str,
        removal: Removal,
    ) -> Result<Option<Spared>, StoreError> {
        let is_theirs = |arrival: Option<Arrival>| arrival.is_some_and(|arrival| arrival.is_replica_of(account));
        let Some(digest) = self.digest_named(name, reference)? else { return Ok(None) };
        let (mut tags, mut tagged_at, mut pushed_at) = (self.tags_of(name, &digest)?, None, None);
        tags.retain(|tag| reference.tag().is_none_or(|named| named == tag));
        for tag in &tags {
            if !is_theirs(self.tag_arrival(name, tag, &digest)?) {
                tagged_at = tagged_at.max(self.tag(name, tag)?.map(|record| record.moved_at));
            }
        }
        if reference.tag().is_none() && !is_theirs(self.arrival(name, &digest)?) {
            pushed_at = self.image(name, &digest)?.map(|image| image.pushed_at);
        }
        if tagged_at.max(pushed_at) > Some(removal.deleted_at) {
            return Ok(Some(Spared::PushedSince));
        }
        if !removal.is_expiry {
            let is_tagged = removal.is_by_last_tag && reference.tag().is_none() && tagged_at.is_some();
            return Ok(is_tagged.then_some(Spared::Needed));
        }
        let mut subjects = Vec::new();
        for tag in &tags {
            subjects.extend(self.subject_of_tag(name, tag)?);
        }
        if reference.tag().is_none()
            && let Some(subject) = self.image(name, &digest)?.and_then(|it| it.subject)
        {
            subjects.extend(self.image(name, &subject)?.map(|it| it.digest));
        }
        let is_attached = subjects.iter().any(|subject| *subject != digest);
        let is_needed = tagged_at.is_some() || is_attached || self.images_in_use(name)?.contains(&digest);
        Ok(is_needed.then_some(Spared::Needed))
    }

    /// Returns the digest that a reference stands for. The repository may lack an image that is named by its digest.
    pub fn digest_named(&self, name: &Name, reference: &Reference) -> Result<Option<Digest>, StoreError> {
        match reference {
            Reference::Digest(digest) => Ok(Some(*digest)),
            Reference::Tag(tag) => Ok(self.tag(name, tag)?.map(|record| record.digest)),
        }
    }
}
