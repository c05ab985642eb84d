use std::{
    collections::HashMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use rustls_pki_types::PrivateKeyDer;
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter},
    net::TcpListener,
    sync::watch,
    task::JoinSet,
};
use tokio_rustls::TlsAcceptor;

use super::TEST_TIMEOUT;

/// Maximum size of a request's body that is read. A request with a larger one is answered at once.
const MAX_BODY_BYTES: usize = 1 << 30;

/// A host name that only a test's scripted resolver can resolve.
pub(super) const NAME: &str = "registry.test";

/// Returns a TLS acceptor and its self-signed PEM certificate, which is valid for `127.0.0.1` and [`NAME`].
pub(super) fn certificate() -> (TlsAcceptor, String) {
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned(), NAME.to_owned()]).unwrap();
    // Mark the certificate as a CA, as `openssl req -x509` does.
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().unwrap();
    let own = params.self_signed(&key).unwrap();
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = config.with_no_client_auth().with_single_cert(vec![own.der().clone()], key).unwrap();
    (TlsAcceptor::from(Arc::new(config)), own.pem())
}

/// A request as the server received it, with header names in lower case.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) method: String,
    pub(super) target: String,
    pub(super) headers: HashMap<String, String>,
    pub(super) body: String,
    /// The number of earlier requests for the same target.
    pub(super) nth: usize,
}

impl Request {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    /// Returns the values of a query parameter.
    pub(super) fn parameters(&self, name: &str) -> Vec<String> {
        let pairs = url::form_urlencoded::parse(self.target.split_once('?').unwrap_or_default().1.as_bytes());
        pairs.filter(|(key, _)| key == name).map(|(_, value)| value.into_owned()).collect()
    }

    /// Returns `N` from a `Range: bytes=N-` header.
    pub(super) fn range_start(&self) -> Option<usize> {
        self.header("range")?.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok()
    }
}

/// A scripted response.
pub(super) struct Reply {
    status: u16,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
    /// If set, only this many bytes of the body are sent, and the response then ends in the given way.
    end: Option<(usize, End)>,
    chunked: bool,
    /// If set, the body is sent in pieces of this length, with this pause after each.
    trickle: Option<(usize, Duration)>,
}

#[derive(Clone, Copy)]
enum End {
    Close,
    Stall,
    /// Closes the connection without sending a response.
    HangUp,
    /// Sends no response and keeps the connection open.
    NoResponse,
}

impl Reply {
    pub(super) fn new(status: u16) -> Self {
        Self { status, headers: Vec::new(), body: Vec::new(), end: None, chunked: false, trickle: None }
    }

    pub(super) fn ok(body: impl Into<Vec<u8>>) -> Self {
        Self::new(200).body(body)
    }

    /// Returns a 200 response, or a 206 response if the request has a `Range` offset.
    pub(super) fn blob(request: &Request, body: &[u8]) -> Self {
        match request.range_start() {
            None => Self::ok(body),
            Some(from) => Self::new(206)
                .header("Content-Range", format!("bytes {from}-{}/{}", body.len() - 1, body.len()))
                .body(&body[from..]),
        }
    }

    pub(super) fn redirect(location: impl Into<String>) -> Self {
        Self::new(307).header("Location", location)
    }

    pub(super) fn header(mut self, name: &str, value: impl Into<String>) -> Self {
        self.headers.push((name.to_owned(), value.into()));
        self
    }

    pub(super) fn body(mut self, body: impl Into<Vec<u8>>) -> Self {
        self.body = body.into();
        self
    }

    pub(super) fn close_at(mut self, bytes: usize) -> Self {
        self.end = Some((bytes, End::Close));
        self
    }

    pub(super) fn stall_at(mut self, bytes: usize) -> Self {
        self.end = Some((bytes, End::Stall));
        self
    }

    /// Returns a reply that closes the connection without sending anything.
    pub(super) fn hang_up() -> Self {
        Self { end: Some((0, End::HangUp)), ..Self::new(200) }
    }

    /// Returns a reply that sends nothing and keeps the connection open.
    pub(super) fn no_response() -> Self {
        Self { end: Some((0, End::NoResponse)), ..Self::new(200) }
    }

    pub(super) fn chunked(mut self) -> Self {
        self.chunked = true;
        self
    }

    pub(super) fn trickle(mut self, pause: Duration) -> Self {
        self.trickle = Some((1, pause));
        self
    }

    /// Limits the body to about 16 MB/s.
    pub(super) fn paced(mut self) -> Self {
        self.trickle = Some((160 << 10, Duration::from_millis(10)));
        self
    }
}

pub(super) struct Server {
    scheme: &'static str,
    address: SocketAddr,
    log: Arc<watch::Sender<Vec<Request>>>,
    sent: Arc<AtomicU64>,
    accepted: Arc<AtomicU64>,
    /// The number of open connections.
    open: watch::Receiver<usize>,
    _tasks: JoinSet<()>,
}

type Script = Box<dyn Fn(&Request) -> Reply + Send + Sync>;

impl Server {
    pub(super) async fn start(script: impl Fn(&Request) -> Reply + Send + Sync + 'static) -> Self {
        Self::start_on(Ipv4Addr::LOCALHOST.into(), None, Box::new(script)).await
    }

    /// Starts the server with TLS. Also returns its PEM certificate, which is valid for `127.0.0.1` and [`NAME`].
    pub(super) async fn start_tls(script: impl Fn(&Request) -> Reply + Send + Sync + 'static) -> (Self, String) {
        let (tls, pem) = certificate();
        (Self::start_on(Ipv4Addr::LOCALHOST.into(), Some(tls), Box::new(script)).await, pem)
    }

    /// Takes the script in a box, so that the server is not compiled once for each test.
    async fn start_on(ip: IpAddr, tls: Option<TlsAcceptor>, script: Script) -> Self {
        let scheme = if tls.is_some() { "https" } else { "http" };
        let listener = TcpListener::bind((ip, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (log, sent, accepted) = (Arc::default(), Arc::<AtomicU64>::default(), Arc::<AtomicU64>::default());
        let (opened, open) = watch::channel(0);
        let serve = Arc::new(ConnectionHandler { script, log: Arc::clone(&log), sent: sent.clone() });
        let mut tasks = JoinSet::new();
        let count = accepted.clone();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                count.fetch_add(1, Ordering::SeqCst);
                opened.send_modify(|open| *open += 1);
                let (serve, opened, tls) = (serve.clone(), opened.clone(), tls.clone());
                connections.spawn(async move {
                    let _ = match tls {
                        None => serve.connection(stream).await,
                        Some(tls) => match tls.accept(stream).await {
                            Ok(stream) => serve.connection(stream).await,
                            Err(error) => Err(error),
                        },
                    };
                    opened.send_modify(|open| *open -= 1);
                });
            }
        });
        Self { scheme, address, log, sent, accepted, open, _tasks: tasks }
    }

    pub(super) fn url(&self, path: &str) -> String {
        format!("{}://{}{path}", self.scheme, self.address)
    }

    /// Returns a URL with the host name [`NAME`], which the test's resolver must be able to resolve.
    pub(super) fn named_url(&self, path: &str) -> String {
        format!("{}://{NAME}:{}{path}", self.scheme, self.address.port())
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(super) fn log(&self) -> Vec<Request> {
        self.log.borrow().clone()
    }

    /// Waits until the server has received at least `requests` requests.
    pub(super) async fn wait_for_requests(&self, requests: usize) {
        let mut log = self.log.subscribe();
        tokio::time::timeout(TEST_TIMEOUT, log.wait_for(|log| log.len() >= requests)).await.unwrap().unwrap();
    }

    /// Returns the number of body bytes written so far.
    pub(super) fn sent(&self) -> u64 {
        self.sent.load(Ordering::SeqCst)
    }

    pub(super) fn accepted(&self) -> u64 {
        self.accepted.load(Ordering::SeqCst)
    }

    /// Waits until all connections are closed.
    pub(super) async fn all_closed(&self) {
        let mut open = self.open.clone();
        tokio::time::timeout(TEST_TIMEOUT, open.wait_for(|open| *open == 0)).await.unwrap().unwrap();
    }
}

struct ConnectionHandler {
    script: Script,
    log: Arc<watch::Sender<Vec<Request>>>,
    sent: Arc<AtomicU64>,
}

impl ConnectionHandler {
    async fn connection(&self, stream: impl AsyncRead + AsyncWrite) -> std::io::Result<()> {
        let (reader, writer) = tokio::io::split(stream);
        // Buffer writes so that the header and a short body are sent together. The client waits only briefly for a body
        // that it discards.
        let (mut reader, mut writer) = (BufReader::new(reader), BufWriter::new(writer));
        while let Some(request) = self.request(&mut reader).await? {
            let reply = (self.script)(&request);
            let Some(end) = self.reply(&request, reply, &mut writer).await? else { continue };
            if matches!(end, End::Stall | End::NoResponse) {
                // Let the upload of a huge body stall.
                if request.header("content-length").is_some_and(|len| len.parse::<usize>().unwrap() > MAX_BODY_BYTES)
                    && matches!(end, End::NoResponse)
                {
                    std::future::pending::<()>().await;
                }
                // Keep the connection open until the client closes it.
                let _ = tokio::io::copy(&mut reader, &mut tokio::io::sink()).await;
            }
            return Ok(());
        }
        Ok(())
    }

    async fn request(&self, reader: &mut (impl AsyncBufReadExt + Unpin)) -> std::io::Result<Option<Request>> {
        let mut lines = Vec::new();
        loop {
            let mut line = String::new();
            if reader.read_line(&mut line).await? == 0 {
                return Ok(None);
            }
            match line.trim_end() {
                "" => break,
                line => lines.push(line.to_owned()),
            }
        }
        let mut first = lines[0].split(' ').map(str::to_owned);
        let (method, target) = (first.next().unwrap(), first.next().unwrap());
        let headers = lines[1..].iter().map(|line| {
            let (name, value) = line.split_once(':').unwrap();
            (name.to_ascii_lowercase(), value.trim().to_owned())
        });
        let headers: HashMap<String, String> = headers.collect();
        let len = headers.get("content-length").map_or(0, |len| len.parse().unwrap());
        let mut body = vec![0; if len > MAX_BODY_BYTES { 0 } else { len }];
        reader.read_exact(&mut body).await?;
        let body = String::from_utf8_lossy(&body).into_owned();
        let nth = self.log.borrow().iter().filter(|before| before.target == target).count();
        let request = Request { method, target, headers, body, nth };
        self.log.send_modify(|log| log.push(request.clone()));
        Ok(Some(request))
    }

    async fn reply(
        &self,
        request: &Request,
        reply: Reply,
        writer: &mut (impl AsyncWriteExt + Unpin),
    ) -> std::io::Result<Option<End>> {
        if let Some((_, end @ (End::HangUp | End::NoResponse))) = reply.end {
            return Ok(Some(end));
        }
        let mut head = format!("HTTP/1.1 {} X\r\n", reply.status);
        for (name, value) in &reply.headers {
            head += &format!("{name}: {value}\r\n");
        }
        head += &match reply.chunked {
            true => "Transfer-Encoding: chunked\r\n\r\n".to_owned(),
            false => format!("Content-Length: {}\r\n\r\n", reply.body.len()),
        };
        writer.write_all(head.as_bytes()).await?;
        if request.method == "HEAD" {
            writer.flush().await?;
            return Ok(None);
        }
        let (upto, end) = match reply.end {
            Some((upto, end)) => (upto.min(reply.body.len()), Some(end)),
            None => (reply.body.len(), None),
        };
        let step = reply.trickle.map_or(64 << 10, |(step, _)| step);
        for piece in reply.body[..upto].chunks(step) {
            if reply.chunked {
                writer.write_all(format!("{:x}\r\n", piece.len()).as_bytes()).await?;
            }
            writer.write_all(piece).await?;
            if reply.chunked {
                writer.write_all(b"\r\n").await?;
            }
            self.sent.fetch_add(piece.len() as u64, Ordering::SeqCst);
            if let Some((_, pause)) = reply.trickle {
                writer.flush().await?;
                tokio::time::sleep(pause).await;
            }
        }
        if reply.chunked && end.is_none() {
            writer.write_all(b"0\r\n\r\n").await?;
        }
        writer.flush().await?;
        Ok(end)
    }
}
