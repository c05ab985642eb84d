//! Asks the upstream for the first byte of each blob that a pull would need from it. Nothing is stored.
//!
//! A HEAD request would not do: many registries answer it themselves, and redirect only a GET to their storage.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use flotilla_base::{ByteLen, ByteRange, causes, count};
use flotilla_oci::{Digest, Manifest, Name, Platform, Reference};
use flotilla_registry::cache_rule::Origin;
use flotilla_upstream::{Priority, Upstream, UpstreamError};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::timeout;

use crate::{
    ExplainedStep, ServiceError, Step,
    pull::{Freshness, Pull, failure::Failure},
};

const TIME_LIMIT: Duration = Duration::from_secs(20);
/// Maximum numbers of manifests that are read, of blobs that are requested, and of requests at a time.
const MAX_MANIFESTS: usize = 32;
const MAX_BLOBS: usize = 256;
const MAX_REQUESTS: usize = 4;

/// The reason why a trial ends early.
enum Stop {
    /// A pull would fail for this reason.
    Undelivered(String),
    TooLarge,
    Local(ServiceError),
}

struct Trial<'a> {
    pull: &'a Pull,
    repository: &'a Name,
    origin: &'a Origin,
}

impl Pull {
    /// Returns the step that says whether the upstream delivers the missing blobs of an image. Adds the children of
    /// its indexes to `listed`.
    pub(super) async fn try_layers(
        &self,
        repository: &Name,
        origin: &Origin,
        image: Reference,
        listed: &mut Vec<Digest>,
    ) -> Result<ExplainedStep, ServiceError> {
        let trial = Trial { pull: self, repository, origin };
        let why = match timeout(TIME_LIMIT, trial.run(image, listed)).await {
            Ok(Ok(text)) => return Ok(ExplainedStep::ok(Step::Blobs, text)),
            Ok(Err(Stop::TooLarge)) => return Ok(ExplainedStep::skipped(Step::Blobs, "it has too many parts to try")),
            Ok(Err(Stop::Local(error))) => return Err(error),
            Ok(Err(Stop::Undelivered(why))) => why,
            Err(_) => format!("the upstream did not answer for all missing blobs in {} s", TIME_LIMIT.as_secs()),
        };
        let hint = "check the rule's credential, and that this node may reach the upstream and its storage";
        Ok(ExplainedStep::failed(Step::Blobs, why, hint))
    }
}

impl Trial<'_> {
    async fn run(&self, image: Reference, listed: &mut Vec<Digest>) -> Result<String, Stop> {
        let (mut waiting, mut blobs, mut platforms) = (vec![image], BTreeMap::new(), Vec::new());
        for _ in 0..MAX_MANIFESTS {
            let Some(reference) = waiting.pop() else { break };
            let (manifest, bytes) = self.manifest(&reference).await?;
            blobs.extend(manifest.blobs.iter().map(|blob| (blob.digest, blob.size)));
            listed.extend(manifest.child_digests());
            for (child, label) in self.children(&manifest, &bytes).map_err(Stop::Local)? {
                waiting.push(Reference::Digest(child));
                platforms.push(label);
            }
        }
        let missing = self.missing(blobs).await.map_err(Stop::Local)?;
        if !waiting.is_empty() || missing.len() > MAX_BLOBS {
            return Err(Stop::TooLarge);
        }
        let text = match missing.len() {
            0 => "no blob is needed from the upstream".to_owned(),
            all => format!("the upstream begins to deliver {}", count(all as u64, "missing blob")),
        };
        let requests = Vec::from_iter(missing.into_iter().map(|(digest, size)| self.request(digest, size)));
        stream::iter(requests).buffer_unordered(MAX_REQUESTS).try_collect::<()>().await?;
        Ok(if platforms.is_empty() { text } else { format!("{text} for {}", platforms.join(", ")) })
    }

    async fn manifest(&self, reference: &Reference) -> Result<(Manifest, Bytes), Stop> {
        let stored = reference.digest().map(|digest| {
            self.pull.manifests.stored_manifest(&self.pull.context.view.load(), self.repository, digest, Freshness::Hit)
        });
        let failed = |why: String| Stop::Undelivered(format!("manifest {reference} cannot be fetched: {why}"));
        let (media_type, bytes) = match stored {
            Some(Ok(stored)) => (Some(stored.media_type), stored.bytes),
            None | Some(Err(Failure::Absent)) => {
                let (upstream, name) = self.upstream()?;
                let fetched = upstream.manifest(&name, reference).await.map_err(|error| failed(causes(&error)))?;
                (fetched.media_type, fetched.bytes)
            }
            Some(Err(failure)) => return Err(Stop::Local(failure.into_error())),
        };
        let parsed = Manifest::parse(media_type.as_ref().map(|it| &*it.0), &bytes);
        Ok((parsed.map_err(|error| failed(causes(&error)))?, bytes))
    }

    /// Returns the stored images of an index, or else its first one, each with its platform. Fetching them all would
    /// use up the upstream's rate limit.
    fn children(&self, index: &Manifest, bytes: &[u8]) -> Result<Vec<(Digest, String)>, ServiceError> {
        let (view, platforms) = (self.pull.context.view.load(), BTreeMap::from_iter(Platform::of_index(bytes)));
        let (mut stored, mut first) = (Vec::new(), None);
        // An attestation has the platform `unknown/unknown`.
        for child in index.child_digests().filter(|child| platforms.get(child).is_none_or(|it| it.os != "unknown")) {
            let label = platforms.get(&child).map_or_else(|| child.to_string(), Platform::to_string);
            if view.tables().image(self.repository, &child)?.is_some() {
                stored.push((child, label));
            } else {
                first.get_or_insert((child, label));
            }
        }
        Ok(if stored.is_empty() { Vec::from_iter(first) } else { stored })
    }

    /// Returns the blobs that no node stores, or for which the repository still needs a proof.
    async fn missing(&self, blobs: BTreeMap<Digest, ByteLen>) -> Result<Vec<(Digest, ByteLen)>, ServiceError> {
        let (context, mut missing) = (&self.pull.context, Vec::new());
        let nowhere = context.transfer.stored_nowhere(blobs.keys().copied().collect()).await;
        let nowhere = nowhere.map_err(ServiceError::Transfer)?;
        for (digest, size) in blobs {
            if nowhere.contains(&digest) || context.servable.link(self.repository, &digest)?.is_none() {
                missing.push((digest, size));
            }
        }
        Ok(missing)
    }

    async fn request(&self, digest: Digest, size: ByteLen) -> Result<(), Stop> {
        let (upstream, name) = self.upstream()?;
        let failed = |why: String| Stop::Undelivered(format!("blob {digest} cannot be fetched: {why}"));
        let has_byte = match upstream.blob_range(&name, &digest, ByteRange { start: 0, end: 1 }, size).await {
            Ok(mut body) => matches!(body.chunk().await, Some(Ok(_))),
            Err(error @ UpstreamError::Throttled { .. }) => return Err(failed(causes(&error))),
            Err(_) => false,
        };
        if has_byte {
            return Ok(());
        }
        // The upstream may merely lack ranges, so the request of a real pull decides.
        let mut download = Box::pin(upstream.blob(&name, &digest, 0)).await.map_err(|error| failed(causes(&error)))?;
        if download.len != size {
            return Err(failed(format!("its length is {}, but the manifest says {}", download.len.0, size.0)));
        }
        download.body.chunk().await.transpose().map(drop).map_err(|error| failed(causes(&error)))
    }

    fn upstream(&self) -> Result<(Upstream, Name), Stop> {
        let found =
            self.pull.context.origins.resolve(self.origin).map_err(|error| Stop::Undelivered(causes(&error)))?;
        Ok((found.upstream.with_priority(Priority::Authenticated), found.name))
    }
}
