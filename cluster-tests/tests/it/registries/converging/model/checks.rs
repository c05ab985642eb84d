//! The conditions that the three sides must meet whenever no queue has an entry.

use std::collections::BTreeMap;

use cluster_tests::wait_for_some;
use serde_json::Value;

use super::{MAIN, PLAIN, PREFIXES, SHARED, STANDBY, World};
use crate::{
    registries::converging::sites::{APP, FIXED, has},
    support::common::WAIT_TIMEOUT,
};

/// Maximum rounds of comparisons. The deletion of an index in one round can free its child for the next.
const MAX_COMPARISONS: usize = 4;

pub fn tags(images: &BTreeMap<String, Value>) -> BTreeMap<String, String> {
    let pairs = images
        .iter()
        .flat_map(|(digest, it)| it["imageTags"].as_array().into_iter().flatten().map(move |tag| (tag, digest)));
    pairs.map(|(tag, digest)| (tag.as_str().unwrap().to_owned(), digest.clone())).collect()
}

fn ensure(holds: bool, complaint: String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(complaint) }
}

/// Returns the sides to which a cluster sends.
fn remotes_of(side: usize) -> &'static [usize] {
    if side == MAIN { &[STANDBY, PLAIN] } else { &[MAIN] }
}

impl World {
    /// Ends all faults, and checks the sides once the comparisons have nothing more to repair.
    pub(super) fn converge(&mut self) {
        println!("all faults end");
        self.sites.connect();
        for (side, digest) in std::mem::take(&mut self.archived).into_iter().rev() {
            if self.site(side).images(APP).contains_key(&digest) {
                self.site(side).store_as(APP, &digest, "STANDARD");
            }
        }
        self.sites.settle();
        if std::mem::take(&mut self.needs_backfill) {
            self.sites.main.backfill("plain");
        }
        let mut complaints = Vec::new();
        while let Err(complaint) = self.compare_and_check() {
            complaints.push(complaint);
            assert!(complaints.len() < MAX_COMPARISONS, "{complaints:#?}");
        }
    }

    fn compare_and_check(&self) -> Result<(), String> {
        let mut found = Vec::new();
        for (side, remote) in [(MAIN, "standby"), (MAIN, "plain"), (STANDBY, "main")] {
            let compare = || Some(self.site(side).compare(remote)).filter(|it| !it.contains_key("failure"));
            let kinds = wait_for_some("a comparison that reaches its end", WAIT_TIMEOUT, compare).into_iter();
            // These kinds stand for deletions that the rules do not let follow.
            found.extend(
                kinds
                    .filter(|(kind, _)| !["UNDELETED", "UNRETURNED", "SURPLUS"].contains(&kind.as_str()))
                    .map(|it| (remote, it)),
            );
        }
        self.sites.settle();
        self.check_pushes()?;
        [MAIN, STANDBY]
            .into_iter()
            .try_for_each(|side| self.check_copies(side).and_then(|()| self.check_removals(side)))?;
        ensure(found.is_empty(), format!("the sides are equal, but the comparisons report {found:?}"))
    }

    fn check_pushes(&self) -> Result<(), String> {
        let clients = self.sites.clients();
        for ((name, tag), (by, image)) in &self.pushed {
            for side in
                remotes_of(*by).iter().filter(|side| *by != PLAIN && (tag != SHARED || **side != PLAIN)).chain([by])
            {
                ensure(has(&clients[*side], name, tag, image), format!("{side} lacks the last push of {name}:{tag}"))?;
            }
        }
        let [ours, theirs] = [MAIN, STANDBY].map(|side| Vec::from_iter(self.site(side).images(FIXED).into_keys()));
        ensure(ours == theirs, format!("the releases and their managed signatures differ: {ours:?}, {theirs:?}"))?;
        ensure(
            self.running.iter().all(|it| has(&clients[STANDBY], APP, it.digest(), it)),
            "a running image is gone".to_owned(),
        )
    }

    /// Checks that a cluster's own images are at its remotes, and have the same age in both clusters.
    pub(super) fn check_copies(&self, side: usize) -> Result<(), String> {
        let (clients, ours, theirs) =
            (self.sites.clients(), self.site(side).images(APP), self.site(1 - side).images(APP));
        for (_, image) in self.made.iter().filter(|(by, it)| *by == side && !self.borrowed.contains(it.digest())) {
            let digest = image.digest();
            let Some(details) = ours.get(digest) else { continue };
            for remote in remotes_of(side) {
                ensure(has(&clients[*remote], APP, digest, image), format!("{remote} lacks {digest}"))?;
            }
            let is_as_old =
                |copy: &Value| ["imagePushedAt", "lastActivatedAt"].iter().all(|it| copy[it] == details[it]);
            ensure(theirs.get(digest).is_some_and(is_as_old), format!("the times of {digest} differ"))?;
        }
        Ok(())
    }

    /// Checks that what a cluster has deleted is gone at its remotes. docker-registry cannot delete a tag.
    fn check_removals(&self, side: usize) -> Result<(), String> {
        let (clients, ours) = (self.sites.clients(), self.site(side).images(APP));
        let is_needed =
            |digest: &str| self.made.iter().any(|(_, it)| it.digest() == digest && self.is_related_to_borrowed(it));
        for (_, image) in self.made.iter().filter(|(by, it)| *by == side && !ours.contains_key(it.digest())) {
            let is_held = self.is_held_at_plain(image);
            for remote in remotes_of(side).iter().filter(|it| !(is_needed(image.digest()) || **it == PLAIN && is_held))
            {
                ensure(
                    !has(&clients[*remote], APP, image.digest(), image),
                    format!("{remote} keeps {}", image.digest()),
                )?;
            }
        }
        let (ours, theirs) = (tags(&ours), tags(&self.site(1 - side).images(APP)));
        for (tag, digest) in theirs.iter().filter(|(tag, digest)| tag.starts_with(PREFIXES[side]) && !is_needed(digest))
        {
            ensure(ours.get(tag) == Some(digest), format!("{} keeps the tag {tag}", 1 - side))?;
        }
        Ok(())
    }

    /// Returns whether a tag has stayed on an image there, because it was deleted before its next image had arrived.
    pub(super) fn is_held_at_plain(&self, image: &cluster_tests::Image) -> bool {
        self.moved.iter().filter(|(_, digest)| digest == image.digest()).any(|(tag, _)| {
            !self.pushed.contains_key(&(APP, tag.clone())) && has(&self.sites.clients()[PLAIN], APP, tag, image)
        })
    }

    /// Returns whether an image is borrowed, or lists or signs one that is, directly or not.
    fn is_related_to_borrowed(&self, image: &cluster_tests::Image) -> bool {
        let manifest = String::from_utf8_lossy(&image.manifest.bytes()).into_owned();
        self.borrowed.contains(image.digest())
            || self.made.iter().any(|(_, it)| manifest.contains(it.digest()) && self.is_related_to_borrowed(it))
    }
}
