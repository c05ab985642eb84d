//! Generates test images, indexes and artifacts from a seed. Each manifest's JSON is serialized once and then kept
//! unchanged, because its digest depends on the exact bytes.

use bytes::Bytes;
use serde_json::{Value, json};

use crate::Content;

pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
pub const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
pub const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
/// An `Accept` header value that lists all four manifest media types.
pub const ACCEPT_ALL: &str = "application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json, \
    application/vnd.docker.distribution.manifest.v2+json, application/vnd.docker.distribution.manifest.list.v2+json";

/// A manifest with the blobs and child images that it refers to.
#[derive(Clone, Debug)]
pub struct Image {
    pub media_type: &'static str,
    pub manifest: Content,
    /// The config followed by the layers. Empty for an index.
    pub blobs: Vec<Content>,
    pub children: Vec<Image>,
    platform: Option<(&'static str, &'static str)>,
}

impl Image {
    /// Returns an OCI image for linux/amd64. Each entry of `layers` is the size of the single file in one layer.
    pub fn oci(seed: u64, layers: &[u64]) -> Self {
        Self::single(Flavour::Oci, seed, "amd64", seeded_layers(seed, layers))
    }

    /// Like [`Image::oci`], but for another architecture.
    pub fn oci_for(architecture: &'static str, seed: u64, layers: &[u64]) -> Self {
        Self::single(Flavour::Oci, seed, architecture, seeded_layers(seed, layers))
    }

    /// A Docker schema 2 image for linux/amd64.
    pub fn docker(seed: u64, layers: &[u64]) -> Self {
        Self::single(Flavour::Docker, seed, "amd64", seeded_layers(seed, layers))
    }

    /// An OCI image of the given layers, which must be uncompressed tars.
    pub fn of_layers(seed: u64, layers: Vec<Content>) -> Self {
        Self::single(Flavour::Oci, seed, "amd64", layers)
    }

    /// Returns an image whose manifest also lists `foreign` as a layer, although that blob is not among the image's
    /// `blobs`.
    pub fn with_foreign_layer(seed: u64, foreign: &Content) -> Self {
        let mut image = Self::oci(seed, &[1000]);
        image.blobs.push(foreign.clone());
        let manifest = manifest_json(Flavour::Oci, &image.blobs);
        image.manifest = encode(&manifest);
        image.blobs.pop();
        image
    }

    /// An OCI index of `children`.
    pub fn index(children: Vec<Self>) -> Self {
        Self::list(OCI_INDEX, children)
    }

    /// An OCI index as BuildKit writes it. Its children are `images`, followed by an attestation for each.
    pub fn attested_index(images: &[Self]) -> Self {
        let attestations = images.iter().map(|image| {
            let statement = encode(&json!({"subject": image.digest()}));
            Self {
                platform: Some(("unknown", "unknown")),
                ..Self::with_typed_layer("application/vnd.in-toto+json", statement)
            }
        });
        Self::index(images.iter().cloned().chain(attestations).collect()).changed(|index| {
            for (position, image) in images.iter().enumerate() {
                let annotations = &mut index["manifests"][images.len() + position]["annotations"];
                annotations["vnd.docker.reference.type"] = "attestation-manifest".into();
                annotations["vnd.docker.reference.digest"] = image.digest().into();
            }
        })
    }

    /// A Docker manifest list of `children`.
    pub fn docker_list(children: Vec<Self>) -> Self {
        Self::list(DOCKER_LIST, children)
    }

    /// Returns an OCI artifact with the empty config and no layers. An annotation makes its digest depend on `seed`.
    pub fn artifact(seed: u64) -> Self {
        Self::artifact_with_subject(seed, None)
    }

    /// Returns an artifact that refers to `subject`, as a signature does.
    pub fn referrer(seed: u64, subject: &Self) -> Self {
        Self::artifact_with_subject(seed, Some(subject))
    }

    /// Returns a manifest with one layer of any type. Like cosign's, it has the config of an image.
    pub fn with_typed_layer(media_type: &str, layer: Content) -> Self {
        Self::of_layers(0, vec![layer]).changed(|manifest| manifest["layers"][0]["mediaType"] = media_type.into())
    }

    #[must_use]
    pub fn attached_to(self, subject: &Self) -> Self {
        self.changed(|manifest| manifest["subject"] = descriptor(subject.media_type, &subject.manifest))
    }

    /// Returns the tag of this image's attachment, such as `sha256-HEX.sig`.
    pub fn attachment_tag(&self, ending: &str) -> String {
        format!("{:.71}{ending}", self.digest().replace(':', "-"))
    }

    fn changed(self, change: impl FnOnce(&mut Value)) -> Self {
        let mut manifest: Value = serde_json::from_slice(&self.manifest.bytes()).expect("a manifest is JSON");
        change(&mut manifest);
        Self { manifest: encode(&manifest), ..self }
    }

    /// An image whose manifest another program wrote.
    pub const fn from_parts(
        media_type: &'static str,
        manifest: Content,
        blobs: Vec<Content>,
        children: Vec<Self>,
    ) -> Self {
        Self { media_type, manifest, blobs, children, platform: None }
    }

    /// Returns the image with about `len_bytes` of padding added to its manifest.
    #[must_use]
    pub fn padded(self, len_bytes: usize) -> Self {
        self.changed(|manifest| manifest["annotations"]["example.padding"] = "x".repeat(len_bytes).into())
    }

    /// Returns the image with `urls` in the descriptor of its first layer, as a Windows base layer has them.
    #[must_use]
    pub fn with_layer_urls(self) -> Self {
        self.changed(|manifest| manifest["layers"][0]["urls"] = json!(["https://vendor.example.test/base"]))
    }

    fn artifact_with_subject(seed: u64, subject: Option<&Self>) -> Self {
        let config = Content::from_bytes("{}");
        let mut manifest = json!({
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "artifactType": "application/vnd.example.note",
            "config": descriptor("application/vnd.oci.empty.v1+json", &config),
            "layers": [],
            "annotations": {"example.seed": seed.to_string()},
        });
        if let Some(subject) = subject {
            manifest["subject"] = descriptor(subject.media_type, &subject.manifest);
        }
        Self {
            media_type: OCI_MANIFEST,
            manifest: encode(&manifest),
            blobs: vec![config],
            children: vec![],
            platform: None,
        }
    }

    /// Returns the layers in order, without the config.
    pub fn layers(&self) -> &[Content] {
        self.blobs.get(1..).unwrap_or_default()
    }

    pub fn digest(&self) -> &str {
        self.manifest.digest()
    }

    fn single(flavour: Flavour, seed: u64, architecture: &'static str, layers: Vec<Content>) -> Self {
        let config = json!({
            "architecture": architecture,
            "os": "linux",
            "created": "2026-01-01T00:00:00Z",
            "config": {"Cmd": ["/hello"], "Labels": {"seed": seed.to_string()}},
            "rootfs": {"type": "layers", "diff_ids": layers.iter().map(Content::digest).collect::<Vec<_>>()},
            "history": layers.iter().map(|_| json!({"created_by": "seed"})).collect::<Vec<_>>(),
        });
        let mut blobs = vec![encode(&config)];
        blobs.extend(layers);
        Self {
            media_type: flavour.manifest(),
            manifest: encode(&manifest_json(flavour, &blobs)),
            blobs,
            children: vec![],
            platform: Some(("linux", architecture)),
        }
    }

    fn list(media_type: &'static str, children: Vec<Self>) -> Self {
        let manifests: Vec<_> = children
            .iter()
            .map(|child| {
                let mut entry = descriptor(child.media_type, &child.manifest);
                if let Some((os, architecture)) = child.platform {
                    entry["platform"] = json!({"os": os, "architecture": architecture});
                }
                entry
            })
            .collect();
        let manifest = json!({"schemaVersion": 2, "mediaType": media_type, "manifests": manifests});
        Self { media_type, manifest: encode(&manifest), blobs: vec![], children, platform: None }
    }
}

#[derive(Clone, Copy)]
enum Flavour {
    Oci,
    Docker,
}

impl Flavour {
    const fn manifest(self) -> &'static str {
        match self {
            Self::Oci => OCI_MANIFEST,
            Self::Docker => DOCKER_MANIFEST,
        }
    }

    const fn config(self) -> &'static str {
        match self {
            Self::Oci => "application/vnd.oci.image.config.v1+json",
            Self::Docker => "application/vnd.docker.container.image.v1+json",
        }
    }

    const fn layer(self) -> &'static str {
        match self {
            Self::Oci => "application/vnd.oci.image.layer.v1.tar",
            // The layers are plain tar, which has no widely accepted Docker media type. Engines detect the compression
            // from the bytes.
            Self::Docker => "application/vnd.docker.image.rootfs.diff.tar.gzip",
        }
    }
}

fn seeded_layers(seed: u64, layers: &[u64]) -> Vec<Content> {
    let numbered = layers.iter().enumerate();
    numbered.map(|(i, len)| Content::layer(&format!("data-{seed}-{i}"), (seed << 8) + i as u64, *len)).collect()
}

fn manifest_json(flavour: Flavour, blobs: &[Content]) -> Value {
    json!({
        "schemaVersion": 2,
        "mediaType": flavour.manifest(),
        "config": descriptor(flavour.config(), &blobs[0]),
        "layers": blobs[1..].iter().map(|layer| descriptor(flavour.layer(), layer)).collect::<Vec<_>>(),
    })
}

fn descriptor(media_type: &str, content: &Content) -> Value {
    json!({"mediaType": media_type, "digest": content.digest(), "size": content.len()})
}

/// Serializes pretty-printed JSON with a final newline. If a registry re-serializes the manifest, the digest changes
/// and tests notice.
fn encode(value: &Value) -> Content {
    let mut text = serde_json::to_vec_pretty(value).expect("a JSON value encodes");
    text.push(b'\n');
    Content::from_bytes(Bytes::from(text))
}
