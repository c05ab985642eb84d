//! Real clients push an image again after its layer was lost. None may report success and leave the layer missing.

use std::{fs, process::Command};

use cluster_tests::{
    Content, Image, Upstream,
    clients::{Containerd, Cosign, installed, required, run},
    upstream::{Fault, On, Times},
};

use crate::{
    registries::sending::fixture::{FIRST, Site},
    support::{
        common::{DOCKER_HUB, blob_path, create_rule, manifest_path},
        damage::{blob_file, intact_copies},
    },
};

const APP: &str = "team/app";

#[test]
fn clients_that_send_a_password_replace_a_lost_layer() {
    assert_clients_replace_lost_layers(false);
}

#[test]
fn clients_that_begin_as_anonymous_pullers_replace_a_lost_layer() {
    assert_clients_replace_lost_layers(true);
}

fn assert_clients_replace_lost_layers(allows_anonymous: bool) {
    let tools = ["oras", "crane", "skopeo", "helm"].map(|name| required(installed(name), name));
    let [Some(oras), Some(crane), Some(skopeo), Some(helm)] = tools else { return };
    let Some(containerd) = required(Containerd::start(), "containerd, as root") else { return };
    let Some(home) = required(Cosign::with_new_key(), "cosign") else { return };
    let (source, anonymous) = (Upstream::start(), allows_anonymous.to_string());
    let site = Site::start_with(FIRST, 1, &[], |builder| {
        builder.env("FLOTILLA_ACCESS_ANONYMOUS_PULL", &anonymous).upstream(DOCKER_HUB, &source)
    });
    let (aws, node) = (site.aws(), site.client());
    home.log_in(site.host(), &aws.access_key_id, &aws.secret);
    let command = |line: &str, image: &Image| -> Command {
        let line = line.replace("FROM", &format!("{}/app", source.host())).replace("HOST", site.host());
        let line = line.replace("DIGEST", image.digest()).replace("KEY", &aws.access_key_id);
        let mut words = line.split(' ').map(|word| word.replace(":SECRET", &format!(":{}", aws.secret)));
        let mut command = match words.next().unwrap().as_str() {
            "oras" => home.beside(&oras),
            "crane" => home.beside(&crane),
            "skopeo" => home.beside(&skopeo),
            "helm" => home.beside(&helm),
            _ => containerd.command(&[]),
        };
        command.args(words);
        command
    };
    let lose_layer = |seed: u64| {
        let image = Image::oci(seed, &[900]);
        site.push(APP, "v1", &image);
        fs::remove_file(blob_file(&site.cluster, 0, &image.layers()[0])).unwrap();
        image
    };

    // A password does not say what oras is about to do, so its first attempt at an image is refused.
    let oras_attempts = if allows_anonymous { 1 } else { 2 };
    let ctr_push = "ctr images push --plain-http --user KEY:SECRET HOST/team/app:v1 FROM:v1";
    let sync = "skopeo sync --preserve-digests -s docker -d docker --src-tls-verify=false --dest-tls-verify=false \
                FROM:v1 HOST/team";
    let pushes = [
        ("crane copy FROM:v1 HOST/team/app:v1", 1, false),
        (sync, 1, false),
        ("oras cp --from-plain-http --to-plain-http FROM@DIGEST HOST/team/app", oras_attempts, false),
        ("oras cp --from-plain-http --to-plain-http FROM:v1 HOST/team/app:v1", oras_attempts, false),
        ("oras cp --from-plain-http --to-plain-http FROM:v1 HOST/team/app:v2", 1, true),
        (ctr_push, 1, false),
        (ctr_push, 1, true),
    ];
    let mut failures = Vec::new();
    for (seed, (line, attempts, is_new_image)) in (7_100..).zip(pushes) {
        let base = lose_layer(seed);
        let image = if is_new_image { Image::of_layers(seed + 100, base.layers().to_vec()) } else { base };
        source.put("app", "v1", &image);
        if line == ctr_push {
            run(&mut command("ctr content fetch --plain-http FROM:v1", &image));
        }
        let mut outputs = (0..attempts).map(|_| command(line, &image).output().unwrap());
        let is_done = outputs.any(|output| output.status.success());
        // The node may still serve the layer from its open file.
        let is_back = intact_copies(&site.cluster, &image.layers()[0]) == [0];
        if !(is_done && is_back) {
            failures.push(format!("{line} (new image: {is_new_image}): succeeded {is_done}, replaced {is_back}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");

    let (none, helm_push) = (Image::oci(0, &[]), "helm push --plain-http shop-0.1.0.tgz oci://HOST/team");
    ["helm create shop", "helm package shop", helm_push].iter().for_each(|line| _ = run(&mut command(line, &none)));
    let chart = Content::from_bytes(fs::read(home.public_key().with_file_name("shop-0.1.0.tgz")).unwrap());
    fs::remove_file(blob_file(&site.cluster, 0, &chart)).unwrap();
    assert!((0..2).any(|_| command(helm_push, &none).output().unwrap().status.success()), "helm keeps failing");
    assert_eq!(intact_copies(&site.cluster, &chart), [0]);

    // A deletion asks the same question as a push, and must not take the image for absent.
    let deletions = [
        ("oras manifest delete --plain-http --force HOST/team/app@DIGEST", true),
        ("oras manifest delete --plain-http --force HOST/team/app:v1", true),
        ("skopeo delete --tls-verify=false docker://HOST/team/app:v1", allows_anonymous),
    ];
    for (seed, (line, can_delete)) in (7_300..).zip(deletions) {
        let image = lose_layer(seed);
        let first = Some(command(line, &image).output().unwrap()).filter(|output| output.status.success());
        let output = first.unwrap_or_else(|| command(line, &image).output().unwrap());
        let (said, is_gone) =
            (String::from_utf8_lossy(&output.stderr), node.get(&manifest_path(APP, image.digest())).status == 404);
        assert_eq!([output.status.success(), is_gone], [can_delete; 2], "{line}: {said}");
        assert!(can_delete || said.contains("flotilla image delete"), "{line}: {said}");
    }

    // oras means to announce a deletion in its scope, though no release does so yet.
    let path = manifest_path(APP, lose_layer(7_400).digest());
    for (actions, expected) in [("pull,push", 404), ("delete,pull,push", 200)] {
        let token = node.get(&format!("/v2/token?scope=repository:{APP}:{actions}")).json()["token"].take();
        let oras = site.cluster.client(0).with("Authorization", &format!("Bearer {}", token.as_str().unwrap()));
        assert_eq!(oras.with("User-Agent", "oras/1.3.0").head(&path).status, expected, "{actions}");
    }

    let (below_rule, hub_app) = (Image::oci(7_500, &[900]), "docker-hub/team/app");
    create_rule(&aws, "docker-hub", DOCKER_HUB);
    site.run("rule set docker-hub --allow-push");
    site.push(hub_app, "v1", &below_rule);
    source.put("app", "v1", &below_rule);
    for line in [sync.replace("HOST/", "HOST/docker-hub/"), format!("crane copy FROM:v1 HOST/{hub_app}:v1")] {
        fs::remove_file(blob_file(&site.cluster, 0, &below_rule.layers()[0])).unwrap();
        run(&mut command(&line, &below_rule));
        assert_eq!(intact_copies(&site.cluster, &below_rule.layers()[0]), [0], "{line}");
    }
}

/// The upstream never had the layer, so its answer says nothing about it. A copy may return with a node or a disk.
#[test]
fn an_unreadable_pushed_layer_below_a_cache_rule_is_not_called_unknown() {
    let (hub, image, repository) = (Upstream::start(), Image::oci(7_600, &[900, 901]), "docker-hub/team/app");
    let mut site = Site::start_with(FIRST, 1, &[], |builder| builder.upstream(DOCKER_HUB, &hub));
    create_rule(&site.aws(), "docker-hub", DOCKER_HUB);
    site.run("rule set docker-hub --allow-push");
    site.push(repository, "v1", &image);
    image.layers().iter().for_each(|layer| fs::remove_file(blob_file(&site.cluster, 0, layer)).unwrap());
    site.cluster.kill(0);
    site.cluster.restart(0);
    let answer = |layer: usize| {
        let answer = site.client().get(&blob_path(repository, &image.layers()[layer]));
        (answer.status, answer.json()["errors"][0]["detail"]["reason"].as_str().unwrap().to_owned())
    };
    // Docker Hub denies a repository that it does not have.
    hub.fault(On::blob(image.layers()[1].digest()), Times::Always, Fault::status(403));
    let (unknown, denied) = (answer(0), answer(1));
    let explained = site.command(&format!("explain {repository}:v1")).output().unwrap();
    assert_eq!(explained.status.code(), Some(17), "{}", String::from_utf8_lossy(&explained.stdout));
    site.run("rule set docker-hub --offline");
    assert_eq!([unknown, denied, answer(0)], [(); 3].map(|()| (502, "lost".to_owned())));
}
