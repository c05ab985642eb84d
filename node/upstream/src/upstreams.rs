use std::{
    mem::{Discriminant, discriminant},
    path::Path,
    sync::Arc,
    time::Duration,
};

use aws_lc_rs::digest;
use flotilla_base::UpstreamPause;
use flotilla_runtime::{Blocking, Host};
use parking_lot::Mutex;
use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};
use rustls::ClientConfig;

use crate::{
    Account, AwsConfig, AwsIdentity, AwsRole, Credential, Hosts, KeyService, Upstream, UpstreamConfig,
    UpstreamConfigError, Webhooks, Writer,
    auth::ecr::EcrEndpoint,
    aws::fetch::Fetcher,
    config::canonical,
    limits::{
        breaker::Breaker,
        concurrency::NodeShareLimiter,
        contact::{Contact, Reachability},
        pauses::Pauses,
    },
    lru_map::LruMap,
    metrics::Metrics,
    net::{http_client::ClientProfile, tls::TrustedRoots},
    requests::download::RangeHistory,
    session::{HostState, Purpose, SharedState, UpstreamSession},
};

/// Maximum number of upstream accounts, and of upstream hosts, whose state is kept in memory. An entry that is dropped
/// loses its tokens or its circuit breaker state, and starts afresh on its next use.
const MAX_ACCOUNTS: usize = 1024;

/// How long a request of a migration or a writer may wait for a slot. No client waits for it, and on a slow link large
/// blobs hold their slots for hours.
const COPY_QUEUE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// The metric label for all webhook receivers together. No host can have this name.
const WEBHOOKS: &str = "(webhooks)";
/// The metric label for the key service.
const KEY_SERVICE: &str = "(kms)";

/// All upstreams of a node. Clones share connections, tokens, limits and breakers.
#[derive(Clone)]
pub struct Upstreams(Arc<Inner>);

struct Inner {
    shared: Arc<SharedState>,
    /// The configuration without its hosts, which are in [`Clients`].
    config: UpstreamConfig,
    trust: TrustedRoots,
    metrics: Metrics,
    clients: Mutex<Clients>,
    fetcher: Arc<Fetcher>,
    /// The identity that the chain of AWS credentials yields.
    own_identity: AwsIdentity,
}

struct Clients {
    hosts: Hosts,
    sites: LruMap<String, Arc<HostState>>,
    accounts: LruMap<AccountKey, Arc<Upstream>>,
    /// The hosts and clients of migrations and remotes. A node copies with all of a host's `concurrency`, and reports
    /// none of this state as that of an upstream.
    copying_sites: LruMap<(String, Purpose), Arc<HostState>>,
    copying: LruMap<(AccountKey, Purpose), Arc<Upstream>>,
    /// For each account, how long to pause because its upstream answered 429. The key is an account id that is the same
    /// on all nodes.
    ///
    /// Nodes tell each other about pauses, so this map can include accounts that are not in `accounts` yet.
    pauses: LruMap<u64, Arc<Pauses>>,
    /// Number of nodes that share each upstream's concurrency limit.
    nodes: usize,
}

impl Clients {
    fn pauses(&mut self, account: u64) -> Arc<Pauses> {
        if let Some(pauses) = self.pauses.get(&account) {
            return pauses.clone();
        }
        let pauses = Arc::new(Pauses::default());
        self.pauses.insert(account, pauses.clone());
        pauses
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct AccountKey {
    host: String,
    /// The user name and a hash of the password. A hash is enough to tell credentials apart, and avoids keeping another
    /// copy of the password in memory.
    credential: Option<(String, Vec<u8>)>,
    /// An access key serves as a password too, but only its other form opens ECR's API.
    kind: Option<Discriminant<Credential>>,
}

impl AccountKey {
    pub(crate) fn of(account: &Account) -> Self {
        let credential = account.credential.as_ref().map(|credential| {
            let (user, secrets) = credential.parts();
            let mut hash = digest::Context::new(&digest::SHA256);
            for secret in secrets {
                hash.update(&(secret.expose().len() as u64).to_le_bytes());
                hash.update(secret.expose());
            }
            (user.to_owned(), hash.finish().as_ref().to_vec())
        });
        Self { host: canonical(&account.host), credential, kind: account.credential.as_ref().map(discriminant) }
    }

    /// Returns a number that identifies this account in [`UpstreamPause::account`]. It is a hash of the host and
    /// credential, so every node computes the same number.
    fn number(&self) -> u64 {
        let mut hash = digest::Context::new(&digest::SHA256);
        let (user, secret) = self.credential.as_ref().map_or(("", &[][..]), |(user, secret)| (user, secret));
        for part in [self.host.as_bytes(), user.as_bytes(), secret] {
            hash.update(&(part.len() as u64).to_le_bytes());
            hash.update(part);
        }
        hash.finish().as_ref().first_chunk().copied().map_or(0, u64::from_le_bytes)
    }
}

impl Upstreams {
    /// Reads the system's root certificates and the CA files, and registers the metrics.
    ///
    /// # Errors
    /// Fails if the configuration is invalid. The error names the offending key.
    pub fn new(host: Host, config: UpstreamConfig, registry: &mut Registry) -> Result<Self, UpstreamConfigError> {
        let mut config = config.checked()?;
        let trust = TrustedRoots::load(config.ca_file.as_deref())?;
        let hosts = Hosts::load(std::mem::take(&mut config.hosts), &trust)?;
        let shared = Arc::new(SharedState::new(&host, &config, trust.system.clone(), hosts.origins())?);
        let fetcher = Arc::new(Fetcher {
            shared: shared.clone(),
            profile: unmetered_profile(&shared, trust.system.clone()),
            blocking: host.blocking,
            config: config.aws.clone(),
            session_name: format!("flotilla-{}", config.hop_header_id).trim_end_matches('-').to_owned(),
        });
        let clients = Clients {
            hosts,
            sites: LruMap::new(MAX_ACCOUNTS),
            accounts: LruMap::new(MAX_ACCOUNTS),
            copying_sites: LruMap::new(MAX_ACCOUNTS),
            copying: LruMap::new(MAX_ACCOUNTS),
            pauses: LruMap::new(MAX_ACCOUNTS),
            nodes: 1,
        };
        Ok(Self(Arc::new(Inner {
            shared,
            trust,
            metrics: Metrics::register(registry),
            clients: Mutex::new(clients),
            config,
            own_identity: AwsIdentity::own(fetcher.clone(), None),
            fetcher,
        })))
    }

    /// Prepares the hosts of `config` for [`Upstreams::set_hosts`]. Does blocking I/O.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, or a CA file cannot be used.
    pub fn load_hosts(&self, config: UpstreamConfig) -> Result<Hosts, UpstreamConfigError> {
        Hosts::load(config.checked()?.hosts, &self.0.trust)
    }

    /// Replaces the settings of all hosts. A changed host gets new clients, which share no connection or token with its
    /// old ones. Requests that are already running continue.
    pub fn set_hosts(&self, new: Hosts) {
        let mut clients = self.0.clients.lock();
        let Clients { hosts, sites, accounts, copying_sites, copying, .. } = &mut *clients;
        let is_kept = |host: &str| hosts.agree_on(&new, host);
        for site in sites.values().filter(|site| !is_kept(&site.name)) {
            site.profile.metrics.circuit_open.set(0);
        }
        sites.retain(|host| is_kept(host));
        accounts.retain(|account| is_kept(&account.host));
        copying_sites.retain(|(host, _)| is_kept(host));
        copying.retain(|(account, _)| is_kept(&account.host));
        *self.0.shared.listed.lock() = new.origins();
        *hosts = new;
    }

    /// Returns the client for `account`, creating it on first use. Accounts of one host share its limits and its
    /// circuit breaker.
    pub fn client(&self, account: &Account) -> Arc<Upstream> {
        let key = AccountKey::of(account);
        let mut clients = self.0.clients.lock();
        if let Some(upstream) = clients.accounts.get(&key) {
            return upstream.clone();
        }
        let site = self.site(&mut clients, &key.host);
        let shared = &self.0.shared;
        let pauses = clients.pauses(key.number());
        let session =
            UpstreamSession::new(shared.clone(), site, shared.next_number(), account.credential.clone(), pauses);
        let upstream = Arc::new(Upstream::new(session));
        clients.accounts.insert(key, upstream.clone());
        upstream
    }

    /// Returns the client with which migrations read from `account`.
    pub fn source(&self, account: &Account) -> Arc<Upstream> {
        self.copying_client(account, Purpose::Source)
    }

    /// Returns the client that writes to `account`. `sender` is this cluster's `ACCOUNT/REGION`.
    pub fn writer(&self, account: &Account, sender: &str) -> Writer {
        Writer::new(self.copying_client(account, Purpose::Remote(sender.into())))
    }

    fn copying_client(&self, account: &Account, purpose: Purpose) -> Arc<Upstream> {
        let key = (AccountKey::of(account), purpose);
        let mut clients = self.0.clients.lock();
        if let Some(upstream) = clients.copying.get(&key) {
            return upstream.clone();
        }
        let site_key = (key.0.host.clone(), key.1.clone());
        let site = clients.copying_sites.get(&site_key).cloned();
        let site = site.unwrap_or_else(|| self.new_site(&clients.hosts, &key.0.host, key.1.clone(), 1));
        clients.copying_sites.insert(site_key, site.clone());
        let (shared, credential) = (&self.0.shared, account.credential.clone());
        let session = UpstreamSession::new(shared.clone(), site, shared.next_number(), credential, Arc::default());
        let upstream = Arc::new(Upstream::new(session));
        clients.copying.insert(key, upstream.clone());
        upstream
    }

    /// Returns a client for delivering events to webhooks.
    pub fn webhooks(&self) -> Webhooks {
        Webhooks::new(self.0.shared.clone(), self.profile(WEBHOOKS))
    }

    /// Returns a client for the key service at `endpoint`, whose calls `identity` signs.
    ///
    /// # Errors
    /// Returns what is wrong with `endpoint`.
    pub fn key_service(&self, endpoint: &str, region: &str, identity: AwsIdentity) -> Result<KeyService, &'static str> {
        KeyService::new(self.0.shared.clone(), self.profile(KEY_SERVICE), endpoint, region, identity)
    }

    /// Returns the node's AWS identity, or that of the profile `default` in `credentials_file`. Keep the result,
    /// because it caches the keys.
    pub fn aws_identity(&self, credentials_file: Option<&Path>) -> AwsIdentity {
        match credentials_file {
            None => self.0.own_identity.clone(),
            file => AwsIdentity::own(self.0.fetcher.clone(), file),
        }
    }

    /// Returns the role `arn` for a cache rule, or `None` if `aws.allowed_roles` does not allow it.
    pub fn aws_role(&self, arn: &str) -> Option<AwsRole> {
        let Inner { config, fetcher, own_identity, .. } = &*self.0;
        config.aws.allows_role(arn).then(|| AwsIdentity::role(fetcher.clone(), own_identity.clone(), arn))
    }

    /// Returns what a client of buckets needs. A bucket is no upstream, so its requests appear in no exported metric.
    pub(crate) fn unmetered(&self) -> (Arc<SharedState>, ClientProfile) {
        let shared = &self.0.shared;
        (shared.clone(), unmetered_profile(shared, self.0.trust.system.clone()))
    }

    pub(crate) fn blocking(&self) -> Blocking {
        self.0.fetcher.blocking
    }

    pub(crate) fn aws_config(&self) -> &AwsConfig {
        &self.0.config.aws
    }

    fn profile(&self, label: &str) -> ClientProfile {
        let Inner { shared, trust, metrics, .. } = &*self.0;
        let mut metrics = metrics.host(&label.into());
        // The peer is not a registry, so keep its bytes out of the shared total.
        metrics.total_bytes = Counter::default();
        ClientProfile { number: shared.next_number(), tls: trust.system.clone(), metrics, timeout_factor: 1 }
    }

    /// Exports the metrics of `host`, even if it has not been contacted yet.
    pub fn export_metrics(&self, host: &str) {
        self.0.metrics.host(&canonical(host).into());
    }

    /// Returns the counter of the body bytes received for all registries together.
    pub fn received_bytes(&self) -> Counter {
        self.0.metrics.total_bytes.clone()
    }

    /// Removes an account's credential and tokens from memory. Call it when the account is no longer used. Requests
    /// that are already running continue.
    pub fn forget(&self, account: &Account) {
        let key = AccountKey::of(account);
        let mut clients = self.0.clients.lock();
        let copying = clients.copying.iter().filter(|((account, _), _)| *account == key);
        let mut forgotten: Vec<_> = copying.map(|(_, upstream)| upstream.clone()).collect();
        clients.copying.retain(|(account, _)| *account != key);
        forgotten.extend(clients.accounts.remove(&key));
        drop(clients);
        for upstream in forgotten {
            self.0.shared.tokens.drop_account(upstream.account());
        }
    }

    /// Returns up to `limit` pauses that upstreams have imposed on this node by answering 429. Other nodes are told
    /// about them, so that they pause too.
    pub fn pauses(&self, limit: usize) -> Vec<UpstreamPause> {
        let clients = self.0.clients.lock();
        let all = clients.pauses.iter().flat_map(|(account, pauses)| {
            let pause = |(kind, left): (u8, Duration)| UpstreamPause { account: *account, kind, left_ms: millis(left) };
            pauses.own().map(pause)
        });
        all.take(limit).collect()
    }

    /// Pauses this node's requests to upstreams that have throttled another node. `pauses` is that node's report of
    /// which requests to hold back, and for how long.
    pub fn add_peer_pauses(&self, pauses: impl IntoIterator<Item = UpstreamPause>) {
        for UpstreamPause { account, kind, left_ms } in pauses {
            let pauses = self.0.clients.lock().pauses(account);
            pauses.add_from_peer(kind, Duration::from_millis(left_ms));
        }
    }

    /// Sets how many nodes, including this one, share each upstream's `concurrency`.
    pub fn share_among(&self, nodes: usize) {
        let mut clients = self.0.clients.lock();
        if std::mem::replace(&mut clients.nodes, nodes) != nodes {
            clients.sites.values().for_each(|site| site.limiter.share_among(nodes));
        }
    }

    /// Returns whether `host` currently rejects any of the credentials that this node uses there.
    pub fn account_refused(&self, host: &str) -> bool {
        let host = canonical(host);
        self.0.clients.lock().accounts.values().any(|upstream| upstream.is_refused_at(&host))
    }

    /// Returns the last reported remaining rate limit of `host`; the lowest one if it has several accounts.
    pub fn rate_limit_remaining(&self, host: &str) -> Option<u64> {
        let host = canonical(host);
        self.0.clients.lock().accounts.values().filter_map(|upstream| upstream.remaining_at(&host)).min()
    }

    /// Returns whether the circuit breaker for `host` is open, so that requests fail at once.
    pub fn circuit_open(&self, host: &str) -> bool {
        self.0.clients.lock().sites.get(canonical(host).as_str()).is_some_and(|site| site.breaker.is_open())
    }

    /// Returns how this node's latest requests to `host` ended.
    pub fn reachability(&self, host: &str) -> Reachability {
        self.0
            .clients
            .lock()
            .sites
            .get(canonical(host).as_str())
            .map(|site| site.contact.reachability())
            .unwrap_or_default()
    }

    fn site(&self, clients: &mut Clients, host: &str) -> Arc<HostState> {
        if let Some(site) = clients.sites.get(host) {
            return site.clone();
        }
        let site = self.new_site(&clients.hosts, host, Purpose::Cache, clients.nodes);
        clients.sites.insert(host.to_owned(), site.clone());
        site
    }

    fn new_site(&self, hosts: &Hosts, host: &str, purpose: Purpose, nodes: usize) -> Arc<HostState> {
        let Inner { shared, config, trust, metrics, .. } = &*self.0;
        let host_config = hosts.configs.get(host);
        let (name, base): (Arc<str>, _) = (host.into(), hosts.base(host));
        let mut metrics = metrics.host(&name);
        let concurrency = host_config.and_then(|host_config| host_config.concurrency).unwrap_or(config.concurrency);
        let mut ecr = EcrEndpoint::of(host, host_config.and_then(|host_config| host_config.ecr_endpoint.as_ref()));
        let (mut request_timeout, mut blob_timeout) = (config.head_timeout, config.queue_timeout);
        if purpose != Purpose::Cache {
            // Another Flotilla serves ECR's API at its registry's address.
            ecr = ecr.or_else(|| EcrEndpoint::of(host, base.as_ref().map(|(url, _)| url)));
            (request_timeout, blob_timeout) = (COPY_QUEUE_TIMEOUT, COPY_QUEUE_TIMEOUT);
            (metrics.circuit_open, metrics.total_bytes) = (Gauge::default(), Counter::default());
        }
        Arc::new(HostState {
            base,
            purpose,
            ecr,
            limiter: NodeShareLimiter::new(concurrency, request_timeout, blob_timeout, nodes),
            breaker: Arc::new(Breaker::new(name.clone(), metrics.circuit_open.clone())),
            contact: Contact::default(),
            ranges: RangeHistory::default(),
            profile: ClientProfile {
                timeout_factor: 1,
                number: shared.next_number(),
                tls: hosts.tls.get(host).unwrap_or(&trust.system).clone(),
                metrics,
            },
            name,
        })
    }
}

fn unmetered_profile(shared: &SharedState, tls: Arc<ClientConfig>) -> ClientProfile {
    let metrics = Metrics::register(&mut Registry::default()).host(&"".into());
    ClientProfile { number: shared.next_number(), tls, metrics, timeout_factor: 1 }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
