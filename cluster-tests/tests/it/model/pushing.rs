//! Pushes images as a container engine does, or as a script does through ECR's API. The same rules refuse both.

use base64::prelude::{BASE64_STANDARD, Engine};
use cluster_tests::{Content, Image};
use serde_json::json;

use super::{
    catalogue::{ItemId, REPOSITORIES, RepositoryId},
    client::{Attempt, Node, done_if, ensure, put_manifest, upload},
    reference::{Model, Refusal},
};

/// Pushes an item with its children. A refusal that the model expects counts as success.
pub fn attempt(
    node: &Node,
    model: &Model<'_>,
    repository: RepositoryId,
    item: ItemId,
    tag: Option<&String>,
    mount_from: Option<RepositoryId>,
) -> Attempt {
    let (name, uses_api) = (REPOSITORIES[repository].name, uses_api(item, mount_from));
    let pushed = model.catalogue.with_children(item).into_iter().try_for_each(|part| {
        let tag = tag.filter(|_| part == item).map(String::as_str);
        if uses_api {
            through_api(node, name, &model.catalogue.items[part].image, tag)
        } else {
            as_engine(node, model, name, part, tag, mount_from)
        }
    });
    let refusals = model.refusals(repository, item, tag);
    assert!(pushed.is_err() || refusals.is_empty(), "a push succeeded in spite of {refusals:?}");
    pushed.or_else(|error| ensure(refusals.iter().any(|it| error.contains(error_text(*it, uses_api))), || error))
}

pub fn uses_api(item: ItemId, mount_from: Option<RepositoryId>) -> bool {
    mount_from.is_none() && item.is_multiple_of(3)
}

fn error_text(refusal: Refusal, uses_api: bool) -> &'static str {
    match (refusal, uses_api) {
        (Refusal::Key | Refusal::Block | Refusal::Quota, false) => "status 403",
        (Refusal::ImmutableTag, false) => "the tag is immutable",
        (Refusal::Key, true) => "KmsException",
        (Refusal::Block, true) => "AccessDeniedException",
        (Refusal::Quota, true) => "LimitExceededException",
        (Refusal::ImmutableTag, true) => "ImageTagAlreadyExistsException",
    }
}

fn as_engine(
    node: &Node,
    model: &Model<'_>,
    repository: &str,
    item: ItemId,
    tag: Option<&str>,
    mount_from: Option<RepositoryId>,
) -> Attempt {
    let (items, name) = (&model.catalogue.items, |source: RepositoryId| REPOSITORIES[source].name);
    let (client, image) = (node.pusher(repository, mount_from.map(name))?, &items[item].image);
    for blob in &image.blobs {
        let has_blob = |held: &ItemId| items[*held].has_blob(blob.digest());
        let source = mount_from.filter(|source| model.state.repositories[*source].images.iter().any(has_blob));
        upload(&client, repository, blob, source.map(name))?;
    }
    put_manifest(&client, repository, tag.unwrap_or(image.digest()), image)
}

fn through_api(node: &Node, repository: &str, image: &Image, tag: Option<&str>) -> Attempt {
    image.blobs.iter().try_for_each(|blob| upload_through_api(node, repository, blob))?;
    let manifest = String::from_utf8(image.manifest.bytes().to_vec()).unwrap();
    let input = json!({"repositoryName": repository, "imageManifest": manifest, "imageTag": tag});
    done_if("ImageAlreadyExistsException", node.ecr("PutImage", &input))
}

fn upload_through_api(node: &Node, repository: &str, blob: &Content) -> Attempt {
    let mut layer = json!({"repositoryName": repository, "layerDigests": [blob.digest()]});
    if node.ecr("BatchCheckLayerAvailability", &layer)?["layers"][0]["layerAvailability"] == "AVAILABLE" {
        return Ok(());
    }
    layer["uploadId"] = node.ecr("InitiateLayerUpload", &json!({"repositoryName": repository}))?["uploadId"].take();
    let part = json!({
        "repositoryName": repository,
        "uploadId": layer["uploadId"],
        "partFirstByte": 0,
        "partLastByte": blob.len() - 1,
        "layerPartBlob": BASE64_STANDARD.encode(blob.bytes()),
    });
    node.ecr("UploadLayerPart", &part)?;
    done_if("LayerAlreadyExistsException", node.ecr("CompleteLayerUpload", &layer))
}
