//! Assembles a node from the other crates, lowest layer first. Everything that differs between a real machine and a
//! simulation is passed in through `Host`.

pub(crate) mod external_keys;
pub(crate) mod peer_port;
pub(crate) mod root_recorder;
pub(crate) mod storage_limit;
pub(crate) mod upstream_budget;

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use flotilla_admin::{Admin, BacklogSource, CopyProgress, ReplicaBacklog};
use flotilla_base::{ByteLen, ClusterId};
use flotilla_consensus::{Consensus, ProposeError};
use flotilla_jobs::{
    BucketJob, BucketParts, Collection, CollectionParts, Conversion, ConversionParts, CopyCounts, CrossRegionLimiter,
    Events, EventsParts, Post, Remotes, RemotesParts, Replicas, Replication, ReplicationParts, ScanningParts, Scrub,
    SigningParts, register_job_metrics, spawn_budget_eviction, spawn_expiry_job, spawn_key_rotation,
    spawn_lifecycle_job, spawn_migration_job, spawn_retention_job, spawn_scanning_jobs, spawn_signing_job,
    spawn_warming_job, spawn_watermark_eviction,
};
use flotilla_peer::{Health, Peers, Router};
use flotilla_recovery::{divergence, root_keys};
use flotilla_registry::{NodeRecord, NodeState, Refusal, access::PrincipalArn};
use flotilla_runtime::{Host, Publisher};
use flotilla_service::{DataKeys, NodeIdentity, Services, ServicesConfig};
use flotilla_state::{Founding, Op};
use flotilla_storage::{BlobConfig, BlobStore, Keyring, data_folder::DataFolder};
use flotilla_transfer::{EvictionPolicy, Origins, Transfer};
use flotilla_upstream::{EnvironmentProxies, UpstreamConfig, Upstreams};
use prometheus_client::registry::Registry;

use crate::{
    Config, StartError,
    assemble::{peer_port::PeerPort, root_recorder::RootRecorder},
    member::{
        Addresses, Membership, MembershipUpkeep, Rejoin, foreign_seeds, maintenance, rolled_back_logs,
        settling_in::{self, SettlingIn},
    },
};

/// The default share of the disk kept free for metadata. At least [`MIN_RESERVE`] is kept free.
const RESERVE_PERCENT: u64 = 5;
const MIN_RESERVE: ByteLen = ByteLen::gib(4);

/// An assembled node that does not serve clients yet.
pub struct AssembledNode {
    pub consensus: Arc<Consensus>,
    pub services: Arc<Services>,
    pub admin: Admin,
    pub blobs: BlobStore,
    /// The port for traffic between nodes, which is already serving. `None` for a standalone node.
    pub port: Option<PeerPort>,
    /// `None` for a standalone node.
    pub rejoin: Option<Rejoin>,
    pub registry: Registry,
    pub storage_max: ByteLen,
    pub upstreams: Upstreams,
    /// Whether this start created the cluster.
    pub founded: bool,
}

/// The facts about the running process that a node needs.
pub struct ProcessContext {
    /// The addresses on which this node listens. It refuses to use them as an upstream, so that it never sends requests
    /// to itself.
    pub own_addresses: Vec<SocketAddr>,
    pub proxies: EnvironmentProxies,
    /// The addresses at which peers and clients reach this node.
    pub addresses: Addresses,
    /// The highest level that this program supports.
    pub max_level: u16,
}

/// The options for starting a node: its cluster membership, and how to create a cluster if there is none yet.
pub struct StartOptions<'a> {
    /// The file that root's keys are read from, or written to, when a cluster is created.
    pub credentials: &'a Path,
    /// Whether to create a cluster if the data folder is empty.
    pub init: bool,
    pub membership: Membership,
}

/// Opens the keys, state and blobs in the data folder, and starts all services and background jobs.
///
/// When this returns, the node already accepts connections from other nodes. A node that has just joined needs those to
/// receive the cluster's state before it serves clients.
///
/// # Errors
/// Fails if a component cannot be opened or started. The components that were already open are then closed.
pub async fn assemble(
    config: &Config,
    host: &Host,
    folder: &DataFolder,
    start_options: StartOptions<'_>,
    context: ProcessContext,
) -> Result<AssembledNode, StartError> {
    let mut registry = Registry::default();
    let node = folder.record.node;
    host.tasks.timetable().open(host, folder.path()).await;
    register_job_metrics(host, folder.has_crashed, &mut registry);
    let StartOptions { credentials, init, membership: Membership { node_credentials, mut founded } } = start_options;
    let joined = node_credentials.as_ref().map(|node_credentials| node_credentials.identity.cluster);
    let reserve = reserve(config, host, folder.path())?;
    let max_level = context.max_level;
    let bind = |node_credentials| PeerPort::bind(host, &config.peer, node_credentials, max_level, &mut registry);
    let port = node_credentials.map(bind).transpose()?;
    let health = port.as_ref().map_or_else(|| Publisher::new(Health::default()).1, PeerPort::health);

    let (raft_config, dir) = (config.raft.clone(), folder.path().to_owned());
    let mut parts = flotilla_consensus::ConsensusParts::alone(node, host.clone(), dir, raft_config);
    parts.max_level = max_level;
    if let Some(port) = &port {
        parts.connect = port.connect(node);
        parts.health = health.clone();
    }
    let consensus = Consensus::start(parts, &mut registry).await?;
    let view = consensus.view();
    let keyring = crate::keyring::open(host, folder, &view.load()).await?;
    let peers = port.as_ref().map_or_else(|| Peers::none(view.clone()), |port| port.peers(view.clone()));
    match &port {
        Some(port) => port.set_consensus(&consensus),
        None => {
            founded |= init_standalone(config, host, folder, init.then_some(credentials), &keyring, &consensus).await?;
        }
    }
    let cluster = joined.or(view.load().meta.cluster).unwrap_or_default();
    let advertised = context.addresses.clone();

    let upstreams = Upstreams::new(host.clone(), upstream_config(config, cluster, context), &mut registry)?;
    let external_keys = external_keys::connect(&config.kms, &upstreams).map_err(StartError::KeyService)?;
    let storage_max = match config.storage.max_bytes {
        Some(limit) => limit,
        None => {
            let limit = storage_limit::default_limit(host, folder).await;
            limit.map_err(|source| StartError::Disk { path: folder.path().to_owned(), source })?
        }
    };
    let blob_config = BlobConfig {
        dir: folder.join("blobs"),
        max_bytes: storage_max,
        reserve,
        verify_interval: config.storage.verify_interval(),
        reuse_after: config.storage.reuse_after(),
        watermarks: config.storage.watermarks(),
    };
    let refetch =
        Arc::new(EvictionPolicy::new(view.clone()).for_node(folder.record.node).with_caught_up(consensus.caught_up()));
    let handovers = refetch.handovers();
    let marked = if port.is_some() { settling_in::mark_if_empty(host, folder.path()).await } else { Ok(false) };
    let is_marked = marked.map_err(|source| StartError::Disk { path: folder.path().to_owned(), source })?;
    let blobs = BlobStore::open_with_background_scan(host.clone(), blob_config, refetch, &mut registry).await?;
    blobs.watch_disk();
    let keys = DataKeys::start(host, view.clone(), keyring.clone(), &blobs, external_keys);
    keys.keep_copies(host, folder.join("blobs/keys"), divergence::void_keys(host, folder.path()).await).await;
    divergence::retain_replayable_layers(host, folder.path(), &blobs).await;
    if let Some(port) = &port {
        port.set_blobs(&blobs);
        port.set_upstreams(&upstreams);
        upstream_budget::share(host, node, upstreams.clone(), health.clone(), view.clone());
    }
    let origins = Arc::new(Origins::new(view.clone(), upstreams.clone(), keyring.clone()));
    let parts = flotilla_transfer::TransferParts {
        node,
        host: host.clone(),
        blobs: blobs.clone(),
        origins: origins.clone(),
        peers: peers.clone(),
        health: health.clone(),
        view: view.clone(),
        records: RootRecorder::start(host, &consensus),
    };
    let transfer = Transfer::new(parts, &mut registry);
    // A node without `bucket.url` needs this too: the state may name a bucket that still holds blobs.
    transfer.use_buckets(upstreams.buckets(config.bucket.access()));
    transfer.confirm_handovers(handovers);
    evict_once_caught_up(host, &consensus, &blobs);
    let limiter = Arc::new(CrossRegionLimiter::new(node, view.clone(), &config.replication));
    let parts = flotilla_jobs::ReplicasParts {
        node,
        host: host.clone(),
        view: view.clone(),
        transfer: transfer.clone(),
        proposer: consensus.clone(),
        limiter: limiter.clone(),
        config: config.repair.clone(),
    };
    let replicas = Replicas::start(parts, &mut registry);
    let parts = ReplicationParts {
        node,
        host: host.clone(),
        view: view.clone(),
        transfer: transfer.clone(),
        group: consensus.clone(),
        limiter,
        config: config.replication.clone(),
    };
    Replication::start(parts, &mut registry);
    let parts = CollectionParts {
        host: host.clone(),
        view: view.clone(),
        transfer: transfer.clone(),
        group: consensus.clone(),
        config: config.collection.clone(),
    };
    Collection::start(parts, &mut registry);
    spawn_watermark_eviction(host, blobs.clone());
    spawn_budget_eviction(host, blobs.clone(), view.clone());
    let mut events = config.events.clone();
    events.file = events.file.map(|file| folder.path().join(file));
    let parts = EventsParts {
        host: host.clone(),
        view: view.clone(),
        group: consensus.clone(),
        deliver: Arc::new(Post { webhooks: upstreams.webhooks(), keyring: keyring.clone() }),
        dir: folder.join("events"),
        config: events,
    };
    Events::start(parts, &mut registry);
    let parts = flotilla_service::Parts {
        node: NodeIdentity {
            node,
            name: config.node.name.clone(),
            cluster,
            region: config.node.region.clone(),
            version: env!("CARGO_PKG_VERSION"),
        },
        host: host.clone(),
        view: view.clone(),
        consensus: consensus.clone(),
        transfer: transfer.clone(),
        origins,
        upstreams: upstreams.clone(),
        blobs: blobs.clone(),
        keyring,
        keys: keys.clone(),
        peers,
        health,
    };
    let services_config = ServicesConfig {
        access: config.access.clone(),
        limits: config.rate_limits(),
        pull: config.pull.clone(),
        rules: config.rules.clone(),
        audit: config.audit.clone(),
        audit_dir: Some(folder.join("audit")),
        pull_log: config.pull_log.clone(),
        pull_log_dir: Some(folder.join("pulls")),
    };
    let services = Services::new(&parts, services_config, &mut registry);
    services.pull.keep_provisional_in(folder.join("provisional"), cluster).await;
    let admin = Admin::new(&parts, &services.audit, &mut registry);
    spawn_warming_job(host, consensus.clone(), services.warmings.clone());
    let parts = ScanningParts {
        node,
        host: host.clone(),
        view: view.clone(),
        health: parts.health,
        group: consensus.clone(),
        transfer: transfer.clone(),
        inputs: services.scan_inputs.clone(),
        dir: folder.join("scanner"),
        reserve,
        config: config.scanning.clone(),
    };
    spawn_scanning_jobs(parts, &mut registry);
    let conversion = Conversion::start(ConversionParts {
        host: host.clone(),
        view: view.clone(),
        group: consensus.clone(),
        blobs: blobs.clone(),
        keys,
        bytes_per_second: config.repair.scrub_bytes_per_second,
    });
    admin.reports.set_conversion_source(Arc::new(move || conversion.report()));
    admin.reports.set_backlog_source(replica_progress_source(host, &replicas));
    // A drill's node must leave the sources, the remotes and the bucket of the running cluster alone. It signs
    // and expires nothing either, because it only checks what the backup has.
    if !config.upstream.is_drill {
        let retention = Duration::from_secs(config.collection.metadata_retention_seconds);
        spawn_retention_job(host, consensus.clone(), view.clone(), retention);
        spawn_expiry_job(host, consensus.clone(), view.clone());
        spawn_lifecycle_job(host, consensus.clone(), services.lifecycle.clone());
        spawn_key_rotation(host, consensus.clone(), services.keys.clone());
        let (group, signing) = (consensus.clone(), services.signing.clone());
        spawn_signing_job(SigningParts { host: host.clone(), node, view: view.clone(), group, signing }, &mut registry);
        spawn_migration_job(host, consensus.clone(), services.migrations.clone());
        let (group, outbound) = (consensus.clone(), services.outbound.clone());
        let bandwidth = config.replication.bandwidth;
        Remotes::start(
            RemotesParts { host: host.clone(), view: view.clone(), group, outbound, bandwidth },
            &mut registry,
        );
        let parts = BucketParts {
            replicas: replicas.clone(),
            group: consensus.clone(),
            url: config.bucket.normal_url(),
            collection: config.collection.clone(),
        };
        BucketJob::start(parts, &mut registry);
    }
    admin.reports.set_integrity_source(Scrub::start(replicas.clone(), folder.join("scrub.json")).await);
    let rejoin = port.as_ref().map(|port| {
        let (health, local, reports) = (port.health(), admin.local.clone(), admin.reports.clone());
        let (path, refusals) = (folder.path().to_owned(), port.refusals());
        SettlingIn {
            folder: path,
            is_marked,
            node,
            consensus: consensus.clone(),
            health,
            refusals,
            replicas,
            local,
            reports,
        }
        .start(host);
        rolled_back_logs::watch(host, port.refusals(), &services);
        let router = Router::new(view.clone());
        if let Some(file) = &config.cluster.bootstrap_secret_file {
            admin.joining.set_bootstrap_secret_file(file.clone());
            let seeds = [config.cluster.seeds.as_slice(), &config.cluster.join].concat();
            foreign_seeds::watch(host, &seeds, file, &consensus, &admin.reports);
        }
        admin.enrolment.list_introductions_in(port.introduced());
        port.quic().set_enrol_handler(admin.enrolment.clone());
        port.serve(services.mount(admin.mount(transfer.mount(consensus.mount(router)))), view);
        let upkeep = MembershipUpkeep::new(host, folder, config, &consensus, port, advertised);
        upkeep.announce();
        maintenance::end(host, &consensus, node);
        upkeep.maintain_credentials(port, admin.authorities.clone());
        upkeep.notify_lost_nodes(port, admin.authorities.clone());
        upkeep.rejoin(config.peer.transport(), admin.authorities.clone())
    });
    Ok(AssembledNode { consensus, services, admin, blobs, port, rejoin, registry, storage_max, upstreams, founded })
}

/// Spawns a task that waits until this node has caught up with the Raft log. It then makes eviction check the blobs
/// that it skipped earlier.
///
/// A node that is behind never evicts a blob that its state does not list, because the blob could belong to a recent
/// push.
fn evict_once_caught_up(host: &Host, consensus: &Consensus, blobs: &BlobStore) {
    let (mut caught_up, blobs, drain) = (consensus.caught_up(), blobs.clone(), host.tasks.drain());
    host.tasks.spawn("caught up", async move {
        tokio::select! {
            () = drain.begun() => {}
            _ = caught_up.wait_until(|caught_up| *caught_up) => blobs.reconsider_unevictable(),
        }
    });
}

/// Returns a callback that reports this node's repair and rebalancing progress.
fn replica_progress_source(host: &Host, replicas: &Replicas) -> BacklogSource {
    let (clock, progress) = (host.clock.clone(), replicas.progress());
    Arc::new(move || {
        let progress = progress.load();
        let (repair, rebalance) = progress.eta(clock.now());
        let moving = |moves: &CopyCounts, time_left| CopyProgress {
            blobs_left: moves.blobs_left(),
            bytes_left: moves.bytes_left(),
            bytes_moved: moves.moved_bytes,
            time_left,
        };
        ReplicaBacklog {
            repair: moving(&progress.repair, repair),
            rebalance: moving(&progress.rebalance, rebalance),
            lost_blobs: progress.lost_blobs,
            is_full: progress.phase.lacks_room(),
        }
    })
}

/// Prepares the state of a standalone node, and returns whether it created a new cluster.
///
/// If the data folder holds no cluster yet, this creates one, which requires `credentials`. If an older release wrote
/// the state, this raises the level.
async fn init_standalone(
    config: &Config,
    host: &Host,
    folder: &DataFolder,
    credentials: Option<&Path>,
    keyring: &Keyring,
    consensus: &Consensus,
) -> Result<bool, StartError> {
    let view = consensus.view();
    let founds = !view.load().is_founded();
    let outcome = async {
        if founds {
            let Some(credentials) = credentials else {
                return Err(StartError::NotFounded(folder.path().to_owned()));
            };
            found_cluster(config, host, folder, credentials, keyring, consensus).await?;
        }
        if view.load().cluster.present().count() > 1 {
            return Err(StartError::NoPeerPort(folder.path().to_owned()));
        }
        raise_level(folder, consensus).await
    };
    if let Err(error) = outcome.await {
        consensus.stop().await;
        return Err(error);
    }
    Ok(founds)
}

/// Creates a cluster by proposing its first command, which records this node and root's access key.
pub(crate) async fn found_cluster(
    config: &Config,
    host: &Host,
    folder: &DataFolder,
    credentials: &Path,
    keyring: &Keyring,
    consensus: &Consensus,
) -> Result<(), StartError> {
    let now = host.clock.now();
    let root = root_keys::load_or_generate(host, credentials)?;
    let founding = Founding {
        cluster: ClusterId(host.entropy.u64()),
        account_id: config.cluster.account_id.clone(),
        home_region: config.node.region.clone(),
        node: NodeRecord {
            id: folder.record.node,
            name: config.node.name.clone(),
            region: config.node.region.clone(),
            zone: config.node.zone.clone(),
            max_level: consensus.max_level(),
            state: NodeState::Active,
            joined_at: now,
        },
        root_key: root.into_record(&config.cluster.account_id, keyring, now),
    };
    match consensus.found(founding).await {
        Ok(()) | Err(ProposeError::Refused(Refusal::AlreadyFounded)) => {
            tracing::info!(credentials = %credentials.display(), "created a new cluster");
            Ok(())
        }
        Err(error) => Err(StartError::Found(error)),
    }
}

/// Raises a one-node cluster to the highest level that this program supports. Call it before proposing any operation
/// that needs that level.
///
/// It first records that this node supports the new level. The upgrade is refused unless every node's record says so.
pub(crate) async fn raise_level(folder: &DataFolder, consensus: &Consensus) -> Result<(), StartError> {
    let (view, max_level) = (consensus.view().load(), consensus.max_level());
    if view.meta.level >= max_level {
        return Ok(());
    }
    let nodes = view.tables().nodes()?;
    for node in nodes.into_iter().filter(|node| node.id == folder.record.node && node.max_level < max_level) {
        let node = NodeRecord { max_level, ..node };
        let put = Op::PutNode(Box::new(node));
        consensus.propose(&PrincipalArn::system(), None, put).await.map_err(StartError::Raise)?;
    }
    let to = view.unattended_level(max_level);
    if to <= view.meta.level {
        return Ok(());
    }
    let raise = Op::RaiseClusterVersion { to };
    consensus.propose(&PrincipalArn::system(), None, raise).await.map_err(StartError::Raise)?;
    tracing::info!(from = view.meta.level, to, "raised the level of the replicated state");
    Ok(())
}

/// Returns the `[upstream]` section with these additions:
/// - The cluster id and this node's addresses, for detecting request loops.
/// - The environment's proxies, where the file sets none.
/// - The plain-HTTP hosts in `rules.allowed_upstreams`.
fn upstream_config(config: &Config, cluster: ClusterId, context: ProcessContext) -> UpstreamConfig {
    let mut upstream = config.upstream_with_plain_hosts();
    upstream.hop_header_id = cluster.to_string();
    upstream.own_addresses = context.own_addresses;
    context.proxies.apply_defaults(&mut upstream);
    upstream
}

fn reserve(config: &Config, host: &Host, folder: &Path) -> Result<ByteLen, StartError> {
    if let Some(reserve) = config.storage.reserve {
        return Ok(reserve);
    }
    let usage = host.disk.usage(folder).map_err(|source| StartError::Disk { path: folder.to_owned(), source })?;
    Ok(MIN_RESERVE.max(ByteLen(usage.total_bytes / 100 * RESERVE_PERCENT)))
}
