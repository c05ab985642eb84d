//! Repeats the deletion of an image or of a tag at a remote.

use std::time::Duration;

use flotilla_aws::ecr::{BatchDeleteImage, BatchDeleteImageInput, ImageIdentifier, failure};
use flotilla_base::Timestamp;
use flotilla_oci::{Digest, Manifest, Reference, Tag};
use flotilla_registry::replica::Removal;
use flotilla_state::{DeletionCause, DeletionTerms, Op, RemoteDeletion, ReplicationState};
use flotilla_upstream::WriteRefusal;
use futures_util::future::join_all;
use serde_json::json;

use super::{
    fault::Fault,
    sender::{Attempt, Item, Sender},
};

/// Maximum number of repositories in which deletions run at once.
pub(super) const LANES: usize = 8;
/// The log reports one failed deletion per remote in this time, because each is retried every few seconds.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The results of the deletions of some repositories.
#[derive(Default)]
struct Lane {
    done: Vec<u64>,
    given_up: Vec<u64>,
    last_refusal: Option<Fault>,
    outage: Option<Fault>,
}

impl Sender {
    /// Carries out a page of deletions, in order within each repository, and records the results. Returns whether all
    /// are finished. Fails if the remote is down or asks for a pause.
    pub(super) async fn delete_all(&self, page: &[RemoteDeletion]) -> Result<bool, Fault> {
        let mut lanes = vec![Vec::new(); LANES];
        for deletion in page {
            let first = page.iter().position(|first| first.repository == deletion.repository).unwrap_or_default();
            lanes[first % LANES].push(deletion);
        }
        let mut running = Vec::new();
        for lane in lanes {
            running.push(self.delete_in_order(lane));
        }
        let mut all = Lane::default();
        for lane in join_all(running).await {
            all.done.extend(lane.done);
            all.given_up.extend(lane.given_up);
            (all.last_refusal, all.outage) = (lane.last_refusal.or(all.last_refusal), lane.outage.or(all.outage));
        }
        let Lane { done, given_up, last_refusal, outage } = all;
        if let Some(error) = last_refusal {
            self.doubt();
            tracing::warn!(remote = self.remote.name, count = given_up.len(), %error, "a remote keeps deleted images");
        }
        let finished = done.len() + given_up.len();
        if finished > 0 {
            let op = Op::FinishRemoteDeletions { destination: self.remote.destination.clone(), done, given_up };
            self.job.group.propose(op).await?;
        }
        outage.map_or(Ok(finished == page.len()), Err)
    }

    async fn delete_in_order(&self, deletions: Vec<&RemoteDeletion>) -> Lane {
        let mut lane = Lane::default();
        for deletion @ RemoteDeletion { number, repository, digest, .. } in deletions {
            let terms = self.job.view.load().tables().deletion_terms(&self.remote.destination, *number);
            let deleted = match terms {
                Ok(terms) => self.delete(deletion, terms, None).await,
                Err(error) => Err(error.into()),
            };
            let Err(fault) = deleted else {
                lane.done.push(*number);
                continue;
            };
            if fault.is_throttled() || (fault.needs_probe() && self.probe().await.is_err()) {
                return Lane { outage: Some(fault), ..lane };
            }
            if !fault.is_outage && fault.failure.is_some() {
                lane.given_up.push(*number);
                lane.last_refusal = Some(fault);
            } else if fault.is_outage && self.reported_deletion.get(&()).is_none() {
                self.reported_deletion.put((), (), REPORT_INTERVAL);
                let remote = &self.remote.name;
                tracing::warn!(remote, %repository, %digest, error = %fault, "a deletion failed at a remote, and waits");
            }
        }
        lane
    }

    /// Deletes an image at the remote, or only a tag. `retried_at` is set for a deletion that was refused before.
    pub(super) async fn delete(
        &self,
        deletion: &RemoteDeletion,
        terms: DeletionTerms,
        retried_at: Option<Timestamp>,
    ) -> Result<(), Fault> {
        let RemoteDeletion { repository, digest, tag, deleted_at, .. } = deletion;
        self.job.outbound.allow_names(&self.remote, repository)?;
        let mut attempt = self.attempt(repository)?;
        let removal = Removal {
            deleted_at: *deleted_at,
            is_expiry: terms.cause == DeletionCause::Expiry,
            is_by_last_tag: terms.cause == DeletionCause::LastTag,
        };
        attempt.writer = attempt.writer.with_note(json!(removal).to_string());
        // By the time of a retry, a tag there may be newer than the deletion.
        let spares_tags = terms.cause != DeletionCause::Request || retried_at.is_some();
        let since = retried_at.unwrap_or(*deleted_at);
        let deleted = match tag {
            Some(tag) => attempt.delete_tag(digest, tag, terms).await,
            None => attempt.delete_image(digest, since, spares_tags, terms.cause).await.map(|()| None),
        };
        // By the next attempt, somebody may have tagged or listed the image. A rate limit allows no second reading.
        if deleted.as_ref().is_err_and(|fault| fault.is_outage && !fault.is_throttled()) {
            self.holders.remove(&attempt.there);
        }
        match deleted {
            Err(fault) if fault.refusal == Some(WriteRefusal::NoRepository) => Ok(()),
            Ok(Some(untagged)) => self.attempt(repository)?.keep_image(&untagged).await,
            deleted => deleted.map(drop),
        }
    }
}

impl Attempt<'_> {
    /// Returns whether a deletion still holds. A push or a change of the rules may have cancelled it.
    pub(super) fn owes_deletion(&self, digest: &Digest, tag: Option<&Tag>) -> Result<bool, Fault> {
        Ok(self.sender.job.view.load().tables().owes_deletion(
            &self.sender.remote.destination,
            self.here,
            digest,
            tag,
        )?)
    }

    async fn delete_image(
        &self,
        digest: &Digest,
        since: Timestamp,
        spares_tags: bool,
        cause: DeletionCause,
    ) -> Result<(), Fault> {
        let (item, reference) = (Item::Manifest(self.there.clone(), *digest), Reference::Digest(*digest));
        let _lock = self.sender.lock(&item).await?;
        let mut subject = None;
        // A cluster does not serve an archived image, and must delete it all the same.
        if !self.sender.is_cluster().await? {
            match self.writer.manifest(&self.there, &reference).await.map_err(Fault::from) {
                Ok(None) => return Ok(()),
                Ok(Some(found)) => subject = Manifest::parse(None, &found.bytes).ok().and_then(|it| it.subject),
                // The tags of a withheld image are unknown.
                Err(fault) if fault.is_withheld() && !spares_tags => {}
                Err(fault) => return Err(fault),
            }
            self.check_detached(digest, subject.as_ref().map(|it| it.digest), cause).await?;
            // ECR protects the children of its indexes, but no tags.
            if spares_tags || !self.writer.has_ecr_api() {
                self.check_unneeded(digest, since, spares_tags, cause).await?;
            }
        } else if cause != DeletionCause::Request {
            self.check_tags_are_known(digest).await?;
        }
        self.sender.job.confirm_leadership().await?;
        if !self.owes_deletion(digest, None)? {
            return Ok(());
        }
        // Unlist a referrer first. A retry after its deletion could no longer learn its subject.
        if let Some(subject) = subject {
            match self.unlist_referrer(&subject.digest, digest).await {
                Err(fault) if fault.refusal.is_none() => return Err(fault),
                // The fallback tag may be immutable, or list other referrers that are gone.
                _ => {}
            }
        }
        self.sender.present.remove(&item);
        self.delete(&reference).await
    }

    /// Deletes a tag if it has a value that this cluster has sent. A registry that can only delete by digest keeps the
    /// tag, because that would remove the image's other tags too. Returns the image that may have lost the tag.
    async fn delete_tag(&self, digest: &Digest, tag: &Tag, terms: DeletionTerms) -> Result<Option<Digest>, Fault> {
        let _lock = self.sender.lock(&Item::Tag(self.there.clone(), tag.clone())).await?;
        let reference = Reference::Tag(tag.clone());
        self.check_detached(digest, tag.subject().and_then(|it| it.whole()), terms.cause).await?;
        let entry = self.inventory(vec![reference.clone()]).await?.entries.pop().flatten();
        let Some(entry) = entry else { return Ok(Some(*digest)) };
        let found = entry
            .digest
            .parse()
            .map_err(|_| Fault::refused(WriteRefusal::Rejected, "the registry withholds the tag's image"))?;
        self.sender.job.confirm_leadership().await?;
        let here = self.sender.job.view.load().tables().tag(self.here, tag)?.map(|record| record.digest);
        let is_ours = found == *digest
            || terms.was_unsent && (self.wanted(&found)?.record.is_some() || self.owes_deletion(&found, None)?);
        if !is_ours || here == Some(found) || !self.owes_deletion(digest, Some(tag))? {
            return Ok(None);
        }
        if let Some(here) = here
            && self.wanted(&here)?.record.is_some_and(|record| record.state == ReplicationState::Waiting)
        {
            return Err(Fault::new(None, "the tag's next image is on its way, and may replace it without a gap"));
        }
        self.delete(&reference).await?;
        // Some registries answer 404 to a kind of deletion that they do not know.
        match !self.sender.is_cluster().await? && self.digest_there(&reference).await? == Some(found) {
            true => Err(Fault::refused(WriteRefusal::Unsupported, "the registry has kept the tag")),
            false => Ok(Some(found)),
        }
    }

    /// Sends an image again if the remote has deleted it with its last tag, as ECR does, and this cluster has not.
    async fn keep_image(self, digest: &Digest) -> Result<(), Fault> {
        let (view, destination) = (self.sender.job.view.load(), &self.sender.remote.destination);
        let record = view.tables().replication(self.here, digest, &destination.queue_name())?;
        if record.is_none_or(|record| record.is_waiting())
            || !view.tables().is_wanted_by(destination, self.here, digest)?
            || self.writer.head(&self.there, &Reference::Digest(*digest)).await?.is_some()
        {
            return Ok(());
        }
        self.restore(*digest).await
    }

    async fn delete(&self, reference: &Reference) -> Result<(), Fault> {
        if !self.writer.has_ecr_api() || self.sender.is_cluster().await? {
            return Ok(self.writer.delete_manifest(&self.there, reference).await?);
        }
        let id = match reference {
            Reference::Tag(tag) => ImageIdentifier { image_tag: Some(tag.to_string()), image_digest: None },
            Reference::Digest(digest) => ImageIdentifier { image_tag: None, image_digest: Some(digest.to_string()) },
        };
        let input =
            BatchDeleteImageInput { repository_name: self.there.to_string(), registry_id: None, image_ids: vec![id] };
        let failures = self.writer.ecr::<BatchDeleteImage>(&input).await?.failures;
        match failures.iter().find(|refused| refused.failure_code != failure::IMAGE_NOT_FOUND) {
            Some(refused) => Err(Fault::of_ecr(&refused.failure_code, &refused.failure_reason)),
            None => Ok(()),
        }
    }
}
