//! Converts the archives that `docker save` writes in Docker versions before 25. They contain each image's
//! configuration and uncompressed layers, and a list of those files. They have no OCI manifests, so this module
//! generates them, taking the layer digests from the configuration.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_oci::{Digest, MediaType};
use serde::Deserialize;
use serde_json::json;

use super::{
    digest::sha256,
    layout::{Descriptor, IMAGE_NAME, blob_path},
    tar::Extent,
};
use crate::error::CliError;

const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";

/// The OCI index and manifests generated for the images of an old `docker save` archive, which has neither.
pub(super) struct ConvertedImages {
    pub(super) index: Vec<Descriptor>,
    pub(super) manifests: BTreeMap<Digest, Bytes>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SavedImage {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct Config {
    rootfs: RootFs,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<String>>,
}

/// Generates an OCI manifest for each image in `saved`, which is the content of the archive's `manifest.json`. Adds
/// each blob to `files` under the path that it would have in an OCI image layout.
///
/// The outer error is a failure to read. The inner error says what is wrong with the archive.
pub(super) fn convert(
    saved: &[u8],
    files: &mut BTreeMap<String, Extent>,
    read: impl Fn(Extent) -> Result<Bytes, CliError>,
) -> Result<Result<ConvertedImages, &'static str>, CliError> {
    let Ok(images) = serde_json::from_slice::<Vec<SavedImage>>(saved) else {
        return Ok(Err("has a broken list of images"));
    };
    let mut converted = ConvertedImages { index: Vec::new(), manifests: BTreeMap::new() };
    for image in images {
        let Some(place) = files.get(&image.config).copied() else { return Ok(Err("lacks an image's configuration")) };
        let bytes = read(place)?;
        let config = sha256(&bytes);
        let Some(layers) = layers(&bytes, &image, files) else { return Ok(Err("lacks a layer of an image")) };
        files.insert(blob_path(&config), place);
        let described = |media_type: &str, digest: &Digest, len: u64| json!({ "mediaType": media_type, "digest": digest.to_string(), "size": len });
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MediaType::OCI_MANIFEST,
            "config": described(MediaType::OCI_CONFIG, &config, place.len),
            "layers": layers.iter().map(|(digest, place)| described(LAYER_TYPE, digest, place.len)).collect::<Vec<_>>(),
        });
        files.extend(layers.iter().map(|(digest, place)| (blob_path(digest), *place)));
        let manifest = Bytes::from(manifest.to_string());
        let digest = sha256(&manifest);
        let named = |name: Option<String>| Descriptor {
            media_type: MediaType::OCI_MANIFEST.to_owned(),
            digest: digest.to_string(),
            size: manifest.len() as u64,
            annotations: name.map(|name| [(IMAGE_NAME.to_owned(), name)].into()),
            ..Descriptor::default()
        };
        match image.repo_tags.filter(|tags| !tags.is_empty()) {
            Some(tags) => converted.index.extend(tags.into_iter().map(|tag| named(Some(tag)))),
            None => converted.index.push(named(None)),
        }
        converted.manifests.insert(digest, manifest);
    }
    Ok(Ok(converted))
}

/// Returns the digest and the position in the archive of each layer of an image, in order. Returns `None` if one is
/// missing.
fn layers(config: &[u8], image: &SavedImage, files: &BTreeMap<String, Extent>) -> Option<Vec<(Digest, Extent)>> {
    let config: Config = serde_json::from_slice(config).ok()?;
    let digests = config.rootfs.diff_ids.unwrap_or_default();
    let names = image.layers.as_deref().unwrap_or_default();
    let layer = |(digest, name): (&String, &String)| Some((digest.parse().ok()?, files.get(name).copied()?));
    (digests.len() == names.len()).then(|| digests.iter().zip(names).map(layer).collect()).flatten()
}
