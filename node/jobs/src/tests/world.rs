//! A stand-in for Raft: one replicated state that all test nodes share and propose to.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use bytes::Bytes;
use flotilla_base::{
    BootId, ClusterId, LogIndex, NodeId, OpId, Timestamp,
    store::{InMemoryStore, Store},
};
use flotilla_consensus::ProposeError;
use flotilla_registry::{
    Encrypted, Member, NodeRecord, NodeState, Refusal,
    access::{AccessKey, PrincipalArn},
    cache_rule::CacheRule,
};
use flotilla_runtime::{BoxFuture, Published, Publisher};
use flotilla_state::{
    Authority, Command, CommandBatch, Founding, JoinToken, MAX_LEVEL, Op, Overlay, Reply, View, apply,
};

use super::N1;
use crate::{Propose, RaftGroup};

const START: Timestamp = Timestamp(1_800_000_000_000);

/// The shared state. Every node sees each change immediately.
pub(crate) struct World {
    pub(super) store: Arc<InMemoryStore>,
    view: Publisher<View>,
    pub(crate) views: Published<View>,
    applied: Mutex<u64>,
    /// The simulated time of the state and of every node's clock, in milliseconds.
    pub(crate) now: Arc<AtomicU64>,
    pub(crate) is_cut_off: AtomicBool,
    pub(super) fails_proposals: AtomicBool,
    /// An operation to run when a node next waits for a barrier.
    pub(super) at_next_barrier: Mutex<Option<Op>>,
}

/// One node's handle on the simulated Raft group. The first node is the leader.
pub(super) struct GroupMember {
    pub(super) node: NodeId,
    pub(super) world: Arc<World>,
}

impl World {
    pub(crate) fn new() -> Arc<Self> {
        Self::at_level(MAX_LEVEL)
    }

    pub(crate) fn at_level(level: u16) -> Arc<Self> {
        let store = Arc::new(InMemoryStore::default());
        let (view, views) = Publisher::new(View::load(store.clone()).unwrap());
        let world = Self {
            store,
            view,
            views,
            applied: Mutex::new(0),
            now: Arc::new(START.0.into()),
            is_cut_off: AtomicBool::new(false),
            fails_proposals: AtomicBool::new(false),
            at_next_barrier: Mutex::new(None),
        };
        for op in [
            Op::Found(Box::new(Founding {
                cluster: ClusterId(7),
                account_id: "000000000000".into(),
                home_region: "r".into(),
                node: NodeRecord { max_level: level, ..record(N1, "r") },
                root_key: AccessKey {
                    id: "FLOTILLA0001".into(),
                    principal: PrincipalArn::root("000000000000"),
                    secret: Encrypted { key_id: 1, bytes: vec![1] },
                    generation: 1,
                    enabled: true,
                    created_at: START,
                },
            })),
            Op::CreateCacheRule(Box::new(rule())),
            Op::PutAuthority(Box::new(Authority {
                id: 1,
                certificate: Bytes::from_static(b"DER"),
                key: Encrypted { key_id: 1, bytes: vec![1] },
                not_after: Timestamp(START.0 * 2),
                retired: false,
            })),
            Op::PutJoinToken(Box::new(JoinToken {
                id: "t".into(),
                hash: [1; 32],
                created_at: START,
                expires_at: Timestamp(START.0 * 2),
                uses_left: 10,
                name: None,
                network: None,
                approve: false,
            })),
        ] {
            world.run(op).unwrap();
        }
        Arc::new(world)
    }

    pub(crate) fn run(&self, op: Op) -> Reply {
        let mut applied = self.applied.lock().unwrap();
        *applied += 1;
        let id = OpId { node: N1, boot: BootId(1), seq: *applied };
        let by = PrincipalArn::root("000000000000");
        let command = Command { id, acked_below: *applied, by, idempotency: None, op };
        let entry =
            CommandBatch { at: Timestamp(self.now.load(Ordering::Relaxed)), commands: vec![command] }.encode().unwrap();
        let mut overlay = Overlay::over(&*self.store).unwrap();
        let reply = apply(&mut overlay, &entry).unwrap().remove(0);
        let (batch, changes, _) = overlay.finish(LogIndex(*applied), None);
        self.store.write(batch).unwrap();
        self.view.publish(self.views.load().after(LogIndex(*applied), changes).unwrap());
        reply
    }
}

impl Propose for World {
    fn propose(&self, op: Op) -> BoxFuture<'_, Result<(), ProposeError>> {
        let reply = if self.fails_proposals.load(Ordering::Relaxed) { Err(Refusal::Moved) } else { self.run(op) };
        Box::pin(std::future::ready(reply.map(drop).map_err(ProposeError::Refused)))
    }
}

impl Propose for GroupMember {
    fn propose(&self, op: Op) -> BoxFuture<'_, Result<(), ProposeError>> {
        self.world.propose(op)
    }
}

impl RaftGroup for GroupMember {
    fn is_leader(&self) -> bool {
        self.node == N1
    }

    fn is_clock_wrong(&self) -> bool {
        false
    }

    fn barrier(&self) -> BoxFuture<'_, bool> {
        let meanwhile = self.world.at_next_barrier.lock().unwrap().take();
        if let Some(op) = meanwhile {
            self.world.run(op).unwrap();
        }
        Box::pin(std::future::ready(!self.world.is_cut_off.load(Ordering::Relaxed)))
    }
}

pub(super) fn record(id: NodeId, region: &str) -> NodeRecord {
    NodeRecord {
        id,
        name: format!("n{}", id.0),
        region: region.into(),
        zone: format!("z{}", id.0),
        max_level: MAX_LEVEL,
        state: NodeState::Active,
        joined_at: START,
    }
}

pub(super) fn member(id: NodeId) -> Member {
    Member {
        node: id,
        peer_addresses: vec![format!("n{}.example:7100", id.0)],
        http_addresses: Vec::new(),
        spki: [u8::try_from(id.0).unwrap(); 32],
        authority: 1,
        serial: id.0,
        certificate_not_after: Timestamp(START.0 * 2),
        weight: 1,
        dr: false,
        maintenance_until: None,
        placed: 0,
    }
}

fn rule() -> CacheRule {
    CacheRule {
        prefix: "hub".parse().unwrap(),
        upstream_url: "registry.invalid".into(),
        upstream_host: "registry.invalid".into(),
        upstream_prefix: None,
        upstream_prefix_sent: None,
        upstream_registry: None,
        credential_arn: None,
        custom_role_arn: None,
        created_at: START,
        updated_at: START,
        version: 0,
        revalidate_after: None,
        is_default: false,
    }
}
