//! Tests that nodes are interchangeable: a change made through one node applies to the next request on any other, and
//! tokens issued by one node are valid on all.

use base64::{Engine, prelude::BASE64_STANDARD};
use cluster_tests::{Client, Image, aws::Aws, wait_for, wait_for_some};
use serde_json::{Value, json};

use crate::support::{
    cluster::{change_and_wait, wait_until_all_recorded, with_image},
    common::{APP, DOCKER_HUB, MIB, WAIT_TIMEOUT, blob_path, create_rule, manifest_path, pull},
};

/// Makes each change through one node, and checks it through another as soon as the call returns.
#[test]
fn a_change_through_one_node_applies_immediately_on_another() {
    let image = Image::oci(600, &[1000]);
    let (_hub, cluster) = with_image(&image, 3);
    for round in 0..9 {
        let (one, other) = (round % 3, (round + 1) % 3);
        let prefix = format!("rule-{round}");
        change_and_wait(&cluster, one, |one| create_rule(one, &prefix, DOCKER_HUB));
        let repository = format!("{prefix}/library/app");
        pull(&cluster.client(other), &repository, "latest", &image);
        wait_until_all_recorded(&cluster);

        let frozen = json!({"repositoryName": repository, "imageTagMutability": "IMMUTABLE"});
        change_and_wait(&cluster, one, |one| one.ecr("PutImageTagMutability", &frozen));
        let described = cluster.aws(other).ecr("DescribeRepositories", &json!({"repositoryNames": [repository]}));
        assert_eq!(described["repositories"][0]["imageTagMutability"], "IMMUTABLE", "round {round}");

        change_and_wait(&cluster, one, |one| {
            one.ecr("DeletePullThroughCacheRule", &json!({"ecrRepositoryPrefix": prefix}))
        });
        let deleted = json!({"repositoryName": repository, "imageIds": [{"imageTag": "latest"}]});
        change_and_wait(&cluster, one, |one| one.ecr("BatchDeleteImage", &deleted));
        let path = manifest_path(&repository, "latest");
        // Retry on 503: without a leader, a node cannot confirm that the tag is gone.
        let gone = wait_for_some("an answer", WAIT_TIMEOUT, || {
            Some(cluster.client(other).get(&path)).filter(|answer| answer.status != 503)
        });
        assert_eq!(gone.status, 404, "round {round}: {}", gone.text());

        let its_name = json!({"robotName": format!("robot-{round}")});
        let made = change_and_wait(&cluster, one, |one| one.flotilla("CreateRobot", &its_name));
        let text = |name: &str| made["accessKey"][name].as_str().expect("a key").to_owned();
        let basic = BASE64_STANDARD.encode(format!("{}:{}", text("accessKeyId"), text("secretAccessKey")));
        let robot = cluster.client(other).with("Authorization", &format!("Basic {basic}"));
        assert_eq!(robot.get(&manifest_path(APP, "latest")).status, 200, "round {round}");
        let statement = json!({"Effect": "Deny", "Principal": "*", "Action": "ecr:BatchGetImage"});
        let text = json!({"Version": "2012-10-17", "Statement": statement}).to_string();
        let policy = json!({"repositoryName": APP, "policyText": text});
        change_and_wait(&cluster, one, |one| one.ecr("SetRepositoryPolicy", &policy));
        assert_eq!(robot.get(&manifest_path(APP, "latest")).status, 403, "round {round}");
        change_and_wait(&cluster, one, |one| one.ecr("DeleteRepositoryPolicy", &json!({"repositoryName": APP})));
        assert_eq!(robot.get(&manifest_path(APP, "latest")).status, 200, "round {round}");
        change_and_wait(&cluster, one, |one| one.flotilla("DeleteRobot", &its_name));
        assert_eq!(robot.get(&manifest_path(APP, "latest")).status, 401, "round {round}");
    }
}

/// Before it reports a name as unknown, a node catches up with the leader. The entries that it receives may include a
/// rule for that name.
#[test]
fn a_rule_created_while_a_node_was_down_applies_to_its_first_request() {
    let image = Image::oci(602, &[1000]);
    let (_hub, mut cluster) = with_image(&image, 3);
    for round in 0..3 {
        cluster.kill(2);
        let prefix = format!("missed-{round}");
        create_rule(&cluster.aws(0), &prefix, DOCKER_HUB);
        cluster.restart(2);
        let (client, path) = (cluster.client(2), manifest_path(&format!("{prefix}/library/app"), "latest"));
        // Until the node has heard from the leader, it answers 503 and never 404.
        let answer =
            wait_for_some("an answer", WAIT_TIMEOUT, || Some(client.get(&path)).filter(|answer| answer.status != 503));
        assert_eq!(answer.status, 200, "{}", answer.text());
    }
}

#[test]
fn tokens_sessions_urls_and_secrets_from_one_node_work_on_all() {
    let image = Image::oci(601, &[1000]);
    let (hub, cluster) = with_image(&image, 3);
    for name in ["a", "b", "c", "d"] {
        hub.put(&format!("pages/{name}"), "v1", &image);
        pull(&cluster.client(1), &format!("docker-hub/pages/{name}"), "v1", &image);
    }
    wait_until_all_recorded(&cluster);

    let password = cluster.node(0).run(&["login-password"]);
    let basic = format!("Basic {}", BASE64_STANDARD.encode(format!("AWS:{}", password.trim())));
    for index in 0..3 {
        let client = cluster.client(index).with("Authorization", &basic);
        assert_eq!(client.get("/v2/").status, 200, "the login of n1 at n{}", index + 1);
        let scope = "/v2/token?service=flotilla&scope=repository:docker-hub/pages/a:pull";
        let token = client.get(scope).json()["token"].as_str().expect("a token").to_owned();
        let next = cluster.client((index + 1) % 3).with("Authorization", &format!("Bearer {token}"));
        pull(&next, "docker-hub/pages/a", "v1", &image);
    }

    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let taken = cluster.aws(0).post("sts", &form, b"Action=GetSessionToken&Version=2011-06-15").unwrap().text();
    let member = |name: &str| {
        let rest = taken.split_once(&format!("<{name}>")).map(|(_, rest)| rest);
        rest.and_then(|rest| rest.split_once('<')).unwrap_or_else(|| panic!("no {name}: {taken}")).0.to_owned()
    };
    let (access_key_id, secret, token) = (member("AccessKeyId"), member("SecretAccessKey"), member("SessionToken"));
    for index in 0..3 {
        let session = Aws { access_key_id: access_key_id.clone(), secret: secret.clone(), ..cluster.aws(index) };
        let headers = [
            ("Content-Type", "application/x-amz-json-1.1"),
            ("X-Amz-Target", "AmazonEC2ContainerRegistry_V20150921.DescribeRegistry"),
            ("X-Amz-Security-Token", token.as_str()),
        ];
        let answer = session.post("ecr", &headers, b"{}").unwrap();
        assert_eq!(answer.status, 200, "the session of n1 at n{}: {}", index + 1, answer.text());
    }

    // A signed URL works on every node, even for a caller without any permissions.
    let name = "docker-hub/pages/a";
    let root = format!(
        "arn:aws:iam::{}:root",
        cluster.aws(0).ecr("DescribeRegistry", &json!({}))["registryId"].as_str().expect("an account")
    );
    let statement = json!({"Effect": "Deny", "NotPrincipal": {"AWS": root}, "Action": "ecr:GetDownloadUrlForLayer"});
    let policy = json!({"Version": "2012-10-17", "Statement": statement}).to_string();
    change_and_wait(&cluster, 0, |one| {
        one.ecr("SetRepositoryPolicy", &json!({"repositoryName": name, "policyText": policy}))
    });
    let layer = &image.layers()[0];
    let input = json!({"repositoryName": name, "layerDigest": layer.digest()});
    let url = cluster.aws(0).ecr("GetDownloadUrlForLayer", &input)["downloadUrl"].as_str().expect("a URL").to_owned();
    let signed = &url[url.find("/v2/").expect("a path")..];
    for index in 0..3 {
        let anonymous = cluster.client(index);
        assert_eq!(anonymous.get(&blob_path(name, layer)).status, 401, "n{}", index + 1);
        let got = anonymous.get(signed);
        assert!(got.status == 200 && got.body == layer.bytes(), "n{}: {}", index + 1, got.status);
    }

    let names = collect_repository_names(|token, round| {
        let mut input = json!({"maxResults": 1});
        if let Some(token) = token {
            input["nextToken"] = token;
        }
        cluster.aws(round % 3).ecr("DescribeRepositories", &input)
    });
    assert_eq!(names, ["a", "b", "c", "d"].map(|name| format!("docker-hub/pages/{name}")));

    let secret =
        json!({"Name": "ecr-pullthroughcache/x", "SecretString": "{\"username\":\"u\",\"accessToken\":\"t\"}"});
    cluster.aws(2).secrets("CreateSecret", &secret);
    for index in 0..3 {
        let value = cluster.aws(index).secrets("GetSecretValue", &json!({"SecretId": "ecr-pullthroughcache/x"}));
        assert_eq!(value["SecretString"], secret["SecretString"], "n{}", index + 1);
    }
}

/// A secret created through one node lets another node authenticate to the upstream.
#[test]
fn a_credential_created_on_one_node_is_used_by_another() {
    let image = Image::oci(602, &[1000]);
    let (hub, cluster) = with_image(&image, 3);
    hub.set_auth(cluster_tests::upstream::Auth::Basic { user: "u".into(), password: "t".into() });
    let secret =
        json!({"Name": "ecr-pullthroughcache/hub", "SecretString": "{\"username\":\"u\",\"accessToken\":\"t\"}"});
    let arn = cluster.aws(1).secrets("CreateSecret", &secret)["ARN"].clone();
    let rule = json!({
        "ecrRepositoryPrefix": "private", "upstreamRegistryUrl": DOCKER_HUB, "credentialArn": arn,
    });
    cluster.aws(2).ecr("CreatePullThroughCacheRule", &rule);
    let key = |aws: &Aws| format!("Basic {}", BASE64_STANDARD.encode(format!("{}:{}", aws.access_key_id, aws.secret)));
    let root = cluster.client(0).with("Authorization", &key(&cluster.aws(0)));
    pull(&root, "private/library/app", "latest", &image);
}

fn collect_repository_names(mut page: impl FnMut(Option<Value>, usize) -> Value) -> Vec<String> {
    let (mut names, mut token) = (Vec::new(), None);
    for round in 0.. {
        let answer = page(token.take(), round);
        let found = answer["repositories"].as_array().expect("repositories");
        names.extend(found.iter().map(|one| one["repositoryName"].as_str().expect("a name").to_owned()));
        match answer.get("nextToken").filter(|token| token.is_string()) {
            Some(next) => token = Some(next.clone()),
            None => break,
        }
    }
    names
}

/// `cache warm --all-nodes` prepares a rollout: afterwards every node serves the image without the upstream.
#[test]
fn an_image_is_warmed_onto_every_node() {
    let image = Image::oci(603, &[2 * MIB, 1000]);
    let (mut hub, cluster) = with_image(&image, 3);
    cluster.node(0).run(&["cache", "warm", &format!("{APP}:latest"), "--all-nodes"]);
    let stats = wait_for_some("all nodes to be heard", WAIT_TIMEOUT, || {
        let stats: Value = serde_json::from_str(&cluster.node(0).run(&["cache", "stats", "--json"])).unwrap();
        stats["nodes"].as_array().unwrap().iter().all(|node| node["failure"].is_null()).then_some(stats)
    });
    let blob_counts = |node: &Value| ["replicas", "edgeCopies"].map(|kind| node[kind]["blobs"].as_u64().unwrap());
    let blob_counts: Vec<u64> =
        stats["nodes"].as_array().unwrap().iter().map(|node| blob_counts(node).iter().sum()).collect();
    assert_eq!(blob_counts, [3, 3, 3], "config and layers: {stats:#}");
    wait_until_all_recorded(&cluster);
    hub.off();
    for node in 0..3 {
        pull(&cluster.client(node), APP, "latest", &image);
    }
}

#[test]
fn referrers_that_one_node_listed_are_served_by_all_in_an_outage_and_after_a_restart() {
    let image = Image::oci(690, &[1000]);
    let signature = Image::referrer(691, &image);
    let (mut hub, mut cluster) = with_image(&image, 3);
    hub.put("library/app", &image.digest().replace(':', "-"), &Image::index(vec![signature.clone()]));
    pull(&cluster.client(0), APP, "latest", &image);
    wait_until_all_recorded(&cluster);
    let path = format!("/v2/{APP}/referrers/{}", image.digest());
    let lists_signature = |node: Client| node.get(&path).text().contains(signature.digest());
    assert!(lists_signature(cluster.client(0)));

    hub.off();
    for node in 1..3 {
        wait_for("another node to list the signature", WAIT_TIMEOUT, || lists_signature(cluster.client(node)));
    }
    cluster.kill(0);
    cluster.restart(0);
    wait_for("the restarted node to list the signature", WAIT_TIMEOUT, || lists_signature(cluster.client(0)));
}

#[test]
fn a_returning_node_changes_nothing_for_a_key_that_was_revoked_in_its_absence() {
    let mut cluster = cluster_tests::cluster::Builder::new(crate::FLOTILLA, 3).start();
    let (root, kept) = (cluster.aws(0), json!({"repositoryName": "own/kept"}));
    root.ecr("CreateRepository", &kept);
    cluster.node(0).run(&["user", "create", "leaver"]);
    cluster.node(0).run(&["user", "policy", "attach", "leaver", "Administrator"]);
    let key: Value =
        serde_json::from_str(&cluster.node(0).run(&["key", "create", "--user", "leaver", "--json"])).unwrap();
    let text = |member: &str| key["accessKey"][member].as_str().unwrap().to_owned();
    let leaver = Aws { access_key_id: text("accessKeyId"), secret: text("secretAccessKey"), ..cluster.aws(2) };
    leaver.ecr("DescribeRepositories", &json!({"repositoryNames": ["own/kept"]}));
    cluster.kill(2);
    let disable = || cluster.node(0).command(&["key", "disable", &text("accessKeyId")]).output().unwrap();
    wait_for("the revocation", WAIT_TIMEOUT, || disable().status.success());

    [0, 1].into_iter().for_each(|node| cluster.freeze(node));
    cluster.restart(2);
    std::thread::scope(|scope| {
        let deletion = scope.spawn(|| leaver.try_ecr("DeleteRepository", &kept));
        // The call waits up to 5 s for a leader, and the test's input is that one appears meanwhile.
        std::thread::sleep(std::time::Duration::from_millis(500));
        [0, 1].into_iter().for_each(|node| cluster.thaw(node));
        assert!(deletion.join().unwrap().is_err());
    });
    // The same node accepts a change of a caller who is still allowed.
    wait_for("the repository's deletion", WAIT_TIMEOUT, || cluster.aws(2).try_ecr("DeleteRepository", &kept).is_ok());
}
