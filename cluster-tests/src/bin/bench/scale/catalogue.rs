//! The registry's content. Everything follows from an image's number, so that the client stores no image.
//!
//! An image has four base layers that all images share, five layers of its repository, and the top layer and config of
//! its *build*. With a small budget of blobs, repositories share layers and neighbouring images share a build.

use cluster_tests::{Content, Rng, image::OCI_MANIFEST};

const BASE_LAYERS: usize = 4;
const REPOSITORY_LAYERS: usize = 5;
/// The repository that has every tenth image.
pub const LARGE: usize = 0;
/// The prefix of the second tag of the images that the lifecycle policy expires.
pub const EXPIRING: &str = "pr-";

#[derive(Clone, Copy)]
pub struct Catalogue {
    pub images: usize,
    pub repositories: usize,
    repository_layers: usize,
    /// The number of builds of the kept images. The expiring images have as many others.
    builds: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Blob {
    Base(usize),
    OfRepository(usize),
    Top { build: usize, expires: bool },
    Config { build: usize, expires: bool },
}

impl Blob {
    pub fn content(self) -> Content {
        Content::from_bytes(format!(r#"{{"os":"linux","architecture":"amd64","author":"{self:?}"}}"#))
    }

    pub const fn expires(self) -> bool {
        matches!(self, Self::Top { expires: true, .. } | Self::Config { expires: true, .. })
    }
}

pub fn name(repository: usize) -> String {
    format!("team{}/app{repository}", repository % 50)
}

impl Catalogue {
    /// Plans `images` images with about `blobs` distinct blobs. They can use at most 2.2 blobs per image.
    pub fn new(images: usize, blobs: usize) -> Self {
        let repositories = images / 25;
        let repository_layers = (blobs / 4).clamp(REPOSITORY_LAYERS, repositories * REPOSITORY_LAYERS);
        let builds = (blobs.saturating_sub(BASE_LAYERS + repository_layers) / 4).clamp(1, images / 2);
        Self { images, repositories, repository_layers, builds }
    }

    /// Returns the image's position in a list of all images by repository.
    const fn rank(&self, image: usize) -> usize {
        if image.is_multiple_of(10) { image / 10 } else { self.images / 10 + image - image / 10 - 1 }
    }

    pub fn repository(&self, image: usize) -> usize {
        let large = self.images / 10;
        self.rank(image).checked_sub(large).map_or(LARGE, |at| 1 + at * (self.repositories - 1) / (self.images - large))
    }

    pub const fn expires(&self, image: usize) -> bool {
        self.rank(image) % 2 == 1
    }

    pub fn tags(&self, image: usize) -> [String; 2] {
        let prefix = if self.expires(image) { EXPIRING } else { "main-" };
        [format!("v{image}"), format!("{prefix}{:016x}", Rng::new(image as u64).draw())]
    }

    /// Returns the image's config, followed by its layers.
    pub fn blobs(&self, image: usize) -> impl Iterator<Item = Blob> {
        let (build, expires) = (self.rank(image) * self.builds / self.images, self.expires(image));
        let first = self.repository(image) * REPOSITORY_LAYERS;
        let own = (first..first + REPOSITORY_LAYERS).map(|at| Blob::OfRepository(at % self.repository_layers));
        let layers = (0..BASE_LAYERS).map(Blob::Base).chain(own).chain([Blob::Top { build, expires }]);
        [Blob::Config { build, expires }].into_iter().chain(layers)
    }

    /// Returns a manifest with the image's blobs. An empty `variant` gives the image itself.
    pub fn manifest(&self, image: usize, variant: &str) -> Content {
        let describe = |blob: Blob| {
            let kind = if matches!(blob, Blob::Config { .. }) { "config.v1+json" } else { "layer.v1.tar+gzip" };
            let content = blob.content();
            let (digest, size) = (content.digest(), content.len());
            format!(r#"{{"mediaType":"application/vnd.oci.image.{kind}","digest":"{digest}","size":{size}}}"#)
        };
        let blobs: Vec<_> = self.blobs(image).map(describe).collect();
        let blobs = format!(r#""config":{},"layers":[{}]"#, blobs[0], blobs[1..].join(","));
        let annotations = format!(r#""annotations":{{"build":"{image}{variant}"}}"#);
        Content::from_bytes(format!(r#"{{"schemaVersion":2,"mediaType":"{OCI_MANIFEST}",{blobs},{annotations}}}"#))
    }

    pub fn manifest_path(&self, image: usize, reference: &str) -> String {
        format!("/v2/{}/manifests/{reference}", name(self.repository(image)))
    }

    /// Returns the path of one of the image's tags.
    pub fn tag_path(&self, image: usize, rng: &mut Rng) -> String {
        self.manifest_path(image, &self.tags(image)[rng.below(2) as usize])
    }

    /// Returns the path of one of the image's blobs.
    pub fn blob_path(&self, image: usize, rng: &mut Rng) -> String {
        let blob = self.blobs(image).max_by_key(|_| rng.draw()).expect("an image has blobs");
        format!("/v2/{}/blobs/{}", name(self.repository(image)), blob.content().digest())
    }
}
