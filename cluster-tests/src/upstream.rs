//! A scripted upstream registry. A test can make it refuse requests, respond slowly, send wrong bytes, break off, or go
//! offline and return on the same port. It records every request and counts the body bytes sent.
//!
//! It implements HTTP/1.1 directly on sockets, because HTTP libraries prevent most of these faults, such as a wrong
//! `Content-Length` or a body that ends in a RST. It runs on its own threads, so tests may block.
//!
//! A [`Request`] is recorded before its response is written, and body bytes are counted before they are sent. A test
//! that has seen a response therefore also sees its record.

mod answer;
mod auth;
mod fault;
mod mock;
pub mod profile;
mod record;
mod serve;
mod store;
mod stream_limit;
mod wire;

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

pub use auth::Auth;
pub use fault::{Cut, Fault, On, Times};
pub use mock::{Mock, Role};
use parking_lot::Mutex;
pub use profile::PROFILES;
pub use record::Request;
pub use stream_limit::RangeProfile;
use tokio::{runtime::Runtime, sync::watch};

use crate::{Content, Image, ports};

/// A running upstream; dropping it closes its port and its connections.
pub struct Upstream {
    shared: Arc<Shared>,
    address: SocketAddr,
    /// `None` while the upstream is switched off.
    runtime: Option<Runtime>,
}

#[derive(Default)]
struct Shared {
    store: Mutex<store::Store>,
    faults: Mutex<fault::Script>,
    auth: Mutex<auth::Authenticator>,
    stream_limit: Mutex<Option<stream_limit::StreamLimit>>,
    record: Mutex<record::RequestLog>,
    /// Notified by each [`Upstream::heal`], to release the responses that a fault is holding back.
    healed: watch::Sender<()>,
    /// Set for a host of a [`Mock`], which answers in place of `store` and `auth`.
    site: Option<(Arc<mock::Site>, Role)>,
}

impl Upstream {
    /// Starts an empty registry without authentication, on a free port of 127.0.0.1.
    pub fn start() -> Self {
        Self::with_auth(Auth::None)
    }

    /// Like [`Upstream::start`], but listens on another address of this machine.
    pub fn start_at(address: Ipv4Addr) -> Self {
        Self::new(address, Auth::None)
    }

    pub fn with_auth(auth: Auth) -> Self {
        Self::new(Ipv4Addr::LOCALHOST, auth)
    }

    fn new(address: Ipv4Addr, auth: Auth) -> Self {
        let shared = Arc::new(Shared::default());
        shared.auth.lock().set(auth);
        // The port stays reserved while the upstream is switched off.
        let mut upstream = Self { shared, address: (address, ports::free().port()).into(), runtime: None };
        upstream.listen();
        upstream
    }

    /// Returns `http://127.0.0.1:PORT`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Returns `127.0.0.1:PORT`.
    pub fn host(&self) -> String {
        self.address.to_string()
    }

    /// Stores `image` with its blobs and child images in `repository`, and points `tag` at it.
    pub fn put(&self, repository: &str, tag: &str, image: &Image) {
        let mut store = self.shared.store.lock();
        store.put_image(repository, image);
        store.tag(repository, tag, image.digest());
    }

    /// Stores `image` in `repository` without a tag.
    pub fn put_untagged(&self, repository: &str, image: &Image) {
        self.shared.store.lock().put_image(repository, image);
    }

    pub fn put_blob(&self, repository: &str, content: &Content) {
        self.shared.store.lock().put_blob(repository, content);
    }

    /// Removes the tag. The manifest stays available by digest.
    pub fn untag(&self, repository: &str, tag: &str) {
        self.shared.store.lock().untag(repository, tag);
    }

    /// Applies `fault` to the requests that match `on`, as often as `times` says. If several faults match, the earliest
    /// added wins.
    pub fn fault(&self, on: On, times: Times, fault: Fault) {
        self.shared.faults.lock().add(on, times, fault);
    }

    /// Removes all faults, and releases the responses that they were holding back.
    pub fn heal(&self) {
        *self.shared.faults.lock() = fault::Script::default();
        self.shared.healed.send_replace(());
    }

    /// Redirects blob requests to `other` with 307, as registries with a CDN do. `other` serves them below `/cdn/`
    /// without credentials.
    pub fn redirect_blobs_to(&self, other: &Self) {
        self.shared.store.lock().redirect_to(other.url(), Arc::clone(&other.shared));
    }

    /// Limits the rate of each blob response, and treats requests for ranges as `profile` says.
    pub fn limit_streams(&self, profile: RangeProfile) {
        *self.shared.stream_limit.lock() = Some(stream_limit::StreamLimit::new(profile));
    }

    pub fn set_auth(&self, auth: Auth) {
        self.shared.auth.lock().set(auth);
    }

    /// Expires every token issued so far.
    pub fn expire_tokens(&self) {
        self.shared.auth.lock().expire();
    }

    /// Stops listening and drops all connections. The stored content is kept.
    pub fn off(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
        // The runtime closes the listening socket asynchronously, so wait until connections are refused.
        crate::wait_for("the port of the upstream to close", std::time::Duration::from_secs(60), || {
            std::net::TcpStream::connect(self.address).is_err()
        });
    }

    /// Starts listening again on the same port.
    pub fn on(&mut self) {
        assert!(self.runtime.is_none(), "the upstream must be off before it is turned on");
        self.listen();
    }

    /// Returns all requests so far, in order of arrival.
    pub fn requests(&self) -> Vec<Request> {
        self.shared.record.lock().requests()
    }

    /// Returns the requests that do not look for signatures. A node sends the others in the background, so they can
    /// arrive at any time after an import, and again after a restart.
    pub fn requests_besides_signatures(&self) -> Vec<Request> {
        self.requests().into_iter().filter(|request| !request.looks_for_signatures()).collect()
    }

    /// Clears the recorded requests.
    pub fn forget_requests(&self) {
        self.shared.record.lock().clear();
    }

    /// Returns the number of GET requests for the blob, in any repository or below `/cdn/`.
    pub fn blob_gets(&self, digest: &str) -> usize {
        self.count("GET", &format!("/blobs/{digest}"))
    }

    /// Returns the number of `method` requests whose path ends with `suffix`.
    pub fn count(&self, method: &str, suffix: &str) -> usize {
        self.requests().iter().filter(|request| request.method == method && request.path.ends_with(suffix)).count()
    }

    /// Returns the total body bytes sent for the blob.
    pub fn blob_bytes_sent(&self, digest: &str) -> u64 {
        let suffix = format!("/blobs/{digest}");
        self.requests().iter().filter(|request| request.path.ends_with(&suffix)).map(|request| request.sent_bytes).sum()
    }

    fn listen(&mut self) {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("upstream")
            .enable_all()
            .build()
            .expect("a runtime for the upstream");
        let (address, shared) = (self.address, Arc::clone(&self.shared));
        let listener = runtime.block_on(tokio::net::TcpListener::bind(address)).expect("a port for the upstream");
        runtime.spawn(serve::accept(listener, shared));
        self.runtime = Some(runtime);
    }
}

impl Drop for Upstream {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests;
