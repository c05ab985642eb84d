//! Installs and changes the release with `helm template` and kubectl, which has neither `lookup` nor an order of hooks.

use std::fs;

use cluster_tests::Image;
use serde_json::{Value, json};

use super::{Site, admin, procedure};

impl Site {
    /// Renders and applies the chart as the manual says, and returns what kubectl prints.
    #[track_caller]
    fn apply(&self, more: &Value) -> String {
        fs::write(self.kubernetes.path("more.json"), more.to_string()).unwrap();
        let [apply] = procedure("Use Argo CD or kubectl");
        let values = "--values values.json --values more.json --set minReadySeconds=0";
        let team = "--set 'templates.team.AppliedFor={CREATE_ON_PUSH}'";
        self.sh(&apply.replace("--values values.yaml", &format!("{values} {team}")))
    }

    fn secrets(&self) -> String {
        self.sh("kubectl get secret flotilla-keys flotilla-ca flotilla-tls -o jsonpath='{.items[*].data}'")
    }
}

#[test]
#[ignore = "takes about four minutes"]
fn kubectl_applies_the_chart_again_and_with_other_replicas_and_rules() {
    let Some(site) = Site::start() else { return };
    site.sh("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted");
    site.apply(&json!({}));
    site.connect();
    let (secrets, pods) = (site.secrets(), site.pod_ids());

    let again = site.apply(&json!({}));
    assert!(!again.contains("created"), "{again}");

    // Values that return must be applied a second time.
    let is_offline = || site.kubernetes.json(&admin("rule show quay --json"))["options"]["offline"] == true;
    site.apply(&json!({"rules": {"quay": {"offline": true}}}));
    assert!(is_offline());
    site.apply(&json!({}));
    assert!(!is_offline());

    site.apply(&json!({"replicas": 5}));
    site.wait_for_nodes(5);
    let images = [0, 1, 2, 3].map(|seed| Image::oci(seed, &[200_000; 6]));
    for (version, image) in images.iter().enumerate() {
        site.push(&format!("team/app:v{version}"), image);
    }
    let shrink_to = |replicas: usize| {
        site.apply(&json!({"replicas": replicas}));
        assert_eq!(site.nodes().len(), replicas);
        site.sh(&format!("kubectl wait --for delete pod/flotilla-{replicas} pod/flotilla-4 --timeout 2m"));
        for (version, image) in images.iter().enumerate() {
            site.pull_as_root(&format!("team/app:v{version}"), image);
        }
    };
    shrink_to(3);
    assert_eq!((site.secrets(), site.pod_ids()), (secrets, pods));
    // The node that stays has no majority until the others have started again.
    shrink_to(1);

    // A new rule restarts the pod, and a new CA needs a new certificate.
    let rules = json!({"gcr": {"upstream": "gcr.io"}, "quay": null});
    site.apply(&json!({"replicas": 1, "rules": rules, "tls": {"authorities": ["ca", "ca-2"]}}));
    site.sh("kubectl rollout status statefulset/flotilla");
    let rules = site.sh(&admin("rule list"));
    assert!(rules.contains("gcr") && !rules.contains("quay"), "{rules}");
    assert_eq!(site.trust_the_chart(), 2);
    site.pull_as_root("team/app:v0", &images[0]);
}
