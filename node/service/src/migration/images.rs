//! Brings or compares one image with its children.
//!
//! All manifests are read first, then all blobs are stored, and only then the manifests, children first. A broken
//! index therefore leaves nothing behind, and children wait for their index only for a moment. If a lifecycle policy
//! or a collection still removes a part meanwhile, the push is refused and the image is begun again.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_oci::{Descriptor, Digest, Manifest, Reference, Tag, Walk};
use flotilla_registry::{
    document::{Remote, RunMode, RunNoteKind},
    image::Provenance,
    replica::History,
};
use flotilla_state::{ArchiveRecord, Arrival};
use flotilla_upstream::FetchedManifest;
use futures_util::FutureExt;
use parking_lot::Mutex;

use super::{repository::Visit, source::Content, trouble::Trouble, window::Window};
use crate::NewManifest;

/// Maximum attempts to bring an image whose parts are removed or changed meanwhile.
const MAX_ATTEMPTS: usize = 4;
/// Maximum number of manifests or blobs of one image that are fetched or stored at once.
const MAX_PARTS: usize = 8;

const PUSHED_HERE: &str = "the tag stays on another image, which was pushed here or brought from another source";

struct Part {
    bytes: Bytes,
    manifest: Manifest,
    /// Whether the repository here keeps the manifest permanently.
    is_here: bool,
    archive: ArchiveRecord,
    /// Whether the source has deleted the manifest and got it again, since this migration brought it.
    is_younger_there: bool,
}

/// An image's manifest and those of its children, directly or not.
type Parts = BTreeMap<Digest, Part>;

/// The state of a source's tag here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TagState {
    Same,
    Missing,
    /// A migration has brought the tag with this image, and it was deleted since.
    Deleted,
    /// The tag still has the image that a migration gave it, and the source has moved it since.
    Outdated,
    /// Like `Outdated`, but the tag is immutable here.
    Frozen,
    PushedHere,
}

impl TagState {
    /// `migrated` is the digest that a migration gave the tag, unless the tag is here and no longer follows the source.
    fn of(wanted: Digest, here: Option<Digest>, migrated: Option<Digest>, is_immutable: bool) -> Self {
        match here {
            Some(here) if here == wanted => Self::Same,
            Some(here) if migrated != Some(here) => Self::PushedHere,
            Some(_) if is_immutable => Self::Frozen,
            Some(_) => Self::Outdated,
            None if migrated == Some(wanted) => Self::Deleted,
            None => Self::Missing,
        }
    }
}

impl Visit<'_> {
    /// Brings or compares an image of the source. Returns the manifests that the walk has not reached before.
    /// With `revives`, it comes even if it was deleted or archived here.
    pub(super) async fn bring(&self, reference: &Reference, revives: bool) -> Result<Vec<Digest>, Trouble> {
        let (source, mut attempts) = (&self.run.source, 0);
        let (mut digest, mut fetched) = match reference {
            Reference::Digest(digest) => (*digest, None),
            Reference::Tag(tag) => match self.listing.tags.get(tag) {
                Some(Some(digest)) => (*digest, None),
                _ => source.resolve(self.name, tag).await?,
            },
        };
        loop {
            attempts += 1;
            match self.try_bring(reference, digest, fetched.clone(), revives).boxed().await {
                Err(Trouble::Conflict(_)) if attempts < MAX_ATTEMPTS => {}
                // The tag has moved meanwhile, or the source has named a wrong digest for it.
                Err(Trouble::Absent(_)) if fetched.is_none() && reference.tag().is_some() => {
                    let by_tag = source.manifest(self.name, reference).await?;
                    (digest, fetched) = (by_tag.digest, Some(by_tag));
                }
                outcome => return outcome,
            }
        }
    }

    async fn try_bring(
        &self,
        reference: &Reference,
        digest: Digest,
        fetched: Option<FetchedManifest>,
        revives: bool,
    ) -> Result<Vec<Digest>, Trouble> {
        let mut _lock = self.image_locks.lock(digest).await;
        let state = reference.tag().map(|tag| self.tag_state(tag, digest)).transpose()?;
        let sets_tag = matches!(state, Some(TagState::Missing | TagState::Deleted | TagState::Outdated));
        let (mode, tag) = (self.run.settings.mode, reference.tag().filter(|_| sets_tag));
        if mode != RunMode::Compare && self.is_being_deleted(reference, &digest)? {
            return Ok(Vec::new());
        }
        if self.run.is_scheduled
            && !revives
            && (state == Some(TagState::Deleted) || (!sets_tag && self.was_deleted(digest)?))
        {
            return Ok(Vec::new());
        }
        if mode == RunMode::Copy && !self.is_still_at_remote(reference, digest, sets_tag).await? {
            return Ok(Vec::new());
        }
        let is_settled = self.seen.contains(&digest) && (mode != RunMode::Copy || !(sets_tag || revives));
        let parts = if is_settled { Parts::new() } else { self.read_parts(digest, fetched).await? };
        if mode == RunMode::Compare {
            self.compare(reference, digest, state, &parts).await?;
        } else {
            // Whatever gets a tag or is new here must be whole, so its parts leave the archive.
            let is_wanted = sets_tag
                || revives
                || parts.get(&digest).is_some_and(|root| !root.is_here || self.is_reactivated(&digest, root));
            for (at, part) in parts.iter().filter(|_| is_wanted && mode == RunMode::Copy) {
                let returns = part.archive.archived || self.run.is_scheduled && self.was_deleted(*at)?;
                if returns && self.revived.insert(at) {
                    // An attachment's tag may name the image itself.
                    drop(_lock);
                    self.revive_attachments(*at).await.inspect_err(|_| self.revived.remove(at))?;
                    _lock = self.image_locks.lock(digest).await;
                }
            }
            self.store(digest, tag, &parts, is_wanted).await?;
            if mode == RunMode::DryRun && sets_tag {
                self.planned.lock().add_tag(&self.run.migrations.view.load(), self.here, digest)?;
            }
            let kept = match state {
                Some(TagState::PushedHere) => Some(PUSHED_HERE),
                Some(TagState::Frozen) => Some("the tag has moved at the source, and is immutable here"),
                _ => None,
            };
            kept.into_iter().for_each(|reason| self.note(RunNoteKind::NotBrought, reference, reason.to_owned()));
        }
        let reached: Vec<_> = parts.into_keys().filter(|digest| !revives && self.seen.insert(digest)).collect();
        self.count(|counts| counts.images += reached.len() as u64);
        Ok(reached)
    }

    fn tag_state(&self, tag: &Tag, wanted: Digest) -> Result<TagState, Trouble> {
        let view = self.run.migrations.view.load();
        let here = view.tables().tag(self.here, tag)?.map(|record| record.digest);
        let migrated = match here {
            Some(here) => view
                .tables()
                .follows_source(&view.meta, self.here, tag, &here, &self.run.settings.host)?
                .then_some(here),
            None => view.tables().migrated(self.here, &Reference::Tag(tag.clone()))?,
        };
        let repository = view.tables().repository(self.here)?;
        let is_immutable = repository.is_some_and(|repository| repository.settings.mutability.is_immutable(tag));
        Ok(TagState::of(wanted, here, migrated, is_immutable))
    }

    /// Returns whether the source has taken a manifest out of its archive since this cluster last changed its class.
    fn is_reactivated(&self, digest: &Digest, part: &Part) -> bool {
        let listed = self.listing.image(digest);
        !listed.is_archived && listed.times.activated_at > part.archive.activated_at.max(part.archive.archived_at)
    }

    /// Returns whether the source is a remote that has yet to follow the deletion of this tag or image.
    fn is_being_deleted(&self, reference: &Reference, digest: &Digest) -> Result<bool, Trouble> {
        let view = self.run.migrations.view.load();
        for (_, remote) in view.documents.all::<Remote>().filter(|(_, it)| it.host == self.run.settings.host) {
            if view.tables().owes_deletion(&remote.destination, self.here, digest, reference.tag())? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Asks a source that is also a remote for something that is missing here. A deletion here may have reached it since
    /// the run has listed it.
    async fn is_still_at_remote(&self, reference: &Reference, digest: Digest, sets_tag: bool) -> Result<bool, Trouble> {
        let view = self.run.migrations.view.load();
        let is_remote = view.documents.all::<Remote>().any(|(_, it)| it.host == self.run.settings.host);
        // An archived image answers like a deleted one.
        if !is_remote || self.listing.image(&digest).is_archived {
            return Ok(true);
        }
        match reference {
            Reference::Tag(tag) if sets_tag => match self.run.source.resolve(self.name, tag).await {
                Err(Trouble::Absent(_)) => Ok(false),
                resolved => resolved.map(|_| true),
            },
            Reference::Digest(_) if view.tables().image(self.here, &digest)?.is_none() => {
                self.run.source.has(Content::Manifest, self.name, &digest).await
            }
            _ => Ok(true),
        }
    }

    fn was_deleted(&self, digest: Digest) -> Result<bool, Trouble> {
        let view = self.run.migrations.view.load();
        Ok(view.tables().image(self.here, &digest)?.is_none()
            && view.tables().migrated(self.here, &Reference::Digest(digest))?.is_some())
    }

    async fn read_parts(&self, root: Digest, mut fetched: Option<FetchedManifest>) -> Result<Parts, Trouble> {
        let read = Mutex::new((Walk::new([root]), Parts::new()));
        loop {
            let unread = Vec::from_iter(&mut read.lock().0);
            if unread.is_empty() {
                return Ok(read.into_inner().1);
            }
            let mut window = Window::new(MAX_PARTS);
            for digest in unread {
                window.add(self.add_part(digest, digest == root, fetched.take(), &read)).await?;
            }
            window.finish().await?;
        }
    }

    async fn add_part(
        &self,
        digest: Digest,
        is_root: bool,
        fetched: Option<FetchedManifest>,
        read: &Mutex<(Walk, Parts)>,
    ) -> Result<(), Trouble> {
        let name_child = |it: Trouble| if is_root { it } else { it.of_part(format_args!("its child {digest}")) };
        let part = self.read_part(digest, fetched).await.map_err(name_child)?;
        let (walk, parts) = &mut *read.lock();
        walk.follow(part.manifest.child_digests());
        walk.check_limits(part.bytes.len()).map_err(|error| Trouble::Unsupported(error.to_string()))?;
        parts.insert(digest, part);
        Ok(())
    }

    /// Reads a manifest from the repository here, or else from the source.
    async fn read_part(&self, digest: Digest, fetched: Option<FetchedManifest>) -> Result<Part, Trouble> {
        if let Some(part) = self.stored_part(&digest)? {
            return Ok(part);
        }
        if self.listing.image(&digest).is_archived {
            let reason = "the image is archived at the source; restore it there, and migrate again";
            return Err(Trouble::Unsupported(reason.to_owned()));
        }
        let FetchedManifest { media_type, bytes, .. } = match fetched {
            Some(fetched) => fetched,
            None => self.run.source.manifest(self.name, &Reference::Digest(digest)).await?,
        };
        // Some sources send every manifest with a generic type.
        let manifest = Manifest::parse(media_type.as_ref().map(|it| it.0.as_str()), &bytes);
        let manifest = manifest.or_else(|error| Manifest::parse(None, &bytes).map_err(|_| error));
        let manifest = manifest.map_err(|error| Trouble::Unsupported(error.to_string()))?;
        Ok(Part { bytes, manifest, is_here: false, archive: ArchiveRecord::default(), is_younger_there: false })
    }

    fn stored_part(&self, digest: &Digest) -> Result<Option<Part>, Trouble> {
        let view = self.run.migrations.view.load();
        let Some(image) = view.tables().image(self.here, digest)? else { return Ok(None) };
        let Some(bytes) = view.tables().manifest_bytes(digest)? else { return Ok(None) };
        let manifest = Manifest::parse(Some(&image.media_type.0), &bytes).ok();
        let archive = view.tables().archive(self.here, digest)?.unwrap_or_default();
        let is_younger_there = self.listing.image(digest).times.pushed_at > Some(image.pushed_at)
            && !archive.archived
            && view.tables().arrival(self.here, digest)?.is_some_and(|it| it.is_migrated_from(&self.run.settings.host));
        Ok(manifest.map(|manifest| Part {
            bytes,
            is_younger_there,
            manifest,
            archive,
            is_here: image.provenance == Provenance::Pushed,
        }))
    }

    /// Returns the blobs of `parts` that the repository here lacks. A foreign layer counts if the source has it.
    async fn missing_blobs(&self, parts: &Parts) -> Result<Vec<Descriptor>, Trouble> {
        let (mut missing, mut examined) = (Vec::new(), BTreeSet::new());
        for part in parts.values() {
            for blob in &part.manifest.blobs {
                if examined.insert(blob.digest) && !self.has_blob(&blob.digest).await? {
                    missing.push(blob.clone());
                }
            }
        }
        for part in parts.values() {
            for layer in &part.manifest.foreign_layers {
                if examined.insert(layer.digest)
                    && !self.has_blob(&layer.digest).await?
                    && self.run.source.has(Content::Blob, self.name, &layer.digest).await?
                {
                    missing.push(layer.clone());
                }
            }
        }
        Ok(missing)
    }

    /// Notes the first of these that differs: the tag, the image, or each of its children and blobs.
    async fn compare(
        &self,
        reference: &Reference,
        root: Digest,
        state: Option<TagState>,
        parts: &Parts,
    ) -> Result<(), Trouble> {
        let differs = |reason: String| self.note(RunNoteKind::Difference, reference, reason);
        let is_missing = parts.get(&root).is_some_and(|part| !part.is_here);
        match state {
            Some(TagState::Outdated | TagState::Frozen | TagState::PushedHere) => {
                differs(format!("the tag has another image here, and {root} at the source"));
            }
            _ if is_missing => differs("the image is missing here".to_owned()),
            Some(TagState::Missing | TagState::Deleted) => differs("the tag is missing here".to_owned()),
            Some(TagState::Same) | None => {}
        }
        if is_missing {
            return Ok(());
        }
        for (child, _) in parts.iter().filter(|(_, part)| !part.is_here) {
            differs(format!("its child {child} is missing here"));
        }
        for (digest, part) in parts {
            if part.archive.archived && !self.listing.image(digest).is_archived {
                differs(format!("{digest} is archived here, and cannot be pulled"));
            }
        }
        for blob in self.missing_blobs(parts).await? {
            differs(format!("its blob {} is missing here", blob.digest));
        }
        Ok(())
    }

    /// Stores whatever is missing of an image, and sets `tag`. A dry run only counts it.
    async fn store(&self, root: Digest, tag: Option<&Tag>, parts: &Parts, unarchives: bool) -> Result<(), Trouble> {
        let blobs = self.missing_blobs(parts).await?;
        let tag_of = |digest: Digest| tag.filter(|_| digest == root);
        let is_due = |digest: Digest, part: &Part| {
            !part.is_here
                || tag_of(digest).is_some()
                || part.is_younger_there
                || unarchives && part.archive.archived
                || self.is_reactivated(&digest, part)
        };
        let due: BTreeSet<Digest> = parts.iter().filter(|(at, part)| is_due(**at, part)).map(|it| *it.0).collect();
        if blobs.is_empty() && due.is_empty() {
            return Ok(());
        }
        // Refuse before anything is downloaded.
        self.run.source.patiently(Content::Manifest, || self.open()).await?;
        for digest in &due {
            self.run.migrations.services.servable.check_manifest(self.here, tag_of(*digest), Some(digest)).await?;
        }
        let mut window = Window::new(MAX_PARTS);
        for blob in &blobs {
            window.add(self.bring_blob(blob.clone())).await?;
        }
        window.finish().await?;
        let mut walk = Walk::default();
        due.iter().for_each(|digest| walk.descend(*digest, &parts[digest].manifest));
        for round in walk.children_first() {
            let mut window = Window::new(MAX_PARTS);
            for digest in round {
                window.add(self.store_manifest(digest, tag_of(digest), &parts[&digest], &blobs)).await?;
            }
            window.finish().await?;
        }
        Ok(())
    }

    async fn store_manifest(
        &self,
        digest: Digest,
        tag: Option<&Tag>,
        part: &Part,
        brought: &[Descriptor],
    ) -> Result<(), Trouble> {
        let push = || async move {
            let (permit, _) = self.open().await?;
            let new = NewManifest {
                reference: Some(Reference::Digest(digest)),
                tags: tag.into_iter().cloned().collect(),
                media_type: Some(part.manifest.media_type.0.clone()),
                bytes: part.bytes.clone(),
            };
            let (times, host) = (self.listing.image(&digest).times, self.run.settings.host.clone());
            let arrival = Arrival::Migrated { host, pushed_at: times.pushed_at, last_pulled_at: times.pulled_at };
            let arrival = (arrival, History { times, ..History::default() }.into());
            let push = &self.run.migrations.services.push;
            push.receive_manifest(permit, self.here, new, arrival).boxed().await.map_err(Trouble::from)
        };
        if self.run.settings.mode == RunMode::Copy {
            // A push here has taken such a tag since its state was read.
            for tag in self.run.source.patiently(Content::Manifest, push).await?.skipped_tags {
                self.note(RunNoteKind::NotBrought, &Reference::Tag(tag), PUSHED_HERE.to_owned());
            }
        } else if !part.is_here && !self.copied.contains(&digest) {
            let view = self.run.migrations.view.load();
            let is_brought = |layer: &&Descriptor| brought.iter().any(|blob| blob.digest == layer.digest);
            let mut blobs = view.tables().blobs_of(self.here, &part.manifest)?;
            blobs.extend(part.manifest.foreign_layers.iter().filter(is_brought).cloned());
            self.planned.lock().add_image(&view, &self.run.planned, self.here, &blobs)?;
        }
        if !part.is_here && self.copied.insert(&digest) {
            self.count(|counts| counts.copied_images += 1);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use flotilla_oci::Algorithm;

    use super::*;

    #[test]
    fn a_tag_is_outdated_only_while_it_has_the_image_that_a_migration_gave_it() {
        let [wanted, old, own] = [1, 2, 3].map(|byte| Digest::from_hash(Algorithm::Sha256, &[byte; 32]).unwrap());
        for (here, migrated, is_immutable, expected) in [
            (Some(wanted), None, true, TagState::Same),
            (None, None, false, TagState::Missing),
            (None, Some(old), false, TagState::Missing),
            (None, Some(wanted), false, TagState::Deleted),
            (Some(old), Some(old), false, TagState::Outdated),
            (Some(old), Some(old), true, TagState::Frozen),
            (Some(own), Some(old), false, TagState::PushedHere),
            (Some(own), Some(wanted), false, TagState::PushedHere),
            (Some(own), None, false, TagState::PushedHere),
        ] {
            assert_eq!(TagState::of(wanted, here, migrated, is_immutable), expected, "{here:?} {migrated:?}");
        }
    }
}
