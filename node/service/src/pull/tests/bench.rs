//! The fixture for pull tests: the pull service on a single-member Raft group, a real blob store and a mock
//! [`Upstream`].

use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use flotilla_base::{ByteLen, ClusterId, NodeId, RequestId, Timestamp};
use flotilla_consensus::{Consensus, ConsensusConfig};
use flotilla_oci::{Algorithm, Digest, MediaType, Reference, Tag};
use flotilla_peer::{Health, Peer, PeerError, PeerNetwork, Peers, Request, Response, Router};
use flotilla_registry::{
    Encrypted, NodeRecord, NodeState, Prefix,
    access::{AccessKey, Action, PrincipalArn},
    cache_rule::{CacheRule, CacheRuleOptions, Target},
};
use flotilla_runtime::{BoxFuture, Clock, Host, MemoryDisk, Publisher};
use flotilla_state::{Founding, MAX_LEVEL, Op, Outcome};
use flotilla_storage::{BlobConfig, BlobStore, Keyring, Watermarks};
use flotilla_transfer::{Blob, EvictionPolicy, Origins, Transfer};
use flotilla_upstream::{HostConfig, UpstreamConfig, Upstreams};
use prometheus_client::registry::Registry;

use super::upstream::Upstream;
use crate::{
    Caller, Gates, LimitsConfig, NodeIdentity, Parts, Permit, PolicyEngine, Proposer, Pull, PullConfig, PullCounter,
    ScanBlobs, ServedBlob, ServedManifest, ServiceError, servable::Servable,
};

/// A built-in host. The rules `dh` and `dh2` use it.
pub(super) const TRUSTED: &str = "registry-1.docker.io";
/// An operator-added host. The rule `ex` uses it.
pub(super) const UNTRUSTED: &str = "registry.example";

pub(super) const TTL: Duration = Duration::from_secs(600);

/// A timeout for waits that could otherwise hang. It is long enough for a busy machine.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

const NODE: NodeId = NodeId(7);

/// A peer network that routes every request back to this node. Until a router is set, all peers are unreachable.
#[derive(Default)]
struct LoopbackNetwork(OnceLock<Router>);

impl PeerNetwork for LoopbackNetwork {
    fn exchange(&self, to: NodeId, request: Request) -> BoxFuture<'_, Result<Response, PeerError>> {
        Box::pin(async move {
            let router = self.0.get().ok_or_else(|| PeerError::unreachable(to, "there is no other node"))?;
            Ok(router.dispatch(Peer { node: NODE }, request).await)
        })
    }

    fn serve(&self, _: Arc<Router>) {}
}

/// The resource limits of the test node.
pub(super) struct BenchLimits {
    pub store: ByteLen,
    /// The maximum number of concurrent requests per upstream.
    pub concurrency: usize,
    pub callers: LimitsConfig,
}

impl Default for BenchLimits {
    fn default() -> Self {
        Self { store: ByteLen::gib(1), concurrency: 32, callers: LimitsConfig::default() }
    }
}

/// The test bench: a node's pull service with its mock upstream and a simulated clock.
pub(super) struct Bench {
    pub pull: Arc<Pull>,
    pub upstream: Upstream,
    pub consensus: Arc<Consensus>,
    pub blobs: BlobStore,
    pub refetch: Arc<EvictionPolicy>,
    clock: Arc<AtomicU64>,
    caller: Caller,
    others: Arc<LoopbackNetwork>,
    registry: Registry,
    _dir: tempfile::TempDir,
}

pub(super) fn digest_of(bytes: &[u8]) -> Digest {
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    Digest::from_hash(Algorithm::Sha256, hash.as_ref()).unwrap()
}

/// Builds a manifest whose layers are `blobs`. Each `seed` gives a different digest.
pub(super) fn manifest(seed: &str, blobs: &[Digest]) -> Bytes {
    let descriptor = |digest: &Digest| serde_json::json!({"mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": digest.to_string(), "size": 5});
    let config = digest_of(b"{}");
    let json = serde_json::json!({
        "schemaVersion": 2,
        "mediaType": MediaType::OCI_MANIFEST,
        "config": {"mediaType": "application/vnd.oci.image.config.v1+json", "digest": config.to_string(), "size": 2},
        "layers": blobs.iter().map(descriptor).collect::<Vec<_>>(),
        "annotations": {"seed": seed},
    });
    Bytes::from(serde_json::to_vec(&json).unwrap())
}

/// Returns a configuration whose timeouts are long enough not to expire on a slow machine.
pub(super) fn long_timeouts() -> PullConfig {
    PullConfig {
        revalidate_wait_seconds: TEST_TIMEOUT.as_secs(),
        negative_seconds: TEST_TIMEOUT.as_secs(),
        ..PullConfig::default()
    }
}

impl Bench {
    pub(super) async fn new() -> Self {
        Self::with(long_timeouts()).await
    }

    pub(super) async fn with(config: PullConfig) -> Self {
        Self::with_limits(config, BenchLimits::default()).await
    }

    pub(super) async fn with_limits(config: PullConfig, limits: BenchLimits) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let upstream = Upstream::start().await;
        let clock = Arc::new(AtomicU64::new(1_800_000_000_000));
        // Use an in-memory disk: a busy machine can take seconds to sync, and a proposal times out after five.
        let disk = Arc::new(MemoryDisk::default());
        let host = Host { clock: Clock::Simulated(clock.clone()), disk, ..Host::system() };
        let mut registry = Registry::default();
        let parts = flotilla_consensus::ConsensusParts::alone(
            NODE,
            host.clone(),
            dir.path().join("consensus"),
            ConsensusConfig::default(),
        );
        let consensus = Consensus::start(parts, &mut registry).await.unwrap();
        consensus.found(founding(host.clock.now())).await.unwrap();
        for (prefix, upstream_host) in [("dh", TRUSTED), ("ex", UNTRUSTED), ("dh2", TRUSTED)] {
            consensus.propose(&PrincipalArn::system(), None, rule(prefix, upstream_host)).await.unwrap();
        }
        let refetch = Arc::new(EvictionPolicy::new(consensus.view()));
        let blobs = BlobConfig {
            dir: dir.path().join("blobs"),
            max_bytes: limits.store,
            reserve: ByteLen(0),
            verify_interval: Duration::from_secs(3600),
            reuse_after: Duration::from_secs(60),
            watermarks: Watermarks::default(),
        };
        let blobs = BlobStore::open(host.clone(), blobs, refetch.clone(), &mut registry).await.unwrap();
        let upstreams = UpstreamConfig {
            hosts: hosts(upstream.port),
            concurrency: limits.concurrency,
            hop_header_id: "cluster".into(),
            connect_timeout: TEST_TIMEOUT,
            head_timeout: TEST_TIMEOUT,
            progress_timeout: TEST_TIMEOUT,
            ..UpstreamConfig::default()
        };
        let upstreams = Upstreams::new(host.clone(), upstreams, &mut registry).unwrap();
        let view = consensus.view();
        let keyring = Arc::new(Keyring::open_or_create(&host, &dir.path().join("keys")).unwrap());
        let origins = Arc::new(Origins::new(view.clone(), upstreams.clone(), keyring.clone()));
        let transfer =
            flotilla_transfer::TransferParts::alone(NODE, host.clone(), blobs.clone(), origins.clone(), view.clone());
        let transfer = Transfer::new(transfer, &mut registry);
        let node = NodeIdentity {
            node: NODE,
            name: "n1".into(),
            cluster: ClusterId(1),
            region: "eu-central-1".into(),
            version: "0",
        };
        let others = Arc::new(LoopbackNetwork::default());
        let parts = Parts {
            keys: crate::DataKeys::start(&host, view.clone(), keyring.clone(), &blobs, None),
            node,
            host,
            view,
            consensus: consensus.clone(),
            transfer,
            origins,
            upstreams,
            blobs: blobs.clone(),
            keyring,
            peers: Peers::new(others.clone(), consensus.view()),
            health: Publisher::new(Health::default()).1,
        };
        let (limits, proposer) = (
            crate::limits::Limits::new(limits.callers, &mut registry),
            Proposer::from_consensus(parts.consensus.clone()),
        );
        let policy =
            PolicyEngine::new(parts.host.clock.clone(), &parts.host.entropy, parts.view.clone(), Default::default());
        let counter = PullCounter::start(&parts, proposer.clone());
        let scan_blobs = Arc::new(ScanBlobs::new(&parts));
        let gates = Gates::new(&parts, Arc::new(policy), scan_blobs, proposer.clone(), &mut registry);
        let servable = Arc::new(Servable::new(&parts, Arc::new(gates)));
        let pull = Pull::new(&parts, config, limits, servable, counter, proposer, &mut registry);
        let caller = Caller::internal(PrincipalArn::root("123456789012"), RequestId(1));
        Self { pull, upstream, consensus, blobs, refetch, clock, caller, others, registry, _dir: dir }
    }

    /// Makes this node answer the requests that it sends to other nodes.
    pub(super) fn answer_peer_requests(&self) {
        let router = self.pull.mount(Router::new(self.consensus.view()));
        assert!(self.others.0.set(router).is_ok(), "the router must be set only once");
    }

    /// Returns whether the metrics output contains `line`.
    pub(super) fn has_metric(&self, line: &str) -> bool {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).unwrap();
        text.lines().any(|found| found == line)
    }

    /// Returns an anonymous caller with the given source address.
    pub(super) fn anonymous(&self, address: &str) -> Caller {
        let source_ip = Some(address.parse().unwrap());
        Caller { principal: PrincipalArn::anonymous(), source_ip, ..self.caller.clone() }
    }

    pub(super) fn user(&self, name: &str) -> Caller {
        Caller { principal: PrincipalArn::user("123456789012", name), ..self.caller.clone() }
    }

    pub(super) async fn manifest_as(
        &self,
        caller: &Caller,
        name: &str,
        reference: &str,
    ) -> Result<ServedManifest, ServiceError> {
        let permit = Permit::for_test(caller, Action("ecr:BatchGetImage"));
        self.pull.manifest(permit, &self.target(name), &reference.parse().unwrap()).await
    }

    pub(super) async fn blob_as(
        &self,
        caller: &Caller,
        name: &str,
        digest: &Digest,
    ) -> Result<ServedBlob, ServiceError> {
        let permit = Permit::for_test(caller, Action("ecr:GetDownloadUrlForLayer"));
        self.pull.blob(permit, &self.target(name), digest).await
    }

    pub(super) fn is_repository(&self, name: &str) -> bool {
        let view = self.consensus.view().load();
        view.tables().repository(&name.parse().unwrap()).unwrap().is_some()
    }

    pub(super) fn permit(&self) -> Permit<'_> {
        Permit::for_test(&self.caller, Action("ecr:BatchGetImage"))
    }

    pub(super) fn advance(&self, by: Duration) {
        self.clock.fetch_add(u64::try_from(by.as_millis()).unwrap(), Ordering::Relaxed);
    }

    pub(super) fn target(&self, name: &str) -> Target {
        self.pull.target(&name.parse().unwrap())
    }

    pub(super) async fn manifest(&self, name: &str, reference: &str) -> Result<ServedManifest, ServiceError> {
        let reference: Reference = reference.parse().unwrap();
        self.pull.manifest(self.permit(), &self.target(name), &reference).await
    }

    pub(super) async fn blob(&self, name: &str, digest: &Digest) -> Result<ServedBlob, ServiceError> {
        self.pull.blob(self.permit(), &self.target(name), digest).await
    }

    pub(super) async fn blob_len(&self, name: &str, digest: &Digest) -> Result<ByteLen, ServiceError> {
        self.pull.blob_len(self.permit(), &self.target(name), digest).await
    }

    pub(super) async fn refresh(&self, name: &str, tag: &str) -> crate::Refreshed {
        let tag: Tag = tag.parse().unwrap();
        self.pull.refresh(self.permit(), &self.target(name), Some(&tag)).await.unwrap().remove(0)
    }

    pub(super) async fn propose(&self, op: Op) -> Outcome {
        self.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap()
    }

    pub(super) async fn set_options(&self, prefix: &str, options: CacheRuleOptions) {
        let prefix: Prefix = prefix.parse().unwrap();
        let expect_version = self.consensus.view().load().rules.get(&prefix).unwrap().version;
        let options = Box::new(options);
        self.propose(Op::PutCacheRuleOptions { prefix, expect_version, options, revalidate_after: None }).await;
    }

    pub(super) fn is_linked(&self, name: &str, digest: &Digest) -> bool {
        let view = self.consensus.view().load();
        view.tables().link(&name.parse().unwrap(), digest).unwrap().is_some()
    }

    /// Waits until the blob is linked to the repository and marked complete. Both happen after its last byte is served.
    pub(super) async fn wait_for_link(&self, name: &str, digest: &Digest) {
        let name = name.parse().unwrap();
        let mut view = self.consensus.view();
        let waited = view.wait_until(|view| view.tables().link(&name, digest).unwrap().is_some());
        tokio::time::timeout(TEST_TIMEOUT, waited).await.unwrap().unwrap();
        self.pull.context.transfer.wait_for_fill(digest).await;
    }
}

/// Reads the blob to its end. Returns `None` if the stream fails.
pub(super) async fn read_all(served: ServedBlob) -> Option<Bytes> {
    let mut bytes = BytesMut::new();
    match served.blob {
        Blob::Local(mut reader) => {
            while let Some(chunk) = reader.chunk().await {
                bytes.extend_from_slice(&chunk.ok()?);
            }
        }
        Blob::PassThrough { mut body, .. } => {
            while let Some(chunk) = body.chunk().await {
                bytes.extend_from_slice(&chunk.ok()?);
            }
        }
    }
    Some(bytes.freeze())
}

fn hosts(port: u16) -> BTreeMap<String, HostConfig> {
    let to = |host: &str| HostConfig {
        base_url: Some(format!("http://127.0.0.1:{port}/{host}").parse().unwrap()),
        ..HostConfig::default()
    };
    [TRUSTED, UNTRUSTED].into_iter().map(|host| (host.to_owned(), to(host))).collect()
}

pub(super) fn rule(prefix: &str, host: &str) -> Op {
    Op::CreateCacheRule(Box::new(CacheRule {
        prefix: prefix.parse().unwrap(),
        upstream_url: host.into(),
        upstream_host: host.into(),
        upstream_prefix: None,
        upstream_prefix_sent: None,
        upstream_registry: None,
        credential_arn: None,
        custom_role_arn: None,
        created_at: Timestamp(0),
        updated_at: Timestamp(0),
        version: 0,
        revalidate_after: Some(TTL),
        is_default: false,
    }))
}

fn founding(now: Timestamp) -> Founding {
    let account_id = "123456789012".to_owned();
    Founding {
        cluster: ClusterId(1),
        home_region: "eu-central-1".into(),
        node: NodeRecord {
            id: NODE,
            name: "n1".into(),
            region: "eu-central-1".into(),
            zone: "a".into(),
            max_level: MAX_LEVEL,
            state: NodeState::Active,
            joined_at: now,
        },
        root_key: AccessKey {
            id: "AKIA0000000000000000".into(),
            principal: PrincipalArn::root(&account_id),
            secret: Encrypted { key_id: 1, bytes: vec![1; 32] },
            generation: 1,
            enabled: true,
            created_at: now,
        },
        account_id,
    }
}
