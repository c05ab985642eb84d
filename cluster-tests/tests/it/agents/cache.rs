//! An agent's folder and its process: the size limit, damage, crashes, stops and wrong options.

use std::{fs, net::TcpListener, os::unix::fs::PermissionsExt, process::Command};

use cluster_tests::{Agent, Image, ports, process::files_below, wait_for};
use rustix::process::Signal;
use tempfile::TempDir;

use super::fixture::{Download, Site, Source, files_of, pause, received, source_of, wait_until_idle};
use crate::support::{
    cluster::{download_with_retries, wait_until_all_recorded},
    common::{APP, MIB, WAIT_TIMEOUT, blob_path, pull},
    damage::Damage,
};

fn stored_bytes(agent: &Agent) -> u64 {
    files_below(agent.data()).iter().filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
}

#[test]
fn a_full_cache_keeps_its_size_and_still_shares_new_blobs() {
    let site = Site::start(1);
    let (mut small, [other]) = (site.agent_of(0).args(&["--cache-size", "5MiB"]).start(), site.agents());
    for blob in [4311, 4312].map(|seed| site.cold_blob(seed, 2 * MIB)) {
        assert_eq!(source_of(&small, APP, &blob), Source::Nodes);
        site.assert_cached(&small, APP, &blob);
    }
    small.restart();
    // A blob that was used in the last seconds is not evicted, so the new one is not stored at first.
    let newest = site.cold_blob(4313, 2 * MIB);
    wait_for("the new blob to be stored", WAIT_TIMEOUT, || {
        let source = source_of(&small, APP, &newest);
        wait_until_idle(&small);
        assert!(stored_bytes(&small) <= 5 * MIB + 4_096, "{} B", stored_bytes(&small));
        source == Source::NoFill
    });
    assert_eq!(source_of(&other, APP, &newest), Source::Agents);
}

#[test]
fn an_agent_caches_again_after_its_cache_folder_was_deleted() {
    let site = Site::start(1);
    let ([agent], earlier) = (site.agents(), site.cold_blob(4314, MIB));
    assert_eq!(source_of(&agent, APP, &earlier), Source::Nodes);
    site.assert_cached(&agent, APP, &earlier);
    fs::remove_dir_all(agent.data().join("cache")).unwrap();
    // Each attempt takes another blob. One that arrives just as the folder returns is kept as parts, not as a file.
    let mut seed = 431_500;
    wait_for("a new blob to be stored", WAIT_TIMEOUT, || {
        seed += 1;
        let later = site.cold_blob(seed, MIB / 4);
        source_of(&agent, APP, &later);
        wait_until_idle(&agent);
        agent.data().join("cache").exists() && !files_of(&agent, &later).is_empty()
    });
    // The agent may still have this blob's deleted file open, and then needs no new one.
    source_of(&agent, APP, &earlier);
    let mode = fs::metadata(agent.data().join("cache")).unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0, "other users must not read the cache");
}

#[test]
fn a_blob_above_the_caches_size_is_shared() {
    let site = Site::start(1);
    let agents = [(); 2].map(|()| site.agent_of(0).args(&["--cache-size", "3MiB"]).start());
    let blob = site.cold_blob(4310, 20 * MIB);
    pause(&site.hub, &blob);
    let downloads = agents.each_ref().map(|agent| Download::until_pause(agent, APP, &blob));
    site.hub.heal();
    // The first client outruns the second by more than its agent can keep.
    downloads.into_iter().for_each(|download| download.finish(&blob));
    assert!(received(&agents[1])[0] >= 2 * MIB, "{:?}", received(&agents[1]));
    assert!(agents.iter().all(|agent| stored_bytes(agent) <= 3 * MIB + 4_096));
}

#[test]
fn damage_crashes_and_stops_fail_no_later_pull() {
    let mut site = Site::start(1);
    let [mut agent] = site.agents();
    let mode = fs::metadata(agent.data().join("cache")).unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0, "other users must not read the cache");
    a_damaged_file_is_replaced(&site, &mut agent);
    a_killed_fill_starts_over(&site, &mut agent);
    a_stop_lets_a_response_finish(&site, &mut agent);

    let image = Image::oci(4340, &[MIB]);
    site.hub.put("library/app", "latest", &image);
    pull(&agent.client(), APP, "latest", &image);
    wait_until_all_recorded(&site);
    let unknown = site.cold_blob(4341, MIB);
    site.hub.off();
    let [newcomer] = site.agents();
    assert_eq!(source_of(&newcomer, APP, &image.layers()[0]), Source::Agents);
    pull(&newcomer.client(), APP, "latest", &image);
    let [own, node] = [newcomer.client(), site.client(0)].map(|client| client.get(&blob_path(APP, &unknown)));
    assert!(own.status >= 500 && own.error_code() == node.error_code(), "{}: {}", own.status, own.text());

    site.cluster.kill(0);
    let refused = agent.client().get(&blob_path(APP, &image.layers()[0]));
    assert_eq!(refused.status, 502, "without a node's decision, even a cached blob must not be served");
}

fn a_damaged_file_is_replaced(site: &Site, agent: &mut Agent) {
    let damages = [Damage::Flip(7), Damage::Flip(2 * MIB + 7), Damage::Truncate(MIB + 7)];
    for (seed, damage) in (4320..).zip(damages) {
        let blob = site.cold_blob(seed, 3 * MIB);
        assert_eq!(source_of(agent, APP, &blob), Source::Nodes);
        wait_until_idle(agent);
        damage.apply(&files_of(agent, &blob)[0]).unwrap();
        let fetched = agent.client().fetch(&blob_path(APP, &blob), &[]);
        assert!(fetched.matches(&blob), "{damage:?}: {fetched:?}");
        wait_for("the blob to be cached again", WAIT_TIMEOUT, || {
            source_of(agent, APP, &blob);
            files_of(agent, &blob).iter().any(|file| fs::read(file).is_ok_and(|bytes| bytes == blob.bytes()))
        });
    }
    // Eight damaged files are kept for an operator.
    for blob in (4400..4407).map(|seed| site.cold_blob(seed, 40_000)) {
        source_of(agent, APP, &blob);
        wait_until_idle(agent);
        Damage::Flip(7).apply(&files_of(agent, &blob)[0]).unwrap();
        assert_eq!([(); 2].map(|()| source_of(agent, APP, &blob)), [Source::NoFill, Source::Nodes]);
    }
    let quarantine = agent.data().join("cache/quarantine");
    wait_for("damaged files to be deleted", WAIT_TIMEOUT, || (1..=8).contains(&files_below(&quarantine).len()));

    let blob = site.cold_blob(4324, MIB);
    source_of(agent, APP, &blob);
    wait_until_idle(agent);
    Damage::Delete.apply(&files_of(agent, &blob)[0]).unwrap();
    source_of(agent, APP, &blob);

    let blob = site.cold_blob(4325, 3 * MIB);
    source_of(agent, APP, &blob);
    wait_until_idle(agent);
    agent.restart();
    Damage::Flip(2 * MIB + 7).apply(&files_of(agent, &blob)[0]).unwrap();
    let [child] = site.agents();
    // The restarted agent must pull again to be offered as a partner. A first byte is enough for that.
    assert_eq!(agent.client().request("GET", &blob_path(APP, &blob), &[("Range", "bytes=0-0")], b"").status, 206);
    assert_eq!(source_of(&child, APP, &blob), Source::Both, "the child must get the damaged piece from a node");
}

fn a_killed_fill_starts_over(site: &Site, agent: &mut Agent) {
    let (blob, [child]) = (site.cold_blob(4330, 4 * MIB), site.agents());
    pause(&site.hub, &blob);
    let [mut broken, of_child] = [&*agent, &child].map(|agent| Download::until_pause(agent, APP, &blob));
    agent.kill();
    assert!(!broken.read_up_to(blob.len()));
    site.hub.heal();
    of_child.finish(&blob);
    agent.restart();
    assert_eq!(download_with_retries(&[agent.client()], APP, &blob, WAIT_TIMEOUT).unwrap(), 1);
    site.assert_cached(agent, APP, &blob);
    assert_eq!(files_of(agent, &blob).len(), 1, "the partial file must be gone");
}

fn a_stop_lets_a_response_finish(site: &Site, agent: &mut Agent) {
    let blob = site.cold_blob(4335, 4 * MIB);
    pause(&site.hub, &blob);
    let (download, _idle_connection) = (Download::until_pause(agent, APP, &blob), agent.client().connect().unwrap());
    agent.process().signal(Signal::TERM);
    wait_for("the agent to close its port", WAIT_TIMEOUT, || agent.client().connect().is_err());
    site.hub.heal();
    download.finish(&blob);
    assert!(agent.process_mut().wait_for_exit().success());
    assert!(!agent.log().iter().any(|line| line.contains("did not finish")), "{:?}", agent.log());
    agent.restart();
}

#[test]
fn wrong_options_are_explained() {
    let (folder, endpoint) = (TempDir::new().unwrap(), format!("http://{}", ports::free()));
    let running = Agent::start(crate::FLOTILLA.as_ref(), std::slice::from_ref(&endpoint), &[]);
    assert_eq!(running.client().get("/readyz").status, 200, "an agent must start while the cluster is down");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = listener.local_addr().unwrap().to_string();
    let [data, file, missing] = ["data", "file", "missing.crt"].map(|name| folder.path().join(name));
    fs::write(&file, "no certificate").unwrap();
    let [data, file, missing, used] = [&data, &file, &missing, running.data()].map(|path| path.to_str().unwrap());
    let usual = [
        ("--endpoint", endpoint.as_str()),
        ("--data", data),
        ("--listen", "127.0.0.1:0"),
        ("--peer-listen", "127.0.0.1:0"),
    ];
    // An empty value leaves the option out.
    for (option, value, explanation) in [
        ("--endpoint", "", "give --endpoint"),
        ("--endpoint", "127.0.0.1:1", "is not an endpoint"),
        ("--endpoint", "http://127.0.0.1:1/v2/", "is not an endpoint"),
        ("--endpoint", "http://user:hunter2@127.0.0.1:1", "is not an endpoint"),
        ("--data", "", "--data"),
        ("--data", file, "cannot use"),
        ("--data", used, "another agent is using"),
        ("--listen", "5000", "--listen"),
        ("--listen", &taken, "cannot listen on"),
        ("--peer-listen", &taken, "cannot listen on"),
        ("--mirror-listen", &taken, "cannot listen on"),
        ("--upload-limit", "100", "at least"),
        ("--peer-advertise", "0.0.0.0:5002", "cannot dial"),
        ("--cache-size", "much", "--cache-size"),
        ("--zone", "z\u{fc}rich", "printable ASCII"),
        ("--ca-file", missing, "missing.crt"),
        ("--ca-file", file, "holds no certificate"),
    ] {
        let options = usual.into_iter().filter(|(name, _)| *name != option).chain([(option, value)]);
        let mut command = Command::new("timeout");
        command.args(["60", crate::FLOTILLA, "agent"]).env_remove("FLOTILLA_ENDPOINT").env_remove("AWS_CA_BUNDLE");
        command.args(options.filter(|(_, value)| !value.is_empty()).flat_map(<[&str; 2]>::from));
        let output = command.output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(explanation), "{option} {value}: {output:?}");
        assert!(output.stdout.is_empty() && !said.contains("hunter2"), "{option} {value}: {output:?}");
    }
}
