//! Brings one blob: links it from a repository that the requester may read, or else downloads it as an upload.

use std::{sync::Arc, time::Duration};

use flotilla_base::ByteLen;
use flotilla_oci::{Descriptor, Digest, Name};
use flotilla_registry::{
    access::{Action, Resource},
    document::RunMode,
};
use flotilla_runtime::{ByteStream, Tasks};
use flotilla_transfer::Availability;
use flotilla_upstream::UpstreamError;
use futures_util::{FutureExt, stream};
use parking_lot::Mutex;

use super::{repository::Visit, source::Content, trouble::Trouble};
use crate::{OwnedPermit, Push, PushError, ServiceError};

const READS: [Action; 2] = [Action("ecr:BatchCheckLayerAvailability"), Action("ecr:GetDownloadUrlForLayer")];
/// Maximum number of repositories with a blob that are examined, below the prefix and again in the whole registry.
const MAX_HOLDERS: usize = 8;
const RECENT_TTL: Duration = Duration::from_secs(3600);

/// The upload of one blob. It outlasts an outage, so that the download continues where it stopped. Dropping it
/// cancels an upload that is still open.
struct Upload {
    push: Arc<Push>,
    tasks: Tasks,
    repository: Name,
    open: Mutex<Option<(OwnedPermit, String)>>,
}

impl Drop for Upload {
    fn drop(&mut self) {
        let Some((permit, id)) = self.open.get_mut().take() else { return };
        let (push, repository) = (self.push.clone(), self.repository.clone());
        // An upload that cannot be cancelled expires.
        let cancel = async move { drop(push.cancel(permit.as_permit(), &repository, &id).await) };
        self.tasks.spawn_for_request("migration upload cancel", Box::pin(cancel));
    }
}

impl Visit<'_> {
    /// Returns whether the repository here has a link to the blob, and the blob can be read now.
    pub(super) async fn has_blob(&self, digest: &Digest) -> Result<bool, Trouble> {
        let servable = &self.run.migrations.services.servable;
        Ok(Box::pin(servable.stored_len(self.here, digest, Availability::Readable)).await?.is_some())
    }

    pub(super) async fn bring_blob(&self, blob: Descriptor) -> Result<(), Trouble> {
        let (run, digest) = (self.run, &blob.digest);
        let count = |len: ByteLen| {
            self.count(|counts| {
                counts.copied_blobs += 1;
                counts.copied_bytes = counts.copied_bytes.saturating_add(len.0);
            });
        };
        if run.settings.mode == RunMode::DryRun {
            if self.readable_holders(digest)?.is_empty() && run.counted_blobs.insert(digest) {
                count(blob.size);
            }
            return Ok(());
        }
        let _lock = run.blob_locks.lock(*digest).await;
        if self.has_blob(digest).await? || run.source.patiently(Content::Blob, || self.link(digest).boxed()).await? {
            return Ok(());
        }
        let upload = Upload {
            push: run.migrations.services.push.clone(),
            tasks: run.migrations.host.tasks.clone(),
            repository: self.here.clone(),
            open: Mutex::default(),
        };
        let _slot = run.downloads.acquire().await;
        let downloaded = run.source.patiently(Content::Blob, || self.download(digest, &upload).boxed()).await;
        count(downloaded.map_err(|trouble| trouble.of_part(format_args!("its blob {digest}")))?);
        *upload.open.lock() = None;
        run.source.record_served(Content::Blob, self.name, *digest);
        run.recent_blobs.put(*digest, self.here.clone(), RECENT_TTL);
        Ok(())
    }

    /// Returns other repositories that have the blob, and in which the requester may read it.
    fn readable_holders(&self, digest: &Digest) -> Result<Vec<Name>, Trouble> {
        let (run, view) = (self.run, self.run.migrations.view.load());
        let mut holders = Vec::from_iter(run.recent_blobs.get(digest));
        if let Some(prefix) = &run.settings.prefix {
            holders.extend(view.tables().pushed_uses(digest, &format!("{prefix}/"), MAX_HOLDERS)?);
        }
        holders.extend(view.tables().pushed_uses(digest, "", MAX_HOLDERS)?);
        holders.retain(|name| {
            let (access, on) = (&run.migrations.services.access, Resource::Repository(name.clone()));
            name != self.here && READS.iter().all(|action| access.would_allow(&run.caller, *action, &on))
        });
        Ok(holders)
    }

    /// Links the blob as a mount does. Returns `false` if it must be downloaded.
    async fn link(&self, digest: &Digest) -> Result<bool, Trouble> {
        for from in self.readable_holders(digest)? {
            let (permit, incarnation) = self.open().await?;
            if self.run.migrations.services.push.mount_from(permit, self.here, incarnation, digest, &from).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Downloads the rest of a blob into `upload`, and completes that.
    async fn download(&self, digest: &Digest, upload: &Upload) -> Result<ByteLen, Trouble> {
        let _slot = self.run.migrations.downloads.acquire().await;
        let (push, here) = (&upload.push, self.here);
        let (permit, _) = self.open().await?;
        let begun = upload.open.lock().as_ref().map(|(_, id)| id.clone());
        let from = match &begun {
            None => 0,
            Some(id) => match push.status(permit, here, id).await {
                // The upload is complete, and lacks only its second copy or its link.
                Err(ServiceError::Push(PushError::UnknownUpload)) => {
                    return Ok(push.finish(permit, here, id, digest, None, ByteStream::empty()).await?);
                }
                len => len?.0,
            },
        };
        let download = self.run.source.client()?.blob_for_job(self.name, digest, from).await?;
        let id = match begun {
            Some(id) => id,
            None => push.begin(permit, here).await?,
        };
        *upload.open.lock() = Some((permit.into_owned(), id.clone()));
        let failure = Arc::new(Mutex::new(None));
        let finished = push.finish(permit, here, &id, digest, Some(from), watched(download.body, &failure)).await;
        let failure = failure.lock().take();
        match (finished, failure) {
            (Err(ServiceError::Push(PushError::BodyTruncated)), Some(failure)) => Err(failure.into()),
            (finished, _) => Ok(finished?),
        }
    }
}

/// Passes a body on, and keeps its error in `failure`, because an upload reports only that its body ended early.
fn watched(body: ByteStream, failure: &Arc<Mutex<Option<UpstreamError>>>) -> ByteStream {
    ByteStream::new(stream::unfold((body, failure.clone()), |(mut body, failure)| async move {
        let chunk = body.chunk().await?;
        if let Err(error) = &chunk {
            *failure.lock() = error.0.downcast_ref::<UpstreamError>().cloned();
        }
        Some((chunk, (body, failure)))
    }))
}
