//! Tests over plain HTTP that a refused or outdated form destroys nothing, and that a refusal reveals nothing.

use cluster_tests::{Client, Cluster, Image, aws::Aws, cluster::Builder};
use serde_json::{Value, json};

use super::{
    fixture::user,
    sessions::{cookie, post, sign_in, values_after},
};
use crate::support::{
    common::{DOCKER_HUB, create_rule},
    push,
};

const SETTINGS: &str = "/console/repository/settings?name=app";

pub(super) fn session(cluster: &Cluster, key: &Aws) -> Client {
    let node = cluster.node(0).client();
    let cookie = cookie(&sign_in(&node, key));
    node.with("Cookie", &cookie)
}

/// Opens a form, and returns a function that submits its hidden inputs with further fields and returns the status.
pub(super) fn open<'a>(session: &'a Client, path: &str) -> impl Fn(&[(&str, &str)]) -> u16 + use<'a> {
    let (page, path) = (session.get(path).text(), path.to_owned());
    let hidden = page.split("<input type=\"hidden\"").skip(1);
    let hidden: Vec<_> =
        hidden.map(|it| [" name=\"", " value=\""].map(|key| values_after(it, key).remove(0))).collect();
    move |fields| {
        let hidden = hidden.iter().map(|[name, value]| (name.as_str(), value.as_str()));
        post(session, &path, &hidden.chain(fields.iter().copied()).collect::<Vec<_>>()).status
    }
}

#[test]
fn an_outdated_or_refused_form_keeps_tags_settings_and_images() {
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    let (root, image) = (cluster.aws(0), Image::oci(2330, &[100]));
    let (session, tags) = (session(&cluster, &root), json!([{"Key": "a", "Value": "1"}]));
    let created = root.ecr("CreateRepository", &json!({"repositoryName": "app", "tags": tags}));
    for tag in ["v1", "v2"] {
        push::image(&push::root(&cluster, 0), "app", tag, &image);
    }

    let delete = open(&session, &format!("/console/image/delete?name=app&digest={}", image.digest()));
    root.ecr("BatchDeleteImage", &json!({"repositoryName": "app", "imageIds": [{"imageTag": "v1"}]}));
    assert_eq!(delete(&[("imageTag", "v1")]), 400);
    assert_eq!(root.ecr("ListImages", &json!({"repositoryName": "app"}))["imageIds"][0]["imageTag"], "v2");

    let save = open(&session, SETTINGS);
    root.ecr("PutImageTagMutability", &json!({"repositoryName": "app", "imageTagMutability": "IMMUTABLE"}));
    assert_eq!(save(&[("imageTagMutability", "MUTABLE"), ("scanOnPush", "on"), ("tags", "a = 1")]), 303);
    let saved = &root.ecr("DescribeRepositories", &json!({}))["repositories"][0];
    assert_eq!(saved["imageScanningConfiguration"]["scanOnPush"], true);
    assert_eq!(saved["imageTagMutability"], "IMMUTABLE", "the form did not change this field");

    let save = open(&session, SETTINGS);
    assert_eq!(save(&[("imageTagMutability", "IMMUTABLE"), ("scanOnPush", "on"), ("tags", "aws:x = 1")]), 400);
    let arn = &created["repository"]["repositoryArn"];
    assert_eq!(root.ecr("ListTagsForResource", &json!({"resourceArn": arn}))["tags"], tags);

    let archive = json!({"repositoryName": "app", "imageId": {"imageTag": "v2"}, "targetStorageClass": "ARCHIVE"});
    root.ecr("UpdateImageStorageClass", &archive);
    let listing = session.get("/console/repository?name=app").text();
    assert!(listing.contains(image.digest()) && listing.contains("Archived"), "{listing}");
    assert_eq!(session.get("/console/repository/permissions?name=missing").status, 404);
}

#[test]
fn after_a_refusal_a_new_credential_exists_only_if_a_rule_uses_it() {
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    let root = cluster.aws(0);
    // This user may see a rule's options, but not change them.
    let session = session(&cluster, &user(&cluster, "dev", &["ecr:*", "secretsmanager:*", "flotilla:Describe*"], "*"));
    create_rule(&root, "hub", DOCKER_HUB);
    let secrets = || -> Vec<Value> {
        let listed = root.secrets("ListSecrets", &json!({}));
        listed["SecretList"].as_array().unwrap().iter().map(|secret| secret["ARN"].clone()).collect()
    };
    let credential = [("credentialArn", "new"), ("username", "robot"), ("accessToken", "token")];

    let create = open(&session, "/console/registry/cache-rules/create?upstream=docker-hub");
    let existing = [("upstreamRegistryUrl", DOCKER_HUB), ("ecrRepositoryPrefix", "hub")];
    assert_eq!(create(&[&credential[..], &existing].concat()), 400);
    assert_eq!(secrets(), [] as [Value; 0]);

    let edit = open(&session, "/console/registry/cache-rules/edit?prefix=hub");
    assert_eq!(edit(&[&credential[..], &[("offline", "on")]].concat()), 403);
    let rule = &root.ecr("DescribePullThroughCacheRules", &json!({}))["pullThroughCacheRules"][0];
    let used = root.secrets("DescribeSecret", &json!({"SecretId": rule["credentialArn"]}));
    assert_eq!(secrets(), [used["ARN"].clone()]);
}

#[test]
fn a_block_names_another_repository_only_to_those_who_can_lift_it() {
    let (cluster, image) = (Builder::new(crate::FLOTILLA, 1).start(), Image::oci(9, &[100]));
    cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": "app"}));
    push::image(&push::root(&cluster, 0), "app", "v1", &image);
    cluster.node(0).run(&["image", "block", &format!("secret/db@{}", image.digest()), "--reason", "bad"]);
    let reader = user(&cluster, "reader", &["ecr:*", "flotilla:Describe*", "flotilla:Get*"], "*");
    for (key, is_named) in [(cluster.aws(0), true), (reader, false)] {
        let page = session(&cluster, &key).get("/console/image?name=app&tag=v1").text();
        assert!(page.contains("is blocked: bad") && page.contains("secret/db") == is_named, "{page}");
    }
    let denied = user(&cluster, "denied", &["*"], "*");
    let deny = json!({"Effect": "Deny", "Action": "ecr:*", "Resource": "arn:aws:ecr:*:*:repository/secret/*"});
    let policy = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&policy, json!({"Version": "2012-10-17", "Statement": [deny]}).to_string()).unwrap();
    cluster.node(0).run(&["user", "policy", "put", "denied", "hide", policy.path().to_str().unwrap()]);
    let explained = denied.flotilla("ExplainImage", &json!({"image": "app:v1"})).to_string();
    assert!(explained.contains("is blocked: bad") && !explained.contains("secret/db"), "{explained}");
}
