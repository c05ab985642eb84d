//! An operator goes from a refused pull to the rollout of the fix: by clicks, and then on the command line.

use cluster_tests::{Agent, Image, agent, scanning::images, wait_for_some};
use serde_json::{Value, json};

use super::{browser::chromium, fixture::script_input};
use crate::{
    scanning::fixture::Fixture,
    support::common::{APP, WAIT_TIMEOUT, client, manifest_path, pull},
};

/// Returns an image without findings, with a layer that is large enough for agents to share.
fn fixed(seed: u64) -> Image {
    let program = images::layer(&[("opt/app", &seed.to_string().repeat(500_000))]);
    Image::of_layers(seed, vec![images::debian("12.1", &[images::NEW_GLIBC]), program])
}

#[test]
fn an_operator_follows_a_refused_pull_to_its_package_and_rolls_out_the_fix() {
    let Some(browser) = chromium() else { return };
    let Some(site) = Fixture::start(1, "") else { return };
    let endpoints = [site.cluster.node(0).endpoint().to_owned()];
    let agents: [Agent; 3] = std::array::from_fn(|_| agent::Builder::new(crate::FLOTILLA, &endpoints).start());
    for (tag, image) in [("1", images::with_old_glibc(1)), ("2", fixed(2)), ("3", fixed(3))] {
        site.hub.put("library/app", tag, &image);
    }
    site.scan("team/orders", &images::with_old_glibc(4));
    site.scan("team/small", &Image::of_layers(5, vec![images::alpine()]));
    let workloads = json!([{"namespace": "shop", "kind": "Deployment", "name": "orders", "running": true}]);
    let running = json!([{"image": format!("{}/team/orders", site.cluster.node(0).host()), "workloads": workloads}]);
    site.aws().flotilla("ReportImagesInUse", &json!({"clusterName": "prod", "complete": true, "images": running}));
    site.must("gate create docker-hub/ --severity critical");
    assert_eq!(client(site.cluster.node(0)).get(&manifest_path(APP, "1")).status, 403);

    let deploy = |machine: usize, seed: u64| pull(&agents[machine].client(), APP, &seed.to_string(), &fixed(seed));
    browser.run("incident.js", &script_input(&site.cluster, json!({"repository": APP})), |request| {
        deploy(request[1].as_u64().unwrap() as usize, 2);
        Value::Null
    });
    on_the_command_line(&site, |machine| deploy(machine, 3));
}

fn on_the_command_line(site: &Fixture, deploy: impl Fn(usize)) {
    let says = |line: &str, code: i32, expected: &[&str]| {
        let (found, text) = site.run(line);
        assert!(found == code && expected.iter().all(|part| text.contains(part)), "{line}: exit {found}: {text}");
        text
    };
    says("status --check", 1, &["warning: no backup", "critical findings in docker-hub/library/app, team/orders"]);
    says("status --check --ignore backups,findings", 0, &["hit ratio"]);

    let failed = says("pulls --failed", 0, &["anonymous", "127.0.0.1", &format!("{APP}:1")]);
    let is_advice = |line: &&str| line.contains("flotilla explain") && line.contains(":1 ");
    let explain = failed.lines().find(is_advice).unwrap().trim().trim_start_matches("flotilla ");
    let (code, explained) = site.run(explain);
    assert!(code >= 10 && explained.contains("CVE-2023-4911") && explained.contains("'docker-hub/'"), "{explained}");

    let (package, _, version) = images::OLD_GLIBC;
    says(&format!("image show {APP}:1 --packages"), 0, &[package, version]);
    let search = format!("image affected --package {package} --version {version} --wait");
    let affected = says(&search, 0, &[APP, "team/orders", "prod: shop/Deployment/orders"]);
    assert!(!affected.contains("team/small"), "{affected}");

    site.must(&format!("cache warm {APP}:3"));
    for done in 1..=3 {
        deploy(done - 1);
        let expected = [format!("{APP}:3"), "agents".to_owned(), format!("{done} of {done}")];
        wait_for_some("the rollout to show another agent", WAIT_TIMEOUT, || {
            site.must("rollout list").lines().position(|line| expected.iter().all(|part| line.contains(part)))
        });
    }

    let is_refused = || site.must("rollout list").lines().any(|it| it.contains("app:3") && it.contains("refused"));
    assert!(!is_refused());
    site.must(&format!("image block {APP}:3 --reason leak"));
    assert_eq!(client(site.cluster.node(0)).get(&manifest_path(APP, "3")).status, 403);
    assert!(is_refused(), "a rollout that a block halts must not look done");
}
