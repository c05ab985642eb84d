//! Decides which image a download belongs to.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
};

use flotilla_oci::{Digest, Name, Tag};
use flotilla_state::View;
use flotilla_transfer::Progress;
use serde::{Deserialize, Serialize};

use super::{Activity, sums::Tally};
use crate::{ServiceError, pull::RecentImage};

/// Maximum number of manifests that one list looks up.
const MAX_LOOKUPS: usize = 1_024;
/// Maximum number of blobs in all images together, so that they fit into one message.
const MAX_BLOBS: usize = 4_096;
/// Maximum number of images that are considered for one blob.
const MAX_CANDIDATES: usize = 8;
/// The error that is allowed for when ages from two machines are compared.
const AGE_TOLERANCE_MS: u64 = 250;

/// The repository and the image of a rollout, as far as they are known.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Subject {
    pub repository: Option<Name>,
    pub image: Option<Digest>,
}

impl Subject {
    pub(super) fn image(repository: &Name, digest: Digest) -> Self {
        Self { repository: Some(repository.clone()), image: Some(digest) }
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Image {
    pub requested: RecentImage,
    /// The blobs of the image and its children that any machine has asked for. Each has its length, except for a
    /// layer with `urls`, which the repository need not have.
    pub blobs: BTreeMap<Digest, u64>,
    /// The children at any depth, each with the milliseconds since any node last found it for a request.
    #[serde(skip)]
    pub children: HashMap<Digest, u64>,
}

impl Image {
    pub(super) fn subject(&self) -> Subject {
        Subject::image(&self.requested.repository, self.requested.digest)
    }
}

/// Returns the recently requested images that have a download or a warming. An index stands for its children.
pub(super) fn find<'a>(view: &View, nodes: impl Iterator<Item = &'a Activity>) -> Result<Vec<Image>, ServiceError> {
    let (mut active, mut repositories, mut requested) = (HashSet::new(), HashSet::new(), BTreeMap::new());
    for node in nodes {
        let fills = node.fills.iter().map(|(name, fill)| (name.as_ref(), fill.blob));
        let of_agents = node.agent_blobs.iter().map(|(name, blob)| (Some(name), *blob));
        let warmed = node.warmings.iter().map(|it| (Some(&it.repository), it.digest));
        for (repository, digest) in fills.chain(of_agents).chain(warmed) {
            repositories.insert(repository.cloned());
            active.insert(digest);
        }
        for image in &node.images {
            let known = requested.entry((&image.repository, image.digest)).or_insert_with(|| image.clone());
            (known.age_ms, known.idle_ms) = (known.age_ms.max(image.age_ms), known.idle_ms.min(image.idle_ms));
            known.tag = known.tag.take().or_else(|| image.tag.clone());
        }
    }
    let idle_ms: HashMap<_, _> = requested.iter().map(|(key, image)| (*key, image.idle_ms)).collect();
    let is_named = |image: &RecentImage| repositories.contains(&Some(image.repository.clone()));
    let mut requested =
        Vec::from_iter(requested.into_values().filter(|it| is_named(it) || repositories.contains(&None)));
    requested.sort_by_cached_key(|image| (!is_named(image), image.idle_ms));

    let (tables, mut images, mut children) = (view.tables(), Vec::new(), BTreeSet::new());
    let (mut lookups, mut room) = (0..MAX_LOOKUPS, MAX_BLOBS);
    for requested in requested {
        let (mut waiting, mut blobs, mut parts) = (vec![requested.digest], BTreeMap::new(), HashMap::new());
        while let Some(digest) = waiting.pop()
            && lookups.next().is_some()
        {
            parts.insert(digest, idle_ms.get(&(&requested.repository, digest)).copied().unwrap_or(u64::MAX));
            let Some(record) = tables.image(&requested.repository, &digest)? else { continue };
            let Some(manifest) = tables.parsed_manifest(&record)? else { continue };
            children.extend((digest != requested.digest).then(|| Subject::image(&requested.repository, digest)));
            waiting.extend(manifest.child_digests());
            let foreign = manifest.foreign_layers.iter().map(|layer| (layer.digest, 0));
            let named = foreign.chain(manifest.blobs.iter().map(|blob| (blob.digest, blob.size.0)));
            blobs.extend(named.filter(|(blob, _)| active.contains(blob)));
        }
        if blobs.len() <= room && (!blobs.is_empty() || active.contains(&requested.digest)) {
            room -= blobs.len();
            images.push(Image { requested, blobs, children: parts });
        }
    }
    images.retain(|image| image.requested.tag.is_some() || !children.contains(&image.subject()));
    Ok(images)
}

pub(super) struct Catalog<'a> {
    images: &'a [Image],
    /// The positions of the images that have a blob, in one repository and in any.
    by_blob: HashMap<(Option<&'a Name>, Digest), Vec<usize>>,
}

impl<'a> Catalog<'a> {
    pub(super) fn new(images: &'a [Image]) -> Self {
        let mut by_blob = HashMap::<_, Vec<usize>>::new();
        for (at, image) in images.iter().enumerate() {
            for key in image.blobs.keys().flat_map(|blob| [(Some(&image.requested.repository), *blob), (None, *blob)]) {
                let candidates = by_blob.entry(key).or_default();
                candidates.extend((candidates.len() < MAX_CANDIDATES).then_some(at));
            }
        }
        Self { images, by_blob }
    }

    pub(super) fn tag_of(&self, subject: &Subject) -> Option<&'a Tag> {
        self.images.iter().find(|image| image.subject() == *subject)?.requested.tag.as_ref()
    }

    /// Sums up the downloads of one machine. A layer of several images counts for one that was requested before its
    /// download began, and among those for the one of which the machine has the most blobs. Until it is
    /// complete, it also counts for the machine's other images that need it.
    pub(super) fn tally(
        &self,
        downloads: impl Iterator<Item = (Option<&'a Name>, Progress)>,
    ) -> BTreeMap<Subject, Tally> {
        let downloads = Vec::from_iter(downloads.map(|(repository, download)| {
            (repository, download, self.by_blob.get(&(repository, download.blob)).map_or(&[][..], Vec::as_slice))
        }));
        let (mut blobs, mut tallies) = (BTreeMap::<usize, usize>::new(), BTreeMap::<Subject, Tally>::new());
        downloads.iter().flat_map(|(.., candidates)| *candidates).for_each(|at| *blobs.entry(*at).or_default() += 1);
        let mut lacking = Vec::new();
        for (repository, mut download, candidates) in downloads {
            let best = candidates.iter().copied().max_by_key(|at| {
                let requested = &self.images[*at].requested;
                (requested.age_ms + AGE_TOLERANCE_MS >= download.age_ms, blobs[at], Reverse(requested.idle_ms))
            });
            if download.wanted == 0 {
                download.wanted = best.map_or(0, |at| self.images[at].blobs[&download.blob]);
                // A refusal matters only if an image needs the blob, and the machine still lacks it.
                if !download.is_running && download.held >= download.wanted {
                    continue;
                }
            }
            if download.held < download.wanted {
                lacking.extend(candidates.iter().filter(|at| Some(**at) != best).map(|at| (*at, download)));
            }
            let unknown = || Subject { repository: repository.cloned(), image: None };
            tallies.entry(best.map_or_else(unknown, |at| self.images[at].subject())).or_default().add(&download);
        }
        for (at, download) in lacking {
            tallies.entry(self.images[at].subject()).and_modify(|tally| tally.add(&download));
        }
        tallies
    }
}
