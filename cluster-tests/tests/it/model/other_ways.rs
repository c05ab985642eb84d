//! Reaches an image in the other ways that clients and operators have. Each must agree with an ordinary pull.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{
    catalogue::{ItemId, Kind, REPOSITORIES, Repository, RepositoryId},
    client::{Attempt, Node, download, ensure, send},
    reference::{Model, Verdict},
    site::PRIVATE_HOST,
};
use crate::support::common::manifest_path;

pub fn compare(node: &Node, model: &Model<'_>, repository: RepositoryId, item: ItemId) -> Attempt {
    [through_api, through_mirror, explanation, referrers]
        .iter()
        .try_for_each(|way| way(node, model, repository, item))?;
    tag_lists(node, model, repository)
}

fn through_api(node: &Node, model: &Model<'_>, repository: RepositoryId, item: ItemId) -> Attempt {
    let (name, image) = (REPOSITORIES[repository].name, &model.catalogue.items[item].image);
    let (verdict, ids) = (model.verdict(repository, item), json!([{"imageDigest": image.digest()}]));
    let found = node.ecr("BatchGetImage", &json!({"repositoryName": name, "imageIds": ids}));
    let manifest = found.as_ref().ok().and_then(|found| found["images"][0]["imageManifest"].as_str());
    let expected = (verdict == Verdict::Served).then(|| image.manifest.bytes());
    ensure(manifest.map(str::as_bytes) == expected.as_deref(), || {
        format!("item {item} in {name} is {verdict:?}, but BatchGetImage says {found:?}")
    })?;
    let Some(blob) = image.blobs.last() else { return Ok(()) };
    let downloaded = node
        .ecr("GetDownloadUrlForLayer", &json!({"repositoryName": name, "layerDigest": blob.digest()}))
        .map(|found| found["downloadUrl"].as_str().unwrap().to_owned())
        .map(|url| url[url.find("/v2/").unwrap()..].to_owned());
    match (verdict, downloaded) {
        (Verdict::Served, path) => download(&node.anonymous(), &path?, blob),
        (Verdict::Closed, Ok(path)) => send(&node.anonymous(), "GET", &path, &[403]).map(drop),
        _ => Ok(()),
    }
}

/// Asks for the upstream's own name, as containerd asks a mirror. A repository that a user created is never served so.
fn through_mirror(node: &Node, model: &Model<'_>, repository: RepositoryId, item: ItemId) -> Attempt {
    let Repository { upstream_name: Some(name), is_private, .. } = REPOSITORIES[repository] else { return Ok(()) };
    let (image, host) = (&model.catalogue.items[item].image, if is_private { PRIVATE_HOST } else { "docker.io" });
    let path = format!("{}?ns={host}", manifest_path(name, image.digest()));
    send(&node.anonymous(), "GET", &path, &[401, 403, 404])?;
    match model.verdict(repository, item) {
        Verdict::Served if is_private => download(&node.root(), &path, &image.manifest),
        _ => send(&node.root(), "GET", &path, &[403, 404]).map(drop),
    }
}

fn explanation(node: &Node, model: &Model<'_>, repository: RepositoryId, item: ItemId) -> Attempt {
    let image = format!("{}@{}", REPOSITORIES[repository].name, model.catalogue.items[item].image.digest());
    let (found, verdict) = (node.flotilla("ExplainImage", &json!({"image": image}))?, model.verdict(repository, item));
    let is_served = |part| model.verdict(repository, part) == Verdict::Served;
    let is_right = found["failedStep"].is_null() == model.catalogue.with_children(item).into_iter().all(is_served);
    ensure(is_right, || format!("item {item} is {verdict:?}, but its explanation is {}", found["steps"]))
}

fn referrers(node: &Node, model: &Model<'_>, repository: RepositoryId, item: ItemId) -> Attempt {
    if model.verdict(repository, item) != Verdict::Served {
        return Ok(());
    }
    let (name, items) = (REPOSITORIES[repository].name, &model.catalogue.items);
    let path = format!("/v2/{name}/referrers/{}", items[item].image.digest());
    let listed = send(&node.root(), "GET", &path, &[200])?.json()["manifests"].take();
    let is_certain = |id: &ItemId| !model.state.repositories[repository].leftovers.contains(id);
    (0..items.len()).filter(|id| items[*id].kind == Kind::Artifact(item)).filter(is_certain).try_for_each(|id| {
        let is_listed = listed.as_array().unwrap().iter().any(|it| it["digest"] == items[id].image.digest());
        let is_active = model.state.holds(repository, id) && !model.is_archived(repository, id);
        ensure(is_listed == is_active, || format!("item {id} is active: {is_active}, but {path} lists {listed}"))
    })
}

/// Compares the tags that users have chosen. The others belong to upstreams and signatures.
fn tag_lists(node: &Node, model: &Model<'_>, repository: RepositoryId) -> Attempt {
    let name = REPOSITORIES[repository].name;
    let tags = model.state.repositories[repository].tags.iter();
    let active = tags.filter(|(_, item)| !model.is_archived(repository, **item)).map(|(tag, _)| tag.as_str());
    let is_chosen = |tag: &&str| tag.starts_with('v');
    let expected = BTreeSet::from_iter(active.filter(is_chosen));
    let registry = send(&node.root(), "GET", &format!("/v2/{name}/tags/list"), &[200])?.json();
    let api = node.ecr("ListImages", &json!({"repositoryName": name}))?;
    let from_registry = Vec::from_iter(registry["tags"].as_array().into_iter().flatten());
    let from_api = Vec::from_iter(api["imageIds"].as_array().unwrap().iter().map(|id| &id["imageTag"]));
    [from_registry, from_api].into_iter().try_for_each(|tags| {
        let found = BTreeSet::from_iter(tags.into_iter().filter_map(Value::as_str).filter(is_chosen));
        ensure(found == expected, || format!("{name} lists the tags {found:?}, not {expected:?}"))
    })
}
