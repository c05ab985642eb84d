//! Tests a team's first day from end to end, with Chromium, a real identity provider and docker.

use std::{fs, process::Command};

use cluster_tests::{
    Content, Image,
    clients::{Docker, IdentityProvider, required, run},
    cluster::Builder,
};
use serde_json::{Value, json};

use super::{browser::chromium, fixture::script_input};
use crate::support::push;

#[test]
fn a_team_is_onboarded_by_clicks_and_its_member_finds_who_pulled() {
    let Some(browser) = chromium() else { return };
    let Some(docker) = required(Docker::start(), "docker with its dockerd, as root") else { return };
    let accounts: [(&str, &[&str]); 2] = [("admin", &["platform"]), ("member", &["everyone", "shop-developers"])];
    let Some(provider) = required(IdentityProvider::start(&accounts), "oidc-provider") else { return };
    let cluster = Builder::new(crate::FLOTILLA, 2).config(&provider.config()).start();
    cluster.node(0).run(&["role", "create", "admin", "--group", "platform", "--policy", "Administrator"]);
    let root = push::root(&cluster, 0);
    cluster.aws(0).ecr("CreateRepository", &json!({"repositoryName": "shop-rival/cart"}));
    push::image(&root, "shop-rival/cart", "v1", &Image::oci(4400, &[100]));
    assert_eq!(root.get("/v2/shop-rival/cart/manifests/v1").status, 200);

    let image = |request: &[Value]| format!("{}/{}", cluster.node(0).host(), request[1].as_str().unwrap());
    let mut seeds = 4401..;
    let input = script_input(&cluster, json!({"issuer": provider.issuer()}));
    browser.run("onboarding.js", &input, |request| match request[0].as_str().unwrap() {
        "bash" => {
            let mut bash = Command::new("bash");
            bash.env("DOCKER_HOST", docker.address()).env("DOCKER_CONFIG", docker.config());
            run(bash.args(["-ec", request[1].as_str().unwrap()])).into()
        }
        "docker push" => {
            let layer = Content::layer("file", seeds.next().unwrap(), request[2].as_u64().unwrap() << 10);
            push_refusal(&docker, &image(request), &layer).into()
        }
        "docker pull" => docker.run(&["pull", &image(request)]).into(),
        other => panic!("the script asks for {other}"),
    });
}

/// Pushes an image with one layer, and returns docker's message if that fails. Docker then forgets the image, so that a
/// pull has to download it.
fn push_refusal(docker: &Docker, image: &str, layer: &Content) -> Option<String> {
    let file = docker.folder().join("layer.tar");
    fs::write(&file, layer.bytes()).unwrap();
    docker.run(&["import", file.to_str().unwrap(), image]);
    let pushed = docker.command(&["push", image]).output().unwrap();
    docker.run(&["rmi", image]);
    (!pushed.status.success()).then(|| String::from_utf8_lossy(&pushed.stderr).into_owned())
}
