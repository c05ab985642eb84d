//! The metadata files of an OCI image layout (image spec 1.1, "Image Layout"). Manifests are copied verbatim; only the
//! members that refer to other content are parsed.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

use super::digest::Digest;

pub(super) const INDEX_FILE: &str = "index.json";
pub(super) const LAYOUT_FILE: &str = "oci-layout";
pub(super) const LAYOUT: &str = r#"{"imageLayoutVersion":"1.0.0"}"#;
/// The image list that `docker load` requires before version 25.
pub(super) const DOCKER_FILE: &str = "manifest.json";
/// The media type of the manifests generated for legacy `docker save` archives.
pub(super) const IMAGE_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
pub(super) const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
/// The annotation by which tools find an image. Its value is a tag or a full name.
pub(super) const REF_NAME: &str = "org.opencontainers.image.ref.name";
/// The annotation in which docker and containerd store the full image name.
pub(super) const IMAGE_NAME: &str = "io.containerd.image.name";
const IMAGE_CONFIGS: [&str; 2] =
    ["application/vnd.oci.image.config.v1+json", "application/vnd.docker.container.image.v1+json"];
/// Maximum manifest size that registries accept.
pub(super) const MANIFEST_BYTES_MAX: u64 = 4 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Descriptor {
    #[serde(default)]
    pub(super) media_type: String,
    pub(super) digest: String,
    pub(super) size: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) artifact_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) platform: Option<Platform>,
    /// External locations of a foreign layer, which a registry may or may not have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) urls: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) annotations: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Platform {
    pub(super) os: String,
    pub(super) architecture: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) variant: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Manifest {
    pub(super) media_type: Option<String>,
    pub(super) subject: Option<Descriptor>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
    manifests: Option<Vec<Descriptor>>,
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Index<'a> {
    pub(super) schema_version: u32,
    pub(super) media_type: &'static str,
    pub(super) manifests: &'a [Descriptor],
}

/// One image in the archive's `manifest.json`. Before Docker 25, `docker load` cannot load an archive without that
/// file.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct DockerImage {
    pub(super) config: String,
    pub(super) repo_tags: Vec<String>,
    pub(super) layers: Vec<String>,
}

impl Descriptor {
    pub(super) fn digest(&self) -> Option<Digest> {
        Digest::parse(&self.digest)
    }

    fn is_foreign(&self) -> bool {
        self.urls.as_ref().is_some_and(|urls| !urls.is_empty())
    }

    pub(super) fn annotation(&self, name: &str) -> Option<&str> {
        self.annotations.as_ref()?.get(name).map(String::as_str)
    }
}

impl Manifest {
    /// Returns the child manifests of an index or manifest list.
    pub(super) fn children(&self) -> &[Descriptor] {
        self.manifests.as_deref().unwrap_or_default()
    }

    pub(super) fn is_list(&self) -> bool {
        self.manifests.is_some()
    }

    /// Returns the config and the layers, except foreign layers.
    pub(super) fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        self.config.iter().chain(self.layers.iter().flatten().filter(|layer| !layer.is_foreign()))
    }

    /// Returns the digests of the foreign layers.
    pub(super) fn foreign_layers(&self) -> impl Iterator<Item = Digest> {
        self.layers.iter().flatten().filter(|layer| layer.is_foreign()).filter_map(Descriptor::digest)
    }

    /// Makes [`Self::blobs`] include a foreign layer, because its bytes are at hand.
    pub(super) fn include(&mut self, digest: &Digest) {
        let layers = self.layers.iter_mut().flatten();
        layers.filter(|layer| layer.digest == digest.as_str()).for_each(|layer| layer.urls = None);
    }
}

impl DockerImage {
    /// Builds an image's entry in `manifest.json`, the list that `docker load` reads. Returns `None` for an index or a
    /// non-image artifact, because that file cannot list them.
    pub(super) fn of(manifest: &Manifest, name: &str) -> Option<Self> {
        let config = manifest.config.as_ref().filter(|config| IMAGE_CONFIGS.contains(&config.media_type.as_str()))?;
        let path = |blob: &Descriptor| blob.digest().map(|digest| digest.path());
        let layers = manifest.blobs().skip(1).map(path).collect::<Option<_>>()?;
        Some(Self { config: path(config)?, repo_tags: vec![name.to_owned()], layers })
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.os, self.architecture)?;
        self.variant.as_ref().map_or(Ok(()), |variant| write!(f, "/{variant}"))
    }
}

impl Platform {
    /// Returns whether the platform matches `wanted`, written as `os/architecture` or `os/architecture/variant`.
    pub(super) fn matches(&self, wanted: &str) -> bool {
        let mut parts = wanted.split('/');
        parts.next() == Some(&self.os)
            && parts.next() == Some(&self.architecture)
            && parts.next().is_none_or(|variant| self.variant.as_deref() == Some(variant))
            && parts.next().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_layers_are_skipped() {
        let blob = |digest: &str, more: &str| format!(r#"{{"digest": "{digest}", "size": 1{more}}}"#);
        let text = format!(
            r#"{{"config": {}, "layers": [{}, {}], "manifests": null}}"#,
            blob("a", ""),
            blob("b", r#", "urls": []"#),
            blob("c", r#", "urls": ["https://x"]"#)
        );
        let manifest: Manifest = serde_json::from_str(&text).unwrap();
        assert_eq!(manifest.blobs().map(|blob| blob.digest.as_str()).collect::<Vec<_>>(), ["a", "b"]);
        assert!(!manifest.is_list() && manifest.children().is_empty());
    }

    #[test]
    fn a_platform_matches_with_or_without_its_variant() {
        let arm = Platform { os: "linux".into(), architecture: "arm".into(), variant: Some("v7".into()) };
        for (wanted, is_it) in [
            ("linux/arm", true),
            ("linux/arm/v7", true),
            ("linux/arm/v6", false),
            ("linux/arm64", false),
            ("linux", false),
            ("linux/arm/v7/x", false),
        ] {
            assert_eq!(arm.matches(wanted), is_it, "{wanted}");
        }
    }
}
