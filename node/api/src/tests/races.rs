//! Tests of deleting images during concurrent pulls and pushes.

use futures_util::future::join_all;
use serde_json::json;

use super::{
    push::{manifest, sha256},
    world::World,
};

/// Pulls the manifest and, if it still exists, asserts that its layer can be pulled too.
async fn pull(world: &World, image: &[u8], layer: &[u8]) {
    let found = world.pull(&format!("/v2/own/app/manifests/{}", sha256(image)), &[]).await;
    if found.status == 404 {
        return;
    }
    assert!(found.status == 200 && found.body == image, "{}", found.text());
    let blob = world.pull(&format!("/v2/own/app/blobs/{}", sha256(layer)), &[]).await;
    assert!(blob.status == 200 && blob.body == layer, "{}", blob.status);
}

#[tokio::test]
async fn a_deletion_breaks_neither_a_pull_nor_the_push_of_another_image_with_its_layers() {
    let world = World::for_pushes().await;
    let layer = vec![7; 300_000];
    world.push_blob("own/app", b"{}").await;
    world.push_blob("own/app", &layer).await;
    let image = |n: u32| manifest(&[b"{}", &layer], json!({ "annotations": { "n": n.to_string() } }));
    let mut old = image(0);
    assert_eq!(world.push_manifest("own/app", "v1", &old).await.status, 201);
    for n in 1..10 {
        let new = image(n);
        let target = format!("/v2/own/app/manifests/{}", sha256(&old));
        let (_, deleted, pushed) = tokio::join!(
            join_all((0..4).map(|_| pull(&world, &old, &layer))),
            world.push("DELETE", &target, &[], b""),
            world.push_manifest("own/app", "v1", &new),
        );
        assert_eq!((deleted.status, pushed.status), (202, 201), "{}", pushed.text());
        assert_eq!(world.pull(&target, &[]).await.status, 404);
        assert_eq!(
            world.pull("/v2/own/app/manifests/v1", &[]).await.body,
            new,
            "the tag must point to the pushed image in either order"
        );
        old = new;
    }
}
