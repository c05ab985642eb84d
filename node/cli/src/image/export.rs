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
use flotilla_base::{ByteLen, count};
use flotilla_oci::{Digest, MediaType, Platform, SIGNATURE_ENDING, ShortDigest, Tag, Walk};
use serde::Serialize;
use serde_json::json;

use super::{
    digest::hasher_for,
    error::CopyError,
    layout::{
        DOCKER_FILE, Descriptor, DockerImage, IMAGE_NAME, INDEX_FILE, Index, LAYOUT, LAYOUT_FILE, REF_NAME, REPOSITORY,
        TAGGED_ATTACHMENTS, TAGGED_SIGNATURE, blob_path,
    },
    name::ImageName,
    registry::{FetchedManifest, RegistryClient},
    tar,
};
use crate::{
    error::CliError,
    files::output_file::OutputFile,
    names::{self, Purpose},
    output::{
        plain,
        progress::{ByteProgress, Progress, ProgressUpdate},
    },
    session::{Report, Session},
    settings::Environment,
};

/// A blob download is given up after this many retries in a row without progress.
const MAX_RETRIES: u32 = 5;
/// Maximum size of a config whose platform is checked.
const MAX_CONFIG: ByteLen = ByteLen::mib(4);

#[derive(Args, Clone, Debug)]
#[command(after_long_help = "Examples:\n  \
    flotilla image export docker-hub/library/nginx:1.27 team/app:v3 -o images.tar\n  \
    flotilla image export docker-hub/library/nginx:1.27 --platform linux/arm64 -o nginx.tar\n  \
    skopeo copy oci-archive:images.tar:team/app:v3 docker://registry.example/team/app:v3\n\n\
    Images that are not stored yet are fetched through their cache rules. The file contains all platforms, and \
    their attachments, such as signatures, attestations and SBOMs.\n\n\
    docker reads an archive of one platform, and `podman load` an index only if it is alone and has no referrers. \
    --platform leaves out the index, and warns if that has signatures. \
    The command also warns of each attachment that the node does not serve. A regular file is replaced atomically; \
    in a pipe or a device, a failed export leaves partial output.")]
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
    let mut names = Vec::new();
    for text in &options.images {
        names.push(names::image_for(Purpose::Fetch, text, session).await?);
    }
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
        format!(
            "{lines}{}: {} in {}\n",
            self.file.display(),
            ByteLen(self.size_in_bytes),
            count(self.blobs as u64, "blob")
        )
    }
}

type TagsBySubject = BTreeMap<ShortDigest, Vec<Tag>>;

struct Export<'a> {
    registry: &'a RegistryClient,
    authority: &'a str,
    archive: Archive,
    /// The digests of the manifests that have been written to the archive, each with its repositories.
    written: BTreeMap<Digest, BTreeSet<String>>,
    /// The entries of the archive's index.
    index_entries: Vec<Descriptor>,
    docker: Vec<DockerImage>,
    /// The blobs still to be copied, each with its size and repository.
    blobs: BTreeMap<Digest, (u64, String)>,
    /// The attachments' tags in each repository, by subject, with whether the list was current.
    tags: BTreeMap<String, (TagsBySubject, bool)>,
    /// Whether the node has failed to say if it has a tag. It is then not asked again.
    has_tag_failed: bool,
    notes: Vec<String>,
}

impl<'a> Export<'a> {
    fn begin(registry: &'a RegistryClient, authority: &'a str, archive: Archive) -> Self {
        Self {
            registry,
            authority,
            archive,
            written: BTreeMap::new(),
            index_entries: Vec::new(),
            docker: Vec::new(),
            blobs: BTreeMap::new(),
            tags: BTreeMap::new(),
            has_tag_failed: false,
            notes: Vec::new(),
        }
    }

    async fn image(&mut self, name: &ImageName, wanted: Option<&str>) -> Result<(), CliError> {
        let (mut top, mut platform) = (self.registry.manifest(&name.repository, &name.reference()).await?, None);
        if let Some(wanted) = wanted.filter(|_| top.manifest.media_type.is_index()) {
            let (child, found) = self.find_platform(name, top.digest, wanted).await?;
            (top, platform) = (self.registry.manifest(&name.repository, &child.to_string()).await?, Some(found));
        } else if let Some(wanted) = wanted {
            self.note_other_platform(name, &top, wanted).await?;
        }
        let (full, place) = (name.full(), self.index_entries.len());
        let tagged = self.write_manifests(&name.repository, top.clone()).await.map_err(|error| match error {
            CliError::Copy(part @ CopyError::Refused { .. }) => {
                CopyError::Part { image: full.clone(), source: Box::new(part) }.into()
            }
            other => other,
        })?;
        let mut annotations = BTreeMap::from([(IMAGE_NAME.to_owned(), format!("{}/{full}", self.authority))]);
        if name.tag.is_some() || name.digest.is_none() {
            self.docker.extend(DockerImage::of(&top.bytes, &full, |blob| self.blobs.contains_key(blob)));
            annotations.insert(REF_NAME.to_owned(), full);
        }
        let signature = tagged.get(&top.digest.attachment_tag(SIGNATURE_ENDING));
        annotations.extend(signature.map(|it| (TAGGED_SIGNATURE.to_owned(), json!(it).to_string())));
        annotations.extend((!tagged.is_empty()).then(|| (TAGGED_ATTACHMENTS.to_owned(), json!(tagged).to_string())));
        self.index_entries.insert(place, Descriptor { annotations: Some(annotations), platform, ..describe(&top) });
        Ok(())
    }

    /// Warns if an image without an index is for another platform than `wanted`.
    async fn note_other_platform(
        &mut self,
        name: &ImageName,
        image: &FetchedManifest,
        wanted: &str,
    ) -> Result<(), CliError> {
        let config = image.manifest.blobs.first();
        let Some(config) = config.filter(|it| it.media_type.is_image_config() && it.size <= MAX_CONFIG) else {
            return Ok(());
        };
        let mut bytes = Vec::new();
        let read = self.registry.blob(&name.repository, &config.digest, 0, |more| {
            bytes.extend(more.iter().take(config.size.0 as usize - bytes.len()));
            Ok(())
        });
        read.await?;
        if let Ok(found) = serde_json::from_slice::<Platform>(&bytes)
            && !wanted.parse::<Platform>().is_ok_and(|wanted| wanted.is_met_by(&found))
        {
            self.notes.push(format!("{} is for {} alone, and is exported so", name.full(), plain(&found.to_string())));
        }
        Ok(())
    }

    /// Finds an image below an index, and warns if the attachments of an index stay behind.
    async fn find_platform(
        &mut self,
        name: &ImageName,
        top: Digest,
        wanted: &str,
    ) -> Result<(Digest, Platform), CliError> {
        let (repository, parsed) = (&name.repository, wanted.parse::<Platform>());
        let (mut indexes, mut platforms) = (Walk::new([top]), Vec::new());
        while let Some(digest) = indexes.next() {
            if !self.attachment_tags(repository, &digest, true).await.is_empty()
                || !self.referrers(repository, &digest).await.is_empty()
            {
                self.notes.push(format!(
                    "--platform leaves out the index {repository}@{digest} with its signatures and other attachments, \
                     so a gate may refuse the image"
                ));
            }
            let index = self.registry.manifest(repository, &digest.to_string()).await?;
            let offered = Platform::of_index(&index.bytes);
            // The lowest variant runs on the most machines.
            let fitting = offered.iter().filter(|(_, it)| parsed.as_ref().is_ok_and(|wanted| wanted.is_met_by(it)));
            if let Some(found) = fitting.min_by_key(|(_, it)| it.variant.as_ref()) {
                if offered.iter().any(|(_, it)| it.os == "unknown") {
                    self.notes.push(format!("--platform leaves out the attestations that {repository}@{digest} lists"));
                }
                return Ok(found.clone());
            }
            platforms.extend(offered.iter().filter(|(_, it)| it.os != "unknown").map(|(_, it)| plain(&it.to_string())));
            indexes.follow(index.manifest.children.iter().filter(|it| it.media_type.is_index()).map(|it| it.digest));
        }
        Err(CopyError::NoPlatform { image: name.full(), wanted: wanted.to_owned(), platforms }.into())
    }

    /// Writes a manifest with its children and attachments at any depth. Returns the attachments that have tags.
    async fn write_manifests(
        &mut self,
        repository: &str,
        top: FetchedManifest,
    ) -> Result<BTreeMap<Tag, Descriptor>, CliError> {
        let (mut walk, mut top, mut tagged) = (Walk::new([top.digest]), Some(top), BTreeMap::new());
        while let Some(digest) = walk.next() {
            for tag in self.attachment_tags(repository, &digest, top.is_some()).await {
                if let Some(found) = self.attachment(repository, tag.as_str()).await {
                    walk.follow([found.digest]);
                    tagged.insert(tag, describe(&found));
                }
            }
            let found = match top.take() {
                Some(top) => top,
                None => self.registry.manifest(repository, &digest.to_string()).await?,
            };
            self.write_manifest(repository, &found).await?;
            let mut referrers = self.referrers(repository, &digest).await;
            walk.follow(found.manifest.child_digests().chain(referrers.iter().filter_map(Descriptor::digest)));
            referrers.retain(|referrer| {
                referrer
                    .digest()
                    .is_some_and(|digest| self.written.get(&digest).is_none_or(|it| !it.contains(repository)))
            });
            for referrer in &mut referrers {
                referrer.annotations.get_or_insert_default().insert(REPOSITORY.to_owned(), repository.to_owned());
            }
            self.index_entries.extend(referrers);
        }
        Ok(tagged)
    }

    /// Writes one manifest, and records its blobs for [`Self::copy_blobs`].
    async fn write_manifest(&mut self, repository: &str, found: &FetchedManifest) -> Result<(), CliError> {
        let repositories = self.written.entry(found.digest).or_default();
        if repositories.insert(repository.to_owned()) && repositories.len() == 1 {
            self.archive.file(&blob_path(&found.digest), &found.bytes)?;
        }
        let mut blobs = Vec::from_iter(&found.manifest.blobs);
        for layer in &found.manifest.foreign_layers {
            match self.registry.has_blob(repository, &layer.digest).await {
                Ok(is_served) => blobs.extend(is_served.then_some(layer)),
                // An unreachable upstream must not prevent the export of a stored image.
                Err(error) => self.notes.push(format!("a layer with `urls` is left out: {}", error.chain())),
            }
        }
        for blob in blobs {
            self.blobs.entry(blob.digest).or_insert_with(|| (blob.size.0, repository.to_owned()));
        }
        Ok(())
    }

    /// Returns the tags that name an image. An upstream's list of tags may be old, so the usual tags of an image that
    /// the user has named are also asked for one by one.
    async fn attachment_tags(&mut self, repository: &str, image: &Digest, is_named: bool) -> Vec<Tag> {
        if !self.tags.contains_key(repository) {
            let (listed, is_current) = self.registry.tags(repository).await.unwrap_or_default();
            self.tags.insert(repository.to_owned(), (by_subject(listed), is_current));
        }
        let (listed, is_current) = &self.tags[repository];
        let (asks, mut tags) = (is_named || !is_current, listed.get(&image.short()).cloned().unwrap_or_default());
        for tag in image.attachment_tags() {
            if asks && !self.has_tag_failed && !tags.contains(&tag) {
                let answer = self.registry.has_tag(repository, tag.as_str()).await;
                self.has_tag_failed = answer.is_err();
                tags.extend(
                    answer.inspect_err(|error| self.note_missing_signatures(error)).unwrap_or(false).then_some(tag),
                );
            }
        }
        tags
    }

    /// Returns the referrers of an image that the node serves.
    async fn referrers(&mut self, repository: &str, image: &Digest) -> Vec<Descriptor> {
        let (listed, mut available) = (self.registry.referrers(repository, image).await, Vec::new());
        for referrer in listed.inspect_err(|error| self.note_missing_signatures(error)).unwrap_or_default() {
            if referrer.digest().is_some() && self.attachment(repository, &referrer.digest).await.is_some() {
                available.push(referrer);
            }
        }
        available
    }

    /// Returns an attachment if the node serves all of it, and warns otherwise. An unreachable upstream must not
    /// prevent the export of a stored image.
    async fn attachment(&mut self, repository: &str, reference: &str) -> Option<FetchedManifest> {
        let check = async {
            let top = self.registry.manifest(repository, reference).await?;
            let (mut walk, mut part) = (Walk::default(), top.manifest.clone());
            loop {
                for blob in part.blobs.iter().filter(|blob| !self.blobs.contains_key(&blob.digest)) {
                    if !self.registry.has_blob(repository, &blob.digest).await? {
                        return Err(CliError::Outcome(format!("its blob {} is missing", blob.digest)));
                    }
                }
                walk.follow(part.child_digests());
                let Some(child) = walk.next() else { return Ok(top) };
                part = self.registry.manifest(repository, &child.to_string()).await?.manifest;
            }
        };
        let warning =
            |error: CliError| format!("the attachment {reference} is unavailable, and left out: {}", error.chain());
        check.await.map_err(|error| self.notes.push(warning(error))).ok()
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
        let index = Index { schema_version: 2, media_type: MediaType::OCI_INDEX, manifests: &self.index_entries };
        self.archive.json(INDEX_FILE, &index)?;
        self.archive.file(LAYOUT_FILE, LAYOUT.as_bytes())?;
        if !self.docker.is_empty() {
            self.archive.json(DOCKER_FILE, &self.docker)?;
        }
        let file = self.archive.end()?;
        // With several entries, `podman load` reads docker's list, which cannot have an index.
        let indexes = self.index_entries.iter().filter(|it| MediaType(it.media_type.clone()).is_index());
        if let Some(name) = indexes.filter_map(|it| it.annotation(REF_NAME)).find(|_| self.index_entries.len() > 1) {
            self.notes.push(format!(
                "`podman load` misses this archive's multi-platform images: use `podman pull oci-archive:{}:{name}`",
                file.display()
            ));
        }
        Ok((Exported { file, images: self.index_entries, blobs: self.blobs.len(), size_in_bytes }, self.notes))
    }
}

fn by_subject(tags: Vec<Tag>) -> TagsBySubject {
    let mut sorted = BTreeMap::<_, Vec<_>>::new();
    for (subject, tag) in tags.into_iter().filter_map(|tag| Some((tag.subject()?, tag))) {
        sorted.entry(subject).or_default().push(tag);
    }
    sorted
}

fn describe(found: &FetchedManifest) -> Descriptor {
    let (media_type, digest) = (found.manifest.media_type.0.clone(), found.digest.to_string());
    Descriptor { media_type, digest, size: found.bytes.len() as u64, ..Descriptor::default() }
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
        self.write(&tar::header(&blob_path(digest), len))?;
        let (mut hasher, mut at, mut retries) = (hasher_for(digest), 0, 0);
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
        if at != len || hasher.finish().as_ref() != digest.hash() {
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
