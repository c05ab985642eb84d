//! The holders, from which a state can be brought back, and the objects that each has not released. See
//! `docs/design/bucket.md#deletion`.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_base::Timestamp;
use flotilla_oci::Digest;
use flotilla_registry::document::BucketUse;
use flotilla_runtime::Bucket;
use flotilla_state::{ClusterNode, ObjectId, View};
use flotilla_transfer::keep_lists;
use futures_util::future::join_all;

use super::{
    BucketJob, keep_list,
    roster::{Roster, names_in},
};
use crate::run_error::RunError;

/// The name under which the keep lists of all backups are reported.
const BACKUPS: &str = "backups";

/// The nonces of the objects that each holder needs, by the holder's name. A silent holder has `None`.
#[derive(Default)]
pub(super) struct Holders(BTreeMap<String, Option<BTreeSet<u64>>>);

impl Holders {
    /// Reads all keep lists but this cluster's. One that has just been deleted is an error too, because another that
    /// the listing has missed may have taken its place.
    pub(super) async fn from_keep_lists(bucket: &dyn Bucket, own: &str) -> Result<Self, RunError> {
        let mut holders = Self::default();
        for name in names_in(bucket, keep_lists::FOLDER).await?.into_iter().filter(|name| name != own) {
            let nonces = keep_lists::read(bucket, &name).await?;
            let holder = if name.starts_with(keep_lists::BACKUP_PREFIX) { BACKUPS.to_owned() } else { name };
            holders.0.entry(holder).or_default().get_or_insert_default().extend(nonces);
        }
        Ok(holders)
    }

    /// Returns the holders that say that they need the object.
    pub(super) fn needing(&self, id: &ObjectId) -> Vec<&str> {
        let maker = keep_lists::of_cluster(id.cluster, id.epoch);
        let lists = |nonces: &Option<BTreeSet<u64>>| nonces.as_ref().is_some_and(|nonces| nonces.contains(&id.nonce));
        self.0.iter().filter(|(name, nonces)| **name == maker || lists(nonces)).map(|(name, _)| &**name).collect()
    }

    pub(super) fn silent(&self) -> Vec<&str> {
        self.0.iter().filter(|(_, nonces)| nonces.is_none()).map(|(name, _)| &**name).collect()
    }
}

impl BucketJob {
    /// Makes sure that none of `objects` can be recorded any more, and asks every node which of them it needs.
    pub(super) async fn ask_nodes(&self, began: &View, objects: &[(Digest, ObjectId)]) -> Result<Holders, RunError> {
        if objects.is_empty() {
            return Ok(Holders::default());
        }
        let (view, transfer) = (self.replicas.view.load(), &self.replicas.transfer);
        let is_own = |id: &&ObjectId| Some(id.cluster) == view.meta.cluster && id.epoch == view.meta.cluster_epoch;
        let latest = objects.iter().map(|(_, id)| id).filter(is_own).map(|id| id.began_at).max();
        if let Some((latest, bucket)) = latest.zip(view.bucket()).filter(|(latest, bucket)| *latest >= bucket.cutoff) {
            self.put_document(&view, BucketUse { cutoff: Timestamp(latest.0 + 1), ..bucket.clone() }).await?;
        }
        let (is_current, view) = (self.group.barrier().await, self.replicas.view.load());
        if !is_current || keep_list(&view) != keep_list(began) {
            return Err(RunError::NotCaughtUp);
        }
        let name = |node: &ClusterNode| format!("node '{}'", node.record.name);
        let asked: Vec<_> = view.cluster.present().map(|node| transfer.objects_needed_by(node.id(), objects)).collect();
        let answers = join_all(asked).await;
        let strangers = Roster::of(&view)?.strangers(&*transfer.bucket()?, &view).await?;
        let silent = view.cluster.missing().map(name).chain(strangers).map(|name| (name, None));
        let mut holders: BTreeMap<_, _> = view.cluster.present().map(name).zip(answers).collect();
        holders.extend(silent);
        Ok(Holders(holders))
    }
}
