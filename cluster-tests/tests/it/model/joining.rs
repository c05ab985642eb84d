//! Tries join tokens that were used or revoked. None may admit a node again, whatever has happened to the cluster.

use cluster_tests::{ports, process};
use serde_json::json;

use super::{
    client::{Node, ensure},
    site::{Site, eventually, program},
};

pub fn prepare(site: &mut Site<'_>, node: &Node) {
    let created = node.aws.flotilla("CreateJoinToken", &json!({}));
    node.aws.flotilla("RevokeJoinToken", &json!({"tokenId": created["joinToken"]["tokenId"]}));
    site.spent_tokens.push(created["token"].as_str().unwrap().to_owned());
}

/// Starts an empty node with the spent token `number`, which wraps around, and lets it join through the node `via`.
pub fn compare(site: &Site<'_>, via: usize, number: usize) {
    let token = site.write_private("spent-token", &site.spent_tokens[number % site.spent_tokens.len()]);
    let (folder, http, peer) = (tempfile::tempdir().unwrap(), ports::free(), ports::free());
    let data = folder.path().join("data");
    let text = format!(
        "[node]\nname = \"stranger\"\ndata_dir = {data:?}\n[http]\nlisten = [\"{http}\"]\n[peer]\nlisten = [\"{peer}\"]\n"
    );
    let stranger = process::Builder::new(program()).data(&data).serve(&site.write_private("stranger.toml", &text));
    let arguments = ["--join", &site.machines[via].peer.to_string(), "--token-file", token.to_str().unwrap()];
    let mut stranger = arguments.iter().fold(stranger, |process, argument| process.arg_once(argument)).spawn();
    eventually(|| {
        let (has_exited, log) = (stranger.has_exited(), stranger.log().join("\n"));
        assert!(!log.contains("this node is a member"), "a spent token has admitted a node: {log}");
        // A token names an authority, and the node keeps looking for one that a restore or a rotation has replaced.
        ensure(has_exited && log.contains("token") || log.contains("belongs to the expected cluster"), || log)
    });
}
