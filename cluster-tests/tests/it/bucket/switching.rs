//! Tests turning the bucket on for a cluster that has content, and off again.

use cluster_tests::{
    Image,
    clients::{ObjectServer, required},
    cluster::{Builder, Cluster},
    wait_for,
};

use super::fixture::{
    APP, count_blobs, empty_disk, pull_from, push_through, reconfigure, restart_all, wait_until_stored,
};
use crate::support::{
    common::{MIB, WAIT_TIMEOUT},
    damage::{intact_copies, start_accepting_pushes},
};

#[test]
fn the_bucket_takes_existing_blobs_and_gives_them_all_back() {
    let Some(mut server) = required(ObjectServer::minio(), "minio") else { return };
    let (off, on) = ("# No URL.", format!("url = \"{}\"", server.url("registry")));
    let table = format!("[bucket]\n{off}\n{}", server.access());
    let mut cluster = start_accepting_pushes(Builder::new(crate::FLOTILLA, 3).config(&table));
    let images = [4320, 4321, 4322].map(|seed| Image::oci(seed, &[MIB, 1000]));
    (0..3).for_each(|node| push_through(&cluster, node, APP, &images[node]));
    assert_eq!(server.list(""), []);

    cluster.kill(0);
    reconfigure(&cluster, 0, off, &on);
    cluster.restart(0);
    let has_warning = |cluster: &Cluster| cluster.node(0).run(&["status"]).contains("only node 'n1' has bucket.url");
    wait_for("the warning about the unfinished rollout", WAIT_TIMEOUT, || has_warning(&cluster));
    restart_all(&mut cluster, |cluster, node| {
        if node > 0 {
            reconfigure(cluster, node, off, &on);
        }
    });
    wait_for("the end of that warning", WAIT_TIMEOUT, || !has_warning(&cluster));
    (0..3).for_each(|node| wait_until_stored(&cluster, node, count_blobs(&images)));
    let status = cluster.node(0).run(&["status"]);
    assert!(status.contains(&server.url("registry")), "{status}");

    restart_all(&mut cluster, |cluster, node| {
        empty_disk(cluster, node);
        reconfigure(cluster, node, &on, off);
    });
    wait_for("the cluster to give up the bucket", WAIT_TIMEOUT, || {
        (0..3).flat_map(|node| cluster.node(node).log()).any(|line| line.contains("no longer uses the bucket"))
    });
    server.stop();
    for image in &images {
        image.blobs.iter().for_each(|blob| assert_eq!(intact_copies(&cluster, blob), [0, 1, 2]));
        (0..3).for_each(|node| pull_from(&cluster, node, APP, image));
    }
    let status = cluster.node(0).run(&["status"]);
    assert!(!status.contains("s3://"), "{status}");
}
