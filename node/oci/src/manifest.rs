use std::collections::BTreeSet;

use flotilla_base::ByteLen;
use serde::{Deserialize, Serialize};

use crate::Digest;

/// Largest manifest that is accepted (distribution spec 1.1: registries should accept up to 4 MiB).
pub const MANIFEST_LIMIT: ByteLen = ByteLen::mib(4);

/// Longest media type: RFC 6838 allows 127 characters on each side of the slash.
const MEDIA_TYPE_MAX: usize = 255;
/// Maximum number of characters of a manifest's content that an error message quotes, since errors go into logs and
/// responses.
const MAX_QUOTED_CHARS: usize = 255;

/// A media type as written, without parameters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MediaType(pub String);

impl MediaType {
    pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
    pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
    pub const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
    pub const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
    const DOCKER_SCHEMA_1: &str = "application/vnd.docker.distribution.manifest.v1+json";

    pub const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
    pub const COSIGN_SIGNATURE: &str = "application/vnd.dev.cosign.simplesigning.v1+json";
    pub const NOTATION_SIGNATURE: &str = "application/vnd.cncf.notary.signature";
    pub const JWS: &str = "application/jose+json";
    pub const COSE: &str = "application/cose";

    pub fn is_image_config(&self) -> bool {
        matches!(self.0.as_str(), Self::OCI_CONFIG | "application/vnd.docker.container.image.v1+json")
    }

    /// Returns whether this is the type of an OCI index or a Docker manifest list.
    pub fn is_index(&self) -> bool {
        matches!(self.0.as_str(), Self::OCI_INDEX | Self::DOCKER_LIST)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Descriptor {
    pub media_type: MediaType,
    pub digest: Digest,
    pub size: ByteLen,
}

/// The media type and references of a parsed manifest. The original bytes are stored separately and are never
/// regenerated from this struct.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub media_type: MediaType,
    /// The `artifactType` member or, if an image manifest has none, the media type of its config.
    pub artifact_type: Option<MediaType>,
    pub subject: Option<Descriptor>,
    /// The config and the layers that a repository must have, in the order of the manifest.
    pub blobs: Vec<Descriptor>,
    /// The layers with `urls`, which a repository may or may not have. None of them is also in `blobs`.
    pub foreign_layers: Vec<Descriptor>,
    /// The child manifests of an index or manifest list.
    pub children: Vec<Descriptor>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidManifest {
    #[error("manifest is longer than {MANIFEST_LIMIT}")]
    TooLong,
    #[error("manifest does not follow the image spec: {0}")]
    Syntax(String),
    #[error("'{0}' is not a supported manifest media type")]
    MediaType(String),
    #[error("Content-Type '{header}' disagrees with the manifest's own '{body}'")]
    Disagrees { header: String, body: String },
    #[error("a manifest must not have both layers and manifests")]
    Ambiguous,
}

/// The JSON fields of a manifest that the parser needs. A `null` counts as a missing field, because clients written in
/// Go may write an empty field either way.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawManifest {
    schema_version: Option<u64>,
    media_type: Option<String>,
    artifact_type: Option<String>,
    config: Option<RawDescriptor>,
    layers: Option<Vec<RawDescriptor>>,
    manifests: Option<Vec<RawDescriptor>>,
    subject: Option<RawDescriptor>,
    /// Present only in Docker schema 1 manifests, which are rejected.
    fs_layers: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawDescriptor {
    media_type: Option<String>,
    digest: String,
    size: u64,
    urls: Option<Vec<serde::de::IgnoredAny>>,
}

impl Manifest {
    /// Parses an OCI image manifest or index, or a Docker schema 2 manifest or list.
    ///
    /// The media type is taken from the body, or else from `content_type` without its parameters, or else inferred from
    /// the members. The blobs and children in the result depend only on `bytes`.
    ///
    /// # Errors
    /// Returns [`InvalidManifest`] if the manifest is too long, is malformed, has another media type, or has both
    /// `layers` and `manifests`.
    pub fn parse(content_type: Option<&str>, bytes: &[u8]) -> Result<Self, InvalidManifest> {
        if bytes.len() as u64 > MANIFEST_LIMIT.0 {
            return Err(InvalidManifest::TooLong);
        }
        let raw: RawManifest = serde_json::from_slice(bytes).map_err(|error| syntax_error(error.to_string()))?;
        if raw.schema_version == Some(1) || raw.fs_layers.is_some() {
            return Err(InvalidManifest::MediaType(MediaType::DOCKER_SCHEMA_1.into()));
        }
        if raw.schema_version.is_some_and(|version| version != 2) {
            return Err(syntax_error("schemaVersion is not 2"));
        }
        let media_type = raw.agreed_media_type(content_type)?;
        let subject = raw.subject.map(Descriptor::try_from).transpose()?;
        let artifact_type = raw.artifact_type.filter(|text| !text.is_empty()).map(parse_media_type).transpose()?;
        match (raw.config, raw.layers, raw.manifests) {
            (None, None, Some(children)) => {
                let children = children.into_iter().map(Descriptor::try_from).collect::<Result<_, _>>()?;
                Ok(Self { media_type, artifact_type, subject, blobs: Vec::new(), foreign_layers: Vec::new(), children })
            }
            (Some(config), layers, None) => {
                let config = Descriptor::try_from(config)?;
                let of_config = Some(config.media_type.clone()).filter(|media_type| !media_type.0.is_empty());
                let (foreign, layers): (Vec<_>, Vec<_>) =
                    layers.unwrap_or_default().into_iter().partition(RawDescriptor::is_foreign);
                let blobs = [Ok(config)].into_iter().chain(layers.into_iter().map(Descriptor::try_from));
                let blobs: Vec<_> = blobs.collect::<Result<_, _>>()?;
                let foreign_layers = foreign_layers(foreign, &blobs);
                let artifact_type = artifact_type.or(of_config);
                Ok(Self { media_type, artifact_type, subject, blobs, foreign_layers, children: Vec::new() })
            }
            (None, Some(_), None) => Err(syntax_error("config is missing")),
            (None, None, None) => Err(syntax_error("neither layers nor manifests")),
            (_, _, Some(_)) => Err(InvalidManifest::Ambiguous),
        }
    }

    /// Returns the media type that a valid manifest names itself. [`Manifest::parse`] never gives it another one.
    pub fn declared_type(bytes: &[u8]) -> Option<MediaType> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Declared {
            media_type: MediaType,
        }
        let Declared { media_type } = serde_json::from_slice(bytes).ok()?;
        (!media_type.0.is_empty()).then_some(media_type)
    }

    pub fn child_digests(&self) -> impl Iterator<Item = Digest> {
        self.children.iter().map(|child| child.digest)
    }

    /// Returns every blob that the manifest names, including its foreign layers.
    pub fn named_blobs(&self) -> impl Iterator<Item = &Descriptor> {
        self.blobs.iter().chain(&self.foreign_layers)
    }
}

/// Converts the layers with `urls`, without those that `blobs` names too.
///
/// Stored manifests may have invalid descriptors here, so these are no error. A layer with an invalid digest is left
/// out, because it cannot be uploaded.
fn foreign_layers(layers: Vec<RawDescriptor>, blobs: &[Descriptor]) -> Vec<Descriptor> {
    if layers.is_empty() {
        return Vec::new();
    }
    let required: BTreeSet<Digest> = blobs.iter().map(|blob| blob.digest).collect();
    let convert = |layer: RawDescriptor| {
        let digest = layer.digest.parse().ok().filter(|digest| !required.contains(digest))?;
        let media_type = parse_media_type(layer.media_type.unwrap_or_default()).unwrap_or(MediaType(String::new()));
        Some(Descriptor { media_type, digest, size: ByteLen(layer.size) })
    };
    layers.into_iter().filter_map(convert).collect()
}

impl RawManifest {
    /// Determines the manifest's media type. Fails if the body's `mediaType` differs from the `Content-Type` header.
    /// Also fails if the fields do not fit the type, as in an index that has `layers`.
    fn agreed_media_type(&self, content_type: Option<&str>) -> Result<MediaType, InvalidManifest> {
        let header = content_type.map(|text| text.split(';').next().unwrap_or_default().trim());
        let header = header.filter(|text| !text.is_empty());
        let own = self.media_type.as_deref().filter(|text| !text.is_empty());
        let written = match (own, header) {
            (Some(body), Some(header)) if body != header => {
                return Err(InvalidManifest::Disagrees {
                    header: escape_for_error(header),
                    body: escape_for_error(body),
                });
            }
            (Some(text), _) | (None, Some(text)) => text,
            (None, None) if self.manifests.is_some() => MediaType::OCI_INDEX,
            (None, None) => MediaType::OCI_MANIFEST,
        };
        let is_index = match written {
            MediaType::OCI_INDEX | MediaType::DOCKER_LIST => true,
            MediaType::OCI_MANIFEST | MediaType::DOCKER_MANIFEST => false,
            other => return Err(InvalidManifest::MediaType(escape_for_error(other))),
        };
        let has_layers = self.config.is_some() || self.layers.is_some();
        match (is_index, has_layers, self.manifests.is_some()) {
            (_, true, true) => Err(InvalidManifest::Ambiguous),
            (true, true, false) => Err(syntax_error("an index with layers")),
            (false, false, true) => Err(syntax_error("an image manifest with manifests")),
            _ => Ok(MediaType(written.to_owned())),
        }
    }
}

impl RawDescriptor {
    /// Returns whether this is a foreign layer, which clients can download from its `urls` instead.
    fn is_foreign(&self) -> bool {
        self.urls.as_ref().is_some_and(|urls| !urls.is_empty())
    }
}

impl TryFrom<RawDescriptor> for Descriptor {
    type Error = InvalidManifest;

    fn try_from(raw: RawDescriptor) -> Result<Self, InvalidManifest> {
        let digest = raw
            .digest
            .parse()
            .map_err(|error| syntax_error(format!("'{}': {error}", escape_for_error(&raw.digest))))?;
        let media_type = parse_media_type(raw.media_type.unwrap_or_default())?;
        Ok(Self { media_type, digest, size: ByteLen(raw.size) })
    }
}

/// Checks that a media type is short and printable ASCII, because it is stored in records and sent in response headers.
fn parse_media_type(text: String) -> Result<MediaType, InvalidManifest> {
    let fits = text.len() <= MEDIA_TYPE_MAX && text.bytes().all(|c| (b' '..=b'~').contains(&c));
    if fits { Ok(MediaType(text)) } else { Err(syntax_error("a media type is too long or not text")) }
}

/// Builds a syntax error. `reason` is truncated, because a message from the JSON parser can quote any amount of input.
/// The parser has already escaped that input, so it is not escaped again.
fn syntax_error(reason: impl AsRef<str>) -> InvalidManifest {
    InvalidManifest::Syntax(reason.as_ref().chars().take(MAX_QUOTED_CHARS).collect())
}

/// Escapes and truncates text from a manifest, so that it is safe to quote in one log line.
fn escape_for_error(text: &str) -> String {
    text.escape_debug().take(MAX_QUOTED_CHARS).collect()
}

#[cfg(test)]
#[path = "manifest_tests.rs"]
mod tests;
