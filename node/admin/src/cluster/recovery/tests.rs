//! Tests of a status that takes several calls. No call has any time, so each checks one page.

use bytes::Bytes;
use flotilla_oci::Algorithm;
use flotilla_peer::MemoryNetwork;
use flotilla_state::{Op, PushBlob};
use futures_util::{StreamExt, stream};

use super::*;
use crate::{
    cluster::tests::{Node, ONE, TWO, operator, permit},
    sha256::sha256,
};

async fn record_blob(node: &Node, digest: Digest) {
    let (repository, home, copies) = ("app".parse().unwrap(), "eu".into(), vec![ONE]);
    let push = PushBlob { repository, incarnation: 1, digest, size: ByteLen(8), home, copies, from: None };
    node.propose(Op::PushBlob(Box::new(push))).await;
}

#[tokio::test]
async fn a_region_is_safe_only_after_all_pages_were_checked() {
    let (hub, caller) = (MemoryNetwork::default(), operator());
    let node = Node::new(&hub, ONE, None).await;
    node.propose(Op::CreateRepository { name: "app".parse().unwrap(), settings: Box::default() }).await;
    let (blobs, total) = (&node.machine.parts.blobs, PAGE_SIZE as u64 + 1);
    let push = async |number: u64| {
        let digest = Digest::from_hash(Algorithm::Sha256, &sha256(&number.to_be_bytes())).unwrap();
        let mut upload = blobs.upload(blobs.start_upload(Vec::new()).await.unwrap()).await.unwrap();
        upload.write(Bytes::copy_from_slice(&number.to_be_bytes())).await.unwrap();
        upload.publish(&digest).await.unwrap();
        record_blob(&node, digest).await;
    };
    stream::iter(0..total).for_each_concurrent(32, push).await;
    let status = async |from: Option<&str>| {
        node.admin.recovery.status_within(permit(&caller), from, Duration::ZERO).await.unwrap()
    };
    let verdict = |status: &RecoveryStatus| (status.blobs, status.is_complete, status.regions[0].is_safe);
    let first = status(None).await;
    assert_eq!(verdict(&first), (total - 1, false, false));
    let last = status(first.next.as_deref()).await;
    assert_eq!((verdict(&last), last.next), ((total, true, true), None));

    let mut with_gone_node = Survey::decode(first.next.as_ref().unwrap()).unwrap();
    with_gone_node.counted.entry("eu".into()).or_default().insert(TWO);
    assert_eq!(verdict(&status(with_gone_node.encode().as_deref()).await), (total, true, false));

    record_blob(&node, Digest::from_hash(Algorithm::Sha256, &[0; 32]).unwrap()).await;
    let first = status(None).await;
    let last = status(first.next.as_deref()).await;
    assert_eq!(first.repositories, ["app"]);
    assert_eq!((verdict(&last), last.missing_blobs, last.regions[0].blobs_behind), ((total + 1, true, false), 1, 1));
}
