//! Two regions whose links break and whose nodes die, by seed, while all take changes and operators promote whom they please,
//! several at once and whether anything is lost or not (3, 9, 15, 17).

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
    dice::Dice,
    group::{Group, LONG, id, root, say},
    promotion::promotion,
    regions::{FAR, NEAR, cut, two_regions_that_wait},
    world::state_hash,
};
use crate::{Consensus, ProposeError, Turn};

const ROUNDS: u64 = 40;
/// The shortest that there is: a promotion has to fit between two faults.
const LEASE: Duration = Duration::from_secs(10);

struct Acknowledged {
    name: Name,
    /// Of the node that did so.
    epoch: Epoch,
    at: Instant,
}

struct Decided {
    node: NodeId,
    at: Instant,
    /// What two nodes of its region had applied when it was asked for, which `flotilla dr status` calls safe.
    safe: Vec<Name>,
}

struct Disaster {
    seed: u64,
    dice: Dice,
    recovery: Recovery,
    group: Group,
    down: Option<NodeId>,
    names: Vec<Name>,
    changes: JoinSet<Option<Acknowledged>>,
    /// One at each node at most; it ends with the node's process.
    operators: BTreeMap<NodeId, JoinSet<Option<Decided>>>,
    decided: Option<Decided>,
}

fn has(node: &Consensus, name: &Name) -> bool {
    node.view().load().tables().repository(name).unwrap().is_some()
}

async fn change(node: Arc<Consensus>, name: Name) -> Option<Acknowledged> {
    let op = Op::CreateRepository { name: name.clone(), settings: Box::new(RepositorySettings::default()) };
    match node.propose(&root(), None, op).await {
        Ok(_) => Some(Acknowledged { name, epoch: node.view().load().meta.cluster_epoch, at: Instant::now() }),
        Err(ProposeError::Unavailable(_) | ProposeError::Apart(_) | ProposeError::Stopped) => None,
        Err(error) => panic!("{name}: {error:?}"),
    }
}

/// As `flotilla dr promote` does it; `None` when it is refused.
async fn promote(node: Arc<Consensus>, by_lease: bool, safe: Vec<Name>) -> Option<Decided> {
    let among: BTreeSet<NodeId> = FAR.map(id).into();
    let mut consent = node.stand(&among, false).await.ok()?;
    while by_lease && consent.fenced_in != Some(Duration::ZERO) {
        sleep(consent.fenced_in.expect("all know of the lease")).await;
        consent = node.stand_again(&among, false).await.ok()?;
    }
    node.go_on(promotion(&node, &consent)).await.ok()?;
    Some(Decided { node: node.node, at: Instant::now(), safe })
}

impl Disaster {
    async fn begin(seed: u64) -> Self {
        let lease = (seed % 2 == 1).then_some(LEASE);
        let recovery = Recovery { lease, is_ending: false, sync: seed % 4 >= 2 };
        say(&format!("seed {seed}: {recovery:?}"));
        // Who is given up as lost has to join again, which takes a process.
        let group = two_regions_that_wait(recovery, 60 * LONG).await;
        group.nodes.values().for_each(|node| node.state.applied().generation.durable().unwrap());
        let (names, changes, operators) = (Vec::new(), JoinSet::new(), BTreeMap::new());
        Self { seed, dice: Dice(seed), recovery, group, down: None, names, changes, operators, decided: None }
    }

    async fn fault(&mut self) {
        let (near, far) = (id(self.dice.pick(&NEAR)), id(self.dice.pick(&FAR)));
        let hub = self.group.hub.clone();
        match self.dice.roll(16) {
            0 | 1 => cut(&self.group, &FAR),
            2 => FAR.into_iter().for_each(|far| NEAR.into_iter().for_each(|near| hub.cut_one_way(id(near), id(far)))),
            3 => cut(&self.group, &[far.0]),
            4 => hub.cut(far, id(self.dice.pick(&FAR))),
            5 => hub.cut_one_way(far, near),
            6 => hub.heal(),
            7 => hub.set_delay(Duration::from_millis(self.dice.roll(40))),
            8 if self.down.is_none() => {
                let node = self.dice.pick(&[near, far]);
                self.kill(node).await;
                self.down = Some(node);
            }
            9 | 10 => self.bring_back().await,
            _ => {}
        }
    }

    async fn kill(&mut self, node: NodeId) {
        self.note_decisions();
        self.operators.remove(&node);
        self.group.kill(node).await;
    }

    async fn bring_back(&mut self) {
        if let Some(node) = self.down.take() {
            self.group.start(node).await;
        }
    }

    fn ask_for_changes(&mut self) {
        for node in self.group.nodes.values() {
            let name: Name = format!("s/r{}", self.names.len()).parse().unwrap();
            self.names.push(name.clone());
            self.changes.spawn(change(node.clone(), name));
        }
    }

    fn ask_for_promotions(&mut self) {
        let far: Vec<&Arc<Consensus>> = FAR.iter().filter_map(|n| self.group.nodes.get(&id(*n))).collect();
        let is_safe = |name: &&Name| far.iter().filter(|node| has(node, name)).count() >= 2;
        let safe: Vec<Name> = self.names.iter().filter(is_safe).cloned().collect();
        for node in &far {
            let operator = self.operators.entry(node.node).or_default();
            if operator.is_empty() && self.dice.roll(5) == 0 {
                operator.spawn(promote(Arc::clone(node), self.recovery.lease.is_some(), safe.clone()));
            }
        }
    }

    fn note_decisions(&mut self) {
        for decided in self.operators.values_mut().filter_map(JoinSet::try_join_next).filter_map(Result::unwrap) {
            let node = decided.node;
            if let Some(first) = self.decided.replace(decided) {
                panic!("seed {}: 15: nodes {} and {node} both go on", self.seed, first.node);
            }
        }
    }

    async fn pass(&mut self, time: Duration) {
        sleep(time).await;
        self.note_decisions();
        let alone = self.group.nodes.values().find(|node| node.turn() == Some(Turn::Alone)).map(|node| node.node);
        if let Some(node) = alone {
            self.kill(node).await;
            self.group.start(node).await;
        }
    }

    /// Whether somebody was promoted.
    async fn live(mut self) -> bool {
        for _ in 0..ROUNDS {
            self.fault().await;
            self.ask_for_changes();
            self.ask_for_promotions();
            let time = Duration::from_millis(self.dice.roll(3_000));
            self.pass(time).await;
        }
        self.group.hub.heal();
        self.bring_back().await;
        let healed = Instant::now();
        while self.operators.values().any(|operator| !operator.is_empty()) {
            assert!(healed.elapsed() < LONG, "seed {}: 17: a promotion does not end", self.seed);
            self.pass(Duration::from_secs(1)).await;
        }
        let changes = timeout(LONG, std::mem::take(&mut self.changes).join_all()).await.expect("17: changes end");
        let acknowledged: Vec<Acknowledged> = changes.into_iter().flatten().collect();
        match &self.decided {
            Some(decided) => self.check_promoted(decided, &acknowledged).await,
            None => self.check_whole(&acknowledged).await,
        }
        self.decided.is_some()
    }

    async fn check_promoted(&self, decided: &Decided, acknowledged: &[Acknowledged]) {
        let (seed, node) = (self.seed, &self.group.nodes[&decided.node]);
        for name in &decided.safe {
            assert!(has(node, name), "seed {seed}: {name} was safe, and is lost");
        }
        for Acknowledged { name, epoch, at } in acknowledged {
            let is_of_before = *epoch == Epoch(1);
            let is_promised = !is_of_before || self.recovery.sync;
            assert!(!is_promised || has(node, name), "seed {seed}: 3: {name} of {epoch:?} is lost");
            let is_void = is_of_before && *at > decided.at;
            assert!(!is_void || self.recovery.lease.is_none(), "seed {seed}: 15: {name} was acknowledged too late");
        }
        let taken = change(node.clone(), "s/last".parse().unwrap()).await;
        assert!(taken.is_some_and(|taken| taken.epoch == Epoch(2)), "seed {seed}: 17: no change is taken");
    }

    /// Promotions that came to nothing have left nobody bound.
    async fn check_whole(&self, acknowledged: &[Acknowledged]) {
        let seed = self.seed;
        self.group.settled().await;
        let hash = state_hash(&*self.group.leader().await);
        for node in self.group.nodes.values() {
            assert_eq!(state_hash(node), hash, "seed {seed}: 9: node {}", node.node);
            let lost = acknowledged.iter().find(|change| !has(node, &change.name));
            assert_eq!(lost.map(|change| &change.name), None, "seed {seed}: 3: node {}", node.node);
        }
    }
}

/// `SEEDS=100..900` tries others.
#[test]
fn two_regions_weather_disasters_and_their_operators() {
    let seeds = std::env::var("SEEDS").unwrap_or_else(|_| "0..48".to_owned());
    let (first, end) = seeds.split_once("..").expect("FIRST..END");
    let mut promoted = 0;
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        // The nodes of one seed end with its runtime.
        let runtime = runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let is_promoted = runtime.block_on(async { Disaster::begin(seed).await.live().await });
        say(&format!("promoted: {is_promoted}"));
        promoted += u32::from(is_promoted);
    }
    assert!(promoted > 0, "nothing was tried");
}
