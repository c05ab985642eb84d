//! Tests clusters that form by themselves, from nodes that have a bootstrap secret and no configuration file.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    net::SocketAddr,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use cluster_tests::{Client, Image, ports, wait_for, wait_for_some};
use serde_json::Value;
use tempfile::TempDir;

use crate::{
    FLOTILLA,
    support::{
        common::{WAIT_TIMEOUT, pull},
        push,
    },
};

const SECRET: &str = "7f3c1e0b9a8d4c2f6e5b7a9d0c1f2e3b";
const ROOT_ID: &str = "AKIAIOSFODNN7EXAMPLE";
const ROOT_SECRET: &str = "wJalrXUtnFEMIK7MDENGbPxRfiCYEXAMPLEKEY00";

/// Nodes whose environments differ only in their names, folders and ports. The first three are the seeds.
struct Fleet {
    folder: TempDir,
    nodes: Vec<Node>,
    seeds: String,
    /// The binary of the nodes that start next.
    program: &'static str,
}

struct Node {
    peer: SocketAddr,
    http: SocketAddr,
    arguments: &'static [&'static str],
    process: Option<Child>,
}

impl Fleet {
    fn new(count: usize) -> Self {
        let folder = TempDir::new().unwrap();
        fs::write(folder.path().join("secret"), format!("{SECRET}\n")).unwrap();
        let keys = format!("[default]\naws_access_key_id = {ROOT_ID}\naws_secret_access_key = {ROOT_SECRET}\n");
        fs::write(folder.path().join("root"), keys).unwrap();
        let mut peers: Vec<_> = (0..count).map(|_| ports::free()).collect();
        // The node with the alphabetically first address creates the cluster.
        peers.sort();
        let seeds = peers.iter().take(3).map(|peer| format!("localhost:{}", peer.port())).collect::<Vec<_>>().join(",");
        let nodes =
            peers.into_iter().map(|peer| Node { peer, http: ports::free(), arguments: &[], process: None }).collect();
        Self { folder, nodes, seeds, program: FLOTILLA }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn start(&mut self, index: usize) {
        self.start_with(index, &[]);
    }

    fn start_with(&mut self, index: usize, variables: &[(&str, &str)]) {
        let node = &self.nodes[index];
        let child = Command::new(self.program)
            .arg("serve")
            .args(node.arguments)
            .env_clear()
            .env("FLOTILLA_CONFIG", "")
            .env("FLOTILLA_NODE_NAME", format!("n{index}"))
            .env("FLOTILLA_NODE_DATA_DIR", self.path(&format!("n{index}")))
            .env("FLOTILLA_PEER_LISTEN", node.peer.to_string())
            .env("FLOTILLA_HTTP_LISTEN", node.http.to_string())
            .env("FLOTILLA_CLUSTER_SEEDS", &self.seeds)
            .env("FLOTILLA_CLUSTER_BOOTSTRAP_SECRET_FILE", self.path("secret"))
            .env("FLOTILLA_CLUSTER_ROOT_CREDENTIALS_FILE", self.path("root"))
            .envs([("FLOTILLA_STORAGE_RESERVE", "64 MiB"), ("FLOTILLA_HTTP_DRAIN_DELAY_SECONDS", "0")])
            .envs(variables.iter().copied())
            .stdout(Stdio::null())
            .stderr(File::create(self.path(&format!("n{index}.log"))).unwrap())
            .spawn();
        self.nodes[index].process = Some(child.unwrap());
    }

    fn kill(&mut self, index: usize) {
        if let Some(mut process) = self.nodes[index].process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    fn lose_volume(&mut self, index: usize) {
        self.kill(index);
        fs::remove_dir_all(self.path(&format!("n{index}"))).unwrap();
    }

    /// Returns the log of the node's latest start.
    fn log(&self, index: usize) -> String {
        fs::read_to_string(self.path(&format!("n{index}.log"))).unwrap_or_default()
    }

    #[track_caller]
    fn wait_for_log(&self, index: usize, text: &str) {
        wait_for(&format!("n{index} to log '{text}'"), WAIT_TIMEOUT, || self.log(index).contains(text));
    }

    fn has_founded(&self, index: usize) -> bool {
        self.log(index).contains("created a new cluster")
    }

    /// Runs a command with the supplied root keys, and returns its output if it succeeds.
    fn run(&self, index: usize, arguments: &[&str]) -> Option<String> {
        let output = Command::new(FLOTILLA)
            .args(arguments)
            .env_clear()
            .env("FLOTILLA_ENDPOINT", format!("http://{}", self.nodes[index].http))
            .env("AWS_SHARED_CREDENTIALS_FILE", self.path("root"))
            .output()
            .unwrap();
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn json(&self, index: usize, arguments: &[&str]) -> Option<Value> {
        serde_json::from_str(&self.run(index, &[arguments, &["--json"]].concat())?).ok()
    }

    /// Waits until each of `members` sees exactly that many active nodes, three of them voting. Returns the cluster id.
    #[track_caller]
    fn wait_for_one_cluster(&self, members: &[usize]) -> String {
        let mut ids = BTreeSet::new();
        for &index in members {
            wait_for(&format!("n{index} to see {} active nodes", members.len()), WAIT_TIMEOUT, || {
                let listed = self.json(index, &["node", "list"]).unwrap_or_default();
                let nodes = listed["nodes"].as_array().cloned().unwrap_or_default();
                let voters = nodes.iter().filter(|node| node["role"] == "LEADER" || node["role"] == "VOTER").count();
                let is_up = |node: &Value| node["state"] == "ACTIVE" && node["suspect"] != true;
                nodes.len() == members.len() && nodes.iter().all(is_up) && voters == 3
            });
            let status = wait_for_some("a status", WAIT_TIMEOUT, || self.json(index, &["status"]));
            ids.insert(status["clusterId"].as_str().unwrap().to_owned());
        }
        assert_eq!(ids.len(), 1, "{ids:?}");
        ids.pop_first().unwrap()
    }

    fn client(&self, index: usize) -> Client {
        let login = BASE64_STANDARD.encode(format!("{ROOT_ID}:{ROOT_SECRET}"));
        Client::new(&format!("http://{}", self.nodes[index].http)).with("Authorization", &format!("Basic {login}"))
    }
}

impl Drop for Fleet {
    #[expect(clippy::print_stderr, reason = "shows the logs of a failed test")]
    fn drop(&mut self) {
        for index in 0..self.nodes.len() {
            self.kill(index);
            if std::thread::panicking() {
                let log = self.log(index);
                let lines: Vec<_> = log.lines().filter(|line| !line.contains("flotilla::access")).collect();
                eprintln!("--- n{index}\n{}", lines.join("\n"));
            }
        }
    }
}

#[test]
fn identical_nodes_form_one_cluster_and_keep_it_through_restarts_and_lost_volumes() {
    let mut fleet = Fleet::new(4);
    let all = [0, 1, 2, 3];
    all.into_iter().rev().for_each(|index| fleet.start(index));
    let cluster = fleet.wait_for_one_cluster(&all);
    assert_eq!(all.map(|index| fleet.has_founded(index)), [true, false, false, false]);
    assert!(all.iter().all(|&index| !fleet.log(index).contains(SECRET) && !fleet.log(index).contains(ROOT_SECRET)));
    assert_eq!(fleet.json(1, &["token", "list"]).unwrap()["joinTokens"], serde_json::json!([]));
    let image = Image::oci(900, &[100_000]);
    fleet.run(1, &["repository", "create", "team/app"]).unwrap();
    push::image(&fleet.client(0), "team/app", "v1", &image);

    // The founder comes back empty while the other seeds are down. It must wait for them.
    all.into_iter().for_each(|index| fleet.kill(index));
    fleet.lose_volume(0);
    fleet.start(0);
    fleet.wait_for_log(0, "no answer from localhost");
    // The last node also comes back at another address.
    fleet.nodes[3].peer = ports::free();
    (1..4).for_each(|index| fleet.start(index));
    assert_eq!(fleet.wait_for_one_cluster(&all), cluster);
    assert!(!fleet.has_founded(0));
    pull(&fleet.client(0), "team/app", "v1", &image);

    // A seed loses its volume, and is back before the others have missed it.
    fleet.run(2, &["node", "update", "n1", "--weight", "3"]).unwrap();
    fleet.lose_volume(1);
    fleet.start(1);
    assert_eq!(fleet.wait_for_one_cluster(&all), cluster);
    pull(&fleet.client(1), "team/app", "v1", &image);
    assert_eq!(fleet.json(1, &["node", "list"]).unwrap()["nodes"][1]["weight"], 3);
}

#[test]
fn a_node_that_has_moved_finds_a_leader_that_was_elected_while_it_was_away() {
    let mut fleet = Fleet::new(4);
    (0..4).for_each(|index| fleet.start(index));
    fleet.wait_for_one_cluster(&[0, 1, 2, 3]);
    let listed = fleet.json(0, &["node", "list"]).unwrap();
    let with_role = |role: &str| listed["nodes"].as_array().unwrap().iter().position(|node| node["role"] == role);
    let [leader, voter, learner] = ["LEADER", "VOTER", "LEARNER"].map(|role| with_role(role).unwrap());
    fleet.kill(learner);
    fleet.kill(leader);
    let has_repository = |fleet: &Fleet, index| fleet.run(index, &["repository", "show", "app"]).is_some();
    // An attempt that fails during the election may still take effect.
    wait_for("a change under a new leader", WAIT_TIMEOUT, || {
        fleet.run(voter, &["repository", "create", "app"]).is_some() || has_repository(&fleet, voter)
    });
    fleet.nodes[learner].peer = ports::free();
    fleet.start(learner);
    wait_for("the moved node to catch up", WAIT_TIMEOUT, || has_repository(&fleet, learner));
}

#[test]
fn a_wrong_secret_or_a_taken_name_keeps_a_node_out() {
    let mut fleet = Fleet::new(4);
    let other = fleet.path("other");
    fs::write(&other, SECRET.to_uppercase()).unwrap();
    let other_secret = [("FLOTILLA_CLUSTER_BOOTSTRAP_SECRET_FILE", other.to_str().unwrap())];
    (0..2).for_each(|index| fleet.start(index));
    fleet.start_with(2, &other_secret);
    fleet.wait_for_log(0, "it has another bootstrap secret");
    assert!(!fleet.has_founded(0));
    // The secret is read at each use, so correcting it needs no restart.
    fs::write(&other, SECRET).unwrap();
    fleet.wait_for_one_cluster(&[0, 1, 2]);

    let stranger = fleet.path("stranger");
    fs::write(&stranger, SECRET.to_uppercase()).unwrap();
    fleet.start_with(3, &[("FLOTILLA_CLUSTER_BOOTSTRAP_SECRET_FILE", stranger.to_str().unwrap())]);
    fleet.wait_for_log(3, "it has another bootstrap secret");
    fleet.kill(3);
    fleet.start_with(3, &[("FLOTILLA_NODE_NAME", "n2")]);
    fleet.wait_for_log(3, "waiting for the cluster to admit this node");
    fleet.wait_for_one_cluster(&[0, 1, 2]);

    // A node of another region does not take the name of a node that is only unreachable.
    fleet.kill(3);
    fleet.kill(2);
    fleet.start_with(3, &[("FLOTILLA_NODE_NAME", "n2"), ("FLOTILLA_NODE_REGION", "eu-west-1")]);
    fleet.wait_for_log(3, "waiting for the cluster to admit this node");
    fleet.start(2);
    fleet.wait_for_one_cluster(&[0, 1, 2]);
    assert!((0..2).all(|index| !fleet.log(index).contains("removed an unreachable node")));
}

#[test]
fn a_removed_node_exits_once_and_then_joins_as_a_new_node_but_never_founds() {
    let mut fleet = Fleet::new(4);
    let all = [0, 1, 2, 3];
    all.into_iter().for_each(|index| fleet.start(index));
    let cluster = fleet.wait_for_one_cluster(&all);
    fleet.kill(3);
    wait_for_some("the removal", WAIT_TIMEOUT, || fleet.run(0, &["node", "remove", "n3"]));
    fleet.start(3);
    let process = fleet.nodes[3].process.as_mut().unwrap();
    assert_eq!(wait_for_some("n3 to exit", WAIT_TIMEOUT, || process.try_wait().unwrap()).code(), Some(64));

    // A node that had never been a member would create a cluster with either of these settings.
    let only_itself = fleet.nodes[3].peer.to_string();
    (0..3).for_each(|index| fleet.kill(index));
    fleet.start_with(3, &[("FLOTILLA_CLUSTER_SEEDS", &only_itself)]);
    fleet.wait_for_log(3, "no member answers");
    fleet.kill(3);
    (0..3).for_each(|index| fleet.start(index));
    fleet.nodes[3].arguments = &["--init"];
    fleet.start_with(3, &[("FLOTILLA_CLUSTER_SEEDS", "")]);
    assert_eq!(fleet.wait_for_one_cluster(&all), cluster);
    assert!(fleet.log(3).contains("takes a new id"));
}

#[test]
fn empty_seeds_join_a_member_in_cluster_join_instead_of_founding() {
    let mut fleet = Fleet::new(3);
    let [first, second, third] = [0, 1, 2].map(|index| fleet.nodes[index].peer.to_string());
    fleet.start_with(0, &[("FLOTILLA_CLUSTER_SEEDS", &first)]);
    fleet.wait_for_log(0, "serving");
    let seeds = format!("{second},{third}");
    for index in 1..3 {
        fleet.start_with(index, &[("FLOTILLA_CLUSTER_SEEDS", &seeds), ("FLOTILLA_CLUSTER_JOIN", &first)]);
    }
    fleet.wait_for_one_cluster(&[0, 1, 2]);
}

#[test]
fn status_warns_of_a_seed_that_belongs_to_another_cluster() {
    let mut fleet = Fleet::new(2);
    for index in 0..2 {
        fleet.start_with(index, &[("FLOTILLA_CLUSTER_SEEDS", &fleet.nodes[index].peer.to_string())]);
        fleet.wait_for_log(index, "serving");
    }
    fleet.kill(1);
    fleet.start(1);
    let warnings = || fleet.json(1, &["status"]).unwrap_or_default()["warnings"].to_string();
    let expected = format!("the seed localhost:{}, which belongs to another cluster", fleet.nodes[0].peer.port());
    wait_for("the warning", WAIT_TIMEOUT, || warnings().contains(&expected));
    assert_eq!(warnings().matches("another cluster").count(), 1);

    fleet.kill(0);
    let [own, other] = [0, 1].map(|index| fleet.nodes[index].peer.to_string());
    fleet.start_with(0, &[("FLOTILLA_CLUSTER_SEEDS", &own), ("FLOTILLA_CLUSTER_JOIN", &other)]);
    fleet.wait_for_log(0, &format!("{other}, which belongs to another cluster"));
}

#[test]
fn a_recovery_node_is_still_missed_after_its_replacement_was_refused() {
    let (mut fleet, recovery) = (Fleet::new(2), [("FLOTILLA_NODE_REGION", "eu-west-1"), ("FLOTILLA_NODE_DR", "true")]);
    fleet.seeds = format!("localhost:{}", fleet.nodes[0].peer.port());
    fleet.start(0);
    fleet.start_with(1, &recovery);
    wait_for("a recovery region", WAIT_TIMEOUT, || fleet.run(0, &["dr", "configure", "--sync"]).is_some());
    fleet.run(0, &["dr", "configure", "--sync=false"]).unwrap();
    fleet.lose_volume(1);
    fleet.program = crate::FLOTILLA_PREVIOUS;
    fleet.start_with(1, &recovery);
    fleet.wait_for_log(1, "needs a newer flotilla");
    let warnings = fleet.json(0, &["status"]).unwrap()["warnings"].to_string();
    assert!(warnings.contains("'n1' in 'eu-west-1' is lost"), "{warnings}");
}

#[test]
fn an_empty_node_without_the_mark_does_not_replace_a_recovery_node() {
    let (mut fleet, region) = (Fleet::new(2), ("FLOTILLA_NODE_REGION", "eu-west-1"));
    fleet.seeds = format!("localhost:{}", fleet.nodes[0].peer.port());
    fleet.start(0);
    fleet.start_with(1, &[region, ("FLOTILLA_NODE_DR", "true")]);
    wait_for("a recovery region", WAIT_TIMEOUT, || fleet.run(0, &["dr", "configure", "--sync"]).is_some());
    fleet.lose_volume(1);
    fleet.start_with(1, &[region]);
    fleet.wait_for_log(1, "node.dr");
    fleet.kill(1);
    fleet.run(0, &["node", "remove", "n1"]).unwrap();
    let warnings = fleet.json(0, &["status"]).unwrap()["warnings"].to_string();
    assert!(warnings.contains("`--sync` have no effect"), "{warnings}");
}

#[test]
fn an_empty_recovery_node_does_not_replace_a_voter() {
    let mut fleet = Fleet::new(3);
    (0..3).for_each(|node| fleet.start(node));
    fleet.wait_for_one_cluster(&[0, 1, 2]);
    fleet.lose_volume(2);
    fleet.start_with(2, &[("FLOTILLA_NODE_DR", "true")]);
    fleet.wait_for_log(2, "node.dr, which the voter");
}

#[test]
fn only_an_operator_gives_up_a_recovery_node_for_which_changes_wait() {
    for setting in ["--sync", "--fence=600s"] {
        let mut fleet = Fleet::new(2);
        let recovery = [("FLOTILLA_NODE_REGION", "eu-west-1"), ("FLOTILLA_NODE_DR", "true")];
        fleet.seeds = format!("localhost:{}", fleet.nodes[0].peer.port());
        fleet.start(0);
        fleet.start_with(1, &recovery);
        wait_for("a recovery region", WAIT_TIMEOUT, || fleet.run(0, &["dr", "update", setting]).is_some());
        fleet.lose_volume(1);
        fleet.start_with(1, &recovery);
        let (refused, replaced) = ("changes wait for that recovery node", "gave up an unreachable node");
        wait_for("a decision", WAIT_TIMEOUT, || [refused, replaced].iter().any(|text| fleet.log(0).contains(text)));
        assert!(!fleet.log(0).contains(replaced), "the newcomer has lifted {setting}");
        fleet.run(0, &["dr", "update", "--fence", "operator", "--force"]).unwrap();
        // Without `--sync`, the newcomer may be quicker.
        fleet.run(0, &["node", "delete", "n1"]);
        fleet.wait_for_log(1, "this node is a member");
    }
}
