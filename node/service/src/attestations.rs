//! Finds the attestations that BuildKit lists in an index beside each platform's image.
//!
//! docker's containerd image store pulls an image's attestation with the image, and then lists the attestation's
//! referrers. The pull fails if either request does (`referrersForPull` in moby's `daemon/containerd/image_pull.go`).

use flotilla_base::store::StoreError;
use flotilla_oci::{AttachmentKind, Digest, Name};
use flotilla_state::Tables;
use serde::Deserialize;

/// Limits on the indexes that are searched for one image, because each of an index's images repeats the search.
const MAX_INDEXES: usize = 8;
const MAX_INDEX_BYTES: usize = 64 << 10;

pub(crate) struct Attestation {
    pub digest: Digest,
    /// The image that the attestation describes.
    pub image: Digest,
}

#[derive(Default, Deserialize)]
struct Index {
    manifests: Vec<Entry>,
}

#[derive(Deserialize)]
struct Entry {
    digest: String,
    annotations: Option<Annotations>,
}

#[derive(Deserialize)]
struct Annotations {
    #[serde(rename = "vnd.docker.reference.type")]
    kind: Option<String>,
    #[serde(rename = "vnd.docker.reference.digest")]
    image: Option<String>,
}

/// Returns the attestations that an index lists, or none if `bytes` is another kind of manifest.
pub(crate) fn of_index(bytes: &[u8]) -> Vec<Attestation> {
    let attestation = |entry: Entry| {
        let annotations = entry.annotations.filter(|it| it.kind.as_deref() == Some("attestation-manifest"))?;
        Some(Attestation { digest: entry.digest.parse().ok()?, image: annotations.image?.parse().ok()? })
    };
    serde_json::from_slice::<Index>(bytes).unwrap_or_default().manifests.into_iter().filter_map(attestation).collect()
}

/// Returns the attestations that the repository's indexes list for `image`, as far as the limits allow.
pub(crate) fn of_image(tables: Tables<'_>, repository: &Name, image: &Digest) -> Result<Vec<Digest>, StoreError> {
    let mut found = Vec::new();
    for index in tables.parent_lists(repository, image)?.iter().take(MAX_INDEXES) {
        let bytes = tables.manifest_bytes(index)?.filter(|bytes| bytes.len() <= MAX_INDEX_BYTES).unwrap_or_default();
        found.extend(of_index(&bytes).into_iter().filter(|it| it.image == *image).map(|it| it.digest));
    }
    Ok(found)
}

/// Returns whether `digest` is a stored attestation that an index lists.
pub(crate) fn is_stored(tables: Tables<'_>, repository: &Name, digest: &Digest) -> Result<bool, StoreError> {
    let Some(image) = tables.image(repository, digest)? else { return Ok(false) };
    let kind = tables.parsed_manifest(&image)?.as_ref().and_then(AttachmentKind::of_layers);
    Ok(matches!(kind, Some(AttachmentKind::Attestation)) && tables.is_child(repository, digest)?)
}
