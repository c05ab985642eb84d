use std::time::Duration;

use super::{
    HOST, Node, TEST_TIMEOUT, blob, digest, elapse, name,
    server::{Reply, Server},
    tag,
};
use crate::{HttpError, Reachability, UpstreamError};

#[tokio::test]
async fn only_temporary_failures_are_retried() {
    for (first, attempts) in [(503, 2), (500, 2), (404, 1), (403, 1), (429, 2), (400, 1)] {
        let server = Server::start(move |request| Reply::new(if request.nth == 0 { first } else { 200 })).await;
        let _ = Node::new(&server).anonymous().head(&name(), &tag()).await;
        assert_eq!(server.log().iter().filter(|request| request.target != "/v2/").count(), attempts, "{first}");
    }
    let cut = Server::start(|request| match request.nth {
        0 => Reply::ok(blob(1000)).close_at(500),
        1 => Reply::hang_up(),
        _ => Reply::ok(blob(1000)),
    })
    .await;
    assert_eq!(&Node::new(&cut).anonymous().manifest(&name(), &tag()).await.unwrap().bytes[..], blob(1000));
    let down = Server::start(|_| Reply::new(502)).await;
    let error = Node::new(&down).anonymous().head(&name(), &tag()).await.unwrap_err();
    assert!(
        matches!(error, UpstreamError::Unavailable { source: HttpError::Status { status: 502, .. }, .. }),
        "{error:?}"
    );
    assert_eq!(down.log().len(), 3);
}

#[tokio::test]
async fn a_429_reports_its_retry_after_and_pauses_requests_of_the_same_kind() {
    let server = Server::start(|request| match request.method.as_str() {
        "HEAD" => Reply::new(200),
        _ => Reply::new(429).header("Retry-After", "170"),
    })
    .await;
    let upstream = Node::new(&server).anonymous();
    for _ in 0..3 {
        let error = upstream.manifest(&name(), &tag()).await.unwrap_err();
        let UpstreamError::Throttled { retry_after: Some(wait), .. } = error else { panic!("{error:?}") };
        assert!(wait <= Duration::from_secs(170) && wait > Duration::from_secs(100), "{wait:?}");
    }
    assert_eq!(server.log().len(), 1, "no request may be sent during the pause");
    upstream.head(&name(), &tag()).await.unwrap();
    assert_eq!(server.log().len(), 2, "a pause of GET requests must not stop a HEAD");
}

#[tokio::test]
async fn the_wait_is_taken_from_a_503_and_from_the_reset_of_a_rate_limit() {
    for (status, header) in [(503, "Retry-After"), (429, "RateLimit-Reset")] {
        let server = Server::start(move |_| Reply::new(status).header(header, "170")).await;
        let error = Node::new(&server).anonymous().manifest(&name(), &tag()).await.unwrap_err();
        assert_eq!(error.retry_after(), Some(Duration::from_secs(170)), "{status}");
    }
}

#[tokio::test]
async fn reachability_follows_the_latest_request() {
    let server = Server::start(|request| Reply::new(if request.nth < 3 { 503 } else { 200 })).await;
    let node = Node::new(&server);
    let upstream = node.anonymous();
    assert_eq!(node.upstreams.reachability(HOST), Reachability::Unknown);
    for expected in [Reachability::Failed, Reachability::Answered] {
        let _ = upstream.head(&name(), &tag()).await;
        assert_eq!(node.upstreams.reachability(HOST), expected);
    }
}

#[tokio::test]
async fn a_missing_response_header_times_out_without_a_retry() {
    let server = Server::start(|_| Reply::no_response()).await;
    let node = Node::new(&server);
    let (upstream, name, tag) = (node.anonymous(), name(), tag());
    let expire_timeout = async {
        server.wait_for_requests(1).await;
        elapse(TEST_TIMEOUT).await;
    };
    let error = tokio::join!(upstream.head(&name, &tag), expire_timeout).0.unwrap_err();
    assert!(matches!(error, UpstreamError::Unavailable { source: HttpError::HeadTimeout { .. }, .. }), "{error:?}");
    assert_eq!((server.log().len(), node.requests("timeout")), (1, 1), "a request that timed out must not be repeated");
    server.all_closed().await;
}

#[tokio::test]
async fn repeated_failures_open_the_circuit() {
    let server = Server::start(|_| Reply::new(503)).await;
    let node = Node::new(&server);
    let upstream = node.anonymous();
    for _ in 0..5 {
        assert!(!node.upstreams.circuit_open(HOST), "the retries of a call must count as one failure");
        let error = upstream.head(&name(), &tag()).await.unwrap_err();
        assert!(matches!(error, UpstreamError::Unavailable { .. }), "{error:?}");
        assert_eq!(
            error.retry_after().is_some(),
            node.upstreams.circuit_open(HOST),
            "the error must carry a wait exactly when the circuit opens"
        );
    }
    assert_eq!(server.log().len(), 13);
    // No more requests are sent from here on. Pause the clock, or the circuit could allow a trial request during the
    // test.
    tokio::time::pause();
    assert!(node.upstreams.circuit_open(HOST));
    assert_eq!(node.metric(r#"flotilla_upstream_circuit_open{upstream="registry.example"}"#), 1);
    for account in [upstream, node.user("s")] {
        let error = account.head(&name(), &tag()).await.unwrap_err();
        assert!(
            matches!(error, UpstreamError::CircuitOpen { retry_after, .. } if retry_after.as_secs() >= 5),
            "{error:?}"
        );
    }
    assert_eq!(server.log().len(), 13, "no request may be sent while the circuit is open");
}

#[tokio::test]
async fn repeated_500_responses_do_not_open_the_circuit() {
    let server = Server::start(|_| Reply::new(500)).await;
    let node = Node::new(&server);
    for _ in 0..6 {
        assert!(node.anonymous().head(&name(), &tag()).await.is_err());
    }
    assert!(!node.upstreams.circuit_open(HOST));
}

#[tokio::test]
async fn an_upstream_that_refuses_connections_is_unavailable() {
    // Bind the port without listening: connections are refused, and no other process can take the port.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let url = format!("http://{}", closed.local_addr().unwrap());
    let server = Server::start(|_| Reply::new(200)).await;
    let gone = Node::with(&server, |config| {
        config.hosts.get_mut(HOST).unwrap().base_url = Some(url.parse().unwrap());
    });
    let error = gone.anonymous().head(&name(), &tag()).await.unwrap_err();
    assert!(matches!(error, UpstreamError::Unavailable { source: HttpError::Connect { .. }, .. }), "{error:?}");
    assert_eq!(gone.requests("connect"), 3);
}

#[tokio::test]
async fn requests_beyond_the_concurrency_limit_time_out_as_busy() {
    let server = Server::start(|_| Reply::ok(blob(1000)).stall_at(10)).await;
    let node = Node::with(&server, |config| {
        config.concurrency = 2;
        config.queue_timeout = Duration::from_secs(1);
    });
    let upstream = node.anonymous();
    let mut held = Vec::new();
    for _ in 0..2 {
        held.push(upstream.blob(&name(), &digest(b"x"), 0).await.unwrap());
    }
    let error = node.user("another account").blob(&name(), &digest(b"x"), 0).await.err().unwrap();
    assert!(matches!(error, UpstreamError::Busy { .. }), "{error:?}");
    assert_eq!(server.log().len(), 2);
    held.clear();
    assert!(upstream.blob(&name(), &digest(b"x"), 0).await.is_ok());
}

#[tokio::test]
async fn a_pooled_connection_closed_by_the_server_does_not_count_as_an_attempt() {
    let server = Server::start(|request| match request.nth {
        1 => Reply::hang_up(),
        _ => Reply::ok(""),
    })
    .await;
    let node = Node::new(&server);
    let upstream = node.anonymous();
    for _ in 0..2 {
        upstream.head(&name(), &tag()).await.unwrap();
    }
    assert_eq!((server.log().len(), server.accepted()), (3, 2));
    assert_eq!((node.requests("200"), node.requests("cut")), (2, 0));
}

#[tokio::test]
async fn a_drain_closes_idle_connections_and_keeps_none() {
    let server = Server::start(|_| Reply::ok("")).await;
    let node = Node::new(&server);
    node.anonymous().head(&name(), &tag()).await.unwrap();
    assert!(node.host.tasks.finish(TEST_TIMEOUT).await);
    server.all_closed().await;
}

#[tokio::test]
async fn endless_response_headers_are_an_error() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    // Three endless responses: repeated Early Hints, one header value that never ends, and an unlimited number of
    // headers.
    let endless: [(&[u8], &[u8]); 3] = [
        (b"", b"HTTP/1.1 103 Early Hints\r\nLink: x\r\n\r\n"),
        (b"HTTP/1.1 200 OK\r\nX: ", b"aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"),
        (b"HTTP/1.1 200 OK\r\n", b"X: y\r\n"),
    ];
    for (first, more) in endless {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = Server::start(|_| Reply::ok("")).await;
        let node = Node::with(&server, |config| {
            let own = config.hosts.get_mut(HOST).unwrap();
            own.base_url = Some(format!("http://{address}").parse().unwrap());
            config.head_timeout = Duration::from_millis(300);
        });
        let flood = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let _ = stream.read(&mut [0; 1024]).await;
            let _ = stream.write_all(first).await;
            // Keep writing until the client closes the connection.
            while stream.write_all(more).await.is_ok() {
                tokio::task::yield_now().await;
            }
        };
        let upstream = node.anonymous();
        let (reference, name) = (tag(), name());
        let asked = upstream.head(&name, &reference);
        tokio::select! {
            result = asked => assert!(matches!(result, Err(UpstreamError::Unavailable { .. })), "{result:?}"),
            () = async { flood.await; std::future::pending::<()>().await } => {}
        }
    }
}
