//! Compares the real cluster with the model. An error is a difference that may still pass, because nodes apply changes
//! and convert files a moment later.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    process::Command,
    time::{SystemTime, UNIX_EPOCH},
};

use cluster_tests::{Content, Image};
use serde_json::{Value, json};

use super::{
    access,
    catalogue::{Item, ItemId, REPOSITORIES, RepositoryId},
    client::{Attempt, Node, done_if, download, ensure, send},
    console,
    faults::blob_files,
    logs,
    operations::policy_text,
    plan::FAR_NODE,
    reference::{KeyState, Model, Verdict},
    robot, sign_on, signing,
    site::{REMOTE_ACCOUNT, Site},
};
use crate::support::common::{blob_path, manifest_path};

/// Compares all that a user sees through one node: the keys, the lists of images, and every pull. Each pull is
/// repeated through the node's agent.
pub fn answers(site: &Site<'_>, node: &Node, model: &Model<'_>) -> Attempt {
    for (key, expected) in site.keys.iter().zip(model.state.keys) {
        let found = key_state(node, key)?;
        ensure(found == expected, || format!("{key} is {found:?}, not {expected:?}"))?;
    }
    let listings = (0..REPOSITORIES.len()).map(|at| listing(node, model, at)).collect::<Attempt<Vec<_>>>()?;
    policies(node, model)?;
    access::compare(site, node, model)?;
    robot::compare(site, node, model)?;
    sign_on::compare(site, node, model)?;
    console::compare(site, node, model)?;
    logs::compare(node, model)?;
    signing::compare(node, model)?;
    usage(node, model, &listings)?;
    remote_queue(node, model)?;
    [node, &site.through_agent(node)]
        .into_iter()
        .try_for_each(|via| model.state.held().try_for_each(|(repository, item)| pull(via, model, repository, item)))?;
    refusal(node, model)
}

/// Compares the lifecycle policies of the repositories that take pushes.
pub fn policies(node: &Node, model: &Model<'_>) -> Attempt {
    for (repository, contents) in REPOSITORIES.iter().zip(&model.state.repositories).filter(|(it, _)| !it.is_private) {
        let found = match node.ecr("GetLifecyclePolicy", &json!({"repositoryName": repository.name})) {
            Err(error) if error.contains("LifecyclePolicyNotFound") => None,
            answer => Some(answer?["lifecyclePolicyText"].as_str().unwrap().trim_end().to_owned()),
        };
        let expected = contents.policy.map(policy_text);
        ensure(found == expected, || format!("{} has the policy {found:?}, not {expected:?}", repository.name))?;
    }
    Ok(())
}

/// Checks that a refused pull can be found, or else that the search admits a gap.
fn refusal(node: &Node, model: &Model<'_>) -> Attempt {
    let is_refusal = |verdict| matches!(verdict, Verdict::ManifestRefused | Verdict::Closed);
    let refused = model.state.held().find(|(repository, item)| is_refusal(model.verdict(*repository, *item)));
    let Some((repository, item)) = refused else { return Ok(()) };
    let (name, digest) = (REPOSITORIES[repository].name, model.catalogue.items[item].image.digest());
    let found = node.flotilla("ListPulls", &json!({"failed": true, "repositoryName": name, "imageDigest": digest}))?;
    // The pull came after every removal.
    let has_gap = found["gaps"].as_array().into_iter().flatten().any(|gap| gap["reason"] != "REMOVED");
    let is_told = found["failures"][0].is_object() || has_gap;
    ensure(is_told, || format!("the refused pull of item {item} in {name} is not listed: {found}"))
}

/// Checks that every image that its rule covers still waits for the remote, which is down.
fn remote_queue(node: &Node, model: &Model<'_>) -> Attempt {
    for (repository, contents) in REPOSITORIES.iter().zip(&model.state.repositories) {
        for item in &contents.unsent {
            let id = json!({"imageDigest": model.catalogue.items[*item].image.digest()});
            let input = json!({"repositoryName": repository.name, "imageId": id});
            let found = node.ecr("DescribeImageReplicationStatus", &input)?;
            let waits = |one: &Value| one["registryId"] == REMOTE_ACCOUNT && one["status"] != "COMPLETE";
            let is_queued = found["replicationStatuses"].as_array().unwrap().iter().any(waits);
            ensure(is_queued, || format!("item {item} does not wait for the remote: {found}"))?;
        }
    }
    Ok(())
}

pub fn key_state(node: &Node, key: &str) -> Attempt<KeyState> {
    let described = node.kms("DescribeKey", &json!({"KeyId": key}));
    assert!(!described.as_ref().is_err_and(|error| error.contains("NotFound")), "{key} is gone: {described:?}");
    Ok(match described?["KeyMetadata"]["KeyState"].as_str().unwrap() {
        "Enabled" => KeyState::Enabled,
        "Disabled" => KeyState::Disabled,
        "PendingDeletion" => KeyState::PendingDeletion,
        other => panic!("{key} is {other}"),
    })
}

/// Compares a repository's images, and returns their details.
fn listing(node: &Node, model: &Model<'_>, repository: RepositoryId) -> Attempt<Vec<Value>> {
    let (name, contents) = (REPOSITORIES[repository].name, &model.state.repositories[repository]);
    let described = node.ecr("DescribeImages", &json!({"repositoryName": name, "filter": {"imageStatus": "ANY"}}));
    // The first import creates the private repository.
    if described.is_err() && REPOSITORIES[repository].is_private && contents.images.is_empty() {
        return done_if("RepositoryNotFound", described).map(|()| Vec::new());
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
    let mut found = BTreeSet::new();
    let images = described?["imageDetails"].as_array().unwrap().clone();
    for details in &images {
        assert!(
            details["imagePushedAt"].as_f64().unwrap() < now + 3600.0,
            "an image is dated in the future: {details}"
        );
        if signing::is_signature(details) {
            continue;
        }
        let item = model.catalogue.items.iter().position(|item| details["imageDigest"] == item.image.digest());
        let item = item.unwrap_or_else(|| panic!("{name} has an image that no step has pushed: {details}"));
        let tags = details["imageTags"].as_array().into_iter().flatten().map(|tag| tag.as_str().unwrap().to_owned());
        if !contents.leftovers.contains(&item) {
            found.insert((item, tags.collect::<BTreeSet<_>>(), details["imageStatus"] == "ARCHIVED"));
        }
    }
    let describe = |item: &ItemId| (*item, tags(model, repository, *item), model.is_archived(repository, *item));
    let expected: BTreeSet<_> = contents.images.iter().map(describe).collect();
    ensure(found == expected, || format!("{name} has the items {found:?}, not {expected:?}"))?;
    uses(node, model, repository)?;
    Ok(images)
}

fn uses(node: &Node, model: &Model<'_>, repository: RepositoryId) -> Attempt {
    let name = REPOSITORIES[repository].name;
    let listed = node.flotilla("ListImageUses", &json!({"repositoryName": name}))?;
    let uses = listed["uses"].as_array().unwrap().iter();
    let found = BTreeSet::from_iter(uses.map(|it| (it["imageDigest"].as_str().unwrap(), it["deleted"] == true)));
    let marked = model.state.marked.iter().filter(|(of, _)| *of == repository);
    let expected: BTreeSet<_> = marked
        .map(|(of, item)| (model.catalogue.items[*item].image.digest(), !model.state.holds(*of, *item)))
        .collect();
    ensure(found == expected, || format!("in {name}, {found:?} are in use, not {expected:?}"))
}

/// Checks that the pushed bytes of each prefix equal a recount of the images that the node lists.
fn usage(node: &Node, model: &Model<'_>, listings: &[Vec<Value>]) -> Attempt {
    let mut blobs = BTreeMap::<String, BTreeMap<String, u64>>::new();
    for (repository, images) in REPOSITORIES.iter().zip(listings).filter(|(it, _)| !it.is_private) {
        let is_listed = |item: &&Item| images.iter().any(|details| details["imageDigest"] == item.image.digest());
        let pushed = model.catalogue.items.iter().filter(|item| !item.is_upstream()).filter(is_listed);
        let of_prefix = blobs.entry(format!("{}/", repository.prefix())).or_default();
        of_prefix.extend(pushed.flat_map(|item| &item.image.blobs).map(|blob| (blob.digest().to_owned(), blob.len())));
        of_prefix.extend(images.iter().filter(|details| signing::is_signature(details)).flat_map(signing::blobs));
    }
    let prefixes = node.flotilla("DescribeUsage", &json!({}))?["prefixes"].take();
    ["plain/", "secret/", "docker-hub/", "private/"].into_iter().try_for_each(|prefix| {
        let usage = prefixes.as_array().unwrap().iter().find(|usage| usage["prefix"] == prefix);
        let found = usage.map_or(0, |usage| usage["pushedBytes"].as_u64().unwrap());
        let expected: u64 = blobs.get(prefix).map_or(0, |blobs| blobs.values().sum());
        ensure(found == expected, || format!("{prefix} has {found} pushed bytes, not {expected}"))
    })
}

fn tags(model: &Model<'_>, repository: RepositoryId, item: ItemId) -> BTreeSet<String> {
    let tags = model.state.repositories[repository].tags.iter();
    tags.filter(|(_, tagged)| **tagged == item).map(|(tag, _)| tag.clone()).collect()
}

/// Pulls one image under all its names, as root and anonymously.
pub fn pull(node: &Node, model: &Model<'_>, repository: RepositoryId, item: ItemId) -> Attempt {
    let (name, image, root) = (REPOSITORIES[repository].name, &model.catalogue.items[item].image, node.root());
    let (verdict, by_digest) = (model.verdict(repository, item), manifest_path(name, image.digest()));
    let (statuses, anonymous_statuses): (&[u16], &[u16]) = match verdict {
        Verdict::Served => (&[200], &[200]),
        Verdict::ManifestRefused | Verdict::Closed => (&[403], &[401, 403]),
        // An archived image may be refused too.
        Verdict::Archived => (&[403, 404], &[401, 403, 404]),
    };
    for tag in tags(model, repository, item) {
        let answer = send(&root, "GET", &manifest_path(name, &tag), statuses)?;
        let is_right = answer.status != 200 || answer.body == image.manifest.bytes();
        ensure(is_right, || format!("{name}:{tag} is another image"))?;
    }
    let blobs = image.blobs.iter().map(|blob| (blob_path(name, blob), blob));
    let parts: Vec<_> = [(by_digest.clone(), &image.manifest)].into_iter().chain(blobs).collect();
    match verdict {
        Verdict::Served => parts.iter().try_for_each(|(path, content)| download(&root, path, content))?,
        Verdict::ManifestRefused | Verdict::Archived => _ = send(&root, "GET", &by_digest, statuses)?,
        Verdict::Closed => parts.iter().try_for_each(|(path, _)| send(&root, "GET", path, &[403]).map(drop))?,
    }
    if REPOSITORIES[repository].is_private {
        parts.iter().try_for_each(|(path, _)| send(&node.anonymous(), "GET", path, &[401, 403]).map(drop))
    } else {
        send(&node.anonymous(), "GET", &by_digest, anonymous_statuses).map(drop)
    }
}

pub fn pushed_blobs<'a>(model: &'a Model<'_>) -> impl Iterator<Item = &'a Content> {
    let pushed = model.state.held().map(|(_, item)| &model.catalogue.items[item]).filter(|item| !item.is_upstream());
    pushed.flat_map(|item| &item.image.blobs)
}

/// Compares what the disks and the bucket hold: enough copies of pushed blobs, the replicas, and no plain text of
/// encrypted blobs.
pub fn disks(site: &Site<'_>, model: &Model<'_>) -> Attempt {
    let (files, items) = (Files::of(site), &model.catalogue.items);
    for blob in pushed_blobs(model) {
        let holders = files.holders(blob);
        let is_enough = holders.len() >= site.machines.len().min(2);
        let on_disks =
            ensure(is_enough, || format!("only the nodes {holders:?} have the pushed blob {}", blob.digest()));
        match &site.bucket {
            Some(bucket) if !model.can_move_blobs() => {
                on_disks.or_else(|error| ensure(!bucket.objects_of(blob).is_empty(), || error))?;
            }
            Some(bucket) if model.is_bucket_on => bucket.holds(model, blob)?,
            _ => on_disks?,
        }
    }
    for item in model.replicated() {
        let is_there = items[item].image.blobs.iter().all(|blob| files.holders(blob).contains(&FAR_NODE));
        ensure(is_there, || format!("the other region lacks blobs of the replicated item {item}"))?;
    }
    encryption(model, &site.machines.iter().map(|machine| machine.data()).collect::<Vec<_>>())
}

/// Checks that no file below `folders` has the plain text of a layer that must be encrypted.
pub fn encryption(model: &Model<'_>, folders: &[PathBuf]) -> Attempt {
    let markers = model.encrypted_blobs().into_iter().filter_map(|digest| model.catalogue.markers.get(digest));
    let patterns: Vec<_> = markers.map(|marker| format!("-e{marker}")).collect();
    if patterns.is_empty() {
        return Ok(());
    }
    let found = Command::new("grep").env("LC_ALL", "C").arg("-rlsF").args(patterns).args(folders).output().unwrap();
    ensure(found.stdout.is_empty(), || {
        format!("these files must be encrypted: {}", String::from_utf8_lossy(&found.stdout))
    })
}

/// Checks that an exported archive has the manifests and blobs of `images`.
pub fn archive<'a>(bytes: &[u8], images: impl Iterator<Item = &'a Image>) -> Attempt {
    let mut archive = tar::Archive::new(bytes);
    let paths: Vec<_> = archive.entries().unwrap().map(|entry| entry.unwrap().path().unwrap().into_owned()).collect();
    images.flat_map(|image| image.blobs.iter().chain([&image.manifest])).try_for_each(|part| {
        let is_there = paths.iter().any(|path| path.ends_with(&part.digest()["sha256:".len()..]));
        ensure(is_there, || format!("the archive lacks {}", part.digest()))
    })
}

/// The names of each node's complete blobs.
pub struct Files(Vec<BTreeSet<String>>);

impl Files {
    pub fn of(site: &Site<'_>) -> Self {
        Self::in_folders(&site.machines.iter().map(|machine| machine.data()).collect::<Vec<_>>())
    }

    /// Reads these data folders. [`Files::holders`] then returns places in this list.
    pub fn in_folders(folders: &[PathBuf]) -> Self {
        let digest = |file: &PathBuf| file.file_stem().unwrap().to_string_lossy().replace('-', ":");
        Self(folders.iter().map(|folder| blob_files(folder).iter().map(digest).collect()).collect())
    }

    pub fn holders(&self, blob: &Content) -> Vec<usize> {
        (0..self.0.len()).filter(|node| self.0[*node].contains(blob.digest())).collect()
    }
}
