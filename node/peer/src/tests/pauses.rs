//! Tests connections whose machines have stood still together.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::{task::yield_now, time};

use super::fixtures::{BodyProtocol, BodyRequest, TEST_TIMEOUT, World, hash, until};
use crate::Class;

const PAUSE: Duration = Duration::from_hours(25);

/// A connection survives a pause only if a packet waits at each end, so the pause comes at many points of a transfer.
#[tokio::test]
async fn a_connection_that_takes_a_pause_for_its_round_trip_is_replaced() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    let download = async |bytes| {
        let mut body = one.peers.call::<BodyProtocol>(two.id, &BodyRequest::Generate { bytes }).await.ok()?.body;
        hash(&mut body).await.ok()
    };
    let connect = async || loop {
        if let Some(connection) = download(100_000).await.and_then(|_| one.quic.open_connection(two.id, Class::Bulk)) {
            return connection;
        }
        time::sleep(Duration::from_millis(10)).await;
    };
    let mut misled = 0;
    for turns in 0..200 {
        let connection = time::timeout(TEST_TIMEOUT, connect()).await.expect("a download must succeed");
        if misled == 3 {
            return;
        }
        let traffic = (0..8).map(async |delay| {
            for _ in 0..delay {
                yield_now().await;
            }
            while download(1).await.is_some() {}
            std::future::pending::<()>().await;
        });
        let pause = async {
            for _ in 0..turns {
                yield_now().await;
            }
            time::pause();
            time::advance(PAUSE).await;
            time::resume();
            time::sleep(Duration::from_millis(5)).await;
        };
        tokio::select! {
            _ = join_all(traffic) => {}
            () = pause => {}
        }
        let is_misled = || connection.rtt() > Duration::from_secs(60);
        misled += usize::from(is_misled());
        until("a connection that can send", || !is_misled() || connection.close_reason().is_some()).await;
    }
    panic!("the pauses have misled only {misled} connections");
}
