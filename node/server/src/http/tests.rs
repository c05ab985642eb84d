use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use flotilla_runtime::{ByteStream, Host, StreamError};
use futures_util::{StreamExt, stream};
use http::{Request, Response, StatusCode, header};
use hyper::body::Incoming;
use prometheus_client::registry::Registry;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::Notify,
};
use tokio_rustls::TlsConnector;

use super::{
    proxy::proxy_protocol,
    test_client::{Reply, get, read, send},
    *,
};
use crate::metrics::ApiMetrics;

#[path = "../../../../cluster-tests/src/skip.rs"]
mod skip;

const MIB: usize = 1 << 20;

/// A request handler that picks a canned response by path.
#[derive(Default)]
struct Stub {
    draining: AtomicBool,
    release: Arc<Notify>,
}

impl RequestHandler for Stub {
    async fn handle(self: &Arc<Self>, context: RequestContext, request: Request<Incoming>) -> Response<Body> {
        let announced = |len: usize, body| Response::builder().header(header::CONTENT_LENGTH, len).body(body).unwrap();
        let chunk = || Ok(Bytes::from(vec![7; MIB]));
        match request.uri().path() {
            "/origin" => Response::new(Body::from(context.public_url.to_string())),
            "/who" => Response::new(Body::from(format!(
                "{} {} {}",
                context.client, context.private, context.public_url.scheme
            ))),
            "/whole" => announced(4 * MIB, Body::Stream(ByteStream::new(stream::iter((0..4).map(move |_| chunk()))))),
            // hyper buffers small chunks, so an error right after one could close the connection before the chunk is
            // sent.
            "/error" => {
                let small = Ok(Bytes::from_static(&[7; 100]));
                let chunks = stream::iter([chunk(), small, Err(StreamError("disk on fire".into()))]);
                announced(4 * MIB, Body::Stream(ByteStream::new(chunks)))
            }
            "/at-once" => {
                let broken = stream::iter([Err(StreamError("disk on fire".into()))]);
                announced(4 * MIB, Body::Stream(ByteStream::new(broken)))
            }
            "/short" => announced(4 * MIB, Body::Stream(ByteStream::new(stream::iter([chunk()])))),
            "/slow" => {
                let release = self.release.clone();
                let rest = stream::once(async move {
                    release.notified().await;
                    Ok(Bytes::from(vec![7; MIB]))
                });
                announced(2 * MIB, Body::Stream(ByteStream::new(stream::iter([chunk()]).chain(rest))))
            }
            _ => {
                let mut response = Response::new(Body::Empty);
                *response.status_mut() = StatusCode::NOT_FOUND;
                response
            }
        }
    }

    fn drain(&self) {
        self.draining.store(true, Ordering::Relaxed);
    }
}

fn config() -> HttpConfig {
    HttpConfig {
        listen: vec!["127.0.0.1:0".parse().unwrap()],
        drain_delay_seconds: 0,
        drain_timeout_seconds: 60,
        ..HttpConfig::default()
    }
}

fn start(config: HttpConfig) -> (SocketAddr, Arc<Stub>, Server) {
    start_on(config, Host::system())
}

fn start_on(config: HttpConfig, host: Host) -> (SocketAddr, Arc<Stub>, Server) {
    serve(BoundListeners::bind(ListenersConfig { http: config, ..ListenersConfig::default() }).unwrap(), host)
}

fn serve(bound: BoundListeners, host: Host) -> (SocketAddr, Arc<Stub>, Server) {
    let address = bound.addresses()[0];
    let app = Arc::new(Stub::default());
    let metrics = ApiMetrics::register(&mut Registry::default());
    let observer = Arc::new(observe::Observer { node: "n1".into(), region: "here".into(), metrics });
    (address, app.clone(), Server::start(bound, app, host, observer))
}

#[tokio::test]
async fn every_response_carries_an_id_and_the_security_headers() {
    let (to, ..) = start(config());
    for reply in [get(to, "/origin", &[]).await, get(to, "/nothing", &[]).await] {
        assert_eq!(reply.header("x-amzn-requestid"), reply.header("x-request-id"));
        assert_eq!(reply.header("x-request-id").len(), 36);
        assert_eq!(reply.header("x-content-type-options"), "nosniff");
        assert_eq!(reply.header("content-security-policy"), "default-src 'none'; sandbox");
        assert_eq!(reply.header("x-frame-options"), "DENY");
        assert_eq!(reply.header("referrer-policy"), "no-referrer");
        assert_eq!(reply.header("strict-transport-security"), "");
    }
    assert_eq!(get(to, "/origin", &[]).await.text(), format!("http://{to}"));
}

#[tokio::test]
async fn a_foreign_host_is_misdirected_on_loopback() {
    let (to, ..) = start(config());
    assert_eq!(get(to, "/origin", &["Host: evil.example"]).await.status, 421);
    assert_eq!(get(to, "/origin", &["Host: localhost", "Host: localhost"]).await.status, 400);
    assert_eq!(get(to, "/origin", &["Host: localhost:99"]).await.text(), "http://localhost:99");
}

#[tokio::test]
async fn head_has_the_length_and_no_body() {
    let (to, ..) = start(config());
    let reply = send(to, "HEAD", "/whole", &[], b"").await;
    assert_eq!((reply.header("content-length"), reply.body.len()), ("4194304", 0));
    assert_eq!(get(to, "/whole", &[]).await.body.len(), 4 * MIB);
}

#[tokio::test]
async fn a_failed_body_delivers_earlier_chunks_and_closes_without_a_reset() {
    let (to, ..) = start(config());
    for (path, sent) in [("/error", MIB + 100), ("/at-once", 0), ("/short", MIB)] {
        let mut stream = TcpStream::connect(to).await.unwrap();
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {to}\r\n\r\n").as_bytes()).await.unwrap();
        let Reply { headers, body, .. } = read(stream).await;
        assert_eq!(headers["content-length"], (4 * MIB).to_string());
        assert_eq!(body.len(), sent, "{path}");
    }
}

#[tokio::test]
async fn oversized_heads_are_refused() {
    let (to, ..) = start(config());
    let long = format!("X-Long: {}", "a".repeat(40 << 10));
    assert_eq!(get(to, "/origin", &[&long]).await.status, 431);
    let many: Vec<String> = (0..101).map(|i| format!("X-{i}: 1")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    assert_eq!(get(to, "/origin", &many).await.status, 431);
    assert_eq!(get(to, &format!("/{}", "a".repeat(8 << 10)), &[]).await.status, 414);
    assert_eq!(get(to, &format!("/origin?{}", "a".repeat(8000)), &[]).await.status, 200);
}

#[tokio::test]
async fn without_tls_there_is_no_http2() {
    let (to, ..) = start(config());
    let answer_to = async |request: &[u8]| {
        let mut stream = TcpStream::connect(to).await.unwrap();
        stream.write_all(request).await.unwrap();
        let mut answer = Vec::new();
        let closed = tokio::time::timeout(Duration::from_secs(60), stream.read_to_end(&mut answer)).await;
        closed.expect("the server must close the connection").expect("the server must not reset the connection");
        answer
    };
    // An HTTP/2 server would answer the preface with a SETTINGS frame.
    let http2 = answer_to(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await;
    assert!(http2.is_empty(), "the HTTP/2 preface must get no answer: {http2:?}");
    let http1 = answer_to(b"GET /origin HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await;
    assert!(http1.starts_with(b"HTTP/1.1 200 "), "the same listener must serve HTTP/1.1: {http1:?}");
}

#[tokio::test]
async fn requests_are_served_over_ipv6() {
    let Some(_) = skip::required(std::net::TcpListener::bind("[::1]:0").ok(), "IPv6 on loopback") else { return };
    let (to, ..) = start(HttpConfig { listen: vec!["[::1]:0".parse().unwrap()], ..config() });
    assert_eq!(get(to, "/origin", &[]).await.text(), format!("http://{to}"));
    assert_eq!(get(to, "/who", &[]).await.text(), "::1 true http");
    for (host, status) in [("[::1]", 200), ("[::ffff:127.0.0.1]:1", 200), ("localhost", 200), ("[fe80::1%25lo]", 421)] {
        assert_eq!(get(to, "/origin", &[&format!("Host: {host}")]).await.status, status, "{host}");
    }
}

/// Returns `http` with loopback addresses configured as trusted proxies.
fn proxied(http: HttpConfig) -> HttpConfig {
    HttpConfig { trusted_proxies: vec!["127.0.0.0/8".parse().unwrap()], ..http }
}

#[tokio::test]
async fn forwarding_headers_are_honoured_only_from_trusted_proxies() {
    let forged = &["X-Forwarded-For: 192.0.2.1", "X-Forwarded-Proto: https", "X-Forwarded-Host: evil.example"][..];
    let (to, ..) = start(config());
    assert_eq!(get(to, "/who", forged).await.text(), "127.0.0.1 true http");
    let (to, ..) = start(proxied(config()));
    let reply = get(to, "/who", forged).await;
    assert_eq!(reply.text(), "192.0.2.1 true https");
    assert_eq!(reply.header("strict-transport-security"), "max-age=31536000");
    assert_eq!(get(to, "/origin", forged).await.text(), format!("https://{to}"));
    // A remote client does not count as local just because its proxy runs on this machine.
    assert_eq!(get(to, "/who", &forged[..1]).await.text(), "192.0.2.1 false http");
    assert_eq!(get(to, "/who", &[]).await.text(), "127.0.0.1 true http");
}

async fn request_after_header(to: SocketAddr, header: &[u8]) -> Option<Reply> {
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream.write_all(header).await.unwrap();
    let request = format!("GET /who HTTP/1.1\r\nHost: {to}\r\nConnection: close\r\n\r\n");
    let _ = stream.write_all(request.as_bytes()).await;
    let mut first = [0; 1];
    match stream.peek(&mut first).await {
        Ok(1) => Some(read(stream).await),
        _ => None,
    }
}

#[tokio::test]
async fn the_proxy_header_is_required_if_configured_and_accepted_only_from_trusted_proxies() {
    let v4 = [192, 0, 2, 1, 10, 0, 0, 1, 1, 2, 3, 4];
    let named = proxy_protocol::tests::header(1, 0x11, &v4);
    let (to, ..) = start(proxied(HttpConfig { proxy_protocol: true, ..config() }));
    assert_eq!(request_after_header(to, &named).await.unwrap().text(), "192.0.2.1 false http");
    let itself = proxy_protocol::tests::header(0, 0, &[]);
    assert_eq!(request_after_header(to, &itself).await.unwrap().text(), "127.0.0.1 true http");
    assert!(request_after_header(to, b"").await.is_none(), "a connection without a PROXY header must be refused");
    assert!(
        request_after_header(to, b"PROXY TCP4 192.0.2.1 10.0.0.1 1 2\r\n").await.is_none(),
        "a PROXY header of version 1 must be refused"
    );
    let (to, ..) = start(HttpConfig { proxy_protocol: true, ..config() });
    assert!(
        request_after_header(to, &named).await.is_none(),
        "a PROXY header from an untrusted address must be refused"
    );
    let (to, ..) = start(config());
    assert_eq!(
        request_after_header(to, &named).await.unwrap().status,
        400,
        "a listener without the PROXY protocol must refuse its header"
    );
}

#[tokio::test]
async fn connections_are_limited_per_client() {
    let named = proxy_protocol::tests::header(1, 0x11, &[192, 0, 2, 1, 10, 0, 0, 1, 1, 2, 3, 4]);
    let one = 1.try_into().unwrap();
    let http = HttpConfig { proxy_protocol: true, max_connections_per_client: one, ..config() };
    let (to, ..) = start(proxied(http));
    let mut first = TcpStream::connect(to).await.unwrap();
    first.write_all(&named).await.unwrap();
    first.write_all(format!("GET /who HTTP/1.1\r\nHost: {to}\r\n\r\n").as_bytes()).await.unwrap();
    first.peek(&mut [0; 1]).await.unwrap();
    assert!(request_after_header(to, &named).await.is_none());
    let other = proxy_protocol::tests::header(1, 0x11, &[192, 0, 2, 2, 10, 0, 0, 1, 1, 2, 3, 4]);
    assert!(request_after_header(to, &other).await.is_some());
}

#[tokio::test]
async fn hosts_proxies_and_certificates_are_reloaded_while_serving() {
    let dir = tempfile::tempdir().unwrap();
    let first = certificate(dir.path(), "a");
    let http = HttpConfig { tls: Some(TlsConfig::Files(first.0.clone())), ..config() };
    let (to, _app, server) = start(http.clone());
    assert_eq!(served_certificate(to).await, first.1);
    let mut second = certificate(dir.path(), "b");
    let (cert_file, key_file) = (first.0.cert_file.clone(), second.0.key_file.clone());
    let mixed = HttpConfig { tls: Some(TlsConfig::Files(TlsFiles { cert_file, key_file })), ..http.clone() };
    let listeners = |http| ListenersConfig { http, ..ListenersConfig::default() };
    assert!(matches!(server.reload(&listeners(mixed)).await, Err(BindError::Tls(_))));
    assert_eq!(served_certificate(to).await, first.1, "a certificate with the wrong key must not be served");
    assert!(matches!(server.reload(&listeners(config())).await, Err(BindError::TlsSwitched)));
    let internal = HttpConfig { tls: Some(TlsConfig::Internal), ..config() };
    assert!(matches!(server.reload(&listeners(internal)).await, Err(BindError::TlsSwitched)));
    let new = HttpConfig { tls: Some(TlsConfig::Files(second.0.clone())), ..http };
    server.reload(&listeners(new.clone())).await.unwrap();
    assert_eq!(served_certificate(to).await, second.1);
    second.0.key_file.push("nothing");
    assert!(server.reload(&listeners(HttpConfig { tls: Some(TlsConfig::Files(second.0)), ..new })).await.is_err());

    let (to, _app, server) = start(config());
    assert_eq!(get(to, "/origin", &["Host: new.example"]).await.status, 421);
    let new = HttpConfig { allowed_hosts: vec!["new.example".into()], max_uri_bytes: 10, ..proxied(config()) };
    server.reload(&listeners(new)).await.unwrap();
    assert_eq!(get(to, "/origin", &["Host: new.example"]).await.status, 200);
    assert_eq!(get(to, "/who", &["X-Forwarded-For: 192.0.2.1"]).await.text(), "192.0.2.1 false http");
    assert_eq!(get(to, "/origin?12345", &[]).await.status, 414);
    let bad = HttpConfig { public_url: Some("nonsense".into()), ..config() };
    assert!(server.reload(&listeners(bad)).await.is_err());
    assert_eq!(get(to, "/origin", &["Host: new.example"]).await.status, 200);
}

/// Writes a self-signed certificate and its key into `dir`. Returns their paths and the certificate as DER.
pub(super) fn certificate(dir: &std::path::Path, name: &str) -> (TlsFiles, Vec<u8>) {
    let issued = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    let files =
        TlsFiles { cert_file: dir.join(format!("{name}-cert.pem")), key_file: dir.join(format!("{name}-key.pem")) };
    std::fs::write(&files.cert_file, issued.cert.pem()).unwrap();
    std::fs::write(&files.key_file, issued.signing_key.serialize_pem()).unwrap();
    (files, issued.cert.der().to_vec())
}

/// Connects and returns the certificate that the server presents.
async fn served_certificate(to: SocketAddr) -> Vec<u8> {
    #[derive(Debug)]
    struct AcceptAnyCertificate;
    impl rustls::client::danger::ServerCertVerifier for AcceptAnyCertificate {
        fn verify_server_cert(
            &self,
            _: &CertificateDer<'_>,
            _: &[CertificateDer<'_>],
            _: &ServerName<'_>,
            _: &[u8],
            _: rustls_pki_types::UnixTime,
        ) -> Result<rustls::client::danger::ServerCertVerified, rustls::Error> {
            Ok(rustls::client::danger::ServerCertVerified::assertion())
        }
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            Ok(rustls::client::danger::HandshakeSignatureValid::assertion())
        }
        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            self.verify_tls12_signature(message, certificate, signature)
        }
        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            rustls::crypto::aws_lc_rs::default_provider().signature_verification_algorithms.supported_schemes()
        }
    }
    let client = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate))
        .with_no_client_auth();
    let stream = TcpStream::connect(to).await.unwrap();
    let name = ServerName::try_from("localhost").unwrap();
    let stream = TlsConnector::from(Arc::new(client)).connect(name, stream).await.unwrap();
    stream.get_ref().1.peer_certificates().unwrap()[0].to_vec()
}

#[tokio::test]
async fn a_drain_finishes_bodies_and_refuses_connections() {
    let host = Host::system();
    let (to, app, server) = start_on(config(), host.clone());
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream.write_all(format!("GET /slow HTTP/1.1\r\nHost: {to}\r\n\r\n").as_bytes()).await.unwrap();
    let mut first = [0; 1];
    stream.peek(&mut first).await.unwrap();
    let stopping = tokio::spawn(async move { server.drain().await });
    while TcpStream::connect(to).await.is_ok() {
        tokio::task::yield_now().await;
    }
    assert!(app.draining.load(Ordering::Relaxed));
    app.release.notify_one();
    assert_eq!(read(stream).await.body.len(), 2 * MIB);
    assert!(stopping.await.unwrap());
    assert!(host.tasks.finish(Duration::from_secs(60)).await, "all of the server's tasks must end");
}

#[tokio::test]
async fn a_drain_aborts_unfinished_responses_after_its_timeout() {
    let (to, _app, server) = start(HttpConfig { drain_timeout_seconds: 1, ..config() });
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream.write_all(format!("GET /slow HTTP/1.1\r\nHost: {to}\r\n\r\n").as_bytes()).await.unwrap();
    let mut first = [0; 1];
    stream.peek(&mut first).await.unwrap();
    assert!(!server.drain().await);
    assert_eq!(read(stream).await.body.len(), MIB);
}

#[tokio::test]
async fn a_connection_made_during_a_hand_over_is_served_by_the_successor() {
    let (to, app, server) = start(HttpConfig { drain_delay_seconds: 3_600, ..config() });
    let sockets = server.hand_over(Duration::from_secs(60)).await;
    assert!(!app.draining.load(Ordering::Relaxed), "a hand-over must not report the node as draining");
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream
        .write_all(format!("GET /origin HTTP/1.1\r\nHost: {to}\r\nConnection: close\r\n\r\n").as_bytes())
        .await
        .unwrap();

    let http = HttpConfig { listen: vec![to], ..config() };
    let bound = BoundListeners::take_over(ListenersConfig { http, ..ListenersConfig::default() }, sockets).unwrap();
    // Wait briefly, as a starting node does while it inspects its data folder. The queued request must stay unanswered.
    assert!(tokio::time::timeout(Duration::from_millis(50), bound.serve_while_joining()).await.is_err());
    let _successor = serve(bound, Host::system());
    assert_eq!(read(stream).await.status, 200);
}

#[tokio::test]
async fn plain_http_on_a_tls_port_is_told_to_use_https() {
    let (to, ..) = start(HttpConfig { tls: Some(TlsConfig::Internal), ..config() });
    for (method, body) in [("GET", vec![]), ("PUT", vec![7; MIB])] {
        let reply = send(to, method, "/v2/", &[], &body).await;
        assert!(reply.status == 400 && reply.text().contains("https://"), "{method}: {}", reply.text());
    }
}

#[tokio::test]
async fn tls_prefers_http1_and_speaks_h2() {
    let dir = tempfile::tempdir().unwrap();
    let issued = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    let (cert_file, key_file) = (dir.path().join("cert.pem"), dir.path().join("key.pem"));
    std::fs::write(&cert_file, issued.cert.pem()).unwrap();
    std::fs::write(&key_file, issued.signing_key.serialize_pem()).unwrap();
    let (to, ..) = start(HttpConfig { tls: Some(TlsConfig::Files(TlsFiles { cert_file, key_file })), ..config() });

    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from(issued.cert.der().to_vec())).unwrap();
    for (offered, chosen) in [(vec!["h2", "http/1.1"], "http/1.1"), (vec!["h2"], "h2")] {
        let mut client = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots.clone())
            .with_no_client_auth();
        client.alpn_protocols = offered.iter().map(|name| name.as_bytes().to_vec()).collect();
        let stream = TcpStream::connect(to).await.unwrap();
        let name = ServerName::try_from("localhost").unwrap();
        let mut stream = TlsConnector::from(Arc::new(client)).connect(name, stream).await.unwrap();
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(chosen.as_bytes()));
        if chosen == "h2" {
            let (mut sender, connection) = hyper::client::conn::http2::handshake(
                hyper_util::rt::TokioExecutor::new(),
                hyper_util::rt::TokioIo::new(stream),
            )
            .await
            .unwrap();
            tokio::spawn(connection);
            let request = Request::get("https://localhost/origin").body(http_body_util::Empty::<Bytes>::new()).unwrap();
            let response = sender.send_request(request).await.unwrap();
            let body = http_body_util::BodyExt::collect(response.into_body()).await.unwrap().to_bytes();
            assert_eq!(body, "https://localhost");
            // A failed body must reach the client as a stream error, not as a normal end.
            let request = Request::get("https://localhost/error").body(http_body_util::Empty::<Bytes>::new()).unwrap();
            let response = sender.send_request(request).await.unwrap();
            assert!(http_body_util::BodyExt::collect(response.into_body()).await.is_err());
        } else {
            stream.write_all(b"GET /origin HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").await.unwrap();
            let mut text = String::new();
            // The server may close the connection without a TLS `close_notify`.
            let _ = stream.read_to_string(&mut text).await;
            assert!(text.ends_with("https://localhost"), "{text}");
        }
    }
}

#[tokio::test]
async fn a_bad_certificate_fails_before_any_port_is_taken() {
    let dir = tempfile::tempdir().unwrap();
    let (cert_file, key_file) = (dir.path().join("cert.pem"), dir.path().join("key.pem"));
    std::fs::write(&cert_file, "").unwrap();
    let http = HttpConfig { tls: Some(TlsConfig::Files(TlsFiles { cert_file, key_file })), ..config() };
    let error = BoundListeners::bind(ListenersConfig { http, ..ListenersConfig::default() }).err().unwrap();
    assert!(matches!(error, BindError::NoCertificate(_)), "{error}");
}
