//! Tests `RepositoryPullCount`.

use std::sync::{Arc, atomic::AtomicU64};

use flotilla_aws::Service::{CloudWatch, Ecr};
use flotilla_registry::access::PrincipalArn;
use flotilla_runtime::{Clock, Host};
use flotilla_service::AccessConfig;
use flotilla_state::{HOUR_MS, Op};
use serde_json::{Value, json};

use super::{
    push::manifest,
    world::{SECRET, World},
};

/// Returns a node whose repository `own/app` had 5 pulls three hours ago, 7 two hours ago and 3 in this hour, and the
/// start of this hour in seconds.
async fn pulled() -> (World, u64) {
    let now = Host::system().clock.now().0;
    let host = Host { clock: Clock::Simulated(Arc::new(AtomicU64::new(now))), ..Host::system() };
    let (world, hour) = (World::open(host, AccessConfig::default(), |listeners| listeners).await, now / HOUR_MS);
    for name in ["own/app", "own/idle"] {
        world.json(Ecr, "CreateRepository", json!({ "repositoryName": name })).await;
    }
    world.push_blob("own/app", b"layer").await;
    world.push_manifest("own/app", "v1", &manifest(&[b"layer"], json!({}))).await;
    for (method, tag) in [("GET", "v1"), ("GET", "v1"), ("HEAD", "v1"), ("GET", "unknown")] {
        world.push(method, &format!("/v2/own/app/manifests/{tag}"), &[], b"").await;
    }
    world.json(Ecr, "BatchGetImage", json!({ "repositoryName": "own/app", "imageIds": [{ "imageTag": "v1" }] })).await;
    world.services.pull.finish_pending_writes().await;
    let earlier = [(hour - 3, 5), (hour - 2, 7)].map(|(hour, pulls)| ("own/app".parse().unwrap(), hour, pulls));
    world.consensus.propose(&PrincipalArn::system(), None, Op::CountPulls(earlier.into())).await.unwrap();
    (world, hour * 3600)
}

fn metric(name: &str) -> Value {
    let dimensions = json!([{ "Name": "RepositoryName", "Value": "own/app" }]);
    json!({ "Namespace": "AWS/ECR", "MetricName": name, "Dimensions": dimensions })
}

#[tokio::test]
async fn pulls_are_listed_and_summed_by_period() {
    let (world, now) = pulled().await;
    assert_eq!(
        world.json(CloudWatch, "ListMetrics", json!({})).await["Metrics"],
        json!([metric("RepositoryPullCount")])
    );
    assert_eq!(world.json(CloudWatch, "ListMetrics", json!({ "Namespace": "AWS/EC2" })).await["Metrics"], json!([]));
    let values = async |name: &str, period: u64, hours_ago: u64| {
        let query = json!({ "Id": "a", "MetricStat": { "Metric": metric(name), "Period": period, "Stat": "Sum" } });
        let input = json!({ "MetricDataQueries": [query], "StartTime": now - hours_ago * 3600, "EndTime": now + 1 });
        world.json(CloudWatch, "GetMetricData", input).await["MetricDataResults"][0]["Values"].take()
    };
    assert_eq!(values("RepositoryPullCount", 3600, 3).await, json!([3.0, 7.0, 5.0]));
    assert_eq!(values("RepositoryPullCount", 60, 2).await, json!([3.0, 7.0]));
    assert_eq!(values("RepositoryPullCount", 7200, 3).await, json!([3.0, 12.0]));
    assert_eq!(values("Other", 3600, 3).await, json!([]));
    let math = json!({ "MetricDataQueries": [{ "Id": "a", "Expression": "1" }], "StartTime": 0, "EndTime": now });
    assert_eq!(world.refusal(CloudWatch, "GetMetricData", math).await, "InvalidParameterValueException");
}

#[tokio::test]
async fn older_clients_get_the_same_sums_in_the_query_protocol() {
    let (world, _) = pulled().await;
    let body = "Action=GetMetricStatistics&Version=2010-08-01&Namespace=AWS%2FECR&MetricName=RepositoryPullCount\
        &Dimensions.member.1.Name=RepositoryName&Dimensions.member.1.Value=own%2Fapp&Statistics.member.1=Sum\
        &StartTime=2020-01-01T00%3A00%3A00Z&EndTime=2120-01-01T00%3A00%3A00Z&Period=4000000020";
    let headers = [("content-type", "application/x-www-form-urlencoded")];
    let text = world.post(body.as_bytes(), SECRET, "monitoring", &headers).await.text().to_string();
    assert!(text.contains("<Sum>15") && text.contains("<Timestamp>2020-01-01T00:00:00"), "{text}");
}
