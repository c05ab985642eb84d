//! Lists the packages of an image. They come from the SBOM of its scan.

use std::{borrow::Cow, collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_aws::flotilla::ImagePackage;
use flotilla_oci::{Digest, Name, Walk};
use flotilla_registry::{
    document::ScanType,
    scan::{Coverage, unscannable_type},
};
use flotilla_state::{ScanBlob, ScanResult, View};
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};

use super::{Scans, find_image};
use crate::{Permit, ServiceError};

/// Maximum number of an index's images whose packages are listed together.
const MAX_IMAGES: usize = 16;

/// Maximum length in bytes of a package's name, version or path.
const MAX_TEXT_BYTES: usize = 256;

/// A node stores the SBOM after the result. An SBOM that is still missing after this time needs another scan.
const SBOM_DELAY: Duration = Duration::from_secs(120);

/// How long a listing waits for SBOMs.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct PackageList {
    pub packages: Vec<ImagePackage>,
    /// Sentences that say why packages may be missing.
    pub gaps: BTreeSet<String>,
    pub is_pending: bool,
}

impl Scans {
    /// Lists the packages that contain `text`, of an image or of the stored images of an index.
    ///
    /// # Errors
    /// `Refused(NoImage)` if the image does not exist. Also fails if the repository's key closes it.
    pub async fn packages(
        &self,
        _: Permit<'_>,
        repository: &Name,
        digest: &Digest,
        text: &str,
    ) -> Result<PackageList, ServiceError> {
        self.keys.check_repository(repository).await?;
        let (view, deadline, text) = (self.view.load(), Instant::now() + LIST_TIMEOUT, folded(text));
        find_image(&view, repository, digest)?;
        let (images, mut list) = (container_images(&view, repository, digest)?, PackageList::default());
        if images.is_empty() {
            list.gaps.insert("This is no container image, and lists none that is stored.".to_owned());
        } else if images.len() > MAX_IMAGES {
            list.gaps.insert(format!("Only {MAX_IMAGES} of the index's images were read."));
        }
        let subject = if images.len() > 1 { "An image of this index" } else { "This image" };
        for image in images.iter().take(MAX_IMAGES) {
            let scan = view.tables().image_scan(repository, image)?.unwrap_or_default();
            let result = view.tables().scan(image)?.and_then(|record| record.result).filter(|_| scan.has_result);
            let is_pending = scan.pending.is_some() || result.as_ref().is_some_and(|it| self.awaits_sbom(it));
            if let Some(result) = &result
                && let Some(packages) = self.read_or_repair(repository, image, result, deadline).await
            {
                list.packages.extend(packages.iter().filter(|package| mentions(package, &text)).cloned());
                list.gaps.extend(gap(result).map(|gap| format!("{subject} may have more packages. {gap}")));
                continue;
            }
            list.is_pending |= is_pending;
            list.gaps.insert(match (result, scan.failure) {
                _ if is_pending => format!("{subject} is waiting for its scan to end."),
                (_, Some(failure)) => format!("{subject} could not be scanned. {}", failure.reason),
                (Some(_), None) => format!("{subject} was scanned, but no reachable node has its list of packages."),
                (None, None) => format!("{subject} has not been scanned, so its packages are not known."),
            });
        }
        sort(&mut list.packages);
        Ok(list)
    }

    /// Reads the packages of a result, and queues another scan if its SBOM is lost.
    async fn read_or_repair(
        &self,
        repository: &Name,
        digest: &Digest,
        result: &ScanResult,
        deadline: Instant,
    ) -> Option<Arc<[ImagePackage]>> {
        let read = match self.sbom_of(digest, result, deadline).await {
            Some(sbom) => timeout_at(deadline, self.blobs.packages(&sbom)).await.ok()?,
            None if self.awaits_sbom(result) => return None,
            None => Err(ServiceError::NotNow("The SBOM was not stored.".to_owned())),
        };
        if let (Err(error), false) = (&read, self.proposer.is_isolated()) {
            self.scan_again(repository, digest, error).await;
        }
        read.ok()
    }

    /// Returns whether a node is probably still making the result's SBOM.
    pub(super) fn awaits_sbom(&self, result: &ScanResult) -> bool {
        result.sbom().is_none() && self.clock.now().since(result.completed_at) < SBOM_DELAY
    }

    /// Returns a result's SBOM. Waits until `deadline` for one that is being made.
    pub(super) async fn sbom_of(&self, digest: &Digest, result: &ScanResult, deadline: Instant) -> Option<ScanBlob> {
        if !self.awaits_sbom(result) {
            return result.sbom();
        }
        let sbom = |view: &View| view.tables().scan(digest).ok()??.result?.sbom();
        let _ = timeout_at(deadline, self.view.clone().wait_until(|view| sbom(view).is_some())).await;
        sbom(&self.view.load())
    }
}

/// Returns the stored container images at or below a manifest, but at most one more than [`MAX_IMAGES`].
fn container_images(view: &View, repository: &Name, digest: &Digest) -> Result<Vec<Digest>, ServiceError> {
    let (mut walk, mut images) = (Walk::new([*digest]), Vec::new());
    while let Some(digest) = walk.next().filter(|_| images.len() <= MAX_IMAGES) {
        let Some(image) = view.tables().image(repository, &digest)? else { continue };
        let Some(manifest) = view.tables().parsed_manifest(&image)? else { continue };
        walk.follow(manifest.child_digests());
        if !image.media_type.is_index() && unscannable_type(&manifest).is_none() {
            images.push(digest);
        }
    }
    Ok(images)
}

/// Returns why a result's SBOM may lack packages.
pub(super) fn gap(result: &ScanResult) -> Option<&str> {
    match &result.coverage {
        _ if result.lacks_jars(ScanType::Enhanced) => {
            Some("JARs that do not name their artifact need the Java index, which only enhanced scanning fetches.")
        }
        Coverage::Unsupported(why) => Some(why),
        _ => None,
    }
}

/// Returns a name in the form in which names are compared. Python treats `_`, `.` and `-` alike.
pub(super) fn folded(name: &str) -> String {
    name.to_ascii_lowercase().replace(['_', '.'], "-")
}

/// Returns whether the name of a package or of its source contains the [`folded`] `text`.
pub(super) fn mentions(package: &ImagePackage, text: &str) -> bool {
    package.source_name.iter().chain([&package.name]).any(|name| folded(name).contains(text))
}

fn sort(packages: &mut Vec<ImagePackage>) {
    packages.sort_by_cached_key(|it| (folded(&it.name), it.version.clone(), it.file_path.clone(), it.kind.clone()));
    packages.dedup();
}

#[derive(Deserialize)]
struct Sbom<'a> {
    #[serde(borrow)]
    components: Option<Vec<Component<'a>>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Component<'a> {
    r#type: String,
    group: String,
    name: String,
    version: String,
    purl: String,
    #[serde(borrow)]
    properties: Vec<Property<'a>>,
}

#[derive(Deserialize)]
struct Property<'a> {
    #[serde(borrow)]
    name: Cow<'a, str>,
    #[serde(borrow, default)]
    value: Cow<'a, str>,
}

/// Reads the packages of a CycloneDX document, under the names that findings give them.
pub(super) fn parse(sbom: &[u8]) -> serde_json::Result<Vec<ImagePackage>> {
    let cut = |text: &str| text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned();
    let package = |Component { group, name, version, purl, properties, .. }: Component<'_>| {
        let property = |wanted: &str| {
            let found = properties.iter().find(|it| it.name.strip_prefix("aquasecurity:trivy:") == Some(wanted));
            found.map(|property| cut(&property.value))
        };
        let kind = purl.trim_start_matches("pkg:").split('/').next().unwrap_or_default();
        let name = match kind {
            _ if group.is_empty() => name,
            "maven" => format!("{group}:{name}"),
            _ => format!("{group}/{name}"),
        };
        let (source_name, file_path) = (property("SrcName").filter(|source| *source != name), property("FilePath"));
        let source_version = property("SrcVersion").filter(|source| !version.contains(source.as_str()));
        ImagePackage {
            name: cut(&name),
            version: cut(&version),
            kind: cut(kind),
            source_name,
            source_version,
            file_path,
        }
    };
    let components = serde_json::from_slice::<Sbom<'_>>(sbom)?.components.unwrap_or_default();
    // The other components stand for the operating system and for lock files.
    Ok(components.into_iter().filter(|it| it.r#type == "library" || !it.purl.is_empty()).map(package).collect())
}
