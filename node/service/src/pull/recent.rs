//! Remembers what this node's clients have lately asked for. A download knows only its blob's digest, and the state has
//! no index from blobs to images, so rollouts get their names from here.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use flotilla_oci::{Digest, Name, Reference, Tag};
use flotilla_runtime::TtlCache;
use flotilla_transfer::{LISTED_FOR, Progress};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

const MAX_IMAGES: usize = 768;
const MAX_BLOBS: usize = 2_048;
const MAX_FAILURES: usize = 256;
/// How long a blob's repository is remembered. It covers a slow fill.
const BLOB_TTL: Duration = Duration::from_secs(6 * 3600);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RecentImage {
    pub repository: Name,
    pub digest: Digest,
    pub tag: Option<Tag>,
    /// The time since the first request for the manifest.
    pub age_ms: u64,
    /// The time since the last one.
    pub idle_ms: u64,
}

/// The last request for a manifest that was refused or has failed.
#[derive(Serialize, Deserialize)]
pub(crate) struct RecentRefusal {
    repository: Name,
    reference: String,
    idle_ms: u64,
}

impl RecentRefusal {
    /// Returns whether this was the latest request for an image, or for one of its children. `children` gives the time
    /// since each was last found.
    pub(crate) fn stops(&self, image: &RecentImage, children: &HashMap<Digest, u64>) -> bool {
        let idle_ms = match self.reference.parse::<Digest>() {
            Ok(digest) if digest != image.digest => children.get(&digest).copied(),
            Ok(_) => Some(image.idle_ms),
            Err(_) => image.tag.as_ref().filter(|tag| tag.as_str() == self.reference).map(|_| image.idle_ms),
        };
        self.repository == image.repository && Some(self.idle_ms) <= idle_ms
    }
}

struct Requests {
    tag: Option<Tag>,
    first: Instant,
    last: Instant,
}

pub(crate) struct Recent {
    images: Mutex<HashMap<(Name, Digest), Requests>>,
    blobs: TtlCache<Digest, Name>,
    /// The requests for blobs that have failed, newest first. Many fail before they start a fill.
    failures: Mutex<VecDeque<(Name, Digest, Instant)>>,
    refusals: Mutex<VecDeque<(Name, Reference, Instant)>>,
}

impl Default for Recent {
    fn default() -> Self {
        Self {
            images: Mutex::default(),
            blobs: TtlCache::new(MAX_BLOBS),
            failures: Mutex::default(),
            refusals: Mutex::default(),
        }
    }
}

impl Recent {
    pub(crate) fn note_image(&self, repository: &Name, digest: Digest, tag: Option<&Tag>) {
        let (now, mut images) = (Instant::now(), self.images.lock());
        if images.len() >= MAX_IMAGES {
            // Every pull comes through here, so many images leave at once.
            let mut times = Vec::from_iter(images.values().map(|it| it.last));
            let limit = *times.select_nth_unstable(MAX_IMAGES / 4).1;
            images.retain(|_, it| it.last > limit);
        }
        let known = images.entry((repository.clone(), digest)).or_insert(Requests { tag: None, first: now, last: now });
        (known.last, known.tag) = (now, tag.cloned().or(known.tag.take()));
    }

    pub(crate) fn note_blob(&self, repository: &Name, blob: Digest) {
        self.blobs.put(blob, repository.clone(), BLOB_TTL);
    }

    pub(crate) fn note_failure(&self, repository: &Name, blob: Digest) {
        let mut failures = self.failures.lock();
        failures.retain(|(name, other, _)| *other != blob || name != repository);
        failures.push_front((repository.clone(), blob, Instant::now()));
        failures.truncate(MAX_FAILURES);
    }

    pub(crate) fn failures(&self) -> Vec<(Option<Name>, Progress)> {
        let failures = self.failures.lock();
        let listed = failures.iter().filter(|(.., at)| at.elapsed() < LISTED_FOR);
        listed.map(|(name, blob, at)| (Some(name.clone()), Progress::refused(*blob, at.elapsed()))).collect()
    }

    pub(crate) fn note_refusal(&self, repository: &Name, reference: &Reference) {
        let mut refusals = self.refusals.lock();
        refusals.retain(|(name, other, _)| other != reference || name != repository);
        refusals.push_front((repository.clone(), reference.clone(), Instant::now()));
        refusals.truncate(MAX_FAILURES);
    }

    pub(crate) fn refusals(&self) -> Vec<RecentRefusal> {
        let refusals = self.refusals.lock();
        let listed = refusals.iter().filter(|(.., at)| at.elapsed() < LISTED_FOR).map(|(name, reference, at)| {
            let idle_ms = at.elapsed().as_millis() as u64;
            RecentRefusal { repository: name.clone(), reference: reference.to_string(), idle_ms }
        });
        listed.collect()
    }

    pub(crate) fn repository_of(&self, blob: &Digest) -> Option<Name> {
        self.blobs.get(blob)
    }

    pub(crate) fn images(&self) -> Vec<RecentImage> {
        let (images, now) = (self.images.lock(), Instant::now());
        let listed = images.iter().map(|((repository, digest), it)| {
            let [age_ms, idle_ms] = [it.first, it.last].map(|then| (now - then).as_millis() as u64);
            RecentImage { repository: repository.clone(), digest: *digest, tag: it.tag.clone(), age_ms, idle_ms }
        });
        listed.collect()
    }
}
