use std::time::Duration;

use flotilla_base::{ByteLen, ByteRange};

use super::{
    Node, TEST_TIMEOUT, blob, digest, name, read, read_with_stalls,
    server::{Reply, Request, Server},
};
use crate::UpstreamError;

const LEN: usize = 1 << 20;

async fn get(server: &Server, from: u64) -> (Node, Vec<u8>, Result<(), UpstreamError>) {
    get_with_stalls(server, from, &[]).await
}

/// Like [`get`], but lets the progress timeout expire at each offset in `stalls`.
async fn get_with_stalls(server: &Server, from: u64, stalls: &[usize]) -> (Node, Vec<u8>, Result<(), UpstreamError>) {
    let node = Node::new(server);
    match node.anonymous().blob(&name(), &digest(b"x"), from).await {
        Ok(download) => {
            assert_eq!(download.len.0, LEN as u64);
            let (bytes, end) = read_with_stalls(download, stalls, TEST_TIMEOUT).await;
            (node, bytes, end)
        }
        Err(error) => (node, Vec::new(), Err(error)),
    }
}

fn ranges(server: &Server) -> Vec<Option<usize>> {
    server.log().iter().map(Request::range_start).collect()
}

#[tokio::test]
async fn an_interrupted_body_resumes_where_it_stopped() {
    let server = Server::start(|request| {
        let reply = Reply::blob(request, &blob(LEN));
        if request.nth == 0 { reply.close_at(LEN * 2 / 5) } else { reply }
    })
    .await;
    let (node, bytes, end) = get(&server, 0).await;
    assert!(end.is_ok() && bytes == blob(LEN));
    let cut = ranges(&server)[1].unwrap();
    assert!(cut <= LEN * 2 / 5);
    assert_eq!(node.bytes(), LEN as u64, "each byte is counted once");
    assert_eq!(server.log().len(), 2);
}

#[tokio::test]
async fn a_stalled_body_times_out_and_resumes() {
    let server = Server::start(|request| {
        let reply = Reply::blob(request, &blob(LEN));
        if request.nth < 2 { reply.stall_at(LEN / 4) } else { reply }
    })
    .await;
    let (_, bytes, end) = get_with_stalls(&server, 0, &[LEN / 4, LEN / 2]).await;
    assert!(end.is_ok() && bytes == blob(LEN));
    assert_eq!(ranges(&server), [None, Some(LEN / 4), Some(LEN / 2)]);
    assert_eq!(server.sent(), LEN as u64);
}

#[tokio::test]
async fn a_slow_but_progressing_body_is_not_interrupted() {
    let pause = TEST_TIMEOUT * 2 / 3;
    let server = Server::start(move |_| Reply::ok(blob(4)).trickle(pause)).await;
    let download = Node::new(&server).anonymous().blob(&name(), &digest(b"x"), 0).await.unwrap();
    let (bytes, end) = read_with_stalls(download, &[1, 2, 3], pause).await;
    assert!(end.is_ok() && bytes == blob(4));
    assert_eq!(server.log().len(), 1);
}

#[tokio::test]
async fn a_download_can_start_at_an_offset_even_without_range_support() {
    let ranged = Server::start(|request| Reply::blob(request, &blob(LEN))).await;
    let plain = Server::start(|request| {
        let reply = Reply::ok(blob(LEN));
        if request.nth == 0 { reply.close_at(LEN / 2 + 10) } else { reply }
    })
    .await;
    for server in [&ranged, &plain] {
        let (_, bytes, end) = get(server, LEN as u64 / 2).await;
        assert!(end.is_ok() && bytes == blob(LEN)[LEN / 2..]);
        assert_eq!(ranges(server)[0], Some(LEN / 2));
    }
    assert_eq!(plain.log().len(), 2, "the cut download must be resumed with one more request");
}

#[tokio::test]
async fn a_resumed_response_with_the_wrong_range_or_length_is_an_error() {
    let wrong: [fn(Reply) -> Reply; 5] = [
        |_| Reply::new(206).header("Content-Range", format!("bytes 0-{}/{LEN}", LEN - 1)).body(blob(LEN)),
        |_| {
            Reply::new(206)
                .header("Content-Range", format!("bytes {}-{LEN}/{}", LEN / 2, LEN + 1))
                .body(blob(LEN / 2 + 1))
        },
        |_| Reply::new(206).body(blob(LEN / 2)),
        |_| Reply::ok(blob(LEN + 1)),
        |_| Reply::new(416).header("Content-Range", format!("bytes */{}", LEN / 4)),
    ];
    for (i, wrong) in wrong.into_iter().enumerate() {
        let server = Server::start(move |request| {
            let reply = Reply::blob(request, &blob(LEN));
            if request.nth == 0 { reply.stall_at(LEN / 2) } else { wrong(reply) }
        })
        .await;
        let (_, bytes, end) = get_with_stalls(&server, 0, &[LEN / 2]).await;
        assert!(matches!(end, Err(UpstreamError::Mismatch { .. })), "{i}: {end:?}");
        assert!(bytes == blob(LEN)[..LEN / 2], "{i}");
        assert_eq!(server.log().len(), 2, "{i}");
    }
}

#[tokio::test]
async fn a_missing_content_length_is_requested_with_head() {
    let server = Server::start(|request| match request.method.as_str() {
        "HEAD" => Reply::ok(blob(LEN)),
        _ => Reply::ok(blob(LEN)).chunked(),
    })
    .await;
    let (_, bytes, end) = get(&server, 0).await;
    assert!(end.is_ok() && bytes == blob(LEN));

    let silent = Server::start(|_| Reply::ok(blob(LEN)).chunked()).await;
    let (_, _, end) = get(&silent, 0).await;
    assert!(
        matches!(end, Err(UpstreamError::Mismatch { .. })),
        "a body of unknown length must be checked against the digest: {end:?}"
    );
}

#[tokio::test]
async fn bytes_beyond_the_announced_length_are_never_returned() {
    let server = Server::start(|request| match request.method.as_str() {
        "HEAD" => Reply::ok(blob(LEN)),
        _ => Reply::ok(blob(LEN + 1)).chunked(),
    })
    .await;
    let (_, bytes, end) = get(&server, 0).await;
    // The client stops reading at the announced length. It notices extra bytes only if they arrive in the same chunk as
    // the last expected byte.
    assert!(bytes.len() <= LEN && blob(LEN).starts_with(&bytes));
    assert!(matches!(end, Ok(()) | Err(UpstreamError::Mismatch { .. })), "{end:?}");
}

#[tokio::test]
async fn temporary_failures_while_resuming_are_retried() {
    let server = Server::start(|request| {
        let reply = Reply::blob(request, &blob(LEN));
        match request.nth {
            0 => reply.stall_at(LEN / 2),
            1 => Reply::new(503),
            2 => Reply::new(429).header("Retry-After", "0"),
            3 => Reply::hang_up(),
            _ => reply,
        }
    })
    .await;
    let (_, bytes, end) = get_with_stalls(&server, 0, &[LEN / 2]).await;
    assert!(end.is_ok() && bytes == blob(LEN));
    assert_eq!(server.log().len(), 5);
}

#[tokio::test]
async fn a_permanent_failure_while_resuming_ends_the_body() {
    for (status, wait) in [(404, "0"), (403, "0"), (429, "61")] {
        let server = Server::start(move |request| match request.nth {
            0 => Reply::ok(blob(LEN)).stall_at(LEN / 2),
            _ => Reply::new(status).header("Retry-After", wait),
        })
        .await;
        let (node, bytes, end) = get_with_stalls(&server, 0, &[LEN / 2]).await;
        assert!(end.is_err() && bytes.len() == LEN / 2);
        assert_eq!(node.requests(&status.to_string()), 1);
    }
}

#[tokio::test]
async fn a_dropped_body_closes_its_connection_and_frees_its_slot() {
    let server = Server::start(|_| Reply::ok(blob(LEN)).stall_at(10)).await;
    let node = Node::with(&server, |config| config.concurrency = 1);
    for _ in 0..2 {
        let mut download = node.anonymous().blob(&name(), &digest(b"x"), 0).await.unwrap();
        assert_eq!(download.body.chunk().await.unwrap().unwrap().len(), 10);
        let more = tokio::time::timeout(Duration::from_millis(20), download.body.chunk()).await;
        assert!(more.is_err(), "the body must stall");
        drop(download);
        server.all_closed().await;
    }
}

#[tokio::test]
async fn a_finished_body_frees_its_slot_before_it_is_dropped() {
    let server = Server::start(|_| Reply::ok("x")).await;
    let node = Node::with(&server, |config| {
        config.concurrency = 1;
        config.queue_timeout = Duration::from_secs(20);
    });
    let mut kept = node.anonymous().blob(&name(), &digest(b"x"), 0).await.unwrap();
    assert_eq!(kept.body.chunk().await.unwrap().unwrap(), "x");
    assert!(node.anonymous().blob(&name(), &digest(b"x"), 0).await.is_ok());
    assert_eq!(server.accepted(), 1);
}

#[tokio::test]
async fn an_empty_blob_and_an_offset_at_the_end_are_empty_bodies() {
    let server = Server::start(|_| Reply::ok("")).await;
    let download = Node::new(&server).anonymous().blob(&name(), &digest(b""), 0).await.unwrap();
    assert_eq!(download.len.0, 0);
    let (bytes, end) = read(download).await;
    assert!(end.is_ok() && bytes.is_empty());

    let no_ranges = Server::start(|_| Reply::ok(blob(LEN))).await;
    let (_, bytes, end) = get(&no_ranges, LEN as u64).await;
    assert!(end.is_ok() && bytes.is_empty());
    let (_, _, end) = get(&no_ranges, LEN as u64 + 1).await;
    assert!(matches!(end, Err(UpstreamError::Mismatch { .. })), "{end:?}");
}

#[tokio::test]
async fn a_closed_range_is_accepted_only_if_the_response_is_exactly_that_range() {
    fn partial(range: &str) -> Reply {
        Reply::new(206).header("Content-Range", range).body(&blob(10)[5..8])
    }
    let server = Server::start(|request| match request.nth {
        0 => partial("bytes 5-7/10"),
        1 => Reply::ok(blob(10)),
        2 => partial("bytes 4-6/10"),
        3 => partial("bytes 5-7/11"),
        _ => partial("bytes 5-7/10").header("Content-Encoding", "gzip"),
    })
    .await;
    let (node, range) = (Node::new(&server), ByteRange { start: 5, end: 8 });
    let open = async || node.anonymous().blob_range(&name(), &digest(b"x"), range, ByteLen(10)).await;
    let (bytes, end) = read(crate::Download { len: ByteLen(10), body: open().await.unwrap() }).await;
    assert!(end.is_ok() && bytes == blob(10)[5..8]);
    assert_eq!(server.log()[0].header("range"), Some("bytes=5-7"));
    for _ in 1..5 {
        assert!(matches!(open().await, Err(UpstreamError::Mismatch { .. })));
    }
}
