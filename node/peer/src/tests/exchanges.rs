use super::fixtures::{Hang, TEST_TIMEOUT, World};
use crate::{CheckError, Departure, FaultKind, PeerError, PeerRefusal};

#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_exchange_both_ways_and_each_knows_the_other_by_its_certificate() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    assert_eq!(one.say(&two, "hello").await.unwrap(), "1 to 2: hello");
    assert_eq!(two.say(&one, "hello").await.unwrap(), "2 to 1: hello");
    assert_eq!(one.say(&two, &"x".repeat(400_000)).await.unwrap().len(), 400_000 + "1 to 2: ".len());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fault_reaches_the_requester_and_a_long_message_is_truncated() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    let error = one.say(&two, "fail").await.unwrap_err();
    assert_eq!(error.fault(), Some(FaultKind::Failed));
    assert!(matches!(error, PeerError::Fault { source, .. } if source.message.len() == 1024));
    assert_eq!(one.say(&two, "again").await.unwrap(), "1 to 2: again");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_exchange_is_dropped_on_the_other_side() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    one.say(&two, "hello").await.unwrap();
    let mut call = Box::pin(one.peers.call::<Hang>(two.id, &()));
    tokio::select! {
        _ = &mut call => panic!("the hanging handler must not answer"),
        event = two.echo.drops() => assert_eq!(event, "asked"),
    }
    drop(call);
    assert_eq!(two.echo.drops().await, "hang");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connectivity_check_reports_the_node_and_mtu_or_the_failure() {
    let world = World::new();
    let (one, two) = (world.node(1), world.node(2));
    // MTU probing runs only briefly, so on a busy machine the check may need several attempts.
    let checked = async {
        loop {
            match one.quic.check(&two.quic.addresses()[0].to_string()).await {
                Ok(found) if found.mtu == found.tried_mtu => return found,
                Ok(_) | Err(CheckError::Silent(_)) => {}
                Err(error) => panic!("{error}"),
            }
        }
    };
    let found = tokio::time::timeout(TEST_TIMEOUT, checked).await.unwrap();
    assert_eq!((found.node, found.tried_mtu), (two.id, 6500));
    let mute = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let silent = one.quic.check(&mute.local_addr().unwrap().to_string()).await.unwrap_err();
    assert!(matches!(silent, CheckError::Silent(_)), "{silent}");
    let nowhere = one.quic.check("no..such.host:1").await.unwrap_err();
    assert!(matches!(nowhere, CheckError::Resolve(_)), "{nowhere}");
    world.members.edit(two.id, |known| known.gone = Some(Departure::Removed));
    let gone = one.quic.check(&two.quic.addresses()[0].to_string()).await.unwrap_err();
    assert!(matches!(gone, CheckError::Refused { refusal: PeerRefusal::Removed, .. }), "{gone}");
}
