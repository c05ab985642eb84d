//! Tests that the console marks the images whose pulls a block refuses.

use cluster_tests::{Image, Upstream, cluster::Builder};
use serde_json::json;

use super::{fixture::user, refusals::session};
use crate::support::common::{APP, DOCKER_HUB, client, create_rule, pull};

#[test]
fn a_blocked_image_has_its_badge_whatever_name_was_blocked() {
    let hub = Upstream::start();
    let platforms = ["amd64", "arm64"].map(|architecture| Image::oci_for(architecture, 2400, &[100]));
    let index = Image::index(platforms.to_vec());
    hub.put("library/app", "v1", &index);
    let cluster = Builder::new(crate::FLOTILLA, 1).upstream(DOCKER_HUB, &hub).start();
    let root = cluster.aws(0);
    create_rule(&root, "docker-hub", DOCKER_HUB);
    pull(&client(cluster.node(0)), APP, "v1", &index);
    let reader = session(&cluster, &user(&cluster, "reader", &["ecr:Describe*", "ecr:BatchGetImage"], "*"));
    let badges = |page: &str| {
        let text = reader.get(&format!("/console/{page}")).text();
        [">Blocked<", ">Partly blocked<"].map(|badge| text.matches(badge).count())
    };
    let (list, page) = (format!("repository?name={APP}&untagged=on"), format!("image?name={APP}&tag=v1"));
    assert_eq!([badges(&list), badges(&page)], [[0, 0]; 2]);

    let by_upstreams_name = json!({"repositoryName": "docker.io/library/app", "imageTag": "v1", "reason": "bad"});
    root.flotilla("BlockImage", &by_upstreams_name);
    assert_eq!(badges(&list), [3, 0]);
    root.flotilla("UnblockImage", &json!({"repositoryName": "docker.io/library/app", "imageTag": "v1"}));

    let of_platform = json!({"repositoryName": "other", "imageDigest": platforms[1].digest(), "reason": "bad"});
    root.flotilla("BlockImage", &of_platform);
    assert_eq!([badges(&list), badges(&page)], [[1, 1], [1, 0]]);

    let short_name = root.flotilla("BlockImage", &json!({"repositoryName": "nginx", "reason": "bad"}));
    assert!(short_name["warning"].as_str().unwrap().contains("docker.io/library/nginx"), "{short_name}");
}
