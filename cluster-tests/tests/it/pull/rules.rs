//! Tests how cache rules map a name to an upstream (longest prefix, `ROOT`, upstream prefixes), and when tags are
//! revalidated.

use cluster_tests::{
    Image, Upstream,
    aws::Aws,
    upstream::{Fault, On, Times},
    wait_for,
};
use serde_json::json;

use crate::support::{
    common::{APP, DOCKER_HUB, WAIT_TIMEOUT, client, create_rule, manifest_path, pull, server_with_hub, status_of},
    signatures::wait_for_signature_fetch,
};

#[test]
fn a_new_rule_serves_at_once() {
    let hub = Upstream::start();
    let image = Image::oci(60, &[1000]);
    hub.put("library/nginx", "latest", &image);
    let mut flotilla = server_with_hub(&hub).arg("--no-default-rules").start();
    let (aws, client) = (Aws::root(&flotilla), client(&flotilla));
    assert_eq!(status_of(&client, "/v2/my-docker-hub/library/nginx/manifests/latest"), (404, "NAME_UNKNOWN".into()));
    create_rule(&aws, "my-docker-hub", DOCKER_HUB);
    pull(&client, "my-docker-hub/library/nginx", "latest", &image);
    // A blob's link is recorded shortly after its last byte is sent. A clean shutdown waits for all pending links.
    assert!(flotilla.terminate().success());
    flotilla.start_again();
    aws.ecr("DeletePullThroughCacheRule", &json!({"ecrRepositoryPrefix": "my-docker-hub"}));
    pull(&client, "my-docker-hub/library/nginx", "latest", &image);
    assert_eq!(
        client.get("/v2/my-docker-hub/library/other/manifests/latest").status,
        404,
        "an uncached image must be unknown once its rule is deleted"
    );
}

#[test]
fn the_longest_prefix_wins() {
    let (hub, quay) = (Upstream::start(), Upstream::start());
    let (of_hub, of_quay) = (Image::oci(61, &[1000]), Image::oci(62, &[1000]));
    hub.put("library/app", "v", &of_hub);
    quay.put("org/app", "v", &of_quay);
    let flotilla = server_with_hub(&hub).upstream("quay.io", &quay).arg("--no-default-rules").start();
    let (aws, client) = (Aws::root(&flotilla), client(&flotilla));
    create_rule(&aws, "mirror", DOCKER_HUB);
    create_rule(&aws, "mirror/quay", "quay.io");
    pull(&client, "mirror/library/app", "v", &of_hub);
    pull(&client, "mirror/quay/org/app", "v", &of_quay);
    // A prefix matches only whole path components.
    assert_eq!(client.get("/v2/mirrors/library/app/manifests/v").status, 404);
    assert_eq!(client.get("/v2/mirror/quay2/app/manifests/v").status, 404);
}

#[test]
fn root_rules_and_upstream_prefixes_map_names() {
    let (hub, quay) = (Upstream::start(), Upstream::start());
    let (of_hub, of_quay) = (Image::oci(63, &[1000]), Image::oci(64, &[1000]));
    hub.put("library/app", "v", &of_hub);
    quay.put("org/team/app", "v", &of_quay);
    let flotilla = server_with_hub(&hub).upstream("quay.io", &quay).arg("--no-default-rules").start();
    let (aws, client) = (Aws::root(&flotilla), client(&flotilla));
    create_rule(&aws, "ROOT", DOCKER_HUB);
    let rule = json!({"ecrRepositoryPrefix": "tools", "upstreamRegistryUrl": "quay.io", "upstreamRepositoryPrefix": "org/team"});
    aws.ecr("CreatePullThroughCacheRule", &rule);
    pull(&client, "library/app", "v", &of_hub);
    pull(&client, "tools/app", "v", &of_quay);
    let rules = aws.ecr("DescribePullThroughCacheRules", &json!({}));
    let rules = rules["pullThroughCacheRules"].as_array().unwrap();
    let echoed = |prefix: &str| rules.iter().find(|rule| rule["ecrRepositoryPrefix"] == prefix).unwrap().clone();
    assert_eq!(echoed("tools")["upstreamRepositoryPrefix"], "org/team");
    assert_eq!(
        echoed("ROOT").get("upstreamRepositoryPrefix"),
        None,
        "a rule must not return a member that was not set"
    );
    assert_eq!(echoed("ROOT")["upstreamRegistryUrl"], DOCKER_HUB);
}

#[test]
fn an_unchanged_tag_costs_one_head_request_and_a_moved_tag_is_fetched() {
    let hub = Upstream::start();
    let (old, new) = (Image::oci(65, &[1000]), Image::oci(66, &[1000]));
    hub.put("library/app", "latest", &old);
    let flotilla = server_with_hub(&hub).arg("--tag-ttl-seconds").arg("0").start();
    let client = client(&flotilla);
    pull(&client, APP, "latest", &old);
    wait_for_signature_fetch(&flotilla);
    hub.forget_requests();
    pull(&client, APP, "latest", &old);
    // A cached tag waits only briefly for revalidation, so on a busy machine the HEAD request can come after the
    // response.
    wait_for("the tag to be validated", WAIT_TIMEOUT, || hub.count("HEAD", "/manifests/latest") > 0);
    assert_eq!(hub.requests().len(), 1, "an unchanged tag costs one HEAD: {:?}", hub.requests());
    hub.put("library/app", "latest", &new);
    wait_for("the tag to move", WAIT_TIMEOUT, || {
        client.get(&manifest_path(APP, "latest")).body == new.manifest.bytes()
    });
    pull(&client, APP, "latest", &new);
    pull(&client, APP, old.digest(), &old);
}

#[test]
fn a_fresh_tag_is_revalidated_only_on_request() {
    let hub = Upstream::start();
    let (old, new) = (Image::oci(67, &[1000]), Image::oci(68, &[1000]));
    hub.put("library/app", "latest", &old);
    let flotilla = server_with_hub(&hub).start();
    let client = client(&flotilla);
    pull(&client, APP, "latest", &old);
    hub.put("library/app", "latest", &new);
    wait_for_signature_fetch(&flotilla);
    hub.forget_requests();
    pull(&client, APP, "latest", &old);
    assert_eq!(hub.requests().len(), 0);
    // An explicit refresh revalidates the tag even though it is fresh.
    flotilla.run(&["rule", "refresh", "docker-hub/library/app:latest"]);
    wait_for("the forced refresh", WAIT_TIMEOUT, || {
        client.get(&manifest_path(APP, "latest")).body == new.manifest.bytes()
    });
}

#[test]
fn revalidation_falls_back_to_get_if_the_upstream_lacks_head() {
    let hub = Upstream::start();
    let (old, new) = (Image::oci(69, &[1000]), Image::oci(70, &[1000]));
    hub.put("library/app", "latest", &old);
    hub.fault(On::any().by("HEAD"), Times::Always, Fault::NoHead);
    let flotilla = server_with_hub(&hub).arg("--tag-ttl-seconds").arg("0").start();
    let client = client(&flotilla);
    pull(&client, APP, "latest", &old);
    hub.put("library/app", "latest", &new);
    wait_for("the tag to move", WAIT_TIMEOUT, || {
        client.get(&manifest_path(APP, "latest")).body == new.manifest.bytes()
    });
}

#[test]
fn negative_results_are_cached_only_briefly() {
    let hub = Upstream::start();
    let image = Image::oci(71, &[1000]);
    let flotilla = server_with_hub(&hub).start();
    let client = client(&flotilla);
    for _ in 0..20 {
        assert_eq!(client.get(&manifest_path(APP, "latest")).status, 404);
    }
    let request_count = hub.requests().iter().filter(|request| request.path.contains("/manifests/")).count();
    assert!(request_count <= 4, "twenty misses in a row asked upstream {request_count} times");
    hub.put("library/app", "latest", &image);
    wait_for("the refusal to be forgotten", WAIT_TIMEOUT, || client.get(&manifest_path(APP, "latest")).status == 200);
    let names = Aws::root(&flotilla).ecr("DescribeRepositories", &json!({}));
    assert_eq!(names["repositories"].as_array().unwrap().len(), 1, "a miss makes no repository");
}
