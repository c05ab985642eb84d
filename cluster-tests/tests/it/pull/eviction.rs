//! Tests eviction from a full cache: blobs that are pulled repeatedly stay, blobs that are pulled once are evicted, and
//! an evicted blob is never reported as missing.

use std::{fs, path::PathBuf};

use cluster_tests::{
    Content, Flotilla, Image, Upstream,
    aws::Aws,
    process::{Builder, files_below},
    wait_for, wait_for_some,
};
use serde_json::json;

use crate::support::{
    cluster::cluster_with_hub,
    common::{APP, DOCKER_HUB, MIB, WAIT_TIMEOUT, assert_complete, blob_path, client, create_rule},
};

const MAX_BYTES: u64 = 20 * MIB;

/// A mock Docker Hub and the folder of a node with a 20 MiB cache. Pulls at least one second apart count as separate
/// uses of a blob.
struct SmallCache {
    hub: Upstream,
    folder: tempfile::TempDir,
}

impl SmallCache {
    fn start() -> (Self, Flotilla) {
        let fixture = Self { hub: Upstream::start(), folder: tempfile::tempdir().unwrap() };
        let text = format!(
            "[node]\ndata_dir = \"{}\"\n[upstream.hosts.\"{DOCKER_HUB}\"]\nbase_url = \"{}\"\n[http]\nlisten = [\"127.0.0.1:0\"]\ndrain_delay_seconds = 0\n[access.anonymous]\npull = true\n[storage]\nmax_bytes = \"20 MiB\"\nreserve = \"1 MiB\"\nreuse_after_seconds = 1\n",
            fixture.data().display(),
            fixture.hub.url()
        );
        let config = fixture.folder.path().join("flotilla.toml");
        fs::write(&config, text).unwrap();
        let flotilla = Builder::new(crate::FLOTILLA).data(&fixture.data()).serve(&config).arg("--init").start();
        create_rule(&Aws::root(&flotilla), "docker-hub", DOCKER_HUB);
        (fixture, flotilla)
    }

    fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// Adds a blob to the upstream and returns it. Each `seed` gives different content.
    fn blob(&self, seed: u64, len: u64) -> Content {
        let content = Image::oci(seed, &[len]).layers()[0].clone();
        self.hub.put_blob("library/app", &content);
        content
    }

    fn is_stored(&self, content: &Content) -> bool {
        let hex = content.digest().trim_start_matches("sha256:");
        self.data().join("blobs/sealed").join(&hex[..2]).join(format!("sha256-{hex}")).exists()
    }

    /// Returns the total size of the blob files. Call it only while no fill runs, because a blob that is being
    /// published could be counted twice.
    fn used_bytes(&self) -> u64 {
        let sizes = files_below(&self.data().join("blobs")).into_iter().filter(|file| file.extension().is_none());
        sizes.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
    }
}

fn metric(flotilla: &Flotilla, name: &str) -> u64 {
    flotilla.metrics().sum(name, &[]).unwrap_or(0.0) as u64
}

/// Waits until no fill runs. A client receives the last byte before the blob is moved to its final place.
#[track_caller]
fn wait_for_fills(flotilla: &Flotilla) {
    wait_for("the fills to end", WAIT_TIMEOUT, || metric(flotilla, "flotilla_fills_in_flight") == 0);
}

#[test]
fn a_reused_blob_is_evicted_only_for_another_reused_blob() {
    let (mut fixture, mut flotilla) = SmallCache::start();
    let popular = fixture.blob(370, 8 * MIB);
    let path = blob_path(APP, &popular);
    wait_for("a second use to count", WAIT_TIMEOUT, || {
        assert_complete(&client(&flotilla).fetch(&path, &[]), &popular);
        metric(&flotilla, "flotilla_storage_protected_bytes") == popular.len()
    });

    // Pull new blobs once each. The first ones that do not fit evict nothing, because newly stored blobs are briefly
    // protected.
    let mut seed = 1_000;
    wait_for("a flood to displace itself", WAIT_TIMEOUT, || {
        let once = fixture.blob(seed, 2 * MIB);
        seed += 1;
        assert_complete(&client(&flotilla).fetch(&blob_path(APP, &once), &[]), &once);
        wait_for_fills(&flotilla);
        assert!(fixture.used_bytes() <= MAX_BYTES, "{} B", fixture.used_bytes());
        metric(&flotilla, "flotilla_storage_evicted_blobs_total") >= 3
    });
    wait_for("their bytes to be counted", WAIT_TIMEOUT, || {
        metric(&flotilla, "flotilla_storage_evicted_bytes_total") >= 6 * MIB
    });
    assert_complete(&client(&flotilla).fetch(&path, &[]), &popular);
    assert_eq!(fixture.hub.blob_gets(popular.digest()), 1, "the reused blob must not be evicted");

    assert!(flotilla.terminate().success());
    flotilla.start_again();
    assert_eq!(
        metric(&flotilla, "flotilla_storage_protected_bytes"),
        popular.len(),
        "a reused blob must stay protected after a restart"
    );

    let newcomer = fixture.blob(371, 18 * MIB);
    let fetch = |flotilla: &Flotilla| {
        assert_complete(&client(flotilla).fetch(&blob_path(APP, &newcomer), &[]), &newcomer);
        wait_for_fills(flotilla);
    };
    fetch(&flotilla);
    assert!(
        !fixture.is_stored(&newcomer) && fixture.is_stored(&popular),
        "a blob that was requested once must not evict a reused one"
    );
    wait_for("who comes back to get in", WAIT_TIMEOUT, || {
        fetch(&flotilla);
        fixture.is_stored(&newcomer)
    });
    assert!(!fixture.is_stored(&popular) && fixture.used_bytes() <= MAX_BYTES);

    // The evicted blob is still known: HEAD returns its length, and GET fetches it from the upstream again.
    let head = client(&flotilla).head(&path);
    assert_eq!((head.status, head.header("content-length")), (200, Some(popular.len().to_string().as_str())));
    assert_complete(&client(&flotilla).fetch(&path, &[]), &popular);
    assert_eq!(fixture.hub.blob_gets(popular.digest()), 2);
    wait_for_fills(&flotilla);
    let gone = if fixture.is_stored(&popular) { &newcomer } else { &popular };
    fixture.hub.off();
    assert_eq!(client(&flotilla).head(&blob_path(APP, gone)).status, 200);
    let status = client(&flotilla).get(&blob_path(APP, gone)).status;
    assert!([502, 503, 504].contains(&status), "an upstream's failure must not be reported as absence: {status}");
}

#[test]
fn a_warmed_image_counts_as_reused_on_every_node_that_has_it() {
    let (hub, image) = (Upstream::start(), Image::oci(372, &[MIB]));
    hub.put("library/app", "latest", &image);
    let cluster = cluster_with_hub(&hub, 2).start();
    create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
    cluster.node(0).run(&["cache", "warm", APP, "--all-nodes"]);
    for node in 0..2 {
        assert!(metric(cluster.node(node), "flotilla_storage_protected_bytes") >= MIB, "node {node}");
    }
}

#[test]
fn warming_fails_if_later_images_have_displaced_an_earlier_one() {
    // Images of 9.5 MiB fit at first, but pass the high watermark.
    for (mode, len) in [(None, 19 * MIB / 2), (Some("--background"), 12 * MIB)] {
        let (fixture, flotilla) = SmallCache::start();
        let names = [373, 374].map(|seed| {
            fixture.hub.put("library/app", &seed.to_string(), &Image::oci(seed, &[len]));
            format!("{APP}:{seed}")
        });
        let output = flotilla.command(&["cache", "warm", &names[0], &names[1]]).args(mode).output().unwrap();
        let mut said = String::from_utf8_lossy(&output.stdout).into_owned();
        if mode.is_some() {
            said = wait_for_some("the job to end", WAIT_TIMEOUT, || {
                let jobs = Aws::root(&flotilla).flotilla("DescribeWarmings", &json!({}));
                (jobs["warmings"][0]["status"] != "IN_PROGRESS").then(|| jobs.to_string())
            });
        }
        assert!(said.contains("evicted again") && output.status.success() == mode.is_some(), "{said}");
    }
}

#[test]
fn warming_fails_for_an_image_that_another_node_or_a_budget_is_about_to_evict() {
    let (hub, image) = (Upstream::start(), Image::oci(375, &[19 * MIB / 2, 19 * MIB / 2]));
    hub.put("library/app", "latest", &image);
    let check = |small_node: bool| {
        let mut cluster = cluster_with_hub(&hub, 1).start();
        create_rule(&cluster.aws(0), "docker-hub", DOCKER_HUB);
        if small_node {
            let token = cluster.token(&json!({}));
            let small = cluster.newcomer(&token).1.env("FLOTILLA_STORAGE_MAX_BYTES", "20 MiB").start();
            cluster.adopt(small);
            cluster.wait_until_healthy();
        } else {
            cluster.node(0).run(&["cache", "update", "docker-hub", "--budget", "15MiB"]);
        }
        let output = cluster.node(0).command(&["cache", "warm", APP, "--all-nodes"]).output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(said.contains("evicted again") && !output.status.success(), "{small_node}: {said}");
    };
    std::thread::scope(|scope| [true, false].map(|small_node| drop(scope.spawn(move || check(small_node)))));
}
