//! Applies the quotas to the repositories, templates, cache rules and images that a dry run would create.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::ByteLen;
use flotilla_oci::{Descriptor, Digest, Name};
use flotilla_registry::{ByteLimit, Quota, Refusal};
use flotilla_state::View;
use parking_lot::Mutex;

use super::window::DigestSet;
use crate::ServiceError;

/// The things that a dry run would have created so far.
#[derive(Default)]
pub struct Planned {
    /// The names, by the name of their quota.
    names: Mutex<BTreeMap<&'static str, BTreeSet<String>>>,
    /// The blobs below each prefix that has a limit, and the bytes that they would add to it.
    blobs: Mutex<BTreeMap<String, (DigestSet, u64)>>,
}

/// The number of images that a dry run would have added to one repository, and of the tags for each image.
#[derive(Default)]
pub(super) struct PlannedImages {
    images: u64,
    tags: BTreeMap<Digest, u64>,
}

impl Planned {
    /// Counts `name` against a quota. A repeated step counts once.
    ///
    /// # Errors
    /// `Refused(Limit)` if the stored and the planned names fill the quota.
    pub fn add(&self, view: &View, quota: Quota, name: &str) -> Result<(), ServiceError> {
        let stored = match quota {
            Quota::Repositories => view.tables().repository_count()?,
            Quota::Templates => view.templates.iter().count() as u64,
            Quota::CacheRules => view.rules.iter().count() as u64,
            _ => return Err(ServiceError::Unexpected("a quota of the registry")),
        };
        let mut planned = self.names.lock();
        let names = planned.entry(quota.name()).or_default();
        if !names.contains(name) {
            check_room(view, quota, stored + names.len() as u64)?;
            names.insert(name.to_owned());
        }
        Ok(())
    }

    /// Counts an image's blobs against the limits of the prefixes above its repository.
    fn add_blobs(&self, view: &View, repository: &Name, blobs: &[Descriptor]) -> Result<(), ServiceError> {
        let (mut planned, mut additions) = (self.blobs.lock(), Vec::new());
        for ByteLimit { prefix, limit } in view.tables().byte_limits(repository)?.into_iter().rev() {
            let (counted, bytes) = planned.entry(prefix.as_str().to_owned()).or_default();
            let new = blobs.iter().filter(|it| !counted.contains(&it.digest)).map(|it| (it.digest, it.size)).collect();
            // Any addition exceeds a limit of zero, so this returns the bytes that the prefix lacks.
            let no_room = [ByteLimit { prefix, limit: ByteLen(0) }];
            let Some(mut need) = view.tables().exceeded_limit(&no_room, &new)? else { continue };
            (need.used.0, need.limit) = (need.used.0.saturating_add(*bytes), limit);
            if need.used.0.saturating_add(need.added.0) > limit.0 {
                return Err(Refusal::OverLimit(Box::new(need)).into());
            }
            additions.push(need);
        }
        for need in additions {
            let (counted, bytes) = planned.entry(need.prefix.as_str().to_owned()).or_default();
            *bytes = bytes.saturating_add(need.added.0);
            blobs.iter().for_each(|blob| _ = counted.insert(&blob.digest));
        }
        Ok(())
    }
}

impl PlannedImages {
    pub(super) fn add_image(
        &mut self,
        view: &View,
        all: &Planned,
        repository: &Name,
        blobs: &[Descriptor],
    ) -> Result<(), ServiceError> {
        check_room(view, Quota::PushedImages, view.tables().pushed_images(repository)? + self.images)?;
        all.add_blobs(view, repository, blobs)?;
        self.images += 1;
        Ok(())
    }

    pub(super) fn add_tag(&mut self, view: &View, repository: &Name, digest: Digest) -> Result<(), ServiceError> {
        let tags = self.tags.entry(digest).or_default();
        check_room(view, Quota::TagsPerImage, view.tables().tags_of(repository, &digest)?.len() as u64 + *tags)?;
        *tags += 1;
        Ok(())
    }
}

fn check_room(view: &View, quota: Quota, used: u64) -> Result<(), ServiceError> {
    let limit = view.documents.limit(quota);
    if used < limit { Ok(()) } else { Err(Refusal::Limit { what: quota.description().into(), limit }.into()) }
}
