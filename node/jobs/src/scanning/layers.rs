//! Reads the blobs of the image that a task scans, and hands its layers to Trivy.

use std::{collections::BTreeMap, io, time::Duration};

use flotilla_base::{ByteLen, causes};
use flotilla_oci::{Descriptor, Digest, Name};
use flotilla_runtime::{Backoff, Blocking, ByteStream};
use flotilla_scanner::{Pipe, ScanError, Workspace, has_system_files};
use flotilla_service::ServiceError;
use flotilla_state::ScanFailure;
use futures_util::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture, stream};
use serde_json::Value;

use super::task::Task;

/// Time limit for getting the layers of one image, from all its repositories together.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// A task waits for rate limits only this long after its start, because all other scans of the node wait too.
const RATE_LIMIT_TIMEOUT: Duration = Duration::from_secs(90);

/// A blob that cannot be read is tried this often.
const MAX_FETCH_ATTEMPTS: u32 = 4;
const FETCH_RETRY: Backoff = Backoff { first: Duration::from_millis(500), max: Duration::from_secs(10) };

/// Number of layers that are copied at once, as in a pull by docker. One copy keeps only one core busy.
const PARALLEL_COPIES: usize = 3;

/// Maximum size of an image's config, which is read into memory.
const CONFIG_LIMIT: ByteLen = ByteLen::mib(16);

/// Maximum number of an image's layers that go through pipes. Each holds a buffer until Trivy reads it.
const MAX_PIPES: usize = 32;

impl Task<'_> {
    /// Makes sure that the repository has each of the image's blobs, as a pull would.
    pub(super) async fn prove_layers(&self, repository: &Name) -> Result<(), ScanFailure> {
        self.check_image(repository).await?;
        let is_linked = |digest| matches!(self.parts.view.load().tables().link(repository, digest), Ok(Some(_)));
        let unlinked = self.manifest.blobs.iter().filter(|blob| !is_linked(&blob.digest));
        let reads = unlinked.map(|blob| self.read_blob(repository, blob, Sink::Nowhere).boxed()).collect();
        self.read_all(reads).await
    }

    /// Refuses an image that is too large, is not for Linux or lacks a layer, before its layers are downloaded.
    async fn check_image(&self, repository: &Name) -> Result<(), ScanFailure> {
        let size = self.manifest.named_blobs().fold(0u64, |sum, blob| sum.saturating_add(blob.size.0));
        if size > self.parts.config.max_disk.0 {
            return Err(self.failure(&ScanError::Disk(self.parts.config.max_disk), false));
        }
        let config: Value = serde_json::from_slice(&self.read_config(repository).await?).unwrap_or_default();
        if config["os"] == "windows" {
            return Err(ScanFailure::new("UnsupportedImageError: Windows images are not supported.", false));
        }
        for Descriptor { digest, .. } in &self.manifest.foreign_layers {
            if matches!(self.parts.view.load().tables().link(repository, digest), Ok(None)) {
                let why = format!("The layer {digest} has `urls`, and is not in the repository. Upload it for a scan.");
                return Err(ScanFailure::new(why, false));
            }
        }
        Ok(())
    }

    pub(super) async fn read_config(&self, repository: &Name) -> Result<Vec<u8>, ScanFailure> {
        let mut bytes = Vec::new();
        if let Some(config) = self.manifest.blobs.first() {
            self.read_all(vec![self.read_blob(repository, config, Sink::Memory(&mut bytes)).boxed()]).await?;
        }
        Ok(bytes)
    }

    /// Returns the layers that Trivy can read from a pipe instead of a copy. Such a layer is on this node, so that no
    /// download counts against Trivy's time. It also occurs only once in the image, because a pipe is read only once.
    pub(super) async fn layers_to_pipe(&self, config: &[u8]) -> Vec<Digest> {
        let config: Value = serde_json::from_slice(config).unwrap_or_default();
        let diff_ids = config["rootfs"]["diff_ids"].as_array().map_or(&[][..], Vec::as_slice);
        let large = self.manifest.blobs.iter().skip(1).zip(diff_ids).filter(|(layer, _)| layer.size >= Pipe::MIN_LEN);
        let (large, mut digests) = (large.take(MAX_PIPES).collect::<Vec<_>>(), Vec::new());
        for (Descriptor { digest, .. }, diff_id) in large {
            let is_single = diff_ids.iter().filter(|other| *other == diff_id).count() == 1
                && self.manifest.named_blobs().filter(|other| other.digest == *digest).count() == 1;
            // The manifest's size may be wrong.
            let size = self.parts.view.load().tables().blob(digest).ok().flatten().and_then(|blob| blob.size);
            if is_single && size >= Some(Pipe::MIN_LEN) && self.parts.transfer.holds(digest).await.unwrap_or(false) {
                digests.push(*digest);
            }
        }
        digests
    }

    /// Copies all layers but the `piped` ones into the workspace.
    pub(super) async fn copy_layers(
        &self,
        repository: &Name,
        workspace: &Workspace,
        piped: &[Digest],
    ) -> Result<(), ScanFailure> {
        let mut layers: BTreeMap<_, _> = self.manifest.named_blobs().skip(1).map(|it| (it.digest, it)).collect();
        layers.retain(|digest, _| !piped.contains(digest));
        let copy = |layer| self.read_blob(repository, layer, Sink::Workspace(workspace)).boxed();
        let copies = layers.into_values().map(copy).collect();
        self.read_all(copies).await
    }

    /// Returns whether a layer has the files of an operating system.
    pub(super) async fn has_system(&self, repository: &Name) -> Result<bool, ScanFailure> {
        let mut is_found = false;
        for layer in self.manifest.named_blobs().skip(1) {
            let sink = Sink::SystemSearch(self.parts.host.blocking, &mut is_found);
            self.read_all(vec![self.read_blob(repository, layer, sink).boxed()]).await?;
            if is_found {
                break;
            }
        }
        Ok(is_found)
    }

    /// Runs `trivy` while it feeds the `piped` layers to it. Fails if one of them cannot be delivered whole.
    pub(super) async fn with_pipes<T>(
        &self,
        repository: &Name,
        workspace: &Workspace,
        piped: &[Digest],
        trivy: impl Future<Output = T>,
    ) -> io::Result<T> {
        let mut feeds = Vec::new();
        for digest in piped {
            let content = self.parts.inputs.open_layer(repository, digest).await.map_err(io::Error::other)?;
            feeds.push(workspace.add_pipe(digest)?.feed(content));
        }
        tokio::select! {
            biased;
            Err(error) = stream::iter(feeds).buffer_unordered(MAX_PIPES).try_collect::<()>() => Err(error),
            outcome = trivy => Ok(outcome),
        }
    }

    async fn read_all(&self, reads: Vec<BoxFuture<'_, Result<(), ScanFailure>>>) -> Result<(), ScanFailure> {
        let all = stream::iter(reads).buffer_unordered(PARALLEL_COPIES).try_collect().boxed();
        let timed_out = |_| Err(ScanFailure::new("The image's layers did not arrive within 30 minutes.", true));
        tokio::time::timeout_at(self.started + FETCH_TIMEOUT, all).await.unwrap_or_else(timed_out)
    }

    /// Reads a blob into `sink`. Starts over if it cannot be opened or breaks off.
    async fn read_blob(&self, repository: &Name, blob: &Descriptor, mut sink: Sink<'_>) -> Result<(), ScanFailure> {
        let mut attempts = 0;
        loop {
            let why = match self.parts.inputs.open_layer(repository, &blob.digest).await {
                Ok(content) => {
                    match sink
                        .fill(&blob.digest, content)
                        .await
                        .map_err(|error| self.failure(&error, error.is_local()))?
                    {
                        Ok(()) => return Ok(()),
                        Err(why) => why,
                    }
                }
                Err(ServiceError::Limited { retry_after, .. })
                    if self.started.elapsed() + retry_after < RATE_LIMIT_TIMEOUT =>
                {
                    tokio::time::sleep(retry_after.max(FETCH_RETRY.first)).await;
                    continue;
                }
                Err(error) => causes(&error),
            };
            attempts += 1;
            if attempts == MAX_FETCH_ATTEMPTS {
                return Err(ScanFailure::new(format!("The blob {} could not be read: {why}.", blob.digest), true));
            }
            tokio::time::sleep(FETCH_RETRY.delay(attempts - 1)).await;
        }
    }
}

/// Where the content of a blob goes.
enum Sink<'a> {
    Nowhere,
    /// Keeps about [`CONFIG_LIMIT`] bytes at most.
    Memory(&'a mut Vec<u8>),
    Workspace(&'a Workspace),
    /// Keeps whether the layer has the files of an operating system.
    SystemSearch(Blocking, &'a mut bool),
}

impl Sink<'_> {
    /// Replaces the sink's content. The inner error means that `content` broke off.
    async fn fill(&mut self, digest: &Digest, mut content: ByteStream) -> Result<Result<(), String>, ScanError> {
        match self {
            Self::Workspace(workspace) => return workspace.add_blob(digest, content).await,
            Self::SystemSearch(blocking, is_found) => {
                return Ok(has_system_files(*blocking, content).await.map(|found| **is_found = found));
            }
            Self::Memory(bytes) => bytes.clear(),
            Self::Nowhere => {}
        }
        while let Some(chunk) = content.chunk().await {
            match (chunk, &mut *self) {
                (Err(error), _) => return Ok(Err(causes(&error))),
                (Ok(chunk), Self::Memory(bytes)) if (bytes.len() as u64) < CONFIG_LIMIT.0 => bytes.extend(chunk),
                _ => {}
            }
        }
        Ok(Ok(()))
    }
}
