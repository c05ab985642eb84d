//! The last phase of a run with a bucket, after all faults have ended. It checks the progress that invariant 17
//! promises, that a rollout reads the bucket once, and that turning the bucket off loses nothing.

use std::time::Duration;

use flotilla_base::NodeId;
use tokio::time::Instant;

use super::{Backups, URLS, scenario::Run};
use crate::{World, flaw::Flaw, invariants, push::Push};

/// How long the cluster may take to reach a goal. Late calls, retries and several sweeps fit into it.
const PATIENCE: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time after its last use at which a blob is certainly old enough to be evicted.
const EVICTION_AGE: Duration = Duration::from_secs(7);

impl Run<'_> {
    pub(super) async fn finish(&mut self) -> Result<(), String> {
        self.retire_majority().await?;
        if self.world.setup().plot.switches {
            // The blobs of a former bucket pass through the disks, which must be large enough.
            let url = self.world.setup().url.or(Some(URLS[0]));
            self.world.configure(url, false);
            self.world.heal_with_bucket().await;
            self.push_all().await?;
            self.until("the state has the URL", async |world, _| {
                let error = || format!("17: the state keeps {:?} instead of {url:?}", world.committed_url());
                world.is_configuration_in_force().then_some(()).ok_or_else(error)
            })
            .await?;
            self.world.configure(url, true);
        }
        self.world.heal_with_bucket().await;
        self.push_all().await?;
        self.fill_the_bucket().await?;
        self.pull_all().await?;
        // A scrub would read objects during the rollout.
        if !self.world.env.scrubs {
            self.check_rollout().await?;
            self.check_push_replaces_damage().await?;
        }
        self.check_orphans_go().await?;
        self.check_turning_off().await?;
        self.pull_all().await
    }

    async fn fill_the_bucket(&mut self) -> Result<(), String> {
        self.until("every blob is in the bucket", async |world, _| invariants::in_the_bucket(world).await).await
    }

    /// Pushes a blob whose object is damaged while the bucket is down. That object must not make the copies evictable.
    async fn check_push_replaces_damage(&mut self) -> Result<(), String> {
        let (blob, server) = (self.world.pushes[0].clone(), self.world.setup().server.clone());
        let nodes: Vec<NodeId> = self.world.nodes.keys().copied().collect();
        // Nothing can be evicted for the push within seconds of the last pulls.
        self.pass(EVICTION_AGE).await?;
        server.damage(&self.world.object_name(&blob.digest).ok_or("no object")?);
        server.state().weather.cut_off = nodes.iter().copied().collect();
        self.world.start_push(self.world.any_node(), &blob);
        self.pass(EVICTION_AGE).await?;
        nodes.iter().for_each(|node| self.world.start_eviction(*node, None));
        self.pass(POLL_INTERVAL).await?;
        if self.world.intact_copies(&blob.digest, &blob.bytes).is_empty() {
            return Err(format!("3: {} was pushed, and evicted for an object that was damaged before", blob.digest));
        }
        server.state().weather.cut_off.clear();
        self.fill_the_bucket().await
    }

    /// Deletes some images before a backup and some after it. Only the objects of the first may go, and they must.
    async fn check_orphans_go(&mut self) -> Result<(), String> {
        while !self.backups.is_empty() {
            self.delete_oldest_backup().await;
        }
        for (number, blob) in self.world.pushes.clone().iter().step_by(2).enumerate() {
            if number == 6 {
                self.back_up().await;
            }
            self.world.must_propose(self.world.any_node(), self.world.deletion(blob)).await;
        }
        self.until("the orphans are gone", async |world, backups| invariants::no_orphans(world, backups)).await
    }

    /// Turns the bucket off while all disk copies of one blob are damaged, which no node has noticed.
    async fn check_turning_off(&mut self) -> Result<(), String> {
        let blob = self.world.pushes[1].clone();
        for node in self.world.nodes.keys().copied().collect::<Vec<_>>() {
            self.world.pull_must_succeed(node, blob.pull_request());
        }
        self.pass(POLL_INTERVAL).await?;
        if self.world.env.scrubs {
            self.world.damage_copies(
                blob.digest,
                blob.bytes.len(),
                self.world.intact_copies(&blob.digest, &blob.bytes),
            );
        }
        self.world.configure(None, false);
        self.world.heal_with_bucket().await;
        self.until("the disks have every blob", async |world, _| invariants::on_the_disks(world).await).await
    }

    /// Lets time pass until `check` succeeds.
    async fn until(
        &mut self,
        goal: &str,
        check: impl AsyncFn(&World, &Backups) -> Result<(), String>,
    ) -> Result<(), String> {
        let began = Instant::now();
        while let Err(missing) = check(self.world, &self.backups).await {
            if began.elapsed() > PATIENCE {
                return Err(missing);
            }
            // The operator accepts a bucket that had lost an object when a node started.
            self.world.setup().server.memory().objects().retain(|name, _| !name.starts_with("unconfirmed/"));
            self.pass(POLL_INTERVAL).await?;
        }
        self.world.trace.note(format_args!("after {:?}, {goal}", began.elapsed()));
        Ok(())
    }

    /// Pushes every image that does not exist or was lost, which is more than the disks hold.
    pub(super) async fn push_all(&mut self) -> Result<(), String> {
        self.until("every image is pushed", async |world, _| {
            let needed = world.needed_blobs();
            let is_missing = |blob: &&Push| {
                let is_lost =
                    !world.has_intact_object(blob) && world.intact_copies(&blob.digest, &blob.bytes).is_empty();
                is_lost || !needed.iter().any(|other| other.digest == blob.digest)
            };
            let missing: Vec<Push> = world.pushes.iter().filter(is_missing).cloned().collect();
            let Some(first) = missing.first() else { return Ok(()) };
            (0..missing.len().min(4)).for_each(|_| world.start_push(world.any_node(), world.rng.pick(&missing)));
            Err(format!("17: {} cannot be pushed", first.digest))
        })
        .await
    }

    /// Requires every blob to be served, each through one node.
    async fn pull_all(&mut self) -> Result<(), String> {
        self.pass(crate::final_checks::DETECTION_TIME).await?;
        for blob in self.world.needed_blobs() {
            self.world.pull_must_succeed(self.world.any_node(), blob.pull_request());
            self.pass(Duration::from_millis(200)).await?;
        }
        self.until("the pulls have ended", async |world, _| invariants::pulls_succeed(world)).await
    }

    /// Evicts a blob in all regions with the bucket, and pulls it there through all nodes at once (invariant 1).
    async fn check_rollout(&mut self) -> Result<(), String> {
        let world = &*self.world;
        let is_near = |node: &NodeId| world.setup().is_bucket_region(world.env.layout.region_of(*node));
        let nodes: Vec<NodeId> = world.nodes.keys().copied().filter(is_near).collect();
        let blob = world.pushes.iter().max_by_key(|blob| blob.bytes.len()).ok_or("no blob")?.clone();
        // Nodes whose disks are full of blobs that were just used cannot store this one, and so cannot share it.
        self.pass(EVICTION_AGE).await?;
        self.until("the blob is evicted", async |world, _| {
            nodes.iter().for_each(|node| world.start_eviction(*node, Some(blob.digest)));
            let holder = world.intact_copies(&blob.digest, &blob.bytes).into_iter().find(|node| nodes.contains(node));
            holder.map_or(Ok(()), |node| Err(format!("17: {node} cannot evict {}", blob.digest)))
        })
        .await?;
        let server = self.world.setup().server.clone();
        let name = self.world.object_name(&blob.digest).ok_or("no object")?;
        server.state().sent.clear();
        for node in &nodes {
            if self.world.flaw == Some(Flaw::ReadsAlone) {
                nodes.iter().for_each(|other| self.world.env.network.cut(*node, *other));
            }
            self.world.pull_must_succeed(*node, blob.pull_request());
        }
        self.until("the rollout has ended", async |world, _| invariants::pulls_succeed(world)).await?;
        let (sent, len) = (server.state().sent.get(&name).copied().unwrap_or_default(), blob.bytes.len());
        self.world.trace.note(format_args!("the rollout read {sent} B of {len} B"));
        if sent > len * self.world.setup().plot.bucket_regions {
            return Err(format!("1: a rollout read {sent} B of {name}, which has {len} B"));
        }
        Ok(())
    }
}
