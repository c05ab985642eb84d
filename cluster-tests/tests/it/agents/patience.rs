//! A pull through an agent outlasts what a direct download outlasts, and asks little of the nodes.

use cluster_tests::{
    Agent, Upstream,
    clients::required,
    relay::Relay,
    upstream::{Fault, On, Times},
};
use flotilla_fleet::{ASK_HEADER, RESUME_HEADER};

use super::fixture::{Download, Site, Source, pause, source_of};
use crate::support::{
    common::{APP, MIB, blob_path, find_faketime},
    push,
};

#[test]
fn a_pull_outlasts_its_token_and_its_node() {
    let Some(faketime) = required(find_faketime(), "libfaketime") else { return };
    let mut site = Site::start(1);
    let ([agent], blob, other) = (site.agents(), site.cold_blob(4500, 6 * MIB), site.cold_blob(4501, MIB));
    let token = push::root(&site, 0).get(&format!("/v2/token?scope=repository:{APP}:pull")).json();
    let bearer = format!("Bearer {}", token["token"].as_str().unwrap());
    pause(&site.hub, &blob);
    let mut download = Download::begin(&agent.client(), APP, &blob, &[("Authorization", &bearer)]);
    assert!(download.read_up_to(MIB));
    let (client, join) = (site.client(0).with("Authorization", &bearer), r#"{"join":{"known":0}}"#);
    let answer = client.request("GET", &blob_path(APP, &blob), &[(ASK_HEADER, join)], b"");

    site.cluster.kill(0);
    site.hub.heal();
    let node = site.cluster.node_mut(0);
    node.set_env("LD_PRELOAD", faketime.to_str().unwrap());
    node.set_env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    node.set_env("FAKETIME", "+700");
    node.start_again();
    download.finish(&blob);

    let (client, pass) = (client.with(RESUME_HEADER, answer.header(RESUME_HEADER).unwrap()), r#"{"pass":{}}"#);
    for (blob, ask, status) in [(&blob, pass, 200), (&blob, join, 401), (&blob, "none", 401), (&other, pass, 401)] {
        assert_eq!(client.request("GET", &blob_path(APP, blob), &[(ASK_HEADER, ask)], b"").status, status, "{ask}");
    }
}

#[test]
fn a_pull_goes_on_as_a_plain_download_unless_the_bytes_differ() {
    let (mut site, relay, older) = (Site::start(1), Relay::start(), Upstream::start());
    let agent = Agent::start(crate::FLOTILLA.as_ref(), &[relay.url()], &[]);
    relay.open(site.node(0).host());
    source_of(&agent, APP, &site.cold_blob(4510, 24 * MIB));
    assert!(relay.requests().len() < 12, "{:?}", relay.requests());

    let [(same, whole), (changed, mut cut)] = [4511, 4512].map(|seed| {
        let blob = site.cold_blob(seed, 6 * MIB);
        older.put_blob(APP, &blob);
        pause(&site.hub, &blob);
        let download = Download::until_pause(&agent, APP, &blob);
        (blob, download)
    });
    older.fault(On::blob(changed.digest()), Times::Always, Fault::WrongBytes);
    relay.open(older.url().trim_start_matches("http://"));
    site.cluster.kill(0);
    whole.finish(&same);
    assert!(!cut.read_up_to(changed.len()) && changed.bytes().starts_with(&cut.body));
}

#[test]
fn agents_pass_a_failing_endpoint_over_and_reach_each_other_through_nat() {
    let (site, failing, nat) = (Site::start(1), Upstream::start(), Relay::start());
    let blob = site.cold_blob(4520, MIB);
    failing.fault(On::blob(blob.digest()), Times::Always, Fault::Status(503, Vec::new()));
    let endpoints = [failing.url(), site.node(0).endpoint().to_owned()];
    let hidden = Agent::start(crate::FLOTILLA.as_ref(), &endpoints, &["--peer-advertise", &nat.host()]);
    assert_eq!(source_of(&hidden, APP, &blob), Source::Nodes);
    assert_eq!(source_of(&site.agent_of(0).start(), APP, &blob), Source::Nodes, "the advertised port is closed");
    nat.open(&hidden.peer_address().to_string());
    assert_eq!(source_of(&site.agent_of(0).start(), APP, &blob), Source::Agents);
}
