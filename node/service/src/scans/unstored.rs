//! Counts the images that run somewhere, but have no content here that a search could read.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::store::StoreError;
use flotilla_oci::{Digest, Name};
use flotilla_registry::Prefix;
use flotilla_state::View;

use super::{READ_FINDINGS, Scans, unsearched::covers};
use crate::Authorizer;

impl Scans {
    /// Counts the images in use that were deleted, or are an index without any stored platform.
    pub(super) async fn count_unstored(&self, authorizer: &Authorizer<'_>, prefix: &Prefix) -> Result<u64, StoreError> {
        let (view, prefix, mut all) = (self.view.load(), prefix.clone(), 0);
        for (name, images) in self.blocking.run(move || unstored(&view, &prefix)).await? {
            if authorizer.is_allowed_on_name(READ_FINDINGS, &name)? {
                all += images;
            }
        }
        Ok(all)
    }
}

fn unstored(view: &View, prefix: &Prefix) -> Result<BTreeMap<Name, u64>, StoreError> {
    let (mut used, mut counts) = (BTreeSet::new(), BTreeMap::new());
    for reporter in view.tables().reporters()? {
        view.tables().visit_marks(&reporter.cluster, |repository, digest, mark| {
            if mark.ended_at.is_none() && covers(view, prefix, &repository) {
                used.insert((repository, digest));
            }
        })?;
    }
    for (repository, digest) in used {
        if !has_content(view, &repository, digest)? {
            *counts.entry(repository).or_default() += 1;
        }
    }
    Ok(counts)
}

fn has_content(view: &View, repository: &Name, image: Digest) -> Result<bool, StoreError> {
    for part in view.tables().with_parts(repository, image)? {
        if view.tables().image(repository, &part)?.is_some_and(|record| !record.media_type.is_index()) {
            return Ok(true);
        }
    }
    Ok(false)
}
