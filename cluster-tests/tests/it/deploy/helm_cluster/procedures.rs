//! Runs the manual's procedures for a running release, on one that chart 0.2.0 has installed.

use std::{collections::BTreeSet, fs};

use cluster_tests::{Image, wait_for};

use super::{DEADLINE, SERVICE, Site, procedure};

/// The commit of release 0.2.0, the first with a chart.
const RELEASED: &str = "5c32839e";

/// Installs the released templates under the present version, which names the only image.
fn upgrade_from_the_released_chart(site: &Site) {
    site.sh(&format!(
        r#"git -c safe.directory='*' -C "$CHART/../../.." archive {RELEASED} deploy | tar -x
        cp "$CHART/Chart.yaml" deploy/helm/flotilla/
        helm install flotilla deploy/helm/flotilla --values values.json --set minReadySeconds=0 \
            --set 'templates.team.AppliedFor={{CREATE_ON_PUSH}}'"#
    ));
    site.connect();
    let kept = || {
        site.sh("kubectl rollout status statefulset/flotilla");
        site.wait_for_nodes(3);
        let secrets = site.sh("kubectl get secret flotilla-keys flotilla-ca -o jsonpath='{.items[*].data}'");
        let pod = site.sh("kubectl get statefulset flotilla -o jsonpath='{.spec.template.spec}'");
        (secrets, pod, BTreeSet::from_iter(site.nodes().iter().map(|node| node["nodeId"].to_string())))
    };
    let before = kept();
    // The two charts hash different keys of the configuration. Each step therefore replaces the pods, as the new image
    // of a real upgrade does.
    site.upgrade("");
    assert_eq!(kept(), before);
    site.sh("helm rollback flotilla");
    assert_eq!(kept(), before);
    site.upgrade("");
    assert_eq!(kept(), before);

    let pods = site.pod_ids();
    site.upgrade("");
    assert_eq!((kept(), site.pod_ids()), (before, pods), "an upgrade without a change must replace no pod");
}

fn open_the_console(site: &Site) {
    let [open] = procedure("Open the console");
    let curl = "curl -fsS --retry 20 --retry-connrefused --retry-delay 1 --cacert trusted/ca.crt -b cookies -c cookies";
    let page = site.sh(&format!(
        r#"trap 'kill $!' EXIT
        {{ {open} }} >printed 2>&1
        link=$(grep -ao 'https://127.0.0.1:5000/console/link[^ ]*' printed)
        {curl} "$link" >&2
        {curl} -d "${{link#*\?}}" https://127.0.0.1:5000/console/sign-in
        {curl} https://127.0.0.1:5000/console"#
    ));
    assert!(page.contains("Sign out"), "{page}");
}

/// Checks that a client which follows the steps can pull after each, and that the old CA ends up useless.
fn replace_the_ca(site: &Site, pull: impl Fn()) {
    let [add, switch, retire] = procedure("Replace the CA");
    site.sh("cp trusted/ca.crt old-ca.crt");
    site.sh(&add);
    pull();
    assert_eq!(site.trust_the_chart(), 2);
    site.sh(&switch);
    for pod in 0..3 {
        let url = format!("https://flotilla-{pod}.flotilla-headless.default.svc.cluster.local:5000/readyz");
        wait_for("the new certificate", DEADLINE, || {
            pull();
            let output = site.kubernetes.command(&format!("curl --cacert old-ca.crt {url}")).output().unwrap();
            // curl exits with this code if it cannot verify the certificate.
            output.status.code() == Some(60)
        });
    }
    site.sh(&retire);
    assert_eq!(site.trust_the_chart(), 1);
    pull();
}

fn replace_roots_keys(site: &Site) {
    let old = fs::read_to_string(site.kubernetes.path("credentials")).unwrap();
    fs::write(site.kubernetes.path("old-credentials"), old).unwrap();
    let [replace] = procedure("Replace root's keys");
    site.sh(&replace);
    site.sign_in(SERVICE);
    let refusal = site.kubernetes.refusal(&format!(
        "AWS_SHARED_CREDENTIALS_FILE=old-credentials '{}' status --endpoint https://{SERVICE} --ca-file trusted/ca.crt",
        crate::FLOTILLA
    ));
    assert!(refusal.contains("UnrecognizedClient"), "{refusal}");
}

/// Mounts or resizes a file system in each volume's folder, as a storage driver would.
fn mount_volumes(site: &Site, options: &str) {
    site.sh(&format!(
        r#"for volume in "$PWD"/volumes/*; do
            nsenter --mount --target $MACHINE busybox mount -t tmpfs -o {options} tmpfs "$volume"
        done"#
    ));
}

fn enlarge_the_volumes(site: &Site) {
    let limits = || {
        let nodes = site.nodes();
        Vec::from_iter(nodes.iter().filter_map(|node| node["report"]["storage"]["maxBytes"].as_u64()))
    };
    assert!(matches!(limits()[..], [a, b, c] if a.max(b).max(c) < 50 << 30), "{:?}", limits());
    let [enlarge, restart] = procedure("Enlarge the volumes");
    site.sh(&enlarge);
    mount_volumes(site, "remount,size=200g");
    site.sh(&restart);
    wait_for("larger limits", DEADLINE, || limits().iter().filter(|limit| **limit > 150 << 30).count() == 3);
    let sizes = site.sh("kubectl get pvc,statefulset -o jsonpath='{..requests.storage}'");
    assert_eq!(sizes, ["200Gi"; 4].join(" "));
}

#[test]
#[ignore = "takes about six minutes"]
fn the_documented_procedures_work_on_a_release_of_the_first_chart() {
    let Some(site) = Site::start() else { return };
    mount_volumes(&site, "size=50g,mode=755");
    upgrade_from_the_released_chart(&site);
    let image = Image::oci(1, &[300_000]);
    site.push("team/app:v1", &image);
    let pull = || site.pull_as_root("team/app:v1", &image);

    open_the_console(&site);
    replace_the_ca(&site, pull);
    replace_roots_keys(&site);
    enlarge_the_volumes(&site);
    pull();
    site.sh("helm test flotilla");

    site.sh("kubectl scale statefulset flotilla --replicas 2; kubectl wait --for delete pod/flotilla-2 --timeout 2m");
    site.kubernetes.refusal("helm test flotilla");
    let log = site.sh("kubectl logs flotilla-test");
    assert!(log.contains("flotilla-2 is not a healthy member"), "{log}");
}
