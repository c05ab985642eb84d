//! Performs operations on the real cluster, as users and operators would. Each can be repeated after a failure.

use std::{collections::BTreeSet, fs};

use cluster_tests::{
    Content, Image,
    scanning::Advisories,
    upstream::{Cut, Fault, On, Times},
};
use serde_json::{Value, json};

use super::{
    access,
    catalogue::{ItemId, KEYS, REPOSITORIES, RepositoryId},
    client::{Attempt, Node, done_if, download, ensure, put_manifest, send, upload},
    compare, console, events, joining,
    plan::{FAR_NODE, Hiccup, Operation},
    pushing,
    reference::{KeyState, Model, Verdict},
    robot, sign_on, signing,
    site::{FAR_REGION, LOGIN, PRIVATE_HOST, REMOTE_ACCOUNT, REMOTE_HOST, Site, eventually},
};
use crate::support::{
    common::{DOCKER_HUB, manifest_path},
    push,
};

/// A repository that the model does not describe. It takes the writes that make a node notice a fault.
const SCRATCH: &str = "scratch";

/// Creates the keys, rules and repositories, and fills the upstreams.
pub fn prepare(site: &mut Site<'_>, model: &Model<'_>) {
    let node = site.node(0);
    site.keys = (0..KEYS).map(|_| node.aws.create_key()).collect();
    node.aws.ecr("PutAccountSetting", &json!({"name": "BLOB_MOUNTING", "value": "ENABLED"}));
    let login = json!({"username": LOGIN[0], "accessToken": LOGIN[1]}).to_string();
    let secret =
        node.aws.secrets("CreateSecret", &json!({"Name": "ecr-pullthroughcache/private", "SecretString": login}));
    for rule in [
        json!({"ecrRepositoryPrefix": "docker-hub", "upstreamRegistryUrl": DOCKER_HUB}),
        json!({"ecrRepositoryPrefix": "private", "upstreamRegistryUrl": PRIVATE_HOST, "credentialArn": secret["ARN"]}),
    ] {
        node.aws.ecr("CreatePullThroughCacheRule", &rule);
    }
    eventually(|| node.run("rule set docker-hub --allow-push --mirror"));
    eventually(|| node.run("rule set private --mirror"));
    site.remote.fault(On::any(), Times::Always, Fault::status(503));
    let remote = json!({"name": "down", "host": REMOTE_HOST, "registryId": REMOTE_ACCOUNT, "region": FAR_REGION});
    eventually(|| node.flotilla("PutRemote", &remote));
    eventually(|| put_rules(&node, false));
    for (id, repository) in REPOSITORIES.iter().enumerate() {
        if !repository.is_private {
            eventually(|| create_repository(site, &node, id));
        }
        let Some(name) = repository.upstream_name else { continue };
        for (id, item) in model.catalogue.items.iter().enumerate().filter(|(_, item)| item.is_upstream()) {
            let tag = model.catalogue.fixed_tag(id).unwrap();
            site.upstreams[usize::from(repository.is_private)].put(name, &tag, &item.image);
        }
    }
    events::prepare(site, &node);
    joining::prepare(site, &node);
    signing::prepare(&node);
    site.robot_keys = Some(robot::prepare(&node));
    site.sessions = Some(sign_on::prepare(site, &node));
    site.browsers = Some(console::prepare(&node));
    site.reader = Some(access::prepare(site, &node));
    node.aws.ecr("CreateRepository", &json!({"repositoryName": SCRATCH}));
    if site.scans {
        let database = "flotilla-scanning/trivy-db";
        node.aws.ecr("CreateRepository", &json!({"repositoryName": database}));
        push::image(&node.root(), database, "2", &Advisories::common().artifact(1));
    }
}

/// Makes the node write to its blob store and its log.
pub fn write_scratch(node: &Node, seed: u64) -> Attempt {
    let image = Image::oci(seed, &[1000]);
    image.blobs.iter().try_for_each(|blob| upload(&node.root(), SCRATCH, blob, None))?;
    put_manifest(&node.root(), SCRATCH, "latest", &image)
}

/// Returns whether the model can predict the operation. It cannot order two images with the same push time, which
/// happens while state time stands still.
pub fn is_predictable(node: &Node, operation: &Operation) -> Attempt<bool> {
    let Operation::Lifecycle { repository, .. } = operation else { return Ok(true) };
    let described = node.ecr("DescribeImages", &json!({"repositoryName": REPOSITORIES[*repository].name}))?;
    let images = described["imageDetails"].as_array().unwrap().iter().filter(|image| !signing::is_signature(image));
    let times: Vec<_> =
        images.map(|it| it.get("lastActivatedAt").unwrap_or(&it["imagePushedAt"]).to_string()).collect();
    Ok(BTreeSet::from_iter(&times).len() == times.len())
}

/// Makes the upstream fail the next request of an import.
pub fn arm_hiccup(site: &Site<'_>, operation: &Operation) {
    let Operation::Import { repository, hiccup: Some(hiccup), .. } = operation else { return };
    let (on, fault) = match hiccup {
        Hiccup::TooManyRequests => (On::any(), Fault::status(429)),
        Hiccup::Unavailable => (On::any(), Fault::status(503)),
        Hiccup::HangUp => (On::any(), Fault::HangUp),
        Hiccup::WrongBytes => (On::blobs().by("GET"), Fault::WrongBytes),
        Hiccup::CutBody => (On::blobs().by("GET"), Fault::CutBody { after_bytes: 50, how: Cut::Reset }),
    };
    site.upstreams[usize::from(REPOSITORIES[*repository].is_private)].fault(on, Times::Once, fault);
}

/// Tries the operation once through `node`. `model` describes the cluster before it.
pub fn attempt(site: &mut Site<'_>, node: &Node, model: &Model<'_>, operation: &Operation) -> Attempt {
    use Operation as O;
    let name = |repository: RepositoryId| REPOSITORIES[repository].name;
    let image = |item: ItemId| &model.catalogue.items[item].image;
    let run = |line: String| node.run(&line).map(drop);
    match *operation {
        O::Push { repository, item, ref tag, mount_from } => {
            pushing::attempt(node, model, repository, item, tag.as_ref(), mount_from)
        }
        O::Import { repository, item, .. } if model.state.repositories[repository].images.contains(&item) => Ok(()),
        O::Import { repository, item, .. } => {
            let tag = model.catalogue.fixed_tag(item).unwrap();
            let path = manifest_path(name(repository), &tag);
            if model.verdict(repository, item) == Verdict::ManifestRefused {
                let status = send(&node.root(), "GET", &path, &[200, 403])?.status;
                assert!(status == 403 || !REPOSITORIES[repository].is_private, "the first pull passed a prefix's gate");
            } else {
                download(&node.root(), &path, &image(item).manifest)?;
            }
            // A node that cannot record an import serves it all the same, and forgets it at a restart.
            let input = json!({"repositoryName": name(repository), "imageIds": [{"imageTag": tag}]});
            node.ecr("DescribeImages", &input).map(drop)
        }
        O::Warm { repository, item } => warm(site, node, model, repository, item),
        O::Tag { repository, item, ref tag } => {
            put_manifest(&node.pusher(name(repository), None)?, name(repository), tag, image(item))
        }
        O::DeleteTag { repository, ref tag } => {
            send(&node.root(), "DELETE", &manifest_path(name(repository), tag), &[202, 404]).map(drop)
        }
        O::DeleteImage { repository, item } => {
            let ids = json!([{"imageDigest": image(item).digest()}]);
            node.ecr("BatchDeleteImage", &json!({"repositoryName": name(repository), "imageIds": ids})).map(drop)
        }
        O::Undelete { repository, item } => {
            done_if("ImageNotFound", run(format!("image restore {}@{}", name(repository), image(item).digest())))
        }
        O::Archive { repository, item, is_on: true } => {
            let parts = model.archived_with(repository, item);
            parts.into_iter().try_for_each(|part| store_as(node, name(repository), image(part), "ARCHIVE"))
        }
        O::Archive { repository, item, is_on: false } => store_as(node, name(repository), image(item), "STANDARD"),
        O::Freeze { repository, is_on } => {
            let mutability = if is_on { "IMMUTABLE" } else { "MUTABLE" };
            let input = json!({"repositoryName": name(repository), "imageTagMutability": mutability});
            node.ecr("PutImageTagMutability", &input).map(drop)
        }
        O::Limit { prefix, is_on } => {
            let input = json!({"name": "bytes", "prefix": format!("{prefix}/"), "value": is_on.then_some(1)});
            node.flotilla("PutQuota", &input).map(drop)
        }
        O::Recreate { repository } => {
            let input = json!({"repositoryName": name(repository), "force": true});
            done_if("RepositoryNotFound", node.ecr("DeleteRepository", &input))?;
            create_repository(site, node, repository)
        }
        O::Lifecycle { repository, keep, archives } => keep_newest(node, name(repository), keep, archives),
        O::OwnPolicy { repository, keep } => put_own_policy(node, name(repository), &policy_text(keep)),
        O::PrefixPolicy { prefix, keep: Some(keep) } => {
            let input = json!({"prefix": prefix, "lifecyclePolicyText": policy_text(keep), "ownPolicies": "KEEP"});
            node.flotilla("PutPrefixLifecyclePolicy", &input).map(drop)
        }
        O::PrefixPolicy { prefix, keep: None } => {
            done_if("LifecyclePolicyNotFound", node.flotilla("DeletePrefixLifecyclePolicy", &json!({"prefix": prefix})))
        }
        O::Deny { repository, holder, is_on } => access::deny(site, node, repository, holder, is_on),
        O::Use { repository, item } => {
            let workloads = json!([{"namespace": "model", "kind": "Pod", "name": "app"}]);
            let used = format!("localhost/{}@{}", name(repository), image(item).digest());
            let input = json!({"clusterName": "model", "images": [{"image": used, "workloads": workloads}]});
            let reported = node.flotilla("ReportImagesInUse", &input)?;
            ensure(reported["marked"] == 1, || format!("{used} was not marked"))
        }
        O::Collect => collect(site, node),
        O::Evict => evict(site, node, model),
        O::Gate { repository, is_on } => run(match (REPOSITORIES[repository].is_private, is_on) {
            // The gate of a prefix also refuses unchecked images. The clean items have no list of packages.
            (true, true) => "repository gate private/ --severity high --accept unsupported".to_owned(),
            (true, false) => "repository gate private/ --off".to_owned(),
            (false, true) => format!("repository gate {} --severity high", name(repository)),
            (false, false) => format!("repository gate {} --off", name(repository)),
        }),
        O::Block { item, is_on: true } => run(format!("image block {SCRATCH}@{} --reason test", image(item).digest())),
        O::Block { item, is_on: false } => {
            done_if("ResourceNotFound", run(format!("image unblock {SCRATCH}@{}", image(item).digest())))
        }
        O::SetKey { key, state } => set_key(node, &site.keys[key], state),
        O::RotateKey { key } => node.kms("RotateKeyOnDemand", &json!({"KeyId": site.keys[key]})).map(drop),
        O::RotateClusterKey => run("key rotate --cluster".to_owned()),
        O::RotateAuthority => run("ca rotate".to_owned()),
        O::SetAes256 { is_on } => {
            let value = if is_on { "ENABLED" } else { "DISABLED" };
            node.ecr("PutAccountSetting", &json!({"name": "AES256_ENCRYPTION", "value": value})).map(drop)
        }
        O::Replicate => put_rules(node, true),
        O::Backfill => run(format!("replication backfill start {FAR_REGION}")),
        O::Export { repository, item, to, ref tag } => {
            let file = site.path("export.tar");
            run(format!("image export {}@{} -o {}", name(repository), image(item).digest(), file.display()))?;
            compare::archive(&fs::read(&file).unwrap(), model.exported(repository, item).into_iter().map(image))?;
            run(format!("image import {} --to {}:{tag}", file.display(), name(to)))
        }
        O::Backup { keep } => {
            let folder = site.back_up(node, keep)?;
            // Earlier backups keep their plain files.
            folder.filter(|_| keep == 1).map_or(Ok(()), |folder| compare::encryption(model, &[folder]))
        }
        O::Restore => {
            site.restore();
            Ok(())
        }
        O::SetBucket { is_on } => {
            site.set_bucket(is_on);
            Ok(())
        }
        O::Drain { node } => {
            site.node((node + 1) % 3).run(&format!("node drain {} --wait", site.machines[node].name))?;
            site.replace(node);
            Ok(())
        }
    }
}

/// Stores the rule for the remote, which always exists, and perhaps that for the other region.
fn put_rules(node: &Node, has_region: bool) -> Attempt {
    let covered = REPOSITORIES.iter().filter(|repository| repository.is_replicated);
    let filters: Vec<_> = covered.map(|it| json!({"filter": it.name, "filterType": "PREFIX_MATCH"})).collect();
    let to = |account: &str| json!([{"region": FAR_REGION, "registryId": account}]);
    let deletes = json!({"enabled": true});
    let mut rules =
        vec![json!({"destinations": to(REMOTE_ACCOUNT), "repositoryFilters": filters, "deleteReplication": deletes})];
    rules.extend(has_region.then(|| json!({"destinations": to("000000000000"), "repositoryFilters": filters})));
    node.ecr("PutReplicationConfiguration", &json!({"replicationConfiguration": {"rules": rules}})).map(drop)
}

fn store_as(node: &Node, repository: &str, image: &Image, class: &str) -> Attempt {
    let id = json!({"imageDigest": image.digest()});
    let input = json!({"repositoryName": repository, "imageId": id, "targetStorageClass": class});
    node.ecr("UpdateImageStorageClass", &input).map(drop)
}

fn create_repository(site: &Site<'_>, node: &Node, repository: RepositoryId) -> Attempt {
    let mut input = json!({"repositoryName": REPOSITORIES[repository].name});
    if let Some(key) = REPOSITORIES[repository].key {
        input["encryptionConfiguration"] = json!({"encryptionType": "KMS", "kmsKey": site.keys[key]});
    }
    done_if("RepositoryAlreadyExists", node.ecr("CreateRepository", &input))
}

/// Warms an image on all nodes. During a fault that may fail, but success means that every disk has the image.
fn warm(site: &Site<'_>, node: &Node, model: &Model<'_>, repository: RepositoryId, item: ItemId) -> Attempt {
    let image = &model.catalogue.items[item].image;
    let line = format!("cache warm {}@{} --all-nodes", REPOSITORIES[repository].name, image.digest());
    match node.run(&line) {
        Ok(said) => {
            let files = compare::Files::of(site);
            for holders in image.blobs.iter().map(|blob| files.holders(blob)) {
                assert_eq!(holders, site.all_nodes(), "some nodes lack a blob after this success: {said}");
            }
            Ok(())
        }
        Err(error) => ensure(model.fault.is_some(), || error),
    }
}

pub fn policy_text(keep: usize) -> String {
    policy_with_action(keep, &json!({"type": "expire"}))
}

fn policy_with_action(keep: usize, action: &Value) -> String {
    let selection = json!({"tagStatus": "any", "countType": "imageCountMoreThan", "countNumber": keep});
    json!({"rules": [{"rulePriority": 1, "selection": selection, "action": action}]}).to_string()
}

fn put_own_policy(node: &Node, repository: &str, text: &str) -> Attempt {
    let input = json!({"repositoryName": repository, "lifecyclePolicyText": text});
    node.ecr("PutLifecyclePolicy", &input).map(drop)
}

fn keep_newest(node: &Node, repository: &str, keep: usize, archives: bool) -> Attempt {
    let archive = json!({"type": "transition", "targetStorageClass": "archive"});
    put_own_policy(node, repository, &if archives { policy_with_action(keep, &archive) } else { policy_text(keep) })?;
    node.run(&format!("lifecycle run {repository}"))?;
    // The hourly run must not apply the policy later.
    node.ecr("DeleteLifecyclePolicy", &json!({"repositoryName": repository})).map(drop)
}

/// Evicts all that can be evicted. With a bucket, that must include the pushed blobs of the home region,
/// except those that may be in use.
fn evict(site: &Site<'_>, node: &Node, model: &Model<'_>) -> Attempt {
    node.run("cache evict --to 0%")?;
    if !model.is_bucket_on || !model.can_move_blobs() {
        return Ok(());
    }
    let files = compare::Files::of(site);
    let items = &model.catalogue.items;
    let in_use = (0..REPOSITORIES.len()).flat_map(|repository| model.in_use(repository, 0..items.len())).collect();
    let in_use = model.catalogue.with_attached(in_use, |_| true);
    let is_idle = |blob: &&Content| !in_use.iter().any(|item| items[*item].has_blob(blob.digest()));
    compare::pushed_blobs(model).filter(is_idle).try_for_each(|blob| {
        let holders = files.holders(blob);
        ensure(holders.iter().all(|node| *node == FAR_NODE), || format!("{holders:?} keep {}", blob.digest()))
    })
}

/// Uploads a blob that no image names, and waits until no disk has it. A bucket that is on must not keep it either.
fn collect(site: &Site<'_>, node: &Node) -> Attempt {
    let unused = Content::from_bytes(format!("{:?}", std::time::Instant::now()));
    upload(&node.root(), SCRATCH, &unused, None)?;
    // Grace periods run in state time, which an idle cluster advances only once a minute.
    let tick =
        || node.ecr("PutImageTagMutability", &json!({"repositoryName": SCRATCH, "imageTagMutability": "MUTABLE"}));
    eventually(|| {
        tick()?;
        let holders = compare::Files::of(site).holders(&unused);
        ensure(holders.is_empty(), || format!("the nodes {holders:?} have not collected {}", unused.digest()))
    });
    if let Some(bucket) = site.bucket.as_ref().filter(|bucket| bucket.is_on) {
        eventually(|| {
            tick()?;
            ensure(bucket.objects_of(&unused).is_empty(), || format!("no sweep has deleted {}", unused.digest()))
        });
    }
    Ok(())
}

fn set_key(node: &Node, key: &str, wanted: KeyState) -> Attempt {
    let input = json!({"KeyId": key});
    if compare::key_state(node, key)? == KeyState::PendingDeletion {
        node.kms("CancelKeyDeletion", &input)?;
    }
    match wanted {
        KeyState::Enabled => node.kms("EnableKey", &input),
        KeyState::Disabled => node.kms("DisableKey", &input),
        KeyState::PendingDeletion => node.kms("ScheduleKeyDeletion", &json!({"KeyId": key, "PendingWindowInDays": 30})),
    }
    .map(drop)
}
