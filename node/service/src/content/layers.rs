//! Describes the layers of a repository. The state has no index from layers to images, so this scans the repository's
//! manifests.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::{ByteLen, store::StoreError};
use flotilla_oci::{Descriptor, Digest, Manifest, MediaType, Name};
use flotilla_registry::image::ImageRecord;
use flotilla_state::Tables;

use crate::{Images, Permit, ServiceError};

/// Number of manifests to read before yielding to other tasks.
const PAGE_SIZE: usize = 50;
/// Number of pages of a repository's manifests that are searched for a layer. A layer that they do not name may lack
/// its media type, which is optional in the response.
const SEARCHED_PAGES: usize = 20;

/// A linked layer or configuration blob.
#[derive(Clone, Debug)]
pub struct StoredLayer {
    pub size: ByteLen,
    /// The media type with which an image's manifest lists the blob. `None` if no such manifest was found.
    pub media_type: Option<MediaType>,
    /// Whether the layer is used only by archived images of the repository. False if no image uses it.
    pub is_archived: bool,
}

impl Images {
    /// Returns the sizes of those layers that a client need not upload. Before it leaves out a layer without a link,
    /// this node catches up with the leader.
    ///
    /// # Errors
    /// Fails if the state cannot be read, the node cannot catch up, or the repository's key closes it.
    pub async fn stored_layers(
        &self,
        _: Permit<'_>,
        repository: &Name,
        digests: &[Digest],
    ) -> Result<BTreeMap<Digest, ByteLen>, ServiceError> {
        self.servable.check_open(repository).await?;
        let (mut sizes, mut has_caught_up) = (BTreeMap::new(), false);
        for digest in digests {
            if !has_caught_up && self.servable.link(repository, digest)?.is_none() {
                self.proposer.barrier().await?;
                has_caught_up = true;
            }
            sizes.extend(self.servable.link(repository, digest)?.map(|size| (*digest, size)));
        }
        for digest in self.servable.needing_upload(repository, &Vec::from_iter(sizes.keys().copied())).await? {
            sizes.remove(&digest);
        }
        Ok(sizes)
    }

    /// Describes each layer in `digests`. Layers that a client must upload are left out.
    ///
    /// # Errors
    /// Fails if the state cannot be read, or if this node cannot catch up with the leader.
    pub async fn layers(
        &self,
        permit: Permit<'_>,
        repository: &Name,
        digests: &[Digest],
    ) -> Result<BTreeMap<Digest, StoredLayer>, ServiceError> {
        let mut layers = BTreeMap::new();
        // The layers whose media type and archive status still have to be looked up in the repository's images. A layer
        // counts as archived only if all its images are. So it stays in this set until it is found in an image that is
        // not archived.
        let mut unresolved = BTreeSet::new();
        for (digest, size) in self.stored_layers(permit, repository, digests).await? {
            layers.insert(digest, StoredLayer { size, media_type: None, is_archived: false });
            let blob = self.view.load().tables().blob(&digest)?;
            if blob.is_some_and(|blob| blob.cached_references > 0 || blob.pushed_references > 0) {
                unresolved.insert(digest);
            }
        }
        // Below level 14, the state does not count a layer's images, so only a whole search shows that all are archived.
        let searches_all = {
            let view = self.view.load();
            !view.meta.knows_teams() && !view.tables().archives(repository, None, 1)?.is_empty()
        };
        let mut after = None;
        for _ in 0..if searches_all { usize::MAX } else { SEARCHED_PAGES } {
            if unresolved.is_empty() {
                return Ok(layers);
            }
            let view = self.view.load();
            let page = view.tables().images(repository, after.as_ref(), PAGE_SIZE)?;
            let Some(last) = page.last() else { return Ok(layers) };
            after = Some(last.digest);
            for image in &page {
                let is_archived =
                    view.tables().archive(repository, &image.digest)?.is_some_and(|archive| archive.archived);
                for blob in blobs_of(&view.tables(), image)? {
                    let Some(layer) = layers.get_mut(&blob.digest).filter(|_| unresolved.contains(&blob.digest)) else {
                        continue;
                    };
                    layer.media_type = Some(blob.media_type).filter(|media_type| !media_type.0.is_empty());
                    layer.is_archived = is_archived;
                    if !is_archived {
                        unresolved.remove(&blob.digest);
                    }
                }
            }
            drop(view);
            tokio::task::yield_now().await;
        }
        let mut archived = self.search_archive(repository, &unresolved).await?;
        for (digest, layer) in &mut layers {
            let Some((images, media_type)) = archived.remove(digest) else { continue };
            layer.media_type = Some(media_type).filter(|media_type| !media_type.0.is_empty());
            layer.is_archived = images >= self.view.load().tables().images_using(repository, digest)?;
        }
        Ok(layers)
    }

    /// Returns those of `layers` that archived images name, each with the number of these images and its media type.
    async fn search_archive(
        &self,
        repository: &Name,
        layers: &BTreeSet<Digest>,
    ) -> Result<BTreeMap<Digest, (u64, MediaType)>, StoreError> {
        let (mut found, mut after) = (BTreeMap::new(), None);
        loop {
            let view = self.view.load();
            let page = view.tables().archives(repository, after.as_ref(), PAGE_SIZE)?;
            let Some((last, _)) = page.last() else { return Ok(found) };
            after = Some(*last);
            for (digest, _) in page.iter().filter(|(_, record)| record.archived) {
                let Some(image) = view.tables().image(repository, digest)? else { continue };
                let named = blobs_of(&view.tables(), &image)?.into_iter().filter(|blob| layers.contains(&blob.digest));
                // An image counts once, even if it names a layer twice.
                for (layer, media_type) in BTreeMap::from_iter(named.map(|blob| (blob.digest, blob.media_type))) {
                    found.entry(layer).or_insert((0, media_type)).0 += 1;
                }
            }
            drop(view);
            tokio::task::yield_now().await;
        }
    }
}

fn blobs_of(tables: &Tables<'_>, image: &ImageRecord) -> Result<Vec<Descriptor>, StoreError> {
    let bytes = tables.manifest_bytes(&image.digest)?.unwrap_or_default();
    Ok(Manifest::parse(Some(&image.media_type.0), &bytes)
        .map(|manifest| manifest.named_blobs().cloned().collect())
        .unwrap_or_default())
}
