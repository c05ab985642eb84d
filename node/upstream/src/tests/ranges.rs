//! Tests that parallel ranges fail no download that one stream would have served.

use std::{
    ops::Range,
    sync::{
        LazyLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::time::timeout;

use super::{
    Node, TEST_TIMEOUT, digest, name,
    server::{Reply, Request, Server},
};

const MIB: usize = 1 << 20;
const LEN: usize = 64 * MIB;

/// Every blob is a prefix of these bytes. Their period is a prime, so that a wrong offset is noticed.
static BYTES: LazyLock<Vec<u8>> = LazyLock::new(|| super::blob(1_000_003).repeat(170));

fn requested(request: &Request, len: usize) -> Option<Range<usize>> {
    let (first, last) = request.header("range")?.strip_prefix("bytes=")?.split_once('-')?;
    Some(first.parse().unwrap()..last.parse().map_or(len, |last: usize| last + 1))
}

fn serve(request: &Request, len: usize) -> Reply {
    let Some(range) = requested(request, len) else { return Reply::ok(&BYTES[..len]).paced() };
    let content_range = format!("bytes {}-{}/{len}", range.start, range.end - 1);
    Reply::new(206).header("Content-Range", content_range).body(&BYTES[range]).paced()
}

/// Starts an upstream that answers ranges with `fault` once it has served `after` requests.
async fn failing(after: usize, fault: fn(&Request) -> Reply) -> Server {
    Server::start(move |request| match request.header("range") {
        Some(_) if request.nth >= after => fault(request),
        _ => serve(request, LEN),
    })
    .await
}

fn throttled(_: &Request) -> Reply {
    Reply::new(429).header("Retry-After", "300")
}

fn wrong_bytes(request: &Request) -> Reply {
    serve(request, LEN).body(&BYTES[..requested(request, LEN).unwrap().len()])
}

/// Returns whether the right bytes arrive before any request can time out.
async fn is_pulled(node: &Node) -> bool {
    let Ok(download) = node.anonymous().blob(&name(), &digest(b"x"), 0).await else { return false };
    arrives(download).await
}

async fn arrives(mut download: crate::Download) -> bool {
    let (mut position, mut is_right) = (0, true);
    let read = async {
        while let Some(Ok(chunk)) = download.body.chunk().await {
            is_right &= BYTES[position..].starts_with(&chunk);
            position += chunk.len();
        }
    };
    timeout(TEST_TIMEOUT * 3 / 4, read).await.is_ok() && is_right && position as u64 == download.len.0
}

async fn assert_harmless(after: usize, fault: fn(&Request) -> Reply) {
    let server = failing(after, fault).await;
    let node = Node::new(&server);
    assert!(is_pulled(&node).await, "the blob must arrive if ranges fail after {after} requests");
    assert!(server.log().len() > after, "a range must meet the fault");
    let is_whole = |request: &&Request| request.target.contains("/blobs/") && request.header("range").is_none();
    assert_eq!(server.log().iter().filter(is_whole).count(), 1);
    assert!(node.anonymous().blob(&name(), &digest(b"y"), 0).await.is_ok(), "a range must not block the host");
}

#[tokio::test]
async fn throttled_ranges_are_harmless() {
    tokio::join!(assert_harmless(1, throttled), assert_harmless(2, throttled), assert_harmless(3, throttled));
}

#[tokio::test]
async fn refused_ranges_are_harmless() {
    tokio::join!(
        assert_harmless(2, |_| Reply::new(403)),
        assert_harmless(2, |_| Reply::new(503)),
        assert_harmless(2, |_| Reply::hang_up()),
    );
}

#[tokio::test]
async fn stalled_ranges_are_harmless() {
    tokio::join!(
        assert_harmless(1, |_| Reply::no_response()),
        assert_harmless(2, |request| serve(request, LEN).stall_at(MIB)),
        assert_harmless(2, |request| serve(request, LEN).trickle(Duration::from_millis(100))),
    );
}

#[tokio::test]
async fn a_range_that_differs_from_the_first_stream_is_harmless() {
    assert_harmless(1, wrong_bytes).await;
}

#[tokio::test]
async fn the_download_after_wrong_ranges_uses_one_stream() {
    let server = failing(2, wrong_bytes).await;
    let node = Node::new(&server);
    assert!(!is_pulled(&node).await);
    assert!(is_pulled(&node).await);
}

#[tokio::test]
async fn a_layer_of_160_mib_takes_at_most_eight_requests() {
    let server = Server::start(|request| serve(request, 160 * MIB)).await;
    let node = Node::new(&server);
    assert!(is_pulled(&node).await);
    assert!((3..=8).contains(&server.log().len()), "{} requests", server.log().len());
    assert!(node.bytes() < 165 << 20, "the first stream must rest while ranges work");
}

#[tokio::test]
async fn a_download_resumes_if_its_first_stream_has_broken_too() {
    let server = Server::start(|request| match request.nth {
        0 => serve(request, LEN).close_at(20 * MIB),
        2 => throttled(request),
        _ => serve(request, LEN),
    })
    .await;
    assert!(is_pulled(&Node::new(&server)).await);
}

#[tokio::test]
async fn ranges_make_way_for_a_refused_download() {
    let other = digest(b"y");
    let is_other = move |request: &Request| request.target.ends_with(&other.to_string());
    let server =
        Server::start(move |request| if is_other(request) { Reply::new(503) } else { serve(request, LEN) }).await;
    let node = Node::new(&server);
    let (is_pulled, _) = tokio::join!(is_pulled(&node), async {
        server.wait_for_requests(2).await;
        node.anonymous().blob(&name(), &other, 0).await
    });
    assert!(is_pulled);
    assert_eq!(server.log().iter().filter(|request| !is_other(request)).count(), 2);
}

#[tokio::test]
async fn no_range_spends_an_announced_limit() {
    for header in ["RateLimit-Remaining", "X-RateLimit-Remaining-Minute"] {
        let server = Server::start(move |request| serve(request, LEN).header(header, "9")).await;
        assert!(is_pulled(&Node::new(&server)).await);
        assert_eq!(server.log().len(), 1, "{header}");
    }
}

#[tokio::test]
async fn a_download_waits_for_a_limit_that_ranges_have_spent() {
    let (other, is_spent) = (digest(b"y"), AtomicBool::new(true));
    let server = Server::start(move |request| {
        if request.target.ends_with(&other.to_string()) && is_spent.swap(false, Ordering::Relaxed) {
            return Reply::new(429).header("Retry-After", "3");
        }
        serve(request, LEN)
    })
    .await;
    let node = Node::new(&server);
    assert!(is_pulled(&node).await && server.log().len() > 1);
    assert!(node.anonymous().blob(&name(), &other, 0).await.is_ok());
}

#[tokio::test]
async fn a_jobs_download_outlasts_a_refused_range_without_its_first_stream() {
    let server = Server::start(|request| if request.nth == 2 { Reply::new(503) } else { serve(request, LEN) }).await;
    let node = Node::new(&server);
    assert!(arrives(node.anonymous().blob_for_job(&name(), &digest(b"x"), 0).await.unwrap()).await);
    assert!(server.log().len() > 3, "a further request must replace the range");
}
