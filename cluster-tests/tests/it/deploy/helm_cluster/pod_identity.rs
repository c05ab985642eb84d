//! Follows the manual's steps for pods without a pull secret, with a real API server and kubelet.

use std::{fs, os::unix::fs::symlink, path::Path};

use cluster_tests::{Image, clients::required, kubernetes::Kubernetes, process::ANY_DISK, wait_for};

use super::{DEADLINE, documented};

/// The node runs on the machine's loopback address, which containerd reaches without TLS.
const HOST: &str = "127.0.0.1:5000";

/// Replaces the manual's example names with those of the test's cluster.
fn localize(text: &str) -> String {
    text.replace("https://registry.example.com", &format!("http://{HOST}"))
        .replace("registry.example.com", HOST)
        .replace("kubernetes.example.com", "localhost")
        .replace("kubernetes.default.svc.cluster.local", "kubernetes.default.svc")
        .replace("/etc/flotilla/", "")
}

/// Returns the first block in `language` of a section of the manual.
fn documented_file(heading: &str, language: &str) -> String {
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/sign-on.md")).unwrap();
    let section = page.split_once(&format!("# {heading}\n")).unwrap().1;
    localize(section.split_once(&format!("```{language}\n")).unwrap().1.split("```").next().unwrap())
}

#[test]
#[ignore = "starts Kubernetes"]
fn kubelet_pulls_for_a_trusted_service_account_and_for_no_other() {
    let kubernetes = Kubernetes::start_with(Path::new(crate::FLOTILLA), |folder| {
        fs::write(folder.join("providers.yaml"), documented_file("Configure kubelet", "yaml")).unwrap();
        fs::create_dir(folder.join("bin")).unwrap();
        symlink(crate::FLOTILLA, folder.join("bin/flotilla")).unwrap();
    });
    let Some(kubernetes) = required(kubernetes, "Kubernetes and Docker, as root") else { return };
    let hub = kubernetes.upstream();
    hub.put("library/app", "v1", &Image::oci(4300, &[10_000]));
    let [trust_cluster] = documented::blocks("sign-on.md", "Trust the cluster's tokens").map(|it| localize(&it));
    let [allow_audience] = documented::blocks("sign-on.md", "Configure kubelet");
    let [give_role] = documented::blocks("sign-on.md", "Give a service account a role").map(|it| localize(&it));

    kubernetes.sh(&trust_cluster);
    let config = format!(
        "[node]\ndata_dir = 'node'\n{ANY_DISK}[http]\nlisten = ['{HOST}']\n\
         [upstream.hosts.'registry-1.docker.io']\nbase_url = '{}'\n{}",
        hub.url(),
        documented_file("Trust the cluster's tokens", "toml")
    );
    fs::write(kubernetes.path("flotilla.toml"), config).unwrap();
    // The node joins the machine's process namespace, so that it ends with the cluster.
    kubernetes.sh(&format!(
        "nsenter --pid=/proc/$MACHINE/ns/pid_for_children --no-fork \
            setsid --fork '{}' serve --init --config flotilla.toml >flotilla.log 2>&1 </dev/null
        until bin/flotilla ready; do sleep 0.2; done",
        crate::FLOTILLA
    ));
    kubernetes.sh(&format!(
        r#"export PATH=$PWD/bin:$PATH AWS_SHARED_CREDENTIALS_FILE=node/credentials
        kubectl create namespace shop; kubectl -n shop create serviceaccount web
        {give_role}
        flotilla rule create docker-hub
        flotilla login-password | skopeo login --tls-verify=false --authfile root.json -u AWS --password-stdin {HOST}
        skopeo copy -q --src-tls-verify=false --authfile root.json docker://{HOST}/docker-hub/library/app:v1 dir:app
        kubectl -n shop create serviceaccount batch
        kubectl -n shop annotate serviceaccount batch flotilla/role-arn=arn:aws:iam::000000000000:role/shop-web"#
    ));
    let pull = |pod: &str, account: &str, outcome: &str| {
        kubernetes.sh(&format!(
            r#"kubectl -n shop run {pod} --image {HOST}/docker-hub/library/app:v1 --image-pull-policy Always \
            --restart Never --overrides '{{"spec": {{"serviceAccountName": "{account}"}}}}'"#
        ));
        let mut events = String::new();
        wait_for(&format!("the pull of {pod}"), DEADLINE, || {
            events = kubernetes.sh(&format!("kubectl -n shop events --for pod/{pod}"));
            events.contains("Successfully pulled") || events.contains("Failed to pull")
        });
        let logs = || kubernetes.sh("grep -i credential kubelet.log | tail -n 5 || true; tail -n 5 flotilla.log");
        assert!(events.contains(outcome), "{pod}: {events}\n{}", logs());
    };

    pull("before-the-audience-is-allowed", "web", "Failed to pull");
    kubernetes.sh(&format!(
        "{allow_audience}
        until kubectl auth can-i request-serviceaccounts-token-audience flotilla --as system:node:node \
            --as-group system:nodes; do sleep 0.2; done"
    ));
    pull("trusted", "web", "Successfully pulled");
    pull("claims-the-role", "batch", "Failed to pull");
    kubernetes.sh("grep -q 'shop.batch cannot assume' kubelet.log");
}
