//! Tests over plain HTTP the list of repositories, and the pages about usage.

use cluster_tests::{Image, cluster::Builder};
use serde_json::json;

use super::{
    fixture::{TEAM, user},
    refusals::{open, session},
};
use crate::support::push;

#[test]
fn an_administrator_sets_a_limit_and_a_member_sees_only_their_own_usage() {
    let cluster = Builder::new(crate::FLOTILLA, 1).start();
    let (root, admin) = (cluster.aws(0), session(&cluster, &cluster.aws(0)));
    for (name, len) in [("other/app", 100), ("team/large", 900_000), ("team/a-small", 1_000)] {
        root.ecr("CreateRepository", &json!({"repositoryName": name}));
        push::image(&push::root(&cluster, 0), name, "v1", &Image::oci(len, &[len]));
    }
    let form = "/console/repositories/usage/limit?prefix=team%2F";
    let outdated = open(&admin, form);
    assert_eq!(open(&admin, form)(&[("value", "ten")]), 400);
    assert_eq!(open(&admin, form)(&[("value", "1 MiB")]), 303);
    assert_eq!(outdated(&[("value", "2 MiB")]), 409);
    assert!(cluster.node(0).run(&["quota", "list", "--prefix", "team"]).contains("1 MiB"));

    let actions = ["ecr:DescribeRepositories", "ecr:DescribeImages", "flotilla:DescribeUsage"];
    let member = session(&cluster, &user(&cluster, "member", &actions, TEAM));
    let page = member.get("/console/repositories?sort=size").text();
    assert!(page.find("team/large").unwrap() < page.find("team/a-small").unwrap(), "{page}");
    assert!(page.contains("% used") && !page.contains("Change limit") && !page.contains("Not scanned"), "{page}");
    let usage = member.get("/console/repositories/usage").text();
    assert!(usage.contains("1 MiB") && !usage.contains("other/") && !page.contains("other/"), "{usage}");
    assert!(admin.get("/console/repositories").text().contains("Not scanned"));
}
