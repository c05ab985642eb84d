//! Sends HTTP requests to a node, over TCP or its admin socket, with limits on time and response size.

use std::{
    error::Error,
    fmt,
    fs::File,
    io,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use flotilla_base::ByteLen;
use flotilla_tls::TrustStore;
use http::{Request, Response, Uri, uri};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::{body::Incoming, client::conn::http1};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::{TokioExecutor, TokioIo},
};
use rustls::pki_types::{
    CertificateDer,
    pem::{self, PemObject},
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use tokio::net::UnixStream;

use crate::files::input;

/// Timeout of the TCP handshake. A running node completes it quickly, even from another continent.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response. The largest legitimate one has 100 manifests of 4 MiB each.
const MAX_REPLY_BYTES: usize = 512 << 20;
/// Maximum size of a CA file. The certificate bundles of Linux distributions have about 200 KiB.
const CA_FILE_LIMIT: ByteLen = ByteLen::mib(4);

/// The URL of a node: scheme, host, port, and a path if a reverse proxy requires one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint(Arc<Uri>);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not an endpoint: write http://HOST:PORT or https://HOST")]
pub struct InvalidEndpoint(String);

impl Endpoint {
    /// Returns the host and port, as used in the `Host` header and in image names.
    pub fn authority(&self) -> &str {
        self.0.authority().map_or("", uri::Authority::as_str)
    }

    pub(crate) fn is_tls(&self) -> bool {
        self.0.scheme() == Some(&uri::Scheme::HTTPS)
    }

    /// Returns the URI of the AWS API, which is served at the endpoint's own path.
    pub(crate) fn uri(&self) -> &Uri {
        &self.0
    }

    pub(crate) fn with_path(&self, path: &'static str) -> Uri {
        self.with_target(uri::PathAndQuery::from_static(path))
    }

    pub(crate) fn with_target(&self, target: uri::PathAndQuery) -> Uri {
        let mut parts = Uri::clone(&self.0).into_parts();
        parts.path_and_query = Some(target);
        Uri::from_parts(parts).expect("the URI has a scheme, an authority and a path")
    }
}

impl FromStr for Endpoint {
    type Err = InvalidEndpoint;

    fn from_str(text: &str) -> Result<Self, InvalidEndpoint> {
        let invalid = || InvalidEndpoint(text.to_owned());
        let uri: Uri = text.trim().parse().map_err(|_| invalid())?;
        let known = matches!(uri.scheme_str(), Some("http" | "https"));
        // Reject a URL with `user@` before the host. The request's signature would cover `user@host`, but the node
        // would receive only `host`, so the signature would not match.
        let plain = uri.authority().is_some_and(|authority| !authority.as_str().contains('@'));
        if known && plain && uri.query().is_none() { Ok(Self(Arc::new(uri))) } else { Err(invalid()) }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.to_string().trim_end_matches('/'))
    }
}

impl Serialize for Endpoint {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Endpoint {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    #[error("cannot read the certificates in {}", path.display())]
    ReadCertificates { path: PathBuf, source: pem::Error },
    #[error("{} holds no certificate that can be trusted", .0.display())]
    NoCertificate(PathBuf),
    #[error("cannot set up TLS")]
    Tls(#[source] rustls::Error),
    #[error("cannot reach {endpoint}: is a node running there? `flotilla dev` starts one, --endpoint names another")]
    Connect { endpoint: Endpoint, source: hyper_util::client::legacy::Error },
    #[error(
        "the TLS handshake with {endpoint} failed: its certificate must be issued for that name, by an \
         authority that this machine, --ca-file or AWS_CA_BUNDLE trusts"
    )]
    Handshake { endpoint: Endpoint, source: hyper_util::client::legacy::Error },
    #[error("{endpoint} closed the connection without a complete reply")]
    Exchange { endpoint: Endpoint, source: Box<dyn Error + Send + Sync> },
    #[error("{endpoint} did not answer within {} s", after.as_secs())]
    TimedOut { endpoint: Endpoint, after: Duration },
    #[error("cannot reach a node through {}: is one running there, and do you run as its user?", path.display())]
    Socket { path: PathBuf, source: Box<dyn Error + Send + Sync> },
    #[error("{endpoint} sent a reply of more than {} MiB", MAX_REPLY_BYTES >> 20)]
    TooLarge { endpoint: Endpoint },
}

/// Returns whether the error was caused by TLS, which means that the server was reachable.
pub(crate) fn is_tls_error(error: &(dyn Error + 'static)) -> bool {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if error.is::<rustls::Error>() {
            return true;
        }
        // `io::Error::source` skips the error that it wraps, so unwrap that error explicitly.
        let wrapped = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        cause = wrapped.map(|inner| -> &(dyn Error + 'static) { inner }).or_else(|| error.source());
    }
    false
}

#[derive(Clone, Debug)]
pub(crate) struct Transport {
    endpoint: Endpoint,
    channel: Channel,
}

type Http = Client<HttpsConnector<HttpConnector>, Full<Bytes>>;

#[derive(Clone, Debug)]
enum Channel {
    Network(Box<Http>),
    /// The admin socket of a node on this machine.
    Socket(Arc<Path>),
}

impl Transport {
    /// Creates a transport for `endpoint`. The PEM certificates in `ca_file` are trusted in addition to the system's.
    pub(crate) fn new(endpoint: Endpoint, ca_file: Option<&PathBuf>) -> Result<Self, TransportError> {
        // Loading the system's certificates takes tens of milliseconds, so skip it for plain HTTP.
        let roots = if endpoint.is_tls() { roots(ca_file)? } else { TrustStore::default() };
        let tls = roots.into_client_config().map_err(TransportError::Tls)?;
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let connector =
            HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().wrap_connector(tcp);
        let http = Client::builder(TokioExecutor::new()).build(connector);
        Ok(Self { endpoint, channel: Channel::Network(Box::new(http)) })
    }

    pub(crate) fn by_socket(path: &Path) -> Self {
        let endpoint = "http://localhost".parse().expect("the literal is a valid endpoint");
        Self { endpoint, channel: Channel::Socket(path.into()) }
    }

    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Sends a request and reads the complete response within `timeout`. The future may be dropped at any time, but the
    /// node may still act on the request.
    pub(crate) async fn exchange(
        &self,
        request: Request<Full<Bytes>>,
        timeout: Duration,
    ) -> Result<Response<Bytes>, TransportError> {
        self.within(timeout, async { self.collect(self.send(request).await?).await }).await
    }

    /// Sends a request and returns the response with a streaming body. `timeout` covers only the wait for the response
    /// headers.
    ///
    /// # Errors
    /// Fails like [`Transport::exchange`]. Always fails if this transport uses the admin socket, because images cannot
    /// be transferred through it.
    pub(crate) async fn open(
        &self,
        request: Request<Full<Bytes>>,
        timeout: Duration,
    ) -> Result<Response<Incoming>, TransportError> {
        match &self.channel {
            Channel::Network(_) => self.within(timeout, self.send(request)).await,
            Channel::Socket(path) => {
                let source = "images cannot be transferred through the admin socket: give an endpoint and keys".into();
                Err(TransportError::Socket { path: path.to_path_buf(), source })
            }
        }
    }

    /// Fails with [`TransportError::TimedOut`] unless `work` ends within `timeout`.
    pub(super) async fn within<T>(
        &self,
        timeout: Duration,
        work: impl Future<Output = Result<T, TransportError>>,
    ) -> Result<T, TransportError> {
        let timed_out = |_| TransportError::TimedOut { endpoint: self.endpoint.clone(), after: timeout };
        tokio::time::timeout(timeout, work).await.map_err(timed_out)?
    }

    /// Reads the whole body of a response, without a time limit.
    pub(super) async fn collect(&self, response: Response<Incoming>) -> Result<Response<Bytes>, TransportError> {
        let (head, body) = response.into_parts();
        match Limited::new(body, MAX_REPLY_BYTES).collect().await {
            Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
            Err(error) if error.is::<LengthLimitError>() => {
                Err(TransportError::TooLarge { endpoint: self.endpoint.clone() })
            }
            Err(error) => Err(self.interrupted(error)),
        }
    }

    /// Returns the error for a connection that failed before the end of a response.
    pub(super) fn interrupted(&self, source: Box<dyn Error + Send + Sync>) -> TransportError {
        match &self.channel {
            Channel::Network(_) => TransportError::Exchange { endpoint: self.endpoint.clone(), source },
            Channel::Socket(path) => TransportError::Socket { path: path.to_path_buf(), source },
        }
    }

    /// Sends a request and waits for the response headers, without a time limit.
    pub(super) async fn send(&self, request: Request<Full<Bytes>>) -> Result<Response<Incoming>, TransportError> {
        let http = match &self.channel {
            Channel::Network(http) => http,
            Channel::Socket(path) => return by_socket(path, request).await.map_err(|error| self.interrupted(error)),
        };
        let endpoint = || self.endpoint.clone();
        http.request(request).await.map_err(|source| {
            if is_tls_error(&source) {
                TransportError::Handshake { endpoint: endpoint(), source }
            } else if source.is_connect() {
                TransportError::Connect { endpoint: endpoint(), source }
            } else {
                TransportError::Exchange { endpoint: endpoint(), source: source.into() }
            }
        })
    }
}

async fn by_socket(
    path: &Path,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, Box<dyn Error + Send + Sync>> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(connect(path).await?)).await?;
    // The task ends when the response has been read or dropped. Its errors reach the reader of the response.
    tokio::spawn(connection);
    Ok(sender.send_request(request).await?)
}

/// Connects to a Unix socket. If the path is too long for a socket address, opens its folder and connects through
/// `/proc/self/fd`.
async fn connect(path: &Path) -> io::Result<UnixStream> {
    match UnixStream::connect(path).await {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {}
        connected => return connected,
    }
    let folder = File::open(path.parent().unwrap_or(path))?;
    let short = Path::new("/proc/self/fd").join(folder.as_raw_fd().to_string());
    UnixStream::connect(short.join(path.file_name().unwrap_or_default())).await
}

/// Returns the system's certificates and those in `ca_file`.
pub(crate) fn roots(ca_file: Option<&PathBuf>) -> Result<TrustStore, TransportError> {
    let mut roots = TrustStore::default();
    // Ignore missing or invalid system certificates, because `ca_file` alone may be enough.
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if let Some(path) = ca_file {
        let read = |source| TransportError::ReadCertificates { path: path.clone(), source };
        let text = input::file(path, CA_FILE_LIMIT).map_err(|error| read(pem::Error::Io(error)))?;
        let certificates =
            CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>().map_err(read)?;
        let trusted = roots.add_parsable_certificates(certificates);
        if trusted == 0 {
            return Err(TransportError::NoCertificate(path.clone()));
        }
    }
    Ok(roots)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_must_be_http_or_https_urls() {
        for (text, printed, authority) in [
            ("http://127.0.0.1:5000", "http://127.0.0.1:5000", "127.0.0.1:5000"),
            ("http://127.0.0.1:5000/", "http://127.0.0.1:5000", "127.0.0.1:5000"),
            (" https://registry.example\n", "https://registry.example", "registry.example"),
            ("http://[::1]:5000/admin/api", "http://[::1]:5000/admin/api", "[::1]:5000"),
        ] {
            let endpoint: Endpoint = text.parse().unwrap();
            assert_eq!((endpoint.to_string().as_str(), endpoint.authority()), (printed, authority));
        }
        for bad in ["", "127.0.0.1:5000", "localhost", "ftp://x", "http://", "http://user@x", "http://x/?a", "/x"] {
            assert!(bad.parse::<Endpoint>().is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn a_node_is_reached_in_a_folder_with_a_long_path() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join("d".repeat(120));
        std::fs::create_dir(&folder).unwrap();
        let opened = File::open(&folder).unwrap();
        let short = format!("/proc/self/fd/{}/admin.sock", opened.as_raw_fd());
        let _listener = std::os::unix::net::UnixListener::bind(short).unwrap();
        assert!(connect(&folder.join("admin.sock")).await.is_ok());
        assert_eq!(connect(&folder.join("other.sock")).await.unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_missing_or_invalid_ca_file_is_an_error() {
        let folder = std::env::temp_dir().join(format!("flotilla-cli-ca-{}", std::process::id()));
        std::fs::write(&folder, "nothing").unwrap();
        let error = Transport::new("https://x".parse().unwrap(), Some(&folder)).unwrap_err();
        std::fs::remove_file(&folder).unwrap();
        assert!(matches!(error, TransportError::NoCertificate(_)), "{error}");
        let error = Transport::new("https://x".parse().unwrap(), Some(&folder)).unwrap_err();
        assert!(matches!(error, TransportError::ReadCertificates { .. }), "{error}");
    }
}
