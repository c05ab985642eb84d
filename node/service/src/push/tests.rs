//! Tests of pushes with two nodes on an in-memory network. Each node has its own replicated state, which lists the
//! other node.

use std::{sync::Arc, time::Duration};

use aws_lc_rs::digest;
use bytes::Bytes;
use flotilla_base::{ByteLen, NodeId, RequestId, Timestamp};
use flotilla_consensus::Consensus;
use flotilla_oci::{Algorithm, Digest, Name};
use flotilla_peer::{Health, MemoryNetwork, PeerHealth, Peers, Router};
use flotilla_registry::access::{Action, PrincipalArn};
use flotilla_runtime::{ByteStream, Host, Publisher};
use flotilla_state::{Op, PushBlob};
use flotilla_storage::{BlobStore, ExportedKeys, Keyring};
use flotilla_transfer::{NoRecords, Transfer};

use super::{NewManifest, PushError};
use crate::{
    Caller, Lookup, Parts, Permit, ServiceError, Services, ServicesConfig,
    test_machine::{ACCOUNT, Machine, identity, record},
};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

struct Node {
    services: Arc<Services>,
    consensus: Arc<Consensus>,
    keyring: Arc<Keyring>,
    blobs: BlobStore,
    health: Publisher<Health>,
    host: Host,
    dir: tempfile::TempDir,
}

impl Node {
    async fn new(hub: &MemoryNetwork, id: NodeId, keys: Option<&ExportedKeys>) -> Self {
        let machine = Machine::start(id, keys).await;
        let Machine { host, mut registry, consensus, keyring, blobs, upstreams, origins, dir, .. } = machine;
        let view = consensus.view();
        let (publisher, health) = Publisher::new(Health::default());
        let peers = Peers::new(hub.port(id), view.clone());
        let transfer = flotilla_transfer::TransferParts {
            node: id,
            host: host.clone(),
            blobs: blobs.clone(),
            origins: origins.clone(),
            peers: peers.clone(),
            health: health.clone(),
            view: view.clone(),
            records: Arc::new(NoRecords),
        };
        let transfer = Transfer::new(transfer, &mut registry);
        let parts = Parts {
            keys: crate::DataKeys::start(&host, view.clone(), keyring.clone(), &blobs, None),
            node: identity(id),
            host: host.clone(),
            view: view.clone(),
            consensus: consensus.clone(),
            transfer: transfer.clone(),
            origins,
            upstreams,
            blobs: blobs.clone(),
            keyring: keyring.clone(),
            peers: peers.clone(),
            health,
        };
        let services = Services::new(&parts, ServicesConfig::default(), &mut registry);
        peers.serve(Arc::new(transfer.mount(services.mount(Router::new(view)))));
        Self { services, consensus, keyring, blobs, health: publisher, host, dir }
    }

    /// Returns the total length of this node's unfinished uploads.
    fn uploaded_bytes(&self) -> u64 {
        let files = self.host.disk.list(&self.dir.path().join("blobs/uploads")).unwrap();
        files.iter().filter_map(|file| self.host.disk.stat(file).ok()).map(|stat| stat.len_bytes).sum()
    }

    async fn propose(&self, op: Op) {
        self.consensus.propose(&PrincipalArn::system(), None, op).await.unwrap();
    }
}

fn root() -> Caller {
    Caller::internal(PrincipalArn::root(ACCOUNT), RequestId(1))
}

fn permit(caller: &Caller) -> Permit<'_> {
    Permit::for_test(caller, Action("ecr:InitiateLayerUpload"))
}

fn bytes(text: &str) -> ByteStream {
    Bytes::copy_from_slice(text.as_bytes()).into()
}

/// Starts two nodes that have the same keys and the same repository, and list each other as members.
async fn two(hub: &MemoryNetwork) -> (Node, Node) {
    let one = Node::new(hub, ONE, None).await;
    let two = Node::new(hub, TWO, Some(&one.keyring.export())).await;
    for (node, other) in [(&one, TWO), (&two, ONE)] {
        node.propose(Op::PutNode(Box::new(record(other)))).await;
        node.propose(Op::CreateRepository { name: "own/app".parse().unwrap(), settings: Box::default() }).await;
    }
    (one, two)
}

#[tokio::test]
async fn any_node_accepts_parts_of_an_upload_and_two_nodes_store_the_blob() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    let (caller, repository): (_, Name) = (root(), "own/app".parse().unwrap());
    let (at_one, at_two) = (&one.services.push, &two.services.push);
    let upload = at_one.begin(permit(&caller), &repository).await.unwrap();
    let appended = at_two.append(permit(&caller), &repository, &upload, Some(0), bytes("hello ")).await;
    assert_eq!(appended.unwrap(), ByteLen(6));
    let late = at_two.append(permit(&caller), &repository, &upload, Some(9), bytes("x")).await;
    assert!(matches!(late, Err(ServiceError::Push(PushError::OutOfOrder { at: ByteLen(6) }))), "{late:?}");
    assert_eq!(at_one.status(permit(&caller), &repository, &upload).await.unwrap(), ByteLen(6));

    let content_digest = digest::digest(&digest::SHA256, b"hello world");
    let content_digest = Digest::from_hash(Algorithm::Sha256, content_digest.as_ref()).unwrap();
    let finished = at_two.finish(permit(&caller), &repository, &upload, &content_digest, None, bytes("world")).await;
    assert_eq!(finished.unwrap(), ByteLen(11));
    for node in [&one, &two] {
        assert!(node.blobs.is_complete(&content_digest).await.unwrap());
    }
    let view = one.consensus.view().load();
    assert!(
        view.tables().link(&repository, &content_digest).unwrap().is_some(),
        "the upload's node must record the link"
    );
    let gone = at_two.status(permit(&caller), &repository, &upload).await;
    assert!(matches!(gone, Err(ServiceError::Push(PushError::UnknownUpload))), "{gone:?}");
    let again = at_two.finish(permit(&caller), &repository, &upload, &content_digest, None, bytes("world")).await;
    assert_eq!(again.unwrap(), ByteLen(11), "a repeated finish must succeed, because its reply may have been lost");

    // The push is not acknowledged unless a second node has a copy.
    let upload = at_one.begin(permit(&caller), &repository).await.unwrap();
    hub.cut(ONE, TWO);
    let other = digest::digest(&digest::SHA256, b"other");
    let other = Digest::from_hash(Algorithm::Sha256, other.as_ref()).unwrap();
    let refused = at_one.finish(permit(&caller), &repository, &upload, &other, None, bytes("other")).await;
    assert!(matches!(refused, Err(ServiceError::Push(PushError::OneCopy))), "{refused:?}");
    let is_linked = || one.consensus.view().load().tables().link(&repository, &other).unwrap().is_some();
    assert!(!is_linked());
    hub.heal();
    let finished = at_one.finish(permit(&caller), &repository, &upload, &other, None, bytes("other")).await;
    assert!(
        finished.unwrap() == ByteLen(5) && is_linked(),
        "the repeated request must succeed once the nodes are connected"
    );
}

#[tokio::test]
async fn a_blob_with_one_copy_left_is_pulled_but_a_push_needs_a_second() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    let (caller, repository): (_, Name) = (root(), "own/app".parse().unwrap());
    let (push, pull, permit) = (&one.services.push, &one.services.pull, permit(&caller));
    let digest = Digest::from_hash(Algorithm::Sha256, digest::digest(&digest::SHA256, b"{}").as_ref()).unwrap();
    let mut writer = one.blobs.begin(&digest, ByteLen(2)).await.unwrap();
    writer.write(Bytes::from_static(b"{}")).await.unwrap();
    drop(writer.publish().await.unwrap());
    let (home, copies, size) = (push.owner.home(), vec![ONE, TWO], ByteLen(2));
    let link = PushBlob { repository: repository.clone(), incarnation: 1, digest, size, home, copies, from: None };
    one.propose(Op::PushBlob(Box::new(link))).await;
    let config = serde_json::json!({"mediaType": "application/json", "digest": digest.to_string(), "size": 2});
    let manifest = serde_json::json!({"schemaVersion": 2, "config": config, "layers": []}).to_string();
    let media_type = Some("application/vnd.oci.image.manifest.v1+json".to_owned());
    let manifest = NewManifest { reference: None, tags: Vec::new(), media_type, bytes: manifest.into() };
    let target = pull.target(&repository);
    let is_found = async |lookup| pull.look_up_blob(permit, &target, &digest, lookup).await.is_ok();
    assert!(is_found(Lookup::PushOrPull).await && !is_found(Lookup::Push).await);
    assert!(!push.mount_blob(permit, &repository, &digest, None).await.unwrap());

    one.health.publish(silent(TWO, Duration::from_secs(6)));
    let refused = push.put_manifest(permit, &repository, manifest.clone()).await;
    assert!(matches!(refused, Err(ServiceError::Push(PushError::OneCopy))), "{refused:?}");

    one.health.publish(Health::default());
    push.put_manifest(permit, &repository, manifest).await.unwrap();
    assert!(two.blobs.is_complete(&digest).await.unwrap(), "the manifest must wait for the second copy");
    assert!(is_found(Lookup::Push).await);
}

/// Returns a layer of many segments, and its digest.
fn large_layer(seed: u8) -> (Bytes, Digest) {
    let layer = Bytes::from_iter((0..=u8::MAX).flat_map(|block| vec![block ^ seed; 33_000]));
    let digest = Digest::from_hash(Algorithm::Sha256, digest::digest(&digest::SHA256, &layer).as_ref()).unwrap();
    (layer, digest)
}

fn in_chunks(layer: &Bytes) -> ByteStream {
    let chunks = Vec::from_iter(layer.chunks(100_000).map(|chunk| Ok(layer.slice_ref(chunk))));
    ByteStream::new(futures_util::stream::iter(chunks))
}

#[tokio::test]
async fn a_large_upload_reaches_the_second_node_while_it_arrives() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    let (caller, repository): (_, Name) = (root(), "own/app".parse().unwrap());
    let (push, permit) = (&one.services.push, permit(&caller));
    let send = async |layer: &Bytes| {
        let upload = push.begin(permit, &repository).await.unwrap();
        push.append(permit, &repository, &upload, None, in_chunks(layer)).await.unwrap();
        upload
    };
    let finish = async |upload: &str, digest: &Digest| {
        push.finish(permit, &repository, upload, digest, None, ByteStream::empty()).await
    };
    let wait_until_no_upload_is_left = async || {
        let emptied = async {
            while two.uploaded_bytes() > 0 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), emptied).await.expect("the second node must delete its part");
    };

    let (layer, digest) = large_layer(1);
    let upload = send(&layer).await;
    assert!(two.uploaded_bytes() > layer.len() as u64 / 2, "the copy must not begin only after the last byte");
    let _never_stalled = hub.stall(usize::MAX);
    finish(&upload, &digest).await.unwrap();
    assert!(two.blobs.verify(&digest).await.unwrap());
    assert_eq!(hub.received_bytes(TWO), 0, "the second node must not download the layer again");

    let (layer, digest) = large_layer(2);
    push.cancel(permit, &repository, &send(&layer).await).await.unwrap();
    wait_until_no_upload_is_left().await;
    let wrong = finish(&send(&layer).await, &large_layer(3).1).await;
    assert!(matches!(wrong, Err(ServiceError::Push(PushError::Mismatch))), "{wrong:?}");
    wait_until_no_upload_is_left().await;

    // Without the early copy, as with a node of an older release, the blob is copied at the end.
    hub.cut(ONE, TWO);
    let upload = send(&layer).await;
    hub.heal();
    finish(&upload, &digest).await.unwrap();
    assert!(two.blobs.verify(&digest).await.unwrap());
}

#[tokio::test]
async fn a_client_that_stopped_waiting_for_the_end_of_its_upload_need_not_send_it_again() {
    let hub = MemoryNetwork::default();
    let (one, _two) = two(&hub).await;
    let (caller, repository): (_, Name) = (root(), "own/app".parse().unwrap());
    let digest = Digest::from_hash(Algorithm::Sha256, digest::digest(&digest::SHA256, b"layer").as_ref()).unwrap();
    let (push, permit) = (&one.services.push, permit(&caller));
    let upload = push.begin(permit, &repository).await.unwrap();
    push.append(permit, &repository, &upload, None, bytes("layer")).await.unwrap();
    let finish = || push.finish(permit, &repository, &upload, &digest, None, ByteStream::empty());
    // The upload has to wait for this writer of the same blob.
    let writer = one.blobs.begin(&digest, ByteLen(5)).await.unwrap();
    tokio::time::timeout(Duration::from_millis(500), finish()).await.unwrap_err();
    writer.discard().await;
    assert_eq!(finish().await.unwrap(), ByteLen(5));
}

/// A push that a promotion discarded leaves its blobs like this: on a disk, but not recorded in the state.
#[tokio::test]
async fn an_unrecorded_blob_on_disk_is_adopted_without_an_upload() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    let (caller, repository): (_, Name) = (root(), "own/app".parse().unwrap());
    let [stray, nowhere] = [&b"stray"[..], b"nowhere"]
        .map(|bytes| Digest::from_hash(Algorithm::Sha256, digest::digest(&digest::SHA256, bytes).as_ref()).unwrap());
    let mut writer = two.blobs.begin(&stray, ByteLen(5)).await.unwrap();
    writer.write(Bytes::from_static(b"stray")).await.unwrap();
    drop(writer.publish().await.unwrap());

    let push = &one.services.push;
    assert_eq!(push.missing_blobs(permit(&caller), &[stray, nowhere]).await.unwrap(), [nowhere]);
    assert!(!one.blobs.is_complete(&stray).await.unwrap(), "asking for missing blobs must not copy any");
    for _ in 0..2 {
        assert!(push.adopt_blob(permit(&caller), &repository, &stray).await.unwrap());
    }
    assert!(one.blobs.is_complete(&stray).await.unwrap());
    let link = one.consensus.view().load().tables().link(&repository, &stray).unwrap();
    assert_eq!(link.map(|link| link.size), Some(ByteLen(5)));
    assert!(!push.adopt_blob(permit(&caller), &repository, &nowhere).await.unwrap());
    hub.cut(ONE, TWO);
    assert_eq!(
        push.missing_blobs(permit(&caller), &[stray, nowhere]).await.unwrap(),
        [nowhere],
        "the adopted blob must now be on this node"
    );
}

#[tokio::test]
async fn an_upload_is_bound_to_its_caller_and_repository() {
    let hub = MemoryNetwork::default();
    let (one, _two) = two(&hub).await;
    let (caller, repository): (_, Name) = (root(), "own/app".parse().unwrap());
    let push = &one.services.push;
    let upload = push.begin(permit(&caller), &repository).await.unwrap();
    let other = Caller { principal: PrincipalArn::system(), ..root() };
    let elsewhere: Name = "own/other".parse().unwrap();
    for (caller, repository, upload) in
        [(&other, &repository, upload.as_str()), (&caller, &elsewhere, &upload), (&caller, &repository, "forged")]
    {
        let answer = push.status(permit(caller), repository, upload).await;
        assert!(matches!(answer, Err(ServiceError::Push(PushError::UnknownUpload))), "{answer:?}");
    }
    push.cancel(permit(&caller), &repository, &upload).await.unwrap();
    assert!(push.status(permit(&caller), &repository, &upload).await.is_err());
}

/// Returns the failure detector's report for a node that has been silent for `silence`.
fn silent(node: NodeId, silence: Duration) -> Health {
    let now = Host::system().clock.now();
    let last_heard = Timestamp(now.0 - u64::try_from(silence.as_millis()).unwrap());
    Health::new([(node, PeerHealth { suspect: true, last_heard, ..PeerHealth::default() })].into())
}

#[tokio::test]
async fn an_upload_on_a_silent_node_is_first_unavailable_and_then_unknown() {
    let hub = MemoryNetwork::default();
    let (one, two) = two(&hub).await;
    let (caller, repository): (_, Name) = (root(), "own/app".parse().unwrap());
    let upload = two.services.push.begin(permit(&caller), &repository).await.unwrap();
    let status = async || {
        let status = one.services.push.status(permit(&caller), &repository, &upload);
        tokio::time::timeout(Duration::from_secs(60), status)
            .await
            .expect("the status call must end without the other node")
    };
    // Requests reach the second node, but its responses are lost.
    hub.cut_one_way(TWO, ONE);
    let dies = async { one.health.publish(silent(TWO, Duration::from_secs(6))) };
    let (away, ()) = tokio::join!(status(), dies);
    assert!(matches!(away, Err(ServiceError::Push(PushError::OwnerDown))), "{away:?}");
    one.health.publish(silent(TWO, Duration::from_secs(121)));
    let gone = status().await;
    assert!(matches!(gone, Err(ServiceError::Push(PushError::UnknownUpload))), "{gone:?}");
    // In a large cluster, the first node may never have pinged the second while it was up.
    let doubted_since = silent(TWO, Duration::from_secs(121)).get(TWO).map(|peer| peer.last_heard);
    let never_heard = PeerHealth { suspect: true, doubted_since, ..PeerHealth::default() };
    one.health.publish(Health::new([(TWO, never_heard)].into()));
    let gone = status().await;
    assert!(matches!(gone, Err(ServiceError::Push(PushError::UnknownUpload))), "{gone:?}");
    hub.heal();
    one.health.publish(Health::default());
    assert_eq!(status().await.unwrap(), ByteLen(0), "the upload must be usable again once its node is back");
}
