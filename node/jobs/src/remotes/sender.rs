//! Sends one image to a remote: its blobs, its children, and then its manifest under its tags.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use flotilla_aws::ecr::{CreateRepository, CreateRepositoryInput};
use flotilla_oci::{Digest, Name, Reference, Tag, Walk};
use flotilla_registry::{
    ReplicationFailure,
    document::Remote,
    replica::{History, ManifestNote},
};
use flotilla_runtime::{BoxFuture, Flight, Lead, SingleFlight, TtlCache};
use flotilla_service::{OutboundBlob, OutboundImage};
use flotilla_state::{
    ComparisonStep, MAX_REPLICATIONS, ReplicationOutcome, ReplicationRecord, ReplicationState, WantedImage, WantedTag,
};
use flotilla_upstream::{BlobPut, EcrCallError, WriteRefusal, Writer};
use futures_util::{StreamExt, stream::FuturesUnordered};
use serde_json::json;

use super::{
    Remotes,
    deletion::LANES,
    fault::Fault,
    holders::Holders,
    tags::{Tagged, may_forbid_overwriting},
};

/// Maximum number of blobs, or of children, of one manifest that are sent at once.
const MAX_CONCURRENT_PARTS: usize = 4;
/// Maximum number of entries in each memory of the remote's content.
const CACHE_CAPACITY: usize = 4_096;
/// For this long, content that the remote had is assumed to be still there.
pub(super) const PRESENCE_TTL: Duration = Duration::from_secs(60);
/// An outdated source of a mount costs nothing, because the registry then asks for an upload.
const MOUNT_SOURCE_TTL: Duration = Duration::from_secs(24 * 3600);

/// A thing at the remote that only one task changes at a time. A task locks in the order of the variants, and an index
/// before its children.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Item {
    Manifest(Name, Digest),
    Blob(Name, Digest),
    /// The first copy of a blob in any repository. The other repositories mount it.
    FirstCopy(Digest),
    Tag(Name, Tag),
}

/// Writes to one remote, and remembers some of its content.
pub(super) struct Sender {
    pub(super) job: Arc<Remotes>,
    pub(super) remote: Remote,
    locks: SingleFlight<Item, Fault>,
    pub(super) present: TtlCache<Item, ()>,
    mount_sources: TtlCache<Digest, Name>,
    pub(super) holders: TtlCache<Name, Arc<Holders>>,
    is_cluster: TtlCache<(), bool>,
    /// Has an entry while the log's last report of a failed deletion is recent.
    pub(super) reported_deletion: TtlCache<(), ()>,
    /// Whether the last comparison is probably outdated.
    pub(super) has_doubts: AtomicBool,
}

/// One attempt to change one repository of the remote.
pub(super) struct Attempt<'a> {
    pub(super) sender: &'a Sender,
    pub(super) writer: Writer,
    /// The repository's name in this cluster.
    pub(super) here: &'a Name,
    /// The repository's name at the remote.
    pub(super) there: Name,
    /// Whether the sender's memory of the remote's content is believed.
    trusts_memory: bool,
}

impl Sender {
    pub(super) fn new(job: Arc<Remotes>, remote: Remote) -> Self {
        let (present, mount_sources) = (TtlCache::new(CACHE_CAPACITY), TtlCache::new(CACHE_CAPACITY));
        Self {
            job,
            remote,
            locks: SingleFlight::default(),
            present,
            mount_sources,
            holders: TtlCache::new(2 * LANES),
            is_cluster: TtlCache::new(2),
            reported_deletion: TtlCache::new(2),
            has_doubts: false.into(),
        }
    }

    pub(super) fn doubt(&self) {
        self.has_doubts.store(true, Ordering::Relaxed);
    }

    /// Returns whether the remote is a cluster that decides by itself which tags and deletions it follows.
    pub(super) async fn is_cluster(&self) -> Result<bool, Fault> {
        if let Some(known) = self.is_cluster.get(&()) {
            return Ok(known);
        }
        let found = self.job.outbound.writer(&self.remote)?.is_cluster().await?;
        self.is_cluster.put((), found, PRESENCE_TTL);
        Ok(found)
    }

    /// Checks with one cheap request that the remote answers and accepts the credential.
    pub(super) async fn probe(&self) -> Result<(), Fault> {
        self.job.outbound.writer(&self.remote)?.probe().await?;
        Ok(())
    }

    pub(super) async fn send(&self, repository: &Name, digest: &Digest) -> Result<(), Fault> {
        self.job.confirm_leadership().await?;
        let attempt = self.attempt(repository)?;
        let Err(fault) = attempt.image(*digest, true).await else { return Ok(()) };
        match fault.refusal {
            Some(WriteRefusal::NoRepository) if attempt.writer.has_ecr_api() => attempt.create_repository().await?,
            // The remote may have collected content that it had a moment ago.
            Some(WriteRefusal::MissingContent) => {}
            _ => return Err(fault),
        }
        Attempt { trusts_memory: false, ..attempt }.image(*digest, true).await
    }

    pub(super) fn attempt<'a>(&'a self, here: &'a Name) -> Result<Attempt<'a>, Fault> {
        let there = match &self.remote.prefix {
            Some(prefix) => format!("{prefix}/{here}").parse().map_err(|_| {
                Fault::new(Some(ReplicationFailure::Rejected), "the name is too long with the remote's prefix")
            })?,
            None => here.clone(),
        };
        Ok(Attempt { sender: self, writer: self.job.outbound.writer(&self.remote)?, here, there, trusts_memory: true })
    }

    /// Waits until no other task has locked `item`. Dropping the result unlocks it. Fails with the fault
    /// that the holder publishes, if any.
    pub(super) async fn lock(&self, item: &Item) -> Result<Lead<Item, Fault>, Fault> {
        loop {
            match self.locks.claim(item.clone()) {
                Flight::Lead(lead) => return Ok(lead),
                Flight::Follow(mut holder) => {
                    if let Some(fault) = holder.wait_for(Option::is_some).await.ok().and_then(|fault| fault.clone()) {
                        return Err(fault);
                    }
                }
            }
        }
    }
}

impl Attempt<'_> {
    /// Sends an image that the remote has lost, without touching a tag.
    pub(super) async fn restore(self, digest: Digest) -> Result<(), Fault> {
        Self { trusts_memory: false, ..self }.image(digest, false).await
    }

    /// Sends an image with all its parts. Its children get no tags.
    fn image(&self, root: Digest, with_tags: bool) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(async move {
            let Sender { job, .. } = self.sender;
            let item = |digest| Item::Manifest(self.there.clone(), digest);
            let _lock = self.sender.lock(&item(root)).await?;
            // Reading a deleted image of a cache rule would import it again.
            if with_tags && job.view.load().tables().image(self.here, &root)?.is_none() {
                return Ok(());
            }
            let mut walk = Walk::new([root]);
            while let Some(digest) = walk.next() {
                walk.descend(digest, &self.read(&digest).await?.manifest);
                tokio::task::yield_now().await;
            }
            let send_child = |child| async move {
                let _lock = self.sender.lock(&item(child)).await?;
                if self.remembers(&item(child)) { Ok(()) } else { self.part(child, false).await }
            };
            for round in walk.children_first().into_iter().filter(|round| *round != [root]) {
                each(round, |child| Box::pin(send_child(child))).await?;
            }
            let sent = self.part(root, with_tags).await;
            if sent.as_ref().err().is_none_or(|fault| fault.failure == Some(ReplicationFailure::TagDiffers)) {
                self.queue_lost_parts(&root).await?;
            }
            sent
        })
    }

    /// Reads a manifest, unless it is archived. An active index may list such a signature, which would arrive active.
    async fn read(&self, digest: &Digest) -> Result<OutboundImage, Fault> {
        let Sender { job, remote, .. } = self.sender;
        if job.view.load().tables().is_archived(self.here, digest)? {
            return Err(Fault::new(Some(ReplicationFailure::SourceUnavailable), format!("{digest} is archived")));
        }
        Ok(job.outbound.image(remote, self.here, digest).await?)
    }

    /// Sends one manifest with its blobs.
    async fn part(&self, digest: Digest, with_tags: bool) -> Result<(), Fault> {
        let Sender { job, present, .. } = self.sender;
        let read = || async {
            if job.view.load().tables().image(self.here, &digest)?.is_none() {
                return Err(Fault::new(None, "the image was deleted while it was sent"));
            }
            self.read(&digest).await
        };
        each(read().await?.blobs, |blob| Box::pin(self.blob(blob))).await?;
        // A large upload takes long enough for a block, a deletion or a revoked permission to come in between.
        self.manifest(&digest, &read().await?, with_tags).await?;
        present.put(Item::Manifest(self.there.clone(), digest), (), PRESENCE_TTL);
        Ok(())
    }

    async fn manifest(&self, digest: &Digest, image: &OutboundImage, with_tags: bool) -> Result<(), Fault> {
        let (wanted, mut tagged) = (self.wanted(digest)?, Tagged::default());
        let mut sent = if with_tags { self.put_tags(digest, image, &wanted, &mut tagged).await } else { Ok(()) };
        if sent.is_ok() {
            sent = self.finish_manifest(digest, image, &wanted, &tagged).await;
        }
        // The next attempt must not write these tags again, because they may have moved on there by then.
        if sent.is_err()
            && self.sender.job.view.load().meta.compares_remotes()
            && !wanted.tags.iter().any(|it| it.is_relayed && wanted.is_in_backfill)
        {
            for tags in tagged.delivered.chunks(MAX_REPLICATIONS) {
                self.sender.record(ComparisonStep::Deliver(self.here.clone(), tags.to_vec())).await?;
            }
        }
        sent
    }

    /// Stores a manifest that no tag has brought, and lists it as a referrer. Fails if a tag differs.
    async fn finish_manifest(
        &self,
        digest: &Digest,
        image: &OutboundImage,
        wanted: &WantedImage,
        tagged: &Tagged,
    ) -> Result<(), Fault> {
        let lists_itself = match tagged.stored {
            Some(stored) => stored.knows_subject,
            // A further write would only cause events there. A cluster needs it for the image's times.
            None if tagged.is_there && image.manifest.subject.is_none() && !self.sender.is_cluster().await? => true,
            None => self.put_by_digest(digest, image, wanted).await?,
        };
        if let Some(subject) = image.manifest.subject.as_ref().filter(|_| !lists_itself) {
            self.list_referrer(&subject.digest, digest, image).await?;
        }
        let Some(tag) = tagged.differing.as_ref().filter(|_| self.sender.job.view.load().meta.compares_remotes())
        else {
            return Ok(());
        };
        self.sender.doubt();
        Err(Fault::new(Some(ReplicationFailure::TagDiffers), format!("the tag '{tag}' stays on another image there")))
    }

    /// Stores a manifest without a tag. Returns whether the remote lists it among its subject's referrers.
    async fn put_by_digest(&self, digest: &Digest, image: &OutboundImage, wanted: &WantedImage) -> Result<bool, Fault> {
        self.sender.job.confirm_leadership().await?;
        let (reference, writer) = (Reference::Digest(*digest), self.with_history(wanted, None));
        match writer.put_manifest(&self.there, &reference, &image.manifest.media_type, image.bytes.clone()).await {
            Err(error)
                if may_forbid_overwriting(&error) && matches!(self.digest_there(&reference).await, Ok(Some(_))) =>
            {
                Ok(false)
            }
            stored => Ok(stored?.knows_subject),
        }
    }

    pub(super) fn wanted(&self, digest: &Digest) -> Result<WantedImage, Fault> {
        let view = self.sender.job.view.load();
        let tables = view.tables();
        match (tables.route(&self.sender.remote.destination, self.here)?, tables.image(self.here, digest)?) {
            (Some(route), Some(image)) => Ok(tables.wanted(&route, self.here, &image)?),
            _ => Ok(WantedImage::default()),
        }
    }

    pub(super) fn with_history(&self, image: &WantedImage, tag: Option<&WantedTag>) -> Writer {
        let history = History {
            times: image.times,
            tagged_at: tag.map(|tag| tag.set_at),
            image_returns: image.returns,
            tag_returns: tag.is_some_and(|tag| tag.returns),
        };
        let tag_source = tag.and_then(|tag| tag.source.clone());
        self.writer.with_note(json!(ManifestNote { history, tag_source }).to_string())
    }

    /// Queues the attachments that the remote has lost. Harbor, for one, deletes them with their image.
    ///
    /// An attachment that is still archived there stays so: the image has just restored those that went with it.
    async fn queue_lost_parts(&self, image: &Digest) -> Result<(), Fault> {
        let (parts, mut sent) = (self.sender.job.view.load().tables().dependents(self.here, image)?, Vec::new());
        for (digest, is_attachment) in parts {
            let may_be_lost =
                |it: &ReplicationRecord| it.state == ReplicationState::MISSING || is_attachment && !it.is_waiting();
            sent.extend(self.wanted(&digest)?.record.filter(may_be_lost).map(|record| (digest, record)));
        }
        let found = self.inventory(sent.iter().map(|(digest, _)| Reference::Digest(*digest)).collect()).await?;
        let lost = sent.into_iter().zip(found.entries).filter(|((_, record), entry)| {
            entry.as_ref().is_none_or(|entry| record.state == ReplicationState::MISSING && !entry.is_archived)
        });
        self.correct(lost.map(|((digest, record), _)| (digest, record, ReplicationOutcome::NotYet)).collect()).await
    }

    async fn blob(&self, blob: OutboundBlob) -> Result<(), Fault> {
        let item = Item::Blob(self.there.clone(), blob.digest);
        let lock = self.sender.lock(&item).await?;
        if !self.remembers(&item) {
            // Share a failure. Otherwise all images with this blob would try it in turn, each in its slot.
            self.bring_blob(blob).await.inspect_err(|fault| lock.publish(fault.clone()))?;
            self.sender.present.put(item, (), PRESENCE_TTL);
        }
        Ok(())
    }

    async fn bring_blob(&self, blob: OutboundBlob) -> Result<(), Fault> {
        let Sender { job, remote, mount_sources, .. } = self.sender;
        let OutboundBlob { digest, len, is_linked } = blob;
        let first_copy = self.sender.lock(&Item::FirstCopy(digest)).await?;
        let source = mount_sources.get(&digest);
        let _first_copy = source.is_none().then_some(first_copy);
        if !self.writer.has_blob(&self.there, &digest).await? {
            // A manifest can name any digest. Without a link, a mount could expose another repository's blob.
            let source = source.filter(|source| is_linked && *source != self.there);
            let open = || async move {
                let opened = job.outbound.blob(remote, self.here, &digest).await;
                opened.map(|blob| job.paced(blob)).map_err(|error| io::Error::other(Fault::from(error)))
            };
            let put = self.writer.put_blob(&self.there, &digest, len, source.as_ref(), open).await?;
            if matches!(put, BlobPut::Uploaded) {
                job.metrics.uploaded(&remote.name, len);
            }
        }
        mount_sources.put(digest, self.there.clone(), MOUNT_SOURCE_TTL);
        Ok(())
    }

    fn remembers(&self, item: &Item) -> bool {
        self.trusts_memory && self.sender.present.get(item).is_some()
    }

    async fn create_repository(&self) -> Result<(), Fault> {
        let input = CreateRepositoryInput { repository_name: self.there.to_string(), ..Default::default() };
        match self.writer.ecr::<CreateRepository>(&input).await {
            Ok(_) => Ok(()),
            Err(EcrCallError::Refused { code, .. }) if code == "RepositoryAlreadyExistsException" => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Sends a few of `parts` at a time. After a failure it starts no more, but lets the running uploads finish, so that
/// the next attempt need not repeat them.
async fn each<'a, T>(parts: Vec<T>, send: impl Fn(T) -> BoxFuture<'a, Result<(), Fault>>) -> Result<(), Fault> {
    let (mut parts, mut running, mut result) = (parts.into_iter(), FuturesUnordered::new(), Ok(()));
    loop {
        while result.is_ok()
            && running.len() < MAX_CONCURRENT_PARTS
            && let Some(part) = parts.next()
        {
            running.push(send(part));
        }
        match running.next().await {
            Some(ended) => result = result.and(ended),
            None => return result,
        }
    }
}
