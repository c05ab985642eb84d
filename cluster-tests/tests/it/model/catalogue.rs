//! The repositories and images that a run uses. Steps name both by their position here.

use std::collections::BTreeMap;

use cluster_tests::{
    Content, Image, Rng,
    image::OCI_MANIFEST,
    scanning::images::{OLD_GLIBC, debian},
};
use serde_json::{Value, json};

pub type RepositoryId = usize;
pub type ItemId = usize;
pub type KeyId = usize;

pub const KEYS: usize = 2;

pub struct Repository {
    pub name: &'static str,
    pub key: Option<KeyId>,
    /// The repository's name at the upstream, if a cache rule covers it.
    pub upstream_name: Option<&'static str>,
    /// Whether the cache rule has a credential, which closes the repository to anonymous callers and to pushes.
    pub is_private: bool,
    /// Whether the rule for the remote covers the repository, and that for the other region once it exists.
    pub is_replicated: bool,
}

impl Repository {
    pub fn prefix(&self) -> &'static str {
        self.name.split('/').next().unwrap()
    }
}

const PLAIN: Repository =
    Repository { name: "plain/a", key: None, upstream_name: None, is_private: false, is_replicated: false };

pub const REPOSITORIES: [Repository; 6] = [
    PLAIN,
    Repository { name: "plain/b", is_replicated: true, ..PLAIN },
    Repository { name: "secret/a", key: Some(0), ..PLAIN },
    Repository { name: "secret/b", key: Some(1), is_replicated: true, ..PLAIN },
    Repository { name: "docker-hub/library/app", upstream_name: Some("library/app"), ..PLAIN },
    Repository { name: "private/team/app", upstream_name: Some("team/app"), is_private: true, ..PLAIN },
];

/// One manifest with its blobs.
pub struct Item {
    pub image: Image,
    pub kind: Kind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    Clean,
    Vulnerable,
    /// An image with a layer whose descriptor has `urls`.
    Foreign {
        is_uploaded: bool,
    },
    Index([ItemId; 2]),
    /// An artifact with a `subject`.
    Artifact(ItemId),
    /// A signature in cosign's older form, which names its image in its tag.
    SignatureTag(ItemId),
    /// An image that only the upstreams have.
    Upstream {
        is_vulnerable: bool,
    },
}

impl Item {
    pub fn children(&self) -> &[ItemId] {
        if let Kind::Index(children) = &self.kind { children } else { &[] }
    }

    /// Returns the item that this one is attached to.
    pub fn subject(&self) -> Option<ItemId> {
        if let Kind::Artifact(subject) | Kind::SignatureTag(subject) = self.kind { Some(subject) } else { None }
    }

    pub fn is_vulnerable(&self) -> bool {
        matches!(self.kind, Kind::Vulnerable | Kind::Upstream { is_vulnerable: true })
    }

    pub fn is_upstream(&self) -> bool {
        matches!(self.kind, Kind::Upstream { .. })
    }

    pub fn has_blob(&self, digest: &str) -> bool {
        self.image.blobs.iter().any(|blob| blob.digest() == digest)
    }
}

pub struct Catalogue {
    pub items: Vec<Item>,
    /// For the digest of each layer, a text that only this layer contains. It shows where the layer is stored plain.
    pub markers: BTreeMap<String, String>,
    rng: Rng,
}

impl Catalogue {
    pub fn new(seed: u64) -> Self {
        let mut catalogue = Self { items: Vec::new(), markers: BTreeMap::new(), rng: Rng::new(seed) };
        let shared = [catalogue.layer(), catalogue.layer(), catalogue.layer()];
        let foreign = [true, false].map(|is_uploaded| Kind::Foreign { is_uploaded });
        for kind in [Kind::Clean, Kind::Clean, Kind::Vulnerable, Kind::Vulnerable].into_iter().chain(foreign) {
            catalogue.add_image(kind, &shared);
        }
        for _ in 0..2 {
            let first = catalogue.rng.below(6) as usize;
            let children = [first, (first + 1 + catalogue.rng.below(5) as usize) % 6];
            let index = Image::index(children.map(|child| catalogue.items[child].image.clone()).into());
            // The padding keeps two indexes of the same children apart.
            catalogue.items.push(Item { image: index.padded(catalogue.items.len()), kind: Kind::Index(children) });
        }
        // The last subject is the first artifact, which makes a chain.
        for subject in 0..=catalogue.items.len() {
            catalogue.add_image(Kind::Artifact(subject), &[]);
            catalogue.add_image(Kind::SignatureTag(subject), &[]);
        }
        for is_vulnerable in [false, false, true] {
            catalogue.add_image(Kind::Upstream { is_vulnerable }, &shared);
        }
        catalogue
    }

    /// Returns the tag that the item always has, unless users choose its tags.
    pub fn fixed_tag(&self, item: ItemId) -> Option<String> {
        match self.items[item].kind {
            Kind::SignatureTag(subject) => {
                Some(format!("{}.sig", self.items[subject].image.digest().replace(':', "-")))
            }
            Kind::Upstream { .. } => Some(format!("upstream-{item}")),
            _ => None,
        }
    }

    /// Returns the item's children, and then the item.
    pub fn with_children(&self, item: ItemId) -> Vec<ItemId> {
        self.items[item].children().iter().copied().chain([item]).collect()
    }

    /// Returns `items`, followed by everything that is attached to them, directly or not, and that `is_wanted` accepts.
    pub fn with_attached(&self, mut items: Vec<ItemId>, is_wanted: impl Fn(ItemId) -> bool) -> Vec<ItemId> {
        // An item always comes after its subject, so one pass finds every chain.
        for (id, item) in self.items.iter().enumerate() {
            if item.subject().is_some_and(|subject| items.contains(&subject)) && is_wanted(id) {
                items.push(id);
            }
        }
        items
    }

    fn add_image(&mut self, kind: Kind, shared: &[Content]) {
        let mut layers = vec![self.layer()];
        if !shared.is_empty() {
            layers.push(shared[self.rng.below(shared.len() as u64) as usize].clone());
        }
        if matches!(kind, Kind::Vulnerable | Kind::Upstream { is_vulnerable: true }) {
            layers.push(debian("12.1", &[OLD_GLIBC]));
        }
        let mut image = Image::of_layers(self.rng.draw(), layers);
        let mut manifest: Value = serde_json::from_slice(&image.manifest.bytes()).unwrap();
        match kind {
            Kind::Foreign { is_uploaded } => {
                manifest["layers"][0]["mediaType"] = "application/vnd.oci.image.layer.nondistributable.v1.tar".into();
                manifest["layers"][0]["urls"] = json!(["https://vendor.example/base"]);
                if !is_uploaded {
                    image.blobs.remove(1);
                }
            }
            Kind::Artifact(subject) => {
                let Image { media_type, manifest: of, .. } = &self.items[subject].image;
                manifest["artifactType"] = "application/vnd.example.signature".into();
                manifest["subject"] = json!({"mediaType": media_type, "digest": of.digest(), "size": of.len()});
            }
            _ => {}
        }
        let image = Image::from_parts(OCI_MANIFEST, Content::from_bytes(manifest.to_string()), image.blobs, Vec::new());
        self.items.push(Item { image, kind });
    }

    /// Returns a new layer with a marker. Some layers have more than one piece.
    fn layer(&mut self) -> Content {
        let marker = format!("plain-text-of-layer-{:03}", self.markers.len());
        let len = if self.rng.chance(0.05) { 1_200_000 } else { 100 + self.rng.below(70_000) };
        let bytes = [marker.as_bytes(), &Content::seeded(self.rng.draw(), len).bytes()].concat();
        let layer = Content::files(&[("data", 0o644, bytes.into())]);
        self.markers.insert(layer.digest().to_owned(), marker);
        layer
    }
}
