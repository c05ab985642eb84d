//! Checks every image of a restored node: whether its blobs are present, and whether a client can pull it.

use std::collections::{BTreeMap, HashMap};

use flotilla_base::Timestamp;
use flotilla_cli::{CliError, CopyError, Progress, ProgressUpdate, Puller};
use flotilla_oci::{Digest, Manifest, Name};
use flotilla_registry::image::{ImageRecord, Provenance};
use flotilla_state::Tables;
use flotilla_storage::BlobLookup;
use serde::Serialize;

use super::{BackupError, check::Verdict};
use crate::RunningNode;

/// Number of repositories or images read from the state per page.
const PAGE: usize = 256;
/// Maximum number of incomplete images that are listed by name.
const MAX_LISTED_IMAGES: usize = 100;
/// The HTTP status for an image that is blocked, or that a policy denies to all callers.
const FORBIDDEN: u16 = 403;

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ImageCounts {
    /// Number of images that were pulled with all of their blobs.
    pub(super) whole: u64,
    /// Number of cached images with missing blobs. The first pull will fetch those blobs from the upstream.
    pub(super) of_upstream: u64,
    /// Number of cached images with missing blobs that no upstream can supply.
    pub(super) without_upstream: u64,
    /// Number of images that cannot be pulled because they are archived, blocked, or denied by a policy.
    pub(super) withheld: u64,
    /// Number of images that cannot be served: pushed images that lack blobs, and images whose pull failed.
    pub(super) incomplete: u64,
    /// The first incomplete images, each with the reason.
    pub(super) incomplete_images: BTreeMap<String, String>,
    /// The times at which the first and the last image were pulled.
    #[serde(skip)]
    pub(super) served: Option<(Timestamp, Timestamp)>,
}

enum ImageStatus {
    Complete,
    NeedsUpstream,
    LacksUpstream,
    Withheld,
    Incomplete(String),
    /// The image was deleted during the drill.
    Deleted,
}

/// The state of one pass over all images.
struct ImageChecker<'a> {
    node: &'a RunningNode,
    tables: Tables<'a>,
    puller: &'a Puller,
    /// The blobs that are in the bucket and not on the node.
    objects: &'a HashMap<Digest, Verdict>,
    images: ImageCounts,
}

/// Checks and pulls all images, one at a time. `total` is their number, for the progress display.
pub(super) async fn pull_all(
    node: &RunningNode,
    puller: &Puller,
    objects: &HashMap<Digest, Verdict>,
    total: u64,
    progress: &mut Progress,
) -> Result<ImageCounts, BackupError> {
    let view = node.consensus.view().load();
    let mut checker = ImageChecker { node, tables: view.tables(), puller, objects, images: ImageCounts::default() };
    let (mut done, mut repository) = (0u64, None);
    loop {
        let repositories = checker.tables.repositories(repository.as_ref(), PAGE)?;
        let Some(last) = repositories.last() else { return Ok(checker.images) };
        repository = Some(last.name.clone());
        for repository in &repositories {
            let mut image: Option<Digest> = None;
            loop {
                let images = checker.tables.images(&repository.name, image.as_ref(), PAGE)?;
                let Some(last) = images.last() else { break };
                image = Some(last.digest);
                for image in &images {
                    checker.check(&repository.name, image).await?;
                    done = done.saturating_add(1);
                    let text = "pulling images".to_owned();
                    progress.show(&ProgressUpdate { text, fraction: Some((done, total)), seconds_left: None });
                }
            }
        }
    }
}

impl ImageChecker<'_> {
    async fn check(&mut self, repository: &Name, image: &ImageRecord) -> Result<(), BackupError> {
        let image_status = match self.check_blobs(repository, image).await? {
            ImageStatus::Complete => self.try_pull(repository, image).await?,
            image_status => image_status,
        };
        let images = &mut self.images;
        match image_status {
            ImageStatus::Complete => {
                let now = self.node.host.clock.now();
                images.whole += 1;
                images.served = Some((images.served.map_or(now, |(first, _)| first), now));
            }
            ImageStatus::NeedsUpstream => images.of_upstream += 1,
            ImageStatus::LacksUpstream => images.without_upstream += 1,
            ImageStatus::Withheld => images.withheld += 1,
            ImageStatus::Incomplete(why) => {
                images.incomplete += 1;
                if images.incomplete_images.len() < MAX_LISTED_IMAGES {
                    images.incomplete_images.insert(format!("{repository}@{}", image.digest), why);
                }
            }
            ImageStatus::Deleted => {}
        }
        Ok(())
    }

    /// Checks that the image can be served without an upstream. Each of its blobs must be in the store or the bucket,
    /// and must have the link record that lets the repository serve it. The digests were checked before.
    async fn check_blobs(&self, repository: &Name, image: &ImageRecord) -> Result<ImageStatus, BackupError> {
        if self.tables.archive(repository, &image.digest)?.is_some_and(|record| record.archived) {
            return Ok(ImageStatus::Withheld);
        }
        let bytes = self.tables.manifest_bytes(&image.digest)?;
        let Some(manifest) = bytes.and_then(|bytes| Manifest::parse(None, &bytes).ok()) else {
            return Ok(ImageStatus::Incomplete("its manifest is missing".to_owned()));
        };
        for blob in self.tables.blobs_of(repository, &manifest)? {
            let is_linked = self.tables.link(repository, &blob.digest)?.is_some();
            match self.objects.get(&blob.digest).filter(|_| is_linked) {
                Some(Verdict::Intact) => continue,
                Some(Verdict::Locked) => return Ok(ImageStatus::Withheld),
                Some(Verdict::Damaged) => {
                    return Ok(ImageStatus::Incomplete(format!("{} is damaged in the bucket", blob.digest)));
                }
                None => {}
            }
            if is_linked && matches!(self.node.blobs.peek(&blob.digest).await?, BlobLookup::Complete(_)) {
                continue;
            }
            // The drill's node cannot ask an external key service.
            if is_linked && self.node.blobs.locked_copy(&blob.digest).await.is_some() {
                return Ok(ImageStatus::Withheld);
            }
            let can_fetch = self.node.consensus.view().load().can_refetch(repository)?;
            return Ok(match image.provenance {
                Provenance::Pushed => ImageStatus::Incomplete(format!("{} is missing", blob.digest)),
                Provenance::Cached if can_fetch => ImageStatus::NeedsUpstream,
                // The cluster may never have had the blob. If it had, the restore has reported it.
                Provenance::Cached => ImageStatus::LacksUpstream,
            });
        }
        Ok(ImageStatus::Complete)
    }

    async fn try_pull(&self, repository: &Name, image: &ImageRecord) -> Result<ImageStatus, BackupError> {
        let is_object = |digest: &str| digest.parse().is_ok_and(|digest: Digest| self.objects.contains_key(&digest));
        let why = match self.puller.pull(repository.as_str(), &image.digest.to_string(), is_object).await {
            Ok(()) => return Ok(ImageStatus::Complete),
            Err(CliError::Copy(CopyError::Refused { status, .. })) if status.as_u16() == FORBIDDEN => {
                return Ok(ImageStatus::Withheld);
            }
            Err(error @ CliError::Copy(_)) => error.chain(),
            // This error concerns the node, not this image, so abort the drill.
            Err(error) => return Err(error.into()),
        };
        // The pull may have failed because the image no longer exists. The drill's node applies lifecycle policies, so
        // it deletes images that have expired since the backup.
        let still_exists = self.tables.image(repository, &image.digest)?.is_some();
        Ok(if still_exists { ImageStatus::Incomplete(why) } else { ImageStatus::Deleted })
    }
}
