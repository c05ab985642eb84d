//! Decides which images, tags and deletions travel to a remote, and reads its waiting deletions.

use flotilla_base::{Timestamp, store::StoreError};
use flotilla_oci::{Digest, Name, Tag, Walk};
use flotilla_registry::document::{Destination, DocumentId, DocumentType, Family, Remote, Replication, TagFilter};

use super::Tables;
use crate::{
    Arrival, DeletionCounts, DeletionTerms, MAX_REPLICATIONS, Meta, RemoteDeletion, ReplicationRecord,
    format::{
        DELETION_TERMS, REFUSED_DELETIONS, REMOTE_DELETION_COUNTS, REMOTE_DELETION_NUMBERS, REMOTE_DELETIONS,
        decode_row, digest_prefix, number_key, region_prefix,
    },
};

/// The terms on which the rules send one repository to one remote.
pub struct Route {
    pub(crate) added_at: Timestamp,
    /// The accounts of all remotes.
    accounts: Vec<String>,
    pub(crate) remote: Remote,
    pub(crate) queue: String,
    pub(crate) sent: TagFilter,
    /// The tags whose deletion follows, or `None` if no rule asks for deletions.
    pub(crate) deleted: Option<TagFilter>,
}

impl Route {
    pub fn deletes(&self) -> bool {
        self.deleted.is_some()
    }

    /// Returns whether an image or a tag that came this way came from the remote.
    pub(crate) fn is_origin_of(&self, arrival: Option<&Arrival>) -> bool {
        self.returns(arrival) || matches!(arrival, Some(Arrival::Migrated { host, .. }) if *host == self.remote.host)
    }

    /// Returns whether a backfill, and only that, sends what came this way: from a cluster that is itself a remote.
    pub(crate) fn relays(&self, arrival: Option<&Arrival>) -> bool {
        arrival.is_some_and(|arrival| self.accounts.iter().any(|account| arrival.is_replica_of(account)))
    }

    /// Returns whether what came this way is a replica from the remote's cluster.
    pub(crate) fn returns(&self, arrival: Option<&Arrival>) -> bool {
        arrival.is_some_and(|arrival| arrival.is_replica_of(&self.remote.destination.account_id))
    }

    /// Returns whether a tag travels with its image. The tag of an attachment passes every filter.
    pub(crate) fn lets_through(&self, tag: &Tag, meta: &Meta) -> bool {
        self.sent.matches(tag) || meta.subject_in(tag).is_some()
    }

    /// Returns whether an image that came this way travels on. Replication has one hop, and a migrated image does not
    /// go back to its source.
    pub(crate) fn passes_on(&self, arrival: Option<&Arrival>) -> bool {
        match arrival {
            None => true,
            Some(Arrival::Replica { .. }) => false,
            Some(Arrival::Migrated { host, .. }) => *host != self.remote.host,
        }
    }
}

impl Tables<'_> {
    /// Returns whether a queued image must still be sent to the destination's remote.
    pub fn is_wanted_by(&self, to: &Destination, repository: &Name, digest: &Digest) -> Result<bool, StoreError> {
        self.route(to, repository)?.map_or(Ok(false), |route| self.is_selected(&route, repository, digest))
    }

    /// Returns a page of the deletions that wait for the destination's remote, oldest first. An index therefore comes
    /// before its children.
    pub fn remote_deletions(
        &self,
        to: &Destination,
        after: Option<u64>,
        limit: usize,
    ) -> Result<Vec<RemoteDeletion>, StoreError> {
        let after = after.map(number_key);
        let rows = self.scan_prefix(REMOTE_DELETIONS, &region_prefix(&to.queue_name()), after.as_deref(), limit)?;
        rows.iter().map(|(_, row)| decode_row(REMOTE_DELETIONS, row)).collect()
    }

    /// Returns a deletion if it still waits. A push of its image or tag cancels it.
    pub fn remote_deletion(&self, to: &Destination, number: u64) -> Result<Option<RemoteDeletion>, StoreError> {
        self.row(REMOTE_DELETIONS, &remote_deletion_key(to, number))
    }

    pub fn deletion_terms(&self, to: &Destination, number: u64) -> Result<DeletionTerms, StoreError> {
        Ok(self.row(DELETION_TERMS, &remote_deletion_key(to, number))?.unwrap_or_default())
    }

    /// Returns a page of the deletions that the remote has refused. An image comes before its tags.
    pub fn refused_deletions(
        &self,
        to: &Destination,
        after: Option<&RemoteDeletion>,
    ) -> Result<Vec<(RemoteDeletion, DeletionTerms)>, StoreError> {
        let prefix = region_prefix(&to.queue_name());
        let after = after
            .map(|it| deleted_reference_key(to, &it.repository, &it.digest, it.tag.as_ref()).split_off(prefix.len()));
        let rows = self.scan_prefix(REFUSED_DELETIONS, &prefix, after.as_deref(), MAX_REPLICATIONS)?;
        rows.iter().map(|(_, row)| decode_row(REFUSED_DELETIONS, row)).collect()
    }

    /// Returns whether the deletion of an image, or of its `tag`, waits or was refused.
    pub fn owes_deletion(
        &self,
        to: &Destination,
        name: &Name,
        digest: &Digest,
        tag: Option<&Tag>,
    ) -> Result<bool, StoreError> {
        let key = deleted_reference_key(to, name, digest, tag);
        Ok(self.row::<u64>(REMOTE_DELETION_NUMBERS, &key)?.is_some()
            || self.row::<(RemoteDeletion, DeletionTerms)>(REFUSED_DELETIONS, &key)?.is_some())
    }

    /// Returns whether the deletion of any tag of an image waits.
    pub fn awaits_untagging(&self, to: &Destination, name: &Name, digest: &Digest) -> Result<bool, StoreError> {
        let image = deleted_reference_key(to, name, digest, None);
        Ok(!self.scan_prefix(REMOTE_DELETION_NUMBERS, &image, Some(&[]), 1)?.is_empty())
    }

    pub fn remote_deletion_counts(&self, to: &Destination) -> Result<DeletionCounts, StoreError> {
        Ok(self.row(REMOTE_DELETION_COUNTS, to.queue_name().as_bytes())?.unwrap_or_default())
    }

    /// Returns the destinations that have waiting or dropped deletions.
    pub(crate) fn deleting_destinations(&self) -> Result<Vec<Destination>, StoreError> {
        let mut destinations = Vec::new();
        self.walk(REMOTE_DELETION_COUNTS, &[], |key| {
            destinations.extend(Destination::from_queue_name(&String::from_utf8_lossy(key)));
            Ok(())
        })?;
        Ok(destinations)
    }

    pub(crate) fn replication_rules(&self) -> Result<Replication, StoreError> {
        let record = self.document(&DocumentId::of::<Replication>(""))?;
        Ok(record.and_then(|record| Replication::of(&record.document).cloned()).unwrap_or_default())
    }

    /// Returns each remote with the time when it was added.
    fn remotes(&self) -> Result<Vec<(Remote, Timestamp)>, StoreError> {
        let records = self.documents(Family::Remote, None, Family::Remote.limit())?;
        Ok(records.iter().filter_map(|it| Some((Remote::of(&it.document)?.clone(), it.created_at))).collect())
    }

    pub(crate) fn remote_destinations(&self) -> Result<Vec<Destination>, StoreError> {
        Ok(self.remotes()?.into_iter().map(|(remote, _)| remote.destination).collect())
    }

    pub(crate) fn routes(&self, repository: &Name) -> Result<Vec<Route>, StoreError> {
        let remotes = self.remotes()?;
        if remotes.is_empty() {
            return Ok(Vec::new());
        }
        let rules = self.replication_rules()?;
        let accounts = Vec::from_iter(remotes.iter().map(|(remote, _)| remote.destination.account_id.clone()));
        let route = |(remote, added_at): (Remote, Timestamp)| {
            let to = &remote.destination;
            let (sent, deleted) = (rules.sent_tags(repository, to)?, rules.deleted_tags(repository, to));
            Some(Route { queue: to.queue_name(), sent, deleted, remote, added_at, accounts: accounts.clone() })
        };
        Ok(remotes.into_iter().filter_map(route).collect())
    }

    pub fn route(&self, to: &Destination, repository: &Name) -> Result<Option<Route>, StoreError> {
        Ok(self.routes(repository)?.into_iter().find(|route| route.remote.destination == *to))
    }

    /// Returns whether a record is older than its queue's remote. An earlier remote may have been another registry.
    pub(crate) fn predates_remote(&self, record: &ReplicationRecord, queue: &str) -> Result<bool, StoreError> {
        let Some(to) = Destination::from_queue_name(queue) else { return Ok(false) };
        Ok(self.remotes()?.iter().any(|(remote, added_at)| remote.destination == to && record.wanted_at < *added_at))
    }

    /// Returns an image's replication record, unless it says that an earlier remote has the image.
    pub(crate) fn valid_replication(
        &self,
        repository: &Name,
        digest: &Digest,
        queue: &str,
    ) -> Result<Option<ReplicationRecord>, StoreError> {
        let Some(record) = self.replication(repository, digest, queue)? else { return Ok(None) };
        Ok((record.is_waiting() || !self.predates_remote(&record, queue)?).then_some(record))
    }

    /// Returns whether this cluster is the one that sends a stored image along the route. That includes an image from
    /// another registry that a user has pushed or tagged here, which gave it a record.
    pub(crate) fn starts_here(&self, route: &Route, repository: &Name, digest: &Digest) -> Result<bool, StoreError> {
        Ok(route.passes_on(self.arrival(repository, digest)?.as_ref())
            || self.valid_replication(repository, digest, &route.queue)?.is_some())
    }

    /// Returns whether the route's filter selects a stored image that is not archived. It selects an image by a tag,
    /// and the children and attachments of an image that is selected or has been sent.
    pub fn is_selected(&self, route: &Route, repository: &Name, digest: &Digest) -> Result<bool, StoreError> {
        let is_archived = self.archive(repository, digest)?.is_some_and(|record| record.archived);
        if is_archived || self.image(repository, digest)?.is_none() {
            return Ok(false);
        }
        if route.sent == TagFilter::All {
            return Ok(true);
        }
        let mut owners = Walk::new([*digest]);
        while let Some(next) = owners.next() {
            let Some(image) = self.image(repository, &next)? else { continue };
            let tags = self.tags_of(repository, &next)?;
            let record = self.valid_replication(repository, &next, &route.queue)?;
            let is_sent_owner = next != *digest && record.is_some_and(|record| !record.is_waiting());
            if is_sent_owner || tags.iter().any(|tag| route.sent.matches(tag)) {
                return Ok(true);
            }
            owners.follow(self.above(repository, &image)?);
        }
        Ok(false)
    }
}

pub(crate) fn remote_deletion_key(to: &Destination, number: u64) -> Vec<u8> {
    [region_prefix(&to.queue_name()), number_key(number)].concat()
}

pub(crate) fn deleted_reference_key(to: &Destination, name: &Name, digest: &Digest, tag: Option<&Tag>) -> Vec<u8> {
    let tag = tag.map_or("", Tag::as_str);
    [region_prefix(&to.queue_name()).as_slice(), &digest_prefix(name, digest), tag.as_bytes()].concat()
}
