//! Tests that periodic jobs run although their node restarts or the leader changes, and that they report the truth.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, Ordering},
};

use bytes::Bytes;
use flotilla_consensus::ProposeError;
use flotilla_runtime::{BoxFuture, TASKS_DEADLINE};
use flotilla_state::{ObjectId, Op};
use prometheus_client::{encoding::text::encode, registry::Registry};
use tokio::time::sleep;

use super::{world::World, *};
use crate::{Propose, RaftGroup, leader::spawn_leader_job, register_job_metrics, spawn_retention_job};

const MINUTE: Duration = Duration::from_secs(60);

/// A node's place in the Raft group, as the test sets it.
struct Seat {
    world: Arc<World>,
    leads: AtomicBool,
    doubts_time: AtomicBool,
}

impl Seat {
    fn leader(fleet: &Fleet) -> Arc<Self> {
        Arc::new(Self { world: fleet.world().clone(), leads: true.into(), doubts_time: false.into() })
    }
}

impl Propose for Seat {
    fn propose(&self, op: Op) -> BoxFuture<'_, Result<(), ProposeError>> {
        self.world.propose(op)
    }
}

impl RaftGroup for Seat {
    fn is_leader(&self) -> bool {
        self.leads.load(Ordering::Relaxed)
    }

    fn is_clock_wrong(&self) -> bool {
        false
    }

    fn is_time_in_doubt(&self) -> bool {
        self.doubts_time.load(Ordering::Relaxed)
    }

    fn barrier(&self) -> BoxFuture<'_, bool> {
        Box::pin(std::future::ready(!self.world.is_cut_off.load(Ordering::Relaxed)))
    }
}

impl Fleet {
    async fn pass_minutes(&self, minutes: u32) {
        for _ in 0..minutes {
            self.advance_clock(MINUTE);
            sleep(MINUTE).await;
        }
    }

    async fn stop_and_start(&mut self) {
        assert!(self.node(N1).host.tasks.finish(TASKS_DEADLINE).await);
        self.restart(N1).await;
    }

    fn start_retention(&self, seat: &Arc<Seat>) {
        spawn_retention_job(&self.node(N1).host, seat.clone(), self.world().views.clone(), MINUTE * 30);
    }

    /// Returns a job's last success, period and overdue time, as the first node exports them.
    fn job_gauges(&self, task: &str) -> [u64; 3] {
        let (mut registry, mut text) = (Registry::default(), String::new());
        register_job_metrics(&self.node(N1).host, false, &mut registry);
        encode(&mut text, &registry).unwrap();
        ["last_success_timestamp", "period", "overdue"].map(|name| {
            let series = format!("flotilla_job_{name}_seconds{{task=\"{task}\"}} ");
            text.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok()).unwrap_or_else(|| panic!("{text}"))
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_restarts_every_five_minutes_still_expires_images_and_collects_blobs() {
    let mut fleet = Fleet::founded(RepairConfig::default()).await;
    let (image, blob) = (fleet.import("app", None), fleet.add_durable_blobs(N1, 1).await[0]);
    fleet.run(Op::DeleteRepository { name: "hub/a".parse().unwrap(), force: true });
    for _ in 0..24 {
        fleet.start_retention(&Seat::leader(&fleet));
        fleet.pass_minutes(5).await;
        fleet.stop_and_start().await;
    }
    assert!(!fleet.is_image("app", &image));
    assert_eq!(fleet.holders(&blob).await, []);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_restarts_every_five_minutes_deletes_an_orphan_after_its_grace_period() {
    let mut fleet = Fleet::with_bucket_url(World::new(), RepairConfig::default(), Some("s3://test")).await;
    let blob = fleet.add_durable_blobs(N1, 1).await[0];
    fleet.pass_minutes(2).await;
    let own = fleet.view().tables().blob(&blob).unwrap().unwrap().object().unwrap().id;
    let orphan = ObjectId { nonce: 1, ..own }.name(&blob);
    fleet.bucket.objects().insert(orphan.clone(), Bytes::new());
    let (mut minutes, grace) = (0, 60 * fleet::OBJECT_GRACE_HOURS);
    while fleet.bucket.objects().contains_key(&orphan) {
        assert!(minutes < grace + 140, "the orphan is never deleted");
        fleet.pass_minutes(5).await;
        fleet.stop_and_start().await;
        minutes += 5;
    }
    assert!(minutes >= 60 + grace, "the orphan went after only {minutes} minutes");
    assert!(fleet.bucket.objects().contains_key(&own.name(&blob)));
}

#[tokio::test(start_paused = true)]
async fn a_job_waits_while_the_time_is_in_doubt_and_is_overdue_only_on_the_leader() {
    let fleet = Fleet::founded(RepairConfig::default()).await;
    let (seat, image) = (Seat::leader(&fleet), fleet.import("app", None));
    seat.doubts_time.store(true, Ordering::Relaxed);
    fleet.start_retention(&seat);
    sleep(Duration::from_secs(1)).await;
    fleet.pass_minutes(140).await;
    assert!(fleet.is_image("app", &image));
    assert_eq!(fleet.job_gauges("retention"), [0, 3600, 600]);

    seat.leads.store(false, Ordering::Relaxed);
    fleet.pass_minutes(1).await;
    seat.doubts_time.store(false, Ordering::Relaxed);
    fleet.pass_minutes(1).await;
    assert!(fleet.is_image("app", &image));
    assert_eq!(fleet.job_gauges("retention"), [0, 0, 0]);

    seat.leads.store(true, Ordering::Relaxed);
    fleet.pass_minutes(1).await;
    assert!(!fleet.is_image("app", &image), "a new leader must run a job that is due at once");
    assert_eq!(fleet.job_gauges("retention"), [fleet.node(N1).host.clock.now().0 / 1000, 3600, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_collection_that_cannot_confirm_its_state_is_no_success() {
    let fleet = Fleet::founded(RepairConfig::default()).await;
    fleet.upload(N1, 1).await.unwrap();
    fleet.world().is_cut_off.store(true, Ordering::Relaxed);
    fleet.advance_clock(MINUTE * 60);
    fleet.pass_minutes(90).await;
    let [succeeded_at, _, overdue] = fleet.job_gauges("disk_collection");
    assert!(succeeded_at == 0 && overdue > 0, "{succeeded_at} {overdue}");
}

#[tokio::test(start_paused = true)]
async fn a_leader_job_begins_after_catching_up_and_again_after_a_panic() {
    let fleet = Fleet::founded(RepairConfig::default()).await;
    let starts = Arc::new(AtomicU32::new(0));
    fleet.world().is_cut_off.store(true, Ordering::Relaxed);
    spawn_leader_job(&fleet.node(N1).host, Seat::leader(&fleet), "test", starts.clone(), |starts| async move {
        assert_ne!(starts.fetch_add(1, Ordering::Relaxed), 0, "the first start panics on purpose");
        std::future::pending::<()>().await;
    });
    sleep(MINUTE).await;
    assert_eq!(starts.load(Ordering::Relaxed), 0);
    fleet.world().is_cut_off.store(false, Ordering::Relaxed);
    sleep(MINUTE).await;
    assert_eq!(starts.load(Ordering::Relaxed), 2);
}
