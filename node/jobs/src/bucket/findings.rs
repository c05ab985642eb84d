//! The objects that the last sweep found unneeded. They are kept on disk, because only the next sweep may delete them,
//! and the node may restart before it.

use std::{collections::BTreeSet, io, time::Duration};

use flotilla_base::{ByteLen, Timestamp, codec};
use flotilla_oci::Digest;
use flotilla_runtime::{Host, read_file, write_file};
use flotilla_state::{ObjectId, View};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

const FILE: &str = "sweep";
const FORMAT: u8 = 1;
/// It is enough for the most objects that a sweep finds.
const MAX_FILE: ByteLen = ByteLen::mib(16);

pub(super) type Objects = BTreeSet<(Digest, ObjectId)>;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Findings {
    objects: Objects,
    /// The bucket and the keep list of the cluster for which they were unneeded.
    keep_list: Option<(String, String)>,
    found_at: Timestamp,
    #[serde(skip)]
    known_since: Option<Instant>,
}

impl Findings {
    /// Reads the saved findings. Without a readable file there are none, which only delays deletions.
    pub(super) async fn load(host: &Host) -> Self {
        let (disk, Some(folder)) = (host.disk.clone(), host.tasks.timetable().folder()) else { return Self::default() };
        let load = move || {
            let content = read_file(&*disk, &folder.join(FILE), MAX_FILE.0).ok()??;
            codec::decode_version::<Self>(FORMAT, MAX_FILE, &content).ok()
        };
        Self { known_since: Some(Instant::now()), ..host.blocking.run(load).await.unwrap_or_default() }
    }

    /// Returns whether `interval` has passed since the objects were found. Across a restart only state time can tell.
    pub(super) fn are_older_than(&self, interval: Duration, view: &View) -> bool {
        self.objects.is_empty()
            || self.known_since.is_some_and(|since| since.elapsed() >= interval)
            || view.meta.time.since(self.found_at) >= interval
    }

    /// Returns the objects, unless the bucket or the cluster's epoch has changed since they were found.
    pub(super) fn objects_for(&self, view: &View) -> Objects {
        if self.keep_list == super::keep_list(view) { self.objects.clone() } else { Objects::new() }
    }

    /// Replaces the findings with those of a sweep that has just ended.
    pub(super) async fn replace(&mut self, host: &Host, view: &View, objects: Objects) {
        let is_unchanged = self.objects.is_empty() && objects.is_empty();
        // State time can lag behind the clock.
        let found_at = view.meta.time.max(host.clock.now());
        *self = Self { objects, keep_list: super::keep_list(view), found_at, known_since: Some(Instant::now()) };
        let Some(folder) = host.tasks.timetable().folder().filter(|_| !is_unchanged) else { return };
        let (disk, path, content) = (host.disk.clone(), folder.join(FILE), codec::encode(FORMAT, self));
        let save = move || {
            // Older findings must not be taken for the last sweep's, even if the disk is too full for the new ones.
            let _may_be_absent = disk.remove(&path);
            write_file(&*disk, &path, &content.map_err(io::Error::other)?)
        };
        if let Err(error) = host.blocking.run(save).await {
            tracing::warn!(%error, "failed to save the findings of the bucket's sweep");
        }
    }
}
