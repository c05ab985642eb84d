//! Installs the Helm chart on a real Kubernetes cluster, with the image from the real Dockerfile.

mod agent;
mod pod_identity;
mod procedures;
mod rendered;
mod reporter;
mod restore;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use cluster_tests::{Image, Upstream, clients::required, kubernetes::Kubernetes, process::files_below, wait_for};
use serde_json::{Value, json};

use super::{documented, helm::EVERYTHING};

const SERVICE: &str = "flotilla.default.svc.cluster.local:5000";
const DEADLINE: Duration = Duration::from_secs(240);

/// A Kubernetes cluster in which Docker Hub is a mock.
struct Site {
    kubernetes: Kubernetes,
    hub: Upstream,
}

impl Site {
    fn start() -> Option<Self> {
        let kubernetes = required(Kubernetes::start(Path::new(crate::FLOTILLA)), "Kubernetes and Docker, as root")?;
        let hub = kubernetes.upstream();
        let values = json!({
            "image": {"repository": "flotilla"},
            "config": {"upstream": {"hosts": {"registry-1.docker.io": {"base_url": hub.url()}}}},
        });
        fs::write(kubernetes.path("values.json"), values.to_string()).unwrap();
        Some(Self { kubernetes, hub })
    }

    #[track_caller]
    fn sh(&self, script: &str) -> String {
        self.kubernetes.sh(script)
    }

    /// Installs the release `flotilla`, and connects to it.
    #[track_caller]
    fn install(&self, options: &str) {
        self.sh(&format!(r#"helm install flotilla "$CHART" --values values.json {options}"#));
        self.connect();
    }

    /// Waits for three nodes, and saves their CA, root's keys and a login of root for skopeo.
    #[track_caller]
    fn connect(&self) {
        self.sh("kubectl get secret flotilla-keys -o jsonpath='{.data.credentials}' | base64 -d >credentials");
        self.trust_the_chart();
        self.wait_for_nodes(3);
        self.sign_in(SERVICE);
    }

    /// Makes the clients trust the chart's current CAs, and returns their number.
    #[track_caller]
    fn trust_the_chart(&self) -> usize {
        let trusted = self.sh(r"mkdir -p trusted
            kubectl get secret flotilla-tls -o jsonpath='{.data.ca\.crt}' | base64 -d | tee trusted/ca.crt");
        trusted.matches("BEGIN CERTIFICATE").count()
    }

    #[track_caller]
    fn sign_in(&self, host: &str) {
        self.sh(&format!(
            "AWS_SHARED_CREDENTIALS_FILE=credentials '{}' login-password --endpoint https://{SERVICE} \
            --ca-file trusted/ca.crt |
            skopeo login --authfile root.json --cert-dir trusted -u AWS --password-stdin {host}",
            crate::FLOTILLA
        ));
    }

    #[track_caller]
    fn upgrade(&self, options: &str) {
        self.sh(&format!(r#"helm upgrade flotilla "$CHART" --reuse-values --timeout 8m {options}"#));
    }

    /// Returns the members as the first pod sees them, or nothing while that pod does not answer.
    fn nodes(&self) -> Vec<Value> {
        let output = self.kubernetes.command(&admin("node list --json")).output().unwrap();
        let listed: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        listed["nodes"].as_array().cloned().unwrap_or_default()
    }

    /// Waits until the cluster has exactly `count` members, all of them reachable, and at least three voters.
    #[track_caller]
    fn wait_for_nodes(&self, count: usize) {
        wait_for(&format!("{count} nodes"), DEADLINE, || {
            let nodes = self.nodes();
            let voters = nodes.iter().filter(|node| node["role"] == "LEADER" || node["role"] == "VOTER").count();
            let is_healthy = |node: &Value| node["state"] == "ACTIVE" && node["report"].is_object();
            nodes.len() == count && nodes.iter().all(is_healthy) && voters >= 3
        });
    }

    /// Pulls with skopeo, which verifies every digest.
    #[track_caller]
    fn pull(&self, reference: &str, options: &str, image: &Image) {
        let manifest = self.sh(&format!(
            r#"into=$(mktemp -d pull.XXXXXX)
            skopeo copy -q --src-cert-dir trusted {options} docker://{reference} "dir:$into"
            cat "$into/manifest.json"; rm -r "$into""#
        ));
        assert_eq!(manifest.as_bytes(), image.manifest.bytes().trim_ascii(), "{reference}");
    }

    /// Pushes an image, of which the cluster then has the only copy.
    #[track_caller]
    fn push(&self, name: &str, image: &Image) {
        self.sh(&self.prepare_push(name, image));
    }

    /// Puts an image where skopeo can read it, and returns the script that pushes it from there.
    fn prepare_push(&self, name: &str, image: &Image) -> String {
        self.hub.put("staging", "next", image);
        format!(
            "skopeo copy -q --preserve-digests --src-tls-verify=false --dest-cert-dir trusted --authfile root.json \
            docker://{}/staging:next docker://{SERVICE}/{name}",
            self.hub.host()
        )
    }

    #[track_caller]
    fn pull_as_root(&self, name: &str, image: &Image) {
        self.pull(&format!("{SERVICE}/{name}"), "--authfile root.json", image);
    }

    fn pod_ids(&self) -> String {
        self.sh("kubectl get pods flotilla-0 flotilla-1 flotilla-2 -o jsonpath='{.items[*].metadata.uid}'")
    }

    /// Returns the machine's files that the DaemonSet may change, with their content.
    fn machine(&self) -> BTreeSet<(PathBuf, String)> {
        let files = files_below(&self.kubernetes.path("certs.d")).into_iter().chain([self.kubernetes.path("hosts")]);
        files.map(|file| (file.clone(), fs::read_to_string(file).unwrap_or_default())).collect()
    }

    /// Has kubelet pull an image. The generated images hold no program, so the pod never runs.
    #[track_caller]
    fn kubelet_pulls(&self, pod: &str, reference: &str) {
        self.sh(&format!("kubectl run {pod} --image {reference} --restart Never"));
        wait_for(&format!("kubelet to pull {reference}"), DEADLINE, || {
            self.sh(&format!("kubectl events --for pod/{pod}")).contains("Successfully pulled")
        });
        self.sh(&format!("kubectl delete pod {pod} --now"));
    }
}

/// Returns the script that runs a command as root in the first pod.
fn admin(command: &str) -> String {
    format!("kubectl exec flotilla-0 -- flotilla admin {command}")
}

/// Returns the commands of a section of `docs/kubernetes.md`, for the default namespace.
#[track_caller]
fn procedure<const N: usize>(heading: &str) -> [String; N] {
    let blocks = documented::blocks("kubernetes.md", heading);
    blocks.map(|block| block.replace(" -n flotilla", "").replace("deploy/helm/flotilla", r#""$CHART""#))
}

/// Sends every optional resource to the API server, and checks the references between them. The three custom resources
/// get definitions without a schema, because their operators are not installed.
fn check_optional_resources(kubernetes: &Kubernetes) {
    let kinds = [
        ("cert-manager.io", "Certificate"),
        ("monitoring.coreos.com", "ServiceMonitor"),
        ("monitoring.coreos.com", "PrometheusRule"),
    ];
    let definitions = kinds.map(|(group, kind)| {
        let plural = format!("{}s", kind.to_lowercase());
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.{group}")},
            "spec": {
                "group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
            },
        })
        .to_string()
    });
    fs::write(kubernetes.path("definitions.json"), definitions.join("\n")).unwrap();
    kubernetes.sh("kubectl create -f definitions.json; kubectl wait --for condition=Established -f definitions.json");
    let accepted = kubernetes.json(&format!(
        r#"helm template all "$CHART" --values '{EVERYTHING}' | kubectl apply --dry-run=server -o json -f -"#
    ));
    let resources = accepted["items"].as_array().unwrap();
    let of_kind = |kind: &'static str| resources.iter().filter(move |resource| resource["kind"] == kind);
    let spec = |kind| &of_kind(kind).next().unwrap_or_else(|| panic!("no {kind}"))["spec"];
    let selects = |selector: &Value, metadata: &Value| {
        selector["matchLabels"].as_object().unwrap().iter().all(|(key, value)| metadata["labels"][key] == *value)
    };

    let pod = &spec("StatefulSet")["template"];
    for selector in [&spec("PodDisruptionBudget")["selector"], &spec("NetworkPolicy")["podSelector"]] {
        assert!(selects(selector, &pod["metadata"]), "{selector}");
        assert!(!selects(selector, &spec("DaemonSet")["template"]["metadata"]), "{selector}");
        assert!(!selects(selector, &spec("Job")["template"]["metadata"]), "{selector}");
    }
    let clients = spec("NetworkPolicy")["ingress"][1]["from"].as_array().unwrap();
    assert!(selects(&clients.last().unwrap()["podSelector"], &spec("Job")["template"]["metadata"]));

    let monitor = spec("ServiceMonitor");
    let scraped: Vec<_> = of_kind("Service").filter(|it| selects(&monitor["selector"], &it["metadata"])).collect();
    let [scraped] = scraped[..] else { panic!("each pod must be scraped once: {scraped:?}") };
    let ports = scraped["spec"]["ports"].as_array().unwrap();
    assert!(ports.iter().any(|port| port["name"] == monitor["endpoints"][0]["port"] && port["port"] == 9100));
    assert!(spec("PrometheusRule")["groups"][0]["rules"].is_array());
    let dashboard = of_kind("ConfigMap").find_map(|map| map["data"]["flotilla.json"].as_str()).unwrap();
    assert!(serde_json::from_str::<Value>(dashboard).unwrap()["panels"].is_array());

    let relabelled = &monitor["endpoints"][0];
    assert_eq!(relabelled["interval"], "15s");
    assert!(relabelled["relabelings"].is_array() && relabelled["metricRelabelings"].is_array());

    let service = spec("Service");
    assert_eq!([&service["ports"][0]["nodePort"], &service["ports"][1]["nodePort"]], [30500, 30501]);
    assert_eq!([&service["clusterIP"], &service["loadBalancerSourceRanges"][0]], ["10.96.0.50", "10.1.0.0/16"]);
    let mirror = &spec("DaemonSet")["template"]["spec"];
    assert_eq!(mirror["priorityClassName"], "system-node-critical");
    assert_eq!(mirror["containers"][1]["resources"]["limits"]["memory"], "64Mi");
    let account = of_kind("ServiceAccount").find(|it| it["metadata"]["name"] == pod["spec"]["serviceAccountName"]);
    assert!(account.unwrap()["metadata"]["annotations"]["eks.amazonaws.com/role-arn"].is_string());

    // Kubernetes refuses to change selectors and claim templates, so they must not have the user's labels.
    for resource in resources {
        let labels = &resource["metadata"]["labels"];
        assert_eq!([&labels["example.com/owner"], &labels["app.kubernetes.io/name"]], ["platform", "flotilla"]);
        let fixed = json!([resource["spec"]["selector"], resource["spec"]["volumeClaimTemplates"]]).to_string();
        assert!(!fixed.contains("example.com/owner"), "{fixed}");
    }

    let volumes = pod["spec"]["volumes"].as_array().unwrap();
    assert!(volumes.iter().any(|volume| volume["secret"]["secretName"] == spec("Certificate")["secretName"]));
    assert!(spec("Certificate")["dnsNames"].as_array().unwrap().contains(&spec("Ingress")["rules"][0]["host"]));
}

#[test]
fn helm_install_gives_three_restricted_nodes_that_serve_a_pull() {
    let Some(site) = Site::start() else { return };
    check_optional_resources(&site.kubernetes);
    let (cached, own) = (Image::oci(1, &[300_000]), Image::oci(2, &[300_000]));
    site.hub.put("library/app", "v1", &cached);
    site.sh("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted");

    site.install("");

    site.sh("helm test flotilla");
    assert!(site.nodes().iter().all(|node| node["zone"] == "zone-1"));
    site.pull(&format!("{SERVICE}/docker-hub/library/app:v1"), "", &cached);
    site.pull("flotilla.default.svc.cluster.local:5001/library/app:v1", "", &cached);
    assert_eq!(site.hub.blob_gets(cached.layers()[0].digest()), 1);

    site.sh(&admin("repository create team/app"));
    site.push("team/app:v1", &own);
    let refusal = site.kubernetes.refusal(&format!("skopeo inspect --cert-dir trusted docker://{SERVICE}/team/app:v1"));
    assert!(refusal.contains("denied") || refusal.contains("unauthorized"), "{refusal}");
}

#[test]
#[ignore = "takes about five minutes"]
fn upgrades_scaling_a_lost_volume_and_a_reinstallation_lose_nothing() {
    let Some(site) = Site::start() else { return };
    site.install("--set 'templates.team.AppliedFor={CREATE_ON_PUSH}'");
    let mut pushed = Vec::new();
    let push_more = |pushed: &mut Vec<Image>| {
        let image = Image::oci(pushed.len() as u64, &[200_000; 6]);
        site.push(&format!("team/app:v{}", pushed.len()), &image);
        pushed.push(image);
    };
    let pull_all = |pushed: &[Image]| {
        for (version, image) in pushed.iter().enumerate() {
            site.pull_as_root(&format!("team/app:v{version}"), image);
        }
    };
    push_more(&mut pushed);

    // During a rolling upgrade no pull fails, and a majority accepts changes.
    let before = site.pod_ids();
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let upgrade = scope.spawn(|| {
            let upgrade = r#"helm upgrade flotilla "$CHART" --reuse-values --set config.pull.negative_seconds=6
                kubectl rollout status statefulset/flotilla"#;
            let output = site.kubernetes.command(upgrade).output();
            is_done.store(true, Ordering::Relaxed);
            output.unwrap()
        });
        let mut rounds = 0;
        while !is_done.load(Ordering::Relaxed) {
            pull_all(&pushed);
            site.push(&format!("team/app:round-{rounds}"), &pushed[0]);
            rounds += 1;
        }
        let output = upgrade.join().unwrap();
        assert!(output.status.success() && rounds > 10, "{rounds} rounds: {output:?}");
    });
    let after = site.pod_ids();
    assert!(before.split(' ').all(|id| !after.contains(id)), "every pod must be replaced");

    // Some of the blobs that five nodes accept are only on the two that then leave.
    site.upgrade("--set replicas=5");
    site.wait_for_nodes(5);
    (0..5).for_each(|_| push_more(&mut pushed));
    site.upgrade("--set replicas=3");
    assert_eq!(site.nodes().len(), 3);
    site.sh("kubectl wait --for delete pod/flotilla-3 pod/flotilla-4 --timeout 2m");
    pull_all(&pushed);
    assert_eq!(site.pod_ids(), after, "scaling restarts no other pod");

    // The removed nodes return with their old volumes, and a rollback drains them again.
    site.upgrade("--set replicas=5");
    site.wait_for_nodes(5);
    push_more(&mut pushed);
    site.sh("helm rollback flotilla");
    assert_eq!(site.nodes().len(), 3);
    site.sh("kubectl wait --for delete pod/flotilla-3 pod/flotilla-4 --timeout 2m");

    // The node that created the cluster loses its volume.
    let founder = site.nodes()[0]["nodeId"].clone();
    site.sh("kubectl delete pvc data-flotilla-0 --wait=false; kubectl delete pod flotilla-0");
    site.wait_for_nodes(3);
    assert!(site.nodes().iter().all(|node| node["nodeId"] != founder));
    pull_all(&pushed);

    let ca = fs::read(site.kubernetes.path("trusted/ca.crt")).unwrap();
    site.sh("helm uninstall flotilla; kubectl wait --for delete pod -l app.kubernetes.io/component=node --timeout 2m");
    site.install("");
    assert_eq!(fs::read(site.kubernetes.path("trusted/ca.crt")).unwrap(), ca);
    pull_all(&pushed);
}

#[test]
#[ignore = "takes over a minute"]
fn the_daemon_set_points_containerd_at_the_cache_and_restores_the_machine() {
    let Some(site) = Site::start() else { return };
    for (seed, name) in (1..).zip(["first", "second", "third"]) {
        site.hub.put(&format!("library/{name}"), "v1", &Image::oci(seed, &[300_000]));
    }
    // An operator has written one file by hand, and two with the command that the DaemonSet uses too.
    site.sh(&format!(
        "mkdir certs.d/quay.io; echo '# written by an operator' >certs.d/quay.io/hosts.toml
        '{}' mirror containerd --endpoint https://old.example.com --ecr-hosts ecr.example.com --write certs.d",
        crate::FLOTILLA
    ));
    let original = site.machine();

    site.install(r#"--set "mirror.enabled=true,mirror.hostsDir=$PWD/certs.d""#);
    site.sh("kubectl rollout status daemonset/flotilla-mirror");
    // The machine reaches no Docker Hub, so only the cache can have served these.
    site.kubelet_pulls("plain", "first:v1");
    site.kubelet_pulls("named", "flotilla.default.svc:5000/docker-hub/library/second:v1");

    // A rule with a login is closed to anonymous callers, so this pull needs the robot's key.
    site.sh(&format!(
        "kubectl create secret generic hub --from-literal username=me --from-literal password=secret
        AWS_SHARED_CREDENTIALS_FILE=credentials '{}' key create --pull-only --name machines --write robot.key \
            --repositories 'docker-hub/*' --expires 1d --endpoint https://{SERVICE} --ca-file trusted/ca.crt
        kubectl create secret generic robot --from-file credentials=robot.key",
        crate::FLOTILLA
    ));
    site.upgrade(
        "--set 'rules.docker-hub.loginSecret=hub,mirror.loginSecret=robot,mirror.registries={docker.io,quay.io}'",
    );
    site.sh("kubectl rollout status daemonset/flotilla-mirror");
    site.kubelet_pulls("robot", "third:v1");

    site.sh(
        "helm uninstall flotilla; kubectl wait --for delete pod -l app.kubernetes.io/component=mirror --timeout 2m",
    );
    assert_eq!(site.machine(), original);
}

#[test]
#[ignore = "takes over a minute"]
fn a_second_release_with_its_own_certificate_joins_as_another_region() {
    let Some(site) = Site::start() else { return };
    site.install("--set 'templates.team.AppliedFor={CREATE_ON_PUSH}'");
    let image = Image::oci(1, &[300_000]);
    site.push("team/app:v1", &image);

    site.sh(r#"kubectl create namespace eu
        kubectl get secret flotilla-keys -o jsonpath='{.data.bootstrap-secret}' | base64 -d >bootstrap-secret
        kubectl -n eu create secret generic keys --from-file bootstrap-secret --from-file credentials
        new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        $new -subj /CN=ca -keyout ca.key -out ca.crt
        $new -subj /CN=eu -CA ca.crt -CAkey ca.key -keyout tls.key -out tls.crt -addext basicConstraints=CA:FALSE \
            -addext subjectAltName=DNS:flotilla.eu.svc,DNS:flotilla.eu.svc.cluster.local
        cp ca.crt trusted/eu.crt
        kubectl -n eu create secret generic own --from-file ca.crt --from-file tls.crt --from-file tls.key
        helm install flotilla "$CHART" -n eu --values values.json --wait --set replicas=2,minReadySeconds=0 \
            --set existingSecret=keys,tls.mode=secret,tls.secretName=own \
            --set 'region.name=eu-west-1,region.join={flotilla-headless.default.svc.cluster.local:5100}'"#);
    site.wait_for_nodes(5);
    let in_europe = || site.nodes().iter().filter(|node| node["region"] == "eu-west-1").count();
    assert_eq!(in_europe(), 2);
    let europe = "flotilla.eu.svc.cluster.local:5000";
    // Helm waits for the pods, but kube-proxy refuses connections until it has learned of them.
    wait_for("the Service to reach a pod", DEADLINE, || {
        let mut curl = site.kubernetes.command(&format!("curl --fail --cacert ca.crt https://{europe}/readyz"));
        curl.output().unwrap().status.success()
    });
    site.sign_in(europe);
    site.pull(&format!("{europe}/team/app:v1"), "--authfile root.json", &image);

    // Both releases have a pod named flotilla-1, and only this one's node may leave.
    site.sh(r#"helm upgrade flotilla "$CHART" -n eu --reuse-values --set replicas=1"#);
    assert_eq!((site.nodes().len(), in_europe()), (4, 1));
}

#[test]
#[ignore = "takes over a minute"]
fn rules_and_logins_follow_the_values() {
    let Some(site) = Site::start() else { return };
    let rule = |prefix: &str| site.kubernetes.json(&admin(&format!("rule show {prefix} --json")));
    let description = r#"$(AWS_REGION) $$ `id` 'a' "b""#;
    let values = json!({
        "rules": {"docker-hub": {"loginSecret": "hub", "anonymous": true, "deny": ["evil/*"]}},
        "templates": {"team": {"AppliedFor": ["CREATE_ON_PUSH"], "Description": description}},
        "gates": {"team/": {"Severity": "HIGH"}},
        "extraResources": {"App": {"Type": "AWS::ECR::Repository", "Properties": {"RepositoryName": "own/app"}}},
    });
    fs::write(site.kubernetes.path("rules.json"), values.to_string()).unwrap();
    site.sh("kubectl create secret generic hub --from-literal username=me --from-literal 'password=a \"b\" $c'");

    site.install("--values rules.json");
    let hub = rule("docker-hub");
    assert!(hub["rule"]["credentialArn"].as_str().unwrap().contains("helm/docker-hub"), "{hub}");
    assert_eq!((&hub["options"]["deny"], &hub["options"]["anonymousAllowed"]), (&json!(["evil/*"]), &json!(true)));
    let templates = site.kubernetes.json(&admin("template list --json"));
    assert_eq!(templates["repositoryCreationTemplates"][0]["description"], description);
    site.sh(&admin("repository show own/app"));
    assert_eq!(site.kubernetes.json(&admin("repository gate team/ --json"))["refuseUnchecked"], true);
    site.sh(&admin("rule add gcr"));

    site.upgrade("--set-json 'rules.docker-hub.deny=[]'");
    assert_eq!(rule("docker-hub")["rule"]["createdAt"], hub["rule"]["createdAt"], "the rule must not be replaced");
    assert!(rule("docker-hub")["options"]["deny"].as_array().is_none_or(Vec::is_empty));

    site.sh(r#"helm upgrade flotilla "$CHART" --values values.json --set rules.quay=null,minReadySeconds=0 --wait"#);
    let rules = site.sh(&admin("rule list"));
    assert!(!rules.contains("quay") && rules.contains("gcr"), "only the chart's own rule is deleted: {rules}");
}
