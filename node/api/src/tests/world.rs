use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use flotilla_admin::Admin;
use flotilla_aws::{ErrorBody, Operation, json, sigv4};
use flotilla_base::{ByteLen, ClusterId, NodeId, Secret};
use flotilla_consensus::{Consensus, ConsensusConfig};
use flotilla_peer::{Health, Peers};
use flotilla_registry::{
    NodeRecord, NodeState,
    access::{AccessKey, PrincipalArn},
};
use flotilla_runtime::{Host, MemoryDisk, Publisher};
use flotilla_server::{
    AppState, BoundListeners, HttpConfig, ListenersConfig, Server,
    test_client::{Reply, send},
};
use flotilla_service::{ACCESS_KEY_PURPOSE, AccessConfig, Anonymous, NodeIdentity, Services, ServicesConfig};
use flotilla_state::{Founding, MAX_LEVEL};
use flotilla_storage::{AlwaysEvictable, BlobConfig, BlobStore, Keyring, Watermarks};
use flotilla_transfer::{Origins, Transfer};
use flotilla_upstream::{HostConfig, UpstreamConfig, Upstreams};
use http::Request;
use prometheus_client::registry::Registry;

use super::upstream::{Upstream, digest_of};

pub(super) const ACCOUNT: &str = "123456789012";
pub(super) const KEY_ID: &str = "AKIA0000000000000000";
pub(super) const SECRET: &str = "a secret of any length";
/// A built-in upstream host, which need not be listed in `rules.allowed_upstreams`.
pub(super) const UPSTREAM: &str = "quay.io";
pub(super) const DOCKER_HUB: &str = "registry-1.docker.io";
/// The built-in upstream host under which [`World::beside`] reaches another node.
pub(super) const SOURCE: &str = "ghcr.io";
/// The network that tests use for remote clients.
const REMOTE_NETWORK: &str = "192.0.2.0/24";
pub(super) const NODE: NodeId = NodeId(7);

/// The test fixture: one running node and its mock upstream.
pub(super) struct World {
    pub(super) to: SocketAddr,
    pub(super) upstream: Upstream,
    pub(super) host: Host,
    pub(super) server: Server,
    pub(super) consensus: Arc<Consensus>,
    pub(super) services: Arc<Services>,
    pub(super) admin: Admin,
    pub(super) blobs: BlobStore,
    transfer: Arc<Transfer>,
    dir: tempfile::TempDir,
}

/// An error response of the AWS API.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct AwsFailure {
    pub(super) status: u16,
    pub(super) code: String,
    pub(super) message: String,
}

impl World {
    /// Starts a node with the cache rule `quay`.
    pub(super) async fn new(anonymous_pull: bool) -> Self {
        Self::with(anonymous_pull, |listeners| listeners).await
    }

    /// Like [`World::new`], but lets the test change the listener configuration.
    pub(super) async fn with(anonymous_pull: bool, listeners: impl FnOnce(ListenersConfig) -> ListenersConfig) -> Self {
        // Also allow anonymous pulls from the network that tests use for remote clients.
        let networks = [Anonymous::default().networks, vec![REMOTE_NETWORK.parse().unwrap()]].concat();
        Self::with_anonymous(Anonymous { pull: anonymous_pull, networks, ..Anonymous::default() }, listeners).await
    }

    pub(super) async fn with_anonymous(
        anonymous: Anonymous,
        listeners: impl FnOnce(ListenersConfig) -> ListenersConfig,
    ) -> Self {
        Self::open(Host::system(), AccessConfig { anonymous, ..AccessConfig::default() }, listeners).await
    }

    pub(super) async fn open(
        host: Host,
        access: AccessConfig,
        listeners: impl FnOnce(ListenersConfig) -> ListenersConfig,
    ) -> Self {
        Self::at_level(MAX_LEVEL, host, access, listeners).await
    }

    /// Like [`World::open`], for a cluster that was founded at an older level and not upgraded.
    pub(super) async fn at_level(
        level: u16,
        host: Host,
        access: AccessConfig,
        listeners: impl FnOnce(ListenersConfig) -> ListenersConfig,
    ) -> Self {
        Self::start(level, host, access, listeners, None).await
    }

    /// Starts a node that reaches `source` as the host [`SOURCE`].
    pub(super) async fn beside(source: &Self) -> Self {
        Self::start(MAX_LEVEL, Host::system(), AccessConfig::default(), |listeners| listeners, Some(source.to)).await
    }

    async fn start(
        level: u16,
        host: Host,
        access: AccessConfig,
        listeners: impl FnOnce(ListenersConfig) -> ListenersConfig,
        source: Option<SocketAddr>,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let upstream = Upstream::start().await;
        let mut registry = Registry::default();
        // Keep the Raft log in memory: a busy machine can take seconds to sync its disk, and a proposal times out after
        // five.
        let in_memory = Host { disk: Arc::new(MemoryDisk::default()), ..host.clone() };
        let parts = flotilla_consensus::ConsensusParts::alone(
            NODE,
            in_memory,
            dir.path().join("consensus"),
            ConsensusConfig::default(),
        );
        let consensus = Consensus::start(parts, &mut registry).await.unwrap();
        let keyring = Arc::new(Keyring::open_or_create(&host, &dir.path().join("keys")).unwrap());
        consensus.found(founding(&host, &keyring, level)).await.unwrap();
        let blobs = BlobConfig {
            dir: dir.path().join("blobs"),
            max_bytes: ByteLen::gib(1),
            reserve: ByteLen(0),
            verify_interval: Duration::from_secs(3600),
            reuse_after: Duration::from_secs(60),
            watermarks: Watermarks::default(),
        };
        let blobs = BlobStore::open(host.clone(), blobs, Arc::new(AlwaysEvictable), &mut registry).await.unwrap();
        let base_url = Some(format!("http://127.0.0.1:{}", upstream.port).parse().unwrap());
        let local = HostConfig { base_url, ..HostConfig::default() };
        let mut hosts = BTreeMap::from([UPSTREAM, DOCKER_HUB].map(|host| (host.to_owned(), local.clone())));
        if let Some(source) = source {
            let base_url = Some(format!("http://{source}").parse().unwrap());
            hosts.insert(SOURCE.to_owned(), HostConfig { base_url, ..HostConfig::default() });
        }
        let upstreams = UpstreamConfig { hosts, head_timeout: Duration::from_secs(60), ..UpstreamConfig::default() };
        let upstreams = Upstreams::new(host.clone(), upstreams, &mut registry).unwrap();
        let view = consensus.view();
        let origins = Arc::new(Origins::new(view.clone(), upstreams.clone(), keyring.clone()));
        let parts =
            flotilla_transfer::TransferParts::alone(NODE, host.clone(), blobs.clone(), origins.clone(), view.clone());
        let transfer = Transfer::new(parts, &mut registry);
        let node = NodeIdentity {
            node: NODE,
            name: "n1".into(),
            cluster: ClusterId(1),
            region: "eu-central-1".into(),
            version: "0.0.0",
        };
        let parts = flotilla_service::Parts {
            keys: flotilla_service::DataKeys::start(&host, view.clone(), keyring.clone(), &blobs, None),
            node,
            host: host.clone(),
            view,
            consensus: consensus.clone(),
            transfer: transfer.clone(),
            origins,
            upstreams,
            blobs: blobs.clone(),
            keyring,
            peers: Peers::none(consensus.view()),
            health: Publisher::new(Health::default()).1,
        };
        let audit_dir = Some(dir.path().join("audit"));
        let pull_log_dir = Some(dir.path().join("pulls"));
        let config = ServicesConfig { access, audit_dir, pull_log_dir, ..ServicesConfig::default() };
        let services = Services::new(&parts, config, &mut registry);
        let admin = Admin::new(&parts, &services.audit, &mut registry);
        let http = HttpConfig {
            listen: vec!["127.0.0.1:0".parse().unwrap()],
            drain_delay_seconds: 0,
            drain_timeout_seconds: 60,
            ..HttpConfig::default()
        };
        let config = listeners(ListenersConfig { http, ..ListenersConfig::default() });
        let bound = BoundListeners::bind(config.clone()).unwrap();
        let server = bound
            .serve(
                AppState::new(services.clone(), admin.clone(), host.clone(), config, registry),
                &crate::ManagementRoutes,
            )
            .await;
        let to = server.addresses()[0];
        let world = Self { to, upstream, host, server, consensus, services, admin, blobs, transfer, dir };
        let rule = flotilla_aws::ecr::CreatePullThroughCacheRuleInput {
            ecr_repository_prefix: "quay".into(),
            upstream_registry_url: UPSTREAM.into(),
            ..Default::default()
        };
        world.call::<flotilla_aws::ecr::CreatePullThroughCacheRule>(&rule).await.unwrap();
        world
    }

    /// Returns the node's data folder.
    pub(super) fn dir(&self) -> &std::path::Path {
        self.dir.path()
    }

    /// Waits until a pulled blob is stored. A client gets the last byte before the fill has synced the file.
    pub(super) async fn wait_for_fill(&self, blob: &[u8]) {
        assert!(self.transfer.wait_for_fill(&digest_of(blob)).await, "the fill must store the blob");
    }

    /// Truncates the file of the only blob that is `len` bytes long.
    pub(super) fn truncate_blob(&self, len: usize) {
        let mut folders = vec![self.dir.path().join("blobs")];
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder).unwrap().map(Result::unwrap) {
                let meta = entry.metadata().unwrap();
                if meta.is_dir() {
                    folders.push(entry.path());
                } else if meta.len() == len as u64 {
                    return std::fs::OpenOptions::new().write(true).open(entry.path()).unwrap().set_len(0).unwrap();
                }
            }
        }
        panic!("no blob of {len} bytes");
    }

    pub(super) async fn get(&self, target: &str, lines: &[&str]) -> Reply {
        send(self.to, "GET", target, lines, b"").await
    }

    /// Sends a GET request as root.
    pub(super) async fn pull(&self, target: &str, lines: &[&str]) -> Reply {
        let root = basic(KEY_ID, SECRET);
        let lines: Vec<&str> = lines.iter().copied().chain([root.as_str()]).collect();
        self.get(target, &lines).await
    }

    /// Calls an AWS operation as root, using the JSON protocol.
    pub(super) async fn call<O: Operation>(&self, input: &O::Input) -> Result<O::Output, AwsFailure> {
        self.call_as::<O>((KEY_ID, SECRET), input).await
    }

    /// Calls an AWS operation with the given access key id and secret.
    pub(super) async fn call_as<O: Operation>(
        &self,
        key: (&str, &str),
        input: &O::Input,
    ) -> Result<O::Output, AwsFailure> {
        self.call_with::<O>(&long_term_credentials(key), input).await
    }

    /// Calls an AWS operation with the given credentials, which may include a session token.
    pub(super) async fn call_with<O: Operation>(
        &self,
        keys: &sigv4::Credentials,
        input: &O::Input,
    ) -> Result<O::Output, AwsFailure> {
        let target = O::target();
        let headers = [("content-type", "application/x-amz-json-1.1"), ("x-amz-target", target.as_str())];
        let reply = self.post_as(keys, &json::encode(input), O::SERVICE.signing_name(), &headers).await;
        if reply.status == 200 {
            assert_eq!(reply.header("content-type"), "application/x-amz-json-1.1");
            return Ok(json::decode(&reply.body).unwrap());
        }
        let body: ErrorBody = serde_json::from_slice(&reply.body).unwrap();
        Err(AwsFailure { status: reply.status, code: body.code, message: body.message })
    }

    pub(super) async fn signed<O: Operation>(
        &self,
        body: &[u8],
        secret: &str,
        service: &str,
        extra: &[(&str, &str)],
    ) -> Reply {
        let target = O::target();
        let mut headers = vec![("content-type", "application/x-amz-json-1.1"), ("x-amz-target", target.as_str())];
        headers.extend(extra);
        self.post(body, secret, service, &headers).await
    }

    pub(super) async fn post(&self, body: &[u8], secret: &str, service: &str, headers: &[(&str, &str)]) -> Reply {
        self.post_as(&long_term_credentials((KEY_ID, secret)), body, service, headers).await
    }

    pub(super) async fn post_as(
        &self,
        keys: &sigv4::Credentials,
        body: &[u8],
        service: &str,
        headers: &[(&str, &str)],
    ) -> Reply {
        let mut request = Request::post("/").header("host", self.to.to_string());
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (mut head, ()) = request.body(()).unwrap().into_parts();
        sigv4::sign(&mut head, body, keys, "us-west-2", service, self.host.clock.now()).unwrap();
        let lines: Vec<String> =
            head.headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect();
        let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
        send(self.to, "POST", "/", &lines, body).await
    }
}

pub(super) fn long_term_credentials((id, secret): (&str, &str)) -> sigv4::Credentials {
    sigv4::Credentials {
        access_key_id: id.into(),
        secret_access_key: Secret::from(secret.to_owned()),
        session_token: None,
    }
}

pub(super) fn basic(user: &str, password: &str) -> String {
    format!("Authorization: Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}")))
}

fn founding(host: &Host, keyring: &Keyring, level: u16) -> Founding {
    let now = host.clock.now();
    Founding {
        cluster: ClusterId(1),
        account_id: ACCOUNT.into(),
        home_region: "eu-central-1".into(),
        node: NodeRecord {
            id: NODE,
            name: "n1".into(),
            region: "eu-central-1".into(),
            zone: "a".into(),
            max_level: level,
            state: NodeState::Active,
            joined_at: now,
        },
        root_key: AccessKey {
            id: KEY_ID.into(),
            principal: PrincipalArn::root(ACCOUNT),
            secret: keyring.encrypt(ACCESS_KEY_PURPOSE, SECRET.as_bytes()),
            generation: 1,
            enabled: true,
            created_at: now,
        },
    }
}
