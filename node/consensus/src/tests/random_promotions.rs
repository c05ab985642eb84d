//! Seeded test of two regions with random link failures and node crashes (invariants 3, 9, 15 and 17).
//!
//! Every node proposes changes throughout. Operators try to promote random nodes, several at once, whether or not the
//! majority is really lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use flotilla_base::{Epoch, NodeId, store::Store};
use flotilla_oci::Name;
use flotilla_registry::{document::Recovery, repository::RepositorySettings};
use flotilla_state::Op;
use tokio::{
    runtime,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    fixtures::state_hash,
    group::{Group, LONG_TIMEOUT, id, print_line, root},
    promotion::promotion,
    regions::{MAIN_NODES, RECOVERY_NODES, cut_from_main_region, two_regions_with_timeout},
    seeded_rng::SeededRng,
};
use crate::{Consensus, ProposeError, RestartReason};

const ROUNDS: u64 = 40;
/// The shortest lease that can be configured, so that a promotion can fit between two faults.
const LEASE: Duration = Duration::from_secs(10);

struct Acknowledged {
    name: Name,
    /// The epoch of the node that acknowledged the change.
    epoch: Epoch,
    at: Instant,
}

struct DecidedPromotion {
    node: NodeId,
    at: Instant,
    /// The repositories that two nodes of the recovery region had applied when the promotion was requested. `flotilla
    /// dr status` reports such changes as safe.
    safe: Vec<Name>,
}

struct Simulation {
    seed: u64,
    rng: SeededRng,
    recovery: Recovery,
    group: Group,
    down: Option<NodeId>,
    names: Vec<Name>,
    changes: JoinSet<Option<Acknowledged>>,
    /// The running promotion attempts, at most one per node. An attempt is cancelled when its node is killed.
    operators: BTreeMap<NodeId, JoinSet<Option<DecidedPromotion>>>,
    decided: Option<DecidedPromotion>,
}

fn has_repository(node: &Consensus, name: &Name) -> bool {
    node.view().load().tables().repository(name).unwrap().is_some()
}

async fn change(node: Arc<Consensus>, name: Name) -> Option<Acknowledged> {
    let op = Op::CreateRepository { name: name.clone(), settings: Box::new(RepositorySettings::default()) };
    match node.propose(&root(), None, op).await {
        Ok(_) => Some(Acknowledged { name, epoch: node.view().load().meta.cluster_epoch, at: Instant::now() }),
        Err(ProposeError::Unavailable(_) | ProposeError::DisasterRecovery(_) | ProposeError::Stopped) => None,
        Err(error) => panic!("{name}: {error:?}"),
    }
}

/// Promotes `node` the way `flotilla dr promote` does. Returns `None` if the promotion is refused.
async fn promote(node: Arc<Consensus>, by_lease: bool, safe: Vec<Name>) -> Option<DecidedPromotion> {
    let among: BTreeSet<NodeId> = RECOVERY_NODES.map(id).into();
    let mut consent = node.prepare_promotion(&among, false).await.ok()?;
    while by_lease && consent.fenced_in != Some(Duration::ZERO) {
        sleep(consent.fenced_in.expect("all recovery nodes must know of the recovery lease")).await;
        consent = node.reconfirm_promotion(&among, false).await.ok()?;
    }
    node.commit_promotion(promotion(&node, &consent)).await.ok()?;
    Some(DecidedPromotion { node: node.node, at: Instant::now(), safe })
}

impl Simulation {
    async fn begin(seed: u64) -> Self {
        let lease = (seed % 2 == 1).then_some(LEASE);
        let recovery = Recovery { lease, is_ending: false, sync: seed % 4 >= 2 };
        print_line(&format!("seed {seed}: {recovery:?}"));
        // A node that is declared lost has to rejoin, which needs a real process. The long timeout avoids that.
        let group = two_regions_with_timeout(recovery, 60 * LONG_TIMEOUT).await;
        group.nodes.values().for_each(|node| node.state.applied().generation.make_durable().unwrap());
        let (names, changes, operators) = (Vec::new(), JoinSet::new(), BTreeMap::new());
        Self { seed, rng: SeededRng(seed), recovery, group, down: None, names, changes, operators, decided: None }
    }

    async fn inject_random_fault(&mut self) {
        let (near, far) = (id(self.rng.pick(&MAIN_NODES)), id(self.rng.pick(&RECOVERY_NODES)));
        let hub = self.group.hub.clone();
        match self.rng.below(16) {
            0 | 1 => cut_from_main_region(&self.group, &RECOVERY_NODES),
            2 => RECOVERY_NODES
                .into_iter()
                .for_each(|far| MAIN_NODES.into_iter().for_each(|near| hub.cut_one_way(id(near), id(far)))),
            3 => cut_from_main_region(&self.group, &[far.0]),
            4 => hub.cut(far, id(self.rng.pick(&RECOVERY_NODES))),
            5 => hub.cut_one_way(far, near),
            6 => hub.heal(),
            7 => hub.set_delay(Duration::from_millis(self.rng.below(40))),
            8 if self.down.is_none() => {
                let node = self.rng.pick(&[near, far]);
                self.kill(node).await;
                self.down = Some(node);
            }
            9 | 10 => self.restart_killed_node().await,
            _ => {}
        }
    }

    async fn kill(&mut self, node: NodeId) {
        self.collect_decisions();
        self.operators.remove(&node);
        self.group.kill(node).await;
    }

    async fn restart_killed_node(&mut self) {
        if let Some(node) = self.down.take() {
            self.group.start(node).await;
        }
    }

    fn propose_changes(&mut self) {
        for node in self.group.nodes.values() {
            let name: Name = format!("s/r{}", self.names.len()).parse().unwrap();
            self.names.push(name.clone());
            self.changes.spawn(change(node.clone(), name));
        }
    }

    fn attempt_promotions(&mut self) {
        let far: Vec<&Arc<Consensus>> = RECOVERY_NODES.iter().filter_map(|n| self.group.nodes.get(&id(*n))).collect();
        let is_safe = |name: &&Name| far.iter().filter(|node| has_repository(node, name)).count() >= 2;
        let safe: Vec<Name> = self.names.iter().filter(is_safe).cloned().collect();
        for node in &far {
            let operator = self.operators.entry(node.node).or_default();
            if operator.is_empty() && self.rng.below(5) == 0 {
                operator.spawn(promote(Arc::clone(node), self.recovery.lease.is_some(), safe.clone()));
            }
        }
    }

    fn collect_decisions(&mut self) {
        for decided in self.operators.values_mut().filter_map(JoinSet::try_join_next).filter_map(Result::unwrap) {
            let node = decided.node;
            if let Some(first) = self.decided.replace(decided) {
                panic!("seed {}: invariant 15: nodes {} and {node} were both promoted", self.seed, first.node);
            }
        }
    }

    async fn advance(&mut self, time: Duration) {
        sleep(time).await;
        self.collect_decisions();
        let alone = self
            .group
            .nodes
            .values()
            .find(|node| node.restart_reason() == Some(RestartReason::Promoted))
            .map(|node| node.node);
        if let Some(node) = alone {
            self.kill(node).await;
            self.group.start(node).await;
        }
    }

    /// Runs all rounds and checks the invariants. Returns whether a node was promoted.
    async fn run(mut self) -> bool {
        for _ in 0..ROUNDS {
            self.inject_random_fault().await;
            self.propose_changes();
            self.attempt_promotions();
            let time = Duration::from_millis(self.rng.below(3_000));
            self.advance(time).await;
        }
        self.group.hub.heal();
        self.restart_killed_node().await;
        let healed = Instant::now();
        while self.operators.values().any(|operator| !operator.is_empty()) {
            assert!(healed.elapsed() < LONG_TIMEOUT, "seed {}: invariant 17: a promotion does not end", self.seed);
            self.advance(Duration::from_secs(1)).await;
        }
        let changes = timeout(LONG_TIMEOUT, std::mem::take(&mut self.changes).join_all())
            .await
            .expect("invariant 17: all changes must end");
        let acknowledged: Vec<Acknowledged> = changes.into_iter().flatten().collect();
        match &self.decided {
            Some(decided) => self.check_promoted(decided, &acknowledged).await,
            None => self.check_converged(&acknowledged).await,
        }
        self.decided.is_some()
    }

    async fn check_promoted(&self, decided: &DecidedPromotion, acknowledged: &[Acknowledged]) {
        let (seed, node) = (self.seed, &self.group.nodes[&decided.node]);
        for name in &decided.safe {
            assert!(has_repository(node, name), "seed {seed}: {name} was reported as safe, but is lost");
        }
        for Acknowledged { name, epoch, at } in acknowledged {
            let is_old_epoch = *epoch == Epoch(1);
            let must_survive = !is_old_epoch || self.recovery.sync;
            assert!(
                !must_survive || has_repository(node, name),
                "seed {seed}: invariant 3: {name} of {epoch:?} is lost"
            );
            let is_void = is_old_epoch && *at > decided.at;
            assert!(
                !is_void || self.recovery.lease.is_none(),
                "seed {seed}: invariant 15: {name} was acknowledged too late"
            );
        }
        let taken = change(node.clone(), "s/last".parse().unwrap()).await;
        assert!(
            taken.is_some_and(|taken| taken.epoch == Epoch(2)),
            "seed {seed}: invariant 17: the promoted node accepts no change"
        );
    }

    /// Checks a run without a promotion: all nodes converge, so failed attempts have left no node bound by a promise.
    async fn check_converged(&self, acknowledged: &[Acknowledged]) {
        let seed = self.seed;
        self.group.wait_until_applied().await;
        let hash = state_hash(&*self.group.leader().await);
        for node in self.group.nodes.values() {
            assert_eq!(state_hash(node), hash, "seed {seed}: invariant 9: the state of node {} differs", node.node);
            let lost = acknowledged.iter().find(|change| !has_repository(node, &change.name));
            assert_eq!(
                lost.map(|change| &change.name),
                None,
                "seed {seed}: invariant 3: node {} lost a change",
                node.node
            );
        }
    }
}

/// Set `SEEDS=100..900` to try other seeds.
#[test]
fn invariants_hold_under_random_faults_and_concurrent_promotions() {
    let seeds = std::env::var("SEEDS").unwrap_or_else(|_| "0..48".to_owned());
    let (first, end) = seeds.split_once("..").expect("FIRST..END");
    let mut promoted = 0;
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        // Each seed gets its own runtime, so that its nodes stop when the runtime is dropped.
        let runtime = runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let is_promoted = runtime.block_on(async { Simulation::begin(seed).await.run().await });
        print_line(&format!("promoted: {is_promoted}"));
        promoted += u32::from(is_promoted);
    }
    assert!(promoted > 0, "at least one seed must lead to a promotion");
}
