//! Describes the layers of a repository. The state knows only a layer's latest image, so this may have to scan the
//! repository's manifests.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::{ByteLen, store::StoreError};
use flotilla_oci::{Descriptor, Digest, Manifest, MediaType, Name};
use flotilla_registry::image::ImageRecord;
use flotilla_runtime::Published;
use flotilla_state::{Tables, View};

use crate::{Images, Permit, ServiceError};

/// Number of manifests to read before yielding to other tasks.
const PAGE_SIZE: usize = 50;
/// Number of pages of manifests after which a search ends, unless the repository has an archive. A layer that they do
/// not name may lack its media type, which is optional in the response.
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
        let mut search = Search { repository, layers: BTreeMap::new(), unresolved: BTreeSet::new(), after: None };
        for (digest, size) in self.stored_layers(permit, repository, digests).await? {
            search.add(&self.view.load(), digest, size)?;
        }
        search.read_pages(&self.view, SEARCHED_PAGES).await?;
        if search.unresolved.is_empty() || self.view.load().tables().archives(repository, None, 1)?.is_empty() {
            return Ok(search.layers);
        }
        // Below level 14, the state does not count a layer's images, so only a whole search shows that all are archived.
        if self.view.load().meta.knows_teams() {
            for (digest, (images, media_type)) in self.search_archive(repository, &search.unresolved).await? {
                search.describe(
                    &digest,
                    media_type,
                    images >= self.view.load().tables().images_using(repository, &digest)?,
                );
                search.unresolved.remove(&digest);
            }
        }
        search.read_pages(&self.view, usize::MAX).await?;
        Ok(search.layers)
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

struct Search<'a> {
    repository: &'a Name,
    layers: BTreeMap<Digest, StoredLayer>,
    /// The layers that need more images to be read. A layer is archived only if all its images are.
    unresolved: BTreeSet<Digest>,
    /// The last image of the pages that were read.
    after: Option<Digest>,
}

impl Search<'_> {
    /// Adds a layer, and reads its latest images.
    fn add(&mut self, view: &View, digest: Digest, size: ByteLen) -> Result<(), StoreError> {
        let tables = view.tables();
        self.layers.insert(digest, StoredLayer { size, media_type: None, is_archived: false });
        let images = tables.images_using(self.repository, &digest)?;
        let is_named = match view.meta.knows_teams() {
            true => images > 0,
            false => tables.blob(&digest)?.is_some_and(|blob| blob.cached_references > 0 || blob.pushed_references > 0),
        };
        self.unresolved.extend(is_named.then_some(digest));
        for image in tables.latest_images_using(self.repository, &digest)? {
            self.read(&tables, &image)?;
        }
        if images == 1 && self.layers[&digest].is_archived {
            self.unresolved.remove(&digest);
        }
        Ok(())
    }

    async fn read_pages(&mut self, view: &Published<View>, pages: usize) -> Result<(), StoreError> {
        for _ in 0..pages {
            if self.unresolved.is_empty() {
                break;
            }
            let view = view.load();
            let page = view.tables().images(self.repository, self.after.as_ref(), PAGE_SIZE)?;
            page.iter().try_for_each(|image| self.read(&view.tables(), image))?;
            match page.last() {
                Some(last) => self.after = Some(last.digest),
                None => self.unresolved.clear(),
            }
            drop(view);
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    fn read(&mut self, tables: &Tables<'_>, image: &ImageRecord) -> Result<(), StoreError> {
        let is_archived = tables.archive(self.repository, &image.digest)?.is_some_and(|archive| archive.archived);
        for blob in blobs_of(tables, image)? {
            self.describe(&blob.digest, blob.media_type, is_archived);
        }
        Ok(())
    }

    fn describe(&mut self, digest: &Digest, media_type: MediaType, is_archived: bool) {
        let Some(layer) = self.layers.get_mut(digest).filter(|_| self.unresolved.contains(digest)) else { return };
        layer.media_type = Some(media_type).filter(|media_type| !media_type.0.is_empty());
        layer.is_archived = is_archived;
        if !is_archived {
            self.unresolved.remove(digest);
        }
    }
}

fn blobs_of(tables: &Tables<'_>, image: &ImageRecord) -> Result<Vec<Descriptor>, StoreError> {
    let bytes = tables.manifest_bytes(&image.digest)?.unwrap_or_default();
    Ok(Manifest::parse(Some(&image.media_type.0), &bytes)
        .map(|manifest| manifest.named_blobs().cloned().collect())
        .unwrap_or_default())
}
