//! Tells attachments, which gates serve, from images that only claim to be attachments.
//!
//! No media type can settle that, because cosign's signatures have the config of an image, and podman unpacks a layer
//! of any type. So the bytes decide: no engine can run a manifest without an archive among its layers.

use std::{sync::Arc, time::Duration};

use flotilla_base::store::StoreError;
use flotilla_oci::{
    ARCHIVE_HEADER_BYTES, AttachmentKind, Descriptor, Digest, Manifest, Name, Walk, is_archive, is_unambiguous,
};
use flotilla_registry::scan::might_run;
use flotilla_runtime::{ByteStream, TtlCache};
use flotilla_state::{Tables, View};
use flotilla_transfer::{BlobRequest, Transfer};
use flotilla_upstream::Priority;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout_at};

use super::Subject;

/// Maximum number of layers that a node remembers to be no archives.
const MAX_KNOWN_LAYERS: usize = 16_384;
const KNOWN_TTL: Duration = Duration::from_hours(24);
/// Number of layers of one manifest that are read at once.
const CONCURRENCY: usize = 8;

const NEUTRAL_CONFIGS: [&str; 2] = ["application/vnd.oci.empty.v1+json", "application/vnd.unknown.config.v1+json"];

pub(super) const UNREAD: &str = "the layers that would show it to be an attachment cannot be read now";

/// Returns whether a manifest without an ordinary tag has the form of an attachment, or of an index of attachments.
/// Managed signing skips exactly these. `has_tag` says whether it has an attachment's tag.
pub(crate) fn is_attachment(
    tables: Tables<'_>,
    repository: &Name,
    (manifest, bytes): (&Manifest, &[u8]),
    has_tag: bool,
) -> Result<bool, StoreError> {
    let is_attached = has_tag || manifest.subject.is_some();
    let has_kind = |manifest: &Manifest| AttachmentKind::of_layers(manifest).is_some();
    // A gate judges each child again when it is pulled.
    let mut children = Walk::new(manifest.child_digests());
    while let Some(child) = children.next() {
        let counts = match tables.image(repository, &child)? {
            Some(image) => {
                is_attached && image.subject.is_some()
                    || tables.parsed_manifest(&image)?.is_some_and(|it| has_kind(&it) || is_attached && it.is_inert())
            }
            None => is_attached,
        };
        if !counts || children.check_limits(0).is_err() {
            return Ok(false);
        }
    }
    let is_file = |layer: &Descriptor| !layer.media_type.0.contains("tar");
    let holds_files = manifest.is_inert() || !might_run(manifest) && manifest.blobs.iter().skip(1).all(is_file);
    Ok((manifest.media_type.is_index() || has_kind(manifest) || is_attached && holds_files) && is_unambiguous(bytes))
}

/// Returns whether an attachment's layers may hold anything. Clients such as helm go by the config's type, and would
/// run an archive whose config claims to be theirs.
pub(super) fn may_hold_archives(manifest: &Manifest) -> bool {
    let is_neutral = |it: &str| NEUTRAL_CONFIGS.contains(&it) || AttachmentKind::of_type(it).is_some();
    manifest.blobs.first().is_none_or(|config| manifest.is_inert() && is_neutral(&config.media_type.0))
}

/// Opens a blob from a node or the bucket. Only a link shows that it is not another repository's (invariant 6).
pub(super) async fn open_linked(
    transfer: &Arc<Transfer>,
    view: &View,
    repository: &Name,
    digest: Digest,
) -> Option<ByteStream> {
    let len = Some(view.tables().link(repository, &digest).ok()??.size);
    let wanted = BlobRequest { digest, len, origin: None, priority: Priority::Authenticated, is_for_agent: false };
    Some(Box::pin(transfer.open(&wanted)).await.ok()?.into_stream())
}

pub(super) struct LayerReader {
    transfer: Arc<Transfer>,
    plain: TtlCache<Digest, ()>,
}

impl LayerReader {
    pub(super) fn new(transfer: Arc<Transfer>) -> Self {
        Self { transfer, plain: TtlCache::new(MAX_KNOWN_LAYERS) }
    }

    /// Returns whether a layer of the manifest is an archive, or `None` if that is still unknown at `deadline`.
    pub(super) async fn finds_archive(
        &self,
        subject: &Subject<'_>,
        (digest, manifest): (Digest, &Manifest),
        deadline: Instant,
    ) -> Option<bool> {
        // The pull of an index must not wait for the upstream to send the layers of a child.
        let subject = &Subject { pull: subject.pull.filter(|_| digest == subject.digest), ..subject.clone() };
        for layers in manifest.blobs.get(1..).unwrap_or_default().chunks(CONCURRENCY) {
            let reads = join_all(layers.iter().map(|layer| self.read(subject, layer.digest)));
            if let Some(found) = timeout_at(deadline, reads).await.ok()?.into_iter().find(|it| *it != Some(false)) {
                return found;
            }
        }
        Some(false)
    }

    async fn read(&self, subject: &Subject<'_>, digest: Digest) -> Option<bool> {
        if self.plain.get(&digest).is_some() {
            return Some(false);
        }
        let mut stream = match open_linked(&self.transfer, &subject.view, &subject.names[0], digest).await {
            Some(stream) => stream,
            None => subject.pull.map(|pull| pull.fetcher.open_blob(pull.caller, pull.target, digest))?.await?,
        };
        // Read to the end, because only the digest shows that an upstream has sent the true beginning.
        let mut start = Vec::new();
        while let Some(chunk) = stream.chunk().await {
            start.extend(chunk.ok()?.iter().take(ARCHIVE_HEADER_BYTES - start.len()));
            if is_archive(&start) {
                return Some(true);
            }
        }
        self.plain.put(digest, (), KNOWN_TTL);
        Some(false)
    }
}
