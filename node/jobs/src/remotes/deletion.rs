//! Repeats the deletion of an image or of a tag at a remote.

use flotilla_aws::ecr::{BatchDeleteImage, BatchDeleteImageInput, ImageIdentifier, failure};
use flotilla_oci::{Digest, Manifest, Name, Reference, Tag};
use flotilla_state::{Op, RemoteDeletion};
use flotilla_upstream::WriteRefusal;
use futures_util::future::join_all;

use super::{
    fault::Fault,
    sender::{Attempt, Item, Sender},
};

/// Maximum number of repositories in which deletions run at once.
const LANES: usize = 8;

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
            tracing::warn!(remote = self.remote.name, count = given_up.len(), %error, "gave up deletions at a remote");
        }
        let finished = done.len() + given_up.len();
        if finished > 0 {
            let op = Op::FinishRemoteDeletions { destination: self.remote.destination.clone(), done, given_up };
            self.job.group.propose(op).await.map_err(|error| Fault::new(None, error.to_string()))?;
        }
        outage.map_or(Ok(finished == page.len()), Err)
    }

    async fn delete_in_order(&self, deletions: Vec<&RemoteDeletion>) -> Lane {
        let mut lane = Lane::default();
        for RemoteDeletion { number, repository, digest, tag, .. } in deletions {
            // A push may have cancelled the deletion since the page was read.
            let stored = self.job.view.load().tables().remote_deletion(&self.remote.destination, *number);
            let deleted = match stored {
                Ok(Some(_)) => self.delete(repository, digest, tag.as_ref()).await,
                Ok(None) => Ok(()),
                Err(error) => Err(error.into()),
            };
            let Err(fault) = deleted else {
                lane.done.push(*number);
                continue;
            };
            let is_throttled = fault.is_outage && fault.failure.is_none();
            if is_throttled || (fault.needs_probe() && self.probe().await.is_err()) {
                return Lane { outage: Some(fault), ..lane };
            }
            if !fault.is_outage && fault.failure.is_some() {
                lane.given_up.push(*number);
                lane.last_refusal = Some(fault);
            }
        }
        lane
    }

    /// Deletes an image at the remote, or only its `tag`. Does nothing if that exists here again.
    async fn delete(&self, repository: &Name, digest: &Digest, tag: Option<&Tag>) -> Result<(), Fault> {
        self.job.outbound.allow_deletion(&self.remote, repository)?;
        let attempt = self.attempt(repository)?;
        let deleted = match tag {
            Some(tag) => attempt.delete_tag(digest, tag).await,
            None => attempt.delete_image(digest).await,
        };
        match deleted {
            Err(fault) if fault.refusal == Some(WriteRefusal::NoRepository) => Ok(()),
            Ok(()) if tag.is_some() => attempt.keep_image(digest).await,
            deleted => deleted,
        }
    }
}

impl Attempt<'_> {
    async fn delete_image(&self, digest: &Digest) -> Result<(), Fault> {
        let (item, reference) = (Item::Manifest(self.there.clone(), *digest), Reference::Digest(*digest));
        let _lock = self.sender.lock(&item).await?;
        let Some(found) = self.writer.manifest(&self.there, &reference).await? else { return Ok(()) };
        self.sender.job.confirm_leadership().await?;
        if self.sender.job.view.load().tables().image(self.here, digest)?.is_some() {
            return Ok(());
        }
        // Unlist a referrer first. A retry after its deletion could no longer learn its subject.
        if let Some(subject) = Manifest::parse(None, &found.bytes).ok().and_then(|manifest| manifest.subject) {
            match self.unlist_referrer(&subject.digest, digest).await {
                Err(fault) if fault.refusal.is_none() => return Err(fault),
                // The fallback tag may be immutable, or list other referrers that are gone.
                _ => {}
            }
        }
        self.sender.present.remove(&item);
        self.delete(&reference).await
    }

    /// Deletes a tag if it still names `digest`. A registry that can only delete by digest keeps the tag, because that
    /// would remove the image's other tags too.
    async fn delete_tag(&self, digest: &Digest, tag: &Tag) -> Result<(), Fault> {
        let _lock = self.sender.lock(&Item::Tag(self.there.clone(), tag.clone())).await?;
        if self.digest_there(tag).await? != Some(*digest) {
            return Ok(());
        }
        self.sender.job.confirm_leadership().await?;
        if self.sender.job.view.load().tables().tag(self.here, tag)?.is_some() {
            return Ok(());
        }
        self.delete(&Reference::Tag(tag.clone())).await?;
        // Some registries answer 404 to a kind of deletion that they do not know.
        match self.digest_there(tag).await? == Some(*digest) {
            true => Err(Fault::refused(WriteRefusal::Unsupported, "the registry has kept the tag")),
            false => Ok(()),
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
        if !self.writer.has_ecr_api() {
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
