//! Repeats the push of an image that was lost in a disaster recovery. It is an ordinary push as root, except that the
//! layers come from the nodes' disks instead of being uploaded.
//!
//! Invariant: if the image's tag now points to another image, the tag is moved only with `--force`. This is checked
//! just before the push.

use std::collections::BTreeSet;

use flotilla_aws::{
    ErrorCode,
    ecr::{
        DescribeImages, DescribeImagesInput, DescribeRepositories, DescribeRepositoriesInput, ImageIdentifier,
        PutImage, PutImageInput,
    },
    flotilla::{AdoptLayer, AdoptLayerInput, FindLayers, FindLayersInput},
};
use flotilla_cli::{CliError, Client, DivergenceOptions, Progress, ProgressUpdate};
use flotilla_oci::{Digest, Name, Reference, Tag};
use serde::Serialize;

use super::{Divergence, FormerLogReport, PushedImage, error::DivergenceError, manifests::LoggedManifest};
use crate::retry::call_with_retry;

/// Maximum number of digests per `FindLayers` call.
const MAX_LAYERS_PER_CALL: usize = 1_000;

#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ReplayReport {
    repository_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    image_tag: Option<String>,
    image_digest: String,
    /// Whether the repository already had the image under this tag.
    was_there: bool,
    /// Whether the log has other images under the same tag.
    is_one_of_several: bool,
}

impl ReplayReport {
    pub(super) fn text(&self) -> String {
        let tag = self.image_tag.as_ref().map_or_else(String::new, |tag| format!(":{tag}"));
        let was_there = if self.was_there { "  (already present)" } else { "" };
        let doubt = "This is the last of several pushes of that tag. Check that the lost side accepted it.\n";
        let doubt = if self.is_one_of_several { doubt } else { "" };
        format!("{}{tag}  {}{was_there}\n{doubt}", self.repository_name, self.image_digest)
    }
}

/// Pushes `image` from an old Raft log into the current cluster. Checks that all of its layers are available before
/// pushing anything.
pub(super) async fn replay(
    found: &Divergence,
    image: &str,
    options: &DivergenceOptions,
    node: &Client,
) -> Result<ReplayReport, DivergenceError> {
    let (repository, reference) = parse(image)?;
    let is_named = |push: &&PushedImage| {
        push.repository == repository
            && match &reference {
                Reference::Tag(tag) => push.tag.as_ref() == Some(tag),
                Reference::Digest(digest) => push.digest == *digest,
            }
    };
    let latest = found.logs.iter().rev().find_map(|log| Some((log, log.pushes().rfind(is_named)?.digest)));
    let (log, digest) = latest.ok_or_else(|| DivergenceError::Unlisted(image.to_owned()))?;
    // The log has the requests, but not their outcomes.
    let is_one_of_several = log.pushes().filter(is_named).any(|push| push.digest != digest);
    if is_one_of_several && !was_mutable(log, node, &repository).await? {
        return Err(DivergenceError::Ambiguous(image.to_owned()));
    }
    let manifests = log.manifests.in_push_order(&digest);
    let Some((own, others)) = manifests.split_last() else { return Err(DivergenceError::NoManifest(digest)) };
    let (repository, tag) = match &options.to {
        None => (repository, reference.tag().cloned()),
        Some(to) => match parse(to)? {
            (repository, Reference::Tag(tag)) => (repository, Some(tag)),
            (_, Reference::Digest(_)) => return Err(DivergenceError::NoTag(to.clone())),
        },
    };
    let mut replayed = ReplayReport {
        repository_name: repository.to_string(),
        image_tag: tag.as_ref().map(Tag::to_string),
        image_digest: digest.to_string(),
        was_there: true,
        is_one_of_several,
    };
    if let Some(tag) = &tag
        && let Some(current) = resolve_tag(node, &repository, tag).await?
    {
        if current == replayed.image_digest {
            return Ok(replayed);
        }
        if !options.force {
            return Err(DivergenceError::TagTaken { name: format!("{repository}:{tag}"), current });
        }
    }
    let mut layers: BTreeSet<Digest> =
        manifests.iter().flat_map(|manifest| &manifest.content.blobs).map(|blob| blob.digest).collect();
    let missing = missing_layers(node, &layers).await?;
    if let Some(first) = missing.first() {
        return Err(DivergenceError::NoLayers { count: missing.len(), first: *first });
    }
    // A foreign layer that no node has may never have been uploaded, so the image is valid without it.
    let foreign = manifests.iter().flat_map(|manifest| &manifest.content.foreign_layers).map(|layer| layer.digest);
    let foreign: BTreeSet<Digest> = foreign.collect();
    layers.extend(foreign.difference(&missing_layers(node, &foreign).await?));
    let mut progress = Progress::new();
    let adopted = adopt(node, &repository, &layers, &mut progress).await;
    progress.end();
    adopted?;
    for manifest in others {
        put_manifest(node, &repository, manifest, None).await?;
    }
    replayed.was_there = put_manifest(node, &repository, own, tag.as_ref()).await?;
    Ok(replayed)
}

/// Returns whether the repository's tags can be moved, and the lost side has not decided otherwise.
async fn was_mutable(log: &FormerLogReport, node: &Client, repository: &Name) -> Result<bool, DivergenceError> {
    if log.has_set_mutability.contains(repository) {
        return Ok(false);
    }
    let input =
        DescribeRepositoriesInput { repository_names: Some(vec![repository.to_string()]), ..Default::default() };
    match call_with_retry::<DescribeRepositories>(node, &input).await {
        Ok(found) => Ok(found.repositories.iter().all(|it| it.image_tag_mutability == "MUTABLE")),
        Err(error) if has_code(&error, ErrorCode::REPOSITORY_NOT_FOUND) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

fn parse(image: &str) -> Result<(Name, Reference), DivergenceError> {
    let parts = image.split_once('@').or_else(|| image.rsplit_once(':'));
    let named = parts.and_then(|(name, reference)| Some((name.parse().ok()?, reference.parse().ok()?)));
    named.ok_or_else(|| DivergenceError::Name(image.to_owned()))
}

/// Returns those of `layers` that no reachable node has.
pub(super) async fn missing_layers(node: &Client, layers: &BTreeSet<Digest>) -> Result<BTreeSet<Digest>, CliError> {
    let digests: Vec<String> = layers.iter().map(Digest::to_string).collect();
    let mut missing = BTreeSet::new();
    for batch in digests.chunks(MAX_LAYERS_PER_CALL) {
        let found = node.call::<FindLayers>(&FindLayersInput { layer_digests: batch.to_vec() }).await?;
        missing.extend(found.missing_layers.iter().filter_map(|digest| digest.parse::<Digest>().ok()));
    }
    Ok(missing)
}

/// Adds layers that are already on the nodes' disks to `repository`. This is done one layer at a time, because each may
/// first have to be copied to a second node.
async fn adopt(
    node: &Client,
    repository: &Name,
    layers: &BTreeSet<Digest>,
    progress: &mut Progress,
) -> Result<(), DivergenceError> {
    let total = layers.len() as u64;
    for (done, layer) in (0..).zip(layers) {
        progress.show(&ProgressUpdate { text: "layers".into(), fraction: Some((done, total)), seconds_left: None });
        let input = AdoptLayerInput { repository_name: repository.to_string(), layer_digest: layer.to_string() };
        if !call_with_retry::<AdoptLayer>(node, &input).await?.adopted {
            return Err(DivergenceError::NoLayers { count: 1, first: *layer });
        }
    }
    Ok(())
}

/// Pushes one manifest. Returns whether the repository already had it under this tag.
async fn put_manifest(
    node: &Client,
    repository: &Name,
    manifest: &LoggedManifest,
    tag: Option<&Tag>,
) -> Result<bool, DivergenceError> {
    let input = PutImageInput {
        repository_name: repository.to_string(),
        // A manifest is JSON and therefore valid UTF-8, so `from_utf8_lossy` changes nothing. Even if it did, the node
        // would notice the wrong digest and refuse the push.
        image_manifest: String::from_utf8_lossy(&manifest.bytes).into_owned(),
        image_manifest_media_type: Some(manifest.content.media_type.0.clone()),
        image_tag: tag.map(Tag::to_string),
        image_digest: Some(manifest.digest.to_string()),
        ..PutImageInput::default()
    };
    match call_with_retry::<PutImage>(node, &input).await {
        Ok(_) => Ok(false),
        Err(error) if has_code(&error, ErrorCode::IMAGE_ALREADY_EXISTS) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Returns the digest that `tag` currently points to, if the tag exists.
async fn resolve_tag(node: &Client, repository: &Name, tag: &Tag) -> Result<Option<String>, DivergenceError> {
    let input = DescribeImagesInput {
        repository_name: repository.to_string(),
        image_ids: Some(vec![ImageIdentifier { image_digest: None, image_tag: Some(tag.to_string()) }]),
        ..DescribeImagesInput::default()
    };
    match call_with_retry::<DescribeImages>(node, &input).await {
        Ok(found) => Ok(found.image_details.into_iter().next().map(|image| image.image_digest)),
        Err(error)
            if has_code(&error, ErrorCode::IMAGE_NOT_FOUND) || has_code(&error, ErrorCode::REPOSITORY_NOT_FOUND) =>
        {
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}

fn has_code(error: &CliError, code: ErrorCode) -> bool {
    matches!(error, CliError::Call(error) if error.code() == Some(code.0))
}
