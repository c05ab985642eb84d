//! Tells attachments, which gates serve, from images that only claim to be attachments.
//!
//! No media type can settle that, because cosign's signatures have the config of an image, and podman unpacks a layer
//! of any type. So the bytes decide: no engine can run a manifest that has no archive, and whose config names none.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_base::store::StoreError;
use flotilla_oci::{
    ARCHIVE_HEADER_BYTES, AttachmentKind, Descriptor, Digest, Manifest, MediaType, Name, Walk, is_archive,
    is_unambiguous,
};
use flotilla_registry::scan;
use flotilla_runtime::{ByteStream, TtlCache};
use flotilla_state::{Tables, View};
use flotilla_transfer::{BlobRequest, Transfer};
use flotilla_upstream::Priority;
use futures_util::future::join_all;
use serde::{Deserialize, de::IgnoredAny};
use tokio::time::{Instant, timeout_at};

use super::Subject;

/// Maximum number of layers, and of manifests, that a node remembers to have no archive.
const MAX_KNOWN_LAYERS: usize = 16_384;
const KNOWN_TTL: Duration = Duration::from_hours(24);
/// Number of layers of one manifest that are read at once.
const CONCURRENCY: usize = 8;

/// Maximum bytes of a config that are parsed. A longer one counts as an image's.
const MAX_CONFIG_BYTES: usize = 1 << 20;

const DOCKER_MANIFESTS: &str = "application/vnd.docker.distribution.";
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
    Ok((manifest.media_type.is_index() || has_kind(manifest) || is_attached && holds_files)
        && !nests_an_image(manifest)
        && is_unambiguous(bytes))
}

/// Returns whether a layer has the type of a config or a manifest. containerd goes by that type, not by the place.
fn nests_an_image(manifest: &Manifest) -> bool {
    manifest.named_blobs().skip(1).map(|layer| &layer.media_type).any(|it| {
        it.is_image_config() || it.is_index() || it.0 == MediaType::OCI_MANIFEST || it.0.starts_with(DOCKER_MANIFESTS)
    })
}

/// Extends [`scan::might_run`], on which the state hash depends. docker reads a type in any case.
pub(super) fn might_run(manifest: &Manifest) -> bool {
    let mut lower = manifest.clone();
    lower.blobs.iter_mut().chain(&mut lower.foreign_layers).for_each(|blob| blob.media_type.0.make_ascii_lowercase());
    scan::might_run(&lower) || nests_an_image(manifest)
}

/// Returns whether a config may name other layers than its manifest's. containerd would take them from another image.
fn borrows_layers(config: &[u8], manifest: &Manifest) -> bool {
    #[derive(Deserialize)]
    struct Config {
        rootfs: Option<RootFs>,
        #[serde(flatten)]
        others: BTreeMap<String, IgnoredAny>,
    }
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct RootFs {
        #[serde(rename = "type")]
        _kind: Option<IgnoredAny>,
        diff_ids: Option<Vec<String>>,
    }
    let Ok(Config { rootfs, others }) = serde_json::from_slice(config) else {
        return config.len() >= MAX_CONFIG_BYTES || config.trim_ascii_start().starts_with(b"{");
    };
    let own = BTreeSet::from_iter(manifest.blobs.iter().map(|blob| blob.digest.to_string()));
    // Clients in Go read a member in any case.
    others.keys().any(|key| key.to_uppercase() == "ROOTFS")
        || rootfs.and_then(|it| it.diff_ids).iter().flatten().any(|layer| !own.contains(layer))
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
    harmless: TtlCache<Digest, ()>,
}

impl LayerReader {
    pub(super) fn new(transfer: Arc<Transfer>) -> Self {
        Self { transfer, plain: TtlCache::new(MAX_KNOWN_LAYERS), harmless: TtlCache::new(MAX_KNOWN_LAYERS) }
    }

    /// Returns whether the manifest has or borrows an archive, or `None` if that is still unknown at `deadline`.
    pub(super) async fn finds_archive(
        &self,
        subject: &Subject<'_>,
        (digest, manifest): (Digest, &Manifest),
        deadline: Instant,
    ) -> Option<bool> {
        // The pull of an index must not wait for the upstream to send the layers of a child.
        let subject = &Subject { pull: subject.pull.filter(|_| digest == subject.digest), ..subject.clone() };
        let Some((config, layers)) = manifest.blobs.split_first().filter(|_| self.harmless.get(&digest).is_none())
        else {
            return Some(false);
        };
        for layers in layers.chunks(CONCURRENCY) {
            let reads = join_all(layers.iter().map(|layer| self.is_archive(subject, layer.digest)));
            if let Some(found) = timeout_at(deadline, reads).await.ok()?.into_iter().find(|it| *it != Some(false)) {
                return found;
            }
        }
        let config = timeout_at(deadline, self.read_start(subject, config.digest, MAX_CONFIG_BYTES)).await.ok()??;
        if is_archive(&config) || borrows_layers(&config, manifest) {
            return Some(true);
        }
        self.harmless.put(digest, (), KNOWN_TTL);
        Some(false)
    }

    async fn is_archive(&self, subject: &Subject<'_>, layer: Digest) -> Option<bool> {
        if self.plain.get(&layer).is_none() && is_archive(&self.read_start(subject, layer, ARCHIVE_HEADER_BYTES).await?)
        {
            return Some(true);
        }
        self.plain.put(layer, (), KNOWN_TTL);
        Some(false)
    }

    async fn read_start(&self, subject: &Subject<'_>, digest: Digest, bytes: usize) -> Option<Vec<u8>> {
        let mut stream = match open_linked(&self.transfer, &subject.view, &subject.names[0], digest).await {
            Some(stream) => stream,
            None => subject.pull.map(|pull| pull.fetcher.open_blob(pull.caller, pull.target, digest))?.await?,
        };
        // Read to the end, because only the digest shows that an upstream has sent the true beginning.
        let mut start = Vec::new();
        while let Some(chunk) = stream.chunk().await {
            start.extend(chunk.ok()?.iter().take(bytes - start.len()));
            if is_archive(&start) {
                break;
            }
        }
        Some(start)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";

    fn manifest(config: &str, layers: &[&str]) -> Manifest {
        let blob = |it: &&str| json!({"mediaType": it, "digest": Digest::Sha256([1; 32]).to_string(), "size": 2});
        let text = json!({"config": blob(&config), "layers": Vec::from_iter(layers.iter().map(blob))}).to_string();
        Manifest::parse(None, text.as_bytes()).unwrap()
    }

    #[test]
    fn engines_run_types_in_upper_case_and_a_config_among_the_layers() {
        assert!(!might_run(&manifest(NEUTRAL_CONFIGS[0], &[LAYER])));
        assert!(might_run(&manifest(NEUTRAL_CONFIGS[0], &[LAYER, MediaType::OCI_CONFIG])));
        assert!(might_run(&manifest("", &[&LAYER.to_uppercase()])));
    }

    #[test]
    fn a_config_may_name_only_the_layers_of_its_manifest() {
        let [own, other] =
            [1, 2].map(|byte| json!({"rootfs": {"diff_ids": [Digest::Sha256([byte; 32]).to_string()]}}).to_string());
        let borrows = |config: &str| borrows_layers(config.as_bytes(), &manifest("", &[""]));
        assert!(!["", "{}", "text", &own].into_iter().any(borrows));
        for config in [
            other.replace("rootfs", "RootFS"),
            other.replace("diff", "DIFF"),
            other.replace("}}", "},\"rootfs\":{}}"),
            other,
        ] {
            assert!(borrows(&config), "{config}");
        }
    }
}
