//! The parts of a node that only a world with a bucket runs, assembled as in the real program.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use flotilla_base::NodeId;
use flotilla_jobs::{BucketJob, BucketParts, Collection, CollectionConfig, CollectionParts, spawn_watermark_eviction};
use flotilla_oci::Digest;
use flotilla_runtime::{BoxFuture, Host, Published, Publisher};
use flotilla_state::{MIN_BLOB_GRACE, View};
use flotilla_storage::{BlobConfig, Evictable};
use flotilla_transfer::EvictionPolicy;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;

use crate::{
    fake_raft::FakeRaft,
    flaw::Flaw,
    node::{Environment, Process, blob_config},
};

/// The time between two sweeps of the bucket.
pub const SWEEP_INTERVAL: Duration = MIN_BLOB_GRACE;

/// A policy's permission to evict a copy of a blob that the node knows as durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Eviction {
    pub node: NodeId,
    pub digest: Digest,
    /// Whether the node's state had an object for the blob that was not marked as damaged.
    pub trusts_object: bool,
}

/// The permissions that have not been checked yet.
pub type Evictions = Arc<Mutex<BTreeSet<Eviction>>>;

/// The real eviction policy, with a record of what it permits.
pub struct WatchedPolicy {
    node: NodeId,
    policy: EvictionPolicy,
    view: Published<View>,
    caught_up: Publisher<bool>,
    raft: FakeRaft,
    evictions: Evictions,
}

impl Evictable for WatchedPolicy {
    fn evictable(&self, digests: &[Digest]) -> Vec<bool> {
        let (view, mut answers) = (self.view.load(), self.policy.evictable(digests));
        for (digest, answer) in digests.iter().zip(&mut answers) {
            let record = view.tables().blob(digest).expect("a store in memory");
            if !record.is_some_and(|record| record.is_durable() && record.is_referenced()) {
                continue;
            }
            *answer |= self.raft.has_flaw(Flaw::EvictsEarly);
            let eviction = Eviction { node: self.node, digest: *digest, trusts_object: view.is_in_bucket(digest) };
            self.evictions.lock().extend(answer.then_some(eviction));
        }
        answers
    }

    fn edge_copies(&self, digests: &[Digest]) -> Option<Vec<bool>> {
        self.policy.edge_copies(digests)
    }

    fn expects_room(&self) -> bool {
        self.policy.expects_room()
    }

    fn needs_confirmation(&self, digest: &Digest) -> bool {
        self.policy.needs_confirmation(digest)
    }

    fn confirm<'a>(&'a self, digests: &'a [Digest]) -> BoxFuture<'a, Vec<bool>> {
        self.policy.confirm(digests)
    }

    fn is_deciding(&self) -> bool {
        self.policy.is_deciding()
    }
}

/// A node's configuration and eviction policy, which exist before its blob store.
pub struct BucketNode {
    pub blob_config: BlobConfig,
    pub policy: Arc<WatchedPolicy>,
    url: Option<String>,
    open: flotilla_runtime::OpenBucket,
}

impl BucketNode {
    /// Returns `None` if the world has no bucket.
    pub fn new(env: &Environment, node: NodeId, view: &Published<View>) -> Option<Self> {
        let setup = env.bucket.as_ref()?;
        let is_near = setup.is_bucket_region(env.layout.region_of(node));
        let mut blob_config = blob_config();
        if is_near && setup.has_small_disks {
            blob_config.max_bytes = setup.plot.small_disk();
        }
        let (caught_up, has_caught_up) = Publisher::new(false);
        let policy = EvictionPolicy::new(view.clone()).for_node(node).with_caught_up(has_caught_up);
        let (raft, evictions) = (env.raft.clone(), setup.evictions.clone());
        let policy = Arc::new(WatchedPolicy { node, policy, view: view.clone(), caught_up, raft, evictions });
        let url = setup.url.filter(|_| is_near).map(str::to_owned);
        Some(Self { blob_config, policy, url, open: setup.server.opener_for(node) })
    }

    pub fn start(self, host: &Host, process: &Process) {
        let (policy, registry) = (self.policy, &mut Registry::default());
        let Process { transfer, blobs, consensus, job, .. } = process.clone();
        transfer.use_buckets(self.open);
        transfer.confirm_handovers(policy.policy.handovers());
        spawn_watermark_eviction(host, blobs.clone());
        let config = CollectionConfig {
            grace_seconds: SWEEP_INTERVAL.as_secs(),
            object_grace_seconds: SWEEP_INTERVAL.as_secs(),
            every_seconds: 4,
            ..CollectionConfig::default()
        };
        let (group, view) = (Arc::new(consensus.clone()), policy.view.clone());
        let parts = BucketParts { replicas: job, group: group.clone(), url: self.url, collection: config.clone() };
        BucketJob::start(parts, registry);
        Collection::start(CollectionParts { host: host.clone(), view, transfer, group, config }, registry);
        host.tasks.spawn("caught up", async move {
            while consensus.raft.barrier(&consensus.replica).await.is_err() {}
            policy.caught_up.publish(true);
            blobs.reconsider_unevictable();
        });
    }
}
