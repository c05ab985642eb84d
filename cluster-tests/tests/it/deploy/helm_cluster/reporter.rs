//! Runs the reporter of images in use as the manual says, beside real workloads.

use std::fs;

use cluster_tests::{Content, Image, clients::find};

use super::{SERVICE, Site, admin, documented};

#[test]
#[ignore = "takes about two minutes"]
fn the_reporter_marks_the_digest_that_runs_and_the_images_of_templates() {
    let Some(site) = Site::start() else { return };
    let program = fs::read(find("busybox").unwrap().0).unwrap();
    let [running, moved, idle] =
        [1, 2, 3].map(|seed| Image::of_layers(seed, vec![Content::files(&[("sleep", 0o755, program.clone().into())])]));
    site.hub.put("library/app", "v1", &running);
    site.install(r#"--set "mirror.enabled=true,mirror.hostsDir=$PWD/certs.d""#);
    site.sh(&admin("repository create team/job"));
    site.push("team/job:v1", &idle);
    site.sh(&format!(
        "kubectl rollout status daemonset/flotilla-mirror
        kubectl create deployment web --image app:v1 -- /sleep inf
        kubectl rollout status deployment/web --timeout 2m
        kubectl create deployment parked --image {SERVICE}/team/job:v1 --replicas 0
        kubectl create cronjob nightly --image {SERVICE}/team/job:v1 --schedule '0 0 29 2 *'"
    ));
    site.hub.put("library/app", "v1", &moved);
    site.sh(&admin("rule refresh docker-hub/library/app:v1"));

    let as_documented = |block: &str| {
        let block = block.replace(" -n flotilla", "").replace("deploy/helm/flotilla", r#""$CHART""#);
        site.sh(&format!(
            "flotilla() {{ '{}' \"$@\"; }}
            export FLOTILLA_ENDPOINT=https://{SERVICE} AWS_SHARED_CREDENTIALS_FILE=credentials
            export AWS_CA_BUNDLE=trusted/ca.crt\n{block}",
            crate::FLOTILLA
        ))
    };
    let [.., log] = documented::blocks::<3>("in-use.md", "Start the reporter").map(|block| as_documented(&block));
    assert!(log.contains("images in use: 3\n") && log.contains("  flotilla:"), "{log}");

    let listed = |name: &str| site.sh(&admin(&format!("in-use list {name}")));
    for (name, workload, state) in [
        (format!("docker-hub/library/app@{}", running.digest()), "default/Deployment/web", "running"),
        ("docker-hub/library/app:v1".to_owned(), "default/Deployment/web", "no pod"),
        ("team/job".to_owned(), "default/Deployment/parked", "no pod"),
        ("team/job".to_owned(), "default/CronJob/nightly", "no pod"),
    ] {
        let listed = listed(&name);
        assert!(listed.lines().any(|line| line.contains(workload) && line.ends_with(state)), "{name}: {listed}");
    }

    // A reporter that stands alone, as in another Kubernetes cluster.
    let [apply] = documented::blocks("in-use.md", "Report from another Kubernetes cluster");
    let endpoint = format!("{SERVICE},reporter.caSecret=flotilla-tls");
    as_documented(&apply.replace("values.yaml", "values.json").replace("registry.example.com", &endpoint));
    site.sh("kubectl create job edge --from cronjob/edge-flotilla-images
        kubectl wait --for condition=Complete job/edge --timeout 3m");
    assert!(listed("team/job").contains("edge"));
}
