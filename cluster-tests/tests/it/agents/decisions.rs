//! The cluster decides and counts every pull, whichever machine has the blob.

use base64::{Engine, prelude::BASE64_STANDARD};
use cluster_tests::{Agent, Client, Content, Image, Upstream, wait_for, wait_for_some};
use serde_json::json;

use super::fixture::{Download, Site, Source, count, files_of, pause, received, source_since, wait_until_idle};
use crate::{
    access::robots::Robot,
    encryption::fixture::{change_key, create_plain_repository, create_repository},
    support::{
        common::{APP, MIB, WAIT_TIMEOUT, assert_complete, blob_path, manifest_path, pull},
        push,
    },
};

const VAULT: &str = "team/vault";

fn basic(user: &str, password: &str) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}")))
}

/// Creates a robot that may pull only from `repository`, and returns its `Authorization` header.
fn robot(site: &Site, name: &str, repository: &str) -> String {
    let robot = Robot::create(site.node(0), name, &["--repositories", repository]);
    basic(&robot.id, &robot.secret)
}

#[test]
fn a_blob_in_an_agents_cache_is_refused_whenever_a_node_refuses_it() {
    let site = Site::with_config(1, "[scanning]\nenabled = false");
    let (aws, root, [holder, neighbour]) = (site.aws(0), push::root(&site, 0), site.agents());
    let (image, key) = (Image::oci(4230, &[MIB]), aws.create_key());
    let blob = &image.layers()[0];
    create_repository(&site, VAULT, &key);
    create_plain_repository(&site, "team/empty");
    push::image(&root, VAULT, "v1", &image);
    let (reader, outsider) = (robot(&site, "reader", VAULT), robot(&site, "outsider", "team/empty"));
    let as_caller =
        |client: Client, caller: Option<&str>| caller.map_or(client.clone(), |it| client.with("Authorization", it));
    let assert_refused = |why: &str, repository: &str, caller: Option<&str>, status: u16| {
        let path = blob_path(repository, blob);
        let code = as_caller(site.client(0), caller).get(&path).error_code();
        for client in [site.client(0), holder.client(), neighbour.client()].map(|client| as_caller(client, caller)) {
            for headers in [&[][..], &[("Range", "bytes=0-")], &[("Range", "bytes=5-9")], &[("If-None-Match", "*")]] {
                let answer = client.request("GET", &path, headers, b"");
                assert_eq!((answer.status, answer.error_code()), (status, code.clone()), "{why}, {headers:?}");
            }
            assert_eq!(client.head(&path).status, status, "{why}");
        }
        assert_eq!((received(&neighbour), count(&holder, "sent_bytes", &[])), ([0, 0], 0), "{why}");
    };
    let assert_served = || {
        pull(&holder.client().with("Authorization", &reader), VAULT, "v1", &image);
        wait_until_idle(&holder);
        assert_eq!((files_of(&holder, blob).len(), received(&holder)), (1, [0, blob.len()]));
    };
    assert_served();

    assert_refused("a wrong password", VAULT, Some(&basic("AWS", "wrong")), 401);
    assert_refused("a wrong token", VAULT, Some("Bearer wrong"), 401);
    assert_refused("a robot of another repository", VAULT, Some(&outsider), 403);
    assert_refused("a repository without the blob", "team/empty", Some(&outsider), 404);
    assert_refused("an upstream without the blob", APP, None, 404);

    let actions = ["ecr:GetDownloadUrlForLayer", "ecr:BatchCheckLayerAvailability", "ecr:BatchGetImage"];
    let statement = json!({"Effect": "Deny", "Principal": "*", "Action": actions});
    let policy = json!({"Version": "2012-10-17", "Statement": statement}).to_string();
    aws.ecr("SetRepositoryPolicy", &json!({"repositoryName": VAULT, "policyText": policy}));
    assert_refused("a denying policy", VAULT, Some(&reader), 403);
    assert_refused("no credentials", VAULT, None, 401);
    aws.ecr("DeleteRepositoryPolicy", &json!({"repositoryName": VAULT}));
    assert_served();

    change_key(&site, "DisableKey", &key);
    assert_refused("a disabled key", VAULT, Some(&reader), 403);
    change_key(&site, "EnableKey", &key);
    assert_served();

    let name = format!("{VAULT}@{}", image.digest());
    site.node(0).run(&["image", "block", &name, "--reason", "test"]);
    assert_refused("a block", VAULT, Some(&reader), 403);
    assert_eq!(holder.client().with("Authorization", &reader).get(&manifest_path(VAULT, "v1")).status, 403);
    site.node(0).run(&["image", "unblock", &name]);
    assert_served();

    // No node can scan, so the gate refuses every image. A gate concerns only manifests.
    site.node(0).run(&["repository", "gate", "team/", "--severity", "high"]);
    let gated = holder.client().with("Authorization", &reader).get(&manifest_path(VAULT, "v1"));
    assert!(gated.status == 403 && gated.text().contains("gate"), "{}", gated.text());
    site.node(0).run(&["repository", "gate", "team/", "--off"]);

    aws.flotilla("DeleteRobot", &json!({"robotName": "reader"}));
    assert_refused("a deleted robot", VAULT, Some(&reader), 401);

    aws.ecr("BatchDeleteImage", &json!({"repositoryName": VAULT, "imageIds": [{"imageTag": "v1"}]}));
    assert_eq!(holder.client().get(&manifest_path(VAULT, image.digest())).status, 404);
    aws.ecr("DeleteRepository", &json!({"repositoryName": VAULT, "force": true}));
    assert_refused("a deleted repository", VAULT, Some(&push::authorization(&aws)), 404);

    let log = [holder.log(), neighbour.log(), site.node(0).log()].concat().join("\n");
    assert!(log.contains(blob.digest()), "the agent must log its fill");
    for secret in [&reader[6..], &outsider[6..], &aws.secret, "\"secret\"", "\"seal\""] {
        assert!(!log.contains(secret), "{secret} is in a log:\n{log}");
    }
}

#[test]
fn one_callers_loss_of_access_does_not_end_anothers_pull() {
    let site = Site::start(1);
    let ([agent], blob) = (site.agents(), site.cold_blob(4240, 6 * MIB));
    let leaver = robot(&site, "leaver", APP);
    pause(&site.hub, &blob);
    let download = Download::until_pause(&agent, APP, &blob);
    drop(Download::begin(&agent.client(), APP, &blob, &[("Authorization", &leaver)]));
    site.aws(0).flotilla("DeleteRobot", &json!({"robotName": "leaver"}));
    // The rest arrives piece by piece, so the agent must ask for hashes again.
    site.hub.heal();
    download.finish(&blob);
}

#[test]
fn a_rate_limit_charges_a_cold_blob_once() {
    let site = Site::with_config(1, "[limits.anonymous]\nmisses_per_minute = 1");
    let [first, second] = site.agents();
    let blob = site.cold_blob(4250, 3 * MIB);
    for agent in [&first, &second, &first] {
        assert_complete(&agent.client().fetch(&blob_path(APP, &blob), &[]), &blob);
    }
    // The bucket refills, so a slow machine needs more than one blob.
    let answers = (4251..4255).map(|seed| first.client().get(&blob_path(APP, &site.cold_blob(seed, 100_000))));
    let refused = answers.into_iter().find(|answer| answer.status != 200).expect("a miss above the limit");
    assert_eq!((refused.status, refused.error_code().as_str()), (429, "TOOMANYREQUESTS"));
    assert!(refused.header("retry-after").is_some());
    let logged = site.aws(0).flotilla("ListPulls", &json!({"failed": true}))["failures"].take();
    assert_eq!(logged[0]["reason"], "limit-misses", "{logged}");
}

#[test]
fn pulls_through_agents_are_counted_and_audited_as_direct_ones() {
    let unused_endpoint = Upstream::start();
    let idle = Agent::start(crate::FLOTILLA.as_ref(), &[unused_endpoint.url()], &[]);
    let site = Site::start(1);
    let (aws, [first, second]) = (site.aws(0), site.agents());
    let image = Image::oci(4260, &[3 * MIB]);
    let blob = &image.layers()[0];
    site.hub.put("library/app", "latest", &image);
    for (agent, source) in [(&first, Source::Nodes), (&second, Source::Agents), (&first, Source::NoFill)] {
        let before = received(agent);
        pull(&agent.client(), APP, "latest", &image);
        assert_eq!(source_since(agent, before), source);
    }
    assert_eq!(first.client().request("GET", &blob_path(APP, blob), &[("Range", "bytes=5-14")], b"").status, 206);
    // This agent cannot store the blob, and learns that only after the node has allowed the pull.
    let broken = site.agent_of(0).start();
    let partial = broken.data().join("cache/partial");
    std::fs::remove_dir_all(&partial).and_then(|()| std::fs::write(&partial, "")).unwrap();
    pull(&broken.client(), APP, "latest", &image);
    wait_for("the status to name the obstacle", WAIT_TIMEOUT, || {
        site.node(0).run(&["status"]).contains("cannot write its cache (1)")
    });

    assert_eq!(site.sum("flotilla_pulls_total", &["kind=\"blob\""]), 9.0, "four times two blobs, and one range");
    let whole = image.blobs.iter().chain([&image.manifest]).map(Content::len).sum::<u64>();
    let traffic = wait_for_some("the traffic to be recorded", WAIT_TIMEOUT, || {
        let periods = aws.flotilla("GetTraffic", &json!({"periodSeconds": 3600, "periods": 2}))["periods"].take();
        let sum = |name: &str| periods.as_array().unwrap().iter().map(|it| it[name].as_u64().unwrap()).sum::<u64>();
        let traffic = (sum("pulls"), sum("hits") + sum("misses"), sum("servedBytes"));
        (traffic.0 >= 4 && traffic.1 >= 13 && traffic.2 >= 4 * whole).then_some(traffic)
    });
    assert_eq!(traffic, (4, 13, 4 * whole + 10));
    let logged = aws.flotilla("ListPulls", &json!({"repositoryName": APP}))["pulls"].take();
    assert_eq!(logged.as_array().unwrap().iter().map(|it| it["downloads"].as_u64().unwrap()).sum::<u64>(), 4);

    for (name, client) in [("direct", site.client(0)), ("through-agent", first.client())] {
        let caller = client.with("Authorization", &robot(&site, name, "team/other"));
        assert_eq!(caller.get(&blob_path(APP, blob)).status, 403);
    }
    wait_for("both refusals to be audited under their callers' names", WAIT_TIMEOUT, || {
        let records = aws.flotilla("ListAuditRecords", &json!({"deniedOnly": true})).to_string();
        records.contains("direct") && records.contains("through-agent")
    });

    assert_eq!(idle.client().get("/readyz").status, 200);
    assert!(unused_endpoint.requests().is_empty(), "an idle agent must not contact the cluster");
}
