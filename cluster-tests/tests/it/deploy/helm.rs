//! Checks the Helm chart without a cluster. `helm_cluster` installs it.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::{Command, Output},
};

use cluster_tests::{
    Upstream,
    clients::{GO_ENVIRONMENT, Tool, installed, required, run},
    kubernetes::chart,
    process::Builder,
};
use serde_json::json;
use tempfile::TempDir;

/// Values that turn on every optional resource.
pub(super) const EVERYTHING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/deploy/helm/everything.yaml");

fn helm(tool: &Tool, verb: &str, home: &Path) -> Command {
    let mut command = Command::new(&tool.0);
    command.env_clear().envs(GO_ENVIRONMENT).env("HOME", home).arg(verb).arg(chart());
    command
}

fn render(tool: &Tool, values: &str, options: &[&str]) -> Output {
    let home = TempDir::new().unwrap();
    let file = home.path().join("values.yaml");
    fs::write(&file, values).unwrap();
    let mut command = helm(tool, "template", home.path());
    command.args(["--set", "image.repository=flotilla", "--values"]).arg(file).args(options).output().unwrap()
}

fn rendered(tool: &Tool, values: &str, template: &str) -> String {
    let output = render(tool, values, &["--show-only", &format!("templates/{template}")]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn the_chart_passes_lint_and_has_the_version_of_the_program() {
    let Some(tool) = required(installed("helm"), "helm") else { return };
    let home = TempDir::new().unwrap();
    for values in [["--set", "image.repository=flotilla"], ["--values", EVERYTHING]] {
        run(helm(&tool, "lint", home.path()).arg("--strict").args(values));
    }
    let description = fs::read_to_string(chart().join("Chart.yaml")).unwrap();
    for key in ["version", "appVersion"] {
        assert!(description.contains(&format!("\n{key}: {}\n", env!("CARGO_PKG_VERSION"))), "{description}");
    }
}

#[test]
fn wrong_values_are_refused_with_their_name() {
    let Some(tool) = required(installed("helm"), "helm") else { return };
    for (values, message) in [
        ("replica: 3", "'replica' not allowed"),
        ("replicas: 0", "/replicas"),
        ("persistence: {size: 50}", "/persistence/size"),
        ("tls: {mode: none}", "/tls/mode"),
        ("tls: {mode: secret}", "needs tls.secretName"),
        ("tls: {secretName: mine}", "only with tls.mode=secret"),
        ("tls: {mode: certManager}", "tls.issuerRef.name"),
        ("rules: {mine: {mirror: true}}", "missing property 'upstream'"),
        ("rules: {'a b': {upstream: quay.io}}", "'a b'"),
        ("rules: {quay: {deny: ['a --offline']}}", "/rules/quay/deny/0"),
        ("templates: {team: {Description: x}}", "missing property 'AppliedFor'"),
        ("gates: {team/: {ReportOnly: true}}", "missing property 'Severity'"),
        ("config: {node: {name: n1}}", "the chart sets config.node.name"),
        ("mirror: {hostsDir: /etc}", "/mirror/hostsDir"),
        ("service: {type: LoadBalancer}", "set anonymousPull.networks"),
        ("ingress: {enabled: true, host: cache.example.com}", "set anonymousPull.networks"),
        ("{ingress: {enabled: true}, anonymousPull: {enabled: false}}", "needs ingress.host"),
        ("{mirror: {enabled: true}, anonymousPull: {enabled: false}}", "set mirror.loginSecret"),
        ("{agent: {enabled: true}, anonymousPull: {enabled: false}}", "set mirror.loginSecret"),
        ("agent: {cacheSize: 10Gi}", "/agent/cacheSize"),
        ("agent: {cacheDir: /var}", "/agent/cacheDir"),
        ("agent: {enabled: true, port: null}", "--reset-then-reuse-values"),
        ("region: {join: ['a.example.com:5100']}", "needs existingSecret"),
        ("reporter: {enabled: true, cluster: prod}", "reporter.loginSecret"),
        ("reporter: {cluster: 'a b'}", "/reporter/cluster"),
        ("tls:", "missing property 'tls'"),
        ("region: {dr: true}", "needs region.join"),
        ("service: {nodePort: 30500}", "need service.type NodePort"),
        ("service: {loadBalancerSourceRanges: [10.0.0.0/8]}", "needs service.type=LoadBalancer"),
        ("serviceAccount: {annotations: {a: b}}", "needs serviceAccount.create"),
        ("tls: {authorities: [keys]}", "/tls/authorities/0"),
        ("bucket: {url: images}", "/bucket/url"),
        ("backup: {to: 's3://a/b'}", "backup.to needs backup.passphraseSecret"),
        ("restore: {from: 's3://a/b'}", "restore.from needs backup.passphraseSecret"),
        ("restore: {at: 5}", "needs restore.from"),
    ] {
        let output = render(&tool, values, &[]);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(message), "{values}: {error}");
    }
    let home = TempDir::new().unwrap();
    let without_image = helm(&tool, "template", home.path()).output().unwrap();
    assert!(String::from_utf8_lossy(&without_image.stderr).contains("set image.repository"));
}

#[test]
fn a_key_whose_entries_are_commented_out_counts_as_empty() {
    let Some(tool) = required(installed("helm"), "helm") else { return };
    let values = "{hosts: , extraResources: , config: , podLabels: , tls: {issuerRef: }, region: {join: }, \
        networkPolicy: {enabled: true, peers: }, monitoring: {labels: }, agent: {enabled: true}, \
        mirror: {registries: , nodeSelector: }}";
    let short = "{networkPolicy: {enabled: true}, agent: {enabled: true}}";
    for template in ["configmap.yaml", "statefulset.yaml", "mirror.yaml", "networkpolicy.yaml"] {
        assert_eq!(rendered(&tool, values, template), rendered(&tool, short, template));
    }
}

#[test]
fn an_address_and_a_backups_schedule_take_effect_wherever_they_are_given() {
    let Some(tool) = required(installed("helm"), "helm") else { return };
    let text = rendered(&tool, "{hosts: [10.1.2.3], tls: {mode: certManager, issuerRef: {name: a}}}", "tls.yaml");
    assert!(
        text.contains(r#"ipAddresses: ["127.0.0.1","10.1.2.3"]"#) && text.matches("10.1.2.3").count() == 1,
        "{text}"
    );
    let values = "{backup: {keep: 7, passphraseSecret: a}, config: {backup: {to: 's3://abc/d'}}}";
    assert!(rendered(&tool, values, "configmap.yaml").contains("keep = 7"));
}

#[test]
fn the_agents_take_the_place_of_the_mirror_in_one_daemon_set() {
    let Some(tool) = required(installed("helm"), "helm") else { return };
    let daemon_set = |values| rendered(&tool, values, "mirror.yaml");
    // Values that are reused from chart 0.2.0 have no `agent`.
    let mirror = daemon_set("{mirror: {enabled: true}, agent: null}");
    let agent = daemon_set("agent: {enabled: true}");
    assert_eq!(daemon_set("{agent: {enabled: true}, mirror: {enabled: true}}"), agent);
    let identity = |text: &str| text.split_once("  template:").unwrap().0.to_owned();
    assert_eq!(identity(&mirror), identity(&agent));
    assert!(agent.contains("hostNetwork: true") && !mirror.contains("hostNetwork"));
    assert!(!agent.contains("containerPort"), "a declared port would keep the new pod off the old one's machine");
}

#[test]
fn a_rendering_is_repeatable_and_other_values_give_the_jobs_other_names() {
    let Some(tool) = required(installed("helm"), "helm") else { return };
    let text = |values| String::from_utf8(render(&tool, values, &[]).stdout).unwrap();
    let jobs = |text: &str| {
        let jobs = text.split("\n---\n").filter(|resource| resource.contains("\nkind: Job\n"));
        BTreeSet::from_iter(jobs.map(|job| job.lines().find(|line| line.starts_with("  name:")).unwrap().to_owned()))
    };
    let first = text("{}");
    assert_eq!(text("{}"), first);
    assert_eq!(jobs(&first).len(), 4);
    for values in ["replicas: 5", "rules: {quay: {offline: true}}"] {
        let changed = jobs(&text(values));
        assert!(changed.len() == 4 && changed.is_disjoint(&jobs(&first)), "{values}: {changed:?}");
    }
}

#[test]
fn a_reporter_for_another_cluster_may_only_list_and_needs_nothing_of_the_release() {
    let Some(tool) = required(installed("helm"), "helm") else { return };
    let values = "reporter: {enabled: true, cluster: prod, loginSecret: mine, endpoint: 'https://cache.example.com'}";
    let text = rendered(&tool, values, "reporter.yaml");
    let ends_of = |key| BTreeSet::from_iter(text.lines().filter_map(|line| Some(line.split_once(key)?.1)));
    assert_eq!(ends_of("verbs: "), ["[list]}"].into());
    assert_eq!(ends_of("secretName: "), [r#""mine""#].into());
    assert!(text.contains("https://cache.example.com"), "{text}");
}

#[test]
fn a_gate_becomes_a_resource_of_the_stack() {
    let Some(tool) = required(installed("helm"), "helm") else { return };
    let values = "gates: {docker-hub/: {Severity: HIGH}, team/: {Severity: NONE, Signers: [{ProfileName: release}]}}";
    let job = rendered(&tool, values, "hook-apply.yaml").replace('\\', "");
    assert!(job.contains(r#""Scope":"team/","Severity":"NONE","Signers":[{"ProfileName":"release"}]"#), "{job}");
    let gate = r#"{"Properties":{"Scope":"docker-hub/","Severity":"HIGH"},"Type":"Flotilla::Registry::Gate"}"#;
    assert!(job.contains(gate), "{job}");
}

#[test]
fn config_values_keep_their_types_and_override_the_chart() {
    let Some(tool) = required(installed("helm"), "helm") else { return };
    let values = r#"
        config:
          storage: {max_bytes: 900000000000}
          peer: {loss_tolerance: 0.05}
          events: {file: "a \"b\"\\\n{{ c }}"}
          access: {anonymous: {pull: false}, oidc: [{issuer: "https://a.example.com", audience: b}]}
    "#;
    let text = rendered(&tool, values, "configmap.yaml");
    for expected in [
        "max_bytes = 900000000000\n",
        "loss_tolerance = 0.05\n",
        r#"file = "a \"b\"\\\n{{ c }}""#,
        r#""pull" = false"#,
        r#"oidc = [{ "audience" = "b", "issuer" = "https://a.example.com" }]"#,
    ] {
        assert!(text.contains(expected), "{expected} is not in {text}");
    }
}

#[test]
fn only_a_change_that_is_not_routine_restarts_the_pods() {
    let Some(tool) = required(installed("helm"), "helm") else { return };
    let pod = |values| rendered(&tool, values, "statefulset.yaml").split_once("  template:").unwrap().1.to_owned();
    let default = pod("{}");
    for values in ["replicas: 1", "replicas: 5", "rules: {quay: {offline: true}}", "agent: {enabled: true}"] {
        assert_eq!(pod(values), default, "{values}");
    }
    assert_eq!(pod(ROUTINE), default);
    assert_eq!(pod("backup: {passphraseSecret: a, to: 's3://abc/d', keep: 3}"), pod("backup: {passphraseSecret: a}"));
    for values in [
        "config: {log: {level: debug}}",
        "config: {upstream: {concurrency: 9}}",
        "config: {access: {anonymous: {create_repositories: false}}}",
    ] {
        assert_ne!(pod(values), default, "{values}");
    }
}

/// Values for all keys that nodes take from the ConfigMap.
const ROUTINE: &str = "
    config:
      rules: {allowed_upstreams: [a.example]}
      upstream: {hosts: {a.example: {ca_file: /only/in/the/nodes}}}
      limits: {principal: {misses_per_minute: 5}}
      access: {anonymous: {misses_per_minute: 0}, oidc: [{issuer: 'https://a.example', audience: b}]}
      backup: {keep: 3}
";

#[test]
fn an_upgrade_checks_the_keys_that_restart_no_pod() {
    let Some(tool) = required(installed("helm"), "helm") else { return };
    for (values, code) in [(ROUTINE.to_owned(), 0), (ROUTINE.replace("keep: 3", "keep: 0"), 2)] {
        let job = rendered(&tool, &values, "hook-scale.yaml");
        let line = job.lines().skip_while(|line| !line.ends_with("name: LIVE_CONFIG")).nth(1).unwrap();
        let live: String = serde_json::from_str(line.split_once("value: ").unwrap().1).unwrap();
        let home = TempDir::new().unwrap();
        let mut step = Command::new("/bin/sh");
        step.arg(chart().join("files/hooks.sh")).arg("drain").current_dir(home.path()).env_clear();
        step.env("PATH", Path::new(crate::FLOTILLA).parent().unwrap()).env("FLOTILLA_ENDPOINT", "not a URL");
        let output = step.env("LIVE_CONFIG", live).env("IS_SHRINKING", "false").output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!((output.status.code(), error.contains("backup.keep")), (Some(code), code == 2), "{error}");
    }
}

#[test]
fn a_failed_apply_gives_a_new_rule_its_options_and_opens_no_earlier_one() {
    let node = Builder::new(crate::FLOTILLA).start();
    node.run(&["rule", "create", "old", "ghcr.io", "--allow", "base/*", "--anonymous"]);
    let properties = json!({"EcrRepositoryPrefix": "new", "UpstreamRegistryUrl": "quay.io"});
    let template = json!({"Resources": {
        "Rule": {"Type": "AWS::ECR::PullThroughCacheRule", "Properties": properties},
        "Gate": {"Type": "Flotilla::Registry::Gate", "Properties": {"Scope": "missing", "Severity": "HIGH"}},
    }});
    let mut step = Command::new("/bin/sh");
    step.arg(chart().join("files/hooks.sh")).arg("apply").current_dir(node.folder()).env_clear();
    step.env("PATH", Path::new(crate::FLOTILLA).parent().unwrap()).env("FLOTILLA_ENDPOINT", node.endpoint());
    step.env("AWS_SHARED_CREDENTIALS_FILE", node.folder().join("credentials")).env("LOGINS", "");
    step.env("TEMPLATE", template.to_string())
        .env("RULE_OPTIONS", "old --no-allow --anonymous=false\nnew --allow=base/*");
    let output = step.output().unwrap();
    assert!(!output.status.success(), "{output:?}");
    for prefix in ["old", "new"] {
        assert!(node.run(&["rule", "show", prefix]).contains("base/*"), "{prefix}: {output:?}");
    }
    let is_open = || {
        let old: serde_json::Value = serde_json::from_str(&node.run(&["rule", "show", "old", "--json"])).unwrap();
        old["options"]["anonymousAllowed"] == true
    };
    assert!(is_open());
    assert!(!step.env("LOGINS", "helm/old/1 missing Login").output().unwrap().status.success());
    assert!(!is_open(), "a rule must close before its login is stored");
}

#[test]
fn a_restore_goes_through_the_proxy_of_the_backups() {
    let Some(tool) = required(installed("helm"), "helm") else { return };
    let (proxy, home) = (Upstream::start(), TempDir::new().unwrap());
    let values = json!({
        "backup": {"to": "s3://abc/d", "passphraseSecret": "p", "endpoint": "http://bucket.invalid", "region": "a"},
        "restore": {"from": "s3://abc/d"},
        "config": {"upstream": {"http_proxy": proxy.url(), "no_proxy": ["a.invalid", "b.invalid"]}},
    });
    let pod = rendered(&tool, &values.to_string(), "statefulset.yaml");
    let variables = pod
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- {name: ")?.strip_suffix("\"}")?.split_once(", value: \""));
    let mut restore = Command::new(crate::FLOTILLA);
    restore.args(["restore", "--from", "s3://abc/d", "--data", "data"]).current_dir(home.path()).env_clear();
    restore.envs(variables.filter(|(name, _)| name.contains("_BUCKET_") || name.contains("_UPSTREAM_")));
    let output = restore.envs([("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")]).output().unwrap();
    assert!(!proxy.requests().is_empty(), "{output:?}");
}
