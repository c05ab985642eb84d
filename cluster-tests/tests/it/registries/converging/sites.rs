//! A main cluster that sends to a standby and to docker-registry, and the operator's steps on them.

use std::{collections::BTreeMap, fs};

use cluster_tests::{
    Client, Image, Relay,
    clients::{Registry, required},
    cluster::Builder,
    image::ACCEPT_ALL,
    wait_for,
};
use serde_json::{Value, json};

use crate::{
    registries::sending::fixture::{FIRST, SECOND, Site, is_empty, rule},
    support::common::{WAIT_TIMEOUT, blob_path, manifest_path},
};

pub const THIRD: &str = "333333333333";
pub const APP: &str = "app";
/// A repository whose tags are immutable at the standby.
pub const FIXED: &str = "fixed/app";

pub struct Sites {
    pub main: Site,
    pub standby: Site,
    pub plain: Registry,
    /// The links to the main cluster, to the standby and to docker-registry.
    pub links: [Relay; 3],
}

impl Sites {
    pub fn start() -> Option<Self> {
        Self::start_with(1, |builder| builder)
    }

    pub fn start_with(nodes: usize, adjust: impl FnOnce(Builder) -> Builder) -> Option<Self> {
        let plain = Registry::start(&required(Registry::find(), "docker-registry")?);
        let links = [(); 3].map(|()| Relay::start());
        let main = Site::start_with(FIRST, nodes, &[("standby", links[1].url()), ("plain", links[2].url())], adjust);
        let standby = Site::start(SECOND, 1, &[("main", links[0].url())]);
        standby.run("template add fixed --applied-for replication --mutability immutable");
        main.add_remote("standby", SECOND, &standby.admit(FIRST, &["ecr:BatchDeleteImage"]));
        main.aws().flotilla("PutRemote", &json!({"name": "plain", "host": "plain.example.com", "registryId": THIRD}));
        standby.add_remote("main", FIRST, &main.admit(SECOND, &["ecr:BatchDeleteImage"]));
        let sites = Self { main, standby, plain, links };
        sites.connect();
        sites.main.set_rules(&[rule(SECOND, true), rule(THIRD, true)]);
        Some(sites)
    }

    pub fn connect(&self) {
        let hosts = [self.main.host(), self.standby.host(), &self.plain.host()].map(str::to_owned);
        self.links.iter().zip(hosts).for_each(|(link, host)| link.open(&host));
    }

    pub fn clients(&self) -> [Client; 3] {
        [self.main.client(), self.standby.client(), Client::new(&self.plain.url()).with("Accept", ACCEPT_ALL)]
    }

    /// Waits until nothing waits for any remote.
    #[track_caller]
    pub fn settle(&self) {
        wait_for("all queues", WAIT_TIMEOUT, || {
            [&self.main, &self.standby].iter().all(|site| {
                let described = site.aws().try_flotilla("DescribeReplication", &json!({}));
                described.is_ok_and(|it| it["remotes"].as_array().unwrap().iter().all(is_empty))
            })
        });
    }

    /// Backs the main cluster up. The result replaces that cluster with the backup.
    pub fn back_up(&self) -> impl FnOnce(&mut Self) + use<> {
        let (folder, data) = (tempfile::tempdir().unwrap(), self.main.cluster.node(0).folder().to_owned());
        fs::write(folder.path().join("phrase"), "a passphrase that is long enough").unwrap();
        let options =
            format!("{0}/backup --passphrase-file {0}/phrase --data {1}", folder.path().display(), data.display());
        self.main.run(&format!("backup --to {options}"));
        move |sites| {
            let (mut restore, node) =
                (sites.main.command(&format!("restore --from {options}")), sites.main.cluster.node_mut(0));
            let keys = fs::read(node.credentials()).unwrap();
            node.kill();
            fs::remove_dir_all(data).unwrap();
            cluster_tests::clients::run(&mut restore);
            fs::write(node.credentials(), keys).unwrap();
            node.start_again();
            sites.connect();
            drop(folder);
        }
    }
}

impl Site {
    /// Compares a remote, and returns the examples of each kind of difference.
    #[track_caller]
    pub fn compare(&self, remote: &str) -> BTreeMap<String, Value> {
        let output = self.command(&format!("remote compare {remote} --json")).output().unwrap();
        let found: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        let kinds = found["differences"].as_array().unwrap().iter();
        let mut kinds =
            BTreeMap::from_iter(kinds.map(|it| (it["kind"].as_str().unwrap().to_owned(), it["examples"].clone())));
        kinds.extend(found.get("failure").map(|why| ("failure".to_owned(), why.clone())));
        let is_whole = found["images"] != 0 && found["leftOutImages"] == 0;
        assert_eq!(output.status.success(), kinds.is_empty() && is_whole, "{found}");
        kinds
    }

    #[track_caller]
    pub fn backfill(&self, remote: &str) {
        self.run(&format!("replication backfill start {remote}"));
        wait_for("the backfill", WAIT_TIMEOUT, || {
            let status = self.aws().ecr("ListReplicationBackfills", &json!({}))["backfills"][0]["status"].take();
            status == "COMPLETE" || status == "FAILED"
        });
    }

    /// Starts a backfill to a remote that is down, and stops it once it has queued its images.
    #[track_caller]
    pub fn stop_new_backfill(&self, remote: &str) {
        self.run(&format!("replication backfill start {remote}"));
        let backfill = || self.aws().ecr("ListReplicationBackfills", &json!({}))["backfills"][0].take();
        let has_ended = || ["STOPPED", "COMPLETE", "FAILED"].iter().any(|it| backfill()["status"] == *it);
        let lags = || self.aws().flotilla("DescribeReplication", &json!({}))["remotes"].take();
        let waits = || lags().as_array().unwrap().iter().any(|lag| lag["name"] == remote && !is_empty(lag));
        wait_for("a waiting image", WAIT_TIMEOUT, || waits() || has_ended());
        self.command(&format!("replication backfill stop {}", backfill()["replicationBackfillId"].as_str().unwrap()))
            .output()
            .unwrap();
        wait_for("the backfill's end", WAIT_TIMEOUT, has_ended);
    }

    /// Runs a lifecycle rule once that keeps the newest image with such a tag.
    pub fn expire(&self, repository: &str, prefix: &str) {
        let selection = json!({"tagStatus": "tagged", "tagPrefixList": [prefix], "countType": "imageCountMoreThan", "countNumber": 1});
        let policy = json!({"rules": [{"rulePriority": 1, "selection": selection, "action": {"type": "expire"}}]});
        self.aws().ecr(
            "PutLifecyclePolicy",
            &json!({"repositoryName": repository, "lifecyclePolicyText": policy.to_string()}),
        );
        self.run(&format!("lifecycle run {repository}"));
        self.aws().ecr("DeleteLifecyclePolicy", &json!({"repositoryName": repository}));
    }

    #[track_caller]
    pub fn store_as(&self, repository: &str, digest: &str, class: &str) {
        assert!(self.try_store_as(repository, digest, class));
    }

    /// Changes an image's storage class. That is refused for the child of an active index, for example.
    pub fn try_store_as(&self, repository: &str, digest: &str, class: &str) -> bool {
        let input =
            json!({"repositoryName": repository, "imageId": {"imageDigest": digest}, "targetStorageClass": class});
        self.aws().try_ecr("UpdateImageStorageClass", &input).is_ok()
    }

    /// Reports one pod, with the name in its specification and the one in its status.
    pub fn report_pod(&self, named: &str, running: &str) {
        let workloads = json!([{"namespace": "shop", "kind": "Pod", "name": "app", "running": true}]);
        let images = json!([{"image": named, "imageId": running, "workloads": workloads}]);
        self.aws().flotilla("ReportImagesInUse", &json!({"clusterName": "prod", "images": images}));
    }

    /// Returns the details of a repository's images by their digests, including the archived ones.
    pub fn images(&self, repository: &str) -> BTreeMap<String, Value> {
        let input = json!({"repositoryName": repository, "maxResults": 1000, "filter": {"imageStatus": "ANY"}});
        let found = self.aws().ecr("DescribeImages", &input);
        found["imageDetails"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| (it["imageDigest"].as_str().unwrap().to_owned(), it.clone()))
            .collect()
    }
}

/// Returns whether a reference gives this image with all its parts.
pub fn has(client: &Client, repository: &str, reference: &str, image: &Image) -> bool {
    client.get(&manifest_path(repository, reference)).body == image.manifest.bytes()
        && image.children.iter().all(|child| has(client, repository, child.digest(), child))
        && image.blobs.iter().all(|blob| client.get(&blob_path(repository, blob)).body == blob.bytes())
}

pub fn delete(client: &Client, repository: &str, reference: &str) -> bool {
    client.request("DELETE", &manifest_path(repository, reference), &[], b"").status == 202
}
