//! Queues the deletions that follow to remotes.
//!
//! Invariants:
//! - No deletion waits for an image that is in its repository, or for a tag that the image has.
//! - The rows of `REMOTE_DELETIONS` and `REMOTE_DELETION_NUMBERS` correspond, and `REMOTE_DELETION_COUNTS` counts them.

use flotilla_base::store::{PAGE_ROWS, StoreError};
use flotilla_oci::{Digest, Name, Tag};
use flotilla_registry::document::{Destination, Family, Replication, ReplicationRule};

use crate::{
    Arrival, DeletionCounts, DeletionTerms, MAX_REMOTE_DELETIONS, MAX_REPLICATIONS, Outcome, RemoteDeletion,
    ReplicationState,
    apply::{Applier, OpError, collection::check_batch_size, deletion::Reach},
    format::{DELETION_TERMS, REFUSED_DELETIONS, REMOTE_DELETION_COUNTS, REMOTE_DELETION_NUMBERS, REMOTE_DELETIONS},
    tables::remotes::{deleted_reference_key, remote_deletion_key},
};

impl Applier<'_, '_> {
    /// Queues the removal of `tags` from an image, and with `is_whole` the deletion of the image, for the remotes whose
    /// rules ask for that. Must be called before anything is removed here.
    pub(in crate::apply) fn send_deletion(
        &mut self,
        name: &Name,
        digest: &Digest,
        tags: &[Tag],
        is_whole: bool,
        reach: Reach,
    ) -> Result<(), StoreError> {
        let Reach::Remotes(cause) = reach else { return Ok(()) };
        for route in self.tables().routes(name)? {
            let Some(deleted) = &route.deleted else { continue };
            // If the remote has an image that was never queued for it, that copy is its own.
            let Some(record) = self.tables().valid_replication(name, digest, &route.queue)? else { continue };
            // Only the remote deletes the images and tags that came from it.
            let is_theirs =
                |arrival: Option<Arrival>| self.meta.compares_remotes() && route.is_origin_of(arrival.as_ref());
            let mut own = Vec::new();
            for tag in tags {
                own.extend((!is_theirs(self.tables().tag_arrival(name, tag, digest)?)).then_some(tag));
            }
            let is_own = own.len() == tags.len() && !is_theirs(self.tables().arrival(name, digest)?);
            // Nothing records which rule sent an image that has no matching tag, so every rule must agree.
            let all_agree = *deleted == route.sent;
            let follows = |tag: &&Tag| deleted.matches(tag) || (all_agree && self.meta.subject_in(tag).is_some());
            let following: Vec<&Tag> = own.into_iter().filter(follows).collect();
            let keeps_a_tag = tags.iter().any(|tag| route.sent.matches(tag) && !deleted.matches(tag));
            let was_sent = all_agree || !following.is_empty();
            let to = &route.remote.destination;
            let unsent = self.tables().unsent_tags(name, digest, &route.queue)?;
            if is_whole && is_own && was_sent && !keeps_a_tag {
                self.add_deletion(to, name, digest, None, DeletionTerms { cause, was_unsent: false })?;
            }
            // The tags have rows of their own, because the image may come back without them.
            for tag in following {
                let was_unsent = record.state == ReplicationState::MISSING
                    || unsent.as_ref().is_none_or(|unsent| unsent.contains(tag));
                self.add_deletion(to, name, digest, Some(tag), DeletionTerms { cause, was_unsent })?;
            }
        }
        Ok(())
    }

    /// Cancels the waiting deletions of an image that is back, and of the tags that it has.
    pub(super) fn cancel_deletions(&mut self, name: &Name, digest: &Digest) -> Result<(), StoreError> {
        for to in self.tables().deleting_destinations()? {
            let tags = self.tables().tags_of(name, digest)?;
            for tag in tags.iter().map(Some).chain([None]) {
                self.forget_refused(&to, name, digest, tag)?;
                let key = deleted_reference_key(&to, name, digest, tag);
                if let Some(number) = self.tables().row(REMOTE_DELETION_NUMBERS, &key)? {
                    self.remove_deletion(&to, number, false)?;
                }
            }
        }
        Ok(())
    }

    pub(in crate::apply) fn finish_remote_deletions(
        &mut self,
        to: &Destination,
        done: &[u64],
        given_up: &[u64],
    ) -> Result<Outcome, OpError> {
        check_batch_size("deletions", done.len() + given_up.len(), MAX_REPLICATIONS)?;
        for number in done {
            if self.meta.compares_remotes()
                && let Some(RemoteDeletion { repository, tag: Some(tag), .. }) =
                    self.tables().remote_deletion(to, *number)?
            {
                self.send_freed_tag(to, &repository, &tag)?;
            }
            self.remove_deletion(to, *number, false)?;
        }
        given_up.iter().try_for_each(|number| self.remove_deletion(to, *number, true))?;
        Ok(Outcome::Done)
    }

    /// Forgets the deletions that nothing asks for any more. Must be called after a document of `family` has changed.
    ///
    /// This cannot wait for a job, because a remote that is added next may stand for another registry.
    pub(in crate::apply) fn prune_remote_deletions(&mut self, family: Family) -> Result<(), StoreError> {
        if !matches!(family, Family::Replication | Family::Remote) {
            return Ok(());
        }
        let (rules, remotes) = (self.tables().replication_rules()?, self.tables().remote_destinations()?);
        self.prune_comparisons(&remotes)?;
        for to in self.tables().deleting_destinations()? {
            let asks = |rule: &ReplicationRule| rule.replicates_deletions() && rule.destinations.contains(&to);
            if remotes.contains(&to) && rules.rules.iter().any(asks) {
                self.retain_deletions(&to, &rules)?;
            } else {
                self.retain_deletions(&to, &Replication::default())?;
                self.put_deletion_counts(&to, DeletionCounts::default())?;
            }
        }
        Ok(())
    }

    fn retain_deletions(&mut self, to: &Destination, rules: &Replication) -> Result<(), StoreError> {
        let mut after = None;
        while let page @ [.., (last, _)] = &*self.tables().refused_deletions(to, after.as_ref())? {
            after = Some(last.clone());
            for (it, _) in page.iter().filter(|(it, _)| rules.deleted_tags(&it.repository, to).is_none()) {
                self.forget_refused(to, &it.repository, &it.digest, it.tag.as_ref())?;
            }
        }
        let mut after = None;
        loop {
            let page = self.tables().remote_deletions(to, after, PAGE_ROWS)?;
            let Some(last) = page.last() else { return Ok(()) };
            after = Some(last.number);
            for deletion in page.iter().filter(|deletion| rules.deleted_tags(&deletion.repository, to).is_none()) {
                self.remove_deletion(to, deletion.number, false)?;
            }
        }
    }

    fn add_deletion(
        &mut self,
        to: &Destination,
        name: &Name,
        digest: &Digest,
        tag: Option<&Tag>,
        terms: DeletionTerms,
    ) -> Result<(), StoreError> {
        let mut counts = self.tables().remote_deletion_counts(to)?;
        if counts.waiting >= MAX_REMOTE_DELETIONS {
            counts.dropped = counts.dropped.saturating_add(1);
            return self.put_deletion_counts(to, counts);
        }
        // Numbers are never reused, so a late report cannot finish a later deletion.
        self.meta.last_incarnation += 1;
        let (number, deleted_at) = (self.meta.last_incarnation, self.meta.time);
        let deletion =
            RemoteDeletion { number, deleted_at, repository: name.clone(), digest: *digest, tag: tag.cloned() };
        if self.meta.compares_remotes() && terms != DeletionTerms::default() {
            self.put(DELETION_TERMS, remote_deletion_key(to, number), &terms)?;
        }
        self.put(REMOTE_DELETIONS, remote_deletion_key(to, number), &deletion)?;
        self.put(REMOTE_DELETION_NUMBERS, deleted_reference_key(to, name, digest, tag), &number)?;
        self.put_deletion_counts(to, DeletionCounts { waiting: counts.waiting + 1, ..counts })
    }

    fn remove_deletion(&mut self, to: &Destination, number: u64, is_dropped: bool) -> Result<(), StoreError> {
        let Some(deletion) = self.tables().remote_deletion(to, number)? else { return Ok(()) };
        let key = deleted_reference_key(to, &deletion.repository, &deletion.digest, deletion.tag.as_ref());
        let DeletionCounts { waiting, dropped } = self.tables().remote_deletion_counts(to)?;
        if is_dropped && self.meta.compares_remotes() && dropped < MAX_REMOTE_DELETIONS {
            self.put(REFUSED_DELETIONS, key.clone(), &(deletion, self.tables().deletion_terms(to, number)?))?;
        }
        self.remove(DELETION_TERMS, remote_deletion_key(to, number))?;
        self.remove(REMOTE_DELETION_NUMBERS, key)?;
        self.remove(REMOTE_DELETIONS, remote_deletion_key(to, number))?;

        let (waiting, dropped) = (waiting.saturating_sub(1), dropped.saturating_add(is_dropped.into()));
        self.put_deletion_counts(to, DeletionCounts { waiting, dropped })
    }

    pub(super) fn forget_refused(
        &mut self,
        to: &Destination,
        name: &Name,
        digest: &Digest,
        tag: Option<&Tag>,
    ) -> Result<(), StoreError> {
        let key = deleted_reference_key(to, name, digest, tag);
        if self.tables().row::<(RemoteDeletion, DeletionTerms)>(REFUSED_DELETIONS, &key)?.is_none() {
            return Ok(());
        }
        self.remove(REFUSED_DELETIONS, key)?;
        let counts = self.tables().remote_deletion_counts(to)?;
        self.put_deletion_counts(to, DeletionCounts { dropped: counts.dropped.saturating_sub(1), ..counts })
    }

    fn put_deletion_counts(&mut self, to: &Destination, counts: DeletionCounts) -> Result<(), StoreError> {
        let key = to.queue_name().into_bytes();
        if counts == DeletionCounts::default() {
            return self.remove(REMOTE_DELETION_COUNTS, key);
        }
        self.put(REMOTE_DELETION_COUNTS, key, &counts)
    }
}
