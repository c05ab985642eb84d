//! Tests the pull log of two nodes, through the console and the command line.

use std::os::unix::fs::MetadataExt;

use cluster_tests::{Image, aws::Aws, cluster::Builder, wait_for};
use serde_json::json;

use super::{
    fixture::{TEAM, user},
    sessions::{cookie, sign_in, values_after},
};
use crate::support::{
    common::{APP, WAIT_TIMEOUT, client, manifest_path, pull, with_image},
    push,
};

#[test]
fn a_member_finds_the_teams_pulls_on_another_node_which_is_named_while_it_is_stopped() {
    let mut cluster = Builder::new(crate::FLOTILLA, 2).start();
    let image = Image::oci(1, &[100]);
    for name in ["team/app", "other/app"] {
        cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": name}));
        push::image(&push::root(&cluster, 1), name, "v1", &image);
    }
    let member = user(&cluster, "member", &["ecr:Describe*", "flotilla:ListPulls"], TEAM);
    let session = cluster.client(0).with("Cookie", &cookie(&sign_in(&cluster.client(0), &member)));
    for name in ["team/app", "other/app"] {
        assert_eq!(push::root(&cluster, 1).get(&manifest_path(name, "v1")).status, 200);
    }

    // The link in the menu and the two tabs.
    let mut links = Vec::new();
    for page in ["/console/repository?name=team/app", "/console/image/pulls?name=team/app&tag=v1"] {
        links.extend(values_after(&session.get(page).text(), "href=\""));
    }
    for path in ["/console/pulls", "/console/repository/pulls?", "/console/image/pulls?"] {
        let link = links.iter().find(|link| link.starts_with(path)).expect(path);
        wait_for(link, WAIT_TIMEOUT, || {
            let page = session.get(link).text();
            assert!(!page.contains("other/app"), "{page}");
            ["team/app:v1", "root", "127.0.0.1", "1 download"].iter().all(|text| page.contains(text))
        });
    }
    for (query, status) in [("repository=other/app", 403), ("address=here", 400), ("since=soon", 400)] {
        assert_eq!(session.get(&format!("/console/pulls?{query}")).status, status, "{query}");
    }

    assert_eq!(push::root(&cluster, 1).get(&manifest_path("team/app", "v9")).status, 404);
    let page = session.get("/console/pulls?failed=on").text();
    assert!(page.contains("team/app:v9") && !page.contains("team/app:v1") && !page.contains("/explain"), "{page}");
    let operator = user(&cluster, "operator", &["ecr:*", "flotilla:*"], "*");
    let operator = cluster.client(0).with("Cookie", &cookie(&sign_in(&cluster.client(0), &operator)));
    assert!(operator.get("/console/pulls?repository=localhost/team/app").text().contains("team/app:v9"));
    assert!(cluster.node(0).run(&["pulls", "--failed", "team/"]).contains("team/app:v9"));
    let links = values_after(&operator.get("/console/pulls").text(), "href=\"");
    let page = operator.get(links.iter().find(|link| link.starts_with("/console/explain?")).unwrap()).text();
    assert!(["The failed pull", "no-manifest", "Open repository"].iter().all(|text| page.contains(text)), "{page}");
    assert!(!page.contains("flotilla image"), "{page}");

    // This check is only in memory when the node stops.
    let check = [("If-None-Match", "*")];
    assert_eq!(
        push::root(&cluster, 1).request("GET", &manifest_path("team/app", image.digest()), &check, b"").status,
        304
    );
    assert!(cluster.node_mut(1).terminate().success());
    assert_eq!(cluster.node(1).folder().join("pulls/pulls.jsonl").metadata().unwrap().mode() & 0o777, 0o600);
    assert_eq!(push::root(&cluster, 0).get(&manifest_path("team/app", "v1")).status, 200);
    let page = session.get("/console/pulls").text();
    let (missing, own) = (format!("through {} are missing", cluster.name(1)), format!("on {}", cluster.name(0)));
    assert!(page.contains(&missing) && page.contains(&own), "{page}");

    cluster.node_mut(1).start_again();
    wait_for("the stopped node's records", WAIT_TIMEOUT, || {
        let table = cluster.node(0).run(&["pulls", &format!("team/app@{}", image.digest())]);
        let rows = table.lines().skip(1).map(|row| row.split_whitespace().collect::<Vec<_>>());
        rows.map(|row| (row[3], row[5])).eq([("team/app:v1", "1"), ("team/app", "0"), ("team/app:v1", "1")])
    });
}

#[test]
fn pulls_are_found_in_both_spellings_and_below_a_prefix_at_their_upstream() {
    let image = Image::oci(2, &[100]);
    let (_hub, flotilla) = with_image(&image);
    for name in [APP, "docker-hub/app"] {
        pull(&client(&flotilla), name, "latest", &image);
    }
    for query in [&["docker.io/"][..], &["--prefix", "docker.io/library"], &["docker-hub/library/"], &[APP]] {
        wait_for(query[0], WAIT_TIMEOUT, || {
            let found = flotilla.run(&[&["pulls"], query].concat());
            found.contains(APP) && found.contains("docker-hub/app")
        });
    }
    assert!(flotilla.run(&["pulls", "docker-hub"]).contains(APP));
    let session = flotilla.client().with("Cookie", &cookie(&sign_in(&flotilla.client(), &Aws::root(&flotilla))));
    let (whole, short) = (&image.digest()[7..], &image.digest()[7..19]);
    for (repository, image, is_found) in [
        ("", whole, true),
        (APP, short, true),
        (APP, &format!("sha256:{short}"), true),
        ("docker-hub/*", "", true),
        (&format!("{APP}:latest"), "", true),
        (&format!("{APP}:other"), "", false),
    ] {
        let page = session.get(&format!("/console/pulls?repository={repository}&image={image}")).text();
        assert_eq!(page.contains("1 download"), is_found, "{repository} {image}: {page}");
    }
    assert!(session.get(&format!("/console/pulls?image={short}")).text().contains("needs its repository"));
    assert_eq!(client(&flotilla).get("/v2/org/x/manifests/1?ns=unknown.example").status, 404);
    assert!(flotilla.run(&["pulls", "--failed", "unknown.example/"]).contains("org/x"));
    assert!(!flotilla.run(&["pulls", "docker.io/other/"]).contains("docker-hub"));
}

#[test]
fn the_filter_of_rollouts_takes_a_short_name() {
    let image = Image::oci(3, &[100]);
    let (_hub, flotilla) = with_image(&image);
    flotilla.run(&["cache", "warm", APP]);
    let session = flotilla.client().with("Cookie", &cookie(&sign_in(&flotilla.client(), &Aws::root(&flotilla))));
    assert!(session.get("/console/rollouts?name=app").text().contains(APP));
}
