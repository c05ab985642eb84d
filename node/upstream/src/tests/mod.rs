//! Tests the upstream client against a scripted HTTP server on a local port.

mod auth;
mod aws;
mod blob_checks;
mod brief_faults;
mod buckets;
mod catalog;
mod chunks;
mod clusters;
mod destinations;
mod downloads;
mod ecr;
mod failures;
mod listing;
mod manifests;
mod proxies;
mod ranges;
mod redirects;
mod registries;
mod server;
mod sign_in;
mod tls;
mod uploads;
mod webhooks;
mod writing;

use std::{sync::Arc, time::Duration};

use flotilla_base::Secret;
use flotilla_oci::{Algorithm, Digest, Name, Reference};
use flotilla_runtime::Host;
use prometheus_client::{encoding::text::encode, registry::Registry};
use url::Url;

use crate::{Account, Credential, Download, HostConfig, Upstream, UpstreamConfig, Upstreams, tests::server::Server};

const HOST: &str = "registry.example";

/// The timeout for upstream requests and for events that a test waits for. It is long because a busy machine may stall
/// for seconds. A test that needs it to expire calls [`elapse`].
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The upstream clients of one node, configured so that [`HOST`] points to a test server.
struct Node {
    upstreams: Upstreams,
    registry: Registry,
    host: Host,
}

impl Node {
    fn new(server: &Server) -> Self {
        Self::with(server, |_| {})
    }

    fn with(server: &Server, change: impl FnOnce(&mut UpstreamConfig)) -> Self {
        let own = HostConfig { base_url: Some(Url::parse(&server.url("")).unwrap()), ..HostConfig::default() };
        let mut config = UpstreamConfig {
            hosts: [(HOST.to_owned(), own)].into(),
            connect_timeout: TEST_TIMEOUT,
            head_timeout: TEST_TIMEOUT,
            progress_timeout: TEST_TIMEOUT,
            ..UpstreamConfig::default()
        };
        change(&mut config);
        let (host, mut registry) = (Host::system(), Registry::default());
        let upstreams = Upstreams::new(host.clone(), config, &mut registry).unwrap();
        Self { upstreams, registry, host }
    }

    fn anonymous(&self) -> Arc<Upstream> {
        self.upstreams.client(&Account { host: HOST.to_owned(), credential: None })
    }

    fn user(&self, secret: &str) -> Arc<Upstream> {
        self.upstreams.client(&account(secret))
    }

    /// Returns the value of the metric line that starts with `line`, or zero if there is none.
    fn metric(&self, line: &str) -> u64 {
        let mut text = String::new();
        encode(&mut text, &self.registry).unwrap();
        let value = text.lines().find_map(|found| found.strip_prefix(line)).unwrap_or(" 0");
        value.trim().parse().unwrap()
    }

    fn bytes(&self) -> u64 {
        self.metric(r#"flotilla_upstream_bytes_total{upstream="registry.example"}"#)
    }

    fn requests(&self, code: &str) -> u64 {
        self.metric(&format!(r#"flotilla_upstream_requests_total{{upstream="registry.example",code="{code}"}}"#))
    }
}

fn account(secret: &str) -> Account {
    let credential = Credential::Password { username: "user".to_owned(), secret: Secret::from(secret.to_owned()) };
    Account { host: HOST.to_owned(), credential: Some(credential) }
}

fn name() -> Name {
    "team/app".parse().unwrap()
}

fn tag() -> Reference {
    "latest".parse().unwrap()
}

fn digest(bytes: &[u8]) -> Digest {
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    Digest::from_hash(Algorithm::Sha256, hash.as_ref()).unwrap()
}

/// Returns `len` bytes that depend on their position, so that a wrong offset is noticed.
fn blob(len: usize) -> Vec<u8> {
    (0..len).map(|i| (i ^ (i >> 8) ^ (i >> 16)) as u8).collect()
}

/// Advances tokio's clock by `time` in one jump, so that a timeout expires exactly when the test wants it to.
async fn elapse(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

/// Reads a download to its end. Returns the bytes received and the final result.
async fn read(download: Download) -> (Vec<u8>, Result<(), crate::UpstreamError>) {
    read_with_stalls(download, &[], Duration::ZERO).await
}

/// Like [`read`], but advances the clock by `time` whenever the number of bytes received is in `stalls`.
async fn read_with_stalls(
    download: Download,
    stalls: &[usize],
    time: Duration,
) -> (Vec<u8>, Result<(), crate::UpstreamError>) {
    let mut body = download.body;
    let mut all = Vec::new();
    loop {
        let chunk = match stalls.contains(&all.len()) {
            // Poll the body first, so that its timeout is already running when the clock advances.
            true => tokio::join!(biased; body.chunk(), elapse(time)).0,
            false => body.chunk().await,
        };
        let Some(chunk) = chunk else { return (all, Ok(())) };
        match chunk {
            Ok(chunk) => all.extend_from_slice(&chunk),
            Err(error) => {
                assert!(body.chunk().await.is_none(), "a body must end after an error");
                return (all, Err(error.0.downcast_ref::<crate::UpstreamError>().unwrap().clone()));
            }
        }
    }
}
