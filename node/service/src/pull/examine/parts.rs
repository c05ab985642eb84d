//! Finds out which of an image's blobs and child manifests are stored.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_aws::flotilla::PullSettingKind as Setting;
use flotilla_base::store::StoreError;
use flotilla_oci::{Descriptor, Digest, Manifest, Platform, Walk};
use flotilla_registry::{cache_rule::Target, image::Provenance};
use flotilla_transfer::Presence;

use crate::{
    BlobState, ExplainedBlob, ExplainedStep, RequestedContent, ServiceError, Step,
    pull::{Pull, ServedManifest},
};

const MAX_NAMED_PLATFORMS: usize = 16;

/// The children and blobs of one stored manifest.
struct Contents {
    children: Vec<Descriptor>,
    blobs: Vec<Descriptor>,
    /// The blobs that a pull cannot get, because no link covers them and no upstream can prove them.
    unproven: BTreeSet<Digest>,
    /// The state of a part that is not stored.
    absent: BlobState,
}

impl Pull {
    /// Returns what a manifest names. A child has the worst state among its own parts, at any depth.
    pub(super) async fn parts_of(
        &self,
        target: &Target,
        image: &ServedManifest,
    ) -> Result<Vec<ExplainedBlob>, ServiceError> {
        let (stored, order) = self.stored_contents(target, image)?;
        let (transfer, mut presence) = (&self.context.transfer, BTreeMap::new());
        let blobs = stored.values().flat_map(|contents| &contents.blobs).map(|blob| blob.digest).collect();
        for blob in transfer.stored_nowhere(blobs).await.map_err(ServiceError::Transfer)? {
            presence.insert(blob, transfer.presence(&blob).await.map_err(ServiceError::Transfer)?);
        }
        let (mut states, mut parts) = (BTreeMap::new(), Vec::new());
        for digest in order {
            let Contents { children, blobs, unproven, absent } = &stored[&digest];
            let children = children.iter().map(|child| (child, *states.get(&child.digest).unwrap_or(absent)));
            let blobs = blobs.iter().map(|blob| match presence.get(&blob.digest) {
                _ if unproven.contains(&blob.digest) => (blob, BlobState::Missing),
                None | Some(Presence::Complete) => (blob, BlobState::Stored),
                Some(Presence::Growing) => (blob, BlobState::Growing),
                Some(Presence::Absent) => (blob, *absent),
            });
            let explained =
                |(part, state): (&Descriptor, _)| ExplainedBlob { digest: part.digest, size: part.size, state };
            parts = children.chain(blobs).map(explained).collect();
            states.insert(digest, parts.iter().map(|part| part.state).max().unwrap_or(BlobState::Stored));
        }
        Ok(parts)
    }

    /// Reads the image's stored manifests. Also returns their digests with children first, and so the image's last.
    fn stored_contents(
        &self,
        target: &Target,
        image: &ServedManifest,
    ) -> Result<(BTreeMap<Digest, Contents>, Vec<Digest>), StoreError> {
        let (view, name) = (self.context.view.load(), &target.repository);
        let (tables, mut walk, mut stored) = (view.tables(), Walk::new([image.digest]), BTreeMap::new());
        while let Some(digest) = walk.next() {
            let record = tables.image(name, &digest)?;
            let manifest = match &record {
                Some(record) => tables.parsed_manifest(record)?,
                // Without a majority, the state may lack the image.
                None if digest == image.digest => Manifest::parse(Some(&image.media_type.0), &image.bytes).ok(),
                None => None,
            };
            let Some(manifest) = manifest else { continue };
            walk.descend(digest, &manifest);
            let is_fetchable = target.origin.is_some() && record.is_none_or(|it| it.provenance == Provenance::Cached);
            let absent = if is_fetchable { BlobState::Fetchable } else { BlobState::Missing };
            let (blobs, mut unproven) = (tables.blobs_of(name, &manifest)?, BTreeSet::new());
            for blob in blobs.iter().filter(|_| !is_fetchable) {
                if self.context.servable.link(name, &blob.digest)?.is_none()
                    && self.alias_holding(target, RequestedContent::Blob(&blob.digest))?.is_none()
                {
                    unproven.insert(blob.digest);
                }
            }
            stored.insert(digest, Contents { children: manifest.children, blobs, unproven, absent });
        }
        Ok((stored, walk.children_first().concat()))
    }
}

/// Returns the step for the `parts` of `image`. It fails if any platform does, because the client's is unknown.
pub(super) fn examine_blobs(target: &Target, image: &ServedManifest, parts: &[ExplainedBlob]) -> ExplainedStep {
    let with = |state| parts.iter().filter(move |part| part.state == state).map(|part| part.digest);
    let stored = format!("{} of {} are stored", with(BlobState::Stored).count(), parts.len());
    let missing = Vec::from_iter(with(BlobState::Missing));
    if missing.is_empty() {
        return ExplainedStep::ok(Step::Blobs, stored);
    }
    let mut text = format!("{stored}; {} are missing, and no rule can fetch them", missing.len());
    let (digests, mut platforms) = (BTreeSet::from_iter(missing), Platform::of_index(&image.bytes));
    platforms.retain(|(child, platform)| digests.contains(child) && platform.os != "unknown");
    if !platforms.is_empty() {
        let names = Vec::from_iter(platforms.iter().take(MAX_NAMED_PLATFORMS).map(|(_, it)| it.to_string()));
        let more = if platforms.len() > names.len() { " and more" } else { "" };
        text = format!("{text}, so pulls fail for {}{more}", names.join(", "));
    }
    let hint = match &target.filtered_by {
        Some(rule) => format!("let rule '{rule}' fetch what was never cached, or push the image again"),
        None => "push the image again, or recreate the cache rule that fetched it".to_owned(),
    };
    ExplainedStep::failed(Step::Blobs, text, hint).due_to(Setting::CacheRules, "")
}
