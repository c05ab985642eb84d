//! Finds the signatures in a manifest.

use std::collections::BTreeMap;

use flotilla_base::ByteLen;
use flotilla_oci::Digest;
use serde::{Deserialize, de::IgnoredAny};

use crate::{cosign, notation};

/// The most bytes of a signature's layer. A keyless bundle has about 10 KiB.
pub const MAX_ENVELOPE_BYTES: u64 = 64 * 1024;
/// The most signatures that are read from one manifest.
pub const MAX_ENVELOPES: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    CosignBundle,
    /// The format of cosign 2, which is stored under the tag `sha256-HEX.sig`.
    CosignTag,
    Notation,
}

impl Format {
    /// Returns the format's name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::CosignBundle => "COSIGN_BUNDLE",
            Self::CosignTag => "COSIGN_TAG",
            Self::Notation => "NOTATION",
        }
    }

    fn of_layer(media_type: &str) -> Option<Self> {
        match media_type {
            cosign::BUNDLE
            | "application/vnd.dev.sigstore.bundle+json;version=0.1"
            | "application/vnd.dev.sigstore.bundle+json;version=0.2"
            | "application/vnd.dev.sigstore.bundle+json;version=0.3" => Some(Self::CosignBundle),
            cosign::SIMPLE_SIGNING => Some(Self::CosignTag),
            notation::JWS | notation::COSE => Some(Self::Notation),
            _ => None,
        }
    }
}

/// A layer that holds one signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope {
    pub format: Format,
    pub layer: Digest,
    /// The size that the manifest states. A layer above [`MAX_ENVELOPE_BYTES`] need not be read: it is invalid.
    pub size: ByteLen,
    pub(crate) media_type: String,
    pub(crate) annotations: BTreeMap<String, String>,
}

/// Unknown members are refused, because clients in Go also read `Layers` as `layers`. They would then run layers that
/// this parser has not seen.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RawManifest {
    artifact_type: Option<String>,
    config: RawDescriptor,
    layers: Vec<RawDescriptor>,
    annotations: Option<BTreeMap<String, String>>,
    #[serde(rename = "schemaVersion")]
    _schema_version: Option<IgnoredAny>,
    #[serde(rename = "mediaType")]
    _media_type: Option<IgnoredAny>,
    #[serde(rename = "subject")]
    _subject: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RawDescriptor {
    media_type: String,
    digest: String,
    size: u64,
    annotations: Option<BTreeMap<String, String>>,
    #[serde(rename = "artifactType")]
    _artifact_type: Option<IgnoredAny>,
    #[serde(rename = "data")]
    _data: Option<IgnoredAny>,
}

/// Returns the signatures in a manifest, or none if it is something else. Of more than [`MAX_ENVELOPES`] it returns the
/// last, because cosign appends new ones.
pub fn envelopes(manifest: &[u8]) -> Vec<Envelope> {
    let Ok(manifest) = serde_json::from_slice::<RawManifest>(manifest) else { return Vec::new() };
    let is_notation = manifest.artifact_type.unwrap_or(manifest.config.media_type) == notation::ARTIFACT;
    let predicate = manifest.annotations.as_ref().and_then(|annotations| annotations.get(cosign::PREDICATE_ANNOTATION));
    let is_attestation = predicate.is_some_and(|predicate| predicate != cosign::PREDICATE);
    let envelope = |layer: RawDescriptor| {
        let format = Format::of_layer(&layer.media_type).filter(|format| match format {
            Format::CosignBundle => !is_attestation,
            Format::CosignTag => true,
            Format::Notation => is_notation,
        })?;
        let (media_type, annotations) = (layer.media_type, layer.annotations.unwrap_or_default());
        Some(Envelope { format, layer: layer.digest.parse().ok()?, size: ByteLen(layer.size), media_type, annotations })
    };
    let mut found: Vec<_> = manifest.layers.into_iter().rev().filter_map(envelope).take(MAX_ENVELOPES).collect();
    found.reverse();
    found
}
