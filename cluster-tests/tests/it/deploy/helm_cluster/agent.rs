//! Runs the chart's agents under a real kubelet. The machine reaches no Docker Hub, so only the cache can serve a pull.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use cluster_tests::{Content, Image, clients::find, wait_for};

use super::{DEADLINE, Site};
use crate::support::common::StopOnDrop;

const OWN_NAME: &str = "flotilla.default.svc:5000/docker-hub/library";
const LAYER_BYTES: u64 = 300_000;

impl Site {
    fn install_one_node(&self, options: &str) {
        self.hub.put("library/steady", "v1", &Image::oci(4200, &[LAYER_BYTES]));
        let values = r#"--values values.json --set "replicas=1,mirror.hostsDir=$PWD/certs.d""#;
        self.sh(&format!(r#"helm install flotilla "$CHART" {values} {options}"#));
        self.wait_for_one_pod();
    }

    /// Waits until the DaemonSet's current pod is ready and its predecessor has gone.
    fn wait_for_one_pod(&self) {
        self.sh("kubectl rollout status daemonset/flotilla-mirror");
        wait_for("the old pod to stop", DEADLINE, || {
            self.sh("kubectl get pods -o name -l app.kubernetes.io/component=mirror").lines().count() == 1
        });
    }

    /// Returns the bytes of blobs that the agent has received, or `None` if it does not answer.
    fn agent_received_bytes(&self) -> Option<u64> {
        let output = self.kubernetes.command("curl -fsS http://127.0.0.1:5000/metrics").output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        let series = text.lines().filter(|line| line.starts_with("flotilla_agent_received_bytes_total{"));
        let values = series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap());
        output.status.success().then(|| values.sum())
    }

    /// Has kubelet pull a new image below `prefix`, and checks that its layer passed through the agent.
    #[track_caller]
    fn kubelet_pulls_through_the_agent(&self, prefix: &str, seed: u64) {
        let name = format!("app-{seed}");
        self.hub.put(&format!("library/{name}"), "v1", &Image::oci(seed, &[LAYER_BYTES]));
        wait_for("the agent", DEADLINE, || self.agent_received_bytes().is_some());
        let before = self.agent_received_bytes().unwrap();
        self.kubelet_pulls(&name, &format!("{prefix}/{name}:v1"));
        assert!(self.agent_received_bytes().unwrap() >= before + LAYER_BYTES, "{prefix}: the pull bypassed the agent");
    }

    /// Upgrades the release while containerd pulls under a plain name and the registry's own. Unlike kubelet, `ctr`
    /// does not repeat a failed pull.
    #[track_caller]
    fn upgrade_while_pulling(&self, options: &str) {
        let pull = format!(
            "for image in docker.io/library/steady:v1 {OWN_NAME}/steady:v1; do
                nsenter --mount --target $MACHINE ctr content fetch --hosts-dir $PWD/certs.d $image
                nsenter --mount --target $MACHINE ctr images remove --sync $image
            done"
        );
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                let _stop = StopOnDrop(&is_done);
                self.upgrade(&format!("--no-hooks {options}"));
                self.wait_for_one_pod();
            });
            let mut rounds = 0;
            while !is_done.load(Ordering::Relaxed) {
                self.sh(&pull);
                rounds += 1;
            }
            self.sh(&pull);
            assert!(rounds > 3, "{options}: only {rounds} rounds of pulls ran during the upgrade");
        });
    }

    fn uninstall(&self) {
        self.sh("helm uninstall flotilla
            kubectl wait --for delete pod -l app.kubernetes.io/component=mirror --timeout 2m");
    }
}

#[test]
fn a_pod_starts_through_the_agent_and_an_upgrade_fails_no_pull() {
    let Some(site) = Site::start() else { return };
    let busybox = fs::read(find("busybox").unwrap().0).unwrap();
    let layer = Content::files(&[("echo", 0o755, busybox.into())]);
    site.hub.put("library/hello", "v1", &Image::of_layers(4201, vec![layer.clone()]));
    let original = site.machine();

    site.install_one_node("--set agent.enabled=true");
    wait_for("the agent", DEADLINE, || site.agent_received_bytes().is_some());
    site.sh("kubectl run hello --image hello:v1 --restart Never --command -- /echo started
        kubectl wait --for jsonpath={.status.phase}=Succeeded pod/hello --timeout 2m");
    assert_eq!(site.sh("kubectl logs hello"), "started");
    assert!(site.agent_received_bytes().unwrap() >= layer.len(), "the pull bypassed the agent");
    let command = site.sh("kubectl exec daemonset/flotilla-mirror -c agent -- ps -o user,args");
    assert!(command.lines().any(|line| line.starts_with("flotilla") && line.contains("--zone zone-1")), "{command}");

    site.upgrade_while_pulling("--set agent.cacheSize=1GiB,agent.uploadLimit=50MiB");
    site.kubelet_pulls_through_the_agent(OWN_NAME, 4202);

    site.uninstall();
    assert_eq!(site.machine(), original);
}

#[test]
#[ignore = "takes about a minute"]
fn switching_between_mirror_and_agent_and_a_broken_agent_fail_no_pull() {
    let Some(site) = Site::start() else { return };
    site.sh("for host in _default quay.io; do
            mkdir certs.d/$host; echo '# written by an operator' >certs.d/$host/hosts.toml
        done");
    let original = site.machine();
    // A killed pod of chart 0.2.0 has left its changes behind.
    site.sh("echo '10.96.0.9 flotilla.default.svc # added by the Flotilla chart for flotilla.default.svc' >>hosts
        cd certs.d/quay.io; mv hosts.toml hosts.toml.before-chart; touch hosts.toml flotilla-chart");
    site.install_one_node("--set mirror.enabled=true");

    site.upgrade_while_pulling("--set 'agent.enabled=true,mirror.registries={docker.io,quay.io}'");
    site.kubelet_pulls_through_the_agent("docker.io/library", 4210);
    let default = fs::read_to_string(site.kubernetes.path("certs.d/_default/hosts.toml")).unwrap();
    assert_eq!(default, "# written by an operator\n", "a folder that the values no longer name must be restored");

    // A successor that stops first, as in a rollback, removes the files and the name.
    let configured = site.machine();
    site.sh("rm -r certs.d/docker.io; echo '127.0.0.1 localhost node' >hosts");
    wait_for("the pod to restore its changes", DEADLINE, || site.machine() == configured);

    // The API server has this port, so the agent cannot start.
    site.upgrade_while_pulling("--set agent.peerPort=6443");
    assert_eq!(site.agent_received_bytes(), None);
    site.hub.put("library/other", "v1", &Image::oci(4211, &[LAYER_BYTES]));
    site.kubelet_pulls("other", "other:v1");

    site.upgrade_while_pulling("--set agent.enabled=false");
    let hosts = fs::read_to_string(site.kubernetes.path("certs.d/docker.io/hosts.toml")).unwrap();
    assert!(!hosts.contains("127.0.0.1"), "{hosts}");

    site.uninstall();
    assert_eq!(site.machine(), original);
}
