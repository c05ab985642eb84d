//! Describes what a stored image consists of, and which nodes store its blobs. This is not a pull: it asks no upstream
//! and records nothing.

mod config;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_aws::flotilla::ImageConfiguration;
use flotilla_base::ByteLen;
use flotilla_oci::{Descriptor, Digest, Manifest, Name, Platform};
use flotilla_peer::Health;
use flotilla_registry::Refusal;
use flotilla_runtime::Published;
use flotilla_state::{ClusterNode, View};
use flotilla_transfer::{Blob, BlobRequest, Transfer};
use flotilla_upstream::Priority;
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::timeout;

use crate::{Parts, Permit, ServiceError, servable::Servable};

/// Maximum number of children, blobs, annotations and labels that are described, each.
const MAX_ENTRIES: usize = 256;

/// Maximum number of characters in the name or the value of an annotation or a label.
const MAX_TEXT_CHARS: usize = 1_024;

/// A larger configuration blob is not read.
const CONFIG_LIMIT: ByteLen = ByteLen::mib(1);

/// How long a node may take to report its copies, or to deliver the configuration blob.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

const NOT_PERMITTED: &str = "The configuration needs the permission ecr:GetDownloadUrlForLayer.";
const NOT_STORED: &str =
    "The configuration is on no reachable node. A cached image gets it with its next pull or scan.";
const NOT_READABLE: &str = "The configuration is not shown, because it is no JSON or exceeds 1 MiB.";
const BLOCKED: &str = "The image is blocked, so its commands, environment, history and manifest need the permission \
                       flotilla:UnblockImage.";
const UNCOUNTED: &str = "Some nodes did not answer, so their copies are not counted.";
const EMBEDS_LAYER: &str = "The manifest is not shown, because it embeds a layer that a gate refuses.";

pub struct Inspector {
    view: Published<View>,
    health: Published<Health>,
    transfer: Arc<Transfer>,
    servable: Arc<Servable>,
}

#[derive(Default)]
pub struct InspectedImage {
    pub children: Vec<InspectedChild>,
    /// Each blob, with the sorted names of the nodes that store it.
    pub blobs: Vec<(Descriptor, Vec<String>)>,
    /// The blobs that have an intact object in the bucket.
    pub in_bucket: BTreeSet<Digest>,
    pub annotations: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    pub platform: Option<Platform>,
    /// Whether one of the lists has more entries than are given.
    pub is_truncated: bool,
    /// Why pulls of the image are refused, if a block or a scan gate refuses them.
    pub refusal: Option<String>,
    /// Why a gate that only reports would refuse them.
    pub gate_report: Option<String>,
    pub configuration: Option<ImageConfiguration>,
    pub manifest: Option<String>,
    /// Why the manifest, the configuration, parts of it or copies are absent.
    pub omissions: Vec<&'static str>,
}

/// The caller's permissions that decide how much of an image is described.
#[derive(Clone, Copy)]
pub struct InspectionRights {
    pub reads_blobs: bool,
    pub lifts_blocks: bool,
}

pub struct InspectedChild {
    pub digest: Digest,
    pub platform: Option<Platform>,
    /// The size of the child's blobs, or `None` if the repository does not have its manifest.
    pub size: Option<ByteLen>,
    pub is_blocked: bool,
}

impl InspectedImage {
    fn add_config(&mut self, json: &Value, layers: &[Value], is_of_container: bool) {
        self.platform = Platform::deserialize(json).ok().as_ref().and_then(if_valid);
        if let Ok(labels) = BTreeMap::deserialize(&json["config"]["labels"]) {
            self.is_truncated |= labels.len() > MAX_ENTRIES;
            self.labels = shortened(labels);
        }
        if is_of_container {
            let (configuration, is_truncated) = config::describe(json, layers);
            self.is_truncated |= is_truncated;
            self.configuration = Some(configuration);
        }
    }
}

impl Inspector {
    pub(crate) fn new(parts: &Parts, servable: Arc<Servable>) -> Self {
        Self { view: parts.view.clone(), health: parts.health.clone(), transfer: parts.transfer.clone(), servable }
    }

    /// Describes an image. A block may be there because the image leaks a secret, so the parts that can hold one are
    /// then shown only to a caller who could lift the block.
    ///
    /// # Errors
    /// `Refused(NoImage)` if the repository does not have the image. Also fails if the repository's key closes it.
    pub async fn inspect(
        &self,
        _: Permit<'_>,
        repository: &Name,
        digest: &Digest,
        rights: InspectionRights,
    ) -> Result<InspectedImage, ServiceError> {
        self.servable.check_open(repository).await?;
        let view = self.view.load();
        let missing = || Refusal::NoImage { repository: repository.clone(), digest: Some(*digest), tag: None };
        let record = view.tables().image(repository, digest)?.ok_or_else(missing)?;
        let bytes = view.tables().manifest_bytes(digest)?.ok_or_else(missing)?;
        let manifest = Manifest::parse(Some(&record.media_type.0), &bytes)
            .map_err(|_| ServiceError::Unexpected("parsing a stored manifest"))?;
        let (mut blobs, mut children) = (view.tables().blobs_of(repository, &manifest)?, manifest.children);
        let decision = self.servable.gates.decide(repository, digest).await?;
        let block = match self.servable.check_manifest(repository, None, Some(digest)).await {
            Err(blocked @ ServiceError::Blocked { .. }) if rights.lifts_blocks => Some(blocked.to_string()),
            // A digest may have been blocked in a repository that the caller must not know.
            Err(ServiceError::Blocked { reason, .. }) => Some(format!("this image is blocked: {reason}")),
            checked => checked.map(|()| None)?,
        };
        let (hides_secrets, is_gated) = (block.is_some() && !rights.lifts_blocks, decision.refusal.is_some());
        let mut image = InspectedImage {
            is_truncated: blobs.len().max(children.len()) > MAX_ENTRIES,
            refusal: block.or(decision.refusal.map(|objection| objection.reason)),
            gate_report: decision.report.map(|objection| objection.reason),
            ..InspectedImage::default()
        };
        let document: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let layers = config::items(&document["layers"]);
        if hides_secrets {
            image.omissions.push(BLOCKED);
        } else if is_gated && layers.iter().any(|layer| !config::member(layer, "data").is_null()) {
            image.omissions.push(EMBEDS_LAYER);
        } else {
            image.manifest = Some(String::from_utf8_lossy(&bytes).into_owned());
        }
        if let Ok(annotations) = BTreeMap::deserialize(&document["annotations"]) {
            image.is_truncated |= annotations.len() > MAX_ENTRIES;
            image.annotations = shortened(annotations);
        }
        children.truncate(MAX_ENTRIES);
        image.children = self.describe_children(&view, repository, &bytes, children)?;

        // A manifest can name any blob. Only a link shows that the blob is not another repository's (invariant 6).
        blobs.truncate(MAX_ENTRIES);
        let mut linked = BTreeMap::new();
        for blob in &blobs {
            linked.extend(self.servable.link(repository, &blob.digest)?.map(|len| (blob.digest, len)));
        }
        let (holders, is_complete) = self.holders(&view, &linked).await;
        image.omissions.extend((!is_complete && !linked.is_empty()).then_some(UNCOUNTED));
        image.in_bucket = linked.keys().copied().filter(|digest| view.is_in_bucket(digest)).collect();
        if let Some(Descriptor { digest, media_type, .. }) = blobs.first() {
            let len = linked.get(digest).filter(|_| holders.contains_key(digest) || image.in_bucket.contains(digest));
            match self.read_config(digest, len.copied(), rights).await {
                Ok(json) => image.add_config(&json, layers, media_type.is_image_config()),
                Err(why) => image.omissions.extend(media_type.is_image_config().then_some(why)),
            }
        }
        if hides_secrets {
            image.configuration = image.configuration.take().map(config::without_secrets);
        }
        for blob in blobs {
            let names = holders.get(&blob.digest).into_iter().flatten().cloned().collect();
            image.blobs.push((blob, names));
        }
        Ok(image)
    }

    /// Returns the children of each stored index among `images`, or none if the repository's key closes it.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn children(
        &self,
        _: Permit<'_>,
        repository: &Name,
        images: &[Digest],
    ) -> Result<Vec<(Digest, Vec<InspectedChild>)>, ServiceError> {
        let (view, mut indexes) = (self.view.load(), Vec::new());
        if self.servable.check_open(repository).await.is_err() {
            return Ok(indexes);
        }
        for digest in images {
            if let Some(record) = view.tables().image(repository, digest)?.filter(|it| it.media_type.is_index())
                && let Some(bytes) = view.tables().manifest_bytes(digest)?
                && let Ok(index) = Manifest::parse(Some(&record.media_type.0), &bytes)
            {
                indexes.push((*digest, self.describe_children(&view, repository, &bytes, index.children)?));
            }
            tokio::task::yield_now().await;
        }
        Ok(indexes)
    }

    /// Returns those of `images` that are blocked, and the others that list a blocked image.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn blocked(
        &self,
        _: Permit<'_>,
        repository: &Name,
        images: &[Digest],
    ) -> Result<(Vec<Digest>, Vec<Digest>), ServiceError> {
        let (mut wholly, mut partly) = (Vec::new(), Vec::new());
        for digest in images {
            // The caller must not learn of blocks in other repositories.
            if self.view.load().tables().image(repository, digest)?.is_none() {
                continue;
            }
            if self.servable.is_image_blocked(repository, digest)? {
                wholly.push(*digest);
            } else if self.servable.blocked_part(repository, Some(digest), &[])?.is_some() {
                partly.push(*digest);
            }
        }
        Ok((wholly, partly))
    }

    /// Describes the first of the `children` that the manifest `index` lists.
    fn describe_children(
        &self,
        view: &View,
        repository: &Name,
        index: &[u8],
        children: Vec<Descriptor>,
    ) -> Result<Vec<InspectedChild>, ServiceError> {
        let platforms: BTreeMap<Digest, Platform> = Platform::of_index(index).into_iter().collect();
        let describe = |Descriptor { digest, .. }| {
            let size = view.tables().image(repository, &digest)?.map(|child| child.size);
            let is_blocked = self.servable.is_image_blocked(repository, &digest)?;
            Ok(InspectedChild { digest, platform: platforms.get(&digest).and_then(if_valid), size, is_blocked })
        };
        children.into_iter().map(describe).collect()
    }

    /// Returns the names of the nodes that store each blob, without the blobs that no reachable node stores. Also
    /// returns whether every node answered.
    async fn holders(
        &self,
        view: &View,
        blobs: &BTreeMap<Digest, ByteLen>,
    ) -> (BTreeMap<Digest, BTreeSet<String>>, bool) {
        let blobs: Vec<_> = blobs.iter().map(|(digest, len)| (*digest, Some(*len))).collect();
        // Each node has its own timeout, so that a slow one does not hide the answers of the others.
        let ask = async |node: &ClusterNode| {
            let mut answering = BTreeSet::from([node.id()]);
            let found = timeout(NODE_TIMEOUT, self.transfer.census(&mut answering, &blobs)).await.ok()?;
            (!answering.is_empty()).then(|| (node.record.name.clone(), found))
        };
        let health = self.health.load();
        let asks: Vec<_> = view.cluster.present().filter(|node| !health.is_suspect(node.id())).map(ask).collect();
        let mut holders = BTreeMap::<Digest, BTreeSet<String>>::new();
        let answers = Vec::from_iter(join_all(asks).await.into_iter().flatten());
        let is_complete = answers.len() == view.cluster.present().count();
        for (name, found) in answers {
            for ((digest, _), _) in blobs.iter().zip(found).filter(|(_, nodes)| !nodes.is_empty()) {
                holders.entry(*digest).or_default().insert(name.clone());
            }
        }
        (holders, is_complete)
    }

    /// Reads a configuration blob, which has a `len` if the repository stores it. The error is a sentence for users.
    async fn read_config(
        &self,
        digest: &Digest,
        len: Option<ByteLen>,
        rights: InspectionRights,
    ) -> Result<Value, &'static str> {
        let json = match len {
            _ if !rights.reads_blobs => return Err(NOT_PERMITTED),
            Some(len) if len > CONFIG_LIMIT => return Err(NOT_READABLE),
            Some(len) => timeout(NODE_TIMEOUT, Box::pin(self.read(digest, len))).await.ok().flatten(),
            None => None,
        };
        config::parse(&json.ok_or(NOT_STORED)?).map_err(|_| NOT_READABLE)
    }

    /// Reads a blob from a node or the bucket. The request has no origin, so it cannot reach an upstream.
    async fn read(&self, digest: &Digest, len: ByteLen) -> Option<Vec<u8>> {
        let wanted = BlobRequest {
            digest: *digest,
            len: Some(len),
            origin: None,
            priority: Priority::Authenticated,
            is_for_agent: false,
        };
        // Unlike `open`, `open_local` does not count as a use that protects the blob from eviction.
        let blob = match self.transfer.open_local(digest).await.ok()? {
            Some(reader) => Blob::Local(reader),
            None => self.transfer.open(&wanted).await.ok()?,
        };
        let (mut stream, mut bytes) = (blob.into_stream(), Vec::new());
        while let Some(chunk) = stream.chunk().await {
            bytes.extend_from_slice(&chunk.ok()?);
        }
        Some(bytes)
    }
}

/// Returns the platform unless one of its parts is empty, very long or has unusual characters.
fn if_valid(platform: &Platform) -> Option<Platform> {
    platform.to_string().parse().ok()
}

/// Returns the first entries of `map`, with long texts cut.
fn shortened(map: BTreeMap<String, String>) -> BTreeMap<String, String> {
    let entries = map.into_iter().take(MAX_ENTRIES);
    entries.map(|(name, value)| (cut(&name, MAX_TEXT_CHARS), cut(&value, MAX_TEXT_CHARS))).collect()
}

/// Returns the text, or its beginning with an ellipsis if it is too long.
fn cut(text: &str, max_chars: usize) -> String {
    text.char_indices().nth(max_chars).map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}
