//! Test fixture: one node with an in-memory disk and in-memory state stores. A simulated crash loses everything that
//! was not synced.

use std::{
    collections::BTreeMap,
    io,
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use flotilla_base::{
    ByteLen, ClusterId, NodeId, Timestamp,
    store::{Batch, InMemoryStore, Row, Rows, Store, StoreError, Table},
};
use flotilla_registry::{
    Encrypted, NodeRecord, NodeState,
    access::{AccessKey, PrincipalArn},
    cache_rule::CacheRule,
};
use flotilla_runtime::{Blocking, Clock, Entropy, Host, MemoryDisk, Tasks};
use flotilla_state::{Founding, MAX_LEVEL, Op, Outcome};
use prometheus_client::registry::Registry;

use crate::{
    Consensus, ConsensusConfig, ConsensusParts, ProposeError, StartError, start,
    state_machine::store_factory::StoreFactory,
};

pub const NODE: NodeId = NodeId(7);
pub const NOON: u64 = 1_800_000_000_000;

#[derive(Clone, Default)]
pub struct Stores(Arc<Mutex<BTreeMap<u64, MemoryStore>>>);

/// A failure to inject into an open store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StoreFault {
    Damage,
    Panic,
    /// A full disk, which is a temporary failure and not damage.
    Full,
    /// An earlier read has found damage, so writes fail.
    FoundDamage,
    /// The disk answers a scan of all rows with `EIO`.
    Unreadable,
}

#[derive(Clone, Default)]
pub struct MemoryStore {
    live: InMemoryStore,
    durable: Arc<Mutex<InMemoryStore>>,
    damaged: bool,
    fault: Arc<Mutex<Option<StoreFault>>>,
    size: Arc<AtomicU64>,
}

fn copy(from: &InMemoryStore) -> InMemoryStore {
    let to = InMemoryStore::default();
    for table in 0..=u8::MAX {
        let mut from_key = Vec::new();
        loop {
            let page = from.page(Table(table), &from_key, 1000).unwrap();
            let Some((last, _)) = page.last() else { break };
            from_key = [last.as_ref(), &[0]].concat();
            let mut batch = Batch::default();
            for (key, value) in page {
                batch.put(Table(table), key, value);
            }
            to.write(batch).unwrap();
        }
    }
    to
}

impl Rows for MemoryStore {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if self.damaged {
            return Err(StoreError::Corrupt { table, reason: "made by the test".into() });
        }
        let fault = *self.fault.lock().unwrap();
        match fault {
            None | Some(StoreFault::FoundDamage | StoreFault::Unreadable) => self.live.get(table, key),
            Some(StoreFault::Damage) => Err(StoreError::Corrupt { table, reason: "made by the test".into() }),
            Some(StoreFault::Panic) => panic!("made by the test"),
            Some(StoreFault::Full) => {
                Err(StoreError::Io { operation: "read", source: io::ErrorKind::StorageFull.into() })
            }
        }
    }

    fn page(&self, table: Table, from: &[u8], limit: usize) -> Result<Vec<Row>, StoreError> {
        self.live.page(table, from, limit)
    }
}

impl Store for MemoryStore {
    fn write(&self, batch: Batch) -> Result<(), StoreError> {
        if *self.fault.lock().unwrap() == Some(StoreFault::FoundDamage) {
            return Err(StoreError::Io { operation: "write", source: io::ErrorKind::InvalidData.into() });
        }
        self.live.write(batch)
    }

    fn make_durable(&self) -> Result<(), StoreError> {
        *self.durable.lock().unwrap() = copy(&self.live);
        Ok(())
    }

    fn freeze(&self) -> Result<Box<dyn Rows>, StoreError> {
        if *self.fault.lock().unwrap() == Some(StoreFault::Unreadable) {
            return Err(StoreError::Io { operation: "read", source: io::Error::from_raw_os_error(5) });
        }
        self.live.freeze()
    }

    fn size(&self) -> ByteLen {
        ByteLen(self.size.load(Ordering::Relaxed))
    }
}

impl Stores {
    pub fn crash(&self) -> Self {
        let stores = self.0.lock().unwrap();
        let after = |store: &MemoryStore| {
            let kept = store.durable.lock().unwrap();
            MemoryStore { live: copy(&kept), durable: Arc::new(copy(&kept).into()), ..MemoryStore::default() }
        };
        Self(Arc::new(Mutex::new(stores.iter().map(|(number, store)| (*number, after(store))).collect())))
    }

    pub fn damage(&self) {
        for store in self.0.lock().unwrap().values_mut() {
            store.damaged = true;
        }
    }

    pub fn inject_fault(&self, fault: Option<StoreFault>) {
        for store in self.0.lock().unwrap().values() {
            *store.fault.lock().unwrap() = fault;
        }
    }

    pub fn set_size(&self, size: ByteLen) {
        for store in self.0.lock().unwrap().values() {
            store.size.store(size.0, Ordering::Relaxed);
        }
    }

    pub fn count(&self) -> usize {
        self.0.lock().unwrap().len()
    }
}

impl StoreFactory for Stores {
    fn open(&self, generation: u64) -> Result<Arc<dyn Store>, StoreError> {
        Ok(Arc::new(self.0.lock().unwrap().entry(generation).or_default().clone()))
    }

    fn generations(&self) -> io::Result<Vec<u64>> {
        Ok(self.0.lock().unwrap().keys().copied().collect())
    }

    fn discard(&self, generation: u64) -> io::Result<()> {
        self.0.lock().unwrap().remove(&generation).map(drop).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn set_aside(&self, generation: u64) -> io::Result<PathBuf> {
        self.discard(generation).map(|()| PathBuf::from("aside"))
    }

    fn machine_boot(&self) -> Option<Vec<u8>> {
        Some(b"boot".to_vec())
    }
}

/// The parts of a node that persist across restarts: its disk, state stores, clock and configuration.
#[derive(Clone)]
pub struct Machine {
    pub node: NodeId,
    pub disk: MemoryDisk,
    pub stores: Stores,
    pub clock: Arc<AtomicU64>,
    /// Whether moving the clock is a jump of the clock, and not the passing of time.
    pub clock_may_jump: bool,
    pub config: ConsensusConfig,
}

impl Machine {
    pub fn new(node: NodeId) -> Self {
        let config = ConsensusConfig { compact_after: ByteLen::mib(64), ..ConsensusConfig::default() };
        let clock = Arc::new(AtomicU64::new(NOON));
        Self { node, disk: MemoryDisk::default(), stores: Stores::default(), clock, clock_may_jump: false, config }
    }

    pub fn host(&self) -> Host {
        Host {
            clock: Clock::Simulated(self.clock.clone()),
            entropy: Entropy::Seeded(Arc::new(1.into())),
            blocking: Blocking::Inline,
            disk: Arc::new(self.disk.clone()),
            tasks: Tasks::default(),
        }
    }

    pub fn dir() -> PathBuf {
        PathBuf::from("/node")
    }

    pub async fn start(&self) -> Result<Arc<Consensus>, StartError> {
        self.start_with(ConsensusParts::alone(self.node, self.host(), Self::dir(), self.config.clone())).await
    }

    pub async fn start_with(&self, parts: ConsensusParts) -> Result<Arc<Consensus>, StartError> {
        start::start(parts, Arc::new(self.stores.clone()), &mut Registry::default()).await
    }

    pub async fn founded(&self) -> Arc<Consensus> {
        let consensus = self.start().await.unwrap();
        consensus.found(founding(self.node)).await.unwrap();
        consensus
    }

    /// Returns this machine as it would be after a power loss.
    pub fn crash(&self, seed: Option<u64>) -> Self {
        Self { disk: self.disk.crash(seed), stores: self.stores.crash(), ..self.clone() }
    }

    pub fn advance(&self, ms: i64) {
        self.clock.fetch_add(ms.cast_unsigned(), Ordering::Relaxed);
    }
}

pub fn founding(node: NodeId) -> Founding {
    let account_id = "123456789012".to_owned();
    Founding {
        cluster: ClusterId(9),
        home_region: "eu-central-1".into(),
        node: NodeRecord {
            id: node,
            name: "n1".into(),
            region: "eu-central-1".into(),
            zone: "a".into(),
            max_level: MAX_LEVEL,
            state: NodeState::Active,
            joined_at: Timestamp(NOON),
        },
        root_key: AccessKey {
            id: "AKIA0000000000000000".into(),
            principal: PrincipalArn::root(&account_id),
            secret: Encrypted { key_id: 1, bytes: vec![1; 32] },
            generation: 1,
            enabled: true,
            created_at: Timestamp(NOON),
        },
        account_id,
    }
}

pub fn rule(prefix: &str) -> Op {
    Op::CreateCacheRule(Box::new(CacheRule {
        prefix: prefix.parse().unwrap(),
        upstream_url: "registry-1.docker.io".into(),
        upstream_host: "registry-1.docker.io".into(),
        upstream_prefix: None,
        upstream_prefix_sent: None,
        upstream_registry: None,
        credential_arn: None,
        custom_role_arn: None,
        created_at: Timestamp(0),
        updated_at: Timestamp(0),
        version: 0,
        revalidate_after: None,
        is_default: false,
    }))
}

pub async fn create(consensus: &Consensus, prefix: &str) -> Result<Outcome, ProposeError> {
    consensus.propose(&PrincipalArn::root("123456789012"), None, rule(prefix)).await
}

pub fn has_rule(consensus: &Consensus, prefix: &str) -> bool {
    consensus.view().load().rules.get(&prefix.parse().unwrap()).is_some()
}

pub fn state_hash(consensus: &Consensus) -> flotilla_state::StateHash {
    consensus.view().load().tables().hash().unwrap()
}
