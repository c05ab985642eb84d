//! Founds a cluster and serves a data folder for this crate's tests. The node has the APIs and no background jobs.

use std::{path::Path, sync::Arc, time::Duration};

use flotilla_admin::Admin;
use flotilla_api::ManagementRoutes;
use flotilla_base::{ByteLen, ClusterId};
use flotilla_consensus::{Consensus, ConsensusConfig};
use flotilla_peer::{Health, Peers};
use flotilla_registry::{NodeRecord, NodeState};
use flotilla_runtime::{Host, MemoryBucket, Publisher, TASKS_DEADLINE};
use flotilla_server::{AppState, BoundListeners, HttpConfig, ListenersConfig};
use flotilla_service::{NodeIdentity, Services, ServicesConfig};
use flotilla_state::Founding;
use flotilla_storage::{AlwaysEvictable, BlobConfig, BlobStore, Keyring, Watermarks, data_folder::DataFolder};
use flotilla_transfer::{Origins, Transfer};
use flotilla_upstream::{UpstreamConfig, Upstreams};
use prometheus_client::registry::Registry;

use crate::{RunningNode, StartingNode, root_keys};

pub(crate) const REGION: &str = "us-east-1";
const ACCOUNT: &str = "000000000000";

pub(crate) async fn found(host: &Host, folder: &DataFolder, keyring: &Keyring, consensus: &Consensus) {
    let now = host.clock.now();
    let root = root_keys::load_or_generate(host, &folder.join("credentials")).unwrap();
    let founding = Founding {
        cluster: ClusterId(host.entropy.u64()),
        account_id: ACCOUNT.into(),
        home_region: REGION.into(),
        node: NodeRecord {
            id: folder.record.node,
            name: "n1".into(),
            region: REGION.into(),
            zone: "a".into(),
            max_level: consensus.max_level(),
            state: NodeState::Active,
            joined_at: now,
        },
        root_key: root.into_record(ACCOUNT, keyring, now),
    };
    consensus.found(founding).await.unwrap();
}

/// Implements [`crate::StartNode`]. Founds a cluster if the folder has none.
pub(crate) fn start(host: Host, folder: DataFolder, region: String, max_level: u16) -> StartingNode {
    Box::pin(async move {
        let (node, mut registry) = (folder.record.node, Registry::default());
        let keyring = Arc::new(folder.keyring(&host)()?);
        let mut parts = flotilla_consensus::ConsensusParts::alone(
            node,
            host.clone(),
            folder.path().to_owned(),
            ConsensusConfig::default(),
        );
        parts.max_level = max_level;
        let consensus = Consensus::start(parts, &mut registry).await?;
        let view = consensus.view();
        if !view.load().is_founded() {
            found(&host, &folder, &keyring, &consensus).await;
        }
        let blobs = open_blobs(&host, &folder.join("blobs")).await;
        let upstreams = UpstreamConfig { is_drill: true, ..UpstreamConfig::default() };
        let upstreams = Upstreams::new(host.clone(), upstreams, &mut registry)?;
        let origins = Arc::new(Origins::new(view.clone(), upstreams.clone(), keyring.clone()));
        let parts =
            flotilla_transfer::TransferParts::alone(node, host.clone(), blobs.clone(), origins.clone(), view.clone());
        let cluster = view.load().meta.cluster.unwrap();
        let parts = flotilla_service::Parts {
            keys: flotilla_service::DataKeys::start(&host, view.clone(), keyring.clone(), &blobs, None),
            node: NodeIdentity { node, name: "n1".into(), cluster, region, version: "0" },
            host: host.clone(),
            view: view.clone(),
            consensus: consensus.clone(),
            transfer: Transfer::new(parts, &mut registry),
            origins,
            upstreams,
            blobs: blobs.clone(),
            keyring,
            peers: Peers::none(view),
            health: Publisher::new(Health::default()).1,
        };
        // The node has lost every object that a test records.
        parts.transfer.use_buckets(Arc::new(|_| Ok(Arc::new(MemoryBucket::default()))));
        let services = Services::new(&parts, ServicesConfig::default(), &mut registry);
        let admin = Admin::new(&parts, &services.audit, &mut registry);
        let http = HttpConfig { listen: vec!["127.0.0.1:0".parse()?], drain_delay_seconds: 0, ..HttpConfig::default() };
        let config = ListenersConfig { http, ..ListenersConfig::default() };
        let bound = BoundListeners::bind(config.clone())?.with_socket(&folder.join("admin.sock"));
        let server =
            bound.serve(AppState::new(services, admin, host.clone(), config, registry), &ManagementRoutes).await;
        Ok(RunningNode {
            host: host.clone(),
            consensus: consensus.clone(),
            blobs,
            address: server.addresses()[0],
            stop: Box::pin(async move {
                server.drain().await;
                host.tasks.begin_drain();
                consensus.stop().await;
                host.tasks.finish(TASKS_DEADLINE).await;
                drop(folder);
            }),
        })
    })
}

pub(crate) async fn open_blobs(host: &Host, dir: &Path) -> BlobStore {
    let config = BlobConfig {
        dir: dir.to_owned(),
        max_bytes: ByteLen::gib(1),
        reserve: ByteLen(0),
        verify_interval: Duration::from_secs(3600),
        reuse_after: Duration::from_secs(60),
        watermarks: Watermarks::default(),
    };
    BlobStore::open(host.clone(), config, Arc::new(AlwaysEvictable), &mut Registry::default()).await.unwrap()
}
