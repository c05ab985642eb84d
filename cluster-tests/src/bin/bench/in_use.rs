//! Measures a large cluster's report of its images, the first time and when nothing has changed.

use std::{path::Path, time::Instant};

use cluster_tests::{Image, Upstream, cluster::Builder, image::ACCEPT_ALL};
use serde_json::{Value, json};

use crate::{
    Effort,
    table::{Bound, Row, Table, median},
};

const WORKLOADS_PER_IMAGE: usize = 10;

pub fn reports(flotilla: &Path, effort: Effort, table: &mut Table) {
    let hub = Upstream::start();
    let cluster = Builder::new(flotilla, 1).upstream("registry-1.docker.io", &hub).start();
    let (root, client) = (cluster.aws(0), cluster.client(0).with("Accept", ACCEPT_ALL));
    let rule = json!({"ecrRepositoryPrefix": "hub", "upstreamRegistryUrl": "registry-1.docker.io"});
    root.ecr("CreatePullThroughCacheRule", &rule);
    let image = |number: usize| {
        let name = format!("bench/app-{}", number % 100);
        hub.put(&name, &format!("v{number}"), &Image::oci(number as u64, &[10]));
        assert_eq!(client.get(&format!("/v2/hub/{name}/manifests/v{number}")).status, 200);
        let workload = |at| json!({"namespace": "bench", "kind": "Deployment", "name": format!("app-{number}-{at}")});
        let workloads: Value = (0..WORKLOADS_PER_IMAGE).map(workload).collect();
        json!({"image": format!("localhost/hub/{name}:v{number}"), "workloads": workloads})
    };
    let images: Value = (0..effort.images).map(image).collect();
    let (mut first, mut unchanged) = (Vec::new(), Vec::new());
    for round in 0..effort.rounds {
        let input = json!({"clusterName": format!("cluster-{round}"), "complete": true, "images": images});
        for times in [&mut first, &mut unchanged] {
            let began = Instant::now();
            assert_eq!(root.flotilla("ReportImagesInUse", &input)["marked"], effort.images);
            times.push(began.elapsed().as_secs_f64());
        }
    }
    let mut row = Row::new(format!("report of {} images, each in {WORKLOADS_PER_IMAGE} workloads", effort.images), "s");
    row.figure("first", median(&first), 3, String::new());
    row.figure("unchanged", median(&unchanged), 3, String::new());
    row.check_relative("unchanged", "first", Bound::MaxRatio(1.0));
    table.add(row);
}
