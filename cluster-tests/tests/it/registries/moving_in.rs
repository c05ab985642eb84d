//! `flotilla migrate` moves a whole registry while the leader is killed: first from docker-registry, and then from that
//! cluster, which acts as ECR.

use std::{
    fs,
    process::{Command, Output, Stdio},
    thread,
};

use cluster_tests::{
    Cluster, Image,
    clients::{Cosign, Helm, Registry, required, run},
    cluster::Builder,
    wait_for,
};
use serde_json::{Value, json};

use crate::support::{
    common::{WAIT_TIMEOUT, pull},
    push,
};

const PUSHERS: usize = 8;
const CHART: &str = "charts/web";
const CHART_VERSION: &str = "1.2.0";

/// The source's images. Each is the only one of its repository, and has the tag `v1`.
struct Images {
    all: Vec<(String, Image)>,
    chart: Image,
}

#[test]
fn a_registry_moves_in_while_the_leader_is_killed() {
    move_twice(24);
}

#[test]
#[ignore = "takes a minute"]
fn a_registry_of_200_repositories_moves_in_while_the_leader_is_killed() {
    let Some(at_kills) = move_twice(200) else { return };
    assert!(at_kills.iter().all(|count| *count < 200), "the runs must be in progress at the kills: {at_kills:?}");
}

/// Returns the number of repositories that existed at each kill.
fn move_twice(repositories: usize) -> Option<[usize; 2]> {
    let cosign = required(Cosign::with_new_key(), "cosign")?;
    let helm = required(Helm::find(), "helm")?;
    let tool = required(Registry::find(), "docker-registry")?;
    let registry = Registry::start(&tool);
    let images = publish(&registry, repositories, &cosign, &helm);

    let (mut first, host) = (cluster_for(&registry.url()), registry.host());
    let options = [host.as_str(), "--prefix", "old"];
    let expected = migrate(&first, 0, &options, "--dry-run")["counts"].take();
    assert_eq!(expected["repositories"], repositories);
    assert_eq!(count_repositories(&first, 0), 0, "a dry run must create nothing");
    let (node, at_first_kill) = migrate_and_kill_the_leader(&mut first, &options, repositories);
    assert_moved(&first, node, &options, &expected);
    drop(registry);
    assert_served(&first, node, "old", &images, &cosign);

    let (mut second, keys) = (cluster_for(first.node(node).endpoint()), first.aws(node));
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("secret");
    fs::write(&file, &keys.secret).unwrap();
    let login = ["--aws-access-key-id", &keys.access_key_id, "--password-file", file.to_str().unwrap()];
    let options: Vec<&str> = [first.node(node).host(), "--prefix", "new"].into_iter().chain(login).collect();
    let pushed_at = |cluster: &Cluster, node, repository: &str| {
        let input = json!({"repositoryName": repository, "imageIds": [{"imageTag": CHART_VERSION}]});
        cluster.aws(node).ecr("DescribeImages", &input)["imageDetails"][0]["imagePushedAt"].as_f64().unwrap()
    };
    let (second_node, at_second_kill) = migrate_and_kill_the_leader(&mut second, &options, repositories);
    assert_moved(&second, second_node, &options, &expected);
    let (there, here) = (format!("old/{CHART}"), format!("new/old/{CHART}"));
    assert_eq!(pushed_at(&second, second_node, &here), pushed_at(&first, node, &there));
    drop(first);
    assert_served(&second, second_node, "new/old", &images, &cosign);
    Some([at_first_kill, at_second_kill])
}

/// Pushes indexes, Docker images, OCI images and one chart. The first image gets a signature as a referrer, and the
/// second one under a tag.
fn publish(registry: &Registry, repositories: usize, cosign: &Cosign, helm: &Helm) -> Images {
    let image = |number: u64| match (number % 10, 45_000 + number * 2) {
        (0, seed) => Image::index(vec![Image::oci(seed, &[2000]), Image::oci_for("arm64", seed + 1, &[2000])]),
        (1, seed) => Image::docker(seed, &[20_000, 500]),
        (_, seed) => Image::oci(seed, &[2000]),
    };
    let numbers = 0..repositories as u64 - 1;
    let all: Vec<_> = numbers.map(|number| (format!("team-{}/app-{number}", number % 7), image(number))).collect();
    thread::scope(|scope| {
        for share in all.chunks(all.len().div_ceil(PUSHERS)) {
            scope.spawn(move || share.iter().for_each(|(name, image)| registry.push(name, "v1", image)));
        }
    });
    let by_digest = |(name, image): &(String, Image)| format!("{}/{name}@{}", registry.host(), image.digest());
    cosign.sign_as_referrer(&[by_digest(&all[0])]);
    cosign.sign_as_tag(&[by_digest(&all[1])]);
    helm.publish(&format!("{}/charts", registry.host()), "web", CHART_VERSION);
    Images { all, chart: registry.read(CHART, CHART_VERSION) }
}

fn cluster_for(source: &str) -> Cluster {
    Builder::new(crate::FLOTILLA, 3).config(&format!("[rules]\nallowed_upstreams = [\"{source}\"]")).start()
}

fn count_repositories(cluster: &Cluster, node: usize) -> usize {
    let listed = cluster.aws(node).ecr("DescribeRepositories", &json!({"maxResults": 1000}));
    listed["repositories"].as_array().map_or(0, Vec::len)
}

/// Runs `flotilla migrate` against a follower, and kills the leader, which does the copying, when a tenth of the
/// repositories exist. Returns that follower, and the number of repositories after the kill.
fn migrate_and_kill_the_leader(cluster: &mut Cluster, options: &[&str], repositories: usize) -> (usize, usize) {
    let leader = cluster.leader(0);
    let follower = (leader + 1) % cluster.len();
    let mut running =
        command(cluster, follower, options).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    wait_for("the first repositories to arrive", WAIT_TIMEOUT, || {
        running.try_wait().unwrap().is_some() || count_repositories(cluster, follower) >= repositories / 10
    });
    cluster.kill(leader);
    let at_kill = count_repositories(cluster, follower);
    let migration = completed(&running.wait_with_output().unwrap());
    assert_eq!(migration["counts"]["finishedRepositories"], repositories, "{migration}");
    (follower, at_kill)
}

#[track_caller]
fn migrate(cluster: &Cluster, node: usize, options: &[&str], mode: &str) -> Value {
    completed(&command(cluster, node, options).args(mode.split_whitespace()).output().unwrap())
}

fn command(cluster: &Cluster, node: usize, options: &[&str]) -> Command {
    let mut command = cluster.node(node).command(&["migrate", "--json"]);
    // Only the founding node has a file with root's keys.
    command.args(options).env("AWS_SHARED_CREDENTIALS_FILE", cluster.node(0).credentials());
    command
}

#[track_caller]
fn completed(output: &Output) -> Value {
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{out}\n{err}");
    let migration = serde_json::from_str::<Value>(&out).unwrap()["migration"].take();
    assert_eq!(migration["status"], "COMPLETE", "{out}");
    migration
}

/// Checks that a comparison sees all images and no difference, and that another run transfers nothing.
fn assert_moved(cluster: &Cluster, node: usize, options: &[&str], expected: &Value) {
    let compared = migrate(cluster, node, options, "--compare")["counts"].take();
    assert_eq!((&compared["images"], &compared["differences"]), (&expected["images"], &json!(0)), "{compared}");
    let again = migrate(cluster, node, options, "")["counts"].take();
    assert_eq!((&again["copiedImages"], &again["copiedBytes"]), (&json!(0), &json!(0)), "{again}");
}

fn assert_served(cluster: &Cluster, node: usize, prefix: &str, images: &Images, cosign: &Cosign) {
    let (client, keys, host) = (push::root(cluster, node), cluster.aws(node), cluster.node(node).host());
    for (name, image) in &images.all {
        pull(&client, &format!("{prefix}/{name}"), "v1", image);
    }
    pull(&client, &format!("{prefix}/{CHART}"), CHART_VERSION, &images.chart);
    cosign.log_in(host, &keys.access_key_id, &keys.secret);
    for (name, image) in &images.all[..2] {
        assert!(run(&mut cosign.verify(&format!("{host}/{prefix}/{name}:v1"))).contains(image.digest()), "{name}");
    }
}
