//! The parts of a standalone test node: a single-member Raft group, a keyring and a blob store.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use flotilla_base::{ByteLen, ClusterId, NodeId, Timestamp};
use flotilla_consensus::{Consensus, ConsensusConfig, ConsensusParts};
use flotilla_peer::{Health, MemoryNetwork, PeerHealth, Peers};
use flotilla_registry::{
    NodeRecord, NodeState,
    access::{AccessKey, Action, PrincipalArn},
};
use flotilla_runtime::{Host, MemoryDisk, Publisher};
use flotilla_state::{Founding, MAX_LEVEL};
use flotilla_storage::{AlwaysEvictable, BlobConfig, BlobStore, ExportedKeys, Keyring, Watermarks};
use flotilla_transfer::{Origins, Transfer};
use flotilla_upstream::{UpstreamConfig, Upstreams};
use prometheus_client::registry::Registry;

use crate::{ACCESS_KEY_PURPOSE, Audit, AuditConfig, Caller, NodeIdentity, Permit};

pub const ACCOUNT: &str = "123456789012";

pub struct Machine {
    /// The disk of the log and the blobs.
    pub disk: Arc<MemoryDisk>,
    pub host: Host,
    pub registry: Registry,
    pub consensus: Arc<Consensus>,
    pub keyring: Arc<Keyring>,
    pub blobs: BlobStore,
    pub upstreams: Upstreams,
    pub origins: Arc<Origins>,
    pub dir: tempfile::TempDir,
}

impl Machine {
    /// Starts the parts. Pass another node's `keys` if this node must decrypt that node's data.
    pub async fn start(id: NodeId, keys: Option<&ExportedKeys>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        // Use an in-memory disk: a busy machine can take seconds to sync, and a proposal times out after five.
        let disk = Arc::new(MemoryDisk::default());
        let host = Host { disk: disk.clone(), ..Host::system() };
        let mut registry = Registry::default();
        let parts = ConsensusParts::alone(id, host.clone(), dir.path().join("consensus"), ConsensusConfig::default());
        let consensus = Consensus::start(parts, &mut registry).await.unwrap();
        let folder = dir.path().join("keyring");
        let keyring = match keys {
            Some(keys) => Keyring::open_or_import(&host, &folder, None, keys),
            None => Keyring::open_or_create(&host, &folder),
        };
        let keyring = Arc::new(keyring.unwrap());
        consensus.found(founding(id, &host, &keyring)).await.unwrap();
        let blobs = BlobConfig {
            dir: dir.path().join("blobs"),
            max_bytes: ByteLen::gib(1),
            reserve: ByteLen(0),
            verify_interval: Duration::from_secs(3600),
            reuse_after: Duration::from_secs(60),
            watermarks: Watermarks::default(),
        };
        let blobs = BlobStore::open(host.clone(), blobs, Arc::new(AlwaysEvictable), &mut registry).await.unwrap();
        let upstreams = Upstreams::new(host.clone(), UpstreamConfig::default(), &mut registry).unwrap();
        let origins = Arc::new(Origins::new(consensus.view(), upstreams.clone(), keyring.clone()));
        Self { host, registry, consensus, keyring, blobs, upstreams, origins, dir, disk }
    }
}

/// A [`Machine`] with an audit log and a port on an in-memory network. The test mounts the protocols that it needs.
pub struct NetworkedMachine {
    /// The disk of the log and the blobs.
    pub disk: Arc<MemoryDisk>,
    pub parts: crate::Parts,
    pub audit: Arc<Audit>,
    health: Publisher<Health>,
    _dir: tempfile::TempDir,
}

impl NetworkedMachine {
    pub async fn start(hub: &MemoryNetwork, id: NodeId, keys: Option<&ExportedKeys>) -> Self {
        let machine = Machine::start(id, keys).await;
        let Machine { host, mut registry, consensus, keyring, blobs, upstreams, origins, dir, disk } = machine;
        let view = consensus.view();
        let transfer =
            flotilla_transfer::TransferParts::alone(id, host.clone(), blobs.clone(), origins.clone(), view.clone());
        let (health, heard) = Publisher::new(Health::default());
        let parts = crate::Parts {
            keys: crate::DataKeys::start(&host, view.clone(), keyring.clone(), &blobs, None),
            node: identity(id),
            // Use the real disk: the audit log reads file modification times, which the in-memory disk does not track.
            host: Host { disk: Host::system().disk, ..host },
            view: view.clone(),
            consensus,
            transfer: Transfer::new(transfer, &mut registry),
            origins,
            upstreams,
            blobs,
            keyring,
            peers: Peers::new(hub.port(id), view),
            health: heard,
        };
        let audit =
            Audit::start(&parts.for_access(), &AuditConfig::default(), Some(dir.path().join("audit")), &mut registry);
        Self { parts, audit, health, disk, _dir: dir }
    }

    /// Reports every other node as healthy.
    pub fn hears_all(&self) {
        self.health.publish(Health::default());
    }

    /// Marks the node `id` as suspect, as the failure detector would.
    pub fn hears_not(&self, id: NodeId) {
        let silent = PeerHealth { suspect: true, ..PeerHealth::default() };
        self.health.publish(Health::new(BTreeMap::from([(id, silent)])));
    }
}

/// Makes a permit without an access check.
pub fn unchecked_permit(caller: &Caller, action: Action) -> Permit<'_> {
    Permit::for_test(caller, action)
}

pub fn identity(id: NodeId) -> NodeIdentity {
    NodeIdentity { node: id, name: name(id), cluster: ClusterId(1), region: "eu".into(), version: "0" }
}

pub fn record(id: NodeId) -> NodeRecord {
    NodeRecord {
        id,
        name: name(id),
        region: "eu".into(),
        zone: "a".into(),
        max_level: MAX_LEVEL,
        state: NodeState::Active,
        joined_at: Timestamp::default(),
    }
}

fn name(id: NodeId) -> String {
    format!("n{}", id.0)
}

fn founding(id: NodeId, host: &Host, keyring: &Keyring) -> Founding {
    Founding {
        cluster: ClusterId(1),
        account_id: ACCOUNT.into(),
        home_region: "eu".into(),
        node: record(id),
        root_key: AccessKey {
            id: "AKIA0000000000000000".into(),
            principal: PrincipalArn::root(ACCOUNT),
            secret: keyring.encrypt(ACCESS_KEY_PURPOSE, b"secret"),
            generation: 1,
            enabled: true,
            created_at: host.clock.now(),
        },
    }
}
