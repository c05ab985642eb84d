//! Tests that a push or a drain triggers replication immediately. The periodic repair keeps its ten-minute interval,
//! which is longer than any wait here, so it cannot make these tests pass.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
};

use cluster_tests::{Image, cluster::Builder, wait_for};

use crate::{
    FLOTILLA,
    support::{
        cluster::assert_served,
        common::WAIT_TIMEOUT,
        damage::{Damage, blob_file, intact_copies, start_accepting_pushes, wait_for_copies},
        push,
    },
};

const APP: &str = "team/app";
/// Maximum number of background pushes, in case the drain never finishes.
const MAX_PUSHES: u64 = 2_000;

#[test]
fn pushed_blobs_get_their_third_copy_at_once_and_a_drain_ends_during_pushes() {
    let cluster = start_accepting_pushes(Builder::new(FLOTILLA, 5));
    let images: Vec<Image> = (1810..1830).map(|seed| Image::oci(seed, &[5000])).collect();
    for (number, image) in images.iter().enumerate() {
        push::image(&push::root(&cluster, number % 5), APP, &format!("t{number}"), image);
    }
    images.iter().flat_map(|image| &image.blobs).for_each(|blob| wait_for_copies(&cluster, blob, 3));

    let (pushed, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    let nodes = [0, 1, 3].map(|node| push::root(&cluster, node));
    let (output, is_still_pushing) = thread::scope(|scope| {
        let pushing = scope.spawn(|| {
            let seeds = (0..MAX_PUSHES).take_while(|_| !is_over.load(Ordering::Relaxed));
            for (seed, node) in seeds.zip(nodes.iter().cycle()) {
                push::image(node, APP, &format!("load{seed}"), &Image::oci(180_000 + seed, &[4000]));
                pushed.fetch_add(1, Ordering::Relaxed);
            }
        });
        wait_for("the first pushes", WAIT_TIMEOUT, || pushed.load(Ordering::Relaxed) >= 5 || pushing.is_finished());
        let output = cluster.node(0).command(&["node", "drain", "n3", "--wait", "--timeout", "120s"]).output();
        let is_still_pushing = !pushing.is_finished();
        is_over.store(true, Ordering::Relaxed);
        (output.expect("the binary runs"), is_still_pushing)
    });
    assert!(output.status.success() && is_still_pushing, "{output:?}");
    for seed in 0..pushed.into_inner() as u64 {
        for blob in &Image::oci(180_000 + seed, &[4000]).blobs {
            let on_others = || intact_copies(&cluster, blob).into_iter().filter(|node| *node != 2).count();
            wait_for("three copies on the nodes that stay", WAIT_TIMEOUT, || on_others() >= 3);
        }
    }
}

#[test]
fn a_drain_hands_over_the_last_good_copy() {
    let mut cluster = push::cluster();
    let image = Image::oci(1830, &[50_000]);
    let layer = &image.layers()[0];
    push::image(&push::root(&cluster, 0), APP, "v1", &image);
    wait_for_copies(&cluster, layer, 3);
    for node in [0, 1] {
        assert_served(&push::root(&cluster, node), APP, "v1", &image);
        Damage::Flip(25_000).apply(&blob_file(&cluster, node, layer)).unwrap();
    }
    cluster.node(0).run(&["node", "drain", "n3", "--wait", "--timeout", "120s"]);
    let copies = intact_copies(&cluster, layer);
    assert!(copies.starts_with(&[0, 1]), "the drain ended while {copies:?} had good copies");
    cluster.node(0).run(&["node", "remove", "n3"]);
    cluster.kill(2);
    (0..2).for_each(|node| assert_served(&push::root(&cluster, node), APP, "v1", &image));
}
