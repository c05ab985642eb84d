//! `flotilla image import`: pushes the images of an image layout to a node. Blobs that a repository already has are not
//! sent, so running an interrupted import again resumes it.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use bytes::Bytes;
use clap::Args;
use flotilla_base::{ByteLen, count};
use flotilla_oci::{Algorithm, Digest, Manifest, SIGNATURE_ENDING, Tag, Walk};
use serde::Serialize;

use super::{
    archive::{Layout, LayoutFile},
    error::CopyError,
    layout::{Descriptor, IMAGE_NAME, REF_NAME, REPOSITORY, TAGGED_ATTACHMENTS, TAGGED_SIGNATURE},
    name::ImageName,
    registry::{RegistryClient, Upload},
};
use crate::{
    error::CliError,
    output::{
        plain,
        progress::{ByteProgress, Progress, ProgressUpdate},
    },
    rewrite,
    session::{Report, Session},
    settings::Environment,
};

/// Size of one upload chunk. Only one chunk of a blob is in memory at a time.
const CHUNK_BYTES: u64 = 8 << 20;
/// Maximum consecutive retries of a chunk that make no progress.
const MAX_RETRIES: u32 = 5;

#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Examples:\n  \
    flotilla image import images.tar                        # under the names in the file\n  \
    flotilla image import images.tar --to team/app          # with their tags\n  \
    docker save nginx:1.27 -o nginx.tar && flotilla image import nginx.tar --to team/nginx:1.27\n\n\
    Takes what `flotilla image export`, `skopeo copy … oci-archive:FILE`, `docker save` and `podman save \
    --format oci-archive` write, and folders of that form. Missing repositories are created from creation templates \
    for pushes. To import below the prefix of a cache rule, allow it first: `flotilla rule update \
    PREFIX --allow-push`.\n\n\
    Digests are preserved and verified, and an interrupted import resumes. The archive must be an uncompressed \
    file. Layers that `docker save` decompressed stay so. A tag such as `.sig` that has other content is kept.")]
pub struct ImportOptions {
    /// A tar archive or a folder with an image layout
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Import under this name instead of those in the file
    #[arg(long, visible_alias = "as", value_name = "REPOSITORY[:TAG]")]
    pub to: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Imported {
    images: Vec<ImportedImage>,
    blobs_sent: u64,
    /// The number of blobs that the node already had.
    blobs_held: u64,
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ImportedImage {
    repository_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    image_tag: Option<String>,
    image_digest: String,
}

pub(super) async fn run(
    options: ImportOptions,
    session: &Session,
    environment: &Environment,
) -> Result<Report, CliError> {
    let authority = session.client.endpoint().authority();
    let to = options.to.as_deref().map(|to| ImageName::parse(to, authority)).transpose()?;
    let layout = Layout::open(environment.path(&options.file))?;
    let (named, others) = targets(&layout, to.as_ref())?;
    let registry = RegistryClient::sign_in(session).await?;
    let mut import = Import::new(&registry, &layout);
    let outcome = import.push_all(named, others, to.as_ref()).await;
    import.progress.end();
    outcome?;
    let imported = import.imported;
    let mut report = session.report(&imported, || imported.text());
    report.notes.extend(import.notes);
    Ok(report)
}

impl Imported {
    fn text(&self) -> String {
        let line = |image: &ImportedImage| {
            let tag = image.image_tag.as_ref().map_or_else(String::new, |tag| format!(":{tag}"));
            format!("{}{tag}  {}\n", image.repository_name, image.image_digest)
        };
        let lines: String = self.images.iter().map(line).collect();
        format!("{lines}{} sent, {} already present\n", count(self.blobs_sent, "blob"), self.blobs_held)
    }
}

type Named = Vec<(ImageName, Descriptor)>;

/// Determines the target name of each image in the layout's index. Also returns the entries without a name, which are
/// mostly signatures.
fn targets(layout: &Layout, to: Option<&ImageName>) -> Result<(Named, Vec<Descriptor>), CliError> {
    let index = layout.index()?;
    let is_alone = index.len() == 1;
    let (mut named, mut others) = (Vec::new(), Vec::new());
    for descriptor in index {
        let own = name_of(&descriptor);
        let name = match (to, own) {
            (Some(to), Some(own)) => {
                Some(ImageName { tag: to.tag.clone().or(own.tag), digest: own.digest, ..to.clone() })
            }
            (Some(to), None) if is_alone => Some(to.clone()),
            (None, Some(own)) if !own.repository.is_empty() => Some(own),
            _ => None,
        };
        match name {
            Some(name) => named.push((name, descriptor)),
            None => others.push(descriptor),
        }
    }
    let images = named.len() - untag_superseded(&mut named);
    match to {
        Some(ImageName { tag: Some(tag), .. }) if images > 1 => Err(CliError::Usage(format!(
            "the archive contains {images} images, but the tag '{tag}' can name only one: use --to REPOSITORY"
        ))),
        _ if named.is_empty() => {
            let what = match others.len() {
                0 => "has no images",
                1 => "does not contain image names: give one with --to",
                _ => "has several entries and no image names: load it with the tool that wrote it",
            };
            Err(layout.error(what).into())
        }
        _ => check_distinct(&named).map(|()| (named, others)),
    }
}

/// Takes the tag from each entry after which the same name and platform come again, as when a tool appends a newer
/// image. Returns their number.
fn untag_superseded(named: &mut Named) -> usize {
    let (mut later, mut superseded) = (BTreeSet::new(), 0);
    for (name, image) in named.iter_mut().rev() {
        let own_name = [IMAGE_NAME, REF_NAME].map(|key| image.annotation(key).map(str::to_owned));
        if !later.insert((own_name, image.platform.as_ref().map(ToString::to_string))) {
            (name.tag, name.digest, superseded) = (None, image.digest(), superseded + 1);
        }
    }
    superseded
}

/// Fails if two images would get one name.
fn check_distinct(named: &Named) -> Result<(), CliError> {
    let mut seen = BTreeMap::new();
    for (name, image) in named {
        if seen.insert(name.full(), &image.digest).is_some_and(|other| *other != image.digest) {
            return Err(CliError::Usage(format!(
                "two images of the archive would be {}: keep the names apart, or save each in its own archive",
                name.full()
            )));
        }
    }
    Ok(())
}

/// Reads the image's name from its annotations, and drops the registry host. If they give only a tag, the returned name
/// has an empty repository part.
fn name_of(descriptor: &Descriptor) -> Option<ImageName> {
    let without_host = |name: &str| match name.split_once('/') {
        Some((host, rest)) if rewrite::is_host(host) => rest.to_owned(),
        _ => name.to_owned(),
    };
    let full = descriptor.annotation(IMAGE_NAME).and_then(|name| ImageName::read(&without_host(name)));
    let short = || {
        let name = descriptor.annotation(REF_NAME)?;
        match name.contains(['/', ':']) {
            true => ImageName::read(&without_host(name)),
            false => Some(ImageName { tag: ImageName::read(&format!("any:{name}"))?.tag, ..ImageName::default() }),
        }
    };
    full.or_else(short)
}

struct Import<'a> {
    registry: &'a RegistryClient,
    layout: &'a Layout,
    /// The repositories to which each manifest has been pushed.
    manifests: BTreeMap<Digest, BTreeSet<String>>,
    /// For each blob handled so far, one repository that has it. Other repositories can mount it from there.
    blobs: BTreeMap<Digest, String>,
    imported: Imported,
    notes: Vec<String>,
    progress: Progress,
    /// The bytes of the blobs that are finished. Unlike `done_bytes`, it counts a blob once for all repositories.
    finished: ByteProgress,
    done_bytes: u64,
}

impl<'a> Import<'a> {
    fn new(registry: &'a RegistryClient, layout: &'a Layout) -> Self {
        Self {
            registry,
            layout,
            manifests: BTreeMap::new(),
            blobs: BTreeMap::new(),
            imported: Imported::default(),
            notes: Vec::new(),
            progress: Progress::new(),
            finished: ByteProgress { total: layout.len_bytes(), ..ByteProgress::default() },
            done_bytes: 0,
        }
    }

    async fn push_all(
        &mut self,
        named: Named,
        others: Vec<Descriptor>,
        to: Option<&ImageName>,
    ) -> Result<(), CliError> {
        let first = named.first().map(|(name, _)| name.repository.clone()).unwrap_or_default();
        let repositories = BTreeSet::from_iter(named.iter().map(|(name, _)| name.repository.clone()));
        for (name, descriptor) in named {
            let ImageName { repository, tag, digest } = name;
            // An image without a tag gets `latest`, unless it was saved by digest.
            let tag = tag.or_else(|| digest.is_none().then(|| "latest".to_owned()));
            self.push(&repository, tag.as_deref(), &descriptor).await?;
            self.push_tagged_attachments(&repository, &descriptor).await?;
            self.imported.images.push(ImportedImage {
                repository_name: repository,
                image_tag: tag,
                image_digest: descriptor.digest,
            });
        }
        for descriptor in others {
            if let Some(repository) = descriptor.annotation(REPOSITORY).filter(|it| repositories.contains(*it)) {
                self.push(repository, None, &descriptor).await?;
                continue;
            }
            let digest = digest_of(&descriptor)?;
            let subject =
                self.read(&digest, &descriptor.media_type)?.1.subject.map_or(digest, |subject| subject.digest);
            let otherwise = || [to.map_or(&first, |to| &to.repository).clone()].into();
            for repository in self.manifests.get(&subject).cloned().unwrap_or_else(otherwise) {
                self.push(&repository, None, &descriptor).await?;
            }
        }
        Ok(())
    }

    /// Pushes the attachments that had tags, unless such a tag holds others here.
    async fn push_tagged_attachments(&mut self, repository: &str, image: &Descriptor) -> Result<(), CliError> {
        let broken = |error| self.layout.error(format!("has a broken annotation about attachments: {error}"));
        let mut tagged: BTreeMap<Tag, Descriptor> =
            serde_json::from_str(image.annotation(TAGGED_ATTACHMENTS).unwrap_or("{}")).map_err(broken)?;
        if let Some(text) = image.annotation(TAGGED_SIGNATURE) {
            tagged.insert(
                digest_of(image)?.attachment_tag(SIGNATURE_ENDING),
                serde_json::from_str(text).map_err(broken)?,
            );
        }
        for (tag, attachment) in tagged.iter().filter(|(tag, _)| tag.subject().is_some()) {
            // The answer is an error below a cache rule whose upstream is unreachable. The repository lacks the tag
            // then.
            if matches!(self.registry.has_tag(repository, tag.as_str()).await, Ok(true))
                && self.registry.manifest(repository, tag.as_str()).await?.digest != digest_of(attachment)?
            {
                self.notes
                    .push(format!("{repository}:{tag} has other attachments, so those of the archive are left out"));
            } else {
                self.push(repository, Some(tag.as_str()), attachment).await?;
            }
        }
        Ok(())
    }

    /// Reads a manifest. `media_type` counts if the manifest states none.
    fn read(&self, digest: &Digest, media_type: &str) -> Result<(Bytes, Manifest), CliError> {
        let why =
            || format!("refers to {digest} but does not contain it: was it saved for only one of several platforms?");
        let bytes = self.layout.manifest(digest)?.ok_or_else(|| self.layout.error(why()))?;
        let manifest = Manifest::parse(Some(media_type), &bytes).or_else(|_| Manifest::parse(None, &bytes));
        Ok((bytes, manifest.map_err(|source| CopyError::Manifest { what: digest.to_string(), source })?))
    }

    /// Pushes an image with its children. Each manifest is read twice, so that only one is in memory.
    async fn push(&mut self, repository: &str, tag: Option<&str>, image: &Descriptor) -> Result<(), CliError> {
        let top = digest_of(image)?;
        let (mut walk, mut types) = (Walk::new([top]), BTreeMap::from([(top, image.media_type.clone())]));
        while let Some(digest) = walk.next() {
            let is_there = self.manifests.get(&digest).is_some_and(|pushed_to| pushed_to.contains(repository))
                || self.layout.manifest(&digest)?.is_none() && self.registry.has_manifest(repository, &digest).await?;
            if digest == top || !is_there {
                let (_, manifest) = self.read(&digest, &types[&digest])?;
                walk.descend(digest, &manifest);
                types.extend(manifest.children.into_iter().map(|child| (child.digest, child.media_type.0)));
            }
        }
        for digest in walk.children_first().concat() {
            let (bytes, manifest) = self.read(&digest, &types[&digest])?;
            for blob in &manifest.blobs {
                self.blob(repository, &blob.digest).await?;
            }
            for layer in &manifest.foreign_layers {
                if self.layout.blob(&layer.digest)?.is_some() {
                    self.blob(repository, &layer.digest).await?;
                }
            }
            let reference = match (tag.filter(|_| digest == top), digest.algorithm()) {
                (None, _) => digest.to_string(),
                (Some(tag), Algorithm::Sha256) => tag.to_owned(),
                // Under the tag alone, the manifest would get a SHA-256 digest.
                (Some(tag), _) => format!("{digest}?tag={tag}"),
            };
            self.registry.put_manifest(repository, &reference, &manifest.media_type.0, bytes).await?;
            self.manifests.entry(digest).or_default().insert(repository.to_owned());
        }
        Ok(())
    }

    async fn blob(&mut self, repository: &str, digest: &Digest) -> Result<(), CliError> {
        let known = self.blobs.get(digest);
        if known.is_some_and(|known| known == repository) {
            return Ok(());
        }
        let part = self.layout.blob(digest)?;
        let len = part.as_ref().map_or(0, LayoutFile::len);
        let new_len = if known.is_some() { 0 } else { len };
        self.finished.label = format!("blob {}", self.blobs.len() + 1);
        self.progress.show_bytes(&self.finished);
        match self.registry.start_upload(repository, digest, known.map(String::as_str)).await? {
            None => {
                self.imported.blobs_held += 1;
                self.finished.skipped = self.finished.skipped.saturating_add(new_len);
            }
            Some(upload) => {
                let part = part.ok_or_else(|| self.layout.error(format!("does not have blob {digest}")))?;
                self.send(upload, digest, &part).await?;
                self.imported.blobs_sent += 1;
            }
        }
        self.done_bytes = self.done_bytes.saturating_add(len);
        self.finished.done = self.finished.done.saturating_add(new_len);
        self.show(0);
        self.blobs.insert(*digest, repository.to_owned());
        Ok(())
    }

    async fn send(&mut self, mut upload: Upload, digest: &Digest, part: &LayoutFile) -> Result<(), CliError> {
        let (mut at, mut retries) = (0, 0);
        while part.len() - at > CHUNK_BYTES {
            let next = self.registry.append(&mut upload, at, part.read(at, CHUNK_BYTES)?).await?;
            if next > part.len() {
                return Err(CopyError::Upload.into());
            }
            retries = if next > at { 0 } else { retries + 1 };
            if retries > MAX_RETRIES {
                return Err(CopyError::Interrupted { what: format!("the upload of blob {digest}") }.into());
            }
            at = next;
            self.show(at);
        }
        self.registry.finish(&upload, digest, at, part.read(at, CHUNK_BYTES)?).await
    }

    /// Shows the finished blobs, and the bytes `sent` of the current one.
    fn show(&mut self, sent: u64) {
        let ByteProgress { done, total, .. } = self.finished;
        self.progress.show_bytes(&ByteProgress { done: done.saturating_add(sent), ..self.finished.clone() });
        let fraction = Some((self.done_bytes.saturating_add(sent), total));
        self.progress.print(&ProgressUpdate {
            text: format!("{} in all", ByteLen(total)),
            fraction,
            seconds_left: None,
        });
    }
}

fn digest_of(descriptor: &Descriptor) -> Result<Digest, CliError> {
    descriptor.digest().ok_or_else(|| CopyError::Mismatch { what: plain(&descriptor.digest) }.into())
}
