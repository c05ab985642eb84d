//! Answers another cluster that keeps a repository of this one equal to its own.

use std::collections::BTreeMap;

use flotilla_oci::{Digest, Name, Reference};
use flotilla_registry::{
    image::Provenance,
    replica::{Inventory, InventoryEntry, MAX_INVENTORY_NAMES, Received, ReceivedTag, Removal},
};
use flotilla_state::{Arrival, ImageDeletion, Op, Spared};
use flotilla_transfer::Availability;

use super::images::Images;
use crate::{Permit, ServiceError};

impl Images {
    pub fn has_inventories(&self) -> bool {
        self.view.load().meta.compares_remotes()
    }

    /// Looks up tags and digests for the cluster of `account`. A missing repository has none of them.
    ///
    /// # Errors
    /// Fails without a majority, and if the repository serves nothing.
    pub async fn inventory(
        &self,
        _: Permit<'_>,
        name: &Name,
        account: &str,
        references: &[Reference],
    ) -> Result<Inventory, ServiceError> {
        self.proposer.barrier().await?;
        self.servable.check_open(name).await?;
        let (view, mut entries) = (self.view.load(), Vec::new());
        let settings = view.tables().repository(name)?.map(|repository| repository.settings).unwrap_or_default();
        let mut users = BTreeMap::<Digest, Vec<usize>>::new();
        for reference in references {
            tokio::task::coop::consume_budget().await;
            let tables = view.tables();
            let image = tables.digest_named(name, reference)?.map(|digest| tables.image(name, &digest)).transpose()?;
            // A cached image may lose its layers at any time.
            let Some(image) = image.flatten().filter(|image| image.provenance == Provenance::Pushed) else {
                entries.push(None);
                continue;
            };
            let is_archived = tables.archive(name, &image.digest)?.is_some_and(|record| record.archived);
            let mut entry = InventoryEntry { digest: image.digest.to_string(), is_archived, ..Default::default() };
            entry.is_blocked = self.servable.check_manifest(name, reference.tag(), Some(&image.digest)).await.is_err();
            match reference {
                Reference::Tag(tag) if !settings.mutability.is_immutable(tag) => {
                    entry.tagged_at = tables.tag(name, tag)?.map(|record| record.moved_at);
                }
                Reference::Digest(digest) if is_from(tables.arrival(name, digest)?, account) => {
                    entry.times = Some(tables.times_of(name, &image)?);
                }
                _ => {}
            }
            if reference.tag().is_none()
                && let Some(manifest) = tables.parsed_manifest(&image)?
            {
                tables
                    .blobs_of(name, &manifest)?
                    .iter()
                    .for_each(|blob| users.entry(blob.digest).or_default().push(entries.len()));
            }
            entries.push(Some(entry));
        }
        let blobs = Vec::from_iter(users.keys().copied());
        for (users, found) in
            users.values().zip(self.servable.transfer.availability(&blobs, Availability::Readable).await)
        {
            for at in users.iter().filter(|_| found == Availability::Unreadable) {
                entries[*at].iter_mut().for_each(|entry| entry.lacks_blobs = true);
            }
        }
        Ok(Inventory { has_lifecycle_policy: settings.lifecycle.is_some(), entries })
    }

    /// Lists a page of the images that came from the cluster of `account`.
    ///
    /// # Errors
    /// Fails without a majority.
    pub async fn received(
        &self,
        _: Permit<'_>,
        name: &Name,
        account: &str,
        after: Option<Digest>,
    ) -> Result<Received, ServiceError> {
        self.proposer.barrier().await?;
        let (view, mut digests, mut tags) = (self.view.load(), Vec::new(), Vec::new());
        let page = view.tables().images(name, after.as_ref(), MAX_INVENTORY_NAMES)?;
        for image in &page {
            for tag in view.tables().tags_of(name, &image.digest)? {
                let is_theirs = is_from(view.tables().tag_arrival(name, &tag, &image.digest)?, account);
                tags.extend(is_theirs.then(|| (tag.to_string(), image.digest.to_string())));
            }
            digests.extend(
                is_from(view.tables().arrival(name, &image.digest)?, account).then(|| image.digest.to_string()),
            );
        }
        Ok(Received { digests, tags, next: page.get(MAX_INVENTORY_NAMES - 1).map(|last| last.digest.to_string()) })
    }

    /// Lists the tags of an image that came from the cluster of `account`.
    ///
    /// # Errors
    /// Fails without a majority.
    pub async fn received_tags(
        &self,
        _: Permit<'_>,
        name: &Name,
        account: &str,
        digest: &Digest,
    ) -> Result<Vec<ReceivedTag>, ServiceError> {
        self.proposer.barrier().await?;
        let (view, mut received) = (self.view.load(), Vec::new());
        for tag in view.tables().tags_of(name, digest)? {
            if is_from(view.tables().tag_arrival(name, &tag, digest)?, account)
                && let Some(record) = view.tables().tag(name, &tag)?
            {
                received.push(ReceivedTag { tag: tag.to_string(), tagged_at: record.moved_at });
            }
        }
        Ok(received)
    }

    /// Returns the reason, if any, why a deletion in the cluster of `account` must not follow.
    ///
    /// # Errors
    /// Fails without a majority.
    pub async fn spares(
        &self,
        _: Permit<'_>,
        (name, reference): (&Name, &Reference),
        account: &str,
        removal: Removal,
    ) -> Result<Option<Spared>, ServiceError> {
        self.proposer.barrier().await?;
        Ok(self.view.load().tables().spares(name, reference, account, removal)?)
    }

    /// Repeats a deletion of the cluster of `account`, for which [`Images::spares`] has found no obstacle.
    ///
    /// # Errors
    /// `Refused(Moved)` if an obstacle has appeared since.
    pub async fn follow_deletion(
        &self,
        permit: Permit<'_>,
        (name, reference): (&Name, &Reference),
        account: &str,
        removal: Removal,
    ) -> Result<ImageDeletion, ServiceError> {
        if !self.view.load().meta.guards_following_deletions() {
            return self.delete_reference(permit, name, reference).await;
        }
        let (repository, account) = (name.clone(), account.to_owned());
        let op = match reference.clone() {
            Reference::Digest(digest) => Op::FollowImageDeletion { repository, digest, account, removal },
            Reference::Tag(tag) => Op::FollowTagDeletion { repository, tag, account, removal },
        };
        self.delete_one(permit, op).await
    }
}

fn is_from(arrival: Option<Arrival>, account: &str) -> bool {
    arrival.is_some_and(|arrival| arrival.is_replica_of(account))
}
