//! Tests of uploaded layers whose descriptors have `urls`.

use flotilla_aws::{
    ecr::{CreateRepository, CreateRepositoryInput},
    flotilla::{BlockImage, BlockImageInput},
};
use flotilla_runtime::Host;
use flotilla_service::AccessConfig;
use flotilla_state::MAX_LEVEL;
use serde_json::json;

use super::{push::manifest, world::World};

/// Starts a node at `level` that has `own/app:v1`. Also returns the path of the image's foreign layer.
async fn with_image(level: u16) -> (World, String) {
    let world = World::at_level(level, Host::system(), AccessConfig::default(), |listeners| listeners).await;
    let create = CreateRepositoryInput { repository_name: "own/app".into(), ..Default::default() };
    world.call::<CreateRepository>(&create).await.unwrap();
    world.push_blob("own/app", b"{}").await;
    let layer = world.push_blob("own/app", b"layer").await;
    let layers = json!([{ "digest": layer, "size": 5, "urls": ["https://vendor.example.test/base"] }]);
    let image = manifest(&[b"{}"], json!({ "layers": layers }));
    assert_eq!(world.push_manifest("own/app", "v1", &image).await.status, 201);
    (world, format!("/v2/own/app/blobs/{layer}"))
}

#[tokio::test]
async fn the_layer_cannot_be_deleted_before_or_after_the_upgrade() {
    for level in [10, MAX_LEVEL] {
        let (world, layer) = with_image(level).await;
        assert_eq!(world.push("DELETE", &layer, &[], b"").await.status, 409, "level {level}");
    }
}

#[tokio::test]
async fn the_layer_is_blocked_with_its_image() {
    let (world, layer) = with_image(MAX_LEVEL).await;
    assert_eq!(world.pull(&layer, &[]).await.status, 200);
    let block = BlockImageInput {
        repository_name: "own/app".into(),
        image_tag: Some("v1".into()),
        reason: "CVE-2026-1".into(),
        ..BlockImageInput::default()
    };
    world.call::<BlockImage>(&block).await.unwrap();
    assert_eq!(world.pull(&layer, &[]).await.status, 403);
}
