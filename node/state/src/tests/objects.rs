use flotilla_base::{ClusterId, Epoch, NodeId, Timestamp};
use flotilla_registry::{
    NodeState, Refusal,
    document::{BucketUse, DocumentId},
};

use crate::{BucketObject, ObjectChange, ObjectId, Op, Placement, Reply, tests::support::*};

/// Returns a state in which blob 1 was pushed, and node 1 asks for a bucket.
fn world() -> World {
    let mut world = World::new();
    world.ok(Op::CreateRepository { name: name("a"), settings: Box::default() });
    world.ok(Op::PushBlob(Box::new(world.push_blob("a", blob(1), 100))));
    put_bucket(&mut world, &[NodeId(1)], START);
    world
}

fn put_bucket(world: &mut World, nodes: &[NodeId], cutoff: Timestamp) {
    let stored = world.tables().document(&DocumentId::of::<BucketUse>("")).unwrap();
    let bucket = BucketUse { url: "s3://a".into(), nodes: nodes.iter().copied().collect(), cutoff };
    world
        .ok(Op::PutDocument { expect_revision: stored.map_or(0, |it| it.revision), document: Box::new(bucket.into()) });
}

fn id(world: &World, nonce: u64) -> ObjectId {
    let meta = world.tables().meta().unwrap();
    ObjectId { cluster: meta.cluster.unwrap(), epoch: meta.cluster_epoch, began_at: START, nonce }
}

fn record(world: &mut World, expected: Option<ObjectId>, id: ObjectId) -> Reply {
    let object = Some(BucketObject { id, keys: None, is_damaged: false });
    world.run(Op::ChangeObject(Box::new(ObjectChange { digest: blob(1), expected, object })))
}

fn placement(world: &World) -> Placement {
    world.tables().blob(&blob(1)).unwrap().unwrap().placement
}

#[test]
fn an_object_that_may_count_as_an_orphan_is_not_recorded() {
    let mut world = world();
    let (first, second) = (id(&world, 1), id(&world, 2));
    for foreign in [ObjectId { cluster: ClusterId(99), ..first }, ObjectId { epoch: Epoch(99), ..first }] {
        assert_eq!(record(&mut world, None, foreign), Err(Refusal::Moved));
    }
    record(&mut world, None, first).unwrap();
    assert_eq!(record(&mut world, None, second), Err(Refusal::Moved), "a second uploader must not replace the object");
    put_bucket(&mut world, &[NodeId(1)], Timestamp(START.0 + 1));
    assert_eq!(record(&mut world, Some(first), second), Err(Refusal::Moved));
    record(&mut world, Some(first), first).expect("a recorded object can be declared intact after the cutoff");
}

#[test]
fn a_blob_gives_up_its_object_only_when_the_bucket_is_off() {
    let mut world = world();
    let first = id(&world, 1);
    record(&mut world, None, first).unwrap();
    world.ok(Op::PlaceBlobs(vec![blob(1)]));
    assert!(matches!(placement(&world), Placement::Bucket(_)));
    put_bucket(&mut world, &[], START);
    world.ok(Op::PlaceBlobs(vec![blob(1)]));
    assert_eq!(placement(&world), Placement::Placed);
    assert_eq!(record(&mut world, None, first), Err(Refusal::Moved));
}

#[test]
fn a_repeated_upload_needs_a_new_object_and_a_mount_does_not() {
    let mut world = world();
    let first = id(&world, 1);
    record(&mut world, None, first).unwrap();
    let upload = world.push_blob("a", blob(1), 100);
    world.ok(Op::PushBlob(Box::new(crate::PushBlob { from: Some(name("a")), ..upload.clone() })));
    assert!(matches!(placement(&world), Placement::Bucket(_)));
    world.ok(Op::PushBlob(Box::new(upload.clone())));
    assert_eq!(placement(&world), Placement::Copies(upload.copies));
}

#[test]
fn only_names_of_objects_are_parsed() {
    let id = id(&world(), u64::MAX);
    let name = id.name(&blob(1));
    assert_eq!(ObjectId::parse(&name), Some((blob(1), id)));
    for other in [format!("{name}.bak"), format!("{name}-1"), format!("x/{name}"), name.replace("sha256", "md5")] {
        assert_eq!(ObjectId::parse(&other), None, "{other}");
    }
}

#[test]
fn two_drains_cannot_take_the_last_nodes_that_use_the_bucket() {
    let mut world = World::with_join_token();
    [2, 3].into_iter().for_each(|node| world.activate(node));
    put_bucket(&mut world, &[NodeId(2), NodeId(3)], START);
    world.set_node_state(2, NodeState::Draining).unwrap();
    assert_eq!(world.set_node_state(3, NodeState::Draining), Err(Refusal::LastNode(NodeId(3))));
    put_bucket(&mut world, &[], START);
    world.set_node_state(3, NodeState::Draining).unwrap();
}
