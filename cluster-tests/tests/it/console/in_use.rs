//! Tests images in use on one node: the mapping of names, retention, and what the console and the commands say.

use cluster_tests::{Cluster, Image, Upstream, aws::Aws, clients::required, cluster::Builder, wait_for};
use serde_json::{Value, json};

use super::{
    fixture::user,
    sessions::{cookie, sign_in},
};
use crate::support::{
    common::{APP, DOCKER_HUB, WAIT_TIMEOUT, client, create_rule, find_faketime, pull},
    damage::start_accepting_pushes,
    push,
};

const UNSTORED: &str = "In use, but deleted or without a stored platform: 1 image.";

fn used(workload: &str, image: &str, image_id: Option<String>) -> Value {
    let workloads = json!([{"namespace": "shop", "kind": "Deployment", "name": workload, "running": true}]);
    json!({"image": image, "imageId": image_id, "workloads": workloads})
}

fn report(reporter: &Aws, is_complete: bool, images: &[Value]) -> Value {
    reporter.flotilla("ReportImagesInUse", &json!({"clusterName": "prod", "complete": is_complete, "images": images}))
}

/// Runs a command that must succeed, and returns all that it printed.
fn run(cluster: &Cluster, line: &str) -> String {
    let output = cluster.node(0).command(&line.split(' ').collect::<Vec<_>>()).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "{line}: {text}");
    text
}

fn page(cluster: &Cluster, key: &Aws, path: &str) -> String {
    let node = cluster.node(0).client();
    let cookie = cookie(&sign_in(&node, key));
    let page = node.with("Cookie", &cookie).get(path);
    assert_eq!(page.status, 200, "{path}");
    page.text()
}

#[test]
fn lifecycle_rules_spare_a_running_image_whose_tag_has_moved_and_a_deletion_warns() {
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    let (root, node) = (cluster.aws(0), push::root(&cluster, 0));
    let reporter = user(&cluster, "reporter", &["flotilla:ReportImagesInUse"], "*");
    let [running, signature, idle, newest] = [1, 2, 3, 4].map(|seed| Image::oci(seed, &[100]));
    root.ecr("CreateRepository", &json!({"repositoryName": "app"}));
    push::image(&node, "app", "v1", &running);
    push::image(&node, "app", &format!("{}.sig", running.digest().replace(':', "-")), &signature);
    push::image(&node, "app", "v0", &idle);
    push::image(&node, "app", "v1", &newest);
    let pod = [used("web", "lb.example.com/app:v1", Some(format!("lb.example.com/app@{}", running.digest())))];
    assert_eq!(report(&reporter, true, &pod)["marked"], 2, "the pod's successor would pull the tag's new image");
    assert!(run(&cluster, "in-use list app:v1").contains("no pod"));
    assert!(run(&cluster, "in-use list app:v0").contains("other images of app are in use"));

    // A node may write on its own at any time, so not every attempt finds the log unchanged.
    let applied = || root.flotilla("GetStatus", &json!({}))["raft"]["lastApplied"].take();
    wait_for("an unchanged and a partial report to write nothing", WAIT_TIMEOUT, || {
        let before = applied();
        report(&reporter, true, &pod);
        report(&reporter, false, &[]);
        applied() == before
    });

    let selection = json!({"tagStatus": "any", "countType": "imageCountMoreThan", "countNumber": 1});
    let policy = json!({"rules": [{"rulePriority": 1, "selection": selection, "action": {"type": "expire"}}]});
    let input = json!({"repositoryName": "app", "lifecyclePolicyText": policy.to_string()});
    root.ecr("PutLifecyclePolicy", &input);
    let preview = || {
        root.ecr("StartLifecyclePolicyPreview", &input);
        root.ecr("GetLifecyclePolicyPreview", &json!({"repositoryName": "app"}))["previewResults"].to_string()
    };
    let previewed = preview();
    assert_eq!([&running, &signature, &idle].map(|it| previewed.contains(it.digest())), [false, false, true]);
    run(&cluster, "lifecycle run app");
    let left = root.ecr("ListImages", &json!({"repositoryName": "app"})).to_string();
    assert_eq!([&running, &signature, &idle].map(|it| left.contains(it.digest())), [true, true, false]);

    let query = format!("name=app&digest={}", running.digest());
    assert!(page(&cluster, &root, &format!("/console/image?{query}")).contains("Where it runs"));
    assert!(page(&cluster, &root, "/console/cluster").contains("user/reporter"));
    for path in [format!("/console/image/delete?{query}"), "/console/repository/delete?name=app".to_owned()] {
        assert!(page(&cluster, &root, &path).contains("prod: shop/Deployment/web"), "{path}");
    }
    let reader = user(&cluster, "reader", &["ecr:*"], "*");
    assert!(!page(&cluster, &reader, &format!("/console/image?{query}")).contains("Where it runs"));

    let deleted = run(&cluster, &format!("image delete app@{}", running.digest()));
    assert!(deleted.contains("is in use, and new pods may fail to pull it: prod: shop/Deployment/web"), "{deleted}");
    assert_eq!(report(&reporter, true, &pod)["unknown"], 1);
    let listed = run(&cluster, &format!("in-use list app@{}", running.digest()));
    assert!(listed.contains("(deleted)") && listed.contains("running"), "{listed}");
    assert!(run(&cluster, "image affected CVE-2023-4911").contains(UNSTORED));
    push::image(&node, "app", running.digest(), &running);
    push::image(&node, "app", "v2", &Image::oci(5, &[100]));

    report(&reporter, true, &[]);
    assert!(run(&cluster, "in-use list app").contains("ended"));
    assert!(!preview().contains(running.digest()), "an ended mark must still spare the image");
    run(&cluster, "in-use forget prod");
    assert!(preview().contains(running.digest()));

    report(&reporter, true, &pod);
    run(&cluster, "repository delete app --force");
    report(&reporter, true, &pod);
    assert!(run(&cluster, "image affected CVE-2023-4911").contains(UNSTORED));
}

#[test]
fn names_map_as_in_a_pull_and_a_denied_repository_counts_as_unknown() {
    let (hub, image) = (Upstream::start(), Image::oci(5, &[100]));
    let cluster = Builder::new(crate::FLOTILLA, 1).upstream(DOCKER_HUB, &hub).start();
    let (root, host) = (cluster.aws(0), cluster.node(0).host());
    hub.put("library/app", "v1", &image);
    create_rule(&root, "docker-hub", DOCKER_HUB);
    pull(&client(cluster.node(0)), APP, "v1", &image);
    // podman's `location` and containerd's `override_path` need no `--mirror`.
    assert_eq!(report(&root, false, &[used("short", "app:v1", None)])["marked"], 1);
    run(&cluster, "rule set docker-hub --mirror");
    let absent = format!("sha256:{}", "0".repeat(64));
    let images = [
        used("short", "app:v1", Some(absent.clone())),
        used("long", "docker.io/library/app:v1", None),
        used("own", &format!("{host}/{APP}@{}", image.digest()), None),
        used("alias", &format!("{host}/docker-hub/app:v1"), None),
        used("renamed", "quay.io/copy:v1", Some(format!("docker-pullable://app@{}", image.digest()))),
        used("replaced", "app:v1", Some(format!("docker.io/library/app@{absent}"))),
        used("elsewhere", "quay.io/library/app:v1", None),
        used("invalid", "Not A Name", None),
    ];
    let unknown = ["Not A Name", "app:v1", "quay.io/library/app:v1"];
    assert_eq!(report(&root, true, &images), json!({"marked": 1, "unknown": 3, "unknownImages": unknown}));
    let uses = root.flotilla("ListImageUses", &json!({"repositoryName": APP, "imageTag": "v1"}));
    let workloads = uses["uses"][0]["workloads"].as_array().unwrap().iter();
    let workloads: Vec<_> = workloads.map(|it| format!("{} {}", it["name"].as_str().unwrap(), it["running"])).collect();
    assert_eq!(workloads, ["alias true", "long true", "own true", "renamed true", "replaced false", "short true"]);

    let reporter = user(&cluster, "reporter", &["flotilla:ReportImagesInUse"], "*");
    let deny = json!({"Effect": "Deny", "Action": "flotilla:*", "Resource": "arn:aws:ecr:*:*:repository/docker-hub/*"});
    let policy = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&policy, json!({"Version": "2012-10-17", "Statement": [deny]}).to_string()).unwrap();
    run(&cluster, &format!("user policy put reporter deny {}", policy.path().display()));
    assert_eq!(report(&reporter, false, &images)["marked"], 0);
}

#[test]
fn a_report_below_level_14_is_refused_with_the_cause() {
    let cluster = Builder::new(crate::FLOTILLA_PREVIOUS, 1).start();
    let refusal = cluster.aws(0).try_flotilla("ReportImagesInUse", &json!({"clusterName": "prod"})).unwrap_err();
    assert!(refusal.to_string().contains("from level 14 on"), "{refusal}");
}

#[test]
fn a_search_counts_a_running_index_that_has_no_stored_platform() {
    let (hub, index) = (Upstream::start(), Image::index(vec![Image::oci(6, &[100])]));
    hub.put("library/app", "latest", &index);
    let cluster = Builder::new(crate::FLOTILLA, 1).upstream(DOCKER_HUB, &hub).start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    run(&cluster, "rule update docker-hub --prefetch none");
    assert_eq!(push::root(&cluster, 0).get(&format!("/v2/{APP}/manifests/latest")).status, 200);
    wait_for("its mark", WAIT_TIMEOUT, || {
        report(&cluster.aws(0), true, &[used("web", &format!("localhost/{APP}"), None)])["marked"] == 1
    });
    for (prefix, is_counted) in [("docker-hub", true), ("docker.io/library", true), ("docker.io/other", false)] {
        let found = run(&cluster, &format!("image affected CVE-2023-4911 --prefix {prefix}"));
        assert_eq!(found.contains(UNSTORED) && found.contains("1 image not searched"), is_counted, "{found}");
    }
}

#[test]
fn answers_that_rest_on_an_outdated_reporter_say_so() {
    let Some(faketime) = required(find_faketime(), "libfaketime") else { return };
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 1));
    push::image(&push::root(&cluster, 0), "app", "v1", &Image::oci(7, &[100]));
    report(&cluster.aws(0), true, &[]);
    let later =
        [("LD_PRELOAD", faketime.to_str().unwrap()), ("FAKETIME", "+2h"), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")];
    let run_with = |cluster: &Cluster, variables: &[(&str, &str)], line: &str| {
        let output = cluster.node(0).command(&[]).args(line.split(' ')).envs(variables.iter().copied()).output();
        String::from_utf8(output.unwrap().stderr).unwrap()
    };
    let warnings = |cluster: &Cluster, variables| {
        let pages = ["image?name=app&tag=v1", "image/delete?name=app&tag=v1"];
        let pages = pages.map(|path| page(cluster, &cluster.aws(0), &format!("/console/{path}")));
        let previews = ["lifecycle preview app --keep 1", "lifecycle preview ROOT --keep 1"];
        let commands = [["in-use list app", "image affected CVE-2023-4911"], previews].concat();
        let commands = commands.into_iter().map(|it| run_with(cluster, variables, it));
        commands.chain(pages).filter(|text| text.contains("no complete report")).count()
    };
    assert_eq!(warnings(&cluster, &[]), 0);
    cluster.kill(0);
    later.iter().for_each(|(name, value)| cluster.node_mut(0).set_env(name, value));
    cluster.restart(0);
    // A registry answers none of the lists, so the report is incomplete.
    let no_kubernetes = Upstream::start();
    let said = run_with(&cluster, &later, &format!("in-use report prod --kubernetes {}", no_kubernetes.url()));
    assert!(said.contains("the report is incomplete"), "{said}");
    assert_eq!(warnings(&cluster, &later), 6);
}
