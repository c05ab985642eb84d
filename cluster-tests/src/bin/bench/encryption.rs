//! Measures what encryption at rest costs: for the blobs that it covers, and for the plain ones beside them.

use std::path::{Path, PathBuf};

use cluster_tests::{Flotilla, Image, Upstream, aws::Aws, cluster::WAIT_TIMEOUT, process::files_below, wait_for};
use serde_json::json;

use crate::{
    Case, Effort, load,
    machine::{cpu_seconds, sync_disks},
    servers::start_with_upstream,
    table::{Bound, Row, Table, median},
};

pub const CASES: &[(&str, Case)] = &[("blobs", blobs)];

const ENCRYPTED: &str = "encrypted";
/// A plain blob on the node that also has the encrypted one.
const PLAIN: &str = "plain";
/// A plain blob on a node that has never had a key.
const NO_KEYS: &str = "plain without keys";

/// Plain blobs must lose nothing. The bound leaves room for the noise between rounds.
const MIN_PLAIN_RATIO: f64 = 0.95;
const MIN_ENCRYPTED_RATIO: f64 = 0.6;
/// Medians of the usual five rounds vary by a fifth, which would hide the differences that matter here.
const ROUNDS_FACTOR: usize = 5;

/// Measures downloads of warm blobs, by one client and by eight.
fn blobs(program: &Path, effort: Effort, table: &mut Table) {
    let hub = Upstream::start();
    let [with_keys, without_keys] = [(); 2].map(|()| start_with_upstream(program, &hub.url()));
    let aws = Aws::root(&with_keys);
    let template = json!({
        "prefix": "docker-hub/secret",
        "appliedFor": ["PULL_THROUGH_CACHE"],
        "encryptionConfiguration": {"encryptionType": "KMS", "kmsKey": aws.create_key()},
    });
    aws.ecr("CreateRepositoryCreationTemplate", &template);
    // The images differ, because a layer that a plain repository shares is not encrypted.
    let [secret, public] = [1, 2].map(|seed| Image::oci(seed, &[effort.blob_bytes]));
    hub.put("secret/image", "v1", &secret);
    hub.put("public/image", "v1", &public);
    let targets = [
        (ENCRYPTED, &with_keys, cache(&with_keys, "secret/image", &secret, true)),
        (PLAIN, &with_keys, cache(&with_keys, "public/image", &public, false)),
        (NO_KEYS, &without_keys, cache(&without_keys, "public/image", &public, false)),
    ];
    sync_disks();

    for clients in [1, 8] {
        let bytes = (effort.blob_bytes * clients as u64) as f64;
        let mut measured = vec![(Vec::new(), Vec::new()); targets.len()];
        for _ in 0..ROUNDS_FACTOR * effort.rounds {
            for ((_, server, path), (speeds, costs)) in targets.iter().zip(&mut measured) {
                let before = cpu_seconds(server.pid());
                speeds.push(bytes / 1e9 / load::downloads(server.client().address(), path, clients).as_secs_f64());
                costs.push((cpu_seconds(server.pid()) - before) / bytes * f64::from(1 << 30));
            }
        }
        let mut row = Row::new(format!("warm blob, {clients} client{}", if clients == 1 { "" } else { "s" }), "GB/s");
        for ((name, ..), (speeds, costs)) in targets.iter().zip(&measured) {
            row.figure(name, median(speeds), 2, format!("{:.2} CPU s/GiB", median(costs)));
        }
        row.check_relative(ENCRYPTED, PLAIN, Bound::MinRatio(MIN_ENCRYPTED_RATIO));
        row.check_relative(PLAIN, NO_KEYS, Bound::MinRatio(MIN_PLAIN_RATIO));
        table.add(row);
    }
    table.note(format!("The first ratio is of the {ENCRYPTED} blob, and the second of the {PLAIN} one on its node."));
}

/// Caches the image's layer, checks its bytes and the form of its file, and returns the layer's path.
fn cache(server: &Flotilla, repository: &str, image: &Image, is_encrypted: bool) -> String {
    let layer = &image.layers()[0];
    let path = format!("/v2/docker-hub/{repository}/blobs/{}", layer.digest());
    assert_eq!(server.client().get(&format!("/v2/docker-hub/{repository}/manifests/v1")).status, 200);
    let download =
        || assert!(server.client().fetch(&path, &[]).matches(layer), "{repository} must serve the right bytes");
    download();
    let name = layer.digest().replace(':', "-") + if is_encrypted { ".enc" } else { "" };
    wait_for(&format!("the file {name}"), WAIT_TIMEOUT, || {
        let is_complete = |file: &PathBuf| file.ends_with(&name) && file.iter().any(|part| part == "sealed");
        files_below(server.folder()).iter().any(is_complete)
    });
    // A node verifies a file when it first reads it, which is not part of a warm download.
    download();
    path
}
