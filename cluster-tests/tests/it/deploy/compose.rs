//! Runs `deploy/compose` with a real dockerd and Docker Compose, in the way that `docs/containers.md` describes.

use std::{collections::BTreeSet, fs, path::Path};

use cluster_tests::{
    Image,
    clients::{Python, find, required, run},
    container::{DockerHost, IMAGE},
    wait_for, wait_for_some,
};
use serde_json::{Value, json};

use super::{container::docker_host, documented};
use crate::support::common::WAIT_TIMEOUT;

/// Runs a script in `deploy/compose`.
#[track_caller]
fn sh(host: &DockerHost, script: &str) -> String {
    host.sh(&format!("cd deploy/compose; {script}"))
}

/// Pulls an image, which must have the digest, and removes it again so that the next pull downloads it too.
#[track_caller]
fn pull(host: &DockerHost, port: u16, name: &str, digest: &str) {
    let printed = host.sh(&format!("docker pull 127.0.0.1:{port}/{name}; docker rmi 127.0.0.1:{port}/{name}"));
    assert!(printed.contains(digest), "{printed}");
}

/// Waits until `node` knows exactly three members, all of them voters, and returns the ids of the cluster and of them.
#[track_caller]
fn wait_for_three_voters(host: &DockerHost, node: &str) -> (Value, Vec<Value>) {
    wait_for_some("three voters", WAIT_TIMEOUT, || {
        let status = sh(host, &format!("docker compose exec -T {node} flotilla admin status --json"));
        let status: Value = serde_json::from_str(&status).unwrap();
        let nodes = status["nodes"].as_array().unwrap();
        let votes = |node: &Value| node["role"] == "LEADER" || node["role"] == "VOTER";
        let ids = nodes.iter().map(|node| node["nodeId"].clone()).collect();
        (nodes.len() == 3 && nodes.iter().all(votes)).then(|| (status["clusterId"].clone(), ids))
    })
}

fn address_of_n1(host: &DockerHost) -> String {
    host.sh("docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' flotilla-n1-1")
}

fn assert_console_link_signs_in(host: &DockerHost) {
    let link = sh(host, "docker compose exec -T n2 flotilla admin console");
    let token = link.strip_prefix("https://127.0.0.1:5001/console/link?token=").expect(&link);
    let curl = "curl -fsS --cacert .client/ca.pem -b cookies -c cookies";
    sh(host, &format!("{curl} -d 'token={token}' https://127.0.0.1:5001/console/sign-in"));
    let page = sh(host, &format!("{curl} https://127.0.0.1:5001/console"));
    assert!(page.contains("Sign out"), "{page}");
}

/// Checks the whole file, and starts the Prometheus of its monitoring profile.
fn start_prometheus(host: &DockerHost, program: &Path) {
    let config = sh(host, "IMAGE_VARIANT=trivy docker compose --profile monitoring config --format json");
    let services = serde_json::from_str::<Value>(&config).unwrap()["services"].take();
    assert_eq!(services["n1"]["build"]["target"], json!("trivy"));
    assert_eq!(services["n3"]["image"], json!(format!("{IMAGE}-trivy")));
    for (name, service) in services.as_object().unwrap() {
        assert!(service["ports"].as_array().unwrap().iter().all(|port| port["host_ip"] == "127.0.0.1"), "{name}");
        // Docker would mount a new, empty folder in place of a missing file.
        for mount in service["volumes"].as_array().unwrap().iter().filter(|mount| mount["type"] == "bind") {
            assert!(fs::metadata(mount["source"].as_str().unwrap()).is_ok_and(|file| file.is_file()), "{mount}");
        }
    }

    // Grafana is not started, because neither Debian nor conda-forge has it.
    host.add_stand_in("prometheus", services["prometheus"]["image"].as_str().unwrap(), program);
    sh(host, "sed -i 's/15s/1s/' prometheus.yaml; docker compose up -d prometheus");
}

fn assert_prometheus_has_all_nodes_and_alerts(host: &DockerHost) {
    let ask = |path: &str| {
        let answer = host.command(&format!("curl -fsS 'http://127.0.0.1:9090/api/v1/{path}'")).output().unwrap();
        serde_json::from_slice::<Value>(&answer.stdout).unwrap_or_default()["data"].take()
    };
    wait_for("metrics of all nodes", WAIT_TIMEOUT, || {
        let found = ask("query?query=flotilla_raft_has_leader==1");
        let series = found["result"].as_array().into_iter().flatten().filter(|one| one["metric"]["job"] == "flotilla");
        let instances: BTreeSet<_> = series.filter_map(|one| one["metric"]["instance"].as_str()).collect();
        instances == BTreeSet::from(["n1:9100", "n2:9100", "n3:9100"])
    });
    let groups = ask("rules?type=alert")["groups"].take();
    let loaded: usize = groups.as_array().unwrap().iter().map(|group| group["rules"].as_array().unwrap().len()).sum();
    assert_eq!(loaded, include_str!("../../../../deploy/monitoring/alerts.yaml").matches("- alert:").count());
}

/// One test covers all steps, because starting the host and building the image take a third of its time.
#[test]
fn a_fresh_checkout_gives_a_cluster_that_keeps_its_data_through_new_addresses_and_a_lost_volume() {
    let Some(python) = required(Python::find(), "the aws CLI") else { return };
    let Some(prometheus) = required(find("prometheus"), "prometheus") else { return };
    let Some(host) = docker_host() else { return };
    let (mut hub, variables) = host.upstream();
    let nginx = Image::oci(2400, &[300_000, 100]);
    hub.put("library/nginx", "latest", &nginx);
    fs::write(host.checkout().join("deploy/compose/node.env"), variables).unwrap();
    let too_early = host.command("deploy/compose/env").output().unwrap();
    assert!(String::from_utf8_lossy(&too_early.stderr).contains("no node is running"), "{too_early:?}");

    sh(&host, "docker compose up --wait");
    for port in 5000..=5002 {
        pull(&host, port, "docker-hub/library/nginx", nginx.digest());
    }
    assert!(nginx.layers().iter().all(|layer| hub.blob_gets(layer.digest()) == 1), "{:?}", hub.requests());
    let (cluster, members) = wait_for_three_voters(&host, "n1");
    start_prometheus(&host, &prometheus.0);

    let clients = r#"eval "$(deploy/compose/env)"; PATH=$1:$PATH
        aws ecr create-repository --repository-name team/app >&2
        aws ecr get-login-password | docker login -u AWS --password-stdin 127.0.0.1:5000 >&2
        "$2" rule remove quay >&2
        docker tag stand-in/base 127.0.0.1:5000/team/app
        docker push 127.0.0.1:5000/team/app | grep -o 'sha256:[0-9a-f]*'
        docker logout 127.0.0.1:5000 >&2"#;
    let pushed = run(host.command(clients).arg(python.programs()).arg(crate::FLOTILLA));
    assert_console_link_signs_in(&host);
    let logs = sh(&host, "docker compose logs");
    let secrets =
        "docker compose exec -T n3 sh -c 'cd /var/lib/flotilla-secrets; cat bootstrap-secret; tail -1 credentials'";
    for secret in sh(&host, secrets).lines().filter_map(|line| line.rsplit(' ').next()) {
        assert!(secret.len() >= 32 && !logs.contains(secret), "{secret}");
    }
    assert_prometheus_has_all_nodes_and_alerts(&host);

    // The cluster is the only source from here on. Another network takes its addresses while it is down.
    hub.off();
    let old_address = address_of_n1(&host);
    let subnet = host.sh("docker network inspect -f '{{(index .IPAM.Config 0).Subnet}}' flotilla_default");
    sh(&host, "docker compose --profile monitoring down");
    sh(&host, &format!("docker network create --subnet {subnet} other; docker compose up --wait"));
    assert_ne!(address_of_n1(&host), old_address);
    assert_eq!(wait_for_three_voters(&host, "n2"), (cluster.clone(), members.clone()));
    pull(&host, 5001, "docker-hub/library/nginx", nginx.digest());

    // n1 created the cluster, so it is the node that could create a second one.
    sh(&host, "docker compose rm -sf n1; docker volume rm flotilla_n1; docker compose up --wait");
    let (same_cluster, new_members) = wait_for_three_voters(&host, "n1");
    assert_eq!((same_cluster, &new_members[1..]), (cluster, &members[1..]));
    assert_ne!(new_members[0], members[0]);
    pull(&host, 5000, "docker-hub/library/nginx", nginx.digest());
    host.sh("docker rmi 127.0.0.1:5000/team/app");
    pull(&host, 5000, "team/app", pushed.trim());
    let rules = sh(&host, "docker compose exec -T n1 flotilla admin rule list");
    assert!(rules.contains("ghcr") && !rules.contains("quay"), "{rules}");
}

#[test]
#[ignore = "takes about a minute"]
fn the_documented_backup_and_restore_bring_back_a_deleted_cluster() {
    let Some(host) = docker_host() else { return };
    let [backup, restore] = documented::blocks("containers.md", "Restore a backup");
    let programs = Path::new(crate::FLOTILLA).parent().unwrap();
    let with_flotilla =
        |script: &str| run(host.command(&format!("cd deploy/compose; PATH=$1:$PATH; {script}")).arg(programs));
    let sign_in =
        r#"eval "$(./env)"; flotilla login-password | docker login -u AWS --password-stdin 127.0.0.1:5000 >&2"#;
    let pushed = with_flotilla(&format!(
        "docker compose up --wait >&2; {sign_in}
        flotilla repository create team/app >&2
        docker tag stand-in/base 127.0.0.1:5000/team/app
        docker push 127.0.0.1:5000/team/app | grep -o 'sha256:[0-9a-f]*'
        docker rmi 127.0.0.1:5000/team/app >&2"
    ));
    with_flotilla(&backup);
    let (old_cluster, _) = wait_for_three_voters(&host, "n1");
    let too_early = host.command("deploy/compose/restore ~/flotilla-backup ~/backup-passphrase").output().unwrap();
    assert!(String::from_utf8_lossy(&too_early.stderr).contains("n1 has data"), "{too_early:?}");

    with_flotilla(&format!("rm -r .client; {restore}"));

    assert_ne!(wait_for_three_voters(&host, "n3").0, old_cluster);
    with_flotilla(sign_in);
    pull(&host, 5000, "team/app", pushed.trim());
}
