//! Tests anonymous access: which networks it is allowed from, which repositories it covers, and whether it can create
//! repositories.

use std::slice;

use cluster_tests::aws::Aws;
use serde_json::json;

use crate::{
    node::serve::ServeFixture,
    support::{
        cluster::wait_until_recorded,
        common::{APP, DOCKER_HUB, client, create_rule, manifest_path},
    },
};

#[test]
fn anonymous_access_is_refused_from_unlisted_networks() {
    let site = ServeFixture::new("[access.anonymous]\npull = true\nnetworks = [\"192.0.2.0/24\", \"2001:db8::/32\"]");
    let flotilla = site.builder().arg("--init").start();
    create_rule(&Aws::root(&flotilla), "docker-hub", DOCKER_HUB);
    let anonymous = client(&flotilla);
    for path in ["/v2/".to_owned(), manifest_path(APP, "latest"), "/v2/_catalog".to_owned()] {
        let refused = anonymous.get(&path);
        assert_eq!((refused.status, refused.error_code().as_str()), (401, "UNAUTHORIZED"), "{path}");
        assert!(refused.header("www-authenticate").unwrap().starts_with("Basic realm="), "{path}");
    }
    assert_eq!(anonymous.get("/v2/token").status, 401);
}

#[test]
fn only_a_trusted_proxy_can_set_the_client_address() {
    let more = "trusted_proxies = [\"127.0.0.1/32\"]\nallow_plaintext = true\n[access.anonymous]\npull = true\nnetworks = [\"192.0.2.0/24\"]";
    let site = ServeFixture::new(more);
    let flotilla = site.builder().arg("--init").start();
    create_rule(&Aws::root(&flotilla), "docker-hub", DOCKER_HUB);
    let from = |address: &str| client(&flotilla).with("X-Forwarded-For", address);
    assert_eq!(from("192.0.2.7").get(&manifest_path(APP, "latest")).status, 200);
    for elsewhere in ["198.51.100.1", "192.0.2.7, 198.51.100.1", "127.0.0.1"] {
        assert_eq!(from(elsewhere).get(&manifest_path(APP, "latest")).status, 401, "{elsewhere}");
    }
    drop(flotilla);
    let site = ServeFixture::new("[access.anonymous]\npull = true\nnetworks = [\"192.0.2.0/24\"]");
    let flotilla = site.builder().arg("--init").start();
    let forged = client(&flotilla).with("X-Forwarded-For", "192.0.2.7").get(&manifest_path(APP, "latest"));
    assert_eq!(forged.status, 401, "a client's own X-Forwarded-For must be ignored");
}

#[test]
fn anonymous_pulls_are_limited_to_the_listed_rules() {
    let site = ServeFixture::new("[access.anonymous]\npull = true\nrules = [\"docker-hub\"]");
    let flotilla = site.builder().arg("--init").start();
    let aws = Aws::root(&flotilla);
    for prefix in ["docker-hub", "inner", "docker-hub/library/closed"] {
        create_rule(&aws, prefix, DOCKER_HUB);
    }
    aws.ecr("CreateRepository", &json!({"repositoryName": "own/app"}));
    let anonymous = client(&flotilla);
    assert_eq!(anonymous.get(&manifest_path(APP, "latest")).status, 200);
    for closed in ["inner/library/app", "own/app", "docker-hub/library/closed/app"] {
        for method in ["GET", "HEAD"] {
            assert_eq!(anonymous.request(method, &manifest_path(closed, "latest"), &[], b"").status, 401, "{closed}");
        }
    }
    assert_eq!(anonymous.get("/v2/_catalog").json(), json!({"repositories": [APP]}));
}

#[test]
fn anonymous_callers_pull_only_existing_repositories_if_creation_is_disabled() {
    let site = ServeFixture::new("[access.anonymous]\npull = true\ncreate_repositories = false");
    let flotilla = site.builder().arg("--init").start();
    let aws = Aws::root(&flotilla);
    create_rule(&aws, "docker-hub", DOCKER_HUB);
    let anonymous = client(&flotilla);
    assert_eq!(anonymous.get(&manifest_path(APP, "latest")).status, 401);
    assert_eq!(aws.ecr("DescribeRepositories", &json!({}))["repositories"], json!([]));
    aws.ecr("BatchGetImage", &json!({"repositoryName": APP, "imageIds": [{"imageTag": "latest"}]}));
    wait_until_recorded(slice::from_ref(&anonymous));
    assert_eq!(anonymous.get(&manifest_path(APP, "latest")).status, 200);
}
