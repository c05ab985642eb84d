use std::time::Duration;

use super::fixtures::{BodyProtocol, BodyRequest, Hang, TEST_TIMEOUT, World, generated_body, hash, until};
use crate::{Class, metrics::Direction};

#[tokio::test(flavor = "multi_thread")]
async fn an_unused_connection_is_closed_without_a_failure_and_the_next_request_dials_again() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    let mut lost = [one.peers.disconnects().unwrap(), two.peers.disconnects().unwrap()];
    one.say(&two, "hello").await.unwrap();
    two.say(&one, "hello").await.unwrap();
    let connection = one.quic.connection(two.id, Class::Control);
    one.quic.close_connections_unused_for(TEST_TIMEOUT);
    assert!(connection.close_reason().is_none(), "a recently used connection must stay open");
    one.quic.close_connections_unused_for(Duration::ZERO);
    until("the other side's close", || two.metrics.connections(Class::Control, Direction::In).get() == 0).await;
    // Each request follows a close immediately, before the link's task has noticed it.
    for _ in 0..5 {
        one.say(&two, "again").await.unwrap();
        one.quic.close_connections_unused_for(Duration::ZERO);
    }
    assert!(lost.iter_mut().all(|lost| lost.try_recv().is_err()), "neither node reports a disconnect");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_stays_open_while_a_response_is_awaited_or_its_body_is_unread() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    let mut call = Box::pin(one.peers.call::<Hang>(two.id, &()));
    tokio::select! {
        _ = &mut call => panic!("the hanging handler must not answer"),
        event = two.echo.drops() => assert_eq!(event, "asked"),
    }
    let bytes = 1 << 20;
    let mut body = one.peers.call::<BodyProtocol>(two.id, &BodyRequest::Generate { bytes }).await.unwrap().body;
    let connections = [Class::Control, Class::Bulk].map(|class| one.quic.connection(two.id, class));
    one.quic.close_connections_unused_for(Duration::ZERO);
    assert!(connections.iter().all(|connection| connection.close_reason().is_none()));
    assert_eq!(hash(&mut body).await.unwrap(), hash(&mut generated_body(bytes, None, ())).await.unwrap());
    drop((call, body));
    one.quic.close_connections_unused_for(Duration::ZERO);
    assert!(connections.iter().all(|connection| connection.close_reason().is_some()));
}
