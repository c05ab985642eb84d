//! Tests of listing and restoring deleted images.

use flotilla_aws::{
    ecr::{
        BatchDeleteImage, BatchDeleteImageInput, DescribeImages, DescribeImagesInput, ImageIdentifier,
        PutReplicationConfiguration,
    },
    flotilla::{
        CreateRobot, CreateRobotInput, ListDeletedImages, ListDeletedImagesInput, RestoreImage, RestoreImageInput,
    },
    json as aws_json,
};
use serde_json::json;

use super::{
    push::{manifest, sha256},
    world::{ACCOUNT, World},
};

#[tokio::test]
async fn a_deleted_image_is_gone_until_it_is_restored() {
    let world = World::for_pushes().await;
    let rule = json!({ "destinations": [{ "region": "eu-west-1", "registryId": ACCOUNT }] });
    let rules = json!({ "replicationConfiguration": { "rules": [rule] } }).to_string();
    world.call::<PutReplicationConfiguration>(&aws_json::decode(rules.as_bytes()).unwrap()).await.unwrap();
    let image = manifest(&[b"{}", b"layer"], json!({}));
    let digest = sha256(&image);
    for blob in [&b"{}"[..], b"layer"] {
        world.push_blob("own/app", blob).await;
    }
    assert_eq!(world.push_manifest("own/app", "v1", &image).await.status, 201);

    let id = ImageIdentifier { image_tag: Some("v1".into()), image_digest: None };
    let delete = BatchDeleteImageInput {
        repository_name: "own/app".into(),
        image_ids: vec![id],
        ..BatchDeleteImageInput::default()
    };
    assert!(world.call::<BatchDeleteImage>(&delete).await.unwrap().failures.is_empty());
    let status = async |path: &str| world.pull(&format!("/v2/own/app/{path}"), &[]).await.status;
    let (by_tag, by_digest) = ("manifests/v1", format!("manifests/{digest}"));
    assert_eq!((status(by_tag).await, status(&by_digest).await), (404, 404));
    let describe = DescribeImagesInput { repository_name: "own/app".into(), ..DescribeImagesInput::default() };
    assert!(world.call::<DescribeImages>(&describe).await.unwrap().image_details.is_empty());

    let list = ListDeletedImagesInput { repository_name: "own/app".into(), ..ListDeletedImagesInput::default() };
    let deleted = world.call::<ListDeletedImages>(&list).await.unwrap().deleted_images;
    assert_eq!((deleted.len(), &deleted[0].image_digest), (1, &digest));
    assert_eq!(deleted[0].image_tags, ["v1"]);
    assert_eq!((deleted[0].restorable_until - deleted[0].deleted_at).round(), 604_800.0);

    let restore = RestoreImageInput {
        repository_name: "own/app".into(),
        image_digest: digest.clone(),
        ..RestoreImageInput::default()
    };
    let robot = CreateRobotInput { robot_name: "ci".into(), ..CreateRobotInput::default() };
    let key = world.call::<CreateRobot>(&robot).await.unwrap().access_key;
    let key = (key.access_key_id.as_str(), key.secret_access_key.as_str());
    let denied = world.call_as::<RestoreImage>(key, &restore).await.unwrap_err();
    assert_eq!(denied.code, "AccessDeniedException", "a caller that may not push must not restore an image");
    let restored = world.call::<RestoreImage>(&restore).await.unwrap();
    assert_eq!((restored.image_tags, restored.restored_digests), (vec!["v1".to_owned()], vec![digest]));
    let layer = format!("blobs/{}", sha256(b"layer"));
    assert_eq!((status(by_tag).await, status(&by_digest).await, status(&layer).await), (200, 200, 200));
    assert!(world.call::<ListDeletedImages>(&list).await.unwrap().deleted_images.is_empty());
    assert_eq!(world.call::<RestoreImage>(&restore).await.unwrap_err().code, "ImageNotFoundException");
}
