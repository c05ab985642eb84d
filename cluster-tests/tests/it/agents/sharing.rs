//! Blobs move between agents, and clients cannot tell an agent from a node.

use std::collections::BTreeMap;

use cluster_tests::{Agent, Content, Image, http::Response, wait_for, wait_for_some};
use serde_json::{Value, json};

use super::fixture::{
    ADDED_APP, BEFORE_PAUSE, Download, Site, Source, files_of, pause, received, source_of, source_since,
    wait_until_idle,
};
use crate::support::{
    cluster::{assert_sent_once, wait_until_all_recorded},
    common::{APP, MIB, WAIT_TIMEOUT, blob_path, manifest_path, pull},
    push,
};

const KIB: u64 = 1 << 10;

#[test]
fn agents_of_three_nodes_share_blobs_and_answer_as_the_nodes_do() {
    let site = Site::start(3);
    let agents: [Agent; 3] = site.agents();
    cold_blobs_of_every_size_are_fetched_once(&site, &agents);
    a_pushed_blob_is_shared(&site, &agents);
    growing_blobs_are_shared(&site, &agents);
    ranges_are_shared(&site, &agents);
    a_small_read_fetches_little_and_ranges_end_an_abandoned_fill(&site, &agents[0]);
    answers_equal_those_of_a_node(&site, &agents);
}

fn cold_blobs_of_every_size_are_fetched_once(site: &Site, agents: &[Agent; 3]) {
    for len in [0, 1, 32 * KIB] {
        let blob = site.cold_blob(len, len);
        assert_eq!(agents.each_ref().map(|agent| source_of(agent, APP, &blob)), [Source::NoFill; 3], "{len} B");
        assert!(agents.iter().all(|agent| files_of(agent, &blob).is_empty()), "{len} B must only pass through");
    }
    let around = [48 * KIB, MIB, MIB + 16 * KIB].into_iter().flat_map(|len| [len - 1, len, len + 1]);
    for len in around.chain([32 * KIB + 1, 2 * MIB, 5 * MIB + 7]) {
        let blob = site.cold_blob(len, len);
        let sources = agents.each_ref().map(|agent| source_of(agent, APP, &blob));
        assert_eq!(sources, [Source::Nodes, Source::Agents, Source::Agents], "{len} B");
        assert_sent_once(&site.hub, site, &blob);
        site.assert_cached(&agents[1], APP, &blob);
    }
}

fn a_pushed_blob_is_shared(site: &Site, agents: &[Agent; 3]) {
    let image = Image::oci(4200, &[2 * MIB]);
    push::image(&push::root(site, 0), "team/app", "v1", &image);
    let sources = [2, 0, 1].map(|agent| {
        let before = received(&agents[agent]);
        pull(&agents[agent].client(), "team/app", "v1", &image);
        source_since(&agents[agent], before)
    });
    assert_eq!(sources, [Source::Nodes, Source::Agents, Source::Agents]);
    let rollout = rollout_once(site, "team/app", |agents| agents["groups"][0]["done"] == 3);
    assert_eq!(rollout["imageTag"], "v1");
    let bytes = ["heldBytes", "bytesFromAgents", "bytesFromNodes"].map(|name| rollout["agents"][name].clone());
    let layer = image.blobs.iter().map(Content::len).max().unwrap();
    assert_eq!(bytes, [3 * layer, 2 * layer, layer]);
}

/// Waits for a rollout of the repository whose agents meet the condition.
fn rollout_once(site: &Site, repository: &str, condition: impl Fn(&Value) -> bool) -> Value {
    wait_for_some("the agents to report their progress", WAIT_TIMEOUT, || {
        let listed = site.aws(1).flotilla("ListRollouts", &json!({"repositoryName": repository}));
        listed["rollouts"].as_array().unwrap().iter().find(|it| condition(&it["agents"])).cloned()
    })
}

fn ranges_are_shared(site: &Site, [first, second, _]: &[Agent; 3]) {
    let blob = Content::seeded(4205, 9 * MIB + 5);
    push::blob(&push::root(site, 0), "team/app", &blob);
    (0..2).for_each(|node| assert!(site.client(node).fetch(&blob_path("team/app", &blob), &[]).matches(&blob)));
    for (agent, source) in [(first, Source::Nodes), (second, Source::Agents), (second, Source::NoFill)] {
        let before = received(agent);
        for (start, end) in [(8 * MIB + 9, blob.len()), (2 * MIB - 1, 3 * MIB), (5 * MIB, 5 * MIB + 300_000)] {
            let range = format!("bytes={start}-{}", end - 1);
            let part = agent.client().request("GET", &blob_path("team/app", &blob), &[("Range", &range)], b"");
            assert!(part.status == 206 && part.body == blob.range(start, end), "{range}");
        }
        wait_until_idle(agent);
        assert_eq!(source_since(agent, before), source);
        assert!(received(agent).iter().sum::<u64>() - before.iter().sum::<u64>() <= 4 * MIB + 5);
    }
}

fn a_small_read_fetches_little_and_ranges_end_an_abandoned_fill(site: &Site, agent: &Agent) {
    let blob = site.cold_blob(4206, 8 * MIB);
    pause(&site.hub, &blob);
    assert!(Download::begin(&site.client(0), APP, &blob, &[]).read_up_to(2 * MIB));
    let read =
        |range| assert_eq!(agent.client().request("GET", &blob_path(APP, &blob), &[("Range", range)], b"").status, 206);
    let before = received(agent)[1];
    read("bytes=1500000-1549999");
    wait_until_idle(agent);
    assert!(received(agent)[1] - before <= 96 * KIB);
    // Ollama learns the location from a plain request, and then asks for ranges.
    drop(Download::until_pause(agent, APP, &blob));
    read("bytes=0-1048575");
    wait_until_idle(agent);
    site.hub.heal();
}

/// The operator-added host has proven nothing until its last byte.
fn growing_blobs_are_shared(site: &Site, agents: &[Agent; 3]) {
    let origins = [(&site.hub, "library/app", APP), (&site.added, "team/app", ADDED_APP)];
    for (seed, (upstream, name, repository)) in (4210..).zip(origins) {
        let blob = Content::seeded(seed, 4 * MIB);
        upstream.put_blob(name, &blob);
        pause(upstream, &blob);
        let before = agents.each_ref().map(received);
        // The second agent has two clients.
        let downloads = [0, 1, 1, 2].map(|agent| {
            let download = Download::until_pause(&agents[agent], repository, &blob);
            // An agent takes from the nodes those of its stripes that no partner has yet.
            let fetched = || received(&agents[agent]).iter().sum::<u64>() - before[agent].iter().sum::<u64>();
            wait_for("the agent to reach the pause", WAIT_TIMEOUT, || fetched() == BEFORE_PAUSE);
            download
        });
        let sources = [0, 1, 2].map(|agent| source_since(&agents[agent], before[agent]));
        assert_eq!(sources, [Source::Nodes, Source::Agents, Source::Agents], "{repository}");
        if repository == ADDED_APP {
            let rollout = rollout_once(site, repository, |agents| agents["count"] == 3);
            assert_eq!((&rollout["state"], &rollout["agents"]["wantedBytes"]), (&json!("MOVING"), &json!(12 * MIB)));
        }
        upstream.heal();
        downloads.into_iter().for_each(|download| download.finish(&blob));
        let fetched = received(&agents[1]).iter().sum::<u64>() - before[1].iter().sum::<u64>();
        assert_eq!(fetched, blob.len(), "two clients of one agent must share one fill");
        assert_sent_once(upstream, site, &blob);
        wait_until_all_recorded(site);
        site.assert_cached(&agents[2], repository, &blob);
    }
}

/// Returns the headers that do not differ from one response to the next.
fn lasting_headers(response: &Response) -> BTreeMap<String, &str> {
    let all = response.headers.iter().map(|(name, value)| (name.to_ascii_lowercase(), value.as_str()));
    all.filter(|(name, _)| !["date", "connection", "x-amzn-requestid", "x-request-id"].contains(&name.as_str()))
        .collect()
}

fn answers_equal_those_of_a_node(site: &Site, [with_blob, without_blob, third]: &[Agent; 3]) {
    let image = Image::oci(4220, &[2 * MIB]);
    let blob = &image.layers()[0];
    site.hub.put("library/app", "latest", &image);
    (0..3).for_each(|node| pull(&site.client(node), APP, "latest", &image));
    wait_until_all_recorded(site);
    let (path, etag) = (blob_path(APP, blob), format!("\"{}\"", blob.digest()));
    let assert_same = |agent: &Agent, method: &str, path: &str, headers: &[(&str, &str)], status: u16| {
        let [own, node] = [agent.client(), site.client(0)].map(|client| client.request(method, path, headers, b""));
        let request = format!("{method} {path} {headers:?}");
        assert_eq!((own.status, node.status), (status, status), "{request}");
        assert_eq!(lasting_headers(&own), lasting_headers(&node), "{request}");
        assert!(own.body == node.body, "{request}");
    };
    // The first response follows the fill, and the second comes from the cache.
    for _ in 0..2 {
        assert_same(with_blob, "GET", &path, &[], 200);
        wait_until_idle(with_blob);
    }
    for agent in [with_blob, without_blob] {
        for range in ["bytes=0-0", "bytes=1048570-1048590", "bytes=-100", "bytes=1500000-", "bytes=5-99999999"] {
            assert_same(agent, "GET", &path, &[("Range", range)], 206);
        }
        assert_same(agent, "GET", &path, &[("Range", "bytes=99999999-")], 416);
        assert_same(agent, "GET", &path, &[("Range", "pages=1-2")], 200);
        assert_same(agent, "GET", &path, &[("Range", "bytes=5-9"), ("If-Range", &etag)], 206);
        assert_same(agent, "GET", &path, &[("Range", "bytes=5-9"), ("If-Range", "\"other\"")], 200);
        assert_same(agent, "GET", &path, &[("If-None-Match", &etag)], 304);
        assert_same(agent, "GET", &path, &[("If-None-Match", "\"other\"")], 200);
        assert_same(agent, "HEAD", &path, &[], 200);
        let parts = agent.client().request("GET", &path, &[("Range", "bytes=0-1,500-509")], b"");
        assert!(parts.status == 206 && parts.header("content-type").unwrap().starts_with("multipart/byteranges"));
    }
    assert!(files_of(without_blob, blob).is_empty(), "a request for a part must not fetch the whole blob");
    let before = received(third);
    assert_same(third, "GET", &path, &[("Range", "bytes=0-")], 206);
    assert_eq!(source_since(third, before), Source::Agents, "a range of all bytes must be shared");
    for method in ["GET", "HEAD"] {
        assert_same(with_blob, method, &manifest_path(APP, image.digest()), &[], 200);
    }
    assert_same(with_blob, "GET", "/v2/team/app/tags/list", &[], 200);
}
