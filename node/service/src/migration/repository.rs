//! Walks one repository of the source: chooses its images, and follows each to its attachments.

use std::collections::{BTreeMap, VecDeque};

use flotilla_oci::{Digest, Name, Reference, ShortDigest, Tag};
use flotilla_registry::{
    access::{Action, Resource},
    document::{RunCounts, RunMode, RunNoteKind},
};
use flotilla_runtime::BoxFuture;
use flotilla_state::{Arrival, Op, UsageReport};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::{
    listing::Listing,
    planned::PlannedImages,
    run::{MAX_IMAGES, Run, Scope, Settings},
    source::Content,
    target::PUT_IMAGE,
    trouble::Trouble,
    window::{DigestLocks, DigestSet, Window},
};

/// Maximum number of attachments of one image, including those of its children and of its attachments. It only
/// ends an endless source, because no repository here can have more images.
const MAX_ATTACHMENTS: usize = 1_000_000;
/// Number of pull times in one change. So many fit into a log entry with the longest name.
const PULL_TIMES_PER_CHANGE: usize = 128;

/// The state of the walk through one repository.
pub(super) struct Visit<'a> {
    pub(super) run: &'a Run<'a>,
    /// The repository's name at the source.
    pub(super) name: &'a Name,
    pub(super) here: &'a Name,
    pub(super) listing: Listing,
    /// The tags such as `sha256-<hex>.sig` that wait for the image that they name.
    attached_tags: Mutex<BTreeMap<ShortDigest, Vec<Tag>>>,
    lacks_referrers_route: OnceCell<bool>,
    /// The manifests that are counted, and whose attachments are followed.
    pub(super) seen: DigestSet,
    pub(super) copied: DigestSet,
    pub(super) planned: Mutex<PlannedImages>,
    /// The deleted or archived manifests that this run brings back.
    pub(super) revived: DigestSet,
    pub(super) image_locks: DigestLocks,
    /// The incarnation of the repository here, once there is one. Held while that repository is created or closed.
    pub(super) incarnation: tokio::sync::Mutex<Option<u64>>,
}

/// A place at which the walk starts.
enum Root {
    Image(Reference),
    /// The tags that name this image, which the walk has not reached.
    Orphans(ShortDigest),
}

impl<'a> Visit<'a> {
    /// Brings or compares a repository with its settings. An error concerns the whole repository, or the run.
    pub(super) async fn all(
        run: &'a Run<'a>,
        name: &'a Name,
        here: &'a Name,
        settings: Option<&Settings<'_>>,
    ) -> Result<(), Trouble> {
        let scope = Scope { listed: Some(name.as_str()), here: Some(here) };
        run.check_target(here, settings.is_none()).await?;
        let listing = match Listing::read(&run.source, name).await {
            // A catalogue also names the repositories into which only blobs were pushed.
            Err(Trouble::Absent(_)) if run.settings.repositories.is_empty() => {
                let reason = "the source lists the repository, but has no list of its tags".to_owned();
                return Err(Trouble::Unsupported(reason));
            }
            listing => listing.map_err(|trouble| trouble.of_part("its tags cannot be listed"))?,
        };
        run.check_undeleted(here)?;
        if let Some(Settings { bringer, job }) = settings
            && run.bring_settings(scope, || bringer.before_images(job, name, here)).await?
        {
            return Ok(());
        }
        let walk = Self {
            run,
            name,
            here,
            listing,
            attached_tags: Mutex::default(),
            lacks_referrers_route: OnceCell::new(),
            seen: DigestSet::default(),
            copied: DigestSet::default(),
            planned: Mutex::default(),
            revived: DigestSet::default(),
            image_locks: DigestLocks::default(),
            incarnation: run.migrations.view.load().tables().repository(here)?.map(|it| it.incarnation).into(),
        };
        let failures_before = walk.count(|counts| counts.failures);
        let walked = walk.images().await;
        if let Some(Settings { bringer, job }) = settings
            && !matches!(walked, Err(Trouble::Run(_)))
        {
            let all_arrived = walked.is_ok() && walk.count(|counts| counts.failures) == failures_before;
            run.bring_settings(scope, || bringer.after_images(job, name, here, all_arrived)).await?;
        }
        walked?;
        walk.note_withdrawn_images().await
    }

    pub(super) fn count<T>(&self, change: impl FnOnce(&mut RunCounts) -> T) -> T {
        change(self.run.journal.lock().counts(Some(self.name.as_str())))
    }

    pub(super) fn note(&self, kind: RunNoteKind, reference: &Reference, reason: String) {
        self.run.note(self.scope(), kind, self.subject(reference), reason);
    }

    fn scope(&self) -> Scope<'_> {
        Scope { listed: Some(self.name.as_str()), here: Some(self.here) }
    }

    fn subject(&self, reference: &Reference) -> String {
        match reference {
            Reference::Tag(tag) => format!("{}:{tag}", self.name),
            Reference::Digest(digest) => format!("{}@{digest}", self.name),
        }
    }

    /// Notes a trouble that concerns only `reference`, and returns any other.
    pub(super) fn contain(&self, reference: &Reference, trouble: Trouble) -> Result<(), Trouble> {
        if matches!(trouble, Trouble::Repository(_) | Trouble::Run(_)) {
            return Err(trouble);
        }
        self.run.note_trouble(self.scope(), self.subject(reference), trouble);
        Ok(())
    }

    async fn images(&self) -> Result<(), Trouble> {
        let filter = &self.run.settings.tags;
        for tag in self.listing.invalid_tags.iter().filter(|tag| filter.selects(tag)) {
            let invalid = Trouble::Unsupported("the tag is not a valid one here".to_owned());
            self.run.note_trouble(self.scope(), format!("{}:{tag}", self.name), invalid);
        }
        let mut tagged = Vec::new();
        for tag in self.listing.tags.keys() {
            match tag.subject() {
                Some(image) => self.attached_tags.lock().entry(image).or_default().push(tag.clone()),
                None if filter.selects(tag.as_str()) => tagged.push(tag.clone()),
                None => {}
            }
        }
        let mut window = Window::new(MAX_IMAGES);
        for tag in tagged {
            window.add(self.follow(Root::Image(Reference::Tag(tag)))).await?;
        }
        window.finish().await?;
        // Most images without a tag are children, which have come with their index by now.
        let mut window = Window::new(MAX_IMAGES);
        for root in self.unreached() {
            window.add(self.follow(root)).await?;
        }
        window.finish().await?;
        if self.run.settings.mode == RunMode::Copy { self.advance_pull_times().await } else { Ok(()) }
    }

    /// Returns whether the walk takes every manifest that the source has, so that it need not ask for referrers.
    fn takes_all_images(&self) -> bool {
        self.listing.images.is_some() && self.run.settings.tags.is_empty()
    }

    fn unreached(&self) -> Vec<Root> {
        let listed = self.listing.images.iter().flatten().filter(|_| self.takes_all_images());
        let untagged = listed.filter(|(digest, image)| !image.is_tagged && !self.seen.contains(digest));
        let mut roots: Vec<_> = untagged.map(|(digest, _)| Root::Image(Reference::Digest(*digest))).collect();
        roots.extend(self.attached_tags.lock().keys().copied().map(Root::Orphans));
        roots
    }

    /// Brings an image, and then everything that is attached to it or to its parts.
    async fn follow(&self, root: Root) -> Result<(), Trouble> {
        let _slot = self.run.images.acquire().await;
        // An image that is here already needs no I/O, and a long row of them must not hold up other tasks.
        tokio::task::yield_now().await;
        let mut queue: VecDeque<Reference> = match root {
            Root::Image(reference) => [reference].into(),
            Root::Orphans(image) => match Box::pin(self.orphans(image)).await {
                Ok(tags) => tags.into_iter().map(Reference::Tag).collect(),
                Err(trouble) => {
                    return image.whole().map_or(Ok(()), |it| self.contain(&Reference::Digest(it), trouble));
                }
            },
        };
        let mut attachments = 0;
        while let Some(reference) = queue.pop_front() {
            let reached = match Box::pin(self.bring(&reference, false)).await {
                Ok(reached) => reached,
                Err(trouble) => self.contain(&reference, trouble).map(|()| Vec::new())?,
            };
            for digest in reached {
                let before = queue.len();
                queue.extend(self.take_attached_tags(&digest.short()).into_iter().map(Reference::Tag));
                match Box::pin(self.referrers(&digest)).await {
                    Ok(referrers) => queue.extend(referrers.into_iter().map(Reference::Digest)),
                    Err(trouble) => {
                        self.contain(&Reference::Digest(digest), trouble.of_part("its referrers cannot be listed"))?;
                    }
                }
                attachments += queue.len() - before;
                if attachments > MAX_ATTACHMENTS {
                    let reason = format!("the image has more than {MAX_ATTACHMENTS} attachments");
                    return self.contain(&reference, Trouble::Failure(reason));
                }
            }
        }
        Ok(())
    }

    /// Brings back the attachments of a manifest that returns after its deletion or from the archive. They come before
    /// it, because after an interruption they would again count as deleted here.
    pub(super) fn revive_attachments(&self, subject: Digest) -> BoxFuture<'_, Result<(), Trouble>> {
        Box::pin(async move {
            let first = subject.attachment_tag("");
            let tags = self
                .listing
                .tags
                .range(&first..)
                .map(|(tag, _)| tag)
                .take_while(|tag| tag.as_str().starts_with(first.as_str()));
            let mut attachments: Vec<_> =
                tags.filter(|tag| tag.subject().is_some()).cloned().map(Reference::Tag).collect();
            attachments.extend(
                self.run.source.referrers(self.name, &subject).await?.into_iter().flatten().map(Reference::Digest),
            );
            for attachment in attachments {
                if self.follows_out_of_archive(&attachment, &subject)? {
                    continue;
                }
                match self.bring(&attachment, true).await {
                    // The walk reaches such an attachment again, and notes it.
                    Ok(_) | Err(Trouble::Unsupported(_) | Trouble::Absent(_)) => {}
                    Err(trouble) => return Err(trouble.of_part(format_args!("its attachment {attachment}"))),
                }
            }
            Ok(())
        })
    }

    /// Returns whether the state decides about an archived attachment. It restores those that went with their subject.
    fn follows_out_of_archive(&self, attachment: &Reference, subject: &Digest) -> Result<bool, Trouble> {
        let view = self.run.migrations.view.load();
        let digest = match attachment {
            Reference::Digest(digest) => Some(*digest),
            Reference::Tag(tag) => view.tables().tag(self.here, tag)?.map(|tag| tag.digest),
        };
        let Some(digest) = digest.filter(|_| view.meta.restores_whole_images()) else { return Ok(false) };
        Ok(view.tables().is_archived(self.here, subject)? && view.tables().is_archived(self.here, &digest)?)
    }

    fn take_attached_tags(&self, image: &ShortDigest) -> Vec<Tag> {
        self.attached_tags.lock().remove(image).unwrap_or_default()
    }

    /// Returns the tags that name an image which the walk has not reached, unless a filter has left that image out.
    async fn orphans(&self, image: ShortDigest) -> Result<Vec<Tag>, Trouble> {
        let (filter, source) = (&self.run.settings.tags, &self.run.source);
        if filter.is_empty() {
            return Ok(self.take_attached_tags(&image));
        }
        let mut tags = self.attached_tags.lock().get(&image).cloned().unwrap_or_default();
        tags.retain(|tag| filter.selects(tag.as_str()));
        let Some(image) = image.whole() else { return Ok(tags) };
        // The signatures of images in other repositories are ordinary tags here.
        if tags.is_empty() || !source.has(Content::Manifest, self.name, &image).await? {
            return Ok(tags);
        }
        // Some tools tag an image with its own digest.
        tags.retain(|tag| !tag.as_str().contains('.'));
        match tags.pop() {
            Some(tag) if source.resolve(self.name, &tag).await?.0 == image => Ok(vec![tag]),
            _ => Ok(Vec::new()),
        }
    }

    /// Lists the referrers that the walk would not find otherwise. A source without the API has them under a tag.
    async fn referrers(&self, subject: &Digest) -> Result<Vec<Digest>, Trouble> {
        if self.takes_all_images() {
            return Ok(Vec::new());
        }
        let source = &self.run.source;
        let probe = || async move {
            let Ok(client) = source.client() else { return false };
            client.lacks_referrers_route(self.name, subject).await
        };
        if *self.lacks_referrers_route.get_or_init(probe).await {
            return Ok(Vec::new());
        }
        // Any other 404 may concern this manifest alone, so it says nothing about the next one.
        let listed = source.referrers(self.name, subject).await?;
        self.run.referrers.lock().record(self.name, self.here, listed.is_some());
        Ok(listed.unwrap_or_default())
    }

    /// Takes over the pulls that clients have made at the source since an image was brought. Otherwise a lifecycle
    /// rule here would expire images that are still in use there.
    async fn advance_pull_times(&self) -> Result<(), Trouble> {
        let (run, migrations, mut pulled) = (self.run, self.run.migrations, Vec::new());
        let is_from_source =
            |arrival: Arrival| matches!(arrival, Arrival::Migrated { host, .. } if host == run.settings.host);
        for (digest, listed) in self.listing.images.iter().flatten() {
            let view = migrations.view.load();
            if let Some(at) = listed.times.pulled_at
                && view.tables().image(self.here, digest)?.is_some_and(|image| image.last_pulled_at < Some(at))
                && view.tables().arrival(self.here, digest)?.is_some_and(is_from_source)
            {
                pulled.push((self.here.clone(), *digest, at));
            }
        }
        for pulled in pulled.chunks(PULL_TIMES_PER_CHANGE) {
            let record = || async move {
                let on = Resource::Repository(self.here.clone());
                // A pull would move the time too, and the policy from the source may deny pushes by now.
                if !migrations.services.access.would_allow(&run.caller, Action("ecr:BatchGetImage"), &on) {
                    migrations.services.access.allow(&run.caller, PUT_IMAGE, &on).await?;
                }
                let report = UsageReport { validated: Vec::new(), pulled: pulled.to_vec() };
                migrations.proposer.propose_as_node(Op::RecordUse(report)).await.map_err(Trouble::from)
            };
            run.source.patiently(Content::Manifest, record).await?;
        }
        Ok(())
    }
}
