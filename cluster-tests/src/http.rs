//! A minimal blocking HTTP/1.1 client for tests. By default it opens one connection per request. It hashes and counts
//! the body bytes of downloads, and distinguishes a truncated body from a complete one.

mod connection;

use std::{io, net::SocketAddr, time::Duration};

pub use connection::{Connection, Head};

use crate::Content;

/// The default socket timeout. It exceeds the server's own deadlines, and makes a hanging test fail at the request that
/// hangs.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum size of a body that is kept in memory. Use [`Client::fetch`] for large blobs.
const MAX_BUFFERED_BODY_BYTES: u64 = 16 << 20;

/// An HTTP client for one address. It is cheap to clone and holds no connection.
#[derive(Clone, Debug)]
pub struct Client {
    address: SocketAddr,
    headers: Vec<(String, String)>,
    timeout: Duration,
}

/// A response with its body in memory.
#[derive(Clone, Debug)]
pub struct Response {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

/// The result of a download whose body was hashed and discarded.
#[derive(Clone, Debug)]
pub struct Fetched {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub received_bytes: u64,
    /// The BLAKE3 hash of the received bytes, to compare with [`Content::sum`].
    pub sum: blake3::Hash,
    /// Whether the body reached its `Content-Length`, or its final chunk.
    pub complete: bool,
    /// The error that ended the download, if any.
    pub error: Option<io::ErrorKind>,
    pub first_byte: Duration,
    pub took: Duration,
}

impl Fetched {
    /// Returns whether the download is complete and equal to `content`.
    pub fn matches(&self, content: &Content) -> bool {
        self.complete && self.received_bytes == content.len() && self.sum == content.sum()
    }
}

impl Client {
    /// Creates a client for `endpoint`.
    ///
    /// # Panics
    /// If `endpoint` is not `http://ADDRESS:PORT`.
    pub fn new(endpoint: &str) -> Self {
        let address = endpoint.strip_prefix("http://").and_then(|rest| rest.trim_end_matches('/').parse().ok());
        let address = address.unwrap_or_else(|| panic!("not an http address: {endpoint}"));
        Self { address, headers: Vec::new(), timeout: DEFAULT_TIMEOUT }
    }

    /// Sends this header with every request.
    #[must_use]
    pub fn with(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Sets how long the client waits to connect, or to read or write the next byte.
    #[must_use]
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sends a GET request.
    ///
    /// # Panics
    /// If no complete response arrives.
    #[track_caller]
    pub fn get(&self, path: &str) -> Response {
        self.request("GET", path, &[], b"")
    }

    /// Sends a HEAD request.
    ///
    /// # Panics
    /// If no complete response arrives.
    #[track_caller]
    pub fn head(&self, path: &str) -> Response {
        self.request("HEAD", path, &[], b"")
    }

    /// Sends a request on a new connection.
    ///
    /// # Panics
    /// If no complete response arrives.
    #[track_caller]
    pub fn request(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Response {
        match self.try_request(method, path, headers, body) {
            Ok(response) => response,
            Err(error) => panic!("{method} {path}: {error}"),
        }
    }

    /// Sends a request on a new connection.
    ///
    /// # Errors
    /// Fails if no complete response arrives.
    pub fn try_request(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> io::Result<Response> {
        let mut connection = self.connect()?;
        let head = connection.send(method, path, &self.merged_headers(headers), body)?;
        let mut kept = Vec::new();
        let mut buffer = vec![0; 64 << 10];
        loop {
            let n = connection.read_body(&mut buffer)?;
            if n == 0 {
                return Ok(Response { status: head.status, headers: head.headers, body: kept });
            }
            kept.extend_from_slice(&buffer[..n]);
            if kept.len() as u64 > MAX_BUFFERED_BODY_BYTES {
                return Err(io::Error::other("a body this long is for fetch"));
            }
        }
    }

    /// Downloads `path`, hashing the body without keeping it. A refused connection or a truncated body is reported in
    /// the result instead of causing a panic.
    pub fn fetch(&self, path: &str, headers: &[(&str, &str)]) -> Fetched {
        let start = std::time::Instant::now();
        let mut sum = blake3::Hasher::new();
        let mut fetched = Fetched {
            status: 0,
            headers: Vec::new(),
            received_bytes: 0,
            sum: sum.finalize(),
            complete: false,
            error: None,
            first_byte: Duration::MAX,
            took: Duration::ZERO,
        };
        if let Err(error) = self.fetch_into(path, headers, &mut fetched, &mut sum, start) {
            fetched.error = Some(error.kind());
        }
        fetched.took = start.elapsed();
        fetched.sum = sum.finalize();
        fetched
    }

    /// Opens a connection for several requests. The connection does not add this client's default headers.
    ///
    /// # Errors
    /// Fails if the connection cannot be opened.
    pub fn connect(&self) -> io::Result<Connection> {
        Connection::open(self.address, self.timeout)
    }

    fn fetch_into(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        fetched: &mut Fetched,
        sum: &mut blake3::Hasher,
        start: std::time::Instant,
    ) -> io::Result<()> {
        let mut connection = self.connect()?;
        let head = connection.send("GET", path, &self.merged_headers(headers), b"")?;
        (fetched.status, fetched.headers) = (head.status, head.headers);
        let mut buffer = vec![0; 256 << 10];
        loop {
            let n = connection.read_body(&mut buffer)?;
            if n == 0 {
                fetched.complete = true;
                return Ok(());
            }
            if fetched.received_bytes == 0 {
                fetched.first_byte = start.elapsed();
            }
            sum.update(&buffer[..n]);
            fetched.received_bytes += n as u64;
        }
    }

    fn merged_headers<'a>(&'a self, headers: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
        let own = self.headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        own.chain(headers.iter().copied()).collect()
    }
}

impl Response {
    pub fn header(&self, name: &str) -> Option<&str> {
        find(&self.headers, name)
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Parses the body as JSON.
    ///
    /// # Panics
    /// If the body is not JSON.
    #[track_caller]
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("not JSON ({error}): {}", self.text()))
    }

    /// Returns the first code in an OCI error body, or an empty string if the body is not such an error.
    pub fn error_code(&self) -> String {
        let body: serde_json::Value = serde_json::from_slice(&self.body).unwrap_or_default();
        body["errors"][0]["code"].as_str().unwrap_or_default().to_owned()
    }
}

impl Fetched {
    pub fn header(&self, name: &str) -> Option<&str> {
        find(&self.headers, name)
    }
}

fn find<'a>(headers: &'a [(String, String)], name: &str) -> Option<&'a str> {
    headers.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
}
