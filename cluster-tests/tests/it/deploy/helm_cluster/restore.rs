//! Loses a release with all its volumes and generated Secrets, and brings it back from a bucket.

use std::{fs, time::UNIX_EPOCH};

use cluster_tests::{
    Image,
    clients::{ObjectServer, required},
    wait_for,
};
use serde_json::json;

use super::{DEADLINE, Site, admin};

const DISK_BYTES: u64 = 16 << 20;
const LAYER_BYTES: u64 = 2 << 20;
/// The images have more bytes than the three disks together, even with a single copy of each blob.
const IMAGES: u64 = 3 * DISK_BYTES / (2 * LAYER_BYTES) + 1;

impl Site {
    /// Starts MinIO, and installs the release with a bucket and a schedule. Returns the options of that installation.
    fn install_with_bucket(&self) -> Option<(ObjectServer, &'static str)> {
        let server = required(ObjectServer::minio_on(self.kubernetes.outside_address().into()), "MinIO")?;
        let values = json!({
            "bucket": {
                "url": server.url("blobs"), "endpoint": server.endpoint(), "region": server.region(),
                "credentialsSecret": "bucket",
            },
            "backup": {"to": server.url("backups"), "everySeconds": 3, "keep": 2, "passphraseSecret": "passphrase"},
            "config": {"storage": {"max_bytes": DISK_BYTES}, "http": {"drain_delay_seconds": 0}},
            "templates": {"team": {"AppliedFor": ["CREATE_ON_PUSH"]}},
        });
        fs::write(self.kubernetes.path("bucket.json"), values.to_string()).unwrap();
        fs::copy(server.credentials_file(), self.kubernetes.path("bucket-credentials")).unwrap();
        self.sh("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
            kubectl create secret generic bucket --from-file credentials=bucket-credentials
            kubectl create secret generic passphrase --from-literal 'passphrase=correct horse battery'");
        let options = "--values bucket.json";
        self.install(options);
        Some((server, options))
    }

    /// Pushes an image, and tries again after status 503 as Docker does. All pods share the machine's disk, so they
    /// have no majority while other tests stall it. Any other error fails the test.
    fn push_when_available(&self, name: &str, image: &Image) {
        let script = self.prepare_push(name, image);
        wait_for(&format!("a push of {name} without status 503"), DEADLINE, || {
            let output = self.kubernetes.command(&script).output().unwrap();
            let error = String::from_utf8_lossy(&output.stderr);
            assert!(output.status.success() || error.contains("Service Unavailable"), "{name}: {error}");
            output.status.success()
        });
    }

    /// Returns the value of a gauge of the first pod, or 0 if it has none.
    fn gauge(&self, name: &str) -> f64 {
        // For 30 seconds after a reinstallation, DNS may still give the former pod's address.
        let metrics =
            self.sh("curl -fsS http://$(kubectl get pod flotilla-0 -o jsonpath={.status.podIP}):9100/metrics");
        let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.map_or(0.0, |value| value.parse().unwrap())
    }

    /// Waits for a backup that began after this call.
    fn wait_for_a_new_backup(&self) {
        let now = UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
        wait_for("a backup", DEADLINE, || self.gauge("flotilla_backup_last_good_timestamp_seconds") > now);
    }

    fn lose_everything(&self) {
        self.sh("helm uninstall flotilla
            kubectl delete secret flotilla-keys flotilla-ca
            kubectl delete pvc --all
            rm -r volumes/*/data credentials root.json trusted");
    }
}

#[test]
fn more_images_than_the_disks_hold_survive_the_loss_of_all_volumes() {
    let Some(site) = Site::start() else { return };
    let Some((server, options)) = site.install_with_bucket() else { return };
    let images = Vec::from_iter((0..IMAGES).map(|seed| Image::oci(4300 + seed, &[LAYER_BYTES; 2])));
    for (version, image) in images.iter().enumerate() {
        site.push_when_available(&format!("team/app:v{version}"), image);
        // A disk has room again once the bucket has its blobs.
        wait_for("the uploads", DEADLINE, || server.list("blobs/blobs").len() >= 3 * (version + 1));
    }
    site.wait_for_a_new_backup();
    let old_keys = fs::read(site.kubernetes.path("credentials")).unwrap();

    site.lose_everything();
    site.install(&format!("{options} --set restore.from={}", server.url("backups")));

    assert_ne!(fs::read(site.kubernetes.path("credentials")).unwrap(), old_keys);
    for (version, image) in images.iter().enumerate() {
        site.pull_as_root(&format!("team/app:v{version}"), image);
    }
    site.wait_for_a_new_backup();
}

#[test]
#[ignore = "takes about two minutes"]
fn a_restore_value_that_stays_set_starts_no_second_cluster() {
    let Some(site) = Site::start() else { return };
    let Some((server, options)) = site.install_with_bucket() else { return };
    let image = Image::oci(4300, &[LAYER_BYTES]);
    site.push("team/app:v1", &image);
    site.wait_for_a_new_backup();

    // This time the Secret with root's keys survives.
    site.sh("helm uninstall flotilla; kubectl delete pvc --all");
    let [restore] = super::procedure("Restore a backup");
    let restore = restore.replace("s3://company/flotilla/backups", &server.url("backups"));
    site.sh(&restore.replace("--values values.yaml", &format!("--values values.json {options}")));
    site.wait_for_nodes(3);
    site.sign_in(super::SERVICE);
    site.pull_as_root("team/app:v1", &image);

    let cluster = || site.kubernetes.json(&admin("status --json"))["clusterId"].take();
    let restored = cluster();
    for (loss, reason) in [("", "this node has data"), ("pvc/data-flotilla-0", "a cluster runs at")] {
        if !loss.is_empty() {
            site.sh(&format!("kubectl delete {loss} --wait=false"));
        }
        site.sh("kubectl delete pod flotilla-0");
        site.wait_for_nodes(3);
        let log = site.sh("kubectl logs flotilla-0 -c restore");
        assert!(log.contains(reason), "{log}");
        assert_eq!(cluster(), restored);
    }
    site.pull_as_root("team/app:v1", &image);
}
