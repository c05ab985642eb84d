//! `flotilla image export`: writes images to a tar archive in the OCI image layout. skopeo, podman, containerd and
//! docker can read this format.
//!
//! Each manifest is written as soon as it is fetched, so only a list of digests stays in memory. The blobs follow, and
//! then the index. The file gets its final name only when it is complete.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use clap::Args;
use flotilla_base::ByteLen;
use serde::Serialize;

use super::{
    digest::Digest,
    error::CopyError,
    layout::{
        DOCKER_FILE, Descriptor, DockerImage, IMAGE_NAME, INDEX_FILE, INDEX_TYPE, Index, LAYOUT, LAYOUT_FILE, REF_NAME,
    },
    name::ImageName,
    registry::{FetchedManifest, RegistryClient},
    tar,
};
use crate::{
    error::CliError,
    files::output_file::OutputFile,
    output::{
        plain,
        progress::{ByteProgress, Progress, ProgressUpdate},
    },
    session::{Report, Session},
    settings::Environment,
};

/// The annotation of an image's entry in the archive's index that holds the descriptor of the manifest under its
/// [`signature_tag`]. That manifest has no entry, because skopeo needs a name to choose among several.
pub(super) const TAGGED_SIGNATURE: &str = "dev.flotilla.tagged-signature";

pub(super) fn signature_tag(image: &Digest) -> String {
    format!("{}.sig", image.as_str().replace(':', "-"))
}

/// A blob download is given up after this many retries in a row without progress.
const MAX_RETRIES: u32 = 5;

#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Examples:\n  \
    flotilla image export docker-hub/library/nginx:1.27 team/app:v3 -o images.tar\n  \
    flotilla image export docker-hub/library/nginx:1.27 --platform linux/arm64 -o nginx.tar\n  \
    skopeo copy oci-archive:images.tar:team/app:v3 docker://registry.example/team/app:v3\n\n\
    Images that are not stored yet are fetched through their cache rules. The file contains all platforms, and \
    everything that refers to an image, such as signatures and attestations.")]
pub struct ExportOptions {
    /// Images to export, named as for `docker pull`
    #[arg(required = true, value_name = "IMAGE")]
    pub images: Vec<String>,
    /// File to write, replacing an existing one; or a pipe or device to write into, such as /dev/stdout
    #[arg(long, short, value_name = "FILE")]
    pub output: PathBuf,
    /// Only this platform of multi-platform images, such as linux/amd64
    #[arg(long, value_name = "OS/ARCH[/VARIANT]")]
    pub platform: Option<String>,
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Exported {
    file: PathBuf,
    images: Vec<Descriptor>,
    blobs: usize,
    size_in_bytes: u64,
}

pub(super) async fn run(
    options: ExportOptions,
    session: &Session,
    environment: &Environment,
) -> Result<Report, CliError> {
    let authority = session.client.endpoint().authority();
    let names = options.images.iter().map(|text| ImageName::parse(text, authority));
    let names = names.collect::<Result<Vec<_>, _>>()?;
    let registry = RegistryClient::sign_in(session).await?;
    let output = OutputFile::create(&environment.path(&options.output))?.for_binary_data()?;
    let is_stdout = output.is_stdout();
    let mut export = Export::begin(&registry, authority, Archive(output));
    for name in &names {
        export.image(name, options.platform.as_deref()).await?;
    }
    let mut progress = Progress::new();
    let copied = export.copy_blobs(&mut progress).await;
    progress.end();
    let (exported, notes) = export.end(copied?)?;
    let mut report = session.report(&exported, || exported.text());
    if is_stdout {
        report.text.clear();
    }
    report.notes.extend(notes);
    Ok(report)
}

impl Exported {
    fn text(&self) -> String {
        let named = self
            .images
            .iter()
            .filter_map(|image| Some((image.annotation(REF_NAME).or(image.annotation(IMAGE_NAME))?, image)));
        let lines: String = named.map(|(name, image)| format!("{}  {}\n", plain(name), plain(&image.digest))).collect();
        format!("{lines}{}: {} in {} blobs\n", self.file.display(), ByteLen(self.size_in_bytes), self.blobs)
    }
}

struct Export<'a> {
    registry: &'a RegistryClient,
    authority: &'a str,
    archive: Archive,
    /// The digests of the manifests that have been written to the archive.
    written: BTreeSet<Digest>,
    /// The entries of the archive's index.
    index_entries: Vec<Descriptor>,
    docker: Vec<DockerImage>,
    /// The blobs still to be copied, each with its size and repository.
    blobs: BTreeMap<Digest, (u64, String)>,
    notes: Vec<String>,
}

impl<'a> Export<'a> {
    fn begin(registry: &'a RegistryClient, authority: &'a str, archive: Archive) -> Self {
        Self {
            registry,
            authority,
            archive,
            written: BTreeSet::new(),
            index_entries: Vec::new(),
            docker: Vec::new(),
            blobs: BTreeMap::new(),
            notes: Vec::new(),
        }
    }

    async fn image(&mut self, name: &ImageName, platform: Option<&str>) -> Result<(), CliError> {
        let mut top = self.registry.manifest(&name.repository, name.reference()).await?;
        let mut descriptor = Descriptor::default();
        if let Some(wanted) = platform.filter(|_| top.manifest.is_list()) {
            let child = find_platform(name, &top, wanted)?;
            descriptor.platform = child.platform.clone();
            top = self.registry.manifest_by_descriptor(&name.repository, child).await?;
        }
        self.include_foreign_layers(&name.repository, &mut top).await;
        let full = name.full();
        let mut annotations = BTreeMap::from([(IMAGE_NAME.to_owned(), format!("{}/{full}", self.authority))]);
        if name.tag.is_some() || name.digest.is_none() {
            annotations.insert(REF_NAME.to_owned(), full.clone());
            // Docker's `manifest.json` can list only single images, not indexes or artifacts.
            if let Some(image) = DockerImage::of(&top.manifest, &full) {
                self.docker.push(image);
            }
        }
        let signature = self.tagged_signature(&name.repository, &top.digest).await?;
        let described = signature.as_ref().map(|signature| describe(signature, Descriptor::default()));
        annotations.extend(described.map(|it| (TAGGED_SIGNATURE.to_owned(), serde_json::json!(it).to_string())));
        self.index_entries.push(Descriptor { annotations: Some(annotations), ..describe(&top, descriptor) });
        for manifest in [top].into_iter().chain(signature) {
            self.write_manifest_tree(&name.repository, manifest).await?;
        }
        Ok(())
    }

    /// Returns the signature that cosign keeps under a tag, if the image has one.
    async fn tagged_signature(
        &mut self,
        repository: &str,
        image: &Digest,
    ) -> Result<Option<FetchedManifest>, CliError> {
        let tag = signature_tag(image);
        let is_there = self.registry.has_tag(repository, &tag).await;
        match is_there.inspect_err(|error| self.note_missing_signatures(error)) {
            Ok(true) => Ok(Some(self.registry.manifest(repository, &tag).await?)),
            Ok(false) | Err(_) => Ok(None),
        }
    }

    /// Writes a manifest and, transitively, its children and referrers. Records their blobs for [`Self::copy_blobs`].
    async fn write_manifest_tree(&mut self, repository: &str, top: FetchedManifest) -> Result<(), CliError> {
        let (mut next, mut open) = (Some(top), Vec::new());
        while let Some(found) = next.take() {
            if self.written.insert(found.digest.clone()) {
                self.archive.file(&found.digest.path(), &found.bytes)?;
                for blob in found.manifest.blobs() {
                    let digest = blob.digest().ok_or_else(|| CopyError::Mismatch { what: blob.digest.clone() })?;
                    self.blobs.entry(digest).or_insert_with(|| (blob.size, repository.to_owned()));
                }
                open.extend_from_slice(found.manifest.children());
                let referrers = self.referrers(repository, &found.digest).await?;
                self.index_entries.extend_from_slice(&referrers);
                open.extend(referrers);
            }
            while next.is_none()
                && let Some(descriptor) = open.pop()
            {
                if descriptor.digest().is_none_or(|digest| !self.written.contains(&digest)) {
                    let mut found = self.registry.manifest_by_descriptor(repository, &descriptor).await?;
                    self.include_foreign_layers(repository, &mut found).await;
                    next = Some(found);
                }
            }
        }
        Ok(())
    }

    /// Adds the foreign layers that the repository serves to the manifest's blobs.
    async fn include_foreign_layers(&mut self, repository: &str, found: &mut FetchedManifest) {
        for layer in found.manifest.foreign_layers().collect::<BTreeSet<_>>() {
            match self.registry.has_blob(repository, &layer).await {
                Ok(true) => found.manifest.include(&layer),
                Ok(false) => {}
                // An unreachable upstream must not prevent the export of a stored image.
                Err(error) => self.notes.push(format!("a layer with `urls` is left out: {}", error.chain())),
            }
        }
    }

    /// Returns the referrers of an image that are not in the archive yet.
    async fn referrers(&mut self, repository: &str, image: &Digest) -> Result<Vec<Descriptor>, CliError> {
        // An unreachable upstream must not prevent the export of a stored image.
        let listed = self.registry.referrers(repository, image).await;
        let mut available = Vec::new();
        for referrer in listed.inspect_err(|error| self.note_missing_signatures(error)).unwrap_or_default() {
            let Some(digest) = referrer.digest().filter(|digest| !self.written.contains(digest)) else { continue };
            match self.registry.has_manifest(repository, &digest).await? {
                true => available.push(referrer),
                false => self.notes.push(format!("the attachment {digest} of {image} is unavailable, and left out")),
            }
        }
        Ok(available)
    }

    fn note_missing_signatures(&mut self, error: &CliError) {
        if !self.notes.iter().any(|note| note.starts_with("signatures")) {
            self.notes.push(format!("signatures may be missing: {}", error.chain()));
        }
    }

    /// Copies all blobs into the archive and returns their total size.
    async fn copy_blobs(&mut self, progress: &mut Progress) -> Result<u64, CliError> {
        let all = self.blobs.values().fold(0u64, |sum, (len, _)| sum.saturating_add(*len));
        let mut shown = ByteProgress { total: all, ..ByteProgress::default() };
        for (number, (digest, (len, repository))) in self.blobs.iter().enumerate() {
            shown.label = format!("blob {} of {}", number + 1, self.blobs.len());
            progress.show_bytes(&shown);
            let text = format!("{}, {} in all", shown.label, ByteLen(all));
            let mut step = ProgressUpdate { text, fraction: None, seconds_left: None };
            let copied = self.archive.blob(self.registry, repository, digest, *len, |bytes| {
                shown.done = shown.done.saturating_add(bytes);
                step.fraction = Some((shown.done, all));
                progress.show_bytes(&shown);
                progress.print(&step);
            });
            copied.await?;
        }
        Ok(all)
    }

    fn end(mut self, size_in_bytes: u64) -> Result<(Exported, Vec<String>), CliError> {
        let index = Index { schema_version: 2, media_type: INDEX_TYPE, manifests: &self.index_entries };
        self.archive.json(INDEX_FILE, &index)?;
        self.archive.file(LAYOUT_FILE, LAYOUT.as_bytes())?;
        if !self.docker.is_empty() {
            self.archive.json(DOCKER_FILE, &self.docker)?;
        }
        let file = self.archive.end()?;
        Ok((Exported { file, images: self.index_entries, blobs: self.blobs.len(), size_in_bytes }, self.notes))
    }
}

fn describe(found: &FetchedManifest, like: Descriptor) -> Descriptor {
    Descriptor {
        media_type: found.media_type.clone(),
        digest: found.digest.to_string(),
        size: found.bytes.len() as u64,
        ..like
    }
}

fn find_platform<'a>(name: &ImageName, list: &'a FetchedManifest, wanted: &str) -> Result<&'a Descriptor, CopyError> {
    let children = || list.manifest.children().iter().filter_map(|child| Some((child.platform.as_ref()?, child)));
    children().find(|(platform, _)| platform.matches(wanted)).map(|(_, child)| child).ok_or_else(|| {
        let named = children().filter(|(platform, _)| platform.os != "unknown");
        let platforms = named.map(|(platform, _)| plain(&platform.to_string())).collect();
        CopyError::NoPlatform { image: name.full(), wanted: wanted.to_owned(), platforms }
    })
}

/// An archive that is being written.
struct Archive(OutputFile);

impl Archive {
    fn write(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        self.0.write(bytes)
    }

    fn file(&mut self, name: &str, bytes: &[u8]) -> Result<(), CliError> {
        let len = bytes.len() as u64;
        self.write(&tar::header(name, len))?;
        self.write(bytes)?;
        self.write(&tar::padding(len))
    }

    fn json<T: Serialize>(&mut self, name: &str, value: &T) -> Result<(), CliError> {
        let bytes = serde_json::to_vec(value).expect("shapes have string keys only and their Serialize does not fail");
        self.file(name, &bytes)
    }

    /// Downloads a blob into the archive and verifies its digest. Resumes the download if the connection breaks.
    async fn blob(
        &mut self,
        registry: &RegistryClient,
        repository: &str,
        digest: &Digest,
        len: u64,
        mut on_progress: impl FnMut(u64),
    ) -> Result<(), CliError> {
        let what = || format!("blob {digest} of {repository}");
        self.write(&tar::header(&digest.path(), len))?;
        let (mut hasher, mut at, mut retries) = (digest.hasher(), 0, 0);
        while at < len {
            let copied = registry.blob(repository, digest, at, |bytes| {
                hasher.update(bytes);
                on_progress(bytes.len() as u64);
                self.write(bytes)
            });
            match copied.await? {
                0 if retries == MAX_RETRIES => return Err(CopyError::Interrupted { what: what() }.into()),
                0 => retries += 1,
                more => (at, retries) = (at + more, 0),
            }
        }
        if at != len || !hasher.matches(digest) {
            return Err(CopyError::Mismatch { what: what() }.into());
        }
        self.write(&tar::padding(len))
    }

    /// Finishes the archive, and returns its path.
    fn end(mut self) -> Result<PathBuf, CliError> {
        self.write(&tar::end())?;
        self.0.finish()
    }
}
