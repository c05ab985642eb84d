use std::{
    sync::{Arc, OnceLock, atomic::AtomicBool},
    time::Duration,
};

use flotilla_base::{NodeId, OpId, causes};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::Publisher;
use flotilla_state::Op;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};

use crate::{
    Consensus, ConsensusParts, StartError,
    boot::next_boot,
    catch_up::CatchUp,
    disk_watch::DiskRecovery,
    election::{candidacy::Candidacy, last_contact::LastContact},
    halt::Halt,
    log_check::LogCheck,
    lone_clock::LoneClock,
    maintenance::{Maintenance, kept_entries, openraft_config},
    membership::MembershipManager,
    metrics::Metrics,
    network::{Network, contacts::MemberContacts, rollback_check::RollbackChecker},
    promotion::{
        fence::Fence, lease::RecoveryLease, promise::PromiseStore, promise_cleanup,
        sole_member::write_promotion_entries,
    },
    proposal::{
        leader_client::LeaderClient, op_ids::OpIdAllocator, proposal_batcher::ProposalBatcher, read_barrier,
        writer::LeaderWriter,
    },
    recover::{Recovered, recover},
    snapshot::{builder::SnapshotBuilderContext, download::MAX_DOWNLOADS},
    state_machine::{state_hash_check::StateHashChecker, store_factory::StoreFactory},
    time_keeper,
    types::Raft,
};

/// Time limit for replaying the Raft log at startup, if this node is the only voter. Even a full log takes only
/// seconds.
///
/// On a timeout, the node fails to start. The entries replayed so far stay applied.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(120);

/// Other nodes forward their operations to the leader in batches. This is how many batches the leader handles at once.
/// Each node sends at most four at a time, so only an overloaded leader reaches the limit.
const MAX_FORWARDED_BATCHES: usize = 256;

/// Does the work of [`Consensus::start`], but lets the caller choose how the state is stored.
pub(crate) async fn start(
    parts: ConsensusParts,
    store_factory: Arc<dyn StoreFactory>,
    registry: &mut Registry,
) -> Result<Arc<Consensus>, StartError> {
    let ConsensusParts { node, host, dir, config, connect, health, max_level, clock_may_jump } = parts;
    let (log_dir, state_dir, snapshot_dir) = (dir.join("raft"), dir.join("state"), dir.join("snapshot"));
    let metrics = Metrics::register(registry);
    let (stopping, stopped) = watch::channel(false);
    let builder_context = SnapshotBuilderContext { stopping: stopped.clone(), metrics: metrics.clone() };
    let (own_host, own_config) = (host.clone(), config.clone());
    let opened = host.blocking.run(move || {
        let mut boot = next_boot(&own_host, &dir)?;
        let rollback_checker = RollbackChecker::open(own_host.disk.clone(), dir.join("acknowledged"));
        let recovered = recover(&own_host, &dir, &own_config, store_factory, builder_context, max_level)?;
        let promises = PromiseStore::open(own_host.disk.clone(), &dir.join("state"))?;
        // If this node stopped in the middle of taking over the cluster, cancel the takeover. `release_if` does nothing
        // if the takeover was already final.
        //
        // Other nodes may be waiting for the takeover. They find out that it was cancelled by asking this node (see
        // `promotion::promise_cleanup`).
        let released = promises.release_if(|promise| promise.to == node);
        released.map_err(|source| StartError::Io {
            operation: "remove a promise from",
            path: dir.join("state"),
            source,
        })?;
        let epoch = recovered.view.load().meta.cluster_epoch;
        let decided =
            promises.current().and_then(|promise| promise.decided).filter(|promotion| promotion.epoch > epoch);
        let is_promoted = decided.is_some();
        if let Some(promotion) = decided {
            tracing::warn!(
                epoch = promotion.epoch.0,
                last = promotion.last.0,
                "carrying out a forced promotion: this node continues without the others"
            );
            let applied = recovered.state.0.applied().record.applied;
            write_promotion_entries(&recovered.log, applied, OpId { node, boot, seq: 0 }, promotion)?;
            // Operation ids must be unique, and the promotion has just used the first id of this `boot` (`seq: 0`).
            // Switch to a new `boot` number, or this process's first operation would get that id too.
            boot = next_boot(&own_host, &dir)?;
        }
        let lone_clock = clock_may_jump.then(|| LoneClock::open(&own_host, &dir.join("raft")));
        Ok::<_, StartError>((boot, rollback_checker, recovered, promises, is_promoted, lone_clock))
    });
    let (boot, rollback_checker, Recovered { log, state, view, halt }, promises, is_promoted, lone_clock) =
        opened.await?;

    let raft_config = openraft_config(config.profile, kept_entries(config.compact_after))?;
    let inner = state.0.clone();
    let peers = connect(view.clone());
    let contacts = MemberContacts::default();
    let retry_delay = config.profile.heartbeat();
    let fence = Fence::new(node, view.clone(), halt.clone());
    let log_check = LogCheck::new(inner.history.clone(), peers.clone(), halt.clone(), &host, &log_dir);
    let snapshot_failed = Arc::new(Notify::new());
    let network = Network {
        snapshot_failed: snapshot_failed.clone(),
        log_check: log_check.clone(),
        peers: peers.clone(),
        blocking: host.blocking,
        contacts: contacts.clone(),
        rollback_checker: rollback_checker.clone(),
        fence: fence.clone(),
        retry_delay,
        heartbeat_timeout: config.profile.election().1 / 2,
        writer: Arc::default(),
    };
    let network_writer = network.writer.clone();
    let raft = Raft::new(node, raft_config, network, log.clone(), state).await;
    let raft = raft.map_err(|error| StartError::Raft(halt.reason().map_or_else(|| causes(&error), str::to_owned)))?;
    let is_alone = replay_if_sole_voter(&raft, node, &halt).await?;
    if is_promoted {
        // Write a snapshot now, so that nodes with an empty log catch up quickly. Many join after a promotion,
        // and installing a snapshot is much faster than replaying the log.
        //
        // openraft purges the log afterwards. An error only means that Raft has shut down.
        let _ = raft.trigger().snapshot().await;
    }
    let (begun, epoch) = (promises.clone(), view.load().meta.cluster_epoch);
    let begun = host.blocking.run(move || begun.on_epoch_started(epoch)).await;
    begun.map_err(|source| StartError::Io { operation: "remove a promise from", path: "the state".into(), source })?;

    let (queue, proposals) = mpsc::channel(config.max_pending.max(1));
    let (barriers, waiting) = mpsc::channel(read_barrier::MAX_WAITERS);
    let (done, drained) = oneshot::channel();
    let op_ids = Arc::new(OpIdAllocator::new(node, boot));
    let writer = Arc::new(LeaderWriter {
        node,
        raft: raft.clone(),
        view: view.clone(),
        clock: host.clock.clone(),
        health: health.clone(),
        op_ids: op_ids.clone(),
        quorum_timeout: config.profile.election().1,
        last_timestamp: Mutex::default(),
        lone_clock,
        promises: promises.clone(),
        halt: halt.clone(),
        is_handing_over: AtomicBool::new(false),
    });
    network_writer.get_or_init(|| Arc::downgrade(&writer));
    let drain = host.tasks.drain();
    let leader_client =
        LeaderClient { writer, peers, view: view.clone(), halt: halt.clone(), fence: fence.clone(), drain };
    let members = MembershipManager {
        leader_client: leader_client.clone(),
        view: view.clone(),
        queue: queue.clone(),
        contacts,
        log: log.clone(),
        alive_within: config.profile.election().1 * 4,
        heartbeat: config.profile.heartbeat(),
        lost_after: Duration::from_secs(config.lost_after_seconds),
        upgrade_after: Duration::from_secs(config.upgrade_after_seconds),
        max_level,
        stopping: stopped.clone(),
    };
    let batcher = ProposalBatcher::new(leader_client.clone(), op_ids, proposals);
    host.tasks.spawn("propose", async move {
        batcher.run().await;
        // Tell the shutdown code that the batcher has finished. It does not matter if nobody is waiting.
        let _ = done.send(());
    });
    host.tasks.spawn("barrier", read_barrier::run(leader_client.clone(), view.clone(), waiting, stopped.clone()));
    host.tasks.spawn("members", members.run());
    host.tasks.spawn("fence", fence.clone().run(raft.clone(), stopped.clone()));
    let leader_contact = LastContact::now();
    let candidacy = Candidacy::new(leader_client.clone(), leader_contact.clone(), log.clone(), log_check.clone());
    let writer = leader_client.writer.clone();
    host.tasks.spawn("compare logs", log_check.clone().run(writer.clone(), leader_contact.clone(), stopped.clone()));
    host.tasks.spawn("keep time", time_keeper::run(writer.clone(), queue.clone(), stopped.clone()));
    let disk_recovery = DiskRecovery {
        disk: host.disk.clone(),
        blocking: host.blocking,
        dirs: [log_dir, state_dir.clone(), snapshot_dir],
        state: Arc::downgrade(&inner),
        log: log.clone(),
        snapshot_failed,
        halt: halt.clone(),
        fence: fence.clone(),
    };
    host.tasks.spawn("recover from disk errors", disk_recovery.run(stopped.clone()));
    host.tasks
        .spawn("stand for election", candidacy.clone().run(config.profile, host.entropy.clone(), stopped.clone()));
    let is_listed = is_alone || view.load().cluster.get(node).is_some();
    let catch_up = CatchUp::open(&inner, view.clone(), log.clone(), is_listed).await;
    let catch_up =
        catch_up.map_err(|source| StartError::Io { operation: "mark a new node in", path: state_dir, source })?;
    let (has_caught_up, caught_up) = Publisher::new(is_alone);
    let has_caught_up = (!is_alone).then_some(has_caught_up);
    host.tasks.spawn("catch up", catch_up.clone().run(leader_client.clone(), has_caught_up, stopped.clone()));
    host.tasks.spawn("promise", promise_cleanup::run(leader_client.clone(), host.blocking, stopped.clone()));
    let lease = RecoveryLease::new(leader_client.clone(), leader_contact.clone(), metrics.clone());
    host.tasks.spawn("lease", lease.clone().run(stopped.clone()));
    let hash_checker = StateHashChecker {
        leader_client: leader_client.clone(),
        hashes: inner.hashes.clone(),
        log: log.clone(),
        halt: halt.clone(),
        stopping: stopped.clone(),
    };
    host.tasks.spawn("compare states", hash_checker.run());
    let maintenance = Maintenance {
        blocking: host.blocking,
        rollback_checker: rollback_checker.clone(),
        peers_health: health.clone(),
        leader_client: leader_client.clone(),
        leader_contact: leader_contact.clone(),
        log: log.clone(),
        view: view.clone(),
        log_check: log_check.clone(),
        compact_bytes: config.compact_after.0,
        metrics: metrics.clone(),
        halt: halt.clone(),
        stopping: stopped,
    };
    host.tasks.spawn("keep", maintenance.run());
    let consensus = Arc::new(Consensus {
        node,
        blocking: host.blocking,
        raft,
        log,
        log_check,
        state: inner,
        view,
        leader_client,
        leader_contact,
        catch_up,
        caught_up,
        was_isolated: OnceLock::new(),
        key_check: Default::default(),
        synced: 0.into(),
        lease,
        heartbeat: config.profile.heartbeat(),
        candidacy,
        rollback_checker,
        peers_health: health,
        snapshot_permits: Semaphore::new(1),
        download_permits: Arc::new(Semaphore::new(MAX_DOWNLOADS)),
        forward_permits: Semaphore::new(MAX_FORWARDED_BATCHES),
        halt,
        promises,
        fence,
        metrics,
        queue: Some(queue).into(),
        barriers,
        stopping,
        drained: Some(drained).into(),
    });
    if is_alone && consensus.view.load().is_founded() {
        // The replicated state records the current time. That time is outdated after the node was off, so update it
        // before anything reads it.
        //
        // Only a sole voter does this. With more voters the update needs a majority, and waiting for one would delay
        // serving stored content.
        if consensus.time_in_doubt_after().is_some() {
            tracing::warn!("this node was off for long, or its clock is wrong: nothing expires for up to an hour");
            if let Err(error) = writer.write(Vec::new()).await {
                tracing::warn!(?error, "failed to advance the state's time at startup");
            }
        } else if let Err(error) = consensus.propose(&PrincipalArn::system(), None, Op::Tick).await {
            tracing::warn!(%error, "failed to advance the state's time at startup");
        }
    }
    Ok(consensus)
}

/// Brings the state up to date if this node is the only voter. It makes the node the leader, applies the entire log,
/// and returns `true`. With a single voter, every log entry counts as committed.
///
/// Otherwise does nothing and returns `false`. The node then catches up from a leader later.
async fn replay_if_sole_voter(raft: &Raft, node: NodeId, halt: &Halt) -> Result<bool, StartError> {
    let stopped = || StartError::Raft(halt.reason().unwrap_or("Raft stopped").to_owned());
    // Read the members from Raft's internal state. `raft.metrics()` would list none this early, before Raft's first
    // report.
    let alone = raft.with_raft_state(move |state| {
        let members = state.membership_state.effective().membership();
        members.voter_ids().eq([node])
    });
    let alone = alone.await.map_err(|_| stopped())?;
    if !alone {
        return Ok(false);
    }
    if raft.metrics().borrow_watched().current_leader != Some(node) {
        raft.trigger().elect(false).await.map_err(|_| stopped())?;
    }
    let wait = raft.wait(Some(REPLAY_TIMEOUT));
    let caught_up = wait.metrics(
        |now| now.current_leader == Some(node) && now.last_applied.map(|id| id.index) >= now.last_log_index,
        "the log is replayed",
    );
    match caught_up.await {
        Ok(_) => Ok(true),
        Err(openraft::metrics::WaitError::Timeout(..)) => Err(StartError::ReplayTimeout(REPLAY_TIMEOUT)),
        Err(_) => Err(stopped()),
    }
}
