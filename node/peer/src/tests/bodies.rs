use bytes::Bytes;
use flotilla_runtime::ByteStream;

use super::fixtures::{BodyProtocol, BodyRequest, World, generated_body, hash};
use crate::{PeerError, quic::BODY_IDLE_TIMEOUT};

const LARGE: u64 = 64 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn a_64_mib_body_arrives_intact_in_each_direction_and_in_both_at_once() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    let expected = hash(&mut generated_body(LARGE, None, ())).await.unwrap();
    let made_there = one.peers.call::<BodyProtocol>(two.id, &BodyRequest::Generate { bytes: LARGE }).await.unwrap();
    let mut body = made_there.body;
    assert_eq!(hash(&mut body).await.unwrap(), expected);
    let sent =
        one.peers.send::<BodyProtocol>(two.id, &BodyRequest::Hash, generated_body(LARGE, None, ())).await.unwrap();
    assert_eq!(sent.head, expected);
    let echoed =
        one.peers.send::<BodyProtocol>(two.id, &BodyRequest::Echo, generated_body(LARGE, None, ())).await.unwrap();
    let mut body = echoed.body;
    assert_eq!(hash(&mut body).await.unwrap(), expected, "the answer begins before the request has ended");
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_and_one_byte_bodies_are_echoed_exactly() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    for body in [Bytes::new(), Bytes::from_static(b"x")] {
        let answer =
            one.peers.send::<BodyProtocol>(two.id, &BodyRequest::Echo, ByteStream::from(body.clone())).await.unwrap();
        let mut echoed = answer.body;
        let chunk = echoed.chunk().await.transpose().unwrap().unwrap_or_default();
        assert_eq!(chunk, body);
        assert!(echoed.chunk().await.is_none());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_whose_source_fails_ends_with_an_error() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    // Fail only after more bytes than flow control lets the sender buffer. A stream reset discards unread data, which
    // could include the response header.
    let answer = one.peers.call::<BodyProtocol>(two.id, &BodyRequest::Fail { after: 24 << 20 }).await.unwrap();
    let mut body = answer.body;
    let error = hash(&mut body).await.unwrap_err();
    assert!(error.to_string().contains("interrupted"), "{error}");
    let error =
        one.peers.send::<BodyProtocol>(two.id, &BodyRequest::Hash, generated_body(LARGE, Some(1 << 20), ())).await;
    let error = error.err().unwrap();
    assert!(matches!(error, PeerError::Unreachable { .. } | PeerError::Fault { .. }), "{error}");
    assert_eq!(
        one.say(&two, "still here").await.unwrap(),
        "1 to 2: still here",
        "a failed body must reset only its stream"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_body_stops_the_other_side() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    let answer = one.peers.call::<BodyProtocol>(two.id, &BodyRequest::Generate { bytes: u64::MAX }).await.unwrap();
    let mut body = answer.body;
    body.chunk().await.unwrap().unwrap();
    drop(body);
    assert_eq!(two.echo.drops().await, "pour");
}

#[tokio::test(flavor = "multi_thread")]
async fn more_exchanges_than_the_stream_limit_all_complete() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    let (one, two) = (&one, &two);
    let asked = (0..300).map(|n| async move { one.say(two, &n.to_string()).await.unwrap() });
    let answers = futures_util::future::join_all(asked).await;
    assert!(answers.iter().enumerate().all(|(n, answer)| *answer == format!("1 to 2: {n}")));
}

/// A receiver on a slow link grants more room so rarely that it looks the same to the sender.
#[tokio::test(flavor = "multi_thread")]
async fn a_sender_waits_for_room_longer_than_a_receiver_waits_for_bytes() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    let mut body =
        one.peers.call::<BodyProtocol>(two.id, &BodyRequest::Generate { bytes: 24 << 20 }).await.unwrap().body;
    tokio::time::sleep(BODY_IDLE_TIMEOUT * 5 / 4).await;
    hash(&mut body).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_body_times_out_on_both_sides() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    let began = tokio::time::Instant::now();
    let mut body = one.peers.call::<BodyProtocol>(two.id, &BodyRequest::Stall).await.unwrap().body;
    let error = hash(&mut body).await.unwrap_err();
    assert!(began.elapsed() >= BODY_IDLE_TIMEOUT, "{:?}", began.elapsed());
    assert!(std::error::Error::source(&error).unwrap().to_string().contains("no data was transferred"));
    assert_eq!(two.echo.drops().await, "stall");
}
