//! The scenario with a bucket: random pushes, pulls, deletions, backups and faults, with checks twice a second.

use std::time::Duration;

use flotilla_base::NodeId;
use flotilla_runtime::Bucket;
use flotilla_state::Op;
use flotilla_transfer::keep_lists;
use tokio::time::{Instant, sleep};

use super::{Backups, URLS, server::Weather};
use crate::{World, invariants, push::Push};

/// The number of images that clients choose from. Together they are more than twice as large as a disk.
const IMAGES: usize = 24;
/// The number of steps in one half of a run. Blobs need about 40 s from their deletion to that of their objects.
const STEPS: usize = 35;
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often an idle leader records the time. The real interval is as much longer as the real grace period.
const TICK_INTERVAL: Duration = Duration::from_secs(3);

/// A run with one world, or with two that share the bucket after a promotion.
pub struct Run<'a> {
    pub(super) world: &'a mut World,
    /// The majority that a promotion has left behind, for as long as it lives.
    pub(super) majority: Option<World>,
    pub(super) backups: Backups,
    ticked_at: Instant,
}

impl World {
    /// Runs the scenario from start to finish.
    ///
    /// # Errors
    /// Describes the first violated invariant.
    pub async fn run_with_bucket(&mut self) -> Result<(), String> {
        let plot = self.setup().plot;
        self.trace.note(format_args!("{plot:?}"));
        self.env.raft.set_flaw(self.flaw);
        self.setup().server.state().flaw = self.flaw;
        for _ in 0..IMAGES {
            let (digest, bytes) = self.random_blob(1 + self.rng.below(plot.max_blob_len()));
            self.pushes.push(Push::new(digest, bytes));
        }
        let mut run = Run { world: self, majority: None, backups: Backups::new(), ticked_at: Instant::now() };
        run.take_steps().await?;
        if plot.promotes {
            run.promote().await?;
        }
        run.take_steps().await?;
        run.finish().await
    }

    async fn step_with_bucket(&mut self) {
        let plot = self.setup().plot;
        // Faults would otherwise pile up, until no push and no sweep succeeds.
        if self.rng.chance(0.1) {
            self.setup().server.state().weather = Weather::default();
            self.heal().await;
        }
        if plot.faults.network && self.rng.chance(0.3) {
            match self.rng.below(8) {
                0..=2 => self.inject_network_fault(),
                3..=5 => self.inject_process_fault().await,
                6 => self.env.raft.elect(self.any_node()),
                // The nodes that a promotion adds have numbers that a change of the ring would use again.
                _ if plot.promotes => {}
                _ => self.change_ring().await,
            }
        }
        if plot.has_bucket_faults && self.rng.chance(0.2) {
            self.inject_bucket_fault();
        }
        if plot.faults.disks && self.rng.chance(0.4) {
            if self.rng.chance(0.5) { self.damage_an_object() } else { self.damage_all_copies() }
        }
        if plot.switches {
            self.maybe_switch().await;
        }
        for _ in 0..1 + self.rng.below(4) {
            let (node, blob) = (self.any_node(), self.rng.pick(&self.pushes).clone());
            match self.rng.below(12) {
                0..=4 => self.start_push(node, &blob),
                5..=8 => drop(self.start_pull(node, blob.pull_request())),
                9 | 10 => self.start_proposal(node, self.deletion(&blob)),
                _ => self.start_eviction(node, None),
            }
        }
    }

    /// Restarts one node that runs with an older configuration, or now and then changes the configuration.
    async fn maybe_switch(&mut self) {
        if self.rng.chance(if self.setup().url.is_some() { 0.06 } else { 0.12 }) {
            let mut others = vec![None, None, Some(URLS[0]), Some(URLS[1])];
            others.retain(|url| *url != self.setup().url);
            self.configure(*self.rng.pick(&others), self.rng.chance(0.5));
        }
        if let Some(node) = self.outdated.first().copied().filter(|_| self.rng.chance(0.7)) {
            self.restart(node).await;
        }
    }

    /// Changes the configuration, which each node reads at its next start.
    pub(super) fn configure(&mut self, url: Option<&'static str>, has_small_disks: bool) {
        self.trace.note(format_args!("the bucket is {url:?}, the disks are small: {has_small_disks}"));
        (self.setup_mut().url, self.setup_mut().has_small_disks) = (url, has_small_disks);
        self.outdated = self.nodes.keys().copied().collect();
    }

    /// Returns whether all nodes have read the configuration, and the state has its URL.
    pub(super) fn is_configuration_in_force(&self) -> bool {
        self.outdated.is_empty() && self.committed_url().as_deref() == self.setup().url
    }

    pub(super) async fn restart(&mut self, id: NodeId) {
        self.trace.note(format_args!("{id} restarts"));
        self.outdated.remove(&id);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.kill(&self.env);
            node.start(&self.env).await;
        }
    }

    /// Ends all faults, restarts the nodes that have not read the configuration, and completes the joins.
    pub(super) async fn heal_with_bucket(&mut self) {
        self.setup().server.state().weather = Weather::default();
        self.heal().await;
        for node in self.outdated.clone() {
            self.restart(node).await;
        }
        // A fault may have swallowed a join, which a real node repeats. Its roster entry would hold every object back.
        let Some(view) = self.newest_view() else { return };
        for node in self.running_nodes().map(|node| node.id).filter(|node| view.cluster.get(*node).is_none()) {
            self.must_propose(node, Op::PutNode(Box::new(self.env.layout.record(node.0)))).await;
        }
    }
}

impl Run<'_> {
    pub(super) fn worlds(&mut self) -> impl Iterator<Item = &mut World> {
        [&mut *self.world].into_iter().chain(&mut self.majority)
    }

    async fn take_steps(&mut self) -> Result<(), String> {
        for _ in 0..STEPS {
            for world in self.worlds() {
                world.step_with_bucket().await;
            }
            // A backup would protect the objects that only the two sides' keep lists should protect.
            if self.world.rng.chance(0.08) && !self.world.setup().plot.promotes {
                if self.backups.len() > 1 { self.delete_oldest_backup().await } else { self.back_up().await }
            }
            self.pass(self.world.rng.millis(0, 3_500)).await?;
        }
        Ok(())
    }

    pub(super) async fn delete_oldest_backup(&mut self) {
        let Some((name, _)) = self.backups.pop_first() else { return };
        self.world.trace.note(format_args!("{name} is deleted"));
        self.world.setup().server.memory().delete(&name).await.expect("a bucket in memory");
    }

    /// Makes a backup into the bucket, of which only the keep list matters here.
    pub(super) async fn back_up(&mut self) {
        let (world, bucket) = (&*self.world, self.world.setup().server.memory());
        let object = |blob: &Push| Some((blob.digest, world.committed_record(&blob.digest)?.intact_object()?.id));
        let objects: Vec<_> = world.needed_blobs().iter().filter_map(object).collect();
        let name = format!("{}/backup-{:08}", keep_lists::FOLDER, world.trace.len());
        world.trace.note(format_args!("{name} names {} objects", objects.len()));
        keep_lists::write(bucket, &name, objects.iter().map(|(_, id)| id.nonce)).await.expect("a bucket in memory");
        self.backups.insert(name, objects.iter().map(|(digest, id)| id.name(digest)).collect());
    }

    /// Lets `time` pass on all clocks, elects leaders, and checks the invariants meanwhile.
    pub(super) async fn pass(&mut self, mut time: Duration) -> Result<(), String> {
        while !time.is_zero() {
            let pause = time.min(CHECK_INTERVAL);
            sleep(pause).await;
            time -= pause;
            let is_tick_due = self.ticked_at.elapsed() >= TICK_INTERVAL;
            if is_tick_due {
                self.ticked_at = Instant::now();
            }
            for world in [&*self.world].into_iter().chain(&self.majority) {
                world.env.advance_time(pause);
                if let Some(leader) = world.env.raft.keep_a_leader().filter(|_| is_tick_due) {
                    world.start_proposal(leader, Op::Tick);
                }
                invariants::with_bucket(world, &self.backups).await?;
            }
        }
        Ok(())
    }
}
