//! Lists the attachments that refer to an image, such as signatures, attestations and bills of materials (distribution
//! spec 1.1, "Listing Referrers").

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_base::{
    ByteLen,
    store::{PAGE_ROWS, StoreError},
};
use flotilla_oci::{Digest, MANIFEST_LIMIT, MediaType, Name};
use flotilla_registry::image::{ImageRecord, Provenance};
use flotilla_state::Tables;
use serde::Deserialize;
use serde_json::{Value, json};

/// Maximum bytes of the entries of one page. With the index around them, they fit the size limit of a manifest.
pub(crate) const PAGE_ENTRY_BYTES: u64 = MANIFEST_LIMIT.0 - 1024;
/// Maximum bytes of the manifests on one page, each of which is read for its annotations.
pub(crate) const PAGE_MANIFEST_BYTES: u64 = 100 * MANIFEST_LIMIT.0;

/// One entry in a list of referrers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Referrer {
    pub digest: Digest,
    pub media_type: MediaType,
    pub size: ByteLen,
    pub artifact_type: Option<MediaType>,
    pub annotations: BTreeMap<String, String>,
    /// Whether the referrer is archived, and so cannot be pulled.
    pub is_archived: bool,
}

impl Referrer {
    /// Returns the referrer's entry in an index.
    pub fn descriptor(&self) -> Value {
        let mut descriptor =
            json!({ "mediaType": self.media_type.0, "digest": self.digest.to_string(), "size": self.size.0 });
        if let Some(artifact_type) = &self.artifact_type {
            descriptor["artifactType"] = artifact_type.0.as_str().into();
        }
        if !self.annotations.is_empty() {
            descriptor["annotations"] = json!(self.annotations);
        }
        descriptor
    }

    /// Returns the length of the referrer's entry in an index, with its comma.
    pub(crate) fn entry_bytes(&self) -> u64 {
        self.descriptor().to_string().len() as u64 + 1
    }
}

/// A filter for referrer listings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReferrerFilter {
    /// The accepted artifact types. An empty list accepts all.
    pub types: Vec<String>,
    /// Whether to list only archived or only active referrers. `None` lists both.
    pub archived: Option<bool>,
}

impl ReferrerFilter {
    pub(crate) fn passes(&self, referrer: &Referrer) -> bool {
        let artifact_type = referrer.artifact_type.as_ref().map_or("", |artifact_type| artifact_type.0.as_str());
        let type_matches = self.types.is_empty() || self.types.iter().any(|wanted| wanted == artifact_type);
        type_matches && self.archived.is_none_or(|archived| archived == referrer.is_archived)
    }
}

#[derive(Default, Deserialize)]
struct Annotated {
    annotations: Option<BTreeMap<String, String>>,
}

/// An image index that lists the referrers of an image. It comes from an upstream or from a client. Clients that do not
/// use the referrers API push such an index under the tag `sha256-<hex>`.
#[derive(Deserialize)]
struct Index {
    manifests: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    media_type: String,
    digest: String,
    size: u64,
    artifact_type: Option<String>,
    annotations: Option<BTreeMap<String, String>>,
}

/// Builds an index of the referrers of `subject` that the repository has cached. Returns `None` if there are none.
pub(crate) fn index_of_cached(
    tables: &Tables<'_>,
    repository: &Name,
    subject: &Digest,
) -> Result<Option<Bytes>, StoreError> {
    let (mut manifests, mut entry_bytes, mut after) = (Vec::new(), 0, None);
    while entry_bytes <= PAGE_ENTRY_BYTES {
        let page = tables.referrers(repository, subject, after.as_ref(), PAGE_ROWS)?;
        let Some(last) = page.last() else { break };
        after = Some(last.digest);
        for image in page {
            if image.provenance == Provenance::Cached && !is_archived(tables, repository, &image.digest)? {
                let referrer = describe(tables, repository, image)?;
                entry_bytes += referrer.entry_bytes();
                manifests.push(referrer.descriptor());
            }
        }
    }
    let index = || json!({ "schemaVersion": 2, "mediaType": MediaType::OCI_INDEX, "manifests": manifests });
    Ok((!manifests.is_empty()).then(|| index().to_string().into()))
}

pub(crate) fn describe(tables: &Tables<'_>, repository: &Name, image: ImageRecord) -> Result<Referrer, StoreError> {
    let bytes = tables.manifest_bytes(&image.digest)?.unwrap_or_default();
    let annotated: Annotated = serde_json::from_slice(&bytes).unwrap_or_default();
    Ok(Referrer {
        digest: image.digest,
        media_type: image.media_type,
        size: ByteLen(bytes.len() as u64),
        artifact_type: image.artifact_type,
        annotations: annotated.annotations.unwrap_or_default(),
        is_archived: is_archived(tables, repository, &image.digest)?,
    })
}

fn is_archived(tables: &Tables<'_>, repository: &Name, digest: &Digest) -> Result<bool, StoreError> {
    Ok(tables.archive(repository, digest)?.is_some_and(|record| record.archived))
}

pub(crate) fn fallback_tag_referrers(
    tables: &Tables<'_>,
    repository: &Name,
    subject: &Digest,
) -> Result<Vec<Referrer>, StoreError> {
    let Some(tag_record) = tables.tag(repository, &subject.attachment_tag(""))? else { return Ok(Vec::new()) };
    let bytes = tables.manifest_bytes(&tag_record.digest)?.unwrap_or_default();
    parse_referrers(tables, repository, &bytes)
}

/// Parses the entries of an index. Returns an empty list if the bytes are not an index.
pub(crate) fn parse_referrers(
    tables: &Tables<'_>,
    repository: &Name,
    bytes: &[u8],
) -> Result<Vec<Referrer>, StoreError> {
    let Ok(index) = serde_json::from_slice::<Index>(bytes) else { return Ok(Vec::new()) };
    let mut found = Vec::with_capacity(index.manifests.len());
    for entry in index.manifests {
        let Ok(digest) = entry.digest.parse::<Digest>() else { continue };
        found.push(Referrer {
            digest,
            media_type: MediaType(entry.media_type),
            size: ByteLen(entry.size),
            artifact_type: entry.artifact_type.map(MediaType),
            annotations: entry.annotations.unwrap_or_default(),
            is_archived: is_archived(tables, repository, &digest)?,
        });
    }
    Ok(found)
}
