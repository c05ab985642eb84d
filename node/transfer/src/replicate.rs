//! What an owner does to have its copies, beside the pulls of clients. It asks other nodes only: no upstream hears of it.

use std::{collections::BTreeSet, sync::Arc};

use flotilla_base::{ByteLen, NodeId};
use flotilla_oci::Digest;
use flotilla_storage::{BlobStore, StorageError};
use flotilla_upstream::Class;

use crate::{
    Surveyed, Transfer, TransferError,
    cluster::Whom,
    drive::{ATTACHED_MOST, Role},
    fill::Stage,
    join::Ask,
    transfer::ATTEMPTS,
};

impl Transfer {
    /// Who else holds these blobs sealed; one answer per digest, in their order. The nodes that may have a blob by the rings
    /// that count, and those that its record names, are asked. Cancel safe.
    pub async fn survey(&self, digests: &[Digest]) -> Vec<Surveyed> {
        self.core.cluster.survey(digests, Whom::ReadSet).await
    }

    /// As [`Transfer::survey`], of the nodes of this region only.
    pub async fn survey_region(&self, digests: &[Digest]) -> Vec<Surveyed> {
        self.core.cluster.survey(digests, Whom::Near).await
    }

    /// As [`Transfer::survey`], of every node: somebody may have kept an edge copy.
    pub async fn survey_everybody(&self, digests: &[Digest]) -> Vec<Surveyed> {
        self.core.cluster.survey(digests, Whom::Everybody).await
    }

    /// Returns those of the blobs that neither this node nor a node of [`Transfer::survey`] has whole.
    ///
    /// # Errors
    /// [`TransferError::Storage`].
    pub async fn stored_nowhere(&self, digests: BTreeSet<Digest>) -> Result<BTreeSet<Digest>, TransferError> {
        let mut not_here = Vec::new();
        for digest in digests {
            if !self.holds(&digest).await? {
                not_here.push(digest);
            }
        }
        let surveyed = self.survey(&not_here).await;
        let nowhere = not_here.into_iter().zip(surveyed).filter(|(_, surveyed)| surveyed.holders.is_empty());
        Ok(nowhere.map(|(digest, _)| digest).collect())
    }

    /// Returns whether it is certain that no node has the blob: all have answered, and none has a copy. Cancel safe.
    pub async fn is_nowhere(&self, digest: &Digest) -> bool {
        // The first question returns as soon as a near node has the blob.
        if self.holds(digest).await.unwrap_or(true) || !self.core.cluster.holders(digest).await.is_empty() {
            return false;
        }
        self.survey_everybody(&[*digest]).await.iter().all(|found| found.is_complete && found.holders.is_empty())
    }

    /// Waits until a node that did not answer does so again.
    pub async fn until_a_node_returns(&self) {
        let mut health = self.core.cluster.health.clone();
        let mut now = health.load();
        while let Some(next) = health.changed().await {
            if now.iter().any(|(node, peer)| peer.suspect && !next.is_suspect(node)) {
                return;
            }
            now = next;
        }
        std::future::pending::<()>().await;
    }

    /// Returns this node's blob store.
    pub fn blobs(&self) -> &BlobStore {
        &self.core.blobs
    }

    /// Whether it lies here sealed. Cheap, and counts no use.
    ///
    /// # Errors
    /// [`TransferError::Storage`].
    pub async fn holds(&self, digest: &Digest) -> Result<bool, TransferError> {
        Ok(self.core.blobs.is_sealed(digest).await?)
    }

    /// Whether a copy of `len` bytes finds room here that no client misses.
    ///
    /// # Errors
    /// [`TransferError::Storage`].
    pub async fn has_room_for_copy(&self, len: ByteLen) -> Result<bool, TransferError> {
        Ok(self.core.blobs.has_room_for_copy(len).await?)
    }

    /// Takes a copy from one of `holders`, the best first, or waits for the fill that is under way, and returns when it is
    /// sealed here. What only other regions have comes through the blob's head in this one, so that it crosses the link
    /// between them once, however many nodes of this region ask. Cancel safe.
    ///
    /// # Errors
    /// [`TransferError::Nowhere`] when no holder gave it; [`TransferError::is_disk_full`] when there is no room.
    pub async fn replicate(&self, digest: &Digest, len: ByteLen, holders: &[NodeId]) -> Result<(), TransferError> {
        let cluster = &self.core.cluster;
        if let Some(nearest) = holders.first()
            && !holders.iter().any(|holder| cluster.is_near(*holder))
        {
            cluster.foresee(digest, *nearest);
            match self.take_copy(digest, Some(len), Role::Asker, false, None).await {
                // The head asks by the rings, and these holders may have it in spite of them.
                Err(TransferError::Nowhere(_)) => {}
                taken => return taken,
            }
        }
        self.take_copy_from(digest, len, holders, false, None).await
    }

    /// As [`Transfer::replicate`], from `holders` themselves, wherever they are; `with_owners`: the other owners here follow.
    /// `slowly`: with so many bytes a second at most, while nobody waits for it.
    pub(crate) async fn take_copy_from(
        &self,
        digest: &Digest,
        len: ByteLen,
        holders: &[NodeId],
        with_owners: bool,
        slowly: Option<ByteLen>,
    ) -> Result<(), TransferError> {
        let role = Role::Replica(holders.iter().copied().collect());
        self.take_copy(digest, Some(len), role, with_owners, slowly).await
    }

    /// Of a blob that the cluster may have no record of, such as one of a void push: its length, when it is here or any node that
    /// answers has it. Then it is sealed here, and young. Cancel safe.
    ///
    /// # Errors
    /// As [`Transfer::replicate`].
    pub async fn take_stray(&self, digest: &Digest) -> Result<Option<ByteLen>, TransferError> {
        if !self.holds(digest).await? {
            let surveyed = self.survey_everybody(&[*digest]).await.pop();
            let holders = surveyed.map(|surveyed| surveyed.holders).unwrap_or_default();
            if holders.is_empty() {
                return Ok(None);
            }
            self.take_copy(digest, None, Role::Replica(holders.into_iter().collect()), false, None).await?;
        }
        Ok(self.core.blobs.keep(digest).await?)
    }

    /// Without an origin: no upstream hears of it. The fill is a task of its own: when this is dropped, it goes on for a
    /// while.
    async fn take_copy(
        &self,
        digest: &Digest,
        len: Option<ByteLen>,
        role: Role,
        with_owners: bool,
        slowly: Option<ByteLen>,
    ) -> Result<(), TransferError> {
        let core = &self.core;
        for _ in 0..ATTEMPTS {
            if self.holds(digest).await? {
                return Ok(());
            }
            if let Some(mut flight) = core.fills.follow(digest)
                && core.fill_of(digest).is_some_and(|fill| fill.only.is_some())
            {
                // It takes bytes of one origin only; a copy of ours does not stop it.
                while flight.changed().await.is_ok() {}
                continue;
            }
            if core.fills.len() >= ATTACHED_MOST {
                return Err(TransferError::Busy);
            }
            let ask = Ask { digest: *digest, len, origins: &[], class: Class::Anonymous, only: None, role, slowly };
            let Some(mut joined) = self.join_as(&ask, None).await? else { continue };
            if joined.led
                && with_owners
                && let Some(len) = len
            {
                core.cluster.attach_owners(digest, len);
            }
            while joined.flight.changed().await.is_ok() {}
            let stage = joined.follow.fill().stage().borrow().clone();
            match stage {
                Stage::Sealed => return Ok(()),
                Stage::Pass(_) => return Err(TransferError::Storage(Arc::new(StorageError::Full { digest: *digest }))),
                Stage::Failed(Some(error)) => return Err(error),
                Stage::Failed(None) if joined.led => return Err(TransferError::Nowhere(*digest)),
                // Of others, whose sources these were.
                Stage::Failed(None) | Stage::Paused | Stage::Deciding | Stage::Flowing => {}
            }
        }
        Err(TransferError::Busy)
    }
}
